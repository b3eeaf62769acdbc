"""Every algorithm on a GPU, resumed runs, live models, and a second GPU."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from PIL import Image

from raftdiff.api import align
from raftdiff.assembly.build import build
from raftdiff.core.config_files import dump_config
from raftdiff.core.errors import ConfigError
from raftdiff.core.registry import ALGORITHMS
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.run import Run
from raftdiff.pipelines.language.policy import LanguagePolicy
from raftdiff.reward_models.function import FunctionReward
from raftdiff.runtime.interrupts import Interrupted
from raftdiff.runtime.precision import DTYPES
from support import tiny_text
from support.cli import call
from support.gpu import CPU, FIRST_AND_LAST, GPU, GPUS, NEEDS_GPU, by_diffusers, exact, in_components, whole  # noqa: F401
from support.rounding import assert_same, modules_of
from support.tiny_runs import POLICY_GRADIENT, Told, pipeline_run, redness, tiny_config, tiny_pipeline
from support.tiny_text import goodness, text_config, text_run, tiny_language_model, tiny_tokenizer

pytestmark = NEEDS_GPU

OF_PICTURES: dict[str, dict[str, Any]] = {
    "raft": {"algorithm": {"options": {"kl_beta": 0.1}}},
    **{name: {"training": {"ema_decay": 0.9}} for name in ("nft", "ram")},
    "policy-gradient": POLICY_GRADIENT,
}
"""What some algorithms need beside the settings that all have."""


@pytest.fixture
def own(tmp_path) -> dict[str, str]:
    """The setting `data` for two pictures with captions."""
    for color in ("red", "blue"):
        Image.new("RGB", (16, 16), color).save(tmp_path / f"{color}.png")
    rows = [json.dumps({"file_name": f"{color}.png", "text": color}) for color in ("red", "blue")]
    (tmp_path / "metadata.jsonl").write_text("\n".join(rows))
    return {"path": str(tmp_path)}


def assert_aligned(make: Callable[[], Run]) -> None:
    """That a run on the GPU changes the adapter, to finite numbers, and not the state of the user's generators."""
    torch.cuda.manual_seed_all(7)
    chance = torch.cuda.get_rng_state_all()
    run = make()
    before = run.policy.adapter_state()
    assert len(run_rounds(run).reports) == 3
    after = run.policy.adapter_state()
    assert run.policy.device == GPU
    assert any(not torch.equal(after[name], before[name]) for name in before)
    assert all(tensor.isfinite().all() for tensor in after.values())
    assert all(map(torch.equal, torch.cuda.get_rng_state_all(), chance))


@pytest.mark.parametrize("precision", DTYPES)
@pytest.mark.parametrize("name", sorted({*ALGORITHMS.names()} - tiny_text.TEXTS_ALONE))
def test_each_algorithm_aligns_a_pipeline(name: str, precision: str, own: dict[str, str], tmp_path: Path):
    settings = dict(OF_PICTURES.get(name, {}))
    settings["algorithm"] = settings.get("algorithm", {}) | {"name": name}
    settings["training"] = {"steps": 6} | settings.get("training", {}) | {"precision": precision}
    settings["data"] = own if name == "sft" else None
    config, pipeline = tiny_config(tmp_path, **settings), tiny_pipeline().to(GPU, DTYPES[precision])
    assert_aligned(lambda: pipeline_run(config, pipeline=pipeline))


@pytest.mark.parametrize("precision", DTYPES)
@pytest.mark.parametrize("name", [*tiny_text.ALGORITHMS, "ppo"])
def test_each_algorithm_aligns_a_language_model(name: str, precision: str, tmp_path: Path):
    settings = (tiny_text.ALGORITHMS | {"ppo": tiny_text.PPO})[name]
    training = settings.get("training", {}) | {"precision": precision}
    model = tiny_language_model()
    model.transformer.to(GPU, DTYPES[precision])
    config = text_config(tmp_path, **settings | {"training": training})
    assert_aligned(lambda: text_run(config, model=model))


