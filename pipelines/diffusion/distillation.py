"""Tell from a pipeline's configuration whether it is distilled to a few steps. Many do not show it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from diffusers import DiffusionPipeline, SchedulerMixin

from raftdiff.config.schema import ModelConfig
from raftdiff.core.errors import RaftdiffError
from raftdiff.pipelines.pipeline_utils import get_denoiser

from .loading import load_empty_pipeline, read_pipeline_configs
from .loading.scheduler import build_scheduler
from .schedule import NoiseSchedule, has_turbo_schedule, states_distillation


def is_distilled(model: ModelConfig, pipeline: DiffusionPipeline | None, *, trusts_schedule: bool) -> bool:
    """Return whether a model is marked as distilled, without loading any weights.

    Args:
        model: the model settings.
        pipeline: the pipeline, if it is loaded already.
        trusts_schedule: whether the timesteps of a Turbo model count as a mark. Ordinary models may have them too.
    """
    pipeline_config: Mapping[str, Any]
    denoiser_config: Mapping[str, Any]
    try:
        if pipeline is None:
            pipeline_config, denoiser_config = read_pipeline_configs(model)
            scheduler = getattr(load_empty_pipeline(model), "scheduler", None)
        else:
            pipeline_config = getattr(pipeline, "config", {})
            denoiser_config = getattr(get_denoiser(pipeline), "config", {})
            scheduler = getattr(pipeline, "scheduler", None)
            if model.scheduler and scheduler is not None:
                scheduler = build_scheduler(model.scheduler, pipeline)
        if states_distillation(scheduler, pipeline_config, denoiser_config):
            return True
        if not trusts_schedule or not isinstance(scheduler, SchedulerMixin):
            return False
        return has_turbo_schedule(scheduler, NoiseSchedule(scheduler))
    except (RaftdiffError, OSError, ValueError):  # loading the model reports the problem
        return False
