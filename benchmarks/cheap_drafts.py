"""Whether guidance in an interval, or feature reuse, makes drafts rank better for their cost than fewer steps do.

    python -m benchmarks.cheap_drafts

On the toy model, with the seeds and finished images of `benchmarks.calibration`. Both methods are emulated by hooks
that replace outputs, and their cost is computed from the FLOPs that they would skip.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager

import numpy as np
import torch
from diffusers import UNet2DConditionModel
from torch.utils.flop_counter import FlopCounterMode

from raftdiff.assembly.build import build_policy, load_model
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.schema import PruningStage
from raftdiff.data.prompts import load_prompts
from raftdiff.functional.pruning import PreviewRewards, choose_calibration_stages
from raftdiff.reward_models.scoring import score_samples

from .calibration import SETTINGS, K, load_pool
from .common import configure_preset, parse_args, print_table

STEPS = 6
DEEP_BLOCKS = ("down_blocks.1", "mid_block", "up_blocks.0")
VARIANTS = {  # the unguided steps (arXiv 2404.07724), and those that reuse deep features (DeepCache, arXiv 2312.00858)
    "the first 3 guided": ({3, 4, 5}, set()),
    "steps 2 to 4 guided": ({0, 4, 5}, set()),
    "features reused in every other": (set(), {1, 3, 5}),
}


@contextmanager
def emulate(unet: UNet2DConditionModel, unguided: Collection[int], reusing: Collection[int]) -> Iterator[None]:
    """Context manager that changes these steps, counted from 0, in each pipeline call of `STEPS` steps."""
    step = 0
    features = None

    def reuse_features(module: torch.nn.Module, args: tuple, output: torch.Tensor) -> torch.Tensor | None:
        nonlocal features
        if step not in reusing:
            features = output
        return features

    def finish_step(module: torch.nn.Module, args: tuple, output: tuple[torch.Tensor]) -> None:
        nonlocal step
        if step in unguided:
            unconditional, conditional = output[0].chunk(2)
            unconditional.copy_(conditional)
        step = (step + 1) % STEPS

    with ExitStack() as stack:
        stack.enter_context(unet.get_submodule(DEEP_BLOCKS[-1]).register_forward_hook(reuse_features))
        stack.enter_context(unet.register_forward_hook(finish_step))
        yield


def format_gains(signal_PK: np.ndarray, reward_PK: np.ndarray) -> list[str]:
    """Format the gain that a signal keeps with one and with two survivors."""
    rewards = PreviewRewards(preview_PK={1: signal_PK.tolist()}, reward_PK=reward_PK.tolist(), steps=STEPS)
    estimates = [rewards.estimate([PruningStage(after=1, keep=keep)]) for keep in (1, 2)]
    return [f"{estimate.gain:.0%} ± {estimate.gain - estimate.low:.0%}" for estimate in estimates]


def main() -> None:
    options = parse_args(__doc__ or "", groups=32)
    settings = SETTINGS["shapes"] | {"sampling.samples_per_prompt": K}
    config = configure_preset("demo", options.output, "calibration-shapes", settings)
    stages = choose_calibration_stages(config.sampling)
    *signal_SPK, reward_PK = np.concatenate(load_pool("shapes", config, stages, options.groups)).swapaxes(0, 1)
    rows = []
    for stage, signal_PK in zip(stages, signal_SPK, strict=True):
        rows.append([stage.signal, str(2 * stage.after), *format_gains(signal_PK, reward_PK)])

    policy = build_policy(config, load_model(config.model))
    policy.sampler.num_inference_steps = STEPS
    rewards = [build_reward(reward) for reward in config.rewards]
    prompts = load_prompts(config.prompts.source)[: options.groups]
    with FlopCounterMode(display=False) as counter:
        policy.sample(prompts[:1], [0])
    flops = {name: sum(counts.values()) for name, counts in counter.get_flop_counts().items()}
    root = type(policy.denoiser).__name__
    deep_fraction = sum(flops[f"{root}.{name}"] for name in DEEP_BLOCKS) / flops[root]

    for name, (unguided, reusing) in VARIANTS.items():
        draft_PK = []
        for group, prompt in enumerate(prompts):
            with emulate(policy.denoiser, unguided, reusing):
                drafts = policy.sample([prompt] * K, range(group * K, (group + 1) * K))
            draft_PK.append([scored.reward for scored in score_samples(drafts, rewards)])
        passes = 2 * STEPS - len(unguided) - 2 * deep_fraction * len(reusing)
        rows.append([f"drafts of {STEPS} steps, {name}", f"{passes:.1f}", *format_gains(np.array(draft_PK), reward_PK)])
    print_table("Gain kept", ["signal", "passes per seed", "one survivor", "two survivors"], rows)


if __name__ == "__main__":
    main()
