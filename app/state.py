"""Choose what the app starts with: base model, LoRAs, rewards and prompts, from the options and the run folders."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from os.path import expanduser
from pathlib import Path

from raftdiff.assembly.prompts import load_model_prompts
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.loading import list_presets, load_preset
from raftdiff.config.schema import ModelConfig, RewardConfig, RunConfig, SamplingConfig
from raftdiff.core.errors import ConfigError, DataError, RaftdiffError, WeightsError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Prompt
from raftdiff.data.prompts import load_prompts
from raftdiff.pipelines.diffusion.label_pipelines import is_unconditional
from raftdiff.pipelines.diffusion.loading import get_pipeline_class

from .comparison import MIX, ComparisonSettings
from .models import BASE, LoraFile, ModelManager
from .runs import RunFolder, RunIndex

EMBEDDED = "shapes"
PROMPTS = "packaged:train"  # of the arena, if there are no others
MAX_LORAS = 8  # taken from the folder of runs, the newest first


@dataclass(frozen=True, kw_only=True)
class AppConfig:
    """The options of `raftdiff app`."""

    runs: Path = Path("runs")
    base: str | None = None
    """If absent, the base model of the first LoRA's run, or the embedded model."""
    loras: Sequence[str] = ()
    """Run folders, LoRA folders or safetensors files. If empty, the LoRAs of finished runs on the base model."""
    rewards: Sequence[RewardConfig] = ()
    """If empty, the rewards of these runs."""
    prompts: str | None = None
    """A source of prompts for the arena, as in `load_prompts`. If absent, the held-out prompts of these runs, or the
    app's own."""
    host: str = "127.0.0.1"
    port: int | None = None
    """If absent, the first free port from 7860."""
    allow_hosts: Sequence[str] = ()
    configs: Sequence[Path] = ()
    """Configurations that the Train tab offers, in addition to presets and those of the runs."""
    allow_training: bool = False
    """Whether to train from the browser even if other machines can reach the host."""


@dataclass(frozen=True, kw_only=True)
class AppState:
    """What the app starts with.

    AppState(model=ModelConfig(path="shapes"), loras=[LoraFile(name="demo", path=...)], rewards=[...],
            prompts=[Prompt(text="a red circle"), ...], notes=[],
            suggested=Comparison(prompts=("a red circle",), loras=("demo",)))
    """

    model: ModelConfig
    loras: list[LoraFile]
    rewards: list[Reward]
    prompts: list[Prompt]
    """Prompts of the arena."""
    suggested: ComparisonSettings
    """Initial settings of the Compare tab."""
    notes: list[str] = field(default_factory=list)
    """Problems to show at the top of the page, such as a run that cannot be read."""


def load_app_state(config: AppConfig, runs: RunIndex, device: str = "cpu") -> AppState:
    """Choose the base model, LoRAs, rewards and prompts.

    Raises:
        WeightsError: a path has no LoRA.
        RaftdiffError: a given reward or source of prompts cannot be loaded.
    """
    given = [_find_lora(Path(path)) for path in config.loras]
    notes: list[str] = []
    finished = [] if given else [run for run in runs.readable(notes) if run.lora]
    known = [run for _, run in given if run is not None] or finished
    path = config.base or (None if given else EMBEDDED)
    matching = (run.config.model for run in known if path is None or _has_base(run, path))
    model = next(matching, None) or _model_at(path or EMBEDDED)
    if model.modality != "image":
        raise ConfigError(
            f"{model.path} generates text, and the app compares images; omit --lora, and see its runs in the Runs tab"
        )
    trained = [run for run in known if given or _has_parts(run, model)][:MAX_LORAS]
    files = [file for file, _ in given] or [LoraFile(name=run.name, path=run.path / "lora") for run in trained]
    for i, file in enumerate(files):
        files[i] = deduplicate_name(file, [other.name for other in files[:i]])
    # Runs on votes have no rewards, and few prompts.
    origins = [run.config for run in trained if run.config.rewards]
    origins = origins or ([load_preset("demo")] if model.path == EMBEDDED else [])
    prompts = _choose_prompts(config.prompts, origins, model, notes)
    sampling = origins[0].sampling if origins else SamplingConfig()
    return AppState(
        model=model,
        loras=files,
        rewards=_build_rewards(config.rewards, origins, device, notes),
        prompts=prompts,
        suggested=ComparisonSettings(
            prompts=(prompts[0].text[:1000],),
            loras=tuple(file.name for file in files[:3]),
            steps=min(sampling.num_inference_steps, 150),
            guidance=sampling.guidance_scale and min(max(sampling.guidance_scale, 1.0), 20.0),
        ),
        notes=notes,
    )


