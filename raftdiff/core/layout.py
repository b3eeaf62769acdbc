"""The layout of a run folder. No other module names its files."""

from __future__ import annotations

import re
from dataclasses import dataclass
from itertools import chain
from pathlib import Path


@dataclass(frozen=True)
class _RunPath:
    """An attribute of `RunPaths` that reads as a path inside its folder."""

    relative_path: str

    def __get__(self, paths: RunPaths | None, owner: type) -> Path:
        return Path(self.relative_path) if paths is None else paths.folder / self.relative_path


@dataclass(frozen=True)
class RunPaths:
    """The files and folders of a run, none of which need exist. docs/internals.md#a-run-folder shows their content.

    >>> RunPaths(Path("runs/demo")).round_lora(3).as_posix()
    'runs/demo/rounds/round-0003'
    """

    folder: Path

    @property
    def has_run(self) -> bool:
        """Whether a run has started in the folder."""
        return self.config.is_file()

    @property
    def is_run(self) -> bool:
        """Like `has_run`, but False for the output of another trainer, which has a config.yaml of its own."""
        if not self.has_run or self.given_config.is_file():
            return self.has_run
        weights = (self.folder.glob(f"{depth}*.{suffix}") for depth in ("", "*/") for suffix in ("safetensors", "bin"))
        if not any(chain.from_iterable(weights)):
            return True
        return re.search(rb"^(format|rewards):", self.config.read_bytes(), re.MULTILINE) is not None

    # -- files ----------------------------------------------------------------------------------------------------

    config = _RunPath("config.yaml")
    """The format number of the folder, and every setting with the value that the run uses."""
    given_config = _RunPath("given.yaml")
    """The settings that the run was started with, without those that it chose itself."""
    metrics = _RunPath("metrics.jsonl")
    """One line for each round. Round 0 is the base model."""
    result = _RunPath("result.json")
    """What the result of the run needs besides its metrics, such as the cautions of its verdict."""
    report = _RunPath("report.html")
    """The report, with its images inside."""
    preview_image = _RunPath("previews.png")
    """The previews of all rounds, as one picture. It is written with the report."""
    blind_test = _RunPath("blind_test.json")
    """The result of the blind votes on the exported LoRA, which the app writes."""
    fingerprints = _RunPath("fingerprints.json")
    """Hashes of the prompts and models that the run started with."""
    working_directory = _RunPath("working_directory.txt")
    """The path of the directory that the run started in, from which its relative paths lead."""
    user_objects = _RunPath("user_objects")
    """A note that exists if the model or a reward was a Python object, which no command can load."""
    upload_record = _RunPath("copied.json")
    """The URI of the remote copy, and the state of each file when it was uploaded."""
    lock = _RunPath("lock")
    """The file that a process locks while it writes to the folder."""

    @property
    def comfyui_lora(self) -> Path:
        """The exported LoRA in kohya format. It is not in `lora`, where diffusers expects a single file."""
        return self.folder / f"{self.folder.name}.safetensors"

    # -- folders --------------------------------------------------------------------------------------------------

    lora = _RunPath("lora")
    """The exported adapter and its model card."""
    initial_lora = _RunPath("initial_lora")
    """A copy of `adapter.init_from`."""
    reward = _RunPath("reward")
    """The preference model that the run has fitted to its votes."""
    rounds = _RunPath("rounds")
    """The LoRA of each round, which outlasts its checkpoint."""
    checkpoints = _RunPath("checkpoints")
    """The training state of recent rounds."""
    scheduler = _RunPath("scheduler")
    """The scheduler of a pipeline that the user has loaded."""
    tensorboard = _RunPath("tensorboard")
    """The curves of the default tracker."""
    samples = _RunPath("samples")
    """The samples of each round."""
    scores = _RunPath("scores")
    """Their raw rewards."""
    selections = _RunPath("selections")
    """The training examples of each round."""
    input_images = _RunPath("input_images")
    """The input images of the prompts, each named by its SHA-256."""
    evaluation = _RunPath("evaluation")
    """The stores of held-out samples."""
    final = _RunPath("final")
    """The results of the final evaluation, and a subfolder with the stores of each of its parts."""
    saved_evaluations = _RunPath("evaluations")
    """A numbered subfolder for each `raftdiff evaluate`, with its report and its results."""
    nearest_examples = _RunPath("nearest_examples")
    """The nearest example image of each evaluation sample."""
    feedback = _RunPath("feedback")
    """The labels of AI judges."""
    preference_models = _RunPath("preference")
    """The models that were trained on these labels."""
    baseline = _RunPath("evaluation/baseline")
    """The store of the base model's samples that rewards with example images subtract."""
    without_trigger = _RunPath("evaluation/without-trigger")
    """The store of the samples of held-out prompts without their trigger."""
    previews = _RunPath("evaluation/previews")
    """The store of the previews of rounds that were not evaluated."""

    def earlier_evaluations(self, run_format: int) -> Path:
        """Return the folder of the evaluations that the migration to a format has replaced."""
        return self.folder / f"before-format-{run_format}"

    def evaluation_at(self, guidance_scale: float) -> Path:
        """Return the store of the held-out samples at a guidance scale."""
        return self.evaluation / f"guidance-{guidance_scale:g}"

    def list_evaluations(self) -> list[Path]:
        """List the existing stores of held-out samples, one for each guidance scale."""
        return sorted(self.evaluation.glob("guidance-*"))

    def round_lora(self, round: int) -> Path:
        """Return the folder of the LoRA from the end of a round."""
        return self.rounds / f"round-{round:04d}"

    def final_results(self, round: int) -> Path:
        """Return the file with the results of the final evaluation, of a run that has ended with this round."""
        return self.final / f"round-{round:04d}.json"

    def final_part(self, part: str, strength: float = 1.0, *, is_confirmation: bool = False) -> Path:
        """Return the folder of the stores of a part of the final evaluation. Those at strength 1 have the base model.

        The confirmation of a lower strength takes other seeds, and so has other folders.
        """
        name = f"confirmation-{part}" if is_confirmation else part
        return self.final / (name if strength == 1 else f"{name}-strength-{strength}")

    def list_saved_rounds(self) -> list[int]:
        """List the rounds that have a `round_lora`, in order."""
        numbers = [path.name.removeprefix("round-") for path in self.rounds.glob("round-*")]
        return sorted(int(number) for number in numbers if number.isdecimal())

    # -- what training writes, apart from the lock ----------------------------------------------------------------

    @property
    def files(self) -> list[Path]:
        """The files."""
        settings = [self.config, self.given_config]
        records = [self.fingerprints, self.working_directory, self.user_objects, self.upload_record]
        return [*settings, self.metrics, self.result, self.report, self.preview_image, self.comfyui_lora, *records]

    @property
    def folders(self) -> list[Path]:
        """The folders."""
        samples = [self.samples, self.scores, self.selections, self.input_images, self.evaluation, self.final]
        models = [self.lora, self.initial_lora, self.reward, self.rounds, self.checkpoints, self.scheduler]
        records = [self.tensorboard, self.nearest_examples]
        return [*samples, *models, *records]


RELATIVE_PATHS = RunPaths(Path())
"""The same paths relative to the run folder, for URIs, glob patterns and the copies inside a checkpoint."""
