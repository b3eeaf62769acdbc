"""`train` estimates the memory of any model on a GPU, so a model that cannot be traced must not raise an error."""

from __future__ import annotations

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.loading import parse_config
from raftdiff.config.schema import ModelConfig
from raftdiff.pipelines.diffusion.loading import load_pipeline
from raftdiff.pipelines.quantization import build_pipeline_quantization
from raftdiff.planning.estimate import ResourceEstimate, estimate_resources
from support.families import make_pipeline


def estimate(folder: Path, targets: str | None = None) -> ResourceEstimate | None:
    adapter = {"rank": 2, "targets": targets}
    settings = {"model": {"path": str(folder)}, "prompts": ["a fox"], "rewards": ["jpeg"], "adapter": adapter}
    config = parse_config(settings, where="test")
    return estimate_resources(config, build_algorithm(config))


def test_unknown_architecture_has_no_estimate(tmp_path: Path, caplog):
    make_pipeline("sana").save_pretrained(tmp_path)
    assert estimate(tmp_path) is None
    assert "cannot estimate" not in caplog.text


@pytest.mark.integration
def test_failed_trace_logs_its_cause(tmp_path: Path, caplog):
    pipeline = make_pipeline("sd-eps")
    pipeline.unet.register_to_config(encoder_hid_dim=8, encoder_hid_dim_type="image_proj")  # needs another input
    pipeline.save_pretrained(tmp_path)
    assert estimate(tmp_path) is None
    assert "cannot estimate" in caplog.text
    assert "image_embeds" in caplog.text


@pytest.fixture(params=[["kolors", "ChatGLMModel"], ["transformers", "AddedByPipelineModule"]], ids=["kolors", "prx"])
def model_with_custom_encoder(request, tmp_path: Path) -> Path:
    make_pipeline("sd-eps").save_pretrained(tmp_path)
    path = tmp_path / "model_index.json"
    model_index = json.loads(path.read_text())
    model_index["text_encoder"] = request.param
    path.write_text(json.dumps(model_index))
    return tmp_path


def test_custom_text_encoder_has_no_estimate(model_with_custom_encoder: Path):
    assert estimate(model_with_custom_encoder) is None


def test_offloading_lets_diffusers_load_a_custom_text_encoder(model_with_custom_encoder: Path, monkeypatch):
    from_pretrained = Mock(return_value=make_pipeline("sd-eps"))
    monkeypatch.setattr("diffusers.DiffusionPipeline.from_pretrained", from_pretrained)
    load_pipeline(ModelConfig(path=str(model_with_custom_encoder), offload="components"))
    assert "text_encoder" not in from_pretrained.call_args.kwargs


def test_setting_named_like_a_text_encoder_is_not_quantized(tmp_path: Path):
    pytest.importorskip("bitsandbytes")
    make_pipeline("krea2").save_pretrained(tmp_path)  # it has `text_encoder_select_layers`
    model = ModelConfig(path=str(tmp_path), quantization="nf4")
    quantization = build_pipeline_quantization(model, model.path, "cpu")
    assert set(quantization.quant_mapping) == {"transformer", "text_encoder"}


def test_family_with_other_attention_layers_has_no_estimate(tmp_path: Path, monkeypatch):
    monkeypatch.setattr("raftdiff.planning.tracing.ATTENTION_MODULES", ("absent_layer",))
    make_pipeline("sd-eps").save_pretrained(tmp_path)
    assert estimate(tmp_path, targets="attention") is None
