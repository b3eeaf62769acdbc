"""Set up and check xformers. This module does not import diffusers, whose import a broken xformers can break."""

from __future__ import annotations

import importlib
import sys
from importlib.util import find_spec
from typing import TYPE_CHECKING

from raftdiff.core.commands import format_pip_install
from raftdiff.core.errors import ConfigError, MissingExtraError, truncate
from raftdiff.runtime import _compat

if TYPE_CHECKING:
    import torch

INSTALL_XFORMERS = format_pip_install("raftdiff[xformers]")
if sys.platform == "win32":  # its kernels are in mslk, which only PyTorch's index has
    INSTALL_XFORMERS += ", then install mslk from PyTorch's index (docs/gpu.md#xformers)"


def check_xformers_import() -> None:
    """Import xformers if it is installed. diffusers does so for every model, also with `attention: sdpa`.

    Raises:
        MissingExtraError: xformers is installed, and importing it fails.
    """
    if find_spec("xformers") is None:
        return
    try:
        importlib.import_module("xformers.ops")
    except Exception as error:  # ImportError, OSError or RuntimeError, depending on what does not match
        raise MissingExtraError(
            f"xformers cannot be imported ({truncate(str(error), 200)}), so diffusers cannot load any model; "
            "pip uninstall xformers"
        ) from error


def prepare_xformers(device: torch.device, dtype: torch.dtype) -> None:
    """Enable xformers' attention, and try it with a small forward and backward pass.

    Args:
        device: the device of the model. Unless it is a CUDA device, only the installation is checked.
        dtype: the dtype of the model.

    Raises:
        MissingExtraError: xformers is not installed, cannot be imported, or has no attention.
        ConfigError: it has no kernel for this GPU and dtype.
    """
    import torch

    remedy = f"{INSTALL_XFORMERS}, or set model.attention to sdpa"
    if find_spec("xformers") is None:
        raise MissingExtraError(f"model.attention: xformers is not installed; {remedy}")
    check_xformers_import()
    import xformers.ops

    if not hasattr(xformers.ops, "memory_efficient_attention"):
        raise MissingExtraError(f"model.attention: xformers {xformers.__version__} has no attention kernels; {remedy}")
    if device.type != "cuda":
        return
    if xformers.__version__ == "0.0.35":
        # Its C extension links to CUDA 12, and does not load with a torch for CUDA 13. xformers then rejects all
        # CUDA tensors, although its attention calls only torch's kernels.
        _compat.mark_xformers_built_with_cuda()
    try:
        with torch.inference_mode(False), torch.enable_grad():
            query = torch.ones(1, 8, 1, 64, device=device, dtype=dtype, requires_grad=True)
            xformers.ops.memory_efficient_attention(query, query, query).sum().backward()
    except RuntimeError as error:  # or NotImplementedError, whose last line is about the most general kernel
        reason = truncate(str(error).strip().rpartition("\n")[2], 200)
        raise ConfigError(
            f"model.attention: xformers does not run in {dtype} on {torch.cuda.get_device_name(device)} "
            f"({reason}); set it to sdpa"
        ) from error
