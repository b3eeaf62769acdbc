"""Python objects in the arguments of `align` are converted, or rejected in one line."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from raftdiff.config.loading import dump_config, parse_config
from raftdiff.config.schema import RunConfig
from raftdiff.config.yaml_io import parse_yaml
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.types import Prompt
from raftdiff.data.prompts import load_prompts, serialize_source
from support.align import align
from support.tiny_runs import make_tiny_pipeline, redness

IMAGE = Image.new("RGB", (8, 8))


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"model": {"call_kwargs": {"generator": torch.Generator()}}}, r"model.call_kwargs: generator \(Generator\)"),
        ({"model": {"call_kwargs": {"image": [IMAGE]}}}, r"model.call_kwargs: image.0 \(Image\)"),
        ({"model": {"call_kwargs": {"latents": torch.zeros(4, 4)}}}, r"model.call_kwargs: latents \(Tensor\)"),
        ({"model": {"call_kwargs": {"sigmas": iter([1.0])}}}, r"model.call_kwargs: sigmas \(list_iterator\)"),
        ({"algorithm": {"options": {"a": {"b": redness}}}}, r"algorithm.options: a.b \(function\)"),
        ({"rewards": [{"name": "clip", "options": {"dtype": torch.half}}]}, r"rewards.0.options: dtype \(dtype\)"),
        ({"seed": torch.zeros(4, 4)}, "seed: "),
    ],
)
def test_unserializable_setting_is_rejected(tmp_path, settings, message):
    with pytest.raises(ConfigError, match=message) as raised:
        align(make_tiny_pipeline(), ["a", "b"], redness, output=str(tmp_path), **settings)
    assert "\n" not in str(raised.value)


def test_numpy_values_and_scalar_tensors_are_saved_as_numbers():
    call_kwargs = {"clip_skip": np.int64(2), "sigmas": np.array([1.0, 0.5]), "eta": torch.tensor(0.25)}
    config = parse_config({"model": {"call_kwargs": call_kwargs}}, where="test")
    saved = parse_yaml(dump_config(config), where="test")
    assert saved["model"]["call_kwargs"] == {"clip_skip": 2, "sigmas": [1.0, 0.5], "eta": 0.25}


def test_numpy_values_in_prompt_metadata_are_saved_as_numbers(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    metadata = {"count": np.int64(2), "box": np.array([1, 2])}
    file = serialize_source([Prompt(text="a", metadata=metadata), {"prompt": "b", **metadata}])
    assert [prompt.metadata for prompt in load_prompts(Path(file))] == [{"count": 2, "box": [1, 2]}] * 2


def test_unserializable_prompt_metadata_is_rejected():
    with pytest.raises(DataError, match="prompt 2 of the list: reference"):
        serialize_source(["a", Prompt(text="b", metadata={"reference": IMAGE})])


def test_prompts_may_be_any_iterable():
    assert serialize_source(text for text in "ab") == ["a", "b"]
    with pytest.raises(DataError, match="prompts: None"):
        serialize_source(None)


def test_settings_take_path_objects():
    def build(convert: type) -> RunConfig:
        return RunConfig(
            output=convert("out"),
            model={"path": convert("model"), "loras": convert("style.safetensors")},
            prompts={"source": convert("prompts.txt")},
            algorithm={"name": "raft", "teacher": convert("teacher")},
            evaluation={"prompts": convert("held-out.txt")},
        )

    assert build(Path) == build(str)
