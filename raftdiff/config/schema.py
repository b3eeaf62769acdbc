"""The settings of a run, as frozen pydantic models. `RunConfig` is the root.

The docstring under each field is its help on the command line and its description in docs/reference.md. A field that is
annotated with `IMAGE_ONLY` or `TEXT_ONLY` must keep its default for models of the other modality. Settings that exclude
each other are checked in `_find_conflicts`, at the end of this file.

The schema only validates. A setting whose default the run chooses is None or `auto` here; see recipes.py.
"""

from __future__ import annotations

import os
import re
import unicodedata
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import BeforeValidator, Discriminator, Field, Tag, field_validator, model_validator
from pydantic.fields import FieldInfo

from raftdiff.core.commands import format_command
from raftdiff.core.errors import ConfigError, short_repr
from raftdiff.core.fields import (
    BaseConfig,
    FractionBelowOne,
    NonNegativeFloat,
    OneOrMany,
    Options,
    PathString,
    Phrase,
    PositiveFloat,
    PositiveFraction,
    PositiveInt,
    UnitInterval,
)
from raftdiff.core.layout import RunPaths
from raftdiff.core.registry import ALGORITHM_ALIASES, parse_file_target

from .yaml_io import read_yaml

Dtype = Literal["fp32", "bf16", "fp16"]
AutoDtype = Literal["auto", "fp32", "bf16", "fp16"]
TimestepDistribution = Literal[
    "auto", "uniform", "high-noise", "highest-noise", "balanced", "logit-normal", "mode", "sampler"
]
TrajectorySampler = Literal["sde", "cps"]
CombineMethod = Literal[
    "sum",
    "standardized",
    "weighted-linear",
    "worst-case",
    "soft-max-min",
    "uncertainty-weighted",
    "lower-quantile",
    "max-median",
    "bernoulli-nash",
]
DataColumn = Literal["image", "caption", "chosen", "rejected", "prompt", "completion"]

_AUTO_OR_NUMBER = Discriminator(lambda value: "auto" if value == "auto" else "")  # no tag in error messages
LearningRate = Annotated[Annotated[Literal["auto"], Tag("auto")] | Annotated[PositiveFloat, Tag("")], _AUTO_OR_NUMBER]
if TYPE_CHECKING:  # `fill_rounds` replaces `auto` before a run reads any of these counts
    AutoCount = int
else:
    AutoCount = Annotated[Annotated[Literal["auto"], Tag("auto")] | Annotated[PositiveInt, Tag("")], _AUTO_OR_NUMBER]
AUTO: Any = "auto"

NO_REWARD_MESSAGE = "rewards: at least one reward needs a weight other than 0"
MIN_PRODIGY_RATE = 0.1  # a lower `training.learning_rate` was probably meant for another optimizer
BUILTIN_METRICS = (
    "reward",
    "diversity",
    "kl",
    "truncated",
    "prediction_norm",
    "best_of_group",
    "log_ratio",
    "sample_distance",
)
"""Metrics that are reported next to the rewards, so that a reward cannot have one of their names."""


@dataclass(frozen=True)
class ModalityRestriction:
    """Field metadata for a setting that applies to one modality only, as in `Annotated[bool, IMAGE_ONLY]`."""

    modality: Literal["image", "text"]


IMAGE_ONLY = ModalityRestriction("image")
TEXT_ONLY = ModalityRestriction("text")


def get_field_modality(field: FieldInfo) -> Literal["image", "text"] | None:
    """Return the modality that a setting is restricted to, or None if it applies to both."""
    for item in field.metadata:
        if isinstance(item, ModalityRestriction):
            return item.modality
    return None


class ShorthandConfig(BaseConfig):
    """A section that can be given as just its `path`, `name` or `source`: `dpo` is short for `{name: dpo}`."""

    @model_validator(mode="before")
    @classmethod
    def from_text(cls, value: object) -> object:
        """Expand a string, a path or a list to a mapping. Other values are returned unchanged."""
        key = next(key for key in ("path", "name", "source") if key in cls.model_fields)
        if isinstance(value, Path):
            value = str(value)
        return {key: value} if isinstance(value, str | list) else value


class BaseLoraConfig(ShorthandConfig):
    """A LoRA to merge into the base model (`model.loras`)."""

    path: PathString
    """A safetensors file in the format of diffusers, kohya-ss or peft, or a folder with one."""
    weight: float = 1.0
    """Strength of the LoRA."""


class EmbeddingConfig(ShorthandConfig):
    """A textual inversion to load (`model.embeddings`)."""

    path: PathString
    """A safetensors file with the vectors of a textual inversion."""
    token: str | None = None
    """Placeholder token to use in prompts; the name of the file if absent."""