# -- runs --------------------------------------------------------------------------------------------------------------

RESUMED: dict[str, tuple[Callable[[Any], Any], dict[str, Any]]] = {
    "an average": (whole, {"training": {"ema_decay": 0.5}}),
    "an average beside offloading": (by_diffusers, {"training": {"ema_decay": 0.5}}),
    "a loss scale": (whole, {"training": {"precision": "fp16", "steps": 12}}),
    "a whole denoiser": (by_diffusers, {"adapter": {"method": "full"}}),
    "offloaded components": (in_components, {}),
}


@pytest.mark.parametrize("name", RESUMED)
def test_a_run_that_is_stopped_goes_on_as_if_it_had_not(name: str, tmp_path: Path):
    place, settings = RESUMED[name]
    settings["training"] = {"learning_rate": 1e-3} | settings.get("training", {})

    def finished(folder: str, display: Told, resume: bool = False) -> torch.Tensor:
        run = pipeline_run(tiny_config(tmp_path / folder, **settings), pipeline=place(tiny_pipeline()), display=display)
        run_rounds(run, resume=resume)
        return torch.cat([tensor.flatten() for _, tensor in sorted(run.policy.adapter_state().items())])

    def stop(round: int, stage: str) -> None:
        if (round, stage) == (2, "train"):
            os.kill(os.getpid(), signal.SIGTERM)

    with pytest.raises(Interrupted):
        finished("stopped", Told(stop))
    told = Told()
    assert_same(finished("stopped", told, resume=True), finished("whole", Told()), 1e-2)
    assert "resumed after round 1 and 1 steps" in told.text


@pytest.mark.parametrize("place", [in_components, by_diffusers, lambda pipeline: pipeline])
def test_a_run_that_was_begun_on_a_gpu_goes_on_elsewhere(place: Callable[[Any], Any], tmp_path: Path):
    run_rounds(pipeline_run(tiny_config(tmp_path, rounds=1), pipeline=whole(tiny_pipeline())))
    run = pipeline_run(tiny_config(tmp_path), pipeline=place(tiny_pipeline()))
    assert len(run_rounds(run, resume=True).reports) == 3


@pytest.fixture(scope="module")
def saved(tmp_path_factory) -> str:
    folder = tmp_path_factory.mktemp("saved")
    tiny_pipeline().save_pretrained(folder)
    return str(folder)


def test_each_run_of_a_process_has_the_device_that_it_is_told(saved: str, tmp_path: Path):
    devices = [(str(GPUS[-1]), GPUS[-1]), ("auto", GPU), ("cpu", CPU), ("auto", GPU)]
    for i, (device, expected) in enumerate(devices):
        model = {"path": saved, "device": device}
        config = tiny_config(tmp_path, name=str(i), rounds=1, model=model, algorithm={"teacher": saved})
        run = build(config, rewards={"redness": FunctionReward(redness, "redness")})
        assert {run.policy.device, run.teacher.device} == {expected}
        run_rounds(run)


@pytest.mark.parametrize("device", [CPU, *FIRST_AND_LAST], ids=str)
def test_a_live_model_is_aligned_where_it_is(device: torch.device, tmp_path: Path):
    settings: dict[str, Any] = {"output": str(tmp_path), "tracker": "none", "rounds": 1, "adapter": {"rank": 2}}
    training = {"steps": 2, "learning_rate": 0.05}
    pipeline, sampling = tiny_pipeline().to(device), {"num_inference_steps": 2, "samples_per_prompt": 2}
    align(pipeline, ["a red circle"], reward=redness, sampling=sampling, training=training, **settings)
    assert {part.device for part in modules_of(pipeline)} == {device}
    model, sampling = tiny_language_model().transformer.to(device), {"max_new_tokens": 4, "samples_per_prompt": 4}
    settings |= {"sampling": sampling, "training": training, "tokenizer": tiny_tokenizer()}
    align(model, ["a b", "c"], reward=goodness, **settings)
    assert {p.device for p in model.parameters()} == {device}


