"""Tasks of the toy language model for claims, and measurements of its texts.

Runs are evaluated on prompts that no setting was chosen on: neither the demo's settings nor those of PPO.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import torch

from raftdiff.assembly.build import build_policy, load_model
from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.loading import load_config, load_preset
from raftdiff.config.schema import RewardConfig, RunConfig
from raftdiff.core.types import Interval, Sample
from raftdiff.data.prompts import load_prompts
from raftdiff.functional.intervals import paired_interval
from raftdiff.reporting.result import Result
from raftdiff.reward_models.scoring import score_samples
from raftdiff.shapes.texts import extract_french, parse_french
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.storage.samples import SampleStore

from .claim import Task

PRESET = "demo-text"
SEEN = "shapes-text:translation/64/2"  # the settings of PPO were chosen on these
REVIEWS = "shapes-text:continuation/256/1"
UNSEEN_REVIEWS = "shapes-text:continuation/96/7"


def unseen_prompts() -> list[str]:
    """The demo's held-out prompts without those that a setting of PPO was chosen on."""
    seen = {prompt.text for prompt in load_prompts(SEEN)}
    return [p.text for p in load_prompts(load_preset(PRESET).evaluation.prompts or "") if p.text not in seen]


TRANSLATIONS = Task(
    preset=PRESET,
    prefix="text-",
    settings={"seed": 1, "evaluation.every": 100, "evaluation.prompts": unseen_prompts()},
    metrics=("reward", "translation-strict", "diversity"),
)
CONTINUATIONS = Task(  # of reviews, rewarded for positive sentiment
    preset=PRESET,
    prefix="text-",
    settings={
        "seed": 1,
        "rounds": 2,
        "prompts.source": REVIEWS,
        "rewards": [{"name": "sentiment"}],
        "evaluation.held_out_rewards": [{"name": "repetition"}],
        "evaluation.prompts": UNSEEN_REVIEWS,
        "evaluation.every": 100,
    },
    metrics=("reward", "diversity"),
)


def load_base_policy(config: RunConfig) -> Any:
    """The model before the run `config`."""
    return build_policy(config, load_model(config.model), value_head=build_algorithm(config).value_head)


def load_trained_policy(result: Result) -> Any:
    """The model at the end of a run."""
    policy = load_base_policy(load_config(result.folder / "config.yaml"))
    checkpoint = CheckpointManager(result.folder / "checkpoints").load(result.reports[-1].round)
    policy.load_adapter(checkpoint.tensors("adapter"))
    return policy


def read_held_out_texts(result: Result, round: int | None = None) -> list[Sample]:
    """The texts of an evaluation, the last one by default, in the order of prompt, then seed."""
    store = SampleStore(result.folder / "evaluation" / "guidance-1")
    return store.read_samples(result.reports[-1].round if round is None else round)


def log_ratios(result: Result, round: int | None = None) -> np.ndarray:
    """log p - log p_base of the texts of an evaluation, in nats, [N]. Their mean estimates KL(p || p_base)."""
    samples = read_held_out_texts(result, round)
    own_N = np.array([float(s.completion.log_prob_T.double().sum()) for s in samples if s.completion is not None])
    return own_N + negative_log_likelihoods(load_base_policy(load_config(result.folder / "config.yaml")), samples)


def estimate_kl(result: Result) -> Interval:
    """KL(p || p_base) of a text in nats, with its interval over prompts."""
    return paired_interval(log_ratios(result), [sample.prompt.id for sample in read_held_out_texts(result)])


def kl_difference(left: Result, right: Result) -> Interval:
    """Left minus right, paired by prompt and seed."""
    prompts = [sample.prompt.id for sample in read_held_out_texts(left)]
    return paired_interval(log_ratios(left) - log_ratios(right), prompts)


@torch.no_grad()
def negative_log_likelihoods(policy: Any, samples: list[Sample]) -> np.ndarray:
    """-log p of each text at temperature 1, in nats, [N]."""
    generator = torch.Generator()
    batches = [samples[start : start + 128] for start in range(0, len(samples), 128)]
    return (
        torch.cat([policy.per_sample_loss(batch, policy.draw_noise(batch, generator)).cpu() for batch in batches])
        .double()
        .numpy()
    )


def correct_translation(prompt: str) -> str:
    return str(parse_french(extract_french(prompt) or ""))


def write_correct_translations(output: str) -> Path:
    """Write the training prompts that are not held out with their correct translations."""
    path = Path(output) / "right-answers.jsonl"
    path.parent.mkdir(parents=True, exist_ok=True)
    held_out = unseen_prompts()
    prompts = [prompt.text for prompt in load_prompts(load_preset(PRESET).prompts.source)]
    answers = {prompt: correct_translation(prompt) for prompt in prompts if prompt not in held_out}
    lines = [json.dumps({"prompt": prompt, "completion": answer}) for prompt, answer in answers.items()]
    path.write_text("\n".join(lines), encoding="utf-8")
    return path


def perplexity(policy: Any) -> float:
    """Perplexity per token of the correct translations of the held-out prompts."""
    prompts = load_prompts(unseen_prompts())
    answers = policy.output_encoder.encode(prompts, [correct_translation(prompt.text) for prompt in prompts])
    tokens = sum(len(answer.completion.tokens_T) for answer in answers)
    return float(np.exp(negative_log_likelihoods(policy, answers).sum() / tokens))


def score_exact_translations(policy: Any, n: int) -> np.ndarray:
    """Whether each of n translations of each held-out prompt is strictly right, 0 or 1, [P, n]."""
    prompts = load_prompts(unseen_prompts())
    samples = policy.sample([prompt for prompt in prompts for _ in range(n)], [*range(len(prompts) * n)])
    reward = RewardConfig(name="shapes-translation", options={"strict": True})
    scored = score_samples(samples, [build_reward(reward)], combine="sum")
    return np.array([s.reward or 0.0 for s in scored]).reshape(-1, n)  # an invalid one has no reward: not right