class ModelConfig(ShorthandConfig):
    """The model to align, and how it is loaded (`model`)."""

    modality: Literal["image", "text"] = "image"
    """Type of output: `image` for a diffusers pipeline, `text` for a language model of transformers."""
    path: str = "shapes"
    """The model to align: a hub id, a folder, a single file of an image model (docs/models.md#single-files), or
    `shapes` for the built-in toy model."""
    config: Annotated[str | None, IMAGE_ONLY] = None
    """For a single file, the folder or hub id of a pipeline that provides the configuration and the missing components.
    By default, diffusers detects it. If `--model.path` replaces the model of a preset, that model is the default."""
    vae: Annotated[PathString | None, IMAGE_ONLY] = None
    """Folder, hub id or `.safetensors` file of another VAE, such as `madebyollin/sdxl-vae-fp16-fix`."""
    text_encoders: Annotated[dict[str, PathString], IMAGE_ONLY] = {}
    """Folders, hub ids or `.safetensors` files of other text encoders, by their names in the pipeline, as in
    `{text_encoder_2: ./t5}`."""
    loras: Annotated[OneOrMany[BaseLoraConfig], IMAGE_ONLY] = []
    """LoRAs or LoKrs to merge into the base model (docs/models.md#loras-in-the-base)."""
    training_adapter: Annotated[PathString | None, IMAGE_ONLY] = None
    """For a few-step model, a frozen LoRA that undoes its distillation during training
    (docs/few-step-models.md#use-a-training-adapter). A safetensors file, a folder with one, or `owner/repo` or
    `owner/repo/file.safetensors` on the Hub."""
    embeddings: Annotated[OneOrMany[EmbeddingConfig], IMAGE_ONLY] = []
    """Textual inversions that prompts can use."""
    revision: str | None = None
    """Hub revision: a branch, tag or commit."""
    variant: Annotated[str | None, IMAGE_ONLY] = None
    """File variant to load, such as `fp16`."""
    dtype: AutoDtype = "auto"
    """Data type of the frozen weights. `auto` is bf16 on an NVIDIA GPU, fp16 if that GPU does not support bf16, and
    fp32 on other devices. Trained weights stay in fp32."""
    quantization: Literal["none", "nf4", "int8", "fp8"] | None = None
    """Number format of the frozen weights in the linear layers of the denoiser, large text encoders and language
    models. If absent, a new run quantizes an image model only if it does not fit on the GPU otherwise. `nf4` needs an
    NVIDIA GPU (docs/gpu.md#quantization)."""
    device: str = "auto"
    """`auto` for the GPU of this process if there is one, or `cpu`, `cuda`, `cuda:1`, `mps`."""
    scheduler: Annotated[PathString | None, IMAGE_ONLY] = None
    """Scheduler to sample with. A diffusers class name reuses the configuration of the model's scheduler; a folder or
    hub id brings its own."""
    height: Annotated[PositiveInt | None, IMAGE_ONLY] = None
    """Height in pixels; the pipeline's default if absent."""
    width: Annotated[PositiveInt | None, IMAGE_ONLY] = None
    """Width in pixels; the pipeline's default if absent."""
    negative_prompt: Annotated[str | None, IMAGE_ONLY] = None
    """Negative prompt for sampling, training and evaluation."""
    call_kwargs: Annotated[Options, IMAGE_ONLY] = {}
    """Additional arguments for the pipeline's `__call__`. `clip_skip` counts differently than in web UIs
    (docs/models.md#clip-skip)."""
    chat_template: Annotated[bool, TEXT_ONLY] = True
    """Wrap each prompt in the tokenizer's chat template as a user message, unless it is already in the template. Lists
    of messages need this."""
    attention: Literal["sdpa", "xformers", "flash"] = "sdpa"
    """Attention kernels: PyTorch's own, xformers or flash-attn. The last two need an NVIDIA GPU and a model that
    supports them (docs/gpu.md#speed-up-training)."""
    gradient_checkpointing: bool | None = None
    """Recompute activations in the backward pass, to save memory. If absent, it follows the GPU
    (docs/gpu.md#what-a-run-chooses)."""
    offload: Literal["auto", "none", "stages", "components"] = "auto"
    """Move text encoders, the VAE and rewards from an NVIDIA GPU to the CPU while they are idle. `stages` moves whole
    models. `components` moves text encoders and the VAE layer by layer, which is slower and takes the least memory.
    `auto` follows the GPU."""
    vae_slicing: Annotated[bool | None, IMAGE_ONLY] = None
    """Decode one image at a time, to save memory. If absent, it follows the GPU."""
    vae_tiling: Annotated[bool, IMAGE_ONLY] = False
    """Decode images of more than 512 pixels in tiles, to save memory. This changes the images slightly, and makes
    reward gradients approximate."""
    channels_last: Annotated[bool, IMAGE_ONLY] = True
    """Store the convolutions of UNets and VAEs in the channels-last memory format, which is faster in half precision on
    an NVIDIA GPU with torch 2.15 or newer. Has no effect elsewhere."""
    compile: bool | None = None
    """Compile the denoiser's blocks, or the sampling of a language model, with torch.compile. Needs a C++ compiler on
    the CPU, Triton on a GPU. If absent, a run on a GPU compiles the sampling of images if it is long enough to gain."""

    @property
    def base(self) -> ModelConfig:
        """A copy with only the settings that determine the weights. Equal copies mean the same base model."""
        return ModelConfig(modality=self.modality, **{name: getattr(self, name) for name in WEIGHT_SETTINGS})


WEIGHT_SETTINGS = ("path", "config", "vae", "text_encoders", "loras", "embeddings", "revision", "variant")
"""The settings of a model that determine its weights."""


class AdapterConfig(BaseConfig):
    """The weights that are trained (`adapter`)."""

    method: Literal["lora", "dora", "full"] = "lora"
    """Train a LoRA (`lora`), a LoRA and the magnitude of each output channel (`dora`, arXiv 2402.09353), or all weights
    of the denoiser (`full`)."""
    init_from: PathString | None = None
    """A LoRA file, its folder or a finished run to continue from (docs/lora.md#continue-from-a-lora)."""
    triggers: Annotated[OneOrMany[Phrase] | None, IMAGE_ONLY] = None
    """The trigger of each subject of the LoRA, or `[]` for none. Prompts without a trigger get these in turn. If
    absent, the run finds them (docs/example-images.md#the-trigger)."""
    reference: Literal["start", "base"] = "start"
    """What evaluations, preference losses and KL penalties compare the model with. `start` is the base model with the
    LoRA in `init_from`, and `base` is the base model alone."""
    rank: PositiveInt | None = None
    """LoRA rank. With `init_from`, it is the rank of that LoRA."""
    alpha: PositiveFloat | None = None
    """LoRA alpha; the rank if absent, for a scale of 1."""
    rank_stabilized: bool = False
    """Scale the LoRA by alpha / sqrt(rank) instead of alpha / rank (rsLoRA, arXiv 2312.03732)."""
    dropout: FractionBelowOne = 0.0
    """LoRA dropout."""
    targets: Literal["attention", "linear", "all"] | OneOrMany[str] | None = None
    """Layers that get a LoRA: the `attention` projections, the `linear` layers, `all` linear layers and ungrouped
    convolutions, or a list of layer-name suffixes. `linear` and `all` leave out a few layers
    (docs/lora.md#layers-that-are-left-out). With `init_from`, the default is the layers of that LoRA. `sft` on example
    images takes `all`."""
    text_encoders: Annotated[bool, IMAGE_ONLY] = False
    """Also train a LoRA on the attention layers of the CLIP text encoders of Stable Diffusion, SDXL, SD3 and Flux
    (docs/lora.md#rank-layers-and-variants)."""
    drop_frozen_encoders: Annotated[bool | None, IMAGE_ONLY] = None
    """Drop the text encoder weights of `init_from`, unless they are trained. Runs of 0.8.0 or earlier resume with
    `true`."""


