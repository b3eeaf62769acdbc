"""The sections of a run's settings, as frozen pydantic models.

The text under each field is also its help on the command line and its description in docs/reference.md. If it
begins with `Images:` or `Text:`, the setting must keep its default for models of the other modality.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Literal, TypeVar

from pydantic import BaseModel, BeforeValidator, ConfigDict, Discriminator, Field, Tag, field_validator, model_validator

from raftdiff.core.errors import ConfigError, short_repr

from .yaml_io import read_yaml

Dtype = Literal["fp32", "bf16", "fp16"]
AutoDtype = Literal["auto", "fp32", "bf16", "fp16"]
TimestepDistribution = Literal["auto", "uniform", "high-noise", "highest-noise", "logit-normal", "mode", "sampler"]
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
PositiveInt = Annotated[int, Field(ge=1)]
PositiveFloat = Annotated[float, Field(gt=0, allow_inf_nan=False)]
NonNegativeFloat = Annotated[float, Field(ge=0, allow_inf_nan=False)]
UnitInterval = Annotated[float, Field(ge=0, le=1, allow_inf_nan=False)]
PositiveFraction = Annotated[float, Field(gt=0, le=1, allow_inf_nan=False)]
FractionBelowOne = Annotated[float, Field(ge=0, lt=1)]
PathString = Annotated[str, BeforeValidator(lambda v: os.path.expanduser(v) if isinstance(v, str | Path) else v)]
"""A text that can be a path, with `~` expanded."""


class BaseConfig(BaseModel):
    model_config = ConfigDict(
        extra="forbid", frozen=True, allow_inf_nan=False, use_attribute_docstrings=True, protected_namespaces=()
    )


Kind = TypeVar("Kind", bound=BaseConfig)


class ShorthandConfig(BaseConfig):
    """A section that a text can stand for: its `path`, `name` or `source`. `dpo` is `{name: dpo}`."""

    @model_validator(mode="before")
    @classmethod
    def from_text(cls, value: object) -> object:
        key = next(key for key in ("path", "name", "source") if key in cls.model_fields)
        return {key: value} if isinstance(value, str | list) else value


Item = TypeVar("Item")
OneOrMany = Annotated[
    list[Item], BeforeValidator(lambda value: [value] if isinstance(value, str | int | float | dict) else value)
]
"""A list, or one value that stands for a list with it alone."""


class BaseLoraConfig(ShorthandConfig):
    path: PathString
    """A safetensors file in the format of diffusers, kohya-ss or peft, or a folder with one."""
    weight: float = 1.0
    """Strength of the LoRA."""


class EmbeddingConfig(ShorthandConfig):
    path: PathString
    """A safetensors file with the vectors of a textual inversion."""
    token: str | None = None
    """Word that stands for them in prompts; the name of the file if absent."""


class ModelConfig(ShorthandConfig):
    modality: Literal["image", "text"] = "image"
    """Type of output: `image` for a diffusers pipeline, `text` for a language model of transformers."""
    path: str = "shapes"
    """The model to align: `shapes` (the embedded model of this modality), a local folder saved by diffusers or
    transformers, a hub id, or for images a single `.safetensors` or `.gguf` file (docs/models.md#single-files)."""
    config: str | None = None
    """Images: for a single file, the folder or hub id of a pipeline in diffusers' format. It gives the configuration,
    and the parts that the file lacks. By default, diffusers recognizes the model family and takes its repository; if
    `--model.path` replaces the model of a preset, that one gives them."""
    vae: PathString | None = None
    """Images: folder, hub id or `.safetensors` file of another VAE, such as `madebyollin/sdxl-vae-fp16-fix`."""
    text_encoders: dict[str, PathString] = {}
    """Images: folders, hub ids or `.safetensors` files of other text encoders, by their names in the pipeline, as in
    `{text_encoder_2: ./t5}`."""
    loras: OneOrMany[BaseLoraConfig] = []
    """Images: LoRAs to merge into the frozen weights before training, as in `[{path: style.safetensors, weight: 0.8}]`.
    They become part of the base model (docs/models.md#loras-in-the-base)."""
    embeddings: OneOrMany[EmbeddingConfig] = []
    """Images: textual inversions that prompts can use, as in `[{path: my-style.safetensors}]`."""
    revision: str | None = None
    """Hub revision: a branch, tag or commit."""
    variant: str | None = None
    """Images: file variant to load, such as `fp16`."""
    dtype: AutoDtype = "auto"
    """Data type of the frozen weights. `auto` is bf16 on an NVIDIA GPU, fp16 if that does not compute in bf16, and fp32
    on other devices. Trained weights stay in fp32."""
    quantization: Literal["nf4", "int8", "fp8"] | None = None
    """Number format of the frozen weights in the linear layers of the denoiser, large text encoders and language models
    (QLoRA). `nf4` has 4 bits and needs an NVIDIA GPU, the others have 8 (docs/gpu.md#quantization)."""
    device: str = "auto"
    """`auto` for the GPU of this process if there is one, or `cpu`, `cuda`, `cuda:1`, `mps`."""
    scheduler: PathString | None = None
    """Images: scheduler to sample with. A class name of diffusers takes the configuration of the model's own scheduler;
    a folder or hub id has its own."""
    height: PositiveInt | None = None
    """Images: height in pixels; the pipeline's default if absent."""
    width: PositiveInt | None = None
    """Images: width in pixels; the pipeline's default if absent."""
    negative_prompt: str | None = None
    """Images: negative prompt for sampling, training and evaluation."""
    call_kwargs: dict[str, object] = {}
    """Images: additional arguments for the pipeline's `__call__`, such as `clip_skip: 2`."""
    chat_template: bool = True
    """Text: wrap each prompt in the tokenizer's chat template as a user message, if the tokenizer has one."""
    attention: Literal["sdpa", "xformers", "flash"] = "sdpa"
    """Attention kernels: PyTorch's own, xformers or flash-attn. The last two need an NVIDIA GPU and a model that
    supports them (docs/gpu.md#make-it-faster)."""
    gradient_checkpointing: bool = False
    """Recompute activations in the backward pass. Saves memory; training takes about a third longer."""
    offload: Literal["auto", "none", "stages", "components"] = "auto"
    """Which models are in main memory while they are not used, on an NVIDIA GPU. `stages`: text encoders, the VAE and
    rewards; each comes to the GPU as a whole for its stage. `components`: the same, but text encoders and the VAE come
    layer by layer, which is slower and takes the least memory. `none`: no models. `auto` is `stages` if the weights of
    the model being aligned take more than a quarter of the GPU's memory, and `none` otherwise."""
    vae_slicing: bool = False
    """Images: decode a batch one image at a time. Saves memory; the images are the same."""
    vae_tiling: bool = False
    """Images: decode those of more than 512 pixels in tiles. Saves memory; changes the images, and so their rewards."""
    channels_last: bool = True
    """Images: store the convolutions of UNets and VAEs with the channels last, which is faster in 16 bits on an NVIDIA
    GPU with torch 2.15 or newer. Has no effect elsewhere."""
    compile: bool = False
    """Compile the denoiser's blocks, or the sampling of a language model, with torch.compile. Faster, after minutes of
    compilation. Needs a C++ compiler on the CPU, Triton on a GPU."""

    @property
    def base(self) -> ModelConfig:
        """The settings that determine the weights, without any others. Equal ones are the same base model."""
        return ModelConfig(modality=self.modality, **{name: getattr(self, name) for name in WEIGHT_SETTINGS})


WEIGHT_SETTINGS = ("path", "config", "vae", "text_encoders", "loras", "embeddings", "revision", "variant")
"""The settings of a model that determine its weights."""


class AdapterConfig(BaseConfig):
    method: Literal["lora", "dora", "full"] = "lora"
    """Train a LoRA (`lora`), a LoRA and the magnitude of each output channel (`dora`, arXiv 2402.09353), or all weights
    of the denoiser (`full`)."""
    init_from: PathString | None = None
    """LoRA to continue from: a safetensors file in the format of diffusers, kohya or peft, a folder with one, or the
    folder of a finished run (docs/lora.md#continue-from-a-lora)."""
    reference: Literal["start", "base"] = "start"
    """What evaluations, preference losses and KL penalties compare the model with: the model with the LoRA
    `init_from`, or the base model. They are the same without `init_from`."""
    rank: PositiveInt | None = None
    """LoRA rank; 16 if absent, or the rank of `init_from`."""
    alpha: PositiveFloat | None = None
    """LoRA alpha; the rank if absent, for a scale of 1."""
    rank_stabilized: bool = False
    """Scale the LoRA by alpha / sqrt(rank) instead of alpha / rank (rsLoRA, arXiv 2312.03732)."""
    dropout: FractionBelowOne = 0.0
    """LoRA dropout."""
    targets: Literal["attention", "linear", "all"] | OneOrMany[str] | None = None
    """Layers that get a LoRA: `attention` for the attention projections, `linear` for every linear layer, `all` for
    every linear and convolution layer, or a list of layer-name endings. If absent, those of `init_from`, or
    `attention`."""

    text_encoders: bool = False
    """Images: also train a LoRA on the CLIP text encoders of Stable Diffusion, SDXL, SD3 and Flux
    (docs/lora.md#rank-layers-and-variants)."""


class ServerConfig(BaseConfig):
    model: str
    """Name of the model on the server."""
    api_key_env: str = "OPENAI_API_KEY"
    """Environment variable that holds the API key. It may be unset."""
    concurrency: PositiveInt = 8
    """Maximum number of simultaneous requests, out of the `sampling.batch_size` in a batch."""
    timeout_s: PositiveFloat = 120.0
    """Seconds to wait for a reply before the request is sent again."""
    deadline_s: PositiveFloat = 600.0
    """Seconds for a request including all its retries."""
    retries: Annotated[int, Field(ge=0)] = 6
    """Maximum number of retries after a rate limit, a server error or a broken connection."""
    backoff_s: PositiveFloat = 0.5
    """Seconds before the first retry, doubled for each further one. A longer `Retry-After` of the server takes
    precedence."""
    extra: dict[str, object] = {}
    """Additional fields of each request, such as `top_k: 50`."""


class VllmConfig(ServerConfig):
    base_url: str
    """Address of a vLLM server up to and including `/v1`, such as `http://localhost:8000/v1`."""
    adapter_folder: PathString
    """Folder in which the server finds the LoRA. It must have the same path there."""
    concurrency: PositiveInt = 256
    """Maximum number of simultaneous requests, out of the `sampling.batch_size` in a batch."""


class PruningStage(BaseConfig):
    after: PositiveInt
    """Denoising step after which the candidates of a prompt are compared."""
    keep: PositiveInt
    """Number of candidates to continue with."""


PruningSchedule = Annotated[
    Annotated[Literal["auto"], Tag("auto")] | Annotated[list[PruningStage], Tag("stages")],
    Discriminator(lambda value: "auto" if isinstance(value, str) else "stages"),  # so that errors are of one of them
]


class ImageSize(BaseConfig):
    height: PositiveInt
    """Height of the images in pixels."""
    width: PositiveInt
    """Width of the images in pixels."""
    weight: PositiveFloat = 1.0
    """Share of the prompts that get this size, relative to the weights of the others."""


class SamplingConfig(BaseConfig):
    samples_per_prompt: PositiveInt = 8
    """K: samples for each prompt in a round."""
    batch_size: PositiveInt = 8
    """Images denoised, or texts written, at the same time."""
    num_inference_steps: PositiveInt = 25
    """Images: number of denoising steps."""
    trajectory_steps: PositiveInt | None = None
    """Images: number of denoising steps while policy gradients and `reward-gradient` sample the images that they train
    on; `num_inference_steps` if absent. Fewer steps are enough for training (Flow-GRPO)."""
    trajectory_sampler: TrajectorySampler = "sde"
    """Images: how flow-matching models add noise to the trajectories: `sde` as in Flow-GRPO, or `cps`,
    coefficients-preserving sampling (arXiv 2509.05952), which leaves none of the added noise in the images."""
    sizes: OneOrMany[ImageSize] = []
    """Images: several sizes to generate and train on, as in `[{height: 1024, width: 1024, weight: 2}, {height: 832,
    width: 1216}]`, in place of `model.height` and `model.width`. In each round, every prompt gets one of them for all
    its samples."""
    pruning: PruningSchedule = []
    """Images: prune candidates, as in `[{after: 2, keep: 4}, {after: 4, keep: 1}]`. After these steps, previews
    are scored, and only the best of each prompt are continued. `auto` chooses the steps by a probe on the first prompts
    of the run (docs/algorithms.md#pruning)."""
    guidance_scale: NonNegativeFloat | None = None
    """Images: classifier-free guidance scale for sampling; the pipeline's default if absent, 1 for no guidance."""
    temperature: PositiveFloat = 1.0
    """Text: sampling temperature. The logits are divided by it, so values below 1 favor likely tokens."""
    top_p: PositiveFraction = 1.0
    """Text: sample from the smallest set of most likely tokens that together have this probability; 1 for all
    tokens."""
    max_new_tokens: PositiveInt = 64
    """Text: maximum number of tokens in a completion."""
    stop: OneOrMany[Annotated[str, Field(min_length=1)]] = []
    """Text: strings that end a completion, which does not include them. The model's own end token always ends it."""
    vllm: VllmConfig | None = None
    """Text: a vLLM server that samples, with each LoRA (docs/language-models.md#sampling-on-a-vllm-server)."""


class TrainingConfig(BaseConfig):
    learning_rate: PositiveFloat = 1e-4
    """Peak learning rate. Prodigy multiplies it with the step size that it estimates, so set it to 1 there."""
    text_encoder_learning_rate: PositiveFloat | None = None
    """Images: peak learning rate for text encoders, with `adapter.text_encoders`; `learning_rate` if absent."""
    optimizer: Literal["adamw", "adamw8bit", "adafactor", "prodigy"] = "adamw"
    """`adamw`; `adamw8bit`, with 8-bit moments (bitsandbytes); `adafactor`, which has no first moment and almost no
    second one; or `prodigy`, which estimates its step size (prodigyopt)."""
    epochs: PositiveInt | None = None
    """Passes over the round's training set; 1 without `steps`. With both, a round ends at whichever comes first."""
    steps: PositiveInt | None = None
    """Optimizer steps in each round."""
    batch_size: PositiveInt = 8
    """Samples in each optimizer step, over all processes."""
    micro_batch_size: PositiveInt | None = None
    """Samples in one forward pass of one process; the whole batch if absent."""
    schedule: Literal["constant", "linear", "cosine"] = "constant"
    """Learning rate schedule over the whole run, after the warm-up."""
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
    guidance_scale: Annotated[float, Field(ge=1)] = 1.0
    """Images: guidance scale inside the training loss; 1 for none. With 1, training on guided samples moves guidance
    into the model, and sampling with guidance then applies it twice. Set it to the sampling scale to avoid that, at the
    cost of an extra pass and a noisier gradient. docs/algorithms.md#guidance compares both."""
    caption_dropout: UnitInterval = 0.1
    """Images: share of training rows that get an empty prompt, so that guidance keeps working."""
    snr_gamma: PositiveFloat | None = None
    """Images: Min-SNR weighting (arXiv 2303.09556) of the error of eps- and v-prediction models; 5 is common. Not
    available for flow-matching models."""
    error_space: Literal["prediction", "noise"] = "prediction"
    """Images: what the denoising error measures: the model's own prediction, or the noise that the prediction implies.
    `noise` gives the `exact` weights of Diffusion-DPO for v-prediction and flow matching. For eps-prediction both are
    the same."""
    timesteps: TimestepDistribution = "auto"
    """Images: distribution of training timesteps. `high-noise` draws each in proportion to its time, and
    `highest-noise` to the cube of it. Flow-matching models are usually trained with `logit-normal` or `mode`
    (arXiv 2403.03206), which alone have the scheduler's shift. `sampler` uses only the timesteps that sampling visits,
    each equally often; for a model distilled to a few steps, the plain error at others would undo the distillation.
    `auto` is `sampler` if the pipeline says that its model is distilled, and `uniform` otherwise. The pipelines of
    FLUX.1 schnell and Z-Image-Turbo do not (docs/models.md)."""
    ema_decay: UnitInterval = 0.0
    """Decay of a moving average of the adapter, which is then sampled, evaluated and exported instead of the latest
    weights; 0 for none."""
    save_every_steps: PositiveInt | None = None
    """Optimizer steps between checkpoints within a round. The end of each round always has one."""


FrameSelection = Literal["first", "middle", "last"] | PositiveInt
"""Which frames of a video count: one of them, or a number of evenly spaced ones."""


class RewardConfig(ShorthandConfig):
    name: str
    """A registered reward (`raftdiff list`), or `module:Class` with --allow-code."""
    weight: float = 1.0
    """Weight in the combined reward. With 0 the reward is measured and reported, but not trained on."""
    options: dict[str, object] = {}
    """Arguments of the reward, such as `model: ViT-L-14-quickgelu` for `clip`."""
    floor: Literal["base"] | float | None = None
    """Minimum value for a sample: a number, or `base` for the base model's mean on the held-out prompts. Samples below
    it rank below all others. The reward may have weight 0. With a negative weight, the floor is a maximum."""
    frames: FrameSelection | None = None
    """Videos: the frames to score: `first`, `middle`, `last` or a number of evenly spaced ones; 4 if absent."""
    label: str | None = None
    """Name in reports; `name` if absent."""

    @property
    def reported_name(self) -> str:
        return self.label or self.name


def _read_rewards(value: object) -> object:
    """Replace `{from: FILE}` with the list `rewards` of a YAML file."""
    if not isinstance(value, dict) or [*value] != ["from"]:
        return value
    file = value["from"]
    if not isinstance(file, str):
        raise ConfigError(f"from is {short_repr(file)}; give the path of a YAML file")
    values = read_yaml(file, if_missing="`raftdiff preference weights` writes one")
    if not isinstance(values, dict) or not isinstance(values.get("rewards"), list):
        raise ConfigError(f"{file} has no list `rewards`")
    return values["rewards"]


RewardConfigList = Annotated[OneOrMany[RewardConfig], BeforeValidator(_read_rewards)]
"""Rewards as a list, or `{from: FILE}` for those of a YAML file."""


DataColumn = Literal["image", "caption", "chosen", "rejected", "prompt", "completion"]


class DataConfig(ShorthandConfig):
    path: str
    """Your own images with captions, preferences between images, or texts (docs/data.md): a folder, a .jsonl, .json,
    .csv, .parquet or .tar file, a dataset of the Hugging Face Hub (`owner/name`, or `owner/name:split`), or .parquet
    files at an address such as `s3://bucket/*.parquet`. `raftdiff data PATH` shows what is found there."""
    columns: dict[DataColumn, str] = {}
    """Names of your data's columns, if they are not found: `{image: jpg, caption: title}`."""
    uncaptioned: Literal["skip", "empty"] | None = None
    """Images: what to do with those that have no caption: skip them, or train on them with an empty prompt. If absent,
    the run does not start."""
    limit: PositiveInt | None = None
    """Number of examples to use, from the first one on; all if absent."""
    eval_fraction: FractionBelowOne = 0.0
    """Preferences: share of the prompts whose pairs only judge (docs/dpo-and-policy-gradients.md#held-out-pairs)."""
    mix_ratio: FractionBelowOne = 0.25
    """Share of each round's training set that comes from this data. Algorithms that train on it alone (`sft`, offline
    `dpo`) use all of it, and ReST selects from it as from generated samples."""
    background: str = "white"
    """Images: color to show behind transparent parts, as the name of a CSS color or `#rrggbb`."""
    aspect_ratio_buckets: bool = False
    """Images: train on each image in the size closest to its own aspect ratio, with about as many pixels as the model
    generates. Otherwise all images are cropped to the size that the model generates, or to the closest of
    `sampling.sizes`."""

    @field_validator("background")
    @classmethod
    def _is_opaque(cls, name: str) -> str:
        if len(_color(name)) != 3:
            raise ValueError("must be a color without transparency")
        return name

    @property
    def background_color(self) -> tuple[int, int, int]:
        """Red, green and blue, 0 to 255."""
        red, green, blue = _color(self.background)[:3]
        return red, green, blue


def _color(name: str) -> tuple[int, ...]:
    from PIL import ImageColor  # slow to import, and few commands need it

    return ImageColor.getrgb(name)
