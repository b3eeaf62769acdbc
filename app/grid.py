"""X/Y grids: images of one prompt, with one setting varied across the columns and another across the rows."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from raftdiff.config.loading import validate_settings
from raftdiff.core.errors import ConfigError
from raftdiff.core.layout import RunPaths
from raftdiff.reporting.previews import thin_rounds
from raftdiff.workflows.runs import find_enclosing_run

from .comparison import make_progress_callback
from .device import StatusFn, ignore_status
from .models import GeneratedImage, ModelManager
from .settings import ComparisonSettings, escape_prompt, parse_integers

NONE = "(none)"
SEED = "seed"
WEIGHT = "LoRA strength"
STEPS = "steps"
GUIDANCE = "guidance scale"
ROUND = "round"
AXES = (SEED, WEIGHT, STEPS, GUIDANCE, ROUND)
DEFAULT_VALUES = {SEED: "0-2", WEIGHT: "0, 0.5, 1, 1.5", STEPS: "5, 10, 20", GUIDANCE: "1, 3, 5, 7", NONE: ""}
MAX_CELLS = 64


Axis = tuple[str, str]
"""A name of `AXES` or `NONE`, and its values as text, such as `("steps", "5, 10, 20")`."""
Values = Mapping[str, float | None]
Grid = dict[str, dict[str, ComparisonSettings]]
"""The settings of each cell, by the labels of its row and its column."""


def suggest_values(axis: str, lora: Path | None) -> str:
    """Return the values that an axis starts with. For `ROUND`, they are the saved rounds of the LoRA's run, if any."""
    if axis != ROUND:
        return DEFAULT_VALUES.get(axis, "")
    saved_rounds = RunPaths(find_enclosing_run(lora)).list_saved_rounds() if lora else []
    return ", ".join(map(str, thin_rounds(saved_rounds)))


def plan_grid(models: ModelManager, settings: ComparisonSettings, x: Axis, y: Axis) -> Grid:
    """Build the settings of each cell from the first prompt, seed and LoRA of `settings`. `x` has the columns.

    Raises:
        ConfigError: a value is invalid, both axes are the same, or there are more than `MAX_CELLS` cells.
        RaftdiffError: the run has no LoRA of a round.
    """
    x_name, x_text = x
    y_name, y_text = y
    settings.check(models)
    lora = next(iter(settings.loras), None)
    if x_name == y_name:
        raise ConfigError("choose different settings for the rows and the columns")
    if lora is None and {x_name, y_name} & {WEIGHT, ROUND}:
        raise ConfigError("the base model has no LoRA strength or training rounds; tick a LoRA")
    x_values = _parse_axis(x_name, x_text)
    y_values = _parse_axis(y_name, y_text)
    if len(x_values) * len(y_values) > MAX_CELLS:
        raise ConfigError(f"too many images ({len(x_values)} x {len(y_values)}, at most {MAX_CELLS}); use fewer values")

    prompt = escape_prompt(settings.apply_triggers(settings.plain_prompts[0], models, settings.loras[:1]))
    grid: Grid = {}
    for y_value in y_values:
        cells = {}
        for x_value in x_values:
            values = {SEED: settings.seeds[0], y_name: y_value, x_name: x_value}
            cells[_format_label(x_name, x_value)] = _build_cell(models, prompt, lora, values, settings)
        grid[_format_label(y_name, y_value)] = cells
    return grid


def _build_cell(
    models: ModelManager, prompt: str, lora: str | None, values: Values, settings: ComparisonSettings
) -> ComparisonSettings:
    fields: dict[str, object] = {
        **vars(settings.image_settings),
        "trigger": settings.trigger,
        "prompts": [prompt],
        "seeds": [values[SEED]],
    }
    if lora is not None:
        strength = values.get(WEIGHT, settings.strengths.get(lora, 1.0))
        if (round := values.get(ROUND)) is not None:
            lora = models.get_round_lora(lora, int(round))
        fields |= {"loras": [lora], "strengths": {} if strength == 1 else {lora: strength}}
    fields |= {name: values[axis] for name, axis in (("steps", STEPS), ("guidance", GUIDANCE)) if axis in values}
    return validate_settings(ComparisonSettings, fields, where="grid")


def generate_grid(
    grid: Grid, models: ModelManager, on_status: StatusFn = ignore_status
) -> Iterator[dict[str, dict[str, GeneratedImage]]]:
    """Generate the images of a grid from `plan_grid`. The device is released after each row.

    Yields:
        All images generated so far, by row and column label, after each row.

    Raises:
        RaftdiffError: see `generate_comparison`.
    """
    rows: dict[str, dict[str, GeneratedImage]] = {}
    num_cells = sum(len(cells) for cells in grid.values())
    index = 0
    for row, cells in grid.items():
        images = {}
        with models.device_queue.acquire(on_status):
            for column, cell in cells.items():
                progress = make_progress_callback(on_status, f"image {index + 1} of {num_cells}", index, num_cells)
                variant = cell.variants[-1]  # the scaled LoRA, or the base model if there is none
                [prompt] = cell.plain_prompts
                [image] = models.generate(variant, prompt, cell.seeds, cell.image_settings, progress=progress)
                images[column] = image
                index += 1
        rows[row] = images
        yield dict(rows)


def _parse_axis(axis: str, text: str) -> list[float] | list[None]:
    if axis == NONE:
        return [None]
    if axis in (SEED, STEPS, ROUND):
        values: list[float] = list(parse_integers(text, axis))
    else:
        try:
            values = [float(item) for item in text.replace(",", " ").split()]
        except ValueError:
            raise ConfigError(f"{axis}: enter numbers, such as 0, 0.5, 1") from None
    if not values:
        raise ConfigError(f"{axis}: enter at least one value, such as 1, 2")
    return list(dict.fromkeys(values))


def _format_label(axis: str, value: float | None) -> str:
    return "" if value is None else f"{axis} {value:.16g}"
