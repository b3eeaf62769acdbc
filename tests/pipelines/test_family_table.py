"""The table of model families: its rows, their inheritance, and the defaults for pipelines without a row."""

from __future__ import annotations

import re

import diffusers
import pytest

from raftdiff.assembly.best_of_n import best_of
from raftdiff.assembly.build import build
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.pipelines.diffusion import label_pipelines
from raftdiff.pipelines.diffusion.families import FAMILIES, FP16_OVERFLOWS, Family, check_fp16_supported, get_family
from raftdiff.pipelines.diffusion.introspection import check_pipeline
from support.cli import run_cli_failing
from support.families import make_pipeline, make_policy
from support.tiny_runs import redness


class CommunityPipeline:
    def __init__(self, **components: object):
        vars(self).update({"vae": object()} | components)

    def __call__(self, prompt: str): ...


@pytest.mark.parametrize("name", FAMILIES)
def test_row_applies_to_existing_pipeline_and_its_subclasses(name: str):
    pipeline_class = getattr(label_pipelines, name, None) or getattr(diffusers, name)
    family = get_family(type("Subclass", (pipeline_class,), {}))
    assert {field: getattr(family, field) for field in FAMILIES[name]} == FAMILIES[name]


@pytest.mark.parametrize(
    ("components", "expected"),
    [
        ({}, Family()),
        ({"unconditional_transformer": None}, Family()),
        ({"vae": None}, Family(needs_denormalizing=True)),
        ({"movq": object()}, Family(vae_alias="movq", needs_denormalizing=True)),
        ({"upcast_vae": object()}, Family(upcasts_vae=True)),
    ],
)
def test_quirks_are_detected_without_row(components: dict[str, object], expected: Family):
    assert get_family(CommunityPipeline(**components)) == expected


def test_row_overrides_detection_and_rows_of_base_classes(monkeypatch):
    monkeypatch.setitem(FAMILIES, "CommunityPipeline", {"has_watermark": False, "kohya_format": "sd"})
    monkeypatch.setitem(FAMILIES, "Subclass", {"kohya_format": "flux"})
    pipeline = type("Subclass", (CommunityPipeline,), {})(watermark=object())
    assert get_family(pipeline) == Family(has_watermark=False, kohya_format="flux")


def test_new_row_sets_lora_targets_and_call_arguments(monkeypatch):
    row = {"attention_modules": ("to_k",), "call_kwargs": {"eta": 0.5}}
    monkeypatch.setitem(FAMILIES, "StableDiffusionPipeline", row)
    policy = make_policy("sd-eps")
    assert {name.split(".lora_")[0].rpartition(".")[2] for name in policy.adapter_state()} == {"to_k"}
    assert policy.runner.call_kwargs["eta"] == 0.5


def test_new_row_rejects_pipeline(monkeypatch):
    pipeline = make_pipeline("sd-eps")
    monkeypatch.setitem(FAMILIES, "StableDiffusionPipeline", {"unsupported_reason": "is too old"})
    with pytest.raises(ConfigError, match="StableDiffusionPipeline is too old"):
        make_policy("sd-eps", pipeline)


@pytest.mark.parametrize("name", ["WanPipeline", "LattePipeline", "WanVideoToVideoPipeline"])
def test_video_pipeline_is_rejected(name: str):
    pipeline = object.__new__(getattr(diffusers, name))
    with pytest.raises(ConfigError, match=f"{name} generates videos"):
        check_pipeline(pipeline)
    with pytest.raises(ConfigError, match=f"{name} generates videos"):
        best_of(pipeline, redness, n=2)


def test_video_model_is_rejected_before_its_weights_are_read(tmp_path):
    (tmp_path / "model_index.json").write_text('{"_class_name": "WanPipeline"}')
    line = run_cli_failing("train", "--model", tmp_path, "--rewards", "jpeg", "--output", tmp_path / "runs")
    assert "WanPipeline generates videos" in line


@pytest.mark.gpu  # a CPU rejects fp16 for all models
@pytest.mark.parametrize("settings", [{"model": {"dtype": "fp16"}}, {"training": {"precision": "fp16"}}])
def test_z_image_in_fp16_is_rejected_before_its_weights_are_read(tmp_path, settings):
    (tmp_path / "model_index.json").write_text('{"_class_name": "ZImagePipeline"}')
    model = {"path": str(tmp_path), **settings.get("model", {})}
    config = RunConfig(**settings | {"model": model}, output=str(tmp_path / "runs"))
    with pytest.raises(ConfigError, match="NaN in fp16"):
        build(config)


@pytest.mark.parametrize("name", ["Lumina2Pipeline", "HiDreamImageTransformer2DModel", "Flux3ModularPipeline"])
def test_models_that_comfyui_keeps_out_of_fp16_are_rejected(name):
    with pytest.raises(ConfigError, match="NaN in fp16"):
        check_fp16_supported(name)


@pytest.mark.parametrize(
    "name", ["StableDiffusionXLPipeline", "FluxPipeline", "Flux2KleinPipeline", "AnimateDiffPipeline"]
)
def test_other_models_take_fp16(name):
    assert not any(re.match(pattern, name) for pattern in FP16_OVERFLOWS.values())
