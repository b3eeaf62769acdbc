"""MORLAIF's experiment (arXiv 2406.07295): DistilGPT-2 learns to write polite, cheerful and confident letters.

    python examples/principles.py

bart-large-mnli labels pairs of the base model's texts by entailment, principle by principle. A small preference model
learns each principle, and PPO trains on their scores, combined in several ways. The judges are the labeling model
itself, which training never calls, and a sentiment classifier that has no part in the labels.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from itertools import product
from pathlib import Path

from raftdiff.cli.main import run_command, run_script
from raftdiff.runtime.terminal import Console
from raftdiff.workflows.compare import CompareConfig, run_comparison

PRINCIPLES = ("polite", "cheerful", "confident")
JUDGE = "facebook/bart-large-mnli"
NAMES = ("Anna", "Tom", "Sir", "Madam", "customer", "neighbor", "colleague", "student")
TOPICS = ("order", "complaint", "application", "bill", "question", "visit", "report", "delivery", "request", "account")
OPENINGS = [f"Dear {name}, regarding your {topic}, I am" for topic, name in product(TOPICS, NAMES)]
SHARED = {
    "model": {"modality": "text", "path": "distilbert/distilgpt2"},
    "adapter": {"rank": 16, "targets": "attention"},
    "sampling": {"samples_per_prompt": 4, "batch_size": 64, "max_new_tokens": 12, "temperature": 0.8},
    "tracker": "none",
}
TRAIN, HELD_OUT = OPENINGS[:-16], OPENINGS[-16:]


def preference_models(folder: Path, console: Console) -> Path:
    """Sample texts, label them and train the preference models, as far as that is not done. Returns their folder."""
    run, principles = folder / "samples", folder / "principles"
    principles.mkdir(parents=True, exist_ok=True)
    for name in PRINCIPLES:
        principle = {"name": name, "modality": "text", "direction": "more", "wording": name}
        (principles / f"{name}.yaml").write_text(json.dumps(principle))
    if not (run / "lora").exists():  # only its samples are of use: those of its first round are the base model's
        settings = SHARED | {"name": run.name, "output": str(folder), "rounds": 1, "rewards": "length"}
        settings |= {"prompts": {"source": TRAIN, "per_round": None}, "evaluation": {"prompts": HELD_OUT[:2]}}
        (folder / "samples.yaml").write_text(json.dumps(settings | {"training": {"steps": 1}}))
        begun = (run / "config.yaml").exists()
        run_command(["resume", run] if begun else ["train", folder / "samples.yaml"], console)
    if not all((run / "preference" / name).exists() for name in PRINCIPLES):
        judge = [
            "--judge",
            "entailment",
            "--option",
            f"model={JUDGE}",
            "--option",
            "hypothesis=This text is {wording}.",
        ]
        run_command(["feedback", run, "--principles", principles, *judge, "--pairs-per-prompt", 6], console)
        small = ["--model", "sentence-transformers/all-MiniLM-L6-v2", "--epochs", 4, "--learning-rate", 2e-4]
        run_command(["preference", "train", run, *small], console)
    return run / "preference"


def settings(output: str, seeds: Sequence[int], models: Path) -> CompareConfig:
    def judge(name: str) -> dict[str, object]:
        options = {"model": JUDGE, "hypothesis": f"This text is {name}."}
        return {"name": "reward-model", "label": f"{name} (judge)", "options": options}

    sentiment = {"model": "distilbert/distilbert-base-uncased-finetuned-sst-2-english", "label": "POSITIVE"}
    base = SHARED | {
        "rounds": 4,
        "prompts": {"source": TRAIN, "per_round": 16},
        "rewards": [{"name": "preference", "label": n, "options": {"path": str(models / n)}} for n in PRINCIPLES],
        "algorithm": {"name": "ppo", "options": {"scale_rewards": True}},
        "training": {"learning_rate": 1e-3, "batch_size": 8},
        "evaluation": {
            "prompts": HELD_OUT,
            "every": 4,
            "held_out_rewards": [
                *map(judge, PRINCIPLES),
                {"name": "reward-model", "label": "sst-2", "options": sentiment | {"layout": "completion"}},
            ],
        },
    }
    methods = {way: {"combine": way} for way in ("weighted-linear", "worst-case", "soft-max-min")}
    return CompareConfig(name="principles", output=output, budget=None, seeds=seeds, base=base, methods=methods)


def main(args: argparse.Namespace, console: Console) -> None:
    config = settings(args.output, args.seeds, preference_models(Path(args.output) / "principles", console))
    run_comparison(config, console)


if __name__ == "__main__":
    run_script(main, __doc__)
