"""What prompts bring that does not fit the pipeline is rejected or named before its weights load."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from diffusers import QwenImageEditPipeline, StableDiffusionInpaintPipeline, StableDiffusionPipeline
from PIL import Image

from raftdiff.assembly import prompts
from raftdiff.config.schema import ModelConfig
from raftdiff.core.errors import DataError

WHITE, BLACK = (Image.new("RGB", (8, 8), color) for color in ("white", "black"))


def write_model_index(folder: Path, pipeline_class: type) -> ModelConfig:
    """Write a pipeline without weights, and return its settings."""
    (folder / "model_index.json").write_text(json.dumps({"_class_name": pipeline_class.__name__}))
    return ModelConfig(path=str(folder))


@pytest.mark.parametrize(
    ("kind", "row", "message"),
    [
        (
            QwenImageEditPipeline,
            {},
            "has no `image`, which QwenImageEditPipeline",
        ),
        (StableDiffusionInpaintPipeline, {"image": WHITE}, "has no `mask_image`"),
        (
            StableDiffusionInpaintPipeline,
            {"image": WHITE, "mask_image": Image.new("L", (4, 8), 255)},
            "its image has 8x8 pixels and its mask 4x8; give them the same size",
        ),
        (StableDiffusionInpaintPipeline, {"image": WHITE, "mask_image": BLACK}, "the mask is black everywhere"),
    ],
)
def test_incompatible_input_images_are_rejected(kind, row, message, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    with pytest.raises(DataError, match=re.escape(message)):
        prompts.load_model_prompts([{"prompt": "snow", **row}], write_model_index(tmp_path, kind))


def test_input_image_is_rejected_for_text_to_image_pipeline(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    [prompt] = prompts.load_prompts([{"prompt": "snow", "image": WHITE}], image_arguments=["image"])
    with pytest.raises(DataError, match="`image`, but StableDiffusionPipeline takes ip_adapter_image"):
        prompts.load_model_prompts([prompt], write_model_index(tmp_path, StableDiffusionPipeline))


def test_per_prompt_settings_warn_once(caplog):
    rows = [{"prompt": "a", "negative_prompt": "b", "tag": "x"}, {"prompt": "c", "seed": 1}]
    prompts.load_model_prompts(rows, ModelConfig(path="shapes"))
    [message] = [record.message for record in caplog.records if record.name == prompts.logger.name]
    assert message.startswith("the list of prompts: not used: negative_prompt, seed (in 2 of 2 prompts); model.neg")
