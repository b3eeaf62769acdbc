"""The text-to-image pipelines of diffusers, with what these tests say about them, as docs/models.md shows them.

    PYTHONPATH=tests .venv/bin/python -m support.families.table

writes them there again.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import diffusers
from diffusers import FlowMatchEulerDiscreteScheduler, SCMScheduler

from raftdiff.core.errors import ConfigError
from raftdiff.pipelines.diffusion.introspection import check_pipeline
from raftdiff.pipelines.diffusion.modular import split_workflow
from raftdiff.pipelines.diffusion.schedule import NoiseSchedule
from raftdiff.pipelines.lora.lora import supports_diffusers_lora

from . import (
    FAMILIES,
    FIXED_SIZE_FAMILIES,
    GUIDED_BY_AN_INPUT_OR_NOT_AT_ALL,
    GUIDED_BY_ANOTHER_FORMULA,
    GUIDED_BY_TRUE_CFG,
    ONE_TIMESTEP_AT_A_TIME,
    OTHER_STEPS,
)
from .modular import BOTH_FORMS

PAGE = Path(__file__).resolve().parents[3] / "docs" / "models.md"
BEGIN, END = "<!-- pipelines: written by tests/support/families/table.py -->\n", "<!-- end of pipelines -->\n"
OTHER_TASKS = re.compile(
    "Adapter|Animate|Audio|ControlNet|Decoder|Edit|Gemma|I2I|Img2Img|Kontext|Layered|LLaDA|Onnx|Pix2Pix|Prior|"
    "Refiner|ShapE|SuperResolution|Upscale|Video"
)
DEPRECATED_ALIASES = {"PH3ImageModularPipeline"}
OTHER_INPUTS = {"control_image", "control_video", "frames", "mask_image", "num_frames", "strength", "video"}
OTHER_INPUTS |= {"video_length", "audio_duration", "audio_duration_s", "audio_end_in_s", "audio_length_in_s"}
OTHER_NOISE = {"SanaSprintPipeline": SCMScheduler(), "Cosmos2TextToImagePipeline": FlowMatchEulerDiscreteScheduler()}
OTHER_NOISE["Cosmos2TextToImagePipeline"].register_to_config(sigma_max=80.0)  # which is what the pipeline does
"""Schedulers whose noise cannot be trained, which only a whole pipeline has."""
REMARKS = {
    "trains one sample at a time": ONE_TIMESTEP_AT_A_TIME,
    "policy gradients need another scheduler": OTHER_STEPS,
    "images of about a million pixels": FIXED_SIZE_FAMILIES,
}


def find_pipelines() -> dict[str, type]:
    """The pipelines of diffusers that make an image from a text alone, without deprecated ones."""
    found = {name: getattr(diffusers, name, None) for name in dir(diffusers) if name.endswith("Pipeline")}
    return {
        name: kind
        for name, kind in sorted(found.items(), key=lambda item: item[0].lower())
        if inspect.isclass(kind)
        and issubclass(kind, diffusers.DiffusionPipeline)
        and ".deprecated" not in kind.__module__
        and not OTHER_TASKS.search(name)
        and "prompt" in (arguments := inspect.signature(kind.__call__).parameters)
        and not OTHER_INPUTS.intersection(arguments)
    }


def get_unsupported_reason(kind: type) -> str | None:
    """Why raftdiff rejects pipelines of this kind, or None."""
    pipeline: Any = object.__new__(kind)
    vars(pipeline).update(dict.fromkeys(inspect.signature(kind.__init__).parameters, True))
    try:
        check_pipeline(pipeline)
        if scheduler := OTHER_NOISE.get(kind.__name__):
            NoiseSchedule(scheduler)
    except ConfigError as error:
        return str(error).removeprefix(f"{kind.__name__} ")
    return None


def iter_rows() -> Iterator[tuple[str, str]]:
    """Yield the name of each standard pipeline, and the other cells of its row."""
    for name, kind in find_pipelines().items():
        tested = {f for f, build in FAMILIES.items() if inspect.signature(build).return_annotation == name}
        if reason := get_unsupported_reason(kind):
            yield name, f"no | | {re.split('; |: raftdiff needs', reason)[0]}"
        elif "PAG" in name:
            yield name, "not tested | | align the pipeline without PAG, which has the same weights"
        elif not tested:
            yield name, "not tested | | "
        else:
            remarks = [remark for remark, families in REMARKS.items() if tested <= families]
            if not supports_diffusers_lora(kind, _get_denoiser_class(kind)):
                remarks.append("LoRA in peft format")
            yield name, f"yes | {_describe_guidance(tested)} | {'; '.join(remarks)}"


def iter_modular_rows() -> Iterator[tuple[str, str]]:
    tested = {inspect.signature(build).return_annotation for build in FAMILIES.values()} | set(BOTH_FORMS.values())
    for name in dir(diffusers):
        if not re.fullmatch(r"\w+ModularPipeline", name) or OTHER_TASKS.search(name):
            continue
        if name in DEPRECATED_ALIASES:
            continue
        pipeline = getattr(diffusers, name)()
        if "images" not in pipeline.blocks.intermediate_output_names:
            continue
        try:
            workflow = split_workflow(pipeline)
        except ConfigError as error:
            reason = str(error).partition(name)[2].partition(":")[0]
            yield name, f"no | | its blocks{reason}"
            continue
        if name not in tested:
            yield name, "not tested | | "
            continue
        guidance = "none"
        if "guider" in workflow.component_names:
            guidance = "yes"
        elif "guidance_scale" in pipeline.blocks.input_names:
            guidance = "embedded"
        remark = "runs without its prompt upsampler" if workflow.skips_rewriter else ""
        yield name, f"yes | {guidance} | {remark}"


def _describe_guidance(families: set[str]) -> str:
    if families <= GUIDED_BY_AN_INPUT_OR_NOT_AT_ALL:
        return "embedded"
    if families <= GUIDED_BY_ANOTHER_FORMULA:
        return "in sampling only"
    return "`true_cfg_scale`" if families <= GUIDED_BY_TRUE_CFG else "yes"


def _get_denoiser_class(kind: type) -> Any:
    parts = inspect.signature(kind.__init__).parameters
    return next(parts[name].annotation for name in ("unet", "transformer") if name in parts)


def update_page(page: str) -> str:
    """The page with the table as it is now."""
    before, rest = page.split(BEGIN)
    _, after = rest.split(END)
    names_by_cells: dict[str, list[str]] = {}
    for name, cells in sorted([*iter_rows(), *iter_modular_rows()], key=lambda row: row[0].lower()):
        names_by_cells.setdefault(cells, []).append(f"`{name}`")
    header = ["| Pipelines | Supported | Guidance | Remarks |", "|---|---|---|---|"]
    # In reverse order, "yes" comes before "not tested" and "no".
    rows = [f"| {', '.join(names)} | {cells} |" for cells, names in sorted(names_by_cells.items(), reverse=True)]
    return before + BEGIN + "\n".join(header + rows) + "\n" + END + after


if __name__ == "__main__":
    PAGE.write_text(update_page(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
