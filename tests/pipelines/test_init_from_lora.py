"""Training that starts from a LoRA."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from raftdiff.config.schema import AdapterConfig
from raftdiff.core.errors import ConfigError, RaftdiffError, ResumeError, WeightsError
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.language.policy import LanguagePolicy
from raftdiff.pipelines.lora.apply import scale_lora
from raftdiff.pipelines.lora.read import read_lora
from support.families import PROMPTS, SEEDS, make_batch, make_pipeline, make_policy, perturb_adapter
from support.rounding import assert_different, assert_same
from support.tiny_runs import ADAPTER_FILE, RecordingDisplay, make_pipeline_run, make_tiny_config, read_exported_adapter
from support.tiny_text import make_tiny_language_model

pytestmark = pytest.mark.integration


def make_initialized_policy(path: Path, family: str = "sd-eps", **adapter: Any) -> Any:
    return make_policy(family, adapter=AdapterConfig(init_from=str(path), **adapter))


def make_trained_policy(family: str = "sd-eps", **adapter: Any) -> Any:
    """A policy whose LoRA has moved away from the base."""
    policy = make_policy(family, adapter=AdapterConfig(**({"rank": 2, "targets": "attention"} | adapter)))
    perturb_adapter(policy)
    return policy


@pytest.mark.parametrize(
    ("family", "adapter"),
    [
        ("sd-eps", {"alpha": 5, "targets": "all"}),
        ("sd-eps", {"method": "dora"}),
        ("flux", {"rank_stabilized": True, "rank": 4}),
        ("pixart-sigma", {"method": "dora", "targets": "linear"}),
    ],
)
def test_exported_lora_is_initial_policy_and_reference(family: str, adapter: dict, tmp_path: Path):
    policy = make_trained_policy(family, **adapter)
    policy.export(tmp_path)
    samples, noise = make_batch(policy)
    with policy.reference():
        base_B = policy.per_sample_loss(samples, noise)
    start_B = policy.per_sample_loss(samples, noise)
    assert_different(start_B, base_B)

    method = adapter.get("method", "lora")
    policy = make_initialized_policy(tmp_path, family, method=method)
    assert_same(policy.per_sample_loss(samples, noise), start_B)
    perturb_adapter(policy)
    moved_B = policy.per_sample_loss(samples, noise)
    assert_different(moved_B, start_B)
    with torch.no_grad(), policy.reference():
        assert_same(policy.per_sample_loss(samples, noise), start_B)
    assert_same(policy.per_sample_loss(samples, noise), moved_B)

    policy = make_initialized_policy(
        tmp_path, family, method=method, reference="base", alpha=3
    )  # alpha does not change the model
    assert_same(policy.per_sample_loss(samples, noise), start_B)
    with policy.reference():
        assert_same(policy.per_sample_loss(samples, noise), base_B)


def test_per_layer_ranks_are_kept(tmp_path: Path):
    policy = make_trained_policy(targets=["to_q", "to_v"])
    samples, noise = make_batch(policy)
    expected_B = policy.per_sample_loss(samples, noise)
    policy.export(tmp_path / "all")
    state = load_file(tmp_path / "all" / ADAPTER_FILE)
    wider = [name for name in state if "mid_block" in name]
    for name in wider:  # rows and columns of zeros change nothing
        side = (0, 0, 0, 1) if ".lora_A." in name else (0, 1)
        state[name] = torch.nn.functional.pad(state[name], side)
    save_file(state, tmp_path / "mixed.safetensors")

    policy = make_initialized_policy(tmp_path / "mixed.safetensors")
    shapes = {name: tensor.shape[0] for name, tensor in policy.adapter_state().items() if ".lora_A." in name}
    assert {rank for name, rank in shapes.items() if "mid_block" in name} == {3}
    assert {rank for name, rank in shapes.items() if "mid_block" not in name} == {2}
    assert_same(policy.per_sample_loss(samples, noise), expected_B)
    policy.export(tmp_path / "again")  # which compares what it wrote
    policy.export(tmp_path / "again.safetensors", format="kohya")
    assert_same(make_initialized_policy(tmp_path / "again.safetensors").per_sample_loss(samples, noise), expected_B)


@pytest.mark.filterwarnings("ignore:`lora_bias=True` was passed")  # peft could not merge this LoRA
def test_lora_biases_apply_in_sampling(tmp_path: Path):
    make_trained_policy().export(tmp_path)
    state = load_file(tmp_path / ADAPTER_FILE)
    biases = {name.replace("weight", "bias"): torch.ones(len(b)) for name, b in state.items() if ".lora_B." in name}
    save_file(state | biases, tmp_path / "biased.safetensors")
    policy = make_initialized_policy(tmp_path / "biased.safetensors")
    samples, noise = make_batch(policy)
    expected_B = policy.per_sample_loss(samples, noise)
    with torch.no_grad(), policy.adapter.merge_for_sampling():
        assert_same(policy.per_sample_loss(samples, noise), expected_B)


@pytest.mark.filterwarnings("ignore:`lora_bias=True` was passed")
def test_biases_do_not_depend_on_alpha_and_have_no_kohya_format(tmp_path: Path):
    state = {
        "unet.conv_in.lora_A.weight": torch.zeros(2, 4, 3, 3),
        "unet.conv_in.lora_B.weight": torch.zeros(8, 2, 1, 1),
        "unet.conv_in.lora_B.bias": torch.ones(8),
    }
    save_file(state, tmp_path / "biased.safetensors")
    policy = make_initialized_policy(tmp_path / "biased.safetensors", alpha=8)
    layer = policy.denoiser.conv_in
    latents = torch.zeros(1, 4, 8, 8)
    assert_same(layer(latents), layer.base_layer(latents) + 1)
    with pytest.raises(ConfigError, match="no kohya format for a LoRA with biases"):
        policy.export(tmp_path / "kohya.safetensors", format="kohya")


@pytest.fixture
def lora_with_encoder(tmp_path: Path) -> Path:
    make_trained_policy().export(tmp_path)
    state = load_file(tmp_path / ADAPTER_FILE)
    layer = "text_encoder.text_model.encoder.layers.0.self_attn.v_proj"
    width = make_pipeline("sd-eps").text_encoder.config.hidden_size
    down, up = torch.randn(2, 4, width, generator=torch.Generator().manual_seed(0))
    state |= {f"{layer}.lora_A.weight": down, f"{layer}.lora_B.weight": up.T.contiguous()}
    save_file(state, tmp_path / "both.safetensors")
    return tmp_path / "both.safetensors"


@pytest.mark.parametrize("reference", ["start", "base"])
@torch.no_grad()
def test_frozen_text_encoder_weights_act_like_trained_ones(lora_with_encoder: Path, reference: str):
    frozen = make_initialized_policy(lora_with_encoder, reference=reference)
    trained = make_initialized_policy(lora_with_encoder, reference=reference, text_encoders=True)
    for strength in (1.0, 0.5):
        for policy in (frozen, trained):
            weights = read_lora(lora_with_encoder, policy.pipeline)
            policy.adapter.load_weights(scale_lora(policy.pipeline, weights, strength))
        torch.testing.assert_close(frozen.probe(), trained.probe())
        with frozen.reference(), trained.reference():
            torch.testing.assert_close(frozen.probe(), trained.probe())
    assert frozen.text_encoder_parameters() == []


def test_dropped_text_encoder_weights_leave_the_lora_of_the_denoiser(lora_with_encoder: Path):
    dropped = make_initialized_policy(lora_with_encoder, drop_frozen_encoders=True)
    assert dropped.fingerprint() == make_initialized_policy(lora_with_encoder.with_name(ADAPTER_FILE)).fingerprint()


@pytest.mark.integration
def test_run_exports_the_text_encoder_weights_of_its_initial_lora(lora_with_encoder: Path, tmp_path: Path):
    adapter = {"init_from": str(lora_with_encoder), "rank": None}
    config = make_tiny_config(tmp_path / "runs", rounds=1, adapter=adapter)
    run = make_pipeline_run(config, pipeline=make_pipeline("sd-eps"))
    result = run_rounds(run)
    assert result.notes == ()
    initial = read_lora(lora_with_encoder, run.pipeline)
    for path in (result.lora_path, result.comfyui_path):
        exported = read_lora(path, run.pipeline)
        assert exported.keys() == initial.keys()
        changed = {name for name in initial if not torch.allclose(exported[name].float(), initial[name], atol=0.02)}
        assert {name.partition(".")[0] for name in changed} == {"unet"}


def test_init_from_lora_with_only_text_encoder_layers(tmp_path: Path):
    file = tmp_path / "encoder.safetensors"
    key = "lora_te_text_model_encoder_layers_0_self_attn_q_proj"
    width = make_pipeline("sd-eps").text_encoder.config.hidden_size
    save_file({f"{key}.lora_down.weight": torch.ones(4, width), f"{key}.lora_up.weight": torch.ones(width, 4)}, file)
    policy = make_initialized_policy(file, rank=2, text_encoders=True)
    encoder_layer = policy.pipeline.text_encoder.get_submodule("encoder.layers.0.self_attn.q_proj")
    assert torch.equal(encoder_layer.get_delta_weight("raftdiff"), torch.full((width, width), 4.0))
    denoiser_layer = policy.denoiser.get_submodule("mid_block.attentions.0.transformer_blocks.0.attn1.to_q")
    assert not denoiser_layer.get_delta_weight("raftdiff").any()
    policy.export(tmp_path / "lora")
    assert make_initialized_policy(file, rank=2).adapter_state().keys() == policy.adapter_state().keys()


def test_llm_starts_from_peft_folder(tmp_path: Path):
    policy = LanguagePolicy(make_tiny_language_model(), AdapterConfig(rank=2, targets="attention"), max_new_tokens=4)
    perturb_adapter(policy)
    samples = policy.sample(PROMPTS, SEEDS)
    noise = policy.draw_noise(samples, torch.Generator())
    start_B = policy.per_sample_loss(samples, noise)
    policy.export(tmp_path)
    policy = LanguagePolicy(make_tiny_language_model(), AdapterConfig(init_from=str(tmp_path)), max_new_tokens=4)
    assert_same(policy.per_sample_loss(samples, noise), start_B)
    perturb_adapter(policy)
    with torch.no_grad(), policy.reference():
        assert_same(policy.per_sample_loss(samples, noise), start_B)


@pytest.mark.slow
def test_mismatched_lora_is_rejected(tmp_path: Path):
    make_trained_policy().export(tmp_path / "lora")
    make_trained_policy(method="dora").export(tmp_path / "dora")
    save_file({"unet.conv_in.weight": torch.ones(2, 2)}, tmp_path / "model.safetensors")
    (tmp_path / "empty").mkdir()
    (tmp_path / "broken.safetensors").write_bytes(b"no LoRA")
    cases: list[tuple[str, str, dict[str, Any]]] = [
        ("nothing", r".*/nothing: there is no such file or folder; .*", {}),
        ("empty", r".*/empty: there is no LoRA in safetensors or \.bin; .*", {}),
        (".", r".* holds 2 safetensors files \(broken\.safetensors, model\.safetensors\); .*", {}),
        ("model.safetensors", r"adapter\.init_from: .* has no LoRA weights; .*", {}),
        ("broken.safetensors", r".*/broken\.safetensors cannot be read \(.*", {}),
        ("lora", r"adapter\.rank is 4, but .*/lora has rank 2; remove adapter\.rank", {"rank": 4}),
        ("lora", r"adapter\.targets: all .* \d+ layers, .* remove adapter\.targets", {"targets": "all"}),
        ("lora", r"adapter\.method is dora, but .*/lora is a lora; set it to lora", {"method": "dora"}),
        ("dora", r"adapter\.method is lora, but .*/dora is a dora; set it to dora", {}),
    ]
    for name, line, adapter in cases:
        with pytest.raises(RaftdiffError, match=rf"\A{line}\Z"):
            make_initialized_policy(tmp_path / name, **adapter)
    with pytest.raises(WeightsError, match=r"does not fit FluxPipeline: (\d+) of \1 layers are not in it, .* family"):
        make_initialized_policy(tmp_path / "lora", "flux")


@pytest.mark.slow
def test_run_starts_from_earlier_run_and_resumes(tmp_path: Path):
    first, display = (
        run_rounds(make_pipeline_run(make_tiny_config(tmp_path, name="first", rounds=1))),
        RecordingDisplay(),
    )
    settings: dict[str, Any] = {"adapter": {"init_from": first.folder}, "training": {"ema_decay": 0.5}}
    whole = run_rounds(make_pipeline_run(make_tiny_config(tmp_path, name="whole", **settings), display=display))
    before, after = (evaluation.metrics["redness"].mean for evaluation in (*first.aligned, *whole.base))
    assert after == pytest.approx(before, abs=0.1)  # 8-bit images
    assert f"starts from the LoRA {first.folder}" in display.text
    assert f"the LoRA {first.folder.name}, which training started from" in whole.report_path.read_text()
    assert "**Trained from:** the LoRA" in (whole.lora_path / "README.md").read_text()

    run_rounds(make_pipeline_run(make_tiny_config(tmp_path, name="parts", rounds=1, **settings)))
    resumed = run_rounds(make_pipeline_run(make_tiny_config(tmp_path, name="parts", rounds=2, **settings)), resume=True)
    assert read_exported_adapter(resumed.folder) == read_exported_adapter(whole.folder)

    make_pipeline_run(first.config).policy.export(first.lora_path)  # another LoRA in its place
    (first.lora_path / "manifest.json").unlink()
    with pytest.raises(ResumeError, match="was made from another base model or adapter.init_from"):
        run_rounds(make_pipeline_run(make_tiny_config(tmp_path, name="parts", rounds=3, **settings)), resume=True)
    with pytest.raises(ValueError, match="adapter.init_from is inside .* give the run another name"):
        make_tiny_config(tmp_path, name="first", **settings)