class PromptsConfig(ShorthandConfig):
    """The training prompts (`prompts`)."""

    source: str | list[str] = "shapes:bare/24"
    """A prompt file, a list of prompts, `packaged:train` or `packaged:held-out` (docs/data.md#prompt-files). The toy
    models have their own, such as `shapes:KIND/COUNT/SEED` (docs/toy-model.md). A model without prompts takes `[]`, or
    one text for the rewards to read."""
    per_round: AutoCount | None = AUTO
    """Maximum number of prompts in each round; `null` for all. No prompt is repeated before all have been used. A
    prompt whose samples all tie can skip turns (docs/recipe.md#ties)."""


class RewardConfig(ShorthandConfig):
    """One reward (`rewards`, `evaluation.held_out_rewards`)."""

    name: str
    """A registered reward (`raftdiff list`), or with --allow-code a function or a class: `file.py:name` or
    `module:name`."""
    weight: float = 1.0
    """Weight in the combined reward. With 0 the reward is only shown: it is not trained on, and never judges
    the model."""
    options: Options = {}
    """Arguments of the reward, such as `model: ViT-L-14-quickgelu` for `clip`."""
    label: str | None = None
    """Name in reports. If absent, it is `name` without any file."""

    @property
    def reported_name(self) -> str:
        """The name of the reward in reports: `label`, or else `name` without its file, whose path may change."""
        file_target = parse_file_target(self.name)
        return self.label or (file_target[1] if file_target else self.name)

    @property
    def uses_run_references(self) -> bool:
        """Whether it compares with example images and has none of its own, so that it needs those of a run."""
        return self.name == REFERENCE_REWARD and "references" not in self.options

    @property
    def uses_run_votes(self) -> bool:
        """Whether it is a preference model without a folder, which a run fits to the pairs in its `data`."""
        return self.name == PREFERENCE_REWARD and "path" not in self.options


def _read_rewards(value: object) -> object:
    """Replace `{from: FILE}` with the list `rewards` of a YAML file."""
    if not isinstance(value, dict) or list(value) != ["from"]:
        return value
    file = value["from"]
    if not isinstance(file, str | Path):
        raise ConfigError(f"from is {short_repr(file)}; give the path of a YAML file")
    values = read_yaml(file, if_missing="`raftdiff preference weights` writes one")
    if not isinstance(values, dict) or not isinstance(values.get("rewards"), list):
        raise ConfigError(f"{file} has no list `rewards`")
    return values["rewards"]


RewardConfigList = Annotated[OneOrMany[RewardConfig], BeforeValidator(_read_rewards)]
"""Rewards as a list, or `{from: FILE}` for those of a YAML file."""
DEFAULT_REWARDS = [RewardConfig(name="clip", options={"model": "shapes"})]


class ServerConfig(BaseConfig):
    """A model on an HTTP server, with the limits and retries of requests (`algorithm.server`)."""

    model: str
    """Name of the model on the server."""
    api_key_env: str = "OPENAI_API_KEY"
    """Environment variable that holds the API key. It may be unset. The key is sent only to its own hosts
    (docs/troubleshooting.md#keys-and-passwords)."""
    concurrency: PositiveInt = 8
    """Maximum number of simultaneous requests, out of the `sampling.batch_size` in a batch."""
    timeout_s: PositiveFloat = 120.0
    """Seconds to wait for a reply before the request is sent again."""
    deadline_s: PositiveFloat = 600.0
    """Seconds for a request including all its retries."""
    retries: Annotated[int, Field(ge=0)] = 6
    """Maximum number of retries after a server error or a broken connection. Unless it is 0, a request waits for a
    rate limit until `deadline_s`."""
    backoff_s: PositiveFloat = 0.5
    """Seconds before the first retry, doubled for each further one. A longer delay that the server asks for
    takes precedence."""
    extra: Options = {}
    """Additional fields of each request, such as `top_k: 50`. With `null`, a field is left out."""


class VllmConfig(ServerConfig):
    """A vLLM server that samples from the model being trained (`sampling.vllm`)."""

    base_url: str
    """URL of a vLLM server up to and including `/v1`, such as `http://localhost:8000/v1`."""
    adapter_folder: PathString
    """Folder in which the server finds the LoRA. It must have the same path there."""
    concurrency: PositiveInt = 256
    """Maximum number of simultaneous requests, out of the `sampling.batch_size` in a batch."""


class AlgorithmConfig(ShorthandConfig):
    """The algorithm, and where its samples come from (`algorithm`)."""

    name: str = "raft"
    """A registered algorithm (`raftdiff list`), or `module:Class` with --allow-code. `grpo`, `flow-grpo` and `ddpo` are
    `policy-gradient`."""
    options: Options = {}
    """Options of the algorithm (docs/reference.md#options-of-algorithms)."""
    replay: FractionBelowOne = 0.0
    """Fraction of the training set taken from samples that earlier rounds selected."""
    teacher: str | None = None
    """Distillation: sample with this model instead of the one being trained. A path or hub id of a model with the same
    prompt encoders and latent space, or the same tokens; for text also the URL of an OpenAI-compatible server, such as
    `http://localhost:8000/v1`."""
    server: Annotated[ServerConfig | None, TEXT_ONLY] = None
    """Settings for the server at the URL in `teacher` (docs/language-models.md#a-teacher-behind-a-server)."""

    @field_validator("name")
    @classmethod
    def _resolve_alias(cls, name: str) -> str:
        return ALGORITHM_ALIASES.get(name.lower(), name)

    @property
    def is_served(self) -> bool:
        """Whether the teacher is a server."""
        return (self.teacher or "").startswith(("http://", "https://"))


class FullSize(BaseConfig):
    """The size of a model's own images (`evaluation.full_size`)."""

    height: PositiveInt
    """Height of the images in pixels."""
    width: PositiveInt
    """Width of the images in pixels."""


class ImageSize(FullSize):
    """One of several image sizes (`sampling.sizes`)."""

    weight: PositiveFloat = 1.0
    """Fraction of the prompts that get this size, relative to the weights of the others."""


