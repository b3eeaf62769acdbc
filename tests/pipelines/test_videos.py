"""Text-to-video pipelines go through the same policy: sampled, scored by frames, trained and exported."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image

from raftdiff.algorithms.reward_gradient import RewardGradient
from raftdiff.assembly.best_of_n import best_of
from raftdiff.assembly.build import build
from raftdiff.cli.sample import write_images
from raftdiff.config.schema import AdapterConfig
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.reward import split_frames
from raftdiff.core.types import Prompt, Sample
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.introspection import check_pipeline
from raftdiff.pipelines.diffusion.loading.scheduler import build_scheduler
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.reward_models.function import FunctionReward
from raftdiff.reward_models.outputs import get_pixels
from raftdiff.storage.samples import SampleStore
from support import tiny_models
from support.families import assert_learns
from support.families.video import VIDEO_CALL, VIDEO_FAMILIES, make_video_pipeline
from support.rounding import assert_different, assert_same, estimate_tolerance, list_modules
from support.tiny_runs import make_tiny_config, redness

PROMPTS = [Prompt(text="a red circle"), Prompt(text="a blue square")]
SEEDS = [11, 12]
LATENTS = {"wan": (16, 3, 4, 4), "ltx": (192, 8), "cogvideox": (3, 4, 4, 4)}
GUIDED = {"num_inference_steps": 2, "guidance_scale": 1.0}

families = pytest.mark.parametrize("family", VIDEO_FAMILIES)


def make_video_policy(family: str, pipeline: Any = None, **settings: Any) -> DiffusionPolicy:
    pipeline = pipeline or make_video_pipeline(family)
    return DiffusionPolicy(
        pipeline, AdapterConfig(rank=2, targets="attention"), call_kwargs=VIDEO_CALL, **GUIDED | settings
    )


def generate_reference_videos(pipeline: Any) -> torch.Tensor:
    """Generate the videos with the pipeline alone, in [0, 1], [B, F, 3, H, W]."""
    generators = [torch.Generator().manual_seed(seed) for seed in SEEDS]
    texts = [prompt.text for prompt in PROMPTS]
    return pipeline(prompt=texts, generator=generators, output_type="pt", **VIDEO_CALL | GUIDED).frames


@pytest.mark.integration
@families
def test_video_matches_pipeline_and_trains(family):
    policy = make_video_policy(family)
    expected = generate_reference_videos(make_video_pipeline(family))
    samples = policy.sample(PROMPTS, SEEDS)
    for sample, video in zip(samples, expected, strict=True):
        assert sample.image.shape == (9, 3, 32, 32) and sample.size == (32, 32) and sample.invalid_reason is None
        assert (sample.image / 255 - video).abs().max() <= 1 / 255
        assert sample.latents.shape == LATENTS[family]
    assert_learns(policy, samples, policy.draw_noise(samples, torch.Generator().manual_seed(0)))


@families
def test_replay_matches_pipeline_prediction(family):
    policy, stock = make_video_policy(family), make_video_pipeline(family)
    with tiny_models.record_steps(stock) as seen:
        generate_reference_videos(stock)
    assert len(seen) == 2
    for model_output, t, x_t in seen:
        predicted = policy.predictor.predict(x_t, t.expand(2), PROMPTS)
        torch.testing.assert_close(predicted, model_output, atol=1e-5, rtol=1e-5)


@families
def test_trajectory_replay_reproduces_log_probs(family):
    pipeline = make_video_pipeline(family)
    if family == "wan":
        with pytest.raises(ConfigError, match="set model.scheduler to FlowMatchEulerDiscreteScheduler"):
            make_video_policy(family, pipeline).sampler.check_trajectories()
        pipeline = make_video_pipeline(family)
        pipeline.scheduler = build_scheduler("FlowMatchEulerDiscreteScheduler", pipeline)
        assert pipeline.scheduler.config.shift == 3.0
    policy = make_video_policy(family, pipeline)
    policy.sampler.check_trajectories()
    samples = policy.sample(PROMPTS, SEEDS, noise_level=0.7)
    with torch.no_grad():
        log_prob_B = policy.log_prob(samples, [0, 0]).squeeze(1)
    recorded_B = torch.stack([sample.trajectory.log_prob_T[0] for sample in samples])
    torch.testing.assert_close(log_prob_B, recorded_B, atol=1e-4, rtol=0)


@pytest.mark.parametrize(("family", "algorithm"), [("wan", "raft"), ("ltx", "dpo"), ("cogvideox", "policy-gradient")])
@pytest.mark.slow
def test_exported_lora_reproduces_videos(tmp_path, family, algorithm):
    pipeline = make_video_pipeline(family)
    config = make_tiny_config(
        tmp_path,
        algorithm={"name": algorithm},
        model={"height": 32, "width": 32, "call_kwargs": {"num_frames": 9}},
        rewards=[{"name": "redness", "frames": "last"}],
        training={"steps": 1, "learning_rate": 0.1},
        evaluation={"every": 2},
    )
    run = build(config, pipeline=pipeline, rewards={"redness": FunctionReward(redness, "redness")})
    run_rounds(run)
    assert len(SampleStore(config.folder).read_samples(1)) == 8
    page = (config.folder / "report.html").read_text(encoding="utf-8")
    assert page.count("data:image/png;base64,") >= 8

    expected, elsewhere = generate_reference_videos(pipeline), make_video_pipeline(family)
    plain = generate_reference_videos(elsewhere)
    exec(run.load_snippet, {"pipe": elsewhere})
    rounding = estimate_tolerance(*list_modules(pipeline), steps=2)
    assert_same(generate_reference_videos(elsewhere), expected, rounding)
    assert_different(plain, expected, rounding)


def make_video_sample(*grays: int) -> Sample:
    frames = torch.stack([torch.full((3, 8, 8), gray, dtype=torch.uint8) for gray in grays])
    return Sample(id="one", prompt=PROMPTS[0], seed=1, image=frames)


def test_rewards_get_requested_frames():
    def grays(frames: Any) -> list[int]:
        return [int(one.image[0, 0, 0]) for one in split_frames(make_video_sample(0, 10, 20, 30, 40), frames)]

    assert [grays(one) for one in ("first", "middle", "last")] == [[0], [20], [40]]
    assert grays(3) == [0, 20, 40] and grays(2) == [0, 40] and grays(9) == [0, 10, 20, 30, 40] and grays(1) == [0]
    with pytest.raises(DataError, match="is a video"):
        get_pixels(make_video_sample(0, 1))


def test_videos_are_written_as_animations(tmp_path):
    grid = write_images(
        tmp_path, [make_video_sample(0, 80, 160, 240), make_video_sample(9, 9, 9, 9)], [{}, {}], columns=2
    )
    with Image.open(tmp_path / "00000.webp") as animation:
        assert animation.n_frames == 4
        grays = []
        for i in range(4):
            animation.seek(i)
            grays.append(int(np.asarray(animation.convert("L")).mean()))
    assert grays == pytest.approx([0, 80, 160, 240], abs=4)
    with Image.open(grid) as image:
        assert image.width >= 2 * 4 * 8


@pytest.mark.integration
def test_unsupported_settings_are_rejected(tmp_path):
    pipeline = make_video_pipeline("ltx")
    rewards = {"redness": FunctionReward(redness, "redness")}
    Image.new("RGB", (32, 32)).save(tmp_path / "a.png")
    (tmp_path / "a.txt").write_text("a red circle")
    model = {"height": 32, "width": 32, "call_kwargs": {"num_frames": 9}}
    with pytest.raises(ConfigError, match=r"data.path: LTXPipeline generates videos, and your own data has images"):
        run_rounds(
            build(
                make_tiny_config(tmp_path, model=model, data={"path": str(tmp_path)}),
                pipeline=pipeline,
                rewards=rewards,
            )
        )
    with pytest.raises(ConfigError, match="LTXPipeline generates videos, and rewards have gradients of images only"):
        make_video_policy("ltx").check_run(RewardGradient(last_steps=1))
    with pytest.raises(ConfigError, match="LTXPipeline generates videos, and this returns images"):
        best_of(pipeline, rewards["redness"], n=2, batch_size=1)
    two = make_video_pipeline("wan")
    two.register_modules(transformer_2=two.transformer)
    with pytest.raises(ConfigError, match="two denoisers"):
        check_pipeline(two)
