"""Several processes take the same course as one."""

from __future__ import annotations

import json
import os
import signal
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from diffusers.hooks.group_offloading import _is_group_offload_enabled
from diffusers.utils import SAFETENSORS_WEIGHTS_NAME as WEIGHTS
from peft.utils import SAFETENSORS_WEIGHTS_NAME as ADAPTER
from safetensors.torch import load, load_file
from torch.distributed.tensor import DTensor

from raftdiff.assembly.build import build
from raftdiff.config.open_settings import fill_open_settings
from raftdiff.config.schema import AdapterConfig, TrainingConfig
from raftdiff.core.errors import ConfigError, DataError, ScoringError
from raftdiff.core.types import Example, Prompt
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.memory_savers import offload_components
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.reward_models.function import FunctionReward
from raftdiff.runtime.processes.interrupts import Interrupted, StopRequest
from raftdiff.runtime.processes.sharding import shard_model
from raftdiff.stages.reward_values import compute_reward_values
from raftdiff.storage.metrics import read_metrics
from raftdiff.storage.samples import SampleStore
from support.algorithms import make_learner, make_raft
from support.families import CALLS
from support.families.chat import make_qwen_image
from support.processes import assert_same_samples, run_distributed
from support.rounding import assert_all_same, assert_same
from support.tiny_models import FAMILIES, make_stable_diffusion_3
from support.tiny_runs import (
    PROMPTS,
    RecordingDisplay,
    ThreeWeights,
    make_pipeline_run,
    make_three_weights_run,
    make_tiny_config,
    read_exported_adapter,
    redness,
)
from support.tiny_text import make_text_config, make_text_run


@pytest.fixture(scope="module")
def single_process_run(tmp_path_factory):
    """Three rounds of one process."""
    config = make_tiny_config(tmp_path_factory.mktemp("alone"), rounds=3, prompts={"per_round": 2})
    run_rounds(make_three_weights_run(config))
    return config.folder


@pytest.mark.integration
def test_unshared_run_folder_is_rejected_early(tmp_path):
    def work() -> None:
        own = tmp_path / str(Accelerator().process_index)  # as on two machines without a shared disk
        with pytest.raises(ConfigError, match="`output`"):
            run_rounds(make_three_weights_run(make_tiny_config(own)))

    run_distributed(work)
    assert not list(tmp_path.rglob("*.arrow"))


@pytest.mark.processor
def test_pipeline_run_matches_single_process(tmp_path):
    """Each process has whole micro-batches, so every pass has the same rows."""
    training = {"learning_rate": 1e-3, "batch_size": 8, "micro_batch_size": 2}
    config = {name: make_tiny_config(tmp_path / name, rounds=1, training=training) for name in ("one", "two")}
    run_rounds(make_pipeline_run(config["one"]))
    run_distributed(lambda: run_rounds(make_pipeline_run(config["two"])))
    one, two = config["one"].folder, config["two"].folder
    assert_same_samples(one, two, 1)
    [evaluation] = [path.relative_to(one) for path in (one / "evaluation").iterdir()]
    assert_same_samples(one / evaluation, two / evaluation, 0)
    ones, twos = load(read_exported_adapter(one)), load(read_exported_adapter(two))
    assert ones.keys() == twos.keys()
    assert_all_same(ones.values(), map(twos.get, ones))
    for a, b in zip(read_metrics(one / "metrics.jsonl"), read_metrics(two / "metrics.jsonl"), strict=True):
        assert [cost.passes for cost in a.costs] == [cost.passes for cost in b.costs]
        assert (a.requested, a.scored, a.selected) == (b.requested, b.scored, b.selected)
        assert a.training == pytest.approx(b.training, rel=1e-4)


def compute_step_gradient(samples: int, batch_size: int) -> dict[str, list[float]]:
    policy = ThreeWeights()
    prompts = [Prompt(text=f"prompt {i}") for i in range(samples)]
    drawn = policy.sample(prompts, range(samples))
    chosen = [Example(sample=sample, weight=1.0 + i) for i, sample in enumerate(drawn)]
    settings = TrainingConfig(
        learning_rate=1e-4, batch_size=batch_size, steps=1, weight_decay=0, max_grad_norm=1e9, micro_batch_size=2
    )
    learner = make_learner(policy, make_raft(), settings, seed=1)
    metrics = learner.train(chosen, round=1)
    (moments,) = learner.optimizer.torch_optimizer.state.values()
    return {"gradient": (moments["exp_avg"] / 0.1).tolist(), "loss": [metrics["loss"]]}