# Turbo, Lightning, Hyper-SD and LCM models are sampled in 1 to 10 steps at a guidance scale of 1 to 2, and other models
# in 20 steps or more. The limit lies in between, where few people sample.
MAX_DISTILLED_STEPS = 12
MAX_DISTILLED_GUIDANCE = 2
MAX_DISTILLED_STEPS_AT_DEFAULT_GUIDANCE = 8  # the settings do not know that default, so only the steps can tell


class SamplingConfig(BaseConfig):
    """How samples are generated (`sampling`)."""

    samples_per_prompt: AutoCount = AUTO
    """K: samples for each prompt in a round. With `auto`, [small rounds](recipe.md#rounds) have about 64 images even if
    there are fewer than 16 prompts."""
    batch_size: AutoCount = AUTO
    """Images denoised, or completions generated, at the same time. `auto` follows the GPU, and is 4 images or 8 texts
    without one."""
    num_inference_steps: Annotated[PositiveInt, IMAGE_ONLY] = 20
    """Number of denoising steps."""
    rollout_steps: Annotated[PositiveInt | None, IMAGE_ONLY] = None
    """Number of denoising steps of the images that a run trains on. Evaluations take `num_inference_steps`. The default
    depends on the algorithm, and distilled models keep all their steps (docs/recipe.md#cheap-rounds)."""
    trajectory_sampler: Annotated[TrajectorySampler, IMAGE_ONLY] = "sde"
    """How flow-matching models add noise to the trajectories: `sde` as in Flow-GRPO, or `cps`, coefficients-preserving
    sampling (arXiv 2509.05952), which leaves none of the added noise in the images."""
    sizes: Annotated[OneOrMany[ImageSize], IMAGE_ONLY] = []
    """Several sizes to train on, in place of `model.height` and `model.width`. In each round, every prompt gets one of
    them for all its samples (docs/models.md#several-image-sizes)."""
    guidance_scale: Annotated[NonNegativeFloat | None, IMAGE_ONLY] = None
    """Classifier-free guidance scale for sampling; the pipeline's default if absent, 1 for no guidance."""
    temperature: Annotated[PositiveFloat, TEXT_ONLY] = 1.0
    """Sampling temperature. The logits are divided by it, so values below 1 favor likely tokens."""
    top_p: Annotated[PositiveFraction, TEXT_ONLY] = 1.0
    """Sample from the smallest set of most likely tokens that together have this probability; 1 for all tokens."""
    max_new_tokens: Annotated[PositiveInt, TEXT_ONLY] = 64
    """Maximum number of tokens in a completion."""
    stop: Annotated[OneOrMany[Annotated[str, Field(min_length=1)]], TEXT_ONLY] = []
    """Strings that end a completion, which does not include them. The model's own end token always ends it."""
    vllm: Annotated[VllmConfig | None, TEXT_ONLY] = None
    """A vLLM server that samples, with each LoRA (docs/language-models.md#sampling-on-a-vllm-server)."""

    @property
    def num_rollout_steps(self) -> int:
        """The number of denoising steps of a training image."""
        return self.rollout_steps or self.num_inference_steps

    @property
    def is_distilled(self) -> bool:
        """Whether these are the settings of a distilled model: few steps, and little or no guidance."""
        if self.guidance_scale is None:
            return self.num_inference_steps <= MAX_DISTILLED_STEPS_AT_DEFAULT_GUIDANCE
        return self.num_inference_steps <= MAX_DISTILLED_STEPS and self.guidance_scale <= MAX_DISTILLED_GUIDANCE


class TrainingConfig(BaseConfig):
    """The optimizer, its schedule and the training loss (`training`)."""

    learning_rate: LearningRate = "auto"
    """With `auto`, the run finds the rate at which a round reaches `target_drift`. `schedule` then scales it. For
    `prodigy`, it is a factor on the estimated step size, and `auto` is 1. `kfac` takes only `auto`."""
    target_drift: PositiveFloat | None = None
    """How far a round moves the model, with `learning_rate: auto`. Its unit and its default depend on the model
    (docs/recipe.md#the-step-size)."""
    text_encoder_learning_rate: Annotated[PositiveFloat | None, IMAGE_ONLY] = None
    """Learning rate for text encoders, with `adapter.text_encoders`; `learning_rate` if absent."""
    optimizer: Literal["kfac", "adamw", "adamw8bit", "adafactor", "prodigy"] | None = None
    """`kfac` takes one natural-gradient step in each round (docs/recipe.md#the-step). Where it does not apply, the
    default is `adamw` (docs/recipe.md#adamw). `adamw8bit` (bitsandbytes) and `adafactor` save memory, and `prodigy`
    (prodigyopt) estimates its own step size."""
    epochs: PositiveInt | None = None
    """Passes over the round's training set. If you also set `steps`, a round ends at whichever comes first."""
    steps: PositiveInt | None = None
    """Optimizer steps in each round. With `kfac`, the number of batches in its single step. By default, `sft` on
    example images takes 500 steps in all, divided among the `rounds` that it starts with."""
    batch_size: PositiveInt | None = None
    """Samples in each optimizer step, over all processes. If absent, 8 for most algorithms. A small round then gets
    smaller batches, so that it has 16 steps, or 4 if it trains on pairs of images."""
    micro_batch_size: PositiveInt | None = None
    """Samples in one forward pass of one process. If absent, as many as `plan` expects to fit on the GPU, or else the
    whole batch. It is halved if memory runs out."""
    schedule: Literal["constant", "linear", "cosine", "inverse-sqrt"] | None = None
    """Learning rate schedule over the whole run, after the warm-up. `inverse-sqrt` divides the rate by the square root
    of the round number; `kfac` first takes three full steps."""
    warmup_steps: Annotated[int, Field(ge=0)] = 0
    """Optimizer steps of linear warm-up at the start of the run."""
    weight_decay: NonNegativeFloat = 1e-2
    """Decoupled weight decay, as in AdamW."""
    betas: tuple[FractionBelowOne, FractionBelowOne] = (0.9, 0.999)
    """Decay rates of the two moments of AdamW and Prodigy."""
    max_grad_norm: PositiveFloat = 1.0
    """Maximum norm of the gradient. Larger gradients are scaled down to it."""
    precision: AutoDtype = "auto"
    """Data type of the forward pass in training; `auto` as in `model.dtype`."""
    caption_dropout: Annotated[UnitInterval | None, IMAGE_ONLY] = None
    """Fraction of training examples that get an empty prompt, so that guidance keeps working. If absent, 0 for losses
    that compare good and bad images, and otherwise 0.1."""
    loss_weighting: Annotated[Literal["plain", "velocity"], IMAGE_ONLY] = "plain"
    """`plain` is the squared error of the model's own prediction. `velocity` is that of the flow-matching velocity that
    the prediction implies (docs/recipe.md#the-loss)."""
    snr_gamma: Annotated[PositiveFloat | None, IMAGE_ONLY] = None
    """Min-SNR weighting (arXiv 2303.09556) of the loss of eps- and v-prediction models; 5 is common. Not available for
    flow-matching models."""
    timesteps: Annotated[TimestepDistribution, IMAGE_ONLY] = "auto"
    """Distribution of the training timesteps. `balanced` gives each band of noise levels the same influence
    (docs/recipe.md#layout-and-detail). `high-noise` draws a noise level, sigma / (alpha + sigma), in proportion to its
    value, and `highest-noise` to its cube. `logit-normal` and `mode` are usual for flow matching (arXiv 2403.03206),
    and only they are shifted for the image's size, as sampling is. `sampler` uses only the timesteps of sampling, which
    protects a distilled model. For losses that compare good and bad images, `auto` is `balanced`, or `sampler` for a
    distilled model. For other losses it is `uniform`, or `sampler` if the pipeline is marked as distilled, which FLUX.1
    schnell and Z-Image Turbo are not."""
    ema_decay: UnitInterval | None = None
    """Decay of an exponential moving average (EMA) of the adapter; 0 for none. The run then samples with, evaluates and
    exports this average. Without it, `kfac` exports an average over its rounds."""
    save_every_steps: PositiveInt | None = None
    """Optimizer steps between checkpoints within a round. With it, the end of each round has one too."""

    @property
    def follows_drift(self) -> bool:
        """Whether the run sets its learning rate by the drift of its rounds."""
        return self.learning_rate == "auto" and self.optimizer != "prodigy"

    @property
    def keeps_average(self) -> bool:
        """Whether the run exports an average of the weights: the EMA, or with `kfac` one over all its rounds."""
        return bool(self.ema_decay) or self.optimizer == "kfac"

    @property
    def max_batch_size(self) -> int:
        """The most samples that an optimizer step may have."""
        return self.batch_size or 8


