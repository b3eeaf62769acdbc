"""Train a toy model in the GPU's 16-bit dtype, and report its verdict and the measurements of its trial step."""

from __future__ import annotations

import raftdiff
from benchmarks.cases import configure_short_case
from benchmarks.common import console
from benchmarks.gpu_experiment import COMMON_SETTINGS, summarize_result
from raftdiff.config.comparison import merge_settings
from raftdiff.config.loading import parse_config
from raftdiff.core.errors import TrainingError
from raftdiff.runtime.devices.precision import resolve_dtype

from .part import Part


def measure(part: Part) -> None:
    dtype = resolve_dtype("auto", "cuda")
    settings = merge_settings(
        configure_short_case(part.target, part.output).model_dump(mode="json"),
        COMMON_SETTINGS,
        {"model": {"dtype": dtype}, "training": {"precision": dtype}},
    )
    result = raftdiff.run_rounds(raftdiff.build(parse_config(settings, where=part.target)))
    part.save(run=summarize_result(result))
    console.print(str(result.verdict), soft_wrap=True)
    if result.verdict.kind != "healthy":
        raise TrainingError(f"the toy {part.target} ends {result.verdict.kind} in {dtype}")
