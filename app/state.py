"""Resolve the app's base model, LoRAs, rewards and prompts from its options and the existing runs."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field, replace
from os.path import expanduser
from pathlib import Path

from raftdiff.assembly.prompts import load_model_prompts
from raftdiff.assembly.rewards import bind_to_run, build_reward
from raftdiff.config.loading import list_presets, load_preset
from raftdiff.config.schema import ModelConfig, RewardConfig, RunConfig
from raftdiff.core.errors import ConfigError, DataError, RaftdiffError
from raftdiff.core.layout import RELATIVE_PATHS, RunPaths
from raftdiff.core.registry import MODELS
from raftdiff.core.reward import Reward
from raftdiff.core.types import Prompt
from raftdiff.data.prompts import load_prompts
from raftdiff.loop.evaluation.references import restore_baseline
from raftdiff.pipelines.diffusion.label_pipelines import is_unconditional
from raftdiff.pipelines.diffusion.loading import get_pipeline_class
from raftdiff.pipelines.lora.files import find_lora_file, name_lora
from raftdiff.planning.planner import quantize_if_needed
from raftdiff.runtime.network.credentials import LOOPBACK
from raftdiff.workflows.runs import find_enclosing_run
from raftdiff.workflows.saved_run import SavedRun, find_saved_run, open_run

from .device import BUILD_LOCK
from .models import BASE, ImageSettings, LoraFile
from .runs import RunFolder, RunIndex, find_free_name
from .settings import MIX, ComparisonSettings, escape_prompt, get_image_settings

DEFAULT_MODEL = "shapes"
DEFAULT_PROMPTS = "packaged:train"  # for the arena
MAX_LORAS = 8  # loaded from the runs folder, newest first
# These change the images or the training of a model, but neither its weights nor how they fit on this machine.
MODEL_OPTIONS = ("scheduler", "height", "width", "negative_prompt", "call_kwargs", "training_adapter")


@dataclass(frozen=True, kw_only=True)
class AppConfig:
    """The options of `raftdiff app`."""

    runs: Path = Path("runs")
    base: str | None = None
    """Defaults to the base model of the first LoRA's run, or else the built-in toy model."""
    loras: Sequence[str] = ()
    """Run folders, LoRA folders or safetensors files. If empty, the LoRAs of finished runs on the base model."""
    round: int | None = None
    """The round whose LoRA each run of `loras` gives. Defaults to the one that it exports."""
    rewards: Sequence[RewardConfig] = ()
    """If empty, the rewards of these runs."""
    prompts: str | None = None
    """The arena's prompt source (see `load_prompts`). Defaults to that of the runs of `loras`, or of the preset."""
    host: str = "127.0.0.1"
    port: int | None = None
    """Defaults to the first free port from 7860."""
    allow_hosts: Sequence[str] = ()
    configs: Sequence[Path] = ()
    """Configurations for new LoRAs, which take precedence over the presets."""
    allow_training: bool = False
    """Whether to allow training and uploads even if other machines can reach the host."""
    model_folders: Sequence[Path] = ()
    """If other machines can reach the app, the only folders in which a model can be named by its path."""

    @property
    def is_exposed(self) -> bool:
        """Whether other machines can reach the app, directly or through a proxy or tunnel."""
        return self.host.lower() not in LOOPBACK or bool(self.allow_hosts)

    @property
    def can_train(self) -> bool:
        """Whether the page may start runs, upload files and change the model."""
        return not self.is_exposed or self.allow_training


@dataclass(frozen=True, kw_only=True)
class AppState:
    """A base model, and what the app shows with it."""

    model: ModelConfig
    loras: list[LoraFile]
    rewards: list[Reward]
    prompts: list[Prompt]
    """Prompts of the arena."""
    defaults: ComparisonSettings
    """Initial settings of the Compare tab."""
    penalties: list[str] = field(default_factory=list)
    """The names of the rewards with a negative weight, for which lower is better."""
    runs: list[SavedRun] = field(default_factory=list)
    """The runs that trained the LoRAs, to compare their base model with the app's."""
    warnings: list[str] = field(default_factory=list)
    """Problems to show at the top of the page, such as a run that cannot be read."""