class EvaluationConfig(BaseConfig):
    """Evaluation on held-out prompts, and early stopping (`evaluation`)."""

    every: AutoCount = AUTO
    """Rounds between evaluations. The base model and the last round are always evaluated. With `early_stopping`, a
    round is also evaluated if its training samples score clearly lower than earlier ones."""
    prompts: str | list[str] | None = None
    """Held-out prompts, in any form that `prompts.source` takes. They are removed from the training prompts. If absent,
    `hold_out` decides."""
    hold_out: bool = True
    """Hold out some of `prompts.source`, unless `evaluation.prompts` is set (docs/data.md#prompt-files). With `false`,
    the run is evaluated on its training prompts, with other seeds. Algorithms that train only on your data evaluate on
    all of `prompts.source`."""
    verify_rewards: bool = True
    """When a run resumes, score some of the base model's samples again, and stop if a reward has changed. Turn it off
    for a reward that keeps state between calls."""
    seeds_per_prompt: AutoCount = AUTO
    """Samples for each held-out prompt. With `auto`, an evaluation has at least 32 images, or 128 in a run on
    `balance`."""
    num_interim_prompts: AutoCount | None = AUTO
    """Number of held-out prompts for the evaluations during training, which only steer the run; `null` for all. The
    final evaluation takes all."""
    max_final_seeds: Annotated[int, Field(ge=0)] | None = None
    """Maximum number of seeds for each prompt in the final evaluation (docs/verdicts.md#the-final-evaluation). If
    absent, 3.5 times `seeds_per_prompt`. With 0, the verdict uses the evaluations during training."""
    other_prompts: str | list[str] | None = None
    """Prompts of other kinds, on which the exported round is checked for harm; `[]` for none. If absent, up to 24
    general prompts, unless the held-out prompts are packaged or have input images
    (docs/verdicts.md#other-kinds-of-prompts)."""
    accepted_losses: OneOrMany[str] = []
    """Names of rewards that may fall without making the model `over-optimized`. Training does not protect them
    (docs/recipe.md#several-rewards)."""
    held_out_rewards: RewardConfigList = []
    """Rewards that are measured but never trained on, in the same form as `rewards`. They reveal reward hacking
    (docs/troubleshooting.md#reward-hacking)."""
    guidance_scales: Annotated[OneOrMany[NonNegativeFloat], IMAGE_ONLY] = []
    """Guidance scales to evaluate at; the sampling scale if empty. The first one decides which round is the best,
    and the verdict reads all."""
    full_size: Annotated[FullSize | None, IMAGE_ONLY] = None
    """The size at which you will use a LoRA that is trained on smaller images. The final evaluation also judges it at
    this size (docs/verdicts.md#other-guidance-scales-and-sizes)."""
    min_diversity: UnitInterval | None = None
    """Fraction of the base model's diversity below which a round has collapsed (docs/verdicts.md#diversity). It is 0
    for `sft` on example images."""
    early_stopping: bool = True
    """Go back to the best round after harm, and stop a run that keeps doing harm or gains nothing
    (docs/recipe.md#when-a-run-does-harm)."""


