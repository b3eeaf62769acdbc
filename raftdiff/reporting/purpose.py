"""Say in plain words what a LoRA was trained to do."""

from __future__ import annotations

from collections.abc import Mapping

from raftdiff.config.schema import PREFERENCE_REWARD, RewardConfig, RunConfig
from raftdiff.verdict.wording import join_names

STATISTIC_WORDS = {  # for a positive and a negative weight
    "brightness": ("brighter", "darker"),
    "sharpness": ("sharper", "softer"),
    "saturation": ("more colorful", "paler"),
}


def describe_purpose(config: RunConfig, meanings: Mapping[str, str]) -> str:
    """Return a sentence on the goal of a run. `meanings` are those of `Evaluation.meanings`."""
    outputs = f"{config.model.modality}s"
    if config.has_only_example_images:
        return "It was trained to make images like its examples."
    if config.data and config.data.path and not config.vote_reward:
        return f"It was trained to make {outputs} like the good ones in its training data."
    goals = [_describe_goal(reward, meanings, outputs) for reward in config.rewards if reward.weight]
    return f"It was trained so that the model {join_names(list(dict.fromkeys(goals)))}." if goals else ""


def _describe_goal(reward: RewardConfig, meanings: Mapping[str, str], outputs: str) -> str:
    name = reward.reported_name
    is_penalty = reward.weight < 0
    if reward.name == "image-stats" and (words := STATISTIC_WORDS.get(str(reward.options.get("metric")))):
        return f"makes {words[is_penalty]} {outputs}"
    if name in meanings and not is_penalty:
        return f"{meanings[name]} better"
    if reward.name == PREFERENCE_REWARD and reward.uses_run_votes:
        return f"makes {outputs} like those that won the votes"
    return f"scores {'lower' if is_penalty else 'higher'} in {name}"
