"""The layers that `adapter.targets` selects."""

from __future__ import annotations

import pytest
import torch
import yaml
from peft.tuners.lora import LoraLayer

from raftdiff.config.loading import dump_config, load_saved_config
from raftdiff.config.schema import AdapterConfig, RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.loop.rounds import run_rounds
from support.families import CALLS, assert_trains, make_pipeline, make_policy
from support.tiny_runs import make_pipeline_run, make_tiny_config


def test_default_targets_reach_single_blocks_of_flux2(caplog):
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
def test_flux_leaves_out_only_what_invokeai_cannot_load(targets: str):
    policy = make_policy("flux", adapter=AdapterConfig(rank=2, targets=targets))
    trained = {name for name, module in policy.denoiser.named_modules() if isinstance(module, LoraLayer)}
    expected = {name for name in list_linear_layers("flux") if "guidance" not in name} - {"norm_out.linear"}
    assert trained == expected


def dump_like_0_3(config: RunConfig, **_: object) -> str:
    values = yaml.safe_load(dump_config(config))
    values["adapter"]["targets"] = "linear"
    del values["training"]["target_drift"]
    return yaml.safe_dump(values)


@pytest.mark.integration
@pytest.mark.parametrize("family", ["flux", "flux2-klein"])
def test_flux_run_of_0_3_resumes_with_all_its_layers(family: str, tmp_path):
    adapter = {"targets": sorted(list_linear_layers(family))}
    config = make_tiny_config(tmp_path, rounds=1, adapter=adapter, model={"call_kwargs": CALLS[family]})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftdiff.loop.resume.dump_config", dump_like_0_3)
        patch.setattr("raftdiff.loop.checkpointing.dump_config", dump_like_0_3)
        run_rounds(make_pipeline_run(config, pipeline=make_pipeline(family)))

    longer = load_saved_config(config.paths.config).model_copy(update={"rounds": 2})
    assert run_rounds(make_pipeline_run(longer, pipeline=make_pipeline(family)), resume=True).reports[-1].round == 2