@pytest.mark.integration
@pytest.mark.parametrize(("samples", "batch_size"), [(7, 7), (1, 1)])
def test_gradient_matches_single_process(tmp_path, samples, batch_size):
    """Also where the rows do not divide by the processes, and where a process has none."""
    expected = compute_step_gradient(samples, batch_size)

    def work() -> None:
        found = compute_step_gradient(samples, batch_size)
        (tmp_path / str(Accelerator().process_index)).write_text(json.dumps(found))

    run_distributed(work)
    for rank in "01":
        found = json.loads((tmp_path / rank).read_text())
        for name, values in expected.items():
            assert_same(torch.tensor(found[name]), torch.tensor(values))


@pytest.mark.integration
def test_resume_with_different_world_size(tmp_path, single_process_run):
    def config(rounds: int):
        return make_tiny_config(tmp_path, rounds=rounds, prompts={"per_round": 2})

    run_rounds(make_three_weights_run(config(1)))
    run_distributed(lambda: run_rounds(make_three_weights_run(config(2)), resume=True))
    AcceleratorState._reset_state(reset_partial_state=True)
    folder = run_rounds(make_three_weights_run(config(3)), resume=True).folder
    store = SampleStore(folder)
    seen = [[s.prompt.text for s in store.read_samples(round)] for round in (1, 2, 3)]
    assert Counter(seen[0] + seen[1]) == dict.fromkeys(PROMPTS, 2)
    assert [[s.id for s in store.read_samples(r)] for r in (1, 2, 3)] == [
        [s.id for s in SampleStore(single_process_run).read_samples(r)] for r in (1, 2, 3)
    ]
    assert_same(load(read_exported_adapter(folder))["color"], load(read_exported_adapter(single_process_run))["color"])


@pytest.mark.integration
def test_failed_samples_are_counted_over_all_processes(tmp_path):
    """All that fail are in the shard of one process: of the whole they are a quarter, which is allowed."""

    def fails_on_first(images, prompts):
        return [float("nan") if prompt == PROMPTS[0] else 1.0 for prompt in prompts]

    config = make_tiny_config(tmp_path, rounds=1, sampling={"samples_per_prompt": 2})
    run_distributed(lambda: run_rounds(make_three_weights_run(config, reward=fails_on_first)))
    report = read_metrics(config.folder / "metrics.jsonl")[1]
    assert (report.requested, report.scored, report.failed, report.skipped) == (8, 6, 2, 0)


@pytest.mark.integration
def test_outage_in_the_final_evaluation_still_exports_the_lora(tmp_path):
    config = make_tiny_config(tmp_path, prompts={"source": list("abcdefgh")}, evaluation={"seeds_per_prompt": 2})

    def work() -> None:
        display = RecordingDisplay()

        def judge(images, prompts):
            if "fresh seeds" in display.text and Accelerator().process_index == 1:
                raise ConnectionError
            return redness(images, prompts)

        with pytest.raises(ScoringError, match="is exported to"):
            run_rounds(make_three_weights_run(config, reward=judge, display=display))

    run_distributed(work)
    assert config.paths.lora.exists()


@pytest.fixture
def fsdp_environment(monkeypatch):
    """What `accelerate launch --use_fsdp --fsdp_version 2` sets."""
    monkeypatch.setenv("ACCELERATE_USE_FSDP", "true")
    monkeypatch.setenv("FSDP_VERSION", "2")
    monkeypatch.setenv("FSDP_CPU_RAM_EFFICIENT_LOADING", "true")


@pytest.mark.parametrize("family", ["sd-eps", "flux"])
@pytest.mark.slow
def test_fsdp_gradients_match_unsharded(tmp_path, fsdp_environment, family):
    def gradients(split: bool) -> list[torch.Tensor]:
        policy = DiffusionPolicy(
            FAMILIES[family](), AdapterConfig(rank=2, targets="attention"), num_inference_steps=1, guidance_scale=1.0
        )
        if split:
            shard_model(policy, Accelerator())
            frozen = [p for p in policy.denoiser.parameters() if not p.requires_grad]
            kept = sum(p.to_local().numel() for p in frozen if isinstance(p, DTensor))
            assert 0.4 < kept / sum(p.numel() for p in frozen) < 0.6
        samples = policy.sample([Prompt(text="a red circle")], [0])
        policy.per_sample_loss(samples, policy.draw_noise(samples, torch.Generator().manual_seed(0))).sum().backward()
        return [p.grad for p in policy.parameters() if p.grad is not None]

    torch.save(gradients(split=False), tmp_path / "whole.pt")

    def work() -> None:
        whole, found = torch.load(tmp_path / "whole.pt"), gradients(split=True)
        assert len(found) == len(whole) and any(grad.any() for grad in found)
        assert_all_same(found, whole)

    run_distributed(work)


