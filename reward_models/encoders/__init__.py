"""Image encoders, and CLIP-style encoders that embed images and prompts in the same space.

CLIP: Radford et al. 2021, arXiv:2103.00020. SigLIP: Zhai et al. 2023, arXiv:2303.15343; Tschannen et al. 2025,
arXiv:2502.14786. DINO: Caron et al. 2021, arXiv:2104.14294; Oquab et al. 2023, arXiv:2304.07193.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from transformers import AutoConfig

from raftdiff.config.schema import Dtype
from raftdiff.core.registry import model_path
from raftdiff.reward_models.pretrained import is_hub_id, load_pretrained, parse_dtype
from raftdiff.runtime.devices.memory import stop_offloading
from raftdiff.storage.cache_paths import describe_file

from .models import ClipEncoder, ImageEncoder, OpenClipEncoder, TransformersClipEncoder, VisionEncoder
from .preprocessing import Resize
from .reward import EncoderT

_loaded: dict[tuple, tuple[list[bytes], Any]] = {}
"""For each class and its arguments, a description of the local files and the encoder that was loaded from them."""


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
    """Load a CLIP or SigLIP model.

    Args:
        model: an open_clip model name; a Hub ID or a folder in transformers format; `hf-hub:owner/name` or a folder
            in open_clip format; or `shapes` for the CLIP of the built-in toy model.
        pretrained: for an open_clip model name, one of its tags or a weights file; ignored otherwise.
        processor: for transformers format, the Hub ID or folder of the tokenizer and image processor if they are not
            stored with the weights.
        revision: branch, tag or commit, for a Hub ID in transformers format.
        device: device of the model.
        dtype: dtype of the model's weights.
        resize: for an open_clip model, how to resize images. If None, as in the model's configuration.

    Returns:
        The encoder. It is shared by the rewards that use it, and loaded again only if its local files change.

    Raises:
        ConfigError: the model name or the dtype is unknown, the model does not embed both images and texts, or its
            preprocessing is not supported.
        WeightsError: weights are missing or do not match the model. They are never replaced by random ones.
    """
    parse_dtype(dtype)  # fail before anything is downloaded
    name = model_path(str(model), "clip")
    folder = Path(name.removeprefix("local-dir:")).expanduser()
    if name.startswith("hf-hub:"):
        weights = None
    elif name.startswith("local-dir:") or (folder / "open_clip_config.json").is_file():
        name = f"local-dir:{folder.resolve()}"
        weights = None
    elif folder.is_dir() or is_hub_id(name):
        source = str(folder.resolve()) if folder.is_dir() else name
        processor_source = None if processor is None else str(processor)
        return _load_shared(
            TransformersClipEncoder, source, processor=processor_source, revision=revision, device=device, dtype=dtype
        )
    else:
        weights = _resolve_pretrained(pretrained)
    return _load_shared(OpenClipEncoder, name, weights, device=device, dtype=dtype, resize=resize)


def _load_shared(encoder_class: Callable[..., EncoderT], *sources: str | None, **options: Any) -> EncoderT:
    """Return one encoder for all calls with the same arguments. Load it again if its local files have changed."""
    files = []
    for source in filter(None, (*sources, options.get("processor"))):
        path = Path(source.removeprefix("local-dir:"))
        files += [describe_file(file) for file in sorted(path.iterdir() if path.is_dir() else [path])]
    key = (encoder_class, *sources, *options.items())
    loaded_files, _ = _loaded.get(key, (None, None))
    if loaded_files != files:
        _loaded[key] = (files, encoder_class(*sources, **options))
    _, encoder = _loaded[key]
    stop_offloading(encoder.model)
    return encoder


def _resolve_pretrained(pretrained: str | Path | None) -> str:
    """Return the absolute path if `pretrained` is a file, otherwise the tag, or an empty string for None."""
    if pretrained is None:
        return ""
    path = Path(pretrained).expanduser()
    return str(path.resolve()) if path.is_file() else str(pretrained)


def load_image_encoder(
    model: str | Path,
    pretrained: str | Path | None = None,
    *,
    revision: str | None = None,
    device: str = "cpu",
    dtype: Dtype = "fp32",
) -> ImageEncoder:
    """Load a vision model such as DINOv2, or any model that `load_clip_encoder` loads.

    Args:
        model: the Hub ID or folder of a transformers or timm vision model, or as in `load_clip_encoder`.
        pretrained: for an open_clip model name, one of its tags or a weights file; ignored otherwise.
        revision: branch, tag or commit, for a Hub ID in transformers format.
        device: device of the model.
        dtype: dtype of the model's weights.

    Returns:
        The encoder. It is shared by the rewards that use it, and loaded again only if its local files change.

    Raises:
        ConfigError: the model name or the dtype is unknown, or the model does not embed images.
        WeightsError: weights are missing or do not match the model. They are never replaced by random ones.
    """
    folder = Path(model).expanduser()
    if (folder / "config.json").is_file() or is_hub_id(str(model)):
        source = str(folder.resolve()) if folder.is_dir() else str(model)
        config = load_pretrained(AutoConfig, source, revision=revision)
        if not hasattr(config, "text_config"):
            return _load_shared(VisionEncoder, source, revision=revision, device=device, dtype=dtype)
    return load_clip_encoder(model, pretrained, revision=revision, device=device, dtype=dtype)
