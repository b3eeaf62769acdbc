"""After harm, a run exports a lower strength. An extended run keeps a recommended LoRA."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from peft.tuners.lora import LoraLayer
from safetensors.torch import load_file

import raftdiff
from raftdiff.core.types import Prompt
from raftdiff.loop.evaluation.final_evaluation import FRESH_SEED_OFFSET
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.lora.apply import scale_lora
from raftdiff.pipelines.lora.read import read_lora
from raftdiff.reporting.result import Result
from raftdiff.reward_models.function import FunctionReward
from raftdiff.stages.generation import make_evaluation_jobs
from raftdiff.storage.samples import open_evaluation_store
from support.final_evaluation import PROMPTS, configure
from support.tiny_runs import (
    ADAPTER_FILE,
    ThreeWeights,
    make_three_weights_run,
    make_tiny_config,
    make_tiny_pipeline,
    redness,
)

pytestmark = pytest.mark.integration


class ScalableWeights(ThreeWeights):
    can_scale_adapter = True

    def scale_adapter(self, state, strength):
        return {"color": strength * state["color"]}


def train(output: Path, limit: float, *, rounds=1, resume=False, policy=None, **evaluation) -> Result:
    """Train with a held-out reward that falls once the norm of the weights exceeds `limit`."""
    policy = policy or ScalableWeights()

    def quality(images, prompts):
        return [PROMPTS.index(prompt) - 20.0 * (policy.color.detach().norm().item() > limit) for prompt in prompts]

    config = configure(output, rounds, early_stopping=False, **evaluation)
    run = make_three_weights_run(config, policy=policy, held_out_rewards=[FunctionReward(quality, "quality")])
    return run_rounds(replace(run, load_snippet="load()"), resume=resume)


def read_color(result: Result) -> torch.Tensor:
    return load_file(result.lora_path / ADAPTER_FILE)["color"].clone()


@pytest.fixture(scope="module")
def full_color(tmp_path_factory) -> torch.Tensor:
    result = train(tmp_path_factory.mktemp("harmless"), math.inf)
    assert (result.verdict.kind, result.strength) == ("healthy", 1)
    return read_color(result)


def test_run_exports_the_highest_strength_without_harm(tmp_path, full_color):
    result = train(tmp_path, 0.7 * full_color.norm())
    assert (result.verdict.kind, result.strength) == ("healthy", 0.6)
    torch.testing.assert_close(read_color(result), 0.6 * full_color)
    assert "**Strength:** 1. These weights are already scaled to 0.6" in (result.lora_path / "README.md").read_text()
    assert raftdiff.rewrite_report(result.folder).verdict == result.verdict


def test_lower_strength_is_confirmed_on_fresh_seeds(tmp_path, full_color):
    result = train(tmp_path, 0.9 * full_color.norm(), max_final_seeds=2)
    trial = result.config.paths.final_part("held-out", 0.8)
    trial_seeds = {sample.seed for sample in open_evaluation_store(trial, 1.0).list_samples(1)}
    before, after = result.list_samples()
    assert len(trial_seeds) == len(after) == 16
    assert [sample.seed for sample in before] == [sample.seed for sample in after]
    assert trial_seeds.isdisjoint(sample.seed for sample in after)


@pytest.mark.parametrize(("limit", "kind"), [(0.7, "healthy"), (0.1, "over-optimized")])
def test_resuming_repeats_no_strength(tmp_path, full_color, limit, kind):
    first = train(tmp_path, limit * full_color.norm())
    color = read_color(first)
    policy = ScalableWeights()
    again = train(tmp_path, limit * full_color.norm(), resume=True, policy=policy)
    assert (again.verdict, again.verdict.kind) == (first.verdict, kind)
    assert torch.equal(read_color(again), color)
    assert policy.passes < len(PROMPTS)  # only the trial step


def test_full_strength_stays_if_every_strength_does_harm(tmp_path, full_color):
    result = train(tmp_path, 0.1 * full_color.norm())
    assert torch.equal(read_color(result), full_color)
    assert "tried: 0.8, 0.6 and 0.4" in result.verdict.message


def test_accepted_loss_lowers_no_strength(tmp_path, full_color):
    assert train(tmp_path, 0.7 * full_color.norm(), accepted_losses=["quality"]).strength == 1


def test_extension_keeps_a_recommended_lora_until_another_is_as_good(tmp_path, full_color):

    class HarmfulOnFreshSeeds(ThreeWeights):
        """Beyond its first round, it draws blank images, but only for the seeds of the final evaluation."""

        def _one(self, prompt, seed):
            sample = super()._one(prompt, seed)
            if seed in final_seeds and self.color.detach().norm() > 1.01 * full_color.norm():
                return replace(sample, image=torch.zeros_like(sample.image))
            return sample

    jobs = make_evaluation_jobs([Prompt(text=text) for text in PROMPTS], 7, seed=FRESH_SEED_OFFSET, sizes=[])
    final_seeds = {job.seed for job in jobs}
    first = train(tmp_path, math.inf)
    for rounds in (5, 5, 6):  # more than the recent checkpoints, then the same again, then one more
        extended = train(tmp_path, math.inf, rounds=rounds, resume=True, policy=HarmfulOnFreshSeeds())
        assert torch.equal(read_color(extended), full_color)
        assert extended.verdict.summary == first.verdict.summary
        assert "its samples are broken" in extended.verdict.message
        assert raftdiff.rewrite_report(extended.folder).verdict == extended.verdict

    improved = train(tmp_path, math.inf, rounds=7, resume=True)
    assert (improved.verdict.kind, improved.verdict.round) == ("healthy", 7)
    assert not torch.equal(read_color(improved), full_color)


def test_both_files_of_a_pipeline_have_the_lower_strength(tmp_path):
    pipeline = make_tiny_pipeline()
    norms = []

    def measure_norm() -> float:
        layers = [module for module in pipeline.unet.modules() if isinstance(module, LoraLayer)]
        norms.append(0.0 if layers[0].disable_adapters else next(layers[0].lora_B.parameters()).norm().item())
        return norms[-1]

    def gain(images, prompts):
        return [score + 1000.0 * (measure_norm() > 0) for score in redness(images, prompts)]

    def quality(images, prompts):
        return [PROMPTS.index(prompt) - 20.0 * (measure_norm() > 0.9 * max(norms)) for prompt in prompts]

    evaluation = {"held_out_rewards": [{"name": "quality"}], "verify_rewards": False}
    config = make_tiny_config(tmp_path, rounds=1, prompts={"source": PROMPTS}, evaluation=evaluation)
    result = run_rounds(raftdiff.build(config, pipeline=pipeline, rewards={"redness": gain, "quality": quality}))
    assert result.strength == 0.8
    base = make_tiny_pipeline()
    expected = scale_lora(base, read_lora(config.paths.round_lora(1), base), 0.8)
    for file in (result.lora_path, result.comfyui_path):
        torch.testing.assert_close(read_lora(file, base), expected, rtol=2e-3, atol=1e-6)