class DataConfig(ShorthandConfig):
    """The user's own training data (`data`)."""

    path: PathString = ""
    """Your images, preferences or texts (docs/data.md): a folder, a file, a Hub dataset (`owner/name` or
    `owner/name:split`), or .parquet files at a URI. If absent, the data are the images in `references`. With both,
    `sft` uses these as regularization images."""
    columns: dict[DataColumn, str] = {}
    """Names of your data's columns, if they are not detected: `{image: jpg, caption: title}`."""
    uncaptioned: Annotated[Literal["skip", "empty"] | None, IMAGE_ONLY] = None
    """What to do with images that have no caption: skip them, or train on them with an empty prompt. If absent, the run
    does not start, but example images are trained with their trigger."""
    limit: PositiveInt | None = None
    """Number of examples to use, from the first one on; all if absent."""
    eval_fraction: FractionBelowOne | None = None
    """Fraction of the data that is held out for evaluation. For preference pairs, it counts prompts, and the default is
    none (docs/dpo-and-policy-gradients.md#held-out-pairs). For `sft`, the default is a tenth of the examples, up to 64,
    if there are at least 20."""
    split_by_prompt: bool | None = None
    """Hold out all examples of a prompt together, even for `sft` on images. Runs of 0.8.0 or earlier resume with
    `true`."""
    mix_ratio: FractionBelowOne = 0.25
    """Fraction of each round's training set that comes from this data. Algorithms that train on it alone (`sft`,
    offline `dpo`) use all of it, and ReST selects from it as from generated samples."""
    background: Annotated[str, IMAGE_ONLY] = "white"
    """Color to show behind transparent parts, as the name of a CSS color or `#rrggbb`."""
    aspect_ratio_buckets: Annotated[bool | None, IMAGE_ONLY] = None
    """Train on each image in about its own aspect ratio, with as many pixels as the model generates. With `false`,
    images are cropped to the model's size, or to the closest of `sampling.sizes`. If absent, buckets are used where the
    model supports them, unless `sampling.sizes` is set."""

    @field_validator("background")
    @classmethod
    def _check_opaque(cls, name: str) -> str:
        if len(_parse_color(name)) != 3:
            raise ValueError("must be a color without transparency")
        return name

    @property
    def background_color(self) -> tuple[int, int, int]:
        """Red, green and blue, 0 to 255."""
        red, green, blue = _parse_color(self.background)[:3]
        return red, green, blue


def _parse_color(name: str) -> tuple[int, ...]:
    from PIL import ImageColor  # slow to import, and few commands need it

    return ImageColor.getrgb(name)


class ReferencesConfig(ShorthandConfig):
    """Example images that the model's images should resemble (`references`)."""

    path: Annotated[PathString, Field(min_length=1)]
    """A folder with about 10 to 200 images. They need no captions (docs/example-images.md)."""
    disliked: PathString | None = None
    """A folder of images that the model's images should not resemble. If absent, samples of the base model take their
    place."""
    eval_fraction: FractionBelowOne = 0.2
    """Fraction of the images in `path` that are held out for evaluation."""
    split_near_copies: bool | None = None
    """Allow a held-out image to have a near copy among the training images. Runs of 0.8.0 or earlier resume with
    `true`."""
    trigger: Phrase | None = None
    """A word or phrase that stands for the examples. It is added to each prompt and caption that lacks it
    (docs/example-images.md#the-trigger)."""


REFERENCE_REWARD = "reference-similarity"
PROMPT_CHECK = "prompt-check"  # the name of the held-out reward that a run adds to check its prompts
PREFERENCE_REWARD = "preference"
DEFAULT_COMBINE: CombineMethod = "standardized"


class RunConfig(BaseConfig):
    """All settings of one run."""

    name: str = "run"
    """Name of the run's folder inside `output`."""
    output: str = "runs"
    """Folder that contains the run folders."""
    seed: Annotated[int, Field(ge=0)] = 0
    """Seed of every random number in the run."""
    rounds: AutoCount = AUTO
    """Number of rounds, each of which samples, scores and trains (docs/recipe.md#rounds)."""
    min_rounds: AutoCount | None = AUTO
    """Rounds after which a run stops once it has converged (docs/recipe.md#the-length-of-a-run). With `null`, it takes
    all `rounds`, as it does by default if you set them."""
    budget: PositiveInt | None = None
    """Denoiser passes (for a language model, tokens) after which no further round begins. Evaluations do not count."""
    minutes: PositiveFloat | None = None
    """Time limit of each `train`, `resume` or `align`, including loading (docs/recipe.md#a-time-limit)."""
    model: ModelConfig = ModelConfig()
    adapter: AdapterConfig = AdapterConfig()
    prompts: PromptsConfig = PromptsConfig()
    references: ReferencesConfig | None = None
    """Example images to resemble. They add the reward `reference-similarity`, for training and for evaluation, unless
    you list it yourself (docs/example-images.md#examples-as-a-reward)."""
    rewards: RewardConfigList = DEFAULT_REWARDS
    """Rewards to train on, as a weighted combination. `{from: runs/demo/preference/weights.yaml}` takes the list
    `rewards` of another file (docs/ai-feedback.md#how-to-run-it)."""
    combine: CombineMethod | None = None
    """How several rewards become one score (docs/rewards.md#combining). For `ppo`, the default is `sum` with one
    reward, and `weighted-linear` with more."""
    algorithm: AlgorithmConfig = AlgorithmConfig()
    sampling: SamplingConfig = SamplingConfig()
    training: TrainingConfig = TrainingConfig()
    evaluation: EvaluationConfig = EvaluationConfig()
    data: DataConfig | None = None
    """Your own examples, to train on alone or together with the model's samples. If the reward `preference` has no
    `path`, they are instead the votes that it is fitted to (docs/sdxl-votes.md)."""
    remote_uri: str | None = None
    """A folder in an object store, such as `s3://bucket/runs`, in which the run is backed up after each round
    (docs/several-gpus.md#spot-and-preemptible-instances)."""
    keep_samples: Literal["all", "selected", "none"] = "all"
    """Which samples of earlier rounds stay on disk: all, those that were trained on, or none. The newest rounds always
    keep all, because resuming can need them. If you change it and resume, it also applies to the earlier rounds."""
    cache_gb: PositiveFloat = 100
    """Size limit of `.cache` inside `output`, in GB (docs/guarantees.md#caches). Beyond it, the least recently used
    entries are deleted when a run starts."""
    tracker: Literal["tensorboard", "wandb", "none"] = "tensorboard"
    """Where to log curves, in addition to metrics.jsonl and report.html."""
    max_failed: UnitInterval = 0.25
    """Maximum fraction of a round's samples that may fail to be scored, or contain NaN. Above it the run stops."""
    strict_checks: bool = True
    """Stop if a numerical check of the model or of a reward fails. With `false`, the run only warns
    (docs/guarantees.md#tolerances)."""

    @model_validator(mode="after")
    def _check_consistency(self) -> RunConfig:
        check_folder_name("name", self.name)
        conflicts = list(_find_conflicts(self))
        if conflicts:
            raise ValueError("; ".join(conflicts))
        return self

    @property
    def folder(self) -> Path:
        """The run folder, `output/name`."""
        return Path(os.path.expanduser(self.output)) / self.name

    @property
    def paths(self) -> RunPaths:
        """The files and folders in the run folder."""
        return RunPaths(self.folder)

    @property
    def trained_rewards(self) -> list[str]:
        """The reported names of the rewards that are trained on."""
        return [reward.reported_name for reward in self.rewards if reward.weight]

    @property
    def combine_method(self) -> CombineMethod:
        """`combine`, or its default if neither the user nor a recipe has set it."""
        return self.combine or DEFAULT_COMBINE

    @property
    def vote_reward(self) -> RewardConfig | None:
        """The reward that the run fits to the preferences in `data`, if any."""
        rewards = (*self.rewards, *self.evaluation.held_out_rewards) if self.data and self.data.path else ()
        return next((reward for reward in rewards if reward.uses_run_votes), None)

    @property
    def triggers(self) -> list[str]:
        """The trigger of each subject of the LoRA. Those that come from files are known once the run is built."""
        triggers = self.adapter.triggers or []
        given = self.references.trigger if self.references else None
        if given is None or any(f"{trigger},".startswith(f"{given},") for trigger in triggers):
            return triggers
        return [given, *triggers]

    @property
    def trigger(self) -> str | None:
        """All triggers as one text to show, or None if there are none."""
        return ", ".join(self.triggers) or None

    def format_command(self, subcommand: str, *arguments: object) -> str:
        """Return a `raftdiff` command that builds this run, with `--allow-code` if the run imports code."""
        names = [self.algorithm.name, *(reward.name for reward in (*self.rewards, *self.evaluation.held_out_rewards))]
        options = ["--allow-code"] if any(":" in name for name in names) else []
        return format_command("raftdiff", subcommand, *arguments, *options)

    @property
    def has_only_example_images(self) -> bool:
        """Whether the run has example images, and `data.path` names nothing else."""
        if self.references is None:
            return False
        if self.data is None or not self.data.path:
            return True
        return os.path.abspath(self.data.path) == os.path.abspath(self.references.path)

    @property
    def penalties(self) -> list[str]:
        """The reported names of the rewards with a negative weight, for which lower is better, held out or not."""
        rewards = (*self.rewards, *self.evaluation.held_out_rewards)
        return [reward.reported_name for reward in rewards if reward.weight < 0]


