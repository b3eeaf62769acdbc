"""The layout of a run folder. No other module names its files."""

from __future__ import annotations

import re
from dataclasses import dataclass
from itertools import chain
from pathlib import Path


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

    @property
    def config(self) -> Path:
        """The format number of the folder, and every setting with the value that the run uses."""
        return self.folder / "config.yaml"

    @property
    def given_config(self) -> Path:
        """The settings that the run was started with, without those that it chose itself."""
        return self.folder / "given.yaml"

    @property
    def metrics(self) -> Path:
        """One line for each round. Round 0 is the base model."""
        return self.folder / "metrics.jsonl"

    @property
    def result(self) -> Path:
        """What the result of the run needs besides its metrics, such as the cautions of its verdict."""
        return self.folder / "result.json"

    @property
    def report(self) -> Path:
        """The report, with its images inside."""
        return self.folder / "report.html"

    @property
    def preview_image(self) -> Path:
        """The previews of all rounds, as one picture. It is written with the report."""
        return self.folder / "previews.png"

    @property
    def blind_test(self) -> Path:
        """The result of the blind votes on the exported LoRA, which the app writes."""
        return self.folder / "blind_test.json"

    @property
    def comfyui_lora(self) -> Path:
        """The exported LoRA in kohya format. It is not in `lora`, where diffusers expects a single file."""
        return self.folder / f"{self.folder.name}.safetensors"

    @property
    def fingerprints(self) -> Path:
        """Hashes of the prompts and models that the run started with."""
        return self.folder / "fingerprints.json"

    @property
    def working_directory(self) -> Path:
        """The path of the directory that the run started in, from which its relative paths lead."""
        return self.folder / "working_directory.txt"

    @property
    def user_objects(self) -> Path:
        """A note that exists if the model or a reward was a Python object, which no command can load."""
        return self.folder / "user_objects"

    @property
    def upload_record(self) -> Path:
        """The URI of the remote copy, and the state of each file when it was uploaded."""
        return self.folder / "copied.json"

    @property
    def lock(self) -> Path:
        """The file that a process locks while it writes to the folder."""
        return self.folder / "lock"

    # -- folders --------------------------------------------------------------------------------------------------

    @property
    def lora(self) -> Path:
        """The exported adapter and its model card."""
        return self.folder / "lora"

    @property
    def initial_lora(self) -> Path:
        """A copy of `adapter.init_from`."""
        return self.folder / "initial_lora"

    @property
    def reward(self) -> Path:
        """The preference model that the run has fitted to its votes."""
        return self.folder / "reward"

    @property
    def rounds(self) -> Path:
        """The LoRA of each round, which outlasts its checkpoint."""
        return self.folder / "rounds"

    @property
    def checkpoints(self) -> Path:
        """The training state of recent rounds."""
        return self.folder / "checkpoints"

    @property
    def scheduler(self) -> Path:
        """The scheduler of a pipeline that the user has loaded."""
        return self.folder / "scheduler"

    @property
    def tensorboard(self) -> Path:
        """The curves of the default tracker."""
        return self.folder / "tensorboard"

    @property
    def samples(self) -> Path:
        """The samples of each round."""
        return self.folder / "samples"

    @property
    def scores(self) -> Path:
        """Their raw rewards."""
        return self.folder / "scores"

    @property
    def selections(self) -> Path:
        """The training examples of each round."""
        return self.folder / "selections"

    @property
    def input_images(self) -> Path:
        """The input images of the prompts, each named by its SHA-256."""
        return self.folder / "input_images"

    @property
    def evaluation(self) -> Path:
        """The stores of held-out samples."""
        return self.folder / "evaluation"

    @property
    def final(self) -> Path:
        """The results of the final evaluation, and a subfolder with the stores of each of its parts."""
        return self.folder / "final"

    @property
    def saved_evaluations(self) -> Path:
        """A numbered subfolder for each `raftdiff evaluate`, with its report and its results."""
        return self.folder / "evaluations"

    @property
    def nearest_examples(self) -> Path:
        """The nearest example image of each evaluation sample."""
        return self.folder / "nearest_examples"

    @property
    def feedback(self) -> Path:
        """The labels of AI judges."""
        return self.folder / "feedback"

    @property
    def preference_models(self) -> Path:
        """The models that were trained on these labels."""
        return self.folder / "preference"

    @property
    def baseline(self) -> Path:
        """The store of the base model's samples that rewards with example images subtract."""
        return self.evaluation / "baseline"

    @property
    def without_trigger(self) -> Path:
        """The store of the samples of held-out prompts without their trigger."""
        return self.evaluation / "without-trigger"

    @property
    def previews(self) -> Path:
        """The store of the previews of rounds that were not evaluated."""
        return self.evaluation / "previews"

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