def _model_at(path: str) -> ModelConfig:
    """The base model at a path, with the settings of a preset if one is for it."""
    known = (load_preset(name).model for name in list_presets())
    return next((model for model in known if model.modality == "image" and model.path == path), ModelConfig(path=path))


def _find_lora(path: Path) -> tuple[LoraFile, RunFolder | None]:
    """Find the LoRA at a path from the command line, and the run that trained it if that is known."""
    folder = path / "lora" if (path / "config.yaml").is_file() else path
    if not (folder.is_dir() or folder.suffix == ".safetensors") or not folder.exists():
        raise WeightsError(f"{path} has no LoRA; give a run folder, a LoRA folder or a .safetensors file")
    run = folder.parent if folder.name == "lora" and (folder.parent / "config.yaml").is_file() else None
    name = run.resolve().name if run else folder.resolve().stem
    return LoraFile(name=name, path=folder), RunFolder(run, name) if run else None


def _has_base(run: RunFolder, base: str) -> bool:
    path, base = expanduser(run.config.model.path), expanduser(base)
    return path == base or (
        Path(path).exists() and Path(base).exists() and Path(path).resolve() == Path(base).resolve()
    )


def add_new_loras(runs: RunIndex, models: ModelManager) -> None:
    """Offer the LoRAs of runs on the app's base model that have finished since it started."""
    known = {lora.path.resolve() for lora in models.loras.values()}
    for run in runs.readable([]):
        if run.lora and run.lora.resolve() not in known and _has_parts(run, models.model):
            models.add_lora(deduplicate_name(LoraFile(name=run.name, path=run.lora), models.loras))


def deduplicate_name(file: LoraFile, taken: Collection[str]) -> LoraFile:
    """Add a number to the name if another LoRA has it."""
    names = (file.name, *(f"{file.name}-{i}" for i in range(2, 1000)))
    return replace(file, name=next(name for name in names if name not in {BASE, MIX, *taken}))


def _has_parts(run: RunFolder, model: ModelConfig) -> bool:
    """Whether a run was trained on this model, with the same VAE, LoRAs and textual inversions."""
    one, other = (settings.base.model_copy(update={"path": ""}) for settings in (run.config.model, model))
    return one == other and _has_base(run, model.path)


def _choose_prompts(
    source: str | None, origins: Sequence[RunConfig], model: ModelConfig, notes: list[str]
) -> list[Prompt]:
    if source is not None:
        return load_model_prompts(source, model)
    for config in origins:
        try:
            return load_model_prompts(config.evaluation.prompts or config.prompts.source, model)
        except (DataError, OSError) as error:
            notes.append(f"Cannot read the prompts of {config.name}: {error}")
    kind = get_pipeline_class(model)
    return load_model_prompts([], model) if kind and is_unconditional(kind) else load_prompts(PROMPTS)


def build_image_reward(config: RewardConfig, device: str) -> Reward:
    """Build a reward for the images of the app. Raises ConfigError if it scores texts."""
    reward = build_reward(config, device=device).reward
    if reward.modality == "text":
        raise ConfigError(f"the reward {reward.name} scores texts, and the app compares images; choose another")
    return reward


def _build_rewards(
    given: Sequence[RewardConfig], origins: Sequence[RunConfig], device: str, notes: list[str]
) -> list[Reward]:
    """Build the given rewards, or else those of the configurations. One of these that cannot be built here adds a
    note."""
    if given:
        return [build_image_reward(config, device) for config in given]
    rewards: dict[str, Reward] = {}
    for config in (reward for run in origins for reward in (*run.rewards, *run.evaluation.held_out_rewards)):
        try:
            if config.reported_name not in rewards:
                rewards[config.reported_name] = build_image_reward(config, device)
        except RaftdiffError as error:
            notes.append(f"Cannot score with {config.reported_name}: {error}")
    return list(rewards.values())
