"""The settings of a run, as a frozen pydantic model of `sections`."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field, field_validator, model_validator

from raftdiff.core.errors import ConfigError
from raftdiff.core.registry import ALGORITHM_ALIASES

from .sections import (
    AdapterConfig,
    AutoDtype,
    BaseConfig,
    CombineMethod,
    DataConfig,
    FractionBelowOne,
    ModelConfig,
    NonNegativeFloat,
    OneOrMany,
    PathString,
    PositiveFloat,
    PositiveFraction,
    PositiveInt,
    RewardConfig,
    RewardConfigList,
    SamplingConfig,
    ServerConfig,
    ShorthandConfig,
    TrainingConfig,
    UnitInterval,
)

NO_REWARD_MESSAGE = "rewards: at least one reward needs a weight other than 0"
MEASURED = ("reward", "diversity", "kl", "truncated", "prediction_norm", "best_of_group", "log_ratio", "drift")
"""What reports measure beside the rewards, under names of the same kind."""
SHAPES_CLIP = [RewardConfig(name="clip", options={"model": "shapes"})]


class WriterConfig(ShorthandConfig):
    path: str = "shapes"
    """The language model: `shapes` (the embedded one), a folder saved by transformers, or a hub id."""
    revision: str | None = None
    """Hub revision: a branch, tag or commit."""
    dtype: AutoDtype = "auto"
    """Data type of its weights; `auto` as in `model.dtype`."""
    lora: PathString | None = None
    """LoRA in peft's format to load into the model, such as `runs/prompt-writer/lora`."""
    chat_template: bool = True
    """Wrap each opening in the tokenizer's chat template as a user message, if the tokenizer has one."""
    temperature: PositiveFloat = 1.0
    """Sampling temperature. The logits are divided by it."""
    top_p: PositiveFraction = 1.0
    """Sample from the smallest set of most likely tokens that together have this probability; 1 for all tokens."""
    max_new_tokens: PositiveInt = 64
    """Maximum number of tokens in a prompt."""
    stop: OneOrMany[Annotated[str, Field(min_length=1)]] = []
    """Strings that end a prompt, which does not include them."""
    batch_size: PositiveInt = 32
    """Prompts written at the same time."""


class PromptsConfig(ShorthandConfig):
    source: str | list[str] = "shapes:bare/24"
    """A file (.txt, .jsonl, .csv, .parquet), a list of prompts, or prompts that come with raftdiff: `packaged:train`
    and `packaged:held-out` for any image model, and those of the embedded world. These are captions with
    `shapes:KIND/COUNT/SEED`, instructions with pictures with `shapes-edit:KIND/COUNT/SEED`, and for language models
    `shapes-text:TASK/COUNT/SEED`. A model without prompts takes `[]`, or one text for the rewards to read."""
    per_round: PositiveInt | None = 32
    """Maximum number of prompts in each round; `null` for all. No prompt is repeated before all have been used."""
    writer: WriterConfig | None = None
    """Images: a language model that writes a new prompt from each of these in every round
    (docs/language-models.md#prompts-for-an-image-model). Requires `evaluation.prompts`."""


class AlgorithmConfig(ShorthandConfig):
    name: str = "raft"
    """A registered algorithm (`raftdiff list`), or `module:Class` with --allow-code. `grpo`, `flow-grpo` and `ddpo` are
    `policy-gradient`."""
    options: dict[str, object] = {}
    """Options of the algorithm; docs/reference.md#options-of-algorithms lists them."""
    replay: FractionBelowOne = 0.0
    """Share of the training set taken from samples that earlier rounds selected."""
    teacher: str | None = None
    """Distillation: sample with this model instead of the one being trained. A path or hub id of a model with the same
    prompt encoders and latent space, or the same tokens; for texts also the address of an OpenAI-compatible server,
    such as `http://localhost:8000/v1`."""
    server: ServerConfig | None = None
    """Text: settings for the server at the address `teacher` (docs/language-models.md#a-teacher-behind-a-server)."""

    @field_validator("name")
    @classmethod
    def _as_registered(cls, name: str) -> str:
        return ALGORITHM_ALIASES.get(name.lower(), name)

    @property
    def is_served(self) -> bool:
        """Whether the teacher is a server."""
        return (self.teacher or "").startswith(("http://", "https://"))