@pytest.mark.parametrize("live", [True, False])
def test_frozen_models_are_on_the_gpu_only_while_they_are_used(live: bool, saved: str, tmp_path: Path):
    def finished(offload: str) -> tuple[set[tuple[str, ...]], torch.Tensor]:
        rewards = [{"name": "redness"}, {"name": "clip", "options": {"model": "shapes"}}]
        config = tiny_config(tmp_path, name=offload, model={"path": saved, "offload": offload}, rewards=rewards)
        function = {"redness": FunctionReward(redness, "redness")}
        run = build(config, pipeline=whole(tiny_pipeline()) if live else None, rewards=function)
        frozen, seen = [*run.policy.other_modules(), run.rewards[1].reward.encoder.model], set()

        def look(*_: Any) -> None:
            seen.add(tuple({p.device.type for part in frozen for p in part.parameters()}))

        run.policy.denoiser.register_forward_hook(look)
        run_rounds(run)
        restored = frozen if live else run.rewards[1].reward.models
        assert {p.device for part in restored for p in part.parameters()} == {GPU}
        return seen, torch.cat([tensor.flatten() for _, tensor in sorted(run.policy.adapter_state().items())])

    (there, expected), (away, found) = finished("none"), finished("stages")
    assert (there, away) == ({("cuda",)}, {("cpu",)})
    assert_same(found, expected, 1e-2)


two_gpus = pytest.mark.skipif(len(GPUS) < 2, reason="it takes two GPUs")


@two_gpus
def test_a_language_model_that_is_spread_over_two_gpus_is_refused():
    model = tiny_language_model()
    model.transformer.to(GPU).lm_head.to(GPUS[1])
    with pytest.raises(ConfigError, match=r"^this LlamaForCausalLM is spread over cuda:0 and cuda:1 \(device_map\)"):
        LanguagePolicy(model)


@two_gpus
def test_rewards_may_have_devices_of_their_own(tmp_path: Path):
    rewards = [
        {"name": "clip", "options": {"model": "shapes", "device": str(GPU)}},
        {"name": "aesthetic", "options": {"model": "shapes", "head": "shapes", "device": "cpu"}},
    ]
    run = build(tiny_config(tmp_path, rewards=rewards), pipeline=tiny_pipeline().to(GPUS[1]))
    report = run_rounds(run).reports[-1]
    assert report.failed == 0 and run.policy.device == GPUS[1]
    assert [next(weighted.reward.encoder.model.parameters()).device for weighted in run.rewards] == [GPU, CPU]


def test_commands_find_the_gpu_by_themselves(saved: str, tmp_path: Path):
    def allocated() -> int:
        return torch.cuda.memory_stats(GPU).get("allocation.all.allocated", 0)

    def used(*arguments: object) -> str:
        before, result = allocated(), call(*arguments)
        assert result.code == 0 and allocated() > before, result.err
        return result.out

    rewards = [{"name": "clip", "options": {"model": "shapes"}}]
    config = tiny_config(tmp_path, rounds=1, model={"path": saved}, rewards=rewards)
    (tmp_path / "run.yaml").write_text(dump_config(config), encoding="utf-8")
    assert "cuda" in used("plan", tmp_path / "run.yaml")
    used("train", tmp_path / "run.yaml")
    used("resume", config.folder, "--rounds", 2)
    used("evaluate", config.folder, "--seeds", 2)
    used("export", config.folder, "--format", "kohya", "--output", tmp_path / "lora.safetensors")
    drawing = ["--prompts", "a red circle", "--seeds", 1, "--steps", 2, "--out", tmp_path / "drawn"]
    used("sample", "--model", saved, "--lora", config.folder / "lora", *drawing)