def load_app_state(
    config: AppConfig,
    runs: RunIndex,
    device: str = "cpu",
    template: RunConfig | None = None,
    model: ModelConfig | None = None,
) -> AppState:
    """Resolve the base model, LoRAs and prompts, and load the rewards.

    Args:
        config: the options of the app.
        runs: the existing runs, which provide defaults for the options that are not set.
        device: the device of the reward models.
        template: has the sampling settings of a `model` that replaces the one of `config.base` and `config.loras`.
        model: the selected model. Defaults to the one of `config`.

    Raises:
        ConfigError: the base model is a language model.
        WeightsError: a path in `config.loras` contains no LoRA.
        RaftdiffError: a reward or prompt source in `config` cannot be loaded.
    """
    warnings: list[str] = []
    if config.round is not None and not config.loras:
        raise ConfigError("--round chooses among the LoRAs of a run: give its folder with --lora")
    if config.loras and template is None:
        requested = [_find_lora(Path(path), config.round) for path in config.loras]
        source_runs = [run for _, run in requested if run is not None]
        model = model or _choose_model(config.base, source_runs)
        files = [file for file, _ in requested]
    else:
        finished_runs = [run for run in runs.iter_readable(warnings) if run.lora]
        plain_runs = [run for run in finished_runs if not (run.config.model.loras or run.config.model.embeddings)]
        model = model or _choose_model(config.base or DEFAULT_MODEL, plain_runs)
        source_runs = [run for run in finished_runs if is_same_model(run.config.model, model)]
        files = [LoraFile(name=run.name, path=run.paths.lora) for run in source_runs[:MAX_LORAS]]
    if model.modality != "image":
        raise ConfigError(f"{model.path} generates text, but the app compares images; choose an image model")
    loras: list[LoraFile] = []
    for file in files:
        loras.append(deduplicate_name(file, [lora.name for lora in loras]))

    run_configs = [run.config for run in source_runs[:MAX_LORAS]]
    task_configs = _list_task_configs(run_configs, model, template)
    prompts = _choose_prompts(config.prompts, task_configs, model, warnings)
    vote_runs = [run for run in run_configs if run.rewards and run.vote_reward]
    rewards = _build_rewards(config.rewards, [*task_configs, *vote_runs], device, warnings)

    sampling_source = next((source for source in (*run_configs, template, *task_configs) if source), None)
    defaults = ComparisonSettings(
        prompts=(escape_prompt(prompts[0].text)[:1000],),
        seeds=(0, 1),
        loras=tuple(lora.name for lora in loras[:3]),
        **asdict(get_image_settings(sampling_source) if sampling_source else ImageSettings()),
    )
    return AppState(
        model=model,
        loras=loras,
        rewards=rewards,
        prompts=prompts,
        defaults=defaults,
        penalties=_list_penalties(config.rewards, task_configs),
        runs=[SavedRun(config=run) for run in run_configs if is_same_path(run.model.path, model.path)],
        warnings=warnings,
    )


def _list_task_configs(runs: Sequence[RunConfig], model: ModelConfig, template: RunConfig | None) -> list[RunConfig]:
    """List the configurations that provide the arena's prompts and rewards: the runs', or else a toy model's own."""
    # Runs that were trained on votes have only a part of the arena's prompts, and some runs have no rewards.
    if configs := [run for run in runs if run.rewards and not run.vote_reward]:
        return configs
    if model.path == DEFAULT_MODEL:
        return [load_preset("demo")]
    return [template] if template and model.path in MODELS.names() else []


def _list_penalties(requested: Sequence[RewardConfig], run_configs: Sequence[RunConfig]) -> list[str]:
    """List the names of the requested rewards, or else of those of the runs, that have a negative weight."""
    rewards = requested or [
        reward for run in run_configs for reward in (*run.rewards, *run.evaluation.held_out_rewards)
    ]
    weights = {reward.reported_name: reward.weight for reward in reversed(rewards)}  # the newest run decides
    return [name for name, weight in weights.items() if weight < 0]


