"""How much of the gain of the best of 16 the schedule of `sampling.pruning: auto` keeps on seeds that it has not seen.

    python -m benchmarks.calibration --models shapes photos

- shapes: the built-in toy model in 30 steps at guidance 3, with the demo's prompts and rewards;
- photos: google/ddpm-cifar10-32 in 24 steps, with SigLIP. It ignores prompts, so each group of 16 seeds is scored for
  ten captions. These share their images, so they vary less than ten prompts of a text-to-image model would.

Each trial splits the groups of seeds in half at random, calibrates on 16 prompts of one half, and measures on all of
the other. The trials share one pool, so their mean is less certain than their number suggests.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from raftdiff.assembly.build import build_policy, load_model
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.schema import PruningStage, RunConfig
from raftdiff.core.policy import Sampler
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.prompts import load_prompts
from raftdiff.functional.pruning import (
    MAX_CALIBRATION_PROMPTS,
    MIN_RETAINED_GAIN,
    PreviewRewards,
    choose_calibration_stages,
    estimate_image_cost,
)
from raftdiff.reward_models.scoring import score_samples
from raftdiff.storage.files import write_file

from .common import configure_preset, parse_args, print_table

K = 16
CLASSES = ("plane", "car", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck")
SETTINGS = {
    "shapes": {"model.dtype": "fp32", "sampling.num_inference_steps": 30, "sampling.guidance_scale": 3.0},
    "photos": {
        "model": {"path": "google/ddpm-cifar10-32", "scheduler": "DPMSolverMultistepScheduler", "dtype": "fp32"},
        "adapter": {},
        "rewards": [{"name": "clip", "options": {"model": "google/siglip-base-patch16-224"}}],
        "sampling": {"num_inference_steps": 24, "guidance_scale": 1.0},
    },
}


def main() -> None:
    options = parse_args(__doc__ or "", models=list(SETTINGS), groups=32, trials=40)
    for model in options.models:
        settings = SETTINGS[model] | {"sampling.samples_per_prompt": K}
        config = configure_preset("demo", options.output, f"calibration-{model}", settings)
        pool = load_pool(model, config, choose_calibration_stages(config.sampling), options.groups)
        print_fixed_schedules(model, config, pool)
        print_trials(model, config, pool, options.trials)


def print_fixed_schedules(model: str, config: RunConfig, pool: np.ndarray) -> None:
    """Print what each signal keeps on the whole pool, and a fixed schedule of two late previews."""
    rewards = collect_rewards(config, np.concatenate(pool))
    stages = choose_calibration_stages(config.sampling)
    schedules = [[stage.model_copy(update={"keep": 2})] for stage in stages]
    schedules.append([PruningStage(after=stages[-2].after, keep=4), PruningStage(after=stages[-1].after, keep=1)])
    estimates = [rewards.estimate(schedule) for schedule in schedules]
    rows = [[estimate.schedule, f"{estimate.gain:.0%}", f"{estimate.passes:.0%}"] for estimate in estimates]
    print_table(f"\n{model}, fixed schedules", ["keep", "gain kept", "passes"], rows)


def print_trials(model: str, config: RunConfig, pool: np.ndarray, num_trials: int) -> None:
    """Print what calibration chooses, and what that keeps on other seeds."""
    estimates = []
    for trial in range(num_trials):
        rng = np.random.default_rng(trial)
        seen, unseen = np.array_split(rng.permutation(pool), 2)
        calibration_PSK = rng.permutation(np.concatenate(seen))[:MAX_CALIBRATION_PROMPTS]
        schedule = collect_rewards(config, calibration_PSK).propose()
        estimates.append(collect_rewards(config, np.concatenate(unseen)).estimate(schedule))

    groups = {"mean": estimates}
    for name, _ in Counter(estimate.schedule for estimate in estimates).most_common():
        groups[name or "all"] = [estimate for estimate in estimates if estimate.schedule == name]
    rows = []
    for name, group in groups.items():
        gain = np.mean([estimate.gain for estimate in group])
        passes = np.mean([estimate.passes for estimate in group])
        num_failed = sum(estimate.gain < MIN_RETAINED_GAIN for estimate in group)
        rows.append([name, str(len(group)), f"{gain:.0%}", f"{passes:.0%}", str(num_failed)])
    header = ["keep", "trials", "gain kept", "passes", f"trials below {MIN_RETAINED_GAIN:.0%}"]
    print_table(f"\n{model}, calibrated, on other seeds", header, rows)


def collect_rewards(config: RunConfig, reward_PSK: np.ndarray) -> PreviewRewards:
    settings = config.sampling
    stages = choose_calibration_stages(settings)
    rewards = PreviewRewards.from_stages(stages, reward_PSK.swapaxes(0, 1).tolist(), steps=settings.num_inference_steps)
    return replace(rewards, image_cost=estimate_image_cost(len(config.rewards), settings.guidance_scale or 1.0))


def load_pool(model: str, config: RunConfig, stages: Sequence[PruningStage], num_groups: int) -> np.ndarray:
    """Return the rewards [groups, captions, stages + 1, K], those of finished images last. Groups are saved."""
    paths = [config.folder / f"group-{group:03d}.json" for group in range(num_groups)]
    missing = [group for group, path in enumerate(paths) if not path.exists()]
    if missing:
        sampler = build_policy(config, load_model(config.model))
        rewards = [build_reward(reward) for reward in config.rewards]
    for group in missing:
        if model == "photos":
            captions = [Prompt(text=f"a photo of a {name}") for name in CLASSES]
        else:
            captions = [load_prompts(config.prompts.source)[group]]
        images_by_stage = generate_group(sampler, captions[0], range(group * K, (group + 1) * K), stages)
        reward_CSK = []
        for caption in captions:
            reward_SK = []
            for images in images_by_stage:
                captioned = [replace(image, prompt=caption) for image in images]
                reward_SK.append([scored.reward for scored in score_samples(captioned, rewards)])
            reward_CSK.append(reward_SK)
        write_file(paths[group], json.dumps(reward_CSK).encode())
    return np.array([json.loads(path.read_text(encoding="utf-8")) for path in paths])


def generate_group(
    sampler: Sampler, prompt: Prompt, seeds: Sequence[int], stages: Sequence[PruningStage]
) -> list[Sequence[Sample]]:
    """Return the drafts or previews of each stage, then the finished images."""
    images_by_stage = []

    def record(images: Sequence[Sample]) -> list[float]:
        images_by_stage.append(images)
        return [0.0] * len(images)

    record(sampler.sample_best([prompt] * len(seeds), seeds, pruning=stages, rank=record))
    return images_by_stage


if __name__ == "__main__":
    main()