@pytest.mark.integration
def test_fsdp_supports_offloading_other_components(tmp_path, fsdp_environment):
    """On the CPU they are moved from the CPU to the CPU, by hooks that must stay as they are."""

    def samples(split: bool) -> list[torch.Tensor]:
        policy = DiffusionPolicy(make_stable_diffusion_3(), num_inference_steps=1, guidance_scale=1.0)
        if split:
            offload_components(policy.pipeline, Accelerator().device)
            shard_model(policy, Accelerator())
            assert _is_group_offload_enabled(policy.pipeline.vae)
        return [sample.image for sample in policy.sample([Prompt(text="a red circle")], [0])]

    torch.save(samples(split=False), tmp_path / "whole.pt")

    def work() -> None:
        assert_all_same(samples(split=True), torch.load(tmp_path / "whole.pt"))

    run_distributed(work)


@pytest.mark.integration
def test_fsdp_run_matches_unsharded(tmp_path, fsdp_environment):
    """Both the single batch of an evaluation and the three rows of a step leave a process without work of its own."""
    training = {"learning_rate": 1e-3, "batch_size": 3, "micro_batch_size": 1, "steps": 2, "ema_decay": 0.5}
    make_stable_diffusion_3().save_pretrained(tmp_path / "model")
    settings = {"rounds": 1, "training": training, "model": {"path": str(tmp_path / "model")}}
    config = {name: make_tiny_config(tmp_path / name, **settings) for name in ("one", "two")}
    rewards = {"redness": FunctionReward(redness, "redness")}
    run_rounds(build(config["one"], rewards=rewards))
    run_distributed(lambda: run_rounds(build(config["two"], rewards=rewards)))
    ones, twos = (load(read_exported_adapter(config[name].folder)) for name in ("one", "two"))
    assert ones.keys() == twos.keys()
    assert_all_same(ones.values(), map(twos.get, ones))
    torch.testing.assert_close(load_file(config["two"].paths.comfyui_lora), {key: twos[key].half() for key in twos})
    one, two = (read_metrics(config[name].folder / "metrics.jsonl") for name in ("one", "two"))
    for a, b in zip(one[1:], two[1:], strict=True):
        assert a.training == pytest.approx(b.training, rel=1e-3)


@pytest.mark.integration
@pytest.mark.parametrize("sharded", [False, True])
def test_default_recipe_matches_single_process(tmp_path, request, sharded):
    settings = {
        "rounds": 1,
        "algorithm": {"options": {"baseline": True}},
        "training": {"learning_rate": "auto", "timesteps": "balanced", "save_every_steps": 2},
        "evaluation": {"full_size": {"height": 32, "width": 32}},
    }
    single_config = make_tiny_config(tmp_path / "one", **settings)
    if sharded:  # which takes AdamW by itself
        single_config = fill_open_settings(single_config, {"training.optimizer": "adamw"})
    alone = run_rounds(make_pipeline_run(single_config)).reports[1]
    if sharded:
        request.getfixturevalue("fsdp_environment")
    config = make_tiny_config(tmp_path / "two", **settings)
    run_distributed(lambda: run_rounds(make_pipeline_run(config)))
    together = read_metrics(config.folder / "metrics.jsonl")[1]
    assert together.training == pytest.approx(alone.training, rel=0.01)
    assert "full-size" in together.final


@pytest.mark.integration
def test_fsdp_rejects_variable_length_prompts(fsdp_environment):
    def work() -> None:
        policy = DiffusionPolicy(
            make_qwen_image(),
            AdapterConfig(rank=2, targets="attention"),
            num_inference_steps=1,
            call_kwargs=CALLS["qwen-image"],
        )
        shard_model(policy, Accelerator())
        prompts = [Prompt(text="a red circle"), Prompt(text="a small red circle above a large blue square")]
        assert len([policy.sample([prompt], [0]) for prompt in prompts]) == 2
        with pytest.raises(ConfigError, match=r"set sampling\.batch_size and training\.micro_batch_size to 1\Z"):
            policy.sample(prompts, [0, 0])

    run_distributed(work)


