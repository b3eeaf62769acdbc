"""Compile the decoding steps of a language model (`model.compile`), for a few fixed shapes."""

from __future__ import annotations

import logging
import math

import torch
from transformers import CompileConfig, PreTrainedModel

from raftdiff.core.policy import Kwargs
from raftdiff.pipelines.pipeline_utils import raise_recompile_limit
from raftdiff.runtime import _compat
from raftdiff.runtime.processes.sharding import is_sharded

logger = logging.getLogger(__name__)

CACHE_LENGTH_MULTIPLE = 128  # tokens; the static KV cache is rounded up, because each shape is compiled separately


def can_compile(model: PreTrainedModel) -> bool:
    """Return whether transformers can compile the decoding steps of a model.

    If it can, torch's recompile limit is raised. Otherwise a warning gives the reason.
    """
    if is_sharded(model):
        reason = "the model's weights are sharded"
    elif model.config.is_encoder_decoder:
        reason = "it is for causal language models"
    elif not _compat.can_compile_fullgraph(model):
        reason = f"transformers does not support it for {type(model).__name__}"
    else:
        raise_recompile_limit()
        return True
    logger.warning("model.compile has no effect: %s", reason)
    return False


def build_compile_settings(num_tokens: int) -> Kwargs:
    """Build the generation settings for compiled decoding with a static KV cache.

    Args:
        num_tokens: the number of tokens that the cache must hold. See `CACHE_LENGTH_MULTIPLE`.

    Returns:
        Arguments of `GenerationConfig`.
    """
    compile_config = CompileConfig(dynamic=False)
    _compat.compile_on_all_devices(compile_config)
    return {
        "cache_implementation": "static",
        "max_cache_len": math.ceil(num_tokens / CACHE_LENGTH_MULTIPLE) * CACHE_LENGTH_MULTIPLE,
        "compile_config": compile_config,
    }


def pad_batch_indices(num_rows: int, batch_size: int) -> torch.Tensor:
    """Pad a batch to one of a few sizes by repeating its last row, so that few shapes are compiled.

    Args:
        num_rows: the number of real rows, from 1 to `batch_size`.
        batch_size: the largest size. The others come from halving it repeatedly.

    Examples:
        >>> pad_batch_indices(3, batch_size=18).tolist()
        [0, 1, 2, 2]
    """
    size = batch_size
    while size // 2 >= num_rows:
        size //= 2
    return torch.arange(size).clamp(max=num_rows - 1)