def _choose_model(path: str | None, runs: Sequence[RunFolder]) -> ModelConfig:
    """Return the model settings of the first run or preset that uses `path`. None matches any run."""
    for run in runs:
        if path is None or is_same_path(run.config.model.path, path):
            with open_run(run.config) as saved:
                return saved.config.model
    path = path or DEFAULT_MODEL
    for name in list_presets():
        preset = load_preset(name)
        if preset.model.modality == "image" and preset.model.path == path:
            return quantize_if_needed(preset)
    return ModelConfig(path=path)


def _find_lora(path: Path, round: int | None) -> tuple[LoraFile, RunFolder | None]:
    """Find the LoRA at a path from the command line, and the run that trained it if that is known."""
    if round is not None:
        find_saved_run(path, round)  # rejects the LoRA of another round
        folder = find_enclosing_run(path)
        run = RunFolder(folder, folder.resolve().name)
        name, lora = run.find_round_lora(round)
        return LoraFile(name=name, path=lora), run
    file = find_lora_file(path)
    folder = path if path.is_file() else file.parent
    if folder.name == RELATIVE_PATHS.lora.name and RunPaths(folder.parent).is_run:
        name = folder.parent.resolve().name
        return LoraFile(name=name, path=folder), RunFolder(folder.parent, name)
    return LoraFile(name=name_lora(folder), path=folder), None


def is_same_path(first: str, second: str) -> bool:
    """Return whether two Hub ids or local paths name the same model."""
    return Path(expanduser(first)).resolve() == Path(expanduser(second)).resolve()


def deduplicate_name(file: LoraFile, taken: Collection[str]) -> LoraFile:
    """Add a suffix such as `-2` to the name of a LoRA if it is in `taken`, or is `base` or `mix`."""
    return replace(file, name=find_free_name(file.name, lambda name: name in (*taken, BASE, MIX)))


def is_same_model(first: ModelConfig, second: ModelConfig) -> bool:
    """Return whether two models have the same weights, including the VAE, LoRAs and textual inversions."""
    # The paths are compared separately, because different strings can name the same folder.
    return first.base == second.base.model_copy(update={"path": first.path}) and is_same_path(first.path, second.path)


def copy_model_options(model: ModelConfig, source: ModelConfig) -> ModelConfig:
    """Return a model with the `MODEL_OPTIONS` of another."""
    return model.model_copy(update={name: getattr(source, name) for name in MODEL_OPTIONS})


def _choose_prompts(
    source: str | None, run_configs: Sequence[RunConfig], model: ModelConfig, warnings: list[str]
) -> list[Prompt]:
    if source is not None:
        return load_model_prompts(source, model)
    for config in run_configs:
        try:
            return load_model_prompts(config.evaluation.prompts or config.prompts.source, model)
        except (DataError, OSError) as error:
            warnings.append(f"Cannot read the prompts of {config.name}: {error}")
    pipeline_class = get_pipeline_class(model)
    if pipeline_class and is_unconditional(pipeline_class):
        return load_model_prompts([], model)
    return load_prompts(DEFAULT_PROMPTS)


def build_image_reward(config: RewardConfig, device: str) -> Reward:
    """Build a reward that can score images.

    Raises:
        ConfigError: the reward scores text.
    """
    with BUILD_LOCK:
        reward = build_reward(config, device=device).reward
    if reward.modality == "text":
        raise ConfigError(f"the reward {reward.name} scores texts, not images; choose an image reward")
    return reward


def _build_rewards(
    requested: Sequence[RewardConfig], run_configs: Sequence[RunConfig], device: str, warnings: list[str]
) -> list[Reward]:
    """Build the requested rewards, or else those of the runs, skipping with a warning any that fail to load."""
    if requested:
        return [build_image_reward(config, device) for config in requested]
    rewards: dict[str, Reward] = {}
    for run_config in run_configs:
        for config in (*run_config.rewards, *run_config.evaluation.held_out_rewards):
            if config.reported_name in rewards:
                continue
            try:
                reward = build_image_reward(bind_to_run(run_config, config), device)
                restore_baseline(reward, run_config.folder)
                rewards[config.reported_name] = reward
            except RaftdiffError as error:
                warnings.append(f"Cannot score with {config.reported_name}: {error}")
    return list(rewards.values())