@pytest.mark.slow
def test_fsdp_full_fine_tuning_matches_unsharded(tmp_path, fsdp_environment):
    """Stopped in training, it also resumes to the same weights, with the moving average and the base model's."""
    make_stable_diffusion_3().save_pretrained(tmp_path / "model")
    settings = {
        "rounds": 1,
        "adapter": {"method": "full"},
        "model": {"path": str(tmp_path / "model")},
        "training": {"learning_rate": 1e-3, "batch_size": 3, "micro_batch_size": 1, "steps": 2, "ema_decay": 0.5},
    }
    config = {name: make_tiny_config(tmp_path / name, **settings) for name in ("one", "two")}
    rewards = {"redness": FunctionReward(redness, "redness")}
    run_rounds(build(config["one"], rewards=rewards))

    def work() -> None:
        stop = RecordingDisplay(
            lambda round, stage: os.kill(os.getpid(), signal.SIGTERM) if (round, stage) == (1, "train") else None
        )
        with pytest.raises(Interrupted):
            run_rounds(build(config["two"], rewards=rewards, display=stop))
        run = build(config["two"], rewards=rewards)
        trained = run.policy.parameters()
        assert all(isinstance(p, DTensor) and p.to_local().numel() < p.numel() for p in trained if p.shape[0] > 1)
        run_rounds(run, resume=True)

    run_distributed(work)
    ones, twos = (load_file(config[name].folder / "lora/transformer" / WEIGHTS) for name in ("one", "two"))
    assert ones.keys() == twos.keys()
    assert_all_same(ones.values(), map(twos.get, ones))
    one, two = (read_metrics(config[name].folder / "metrics.jsonl") for name in ("one", "two"))
    assert one[1].training == pytest.approx(two[1].training, rel=1e-2)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["raft", "ppo"])
def test_fsdp_llm_run_matches_unsharded(tmp_path, fsdp_environment, algorithm):
    """Completions differ in length, and five prompts leave a process without work at times."""
    settings = {
        "algorithm": {"name": algorithm},
        "rounds": 1,
        "sampling": {"samples_per_prompt": 3, "batch_size": 4},
        "training": {"learning_rate": 1e-3, "batch_size": 3, "micro_batch_size": 1, "steps": 2},
    }
    config = {name: make_text_config(tmp_path / name, **settings) for name in ("one", "two")}
    run_rounds(make_text_run(config["one"]))

    def work() -> None:
        run = make_text_run(config["two"])
        assert any(isinstance(parameter, DTensor) for parameter in run.policy.pipeline.transformer.parameters())
        run_rounds(run)

    run_distributed(work)
    assert_same_samples(config["one"].folder, config["two"].folder, 1)
    ones, twos = (load_file(config[name].folder / "lora" / ADAPTER) for name in ("one", "two"))
    assert ones.keys() == twos.keys()
    assert_all_same(ones.values(), map(twos.get, ones))


@pytest.mark.integration
def test_missing_scores_of_other_rank_raise(tmp_path):
    def work() -> None:
        run = make_three_weights_run(make_tiny_config(tmp_path / str(Accelerator().process_index)))
        context = run.create_context(StopRequest())
        samples = [
            replace(sample, id=str(sample.seed)) for sample in run.policy.sample(run.prompts, range(len(run.prompts)))
        ]
        with pytest.raises(DataError, match="2 of 4 scores"):
            compute_reward_values(context, samples, run.rewards, context.store, 1)

    run_distributed(work)


@pytest.mark.integration
def test_all_processes_have_the_agreement_of_a_single_one(tmp_path):
    def train(output: Path) -> Mapping[str, float]:
        training = {"learning_rate": "auto", "target_drift": 0.002, "steps": 4, "timesteps": "balanced"}
        config = make_tiny_config(output, algorithm={"options": {"baseline": True}}, training=training, rounds=3)
        return run_rounds(make_pipeline_run(config)).reports[3].training

    def work() -> None:
        training = train(tmp_path / "two")
        (tmp_path / str(Accelerator().process_index)).write_text(json.dumps(training))

    expected = train(tmp_path / "one")
    run_distributed(work)
    first, second = (json.loads((tmp_path / rank).read_text()) for rank in "01")
    assert first == second
    assert first["total_drift"] == pytest.approx(expected["total_drift"], rel=0.05)
