"""`align` on a GPU: every algorithm, language models, resumed runs, and a second GPU."""

from __future__ import annotations

import os
import signal
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from raftdiff.core.errors import ConfigError
from raftdiff.core.registry import ALGORITHMS, model_path
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.result import Result
from raftdiff.reward_models.clip import ClipReward
from raftdiff.runtime.devices.precision import DTYPES
from raftdiff.runtime.processes.interrupts import Interrupted
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.storage.samples import SampleStore
from support import tiny_text
from support.gpu import (
    CPU,
    GPU,
    GPUS,
    NEEDS_GPU,
    align_briefly,
    assert_trained,
    exact,  # noqa: F401
    flatten_trained_weights,
    list_devices,
    needs_two_gpus,
    write_images,
)
from support.marks import mark_slow
from support.rounding import assert_same, list_modules
from support.tiny_runs import POLICY_GRADIENT, RecordingDisplay, make_pipeline_run, make_tiny_config, make_tiny_pipeline
from support.tiny_text import make_tiny_encoder_decoder, make_tiny_language_model, make_tiny_tokenizer

pytestmark = NEEDS_GPU

IMAGE_SETTINGS: dict[str, dict[str, Any]] = {
    "raft": {"algorithm": {"options": {"kl_weight": 0.1}}},
    "nft": {"training": {"ema_decay": 0.9}},
    "policy-gradient": POLICY_GRADIENT,
}
"""What some algorithms need beside the settings that all have."""
TEXT_SETTINGS = tiny_text.ALGORITHMS | {"ppo": tiny_text.PPO}


def count_letters(texts: list[str], prompts: list[str]) -> list[float]:
    """A reward that differs between most texts, so that every algorithm has something to learn."""
    return [len(text) / 20 for text in texts]


def align_text(model: Any, output: Path, **settings: Any) -> Result:
    sampling = {"samples_per_prompt": 4, "max_new_tokens": 4}
    training = {"learning_rate": 0.05, "batch_size": 4, "steps": 2} | settings.pop("training", {})
    settings |= {
        "reward": count_letters,
        "tokenizer": make_tiny_tokenizer(),
        "sampling": sampling,
        "training": training,
    }
    return align_briefly(model, output, tiny_text.PROMPTS[:2], **settings)


# -- algorithms --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("precision", [pytest.param("bf16", marks=pytest.mark.slow), "fp16"])
@pytest.mark.parametrize("name", sorted(set(ALGORITHMS.names()) - tiny_text.TEXT_ONLY_ALGORITHMS))
def test_algorithm_aligns_pipeline(name: str, precision: str, tmp_path: Path):
    settings = dict(IMAGE_SETTINGS.get(name, {}))
    settings["algorithm"] = settings.get("algorithm", {}) | {"name": name}
    settings["training"] = settings.get("training", {}) | {"precision": precision}
    settings["data"] = write_images(tmp_path / "images") if name == "sft" else None
    if precision == "bf16" and name != "reward-gradient":  # whose gradient needs the VAE on the GPU
        settings["model"] = {"offload": "stages"}
    pipeline = make_tiny_pipeline().to(GPU, DTYPES[precision])

    assert_trained(align_briefly(pipeline, tmp_path, **settings))


@pytest.mark.parametrize("precision", [pytest.param("bf16", marks=pytest.mark.slow), "fp16"])
@pytest.mark.parametrize("name", mark_slow(TEXT_SETTINGS, except_for=("raft", "ppo")))
def test_algorithm_aligns_language_model(name: str, precision: str, tmp_path: Path):
    settings = dict(TEXT_SETTINGS[name])
    settings["training"] = settings.get("training", {}) | {"precision": precision}
    model = make_tiny_language_model().transformer.to(GPU, DTYPES[precision])

    assert_trained(align_text(model, tmp_path, **settings))


