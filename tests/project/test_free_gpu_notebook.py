"""The notebook for a free T4: its planned time, and its settings with real values. `make dry-run` runs its cells."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
import torch
import yaml

from raftdiff import plan_run
from raftdiff.config.loading import load_config, parse_config
from raftdiff.core.errors import RaftdiffError
from raftdiff.pipelines.diffusion.patches import make_safe_decode
from raftdiff.planning.gpus import detect_local_gpu, find_gpu
from raftdiff.reporting.formatting import format_estimate
from support.cli import run_cli
from support.gpu import GPU, align_briefly, flatten_trained_weights, load_trained_weights, needs_gpu
from support.tiny_runs import make_tiny_pipeline
from tools.simulated_gpu.dry_run.notebook import NOTEBOOK_PATH, read_code_cells


@pytest.fixture
def settings() -> dict[str, Any]:
    """The contents of the notebook's run.yaml."""
    [cell] = [cell for cell in read_code_cells(NOTEBOOK_PATH) if cell.startswith("%%writefile")]
    return yaml.safe_load(cell.partition("\n")[2])


@pytest.fixture
def emulated_bf16(monkeypatch) -> None:
    """Make the GPU report bf16 as a T4 does."""
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda including_emulation=True: including_emulation)


@pytest.mark.slow
def test_run_is_planned_at_40_minutes(settings):
    plan = plan_run(parse_config(settings, where="test"), gpu="T4")
    assert plan.total_seconds / 60 == pytest.approx(40, abs=2)
    assert format_estimate(plan.total_seconds) == "40 min"  # as the documentation states it


@pytest.mark.slow
def test_auto_dtype_is_planned_as_fp16(settings):
    auto = plan_run(parse_config(settings, where="test"), gpu="T4")
    settings["model"]["dtype"] = "fp16"
    settings["training"]["precision"] = "fp16"
    assert auto.speed == plan_run(parse_config(settings, where="test"), gpu="T4").speed


@needs_gpu
def test_local_t4_is_planned_like_named_one(monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda: "Tesla T4")
    assert detect_local_gpu("auto").efficiency == find_gpu("T4").efficiency


@needs_gpu
def test_settings_train_tiny_model_in_fp16(settings, emulated_bf16, tmp_path):
    make_tiny_pipeline().save_pretrained(tmp_path / "model", variant="fp16")
    settings["model"] |= {"path": str(tmp_path / "model"), "height": 16, "width": 16}
    aesthetic, clip = settings["rewards"]
    aesthetic["options"] = {"model": "shapes", "head": "shapes"}
    clip["options"] = {"model": "shapes"}
    settings["evaluation"] |= {"prompts": ["a red circle", "a blue square"], "held_out_rewards": []}
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(settings))
    short_run = ["--rounds=1", "--prompts.per_round=2", "--sampling.num_inference_steps=3"]

    result = run_cli("train", tmp_path / "run.yaml", f"--output={tmp_path}", "--name=run", *short_run)

    assert result.code == 0, result.err
    assert load_config(tmp_path / "run" / "config.yaml").model.dtype == "fp16"
    assert flatten_trained_weights(tmp_path / "run").isfinite().all()
    assert any(weight.any() for name, weight in load_trained_weights(tmp_path / "run").items() if "lora_B" in name)


@needs_gpu
@pytest.mark.parametrize(("dtype", "num_warnings"), [(torch.bfloat16, 1), (torch.float16, 0)])
def test_emulated_bf16_warns(dtype, num_warnings, emulated_bf16, tmp_path, caplog):
    align_briefly(make_tiny_pipeline().to(GPU, dtype), tmp_path)
    assert caplog.text.count("emulates bf16") == num_warnings


def test_fp16_decoding_logs_no_warning(monkeypatch):
    vae = make_tiny_pipeline().vae.half()
    warning = Mock()
    monkeypatch.setattr("diffusers.models.modeling_utils.logger.warning", warning)
    images = make_safe_decode(vae)(torch.zeros(1, vae.config.latent_channels, 4, 4)).sample
    assert images.dtype == torch.float32
    warning.assert_not_called()


@pytest.mark.integration
def test_memory_advice_does_not_require_bf16(tmp_path, monkeypatch):
    pipeline = make_tiny_pipeline()
    monkeypatch.setattr(
        pipeline.unet.conv_in, "forward", Mock(side_effect=torch.OutOfMemoryError("CUDA out of memory"))
    )
    with pytest.raises(RaftdiffError, match=r"16-bit model\.dtype"):
        align_briefly(pipeline, tmp_path)