def check_folder_name(setting: str, name: str) -> None:
    """Check that a name can be used for a single folder: it is not a path, and needs no quotes in a shell.

    Raises:
        ConfigError: it is not such a name.
    """
    without_marks = "".join(char for char in name if not unicodedata.category(char).startswith("M"))  # as in Thai
    if not re.fullmatch(r"[\w.-]+", without_marks) or name in (".", ".."):
        raise ConfigError(f"{setting}: {name!r} is not a folder name; use letters, digits, '.', '_' and '-'")
    if name.endswith(".") or re.fullmatch(r"con|prn|aux|nul|com\d|lpt\d", name.partition(".")[0], re.IGNORECASE):
        raise ConfigError(f"{setting}: {name!r} is not a folder name on Windows; choose another")


def find_inapplicable_settings(config: RunConfig) -> dict[str, bool]:
    """Find the settings that are restricted to the other modality than that of the model.

    Returns:
        Whether each of these settings has its default value, by dotted key.
    """
    has_default = {}
    for section_name, section in config:
        if not isinstance(section, BaseConfig):
            continue
        for name, field in type(section).model_fields.items():
            if get_field_modality(field) not in (None, config.model.modality):
                value = getattr(section, name)
                is_earlier_default = name == "vae_slicing" and value is False  # which runs up to 0.9.0 have saved
                has_default[f"{section_name}.{name}"] = value == field.default or is_earlier_default
    return has_default


# -- conflicts between settings ---------------------------------------------------------------------------------------


def _find_conflicts(config: RunConfig) -> Iterator[str]:
    """Yield an error message, with the remedy, for each combination of settings that cannot run."""
    yield from find_reward_conflicts(config)
    yield from _find_evaluation_conflicts(config)
    yield from _find_modality_conflicts(config)
    yield from _find_sample_source_conflicts(config)
    yield from _find_size_conflicts(config)
    yield from _find_adapter_conflicts(config)
    yield from _find_training_conflicts(config)
    yield from _find_text_encoder_conflicts(config)


def find_reward_conflicts(config: RunConfig) -> Iterator[str]:
    """Yield the conflicts that concern rewards, allowing for those that `resolve` adds for example images."""
    references = config.references
    gains_reward = references and not any(reward.uses_run_references for reward in config.rewards)
    if not config.trained_rewards and config.data is None and not gains_reward:
        yield NO_REWARD_MESSAGE
    if sum(reward.uses_run_votes for reward in (*config.rewards, *config.evaluation.held_out_rewards)) > 1:
        yield "rewards: a run fits only one `preference` to its votes; give the others the option `path`"
    labels = [reward.reported_name for reward in (*config.rewards, *config.evaluation.held_out_rewards)]
    for label, count in Counter(labels).items():
        if count > 1:
            yield f"rewards: two rewards are called {label!r}; give one of them a `label`"

    reserved_names = set(BUILTIN_METRICS)
    if config.trained_rewards == ["reward"] and "reward" not in config.penalties:
        reserved_names.remove("reward")  # the only trained reward ranks samples as the combined reward does
    for label in labels:
        if label in reserved_names:
            yield f"rewards: {label!r} is a built-in metric; give the reward another `label`, or rename its function"


def _find_evaluation_conflicts(config: RunConfig) -> Iterator[str]:
    evaluation = config.evaluation
    if len(set(evaluation.guidance_scales)) < len(evaluation.guidance_scales):
        yield "evaluation.guidance_scales: a scale is listed twice; remove one"
    if evaluation.seeds_per_prompt != AUTO and 0 < (evaluation.max_final_seeds or 0) < evaluation.seeds_per_prompt:
        yield "evaluation.max_final_seeds: set it to at least evaluation.seeds_per_prompt, or to 0"