@pytest.mark.parametrize("family", mark_slow([*tiny_text.FAMILIES, *tiny_text.STARTS], except_for=("llama",)))
def test_language_model_matches_cpu_and_its_lora_loads_in_peft(family: str, tmp_path: Path):
    def load() -> Any:
        build = make_tiny_language_model if family in tiny_text.FAMILIES else make_tiny_encoder_decoder
        return build(family).transformer

    expected = align_text(load(), tmp_path)
    model = load().to(GPU)
    result = align_text(model, tmp_path, training={"precision": "fp32"})

    assert_trained(result)
    assert list_devices(model) == {GPU}
    texts = [sample.text for sample in SampleStore(result.folder).read_samples(1)]
    assert texts == [sample.text for sample in SampleStore(expected.folder).read_samples(1)]
    assert result.reports[-1].training == pytest.approx(expected.reports[-1].training, rel=1e-3)

    tokens = torch.tensor([[3, 4, 5]], device=GPU)
    loaded = peft.PeftModel.from_pretrained(load().to(GPU), result.lora_path)
    assert_same(loaded(input_ids=tokens, labels=tokens).logits, model(input_ids=tokens, labels=tokens).logits)


@pytest.mark.parametrize(
    ("optimizer", "learning_rate", "precision"),
    [("adamw8bit", 0.01, "fp16"), ("adafactor", 0.01, "fp16"), ("prodigy", 1.0, "bf16")],
)
def test_optimizer_trains(optimizer: str, learning_rate: float, precision: str, tmp_path: Path):
    training = {"optimizer": optimizer, "learning_rate": learning_rate, "precision": precision, "steps": 2}
    adapter = {"rank": 256}  # bitsandbytes keeps the moments of small tensors in 32 bits
    assert_trained(
        align_briefly(make_tiny_pipeline().to(GPU, DTYPES[precision]), tmp_path, training=training, adapter=adapter)
    )


NATURAL_STEP = {"optimizer": "kfac", "learning_rate": "auto", "steps": 4}


@pytest.mark.parametrize(
    ("placement", "precision"), [("cuda", "fp16"), ("cuda", "bf16"), ("diffusers-offload", "fp32")]
)
def test_natural_gradient_resumes_and_continues_from_a_lora(placement: str, precision: str, tmp_path: Path):
    def train(**settings: Any) -> Result:
        pipeline = load_pipeline(placement).to(dtype=DTYPES[precision])
        settings |= {"training": NATURAL_STEP | {"precision": precision}, "model": {"gradient_checkpointing": True}}
        return align_briefly(pipeline, tmp_path, **settings)

    train(name="run")
    resumed = train(name="run", rounds=2, resume=True)
    continued = train(adapter={"init_from": str(resumed.lora_path)})

    for result in (resumed, continued):
        assert_trained(result)
        metrics = result.reports[-1].training
        target = result.config.training.target_drift * metrics["step_scale"] ** 2
        assert metrics["drift"] == pytest.approx(target, rel=0.5)


# -- resuming ----------------------------------------------------------------------------------------------------------


def load_pipeline(placement: str) -> Any:
    pipeline = make_tiny_pipeline()
    if placement == "diffusers-offload":
        pipeline.enable_model_cpu_offload()
        return pipeline
    return pipeline.to(placement)


@pytest.mark.parametrize(
    ("placement", "settings"),
    [
        pytest.param("cuda", {"training": {"ema_decay": 0.5}, "model": {"offload": "components"}}, id="ema"),
        pytest.param("cuda", {"training": {"precision": "fp16"}}, id="loss-scale"),
        pytest.param("diffusers-offload", {"training": {"ema_decay": 0.5}}, id="ema-offloaded"),
        pytest.param("diffusers-offload", {"adapter": {"method": "full", "rank": None}}, id="full-offloaded"),
    ],
)
def test_interrupted_run_resumes_to_same_weights(placement: str, settings: dict[str, Any], tmp_path: Path):
    training = {"learning_rate": 1e-3, "steps": 3} | settings.get("training", {})
    settings = settings | {"training": training}
    expected = align_briefly(load_pipeline(placement), tmp_path, **settings)

    interrupt = register_optimizer_step_post_hook(lambda *_: os.kill(os.getpid(), signal.SIGTERM))
    with interrupt, pytest.raises(Interrupted):
        align_briefly(load_pipeline(placement), tmp_path, name="stopped", **settings)
    steps = []
    with register_optimizer_step_post_hook(lambda *_: steps.append(1)):
        result = align_briefly(load_pipeline(placement), tmp_path, name="stopped", resume=True, **settings)

    assert len(steps) == 2
    assert_same(flatten_trained_weights(result.folder), flatten_trained_weights(expected.folder), 1e-2)


