"""Condition a denoiser on the original size of each image and on its crop (arXiv 2307.01952, section 2.2).

Without this, a model learns that upscaled and cropped images are what it should generate. Pipelines take one
`original_size` and `crops_coords_top_left` for a whole batch, so each row's values are set in the denoiser's inputs.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

import torch
from diffusers import DiffusionPipeline

from raftdiff.core.policy import Kwargs
from raftdiff.core.types import Sample
from raftdiff.data.images import compute_crop_offset
from raftdiff.pipelines.pipeline_utils import get_denoiser
from raftdiff.runtime.devices.memory import to_device


def get_crops(samples: Sequence[Sample], device: torch.device) -> torch.Tensor | None:
    """Collect the size conditioning of a batch.

    Returns:
        The original height and width and the top and left of the crop, in pixels, float32 [B, 4]. The rows of generated
        samples are NaN. None if all samples are generated.
    """
    if all(sample.original_size is None for sample in samples):
        return None
    crops = torch.full((len(samples), 4), torch.nan)
    for row, sample in enumerate(samples):
        if sample.original_size is not None:
            height, width = sample.size
            offset = compute_crop_offset(sample.original_size, (height, width))
            crops[row] = torch.tensor([*sample.original_size, *offset])
    return to_device(crops, device)


@contextmanager
def condition_on_crops(pipeline: DiffusionPipeline, crops: torch.Tensor | None) -> Iterator[None]:
    """Replace the size conditioning in unguided pipeline calls inside the context, if the model has any.

    Args:
        pipeline: the pipeline to patch.
        crops: the result of `get_crops` for the rows of the call. Rows of NaN keep the pipeline's values.
    """
    with ExitStack() as stack:
        for module in (get_denoiser(pipeline), getattr(pipeline, "controlnet", None)):
            if crops is not None and module is not None:
                hook = functools.partial(_replace_inputs, crops)
                stack.enter_context(module.register_forward_pre_hook(hook, with_kwargs=True))
        yield


def _replace_inputs(crops: torch.Tensor, module: torch.nn.Module, args: tuple, kwargs: Kwargs) -> tuple[tuple, Kwargs]:
    """Forward pre-hook that writes `crops` into the inputs in which a family takes them."""
    original_size, offset = crops.chunk(2, dim=1)
    added = kwargs.get("added_cond_kwargs") or {}
    if "time_ids" in added:  # SDXL, Kolors
        kwargs["added_cond_kwargs"] = added | {"time_ids": _replace_columns(added["time_ids"], crops)}
    elif "image_meta_size" in kwargs:  # Hunyuan-DiT has the target size between the two
        sizes = _replace_columns(kwargs["image_meta_size"], original_size)
        kwargs["image_meta_size"] = _replace_columns(sizes, offset, start=4)
    elif "original_size" in kwargs:  # CogView 3 and 4
        kwargs["original_size"] = _replace_columns(kwargs["original_size"], original_size)
        kwargs["crop_coords"] = _replace_columns(kwargs["crop_coords"], offset)
    return args, kwargs


def _replace_columns(matrix: torch.Tensor, values: torch.Tensor, start: int = 0) -> torch.Tensor:
    """Return a copy of `matrix` with `values` in its columns from `start` on, except where they are NaN."""
    columns = slice(start, start + values.shape[1])
    result = matrix.clone()
    result[:, columns] = torch.where(values.isnan(), matrix[:, columns], values)
    return result