class EvaluationConfig(BaseConfig):
    every: PositiveInt = 1
    """Rounds between evaluations. The base model and the last round are always evaluated."""
    prompts: str | list[str] | None = None
    """Held-out prompts, in any form that `prompts.source` takes. They are removed from the training prompts. If absent,
    `hold_out` decides."""
    hold_out: bool = True
    """Without `evaluation.prompts`: hold out a fifth of `prompts.source`, at most 48 prompts, if it has at least 40. If
    it has fewer, or with `false`, the training prompts are evaluated with seeds that training never uses, and the
    result says so. Algorithms that train only on your data evaluate on all of `prompts.source`."""
    verify_rewards: bool = True
    """When a run resumes, score some of the base model's samples again, and stop if a reward has changed. Turn it off
    for a reward that keeps state between calls."""
    seeds_per_prompt: PositiveInt = 2
    """Samples for each held-out prompt. All models are evaluated on the same seeds."""
    held_out_rewards: RewardConfigList = []
    """Rewards that are measured but never trained on. If one falls while the trained reward rises, the reward is being
    hacked. Statistics such as `jpeg` are only shown (docs/troubleshooting.md#reward-hacking)."""
    lpips: str | None = None
    """Images: folder with the published weights of LPIPS, which then measures diversity instead of pixels
    (docs/rewards.md#diversity)."""
    guidance_scales: OneOrMany[NonNegativeFloat] = []
    """Images: guidance scales to evaluate at; the sampling scale if empty. The first one decides which round is the
    best."""
    on_reward_hacking: Literal["warn", "stop", "rollback", "off"] = "warn"
    """What to do if an evaluation shows that the reward is being hacked (docs/troubleshooting.md#reward-hacking):
    `warn` prints a warning; `stop` ends the run; `rollback` ends it and exports the round with the best held-out
    rewards; `off` does nothing."""
    plateau_rounds: PositiveInt | None = None
    """Stop after this many evaluations in which the trained reward does not rise beyond its interval; 3 in the RAFT
    paper."""


class RunConfig(BaseConfig):
    """All settings of one run."""

    name: str = "run"
    """Name of the run's folder inside `output`."""
    output: str = "runs"
    """Folder that contains the run folders."""
    seed: Annotated[int, Field(ge=0)] = 0
    """Seed of every random number in the run."""
    rounds: PositiveInt = 4
    """Number of rounds; each one samples, scores, selects and trains."""
    budget: PositiveInt | None = None
    """Denoiser passes (for a language model, tokens) after which no further round begins. Evaluations do not count."""
    model: ModelConfig = ModelConfig()
    adapter: AdapterConfig = AdapterConfig()
    prompts: PromptsConfig = PromptsConfig()
    rewards: RewardConfigList = SHAPES_CLIP
    """Rewards to train on, as a weighted combination. `{from: runs/demo/preference/weights.yaml}` takes the list
    `rewards` of another file (docs/ai-feedback.md#how-to-run-it)."""
    combine: CombineMethod = "standardized"
    """How to combine the rewards. `sum` adds the weighted raw values. `standardized` adds weighted values standardized
    over the round's samples. The others are the formulas of docs/rewards.md#combining, on values standardized over all
    samples so far."""
    algorithm: AlgorithmConfig = AlgorithmConfig()
    sampling: SamplingConfig = SamplingConfig()
    training: TrainingConfig = TrainingConfig()
    evaluation: EvaluationConfig = EvaluationConfig()
    data: DataConfig | None = None
    """Your own examples, mixed into each round's training set as an anchor."""
    remote_uri: str | None = None
    """A folder in an object store, such as `s3://bucket/runs`, to copy the run folder to after each round.
    `raftdiff resume s3://bucket/runs/NAME` continues the run on another machine. Machines without a shared disk
    exchange their files there."""
    keep_samples: Literal["all", "selected", "none"] = "all"
    """Samples of earlier rounds that stay on disk: all, those that were trained on, or none. The newest rounds, which a
    resumed run can need, always keep all."""
    cache_gb: PositiveFloat = 100
    """Disk space, in GB, for encoded prompts and data that runs reuse, in `.cache` inside `output`. Beyond it, what was
    not used for the longest time is deleted when a run starts."""
    tracker: Literal["tensorboard", "wandb", "none"] = "tensorboard"
    """Where to log curves, in addition to metrics.jsonl and report.html."""
    max_failed: UnitInterval = 0.25
    """Maximum share of a round's samples that may fail to be scored, or hold NaN. Above it the run stops."""

    @model_validator(mode="after")
    def _consistent(self) -> RunConfig:
        check_folder_name("name", self.name)
        if conflicts := [*_conflicts(self)]:
            raise ValueError("; ".join(conflicts))
        return self

    @property
    def folder(self) -> Path:
        return Path(os.path.expanduser(self.output)) / self.name

    @property
    def trained_rewards(self) -> list[str]:
        """The reported names of the rewards that are trained on."""
        return [reward.reported_name for reward in self.rewards if reward.weight]

    @property
    def penalties(self) -> list[str]:
        """The reported names of the rewards with a negative weight, of which less is better."""
        return [reward.reported_name for reward in self.rewards if reward.weight < 0]

    @property
    def trajectory_length(self) -> int:
        """The number of denoising steps where algorithms train on the steps themselves."""
        return self.sampling.trajectory_steps or self.sampling.num_inference_steps


