"""The held-out reward that checks by default whether images still follow their prompts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch

from raftdiff.config.schema import PROMPT_CHECK, ModelConfig, RewardConfig, RunConfig
from raftdiff.core.errors import RaftdiffError
from raftdiff.core.reward import FOLLOWS_PROMPTS, PromptRequirement, Reward, WeightedReward
from raftdiff.core.types import Prompt
from raftdiff.reporting.usage import is_hub_id
from raftdiff.runtime.processes.distributed import all_gather
from raftdiff.stages.context import Display

from .prompts import InspectFn, inspect_pipeline
from .rewards import build_reward

# The second is for runs that train on the first.
PROMPT_CHECK_MODELS = ("google/siglip-base-patch16-224", "openai/clip-vit-base-patch32")
PROMPT_CHECK_BYTES = 4 * 10**9  # the room that it needs on a GPU: it stays there, and must not crowd a small one


class PromptCheck(NamedTuple):
    """The result of `load_prompt_check`."""

    rewards: list[WeightedReward]
    """The held-out reward to add, if any."""
    has_failed: bool = False
    """Whether one is needed, and could not be loaded."""


def load_prompt_check(
    config: RunConfig,
    prompts: Sequence[Prompt],
    pipeline: object,
    trained: Sequence[WeightedReward],
    held_out: Sequence[WeightedReward],
    display: Display,
    device: torch.device,
) -> PromptCheck:
    """Load a prompt check for a text-to-image model, unless a held-out reward is one. All processes must call this.

    Args:
        config: the settings of the run or the evaluation.
        prompts: the evaluation prompts.
        pipeline: the pipeline, if the user has loaded it.
        trained: the rewards of `config.rewards`.
        held_out: the held-out rewards that the user has chosen.
        display: told why the check could not be loaded.
        device: that of the model, which must be loaded. The check runs there if there is room, and else on the CPU.
    """
    from raftdiff.runtime.devices.memory import has_room

    has_own_check = any(weighted.weight > 0 and reads_prompts(weighted.reward) for weighted in held_out)
    is_name_taken = any(weighted.reward.name == PROMPT_CHECK for weighted in (*trained, *held_out))
    if has_own_check or is_name_taken:
        return PromptCheck([])
    check = choose_prompt_check(config, prompts, pipeline)
    if check is None:
        return PromptCheck([])

    rewards = []
    errors = {}
    try:
        rewards.append(build_reward(check, device=str(device) if has_room(device, PROMPT_CHECK_BYTES) else "cpu"))
    except RaftdiffError as error:
        errors[PROMPT_CHECK] = str(error)
    if errors := all_gather(errors):
        display.log(f"the prompt check is skipped, because its model is missing: {errors[PROMPT_CHECK]}")
        return PromptCheck([], has_failed=True)
    reward = rewards[0].reward
    if not all(reward.can_read(prompts)):  # its scores of those would be noise, and could pass for a gain or for harm
        reward.requirement = PromptRequirement(description="a prompt that it can read", check=reward.can_read)
    return PromptCheck(rewards)


def choose_prompt_check(
    config: RunConfig, prompts: Sequence[Prompt], pipeline: object, *, inspect: InspectFn = inspect_pipeline
) -> RewardConfig | None:
    """Return the reward that checks the prompts if no held-out reward does, without loading it.

    Returns:
        None if the model is not text-to-image, or if the run trains on all candidates, so that evaluations have them.
    """
    model = config.model
    if model.modality != "image" or any(prompt.input_images for prompt in prompts):
        return None
    signature = inspect(model, pipeline)
    if signature is None or signature.conditioning != "text":
        return None
    used = {(reward.name, reward.options.get("model")) for reward in config.rewards if reward.weight}
    candidates = _list_candidates(model, prompts, pipeline)
    unused = [check for check in candidates if (check.name, check.options.get("model")) not in used]
    # Training also exploits a CLIP through other rewards, such as `zero-shot`.
    used_models = {name for _, name in used if name}
    return min(unused, key=lambda check: check.options.get("model") in used_models, default=None)


def reads_prompts(reward: Reward | type[Reward]) -> bool:
    """Return whether a reward compares images with their prompts. PickScore and HPS are fine-tuned CLIPs."""
    from raftdiff.reward_models.clip import ClipReward

    reward_class = reward if isinstance(reward, type) else type(reward)
    return reward.meaning == FOLLOWS_PROMPTS or issubclass(reward_class, ClipReward)


def _list_candidates(model: ModelConfig, prompts: Sequence[Prompt], pipeline: object) -> list[RewardConfig]:
    """List the rewards that can check a model, the best first."""
    from raftdiff.shapes.captions import parse_caption, try_parse

    def clip(name: str) -> RewardConfig:
        return RewardConfig(name="clip", label=PROMPT_CHECK, options={"model": name})

    # A copy of the toy model has any folder, but understands only the grammar of its captions.
    if not is_hub_id(model.path) and all(try_parse(parse_caption, prompt.text) for prompt in prompts):
        return [RewardConfig(name="shapes-oracle", label=PROMPT_CHECK), clip("shapes")]
    if model.path == "shapes" and pipeline is None:
        return [clip("shapes")]
    return [clip(name) for name in PROMPT_CHECK_MODELS]
