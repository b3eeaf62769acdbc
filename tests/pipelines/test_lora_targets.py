"""The layers that `adapter.targets` selects."""

from __future__ import annotations

import pytest
import torch
from peft.tuners.lora import LoraLayer

from raftdiff.assembly.resolve import resolve
from raftdiff.config.schema import AdapterConfig, RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.pipelines.lora.lora import list_lora_layers
from raftdiff.pipelines.lora.read import read_lora
from raftdiff.pipelines.lora.targets import find_target_modules
from support.families import assert_trains, make_pipeline, make_policy


def test_policy_that_is_constructed_by_hand_trains_the_layers_of_the_general_defaults():
    by_hand = make_policy("sd-eps", adapter=AdapterConfig())
    of_run = make_policy("sd-eps", adapter=resolve(RunConfig(algorithm="sft")).adapter)
    assert by_hand.adapter.config == of_run.adapter.config


def test_attention_targets_reach_single_blocks_of_flux2(caplog):
    targets = make_policy("flux2-klein").adapter.config.target_modules
    assert "single_transformer_blocks.0.attn.to_qkv_mlp_proj" in targets
    assert "single_transformer_blocks.0.attn.to_out" in targets
    assert "adapter.targets" not in caplog.text


def test_targets_that_miss_whole_blocks_give_warning(caplog):
    make_policy("flux2-klein", adapter=AdapterConfig(targets=["to_q", "to_v"]))
    assert "adapter.targets matches no layer in 1 of the 2 blocks" in caplog.text
    assert "single_transformer_blocks.0" in caplog.text


def test_blocks_without_attention_give_no_warning(caplog):
    make_policy("sdxl")
    assert "adapter.targets" not in caplog.text


@pytest.mark.integration
def test_all_targets_leave_out_depthwise_convolutions():
    policy = make_policy("sana", adapter=AdapterConfig(rank=2, targets="all"))
    assert any(name.endswith("conv_point") for name in policy.adapter.config.target_modules)
    assert_trains("sana", policy)


def test_depthwise_convolution_is_rejected_as_target():
    with pytest.raises(ConfigError, match=r"adapter\.targets: .*conv_depth"):
        make_policy("sana", adapter=AdapterConfig(rank=2, targets=["conv_depth"]))


def list_linear_layers(family: str) -> set[str]:
    modules = make_pipeline(family).transformer.named_modules()
    return {name for name, module in modules if isinstance(module, torch.nn.Linear)}


@pytest.mark.integration
@pytest.mark.parametrize("targets", ["linear", "all"])
def test_flux_leaves_out_only_what_other_programs_cannot_load(targets: str):
    policy = make_policy("flux", adapter=AdapterConfig(rank=2, targets=targets))
    trained = {name for name, module in policy.denoiser.named_modules() if isinstance(module, LoraLayer)}
    expected = {name for name in list_linear_layers("flux") if "guidance" not in name} - {
        "norm_out.linear",
        "x_embedder",
    }
    assert trained == expected


@pytest.mark.integration
@pytest.mark.parametrize("family", ["sd-eps", "sd-lcm", "sdxl", "sd3"])
def test_file_for_comfyui_has_all_targets(family: str, tmp_path):
    policy = make_policy(family, adapter=AdapterConfig(rank=2, targets="all"))
    file = tmp_path / "all.safetensors"
    policy.save_for_comfyui(file, {})
    assert read_lora(file, policy.pipeline).keys() == policy.adapter_state().keys()


@pytest.mark.parametrize("family", ["sd-eps", "sdxl"])
def test_unet_trains_all_layers_of_its_blocks_and_no_others(family: str):
    unet = make_pipeline(family).unet
    layers = [name for name, module in unet.named_modules() if isinstance(module, torch.nn.Linear | torch.nn.Conv2d)]
    assert find_target_modules(unet, "all") == [name for name in layers if "block" in name.partition(".")[0]]


@pytest.mark.integration
def test_default_lora_loads_into_inpainting_checkpoint(tmp_path):
    policy = make_policy("sd-eps", adapter=resolve(RunConfig()).adapter)
    policy.save(tmp_path, {})
    inpainting = make_pipeline("sd-eps")
    inpainting.unet = type(inpainting.unet).from_config(inpainting.unet.config, in_channels=9)
    inpainting.load_lora_weights(tmp_path, weight_name="pytorch_lora_weights.safetensors")
    assert dict(list_lora_layers(inpainting.unet)).keys() == dict(list_lora_layers(policy.denoiser)).keys()


def test_ip_adapter_adds_no_targets():
    with_adapter = find_target_modules(make_pipeline("sd-ip-adapter").unet, "all")
    assert with_adapter == find_target_modules(make_pipeline("sd-eps").unet, "all")