def find_inapplicable_settings(config: RunConfig) -> dict[str, bool]:
    """The settings that a model of this modality does not have, as their descriptions say: by the dotted key of each,
    whether it has its default."""
    start = "Images:" if config.model.modality == "text" else "Text:"
    return {
        f"{section}.{name}": getattr(settings, name) == field.default
        for section, settings in config
        if isinstance(settings, BaseConfig)
        for name, field in type(settings).model_fields.items()
        if (field.description or "").startswith(start)
    }


def _conflicts(config: RunConfig) -> Iterator[str]:
    """Say which settings exclude each other, and what to do."""
    model, adapter, training, sampling = config.model, config.adapter, config.training, config.sampling
    algorithm, evaluation, rewards = config.algorithm, config.evaluation, config.rewards
    if not config.trained_rewards and config.data is None:
        yield NO_REWARD_MESSAGE
    labels = [reward.reported_name for reward in (*rewards, *evaluation.held_out_rewards)]
    for label in dict.fromkeys(label for label in labels if labels.count(label) > 1):
        yield f"rewards: two rewards are called {label!r}; give one of them a `label`"
    alone = config.trained_rewards == ["reward"] and min(reward.weight for reward in rewards) >= 0  # it ranks alike
    for label in (label for label in labels if label in MEASURED and not (label == "reward" and alone)):
        yield f"rewards: reports have their own {label!r}; give the reward another `label`, or rename its function"
    if any(reward.floor is not None for reward in evaluation.held_out_rewards):
        yield (
            "evaluation.held_out_rewards: a floor affects selection only; set it under rewards, with weight 0 if you "
            "do not train on that reward"
        )
    if len(set(evaluation.guidance_scales)) < len(evaluation.guidance_scales):
        yield "evaluation.guidance_scales: a scale is there twice; remove one"
    if evaluation.on_reward_hacking == "rollback" and not evaluation.held_out_rewards:
        yield "evaluation.on_reward_hacking: rollback needs held-out rewards; set evaluation.held_out_rewards, or stop"
    if given := [key for key, is_default in find_inapplicable_settings(config).items() if not is_default]:
        yield f"{', '.join(given)}: not available for model.modality: {model.modality}; remove it"
    if model.offload == "components" and model.modality == "text":
        yield "model.offload: components is for text encoders and VAEs; set it to stages"
    if algorithm.is_served and model.modality == "image":
        yield "algorithm.teacher: a server can only teach a text model; give a path or hub id"
    if algorithm.is_served != bool(algorithm.server):
        yield (
            "algorithm.server: set it, with the name of the model, if algorithm.teacher is the address of a server; "
            "remove it otherwise"
        )
    if sampling.vllm and algorithm.teacher:
        yield "sampling.vllm samples from the model being trained; remove it, or algorithm.teacher"
    if config.prompts.writer and not evaluation.prompts:
        yield "prompts.writer: the training prompts change in every round; set evaluation.prompts to evaluate on"
    if config.data and algorithm.replay + config.data.mix_ratio >= 1:
        yield "algorithm.replay + data.mix_ratio must be below 1 to leave room for the round's samples"
    if sampling.sizes and (model.height or model.width):
        yield "sampling.sizes replaces model.height and model.width; remove them, or sampling.sizes"
    if (model.height is None) != (model.width is None):  # Stable Diffusion ignores one without the other
        yield "model.height and model.width: set both, or neither for the size of the pipeline"
    yield from _pruning_conflicts(sampling)
    if sampling.pruning and any(reward.floor is not None for reward in rewards):
        yield "sampling.pruning ranks previews without the floors of rewards; remove one of them"
    if algorithm.replay and config.keep_samples == "none":
        yield "algorithm.replay trains on samples of earlier rounds; set keep_samples: selected"
    if model.attention == "flash" and adapter.method == "full":
        yield "model.attention: flash computes in 16 bits but adapter.method: full needs fp32; use sdpa"
    if adapter.init_from and adapter.method == "full":
        yield (
            "adapter.init_from is a LoRA, and adapter.method: full trains none: merge it into the model first "
            "(docs/lora.md#merge-it-into-the-base), and give that as model.path"
        )
    if adapter.init_from and Path(adapter.init_from).absolute().is_relative_to(config.folder.absolute()):
        yield f"adapter.init_from is inside {config.folder}, which this run writes to; give the run another name"
    if model.quantization and adapter.method == "full":
        yield "model.quantization: quantized weights cannot be trained; set adapter.method: lora"
    if training.optimizer == "prodigy" and training.learning_rate < 0.1:
        yield "training.learning_rate: prodigy multiplies it with a step size of its own; set it to 1"
    if training.snr_gamma is not None and training.error_space == "noise":
        yield "training.snr_gamma already weights errors as errors of the noise; remove training.error_space"
    if model.device == "cpu" and "fp16" in (model.dtype, training.precision):
        yield "fp16 needs a GPU; on the CPU, set model.dtype and training.precision to bf16 or fp32"
    own_rate = training.text_encoder_learning_rate
    if not adapter.text_encoders:
        if own_rate is not None:
            yield "training.text_encoder_learning_rate: text encoders train only with adapter.text_encoders: true"
        return
    if adapter.method != "lora":
        yield f"adapter.text_encoders trains a LoRA, not a {adapter.method}; set adapter.method: lora"
    if model.offload in ("stages", "components"):
        yield "model.offload: text encoders that are trained stay on the GPU; set it to none"
    if training.optimizer == "prodigy" and own_rate not in (None, training.learning_rate):
        yield "training.text_encoder_learning_rate: prodigy has one learning rate for all weights; remove it"


def _pruning_conflicts(sampling: SamplingConfig) -> Iterator[str]:
    if sampling.pruning == "auto":
        if sampling.num_inference_steps < 2:
            yield "sampling.pruning: auto needs at least 2 denoising steps to prune candidates in between"
        return
    after = [0, *(pruning.after for pruning in sampling.pruning), sampling.num_inference_steps]
    keep = [sampling.samples_per_prompt, *(pruning.keep for pruning in sampling.pruning)]
    if sampling.pruning and not all(a < b for a, b in pairwise(after)):
        yield f"sampling.pruning: each `after` must be higher than the one before and below {after[-1]} steps"
    if not all(a > b for a, b in pairwise(keep)):
        yield f"sampling.pruning: each `keep` must be lower than the one before, the first below {keep[0]}"


def check_folder_name(setting: str, name: str) -> None:
    """Raise ConfigError unless `name` can be one folder: no path, and nothing that a shell would have to quote."""
    if not re.fullmatch(r"[\w.-]+", name) or name in (".", ".."):
        raise ConfigError(f"{setting}: {name!r} is not a folder name; use letters, digits, '.', '_' and '-'")
