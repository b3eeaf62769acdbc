"""An X/Y grid: one prompt, with a setting that changes from column to column, and another one from row to row."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from raftdiff.config.loading import validate_settings
from raftdiff.core.errors import ConfigError

from .comparison import ComparisonSettings, make_progress_callback, parse_seeds
from .device import StatusFn, ignore_status
from .models import GeneratedImage, ModelManager
from .runs import get_by_name

NONE, SEED, WEIGHT, STEPS, GUIDANCE, ROUND = "(none)", "seed", "LoRA weight", "steps", "guidance", "round of the run"
AXES = (SEED, WEIGHT, STEPS, GUIDANCE, ROUND)
MAX_CELLS = 64


Axis = tuple[str, str]
"""A name of `AXES` or `NONE`, and its values as text, such as `("steps", "5, 10, 20")`."""
Values = Mapping[str, float | None]
Grid = dict[str, dict[str, ComparisonSettings]]
"""The settings of each cell, by the labels of its row and its column."""


def plan_grid(models: ModelManager, prompt: str, lora: str | None, start: Values, x: Axis, y: Axis) -> Grid:
    """Read the values of both axes, and find the settings of each cell.

    Args:
        lora: the LoRA that the images come from, or None for the base model.
        start: values of `seed`, `steps` and `guidance` where no axis changes them.

    Raises:
        ConfigError: a value is not valid, or both axes are the same.
        ResumeError: the run has no checkpoint of a round.
    """
    if lora is not None:
        get_by_name("LoRA", lora, models.loras)
    if x[0] == y[0]:
        raise ConfigError("choose two different axes")
    if lora is None and {x[0], y[0]} & {WEIGHT, ROUND}:
        raise ConfigError("the base model has no weight and no rounds; choose a LoRA")
    columns, rows = _read_axis(*x), _read_axis(*y)
    if len(columns) * len(rows) > MAX_CELLS:
        raise ConfigError(f"{len(columns)} x {len(rows)} images are too many (at most {MAX_CELLS})")

    def cell(changes: Values) -> ComparisonSettings:
        values = {WEIGHT: 1.0, ROUND: None, **start, **changes}
        settings = {"prompts": [prompt], "seeds": [values[SEED]], "mix": {lora: values[WEIGHT]} if lora else {}}
        settings |= {"steps": values[STEPS], "guidance": values[GUIDANCE]}
        cell = validate_settings(ComparisonSettings, settings, where="grid")
        cell.check(models)
        round = values[ROUND]
        if lora is None or round is None:
            return cell
        # After the check, which knows only the LoRAs that users can choose.
        round_lora = models.get_round_lora(lora, int(round))
        return cell.model_copy(update={"mix": {round_lora: cell.mix[lora]}})

    return {
        _label(y[0], row): {_label(x[0], column): cell({y[0]: row, x[0]: column}) for column in columns} for row in rows
    }


def generate_grid(
    grid: Grid, models: ModelManager, on_status: StatusFn = ignore_status
) -> Iterator[dict[str, dict[str, GeneratedImage]]]:
    """Generate the images row by row. After each row, yield all so far and release the device.

    Raises:
        Busy, Cancelled, ConfigError, WeightsError: as `ModelManager.draw` and `DeviceQueue.acquire`.
    """
    drawn: dict[str, dict[str, GeneratedImage]] = {}
    for row, cells in grid.items():
        images, parts = {}, len(grid) * len(cells)
        with models.device.acquire(on_status):
            for part, (column, cell) in enumerate(cells.items(), len(drawn) * len(cells)):
                progress = make_progress_callback(on_status, f"image {part + 1} of {parts}", part, parts)
                settings = (cell.variants[-1], cell.prompts[0], cell.seeds, cell.image_settings)
                [images[column]] = models.draw(*settings, progress=progress)
        drawn[row] = images
        yield dict(drawn)


def _read_axis(axis: str, text: str) -> list[float] | list[None]:
    if axis == NONE:
        return [None]
    if axis in (SEED, STEPS, ROUND):
        values: list[float] = [*parse_seeds(text)]
    else:
        try:
            values = [float(part) for part in text.replace(",", " ").split()]
        except ValueError:
            raise ConfigError(f"{axis}: write numbers, such as 0, 0.5, 1") from None
    if not values:
        raise ConfigError(f"{axis}: enter its values, such as {'0-3' if axis == SEED else '1, 2'}")
    return list(dict.fromkeys(values))


def _label(axis: str, value: float | None) -> str:
    return "" if value is None else f"{axis.partition(' of ')[0]} {value:.16g}"