def _find_modality_conflicts(config: RunConfig) -> Iterator[str]:
    model = config.model
    changed_keys = [key for key, has_default in find_inapplicable_settings(config).items() if not has_default]
    if changed_keys:
        yield f"{', '.join(changed_keys)}: not available for model.modality: {model.modality}; remove it"
    if config.references and model.modality == "text":
        yield "references: example images are for image models; remove it"
    if config.vote_reward and model.modality == "text":
        yield "rewards: `preference` is fitted only to votes on images; give it a `path`, or train with offline dpo"
    if model.offload == "components" and model.modality == "text":
        yield "model.offload: components is for text encoders and VAEs; set it to stages"
    if config.algorithm.is_served and model.modality == "image":
        yield "algorithm.teacher: a server can only teach a text model; give a path or hub id"


def _find_sample_source_conflicts(config: RunConfig) -> Iterator[str]:
    algorithm = config.algorithm
    if algorithm.is_served != bool(algorithm.server):
        yield (
            "algorithm.server: set it, with the name of the model, if algorithm.teacher is the URL of a server; "
            "remove it otherwise"
        )
    if config.sampling.vllm and algorithm.teacher:
        yield "sampling.vllm samples from the model being trained; remove it, or algorithm.teacher"
    if config.data and not config.data.path and not config.references:
        yield "data.path: set it to your data, or give example images with references"
    if config.data and not config.vote_reward and algorithm.replay + config.data.mix_ratio >= 1:
        yield "algorithm.replay + data.mix_ratio must be below 1 to leave room for the round's samples"
    if algorithm.replay and config.keep_samples == "none":
        yield "algorithm.replay trains on samples of earlier rounds; set keep_samples: selected"


def _find_size_conflicts(config: RunConfig) -> Iterator[str]:
    model = config.model
    if config.sampling.sizes and (model.height or model.width):
        yield "sampling.sizes replaces model.height and model.width; remove them, or sampling.sizes"
    # Stable Diffusion ignores one without the other (tools/upstream/stable-diffusion-one-size.sh).
    if (model.height is None) != (model.width is None):
        yield "model.height and model.width: set both, or neither for the size of the pipeline"


def _find_adapter_conflicts(config: RunConfig) -> Iterator[str]:
    model = config.model
    adapter = config.adapter
    if model.attention == "flash" and adapter.method == "full":
        yield "model.attention: flash computes in 16 bits but adapter.method: full needs fp32; use sdpa"
    if adapter.init_from and adapter.method == "full":
        yield (
            "adapter.init_from is a LoRA, and adapter.method: full trains none: merge it into the model first "
            "(docs/lora.md#merge-it-into-the-base), and give that as model.path"
        )
    initial_lora = Path(adapter.init_from).absolute() if adapter.init_from else None
    is_kept_copy = initial_lora == config.paths.initial_lora.absolute()
    if initial_lora and initial_lora.is_relative_to(config.folder.absolute()) and not is_kept_copy:
        yield f"adapter.init_from is inside {config.folder}, which this run writes to; give the run another name"
    is_quantized = model.quantization not in (None, "none")
    if is_quantized and adapter.method == "full":
        yield "model.quantization: quantized weights cannot be trained; set adapter.method: lora"
    if model.loras and adapter.method == "dora" and (is_quantized or model.path.endswith(".gguf")):
        yield "model.loras stay apart from quantized weights, so a DoRA cannot rescale them; set adapter.method: lora"


def _find_training_conflicts(config: RunConfig) -> Iterator[str]:
    model = config.model
    training = config.training
    if (
        training.optimizer == "prodigy"
        and training.learning_rate != "auto"
        and training.learning_rate < MIN_PRODIGY_RATE
    ):
        yield "training.learning_rate: prodigy multiplies it with a step size of its own; set it to 1"
    if training.optimizer == "kfac" and (obstacles := list_kfac_obstacles(config) + list_adamw_settings(training)):
        yield f"training.optimizer: kfac does not support {', '.join(obstacles)}; set it to adamw"
    if training.snr_gamma and training.loss_weighting == "velocity":
        yield "training.snr_gamma weights the plain loss; remove it, or set training.loss_weighting: plain"
    if model.device == "cpu" and "fp16" in (model.dtype, training.precision):
        yield "fp16 needs a GPU; on the CPU, set model.dtype and training.precision to bf16 or fp32"


def list_kfac_obstacles(config: RunConfig) -> list[str]:
    """List the settings that need another optimizer than K-FAC, which trains only the B matrices of an image LoRA."""
    is_set = {
        "model.modality: text": config.model.modality == "text",
        f"adapter.method: {config.adapter.method}": config.adapter.method != "lora",
        "adapter.text_encoders": config.adapter.text_encoders,
        "a number in training.learning_rate": config.training.learning_rate != "auto",
    }
    return [setting for setting, applies in is_set.items() if applies]


def list_adamw_settings(training: TrainingConfig) -> list[str]:
    """List the given settings that have their usual meaning only with a step after each batch."""
    defaults = TrainingConfig()
    is_set = {
        "training.warmup_steps": training.warmup_steps > 0,
        "training.weight_decay": training.weight_decay not in (0, defaults.weight_decay),
        "training.betas": training.betas != defaults.betas,
        "training.max_grad_norm": training.max_grad_norm != defaults.max_grad_norm,
    }
    return [setting for setting, applies in is_set.items() if applies]


def _find_text_encoder_conflicts(config: RunConfig) -> Iterator[str]:
    adapter = config.adapter
    training = config.training
    text_encoder_lr = training.text_encoder_learning_rate
    if not adapter.text_encoders:
        if text_encoder_lr is not None:
            yield "training.text_encoder_learning_rate: text encoders train only with adapter.text_encoders: true"
        return
    if adapter.method != "lora":
        yield f"adapter.text_encoders trains a LoRA, not a {adapter.method}; set adapter.method: lora"
    if config.model.offload in ("stages", "components"):
        yield "model.offload: text encoders that are trained stay on the GPU; set it to none"
    if text_encoder_lr is not None and training.learning_rate == "auto":
        yield "training.text_encoder_learning_rate: also set training.learning_rate to a number, or remove it"
    elif training.optimizer == "prodigy" and text_encoder_lr not in (None, training.learning_rate):
        yield "training.text_encoder_learning_rate: prodigy has one learning rate for all weights; remove it"