def test_next_round_samples_while_a_checkpoint_is_written(tmp_path: Path, monkeypatch):
    is_sampling = threading.Event()
    overlaps = []
    rename = os.replace

    def rename_late(source: Path, target: Path) -> None:
        if Path(target).name == "round-0001-step-00000":
            overlaps.append(is_sampling.wait(60))
        rename(source, target)

    monkeypatch.setattr(os, "replace", rename_late)
    config = make_tiny_config(tmp_path)
    display = RecordingDisplay(lambda *stage: stage == (2, "sample") and is_sampling.set())
    run_rounds(make_pipeline_run(config, pipeline=load_pipeline("cuda"), display=display))
    assert overlaps == [True]
    assert CheckpointManager(config.paths.checkpoints).list_rounds() == [0, 1, 2]


@pytest.mark.parametrize(("needed_bytes", "device"), [(1, GPU), (10**12, CPU)], ids=["room", "no-room"])
def test_prompt_check_runs_on_the_gpu_if_there_is_room(needed_bytes, device, tmp_path: Path, monkeypatch):
    monkeypatch.setattr("raftdiff.assembly.prompt_check.PROMPT_CHECK_BYTES", needed_bytes)
    monkeypatch.setattr("raftdiff.assembly.prompt_check.PROMPT_CHECK_MODELS", [model_path("shapes", "clip")])
    run = make_pipeline_run(make_tiny_config(tmp_path, model={"path": "me/model"}), pipeline=load_pipeline("cuda"))
    [check] = run.held_out_rewards
    assert list_devices(*check.reward.models) == {device}


@pytest.mark.parametrize(("first", "second"), [("cuda", "cpu"), ("cpu", "cuda"), ("cuda", "diffusers-offload")])
@pytest.mark.slow
def test_run_resumes_on_another_device(first: str, second: str, tmp_path: Path):
    settings: dict[str, Any] = {"name": "run", "training": {"precision": "fp32"}}
    align_briefly(load_pipeline(first), tmp_path, **settings)
    assert_trained(align_briefly(load_pipeline(second), tmp_path, rounds=2, resume=True, **settings))


# -- several devices ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("device", [CPU, *GPUS[-1:]], ids=str)
def test_models_are_aligned_on_their_own_device(device: torch.device, tmp_path: Path):
    pipeline = make_tiny_pipeline().to(device)
    assert_trained(align_briefly(pipeline, tmp_path))
    assert list_devices(*list_modules(pipeline)) == {device}

    model = make_tiny_language_model().transformer.to(device)
    assert_trained(align_text(model, tmp_path))
    assert list_devices(model) == {device}


def test_rewards_stay_offloaded_after_a_run(tmp_path: Path):
    reward = ClipReward("shapes", device=str(GPU))
    pipeline = make_tiny_pipeline().to(GPU)
    for seed in (11, 12):  # the second run takes the reward over
        result = align_briefly(pipeline, tmp_path, reward=reward, seed=seed, model={"offload": "stages"})
        assert list_devices(*reward.models) == {CPU}
        assert list_devices(*list_modules(pipeline)) == {GPU}

    samples = [replace(sample, image=255 - sample.image) for sample in SampleStore(result.folder).read_samples(1)]
    assert reward.score(samples).isfinite().all()
    assert list_devices(*reward.models, *list_modules(pipeline)) == {GPU}


@needs_two_gpus
@pytest.mark.parametrize(("algorithm", "offload"), [("raft", "stages"), ("reward-gradient", "none")])
def test_reward_stays_on_second_gpu(algorithm: str, offload: str, tmp_path: Path):
    reward = ClipReward("shapes", device=str(GPU))
    pipeline = make_tiny_pipeline().to(GPUS[1])
    seen = set()
    pipeline.unet.register_forward_hook(lambda *_: seen.update(list_devices(*reward.models)))

    result = align_briefly(pipeline, tmp_path, reward=reward, algorithm=algorithm, model={"offload": offload})

    assert_trained(result)
    assert seen == {GPU}
    assert list_devices(*list_modules(pipeline)) == {GPUS[1]}


@needs_two_gpus
def test_language_model_on_two_gpus_is_rejected(tmp_path: Path):
    model = make_tiny_language_model().transformer.to(GPU)
    model.lm_head.to(GPUS[1])
    with pytest.raises(ConfigError, match="device_map"):
        align_text(model, tmp_path)
