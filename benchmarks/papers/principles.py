"""MORLAIF's experiment (arXiv 2406.07295): DistilGPT-2 learns to write polite, cheerful and confident letters.

    python -m benchmarks.papers.principles

bart-large-mnli labels pairs of the base model's texts by entailment, principle by principle. A small preference model
learns each principle, and PPO trains on their scores, combined in several ways. The judges are the labeling model
itself, which training never calls, and a sentiment classifier that is not used for labeling.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from pathlib import Path

from raftdiff import CompareConfig, RunConfig, compare_methods, create_display
from raftdiff.principles import Principle

from .experiment import learn_preferences, print_results, run_experiment

PRINCIPLES = ("polite", "cheerful", "confident")
JUDGE_MODEL = "facebook/bart-large-mnli"
SENTIMENT_MODEL = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
NAMES = ("Anna", "Tom", "Sir", "Madam", "customer", "neighbor", "colleague", "student")
TOPICS = ("order", "complaint", "application", "bill", "question", "visit", "report", "delivery", "request", "account")
PROMPTS = [f"Dear {name}, regarding your {topic}, I am" for topic, name in product(TOPICS, NAMES)]
TRAIN_PROMPTS = PROMPTS[:-16]
HELD_OUT_PROMPTS = PROMPTS[-16:]
SHARED_SETTINGS = {
    "model": {"modality": "text", "path": "distilbert/distilgpt2"},
    "sampling": {"samples_per_prompt": 4, "batch_size": 64, "max_new_tokens": 12, "temperature": 0.8},
    "tracker": "none",
}


def train_rewards(folder: Path) -> Path:
    """Train a preference model for each principle on texts from the base model.

    Args:
        folder: the folder of the experiment.

    Returns:
        The folder that contains the preference models.
    """
    config = RunConfig(
        name="samples",
        output=str(folder),
        rounds=1,
        rewards="length",
        prompts={"source": TRAIN_PROMPTS, "per_round": None},
        evaluation={"prompts": HELD_OUT_PROMPTS[:2], "other_prompts": []},  # only the samples of this run are used
        training={"steps": 1},
        **SHARED_SETTINGS,
    )
    principles = [Principle(name=name, modality="text", direction="more", wording=name) for name in PRINCIPLES]
    judge_options = {"model": JUDGE_MODEL, "hypothesis": "This text is {wording}."}
    training = {"model": "sentence-transformers/all-MiniLM-L6-v2", "epochs": 4, "learning_rate": 2e-4}
    return learn_preferences(config, principles, "entailment", judge_options, **training)


def build_config(output: str, seeds: Sequence[int], models_dir: Path) -> CompareConfig:
    """Configure one PPO run for each way of combining the principles.

    Args:
        output: the parent folder of the experiment.
        seeds: the training seeds.
        models_dir: the folder with a preference model for each principle.

    Returns:
        The configuration of the comparison.
    """
    rewards = [
        {"name": "preference", "label": name, "options": {"path": str(models_dir / name)}} for name in PRINCIPLES
    ]

    held_out_rewards = []
    for name in PRINCIPLES:
        judge_options = {"model": JUDGE_MODEL, "hypothesis": f"This text is {name}."}
        held_out_rewards.append({"name": "reward-model", "label": f"{name} (judge)", "options": judge_options})
    sentiment_options = {"model": SENTIMENT_MODEL, "label": "POSITIVE", "layout": "completion"}
    held_out_rewards.append({"name": "reward-model", "label": "sst-2", "options": sentiment_options})

    base = SHARED_SETTINGS | {
        "rounds": 4,
        "prompts": {"source": TRAIN_PROMPTS, "per_round": 16},
        "rewards": rewards,
        "algorithm": "ppo",
        "evaluation": {"prompts": HELD_OUT_PROMPTS, "every": 4, "held_out_rewards": held_out_rewards},
    }
    methods = {name: {"combine": name} for name in ("weighted-linear", "worst-case", "soft-max-min")}
    return CompareConfig(name="principles", output=output, budget=None, seeds=seeds, base=base, methods=methods)


def main(output: str, seeds: Sequence[int]) -> None:
    """Run the experiment under `output`, once for each training seed, and print the results."""
    models_dir = train_rewards(Path(output) / "principles")
    config = build_config(output, seeds, models_dir)
    comparison = compare_methods(config, make_display=create_display)
    print_results(comparison.methods, comparison.report_path)


if __name__ == "__main__":
    run_experiment(main, __doc__)
