"""What has been measured of some weights, and the folder in which `evaluate` saves it beside its report."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pydantic
from PIL import Image

from raftdiff.config.schema import RunConfig
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import PairedEvaluation, Prompt, Sample
from raftdiff.data.images import to_tensor
from raftdiff.storage.file_errors import wrap_os_errors
from raftdiff.storage.files import read_file, remove, write_file
from raftdiff.storage.sample_shards import read_tensors
from raftdiff.verdict.evaluation import count_samples
from raftdiff.verdict.verdict import Verdict

from .images import find_preview_sample, make_image_grid, make_pair_grid, pair_samples
from .tables import MetricRow, build_metric_rows
from .usage import get_public_name

RECORD_FILE = "evaluation.json"
PICTURES_FOLDER = "pictures"
MAX_PAIRS = 8  # prompts in the picture of a model card


@dataclass(frozen=True)
class Part:
    """A LoRA at a strength. Two parts are equal if they have the same weights."""

    checksum: str
    """That of a file, or of the round of a run."""
    scale: float
    """The factor on the weights of that file or round."""
    name: str = field(default="", compare=False)

    def scaled(self, strength: float) -> Part:
        """Return this part at a strength."""
        return Part(self.checksum, round(self.scale * strength, 6), self.name)


@dataclass(frozen=True, kw_only=True)
class Evidence:
    """The evaluation of a LoRA or a mix at one strength."""

    parts: tuple[Part, ...] = ()
    """The weights that were evaluated. Empty for those of a run's own evaluations, and for a loaded LoRA."""
    pair: PairedEvaluation
    verdict: Verdict
    rewards: tuple[str, ...]
    """The names of the rewards in the objective."""
    penalties: tuple[str, ...]
    model: str
    """The public name of the base model."""
    num_steps: int
    is_held_out: bool
    """Whether the prompts are those that a run has held out."""

    @classmethod
    def from_config(
        cls,
        config: RunConfig,
        pair: PairedEvaluation,
        verdict: Verdict,
        *,
        is_held_out: bool,
        parts: Sequence[Part] = (),
    ) -> Evidence:
        """Describe an evaluation with these settings."""
        return cls(
            parts=tuple(parts),
            pair=pair,
            verdict=verdict,
            rewards=tuple(config.trained_rewards),
            penalties=tuple(config.penalties),
            model=get_public_name(config.model.path),
            num_steps=config.sampling.num_inference_steps,
            is_held_out=is_held_out,
        )

    @property
    def num_samples(self) -> int:
        """The number of samples of each model."""
        return count_samples(self.pair.base[0])

    @property
    def rows(self) -> list[MetricRow]:
        """The metrics of both models."""
        return build_metric_rows(self.pair.base, self.pair.aligned, self.rewards, self.penalties)

    def is_of(self, parts: Sequence[Part]) -> bool:
        """Return whether it has evaluated these weights, in any order."""
        own, others = (sorted((p.checksum, p.scale) for p in each if p.scale) for each in (self.parts, parts))
        return bool(own) and own == others


class Pictures(NamedTuple):
    """What a model card and a LoRA browser show of some weights."""

    grid: Image.Image | None = None
    """Images of the base model above those with the weights."""
    samples: Sequence[Sample] = ()
    """Samples with the weights. The first valid one is the preview."""


def make_pictures(before: Sequence[Sample], after: Sequence[Sample]) -> Pictures:
    """Arrange the samples of both models. The grid leaves out images that may resemble the user's input images."""
    pairs = pair_samples(before, after, MAX_PAIRS)
    pairs = [(base, aligned) for base, aligned in pairs if base.image is not None and not base.prompt.input_images]
    return Pictures(make_pair_grid(pairs) if pairs else None, after)


@dataclass(frozen=True, kw_only=True)
class EvaluationRecord:
    """One call of `evaluate`."""

    subject: str
    """What was evaluated, such as "round 4 at strength 0.5"."""
    summary: str
    """The first sentence of its report."""
    results: tuple[Evidence, ...]
    """One for each strength or mix."""


class SavedEvaluation(NamedTuple):
    """A folder that `write_record` has written."""

    folder: Path
    record: EvaluationRecord

    @property
    def report(self) -> Path:
        """Its report."""
        return RunPaths(self.folder).report

    def read_pictures(self, index: int) -> Pictures:
        """Read the pictures of one of its results. There are none for texts, and if their files are lost."""
        try:
            grid, preview = (Image.open(path, formats=["webp"]).convert("RGB") for path in _name(self.folder, index))
        except OSError:
            return Pictures()
        return Pictures(grid, [Sample(id="", prompt=Prompt(text=""), seed=0, image=to_tensor(preview))])


def write_record(folder: Path, record: EvaluationRecord, pictures: Sequence[Pictures]) -> None:
    """Save an evaluation with the pictures of each result, in place of an earlier one in the folder."""
    remove(folder / RECORD_FILE)
    for index, (grid, samples) in enumerate(pictures):
        grid_path, preview_path = _name(folder, index)
        remove(grid_path)
        preview = find_preview_sample([sample for sample in samples if not sample.prompt.input_images])
        if grid and preview:
            [preview] = read_tensors([preview])
            assert preview.image is not None
            with wrap_os_errors(grid_path):
                grid_path.parent.mkdir(exist_ok=True)
                grid.save(grid_path, quality=90)
                make_image_grid([preview.image], 1).save(preview_path, quality=95)
    write_file(folder / RECORD_FILE, _get_adapter().dump_json([record]))


def list_saved_evaluations(parent: Path) -> list[SavedEvaluation]:
    """Read the evaluations in the subfolders of a folder, in the order of their numbers. Corrupt ones are left out."""
    evaluations = []
    for file in sorted(parent.glob(f"*/{RECORD_FILE}"), key=lambda file: (len(file.parent.name), file.parent.name)):
        with suppress(OSError, ValueError):
            [record] = _get_adapter().validate_json(read_file(file))
            if record.results:
                evaluations.append(SavedEvaluation(file.parent, record))
    return evaluations


def _name(folder: Path, index: int) -> tuple[Path, Path]:
    pictures = folder / PICTURES_FOLDER
    return pictures / f"{index}-before-after.webp", pictures / f"{index}-preview.webp"


@cache
def _get_adapter() -> pydantic.TypeAdapter[list[EvaluationRecord]]:
    # pydantic takes a configuration only for a type that is no dataclass.
    return pydantic.TypeAdapter(list[EvaluationRecord], config={"ser_json_inf_nan": "constants"})
