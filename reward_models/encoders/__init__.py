"""Encoders that embed images, and CLIP and its successors, which embed prompts in the same space.

CLIP: Radford et al. 2021, arXiv:2103.00020. SigLIP: Zhai et al. 2023, arXiv:2303.15343; Tschannen et al. 2025,
arXiv:2502.14786. DINO: Caron et al. 2021, arXiv:2104.14294; Oquab et al. 2023, arXiv:2304.07193.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path

from transformers import AutoConfig

from raftdiff.config.sections import Dtype
from raftdiff.core.registry import model_path
from raftdiff.reward_models.pretrained import is_hub_id, load_pretrained, parse_dtype

from .models import ClipEncoder, ImageEncoder, OpenClipEncoder, TransformersClipEncoder, VisionEncoder
from .preprocessing import Resize

_open_clip, _transformers, _vision = cache(OpenClipEncoder), cache(TransformersClipEncoder), cache(VisionEncoder)


def load_clip_encoder(
    model: str | Path,
    pretrained: str | Path | None = None,
    *,
    processor: str | Path | None = None,
    revision: str | None = None,
    device: str = "cpu",
    dtype: Dtype = "fp32",
    resize: Resize | None = None,
) -> ClipEncoder:
    """Load a CLIP or SigLIP. Each is loaded once in a process and shared by the rewards that use it.

    Args:
        model: an open_clip model name; a hub id or a folder in transformers format; `hf-hub:owner/name` or a folder
            in open_clip format; or `shapes` for the embedded model's CLIP.
        pretrained: for an open_clip model name, one of its tags or a weights file; ignored otherwise.
        processor: for transformers format, the hub id or folder of the tokenizer and image processor if they are not
            next to the weights.
        revision: branch, tag or commit, for a hub id in transformers format.
        resize: for open_clip, how images are resized; if None, as the model's configuration says.

    Raises:
        ConfigError: the model name or the dtype is unknown, or the model does not embed images and texts.
        WeightsError: weights are missing or do not fit the model. They are never replaced by random ones.
    """
    parse_dtype(dtype)
    name = model_path(str(model), "clip")
    folder = Path(name.removeprefix("local-dir:")).expanduser()
    if name.startswith("hf-hub:"):
        tag = None
    elif name.startswith("local-dir:") or (folder / "open_clip_config.json").is_file():
        name, tag = f"local-dir:{folder.resolve()}", None
    elif folder.is_dir() or is_hub_id(name):
        place = str(folder.resolve()) if folder.is_dir() else name
        other = None if processor is None else str(processor)
        return _transformers(place, processor=other, revision=revision, device=device, dtype=dtype)
    else:
        weights = None if pretrained is None else Path(pretrained).expanduser()
        tag = str(weights.resolve() if weights and weights.is_file() else pretrained or "")
    return _open_clip(name, tag, device=device, dtype=dtype, resize=resize)


def load_image_encoder(
    model: str | Path,
    pretrained: str | Path | None = None,
    *,
    revision: str | None = None,
    device: str = "cpu",
    dtype: Dtype = "fp32",
) -> ImageEncoder:
    """Load an encoder of images: any that `load_clip_encoder` loads, or a vision model such as DINOv2.

    Each is loaded once in a process and shared by the rewards that use it.

    Args:
        model: as in `load_clip_encoder`, or the hub id or folder of a vision model of transformers or timm.
        pretrained: as in `load_clip_encoder`.

    Raises:
        ConfigError: the model name or the dtype is unknown, or the model does not embed images.
        WeightsError: weights are missing or do not fit the model. They are never replaced by random ones.
    """
    folder = Path(model).expanduser()
    if (folder / "config.json").is_file() or is_hub_id(str(model)):
        place = str(folder.resolve()) if folder.is_dir() else str(model)
        if not hasattr(load_pretrained(AutoConfig, place, revision=revision), "text_config"):
            return _vision(place, revision=revision, device=device, dtype=dtype)
    return load_clip_encoder(model, pretrained, revision=revision, device=device, dtype=dtype)
