"""Principle files with mutated fields and bytes."""

from __future__ import annotations

import json
import random
from pathlib import Path

from raftdiff.core.types import Prompt, Sample
from raftdiff.principles import load_principles
from raftdiff.reward_models.judges.judge import build_pair_question

from .harness import Attempt, WrongResultError, mutate_bytes, mutate_tree

PLAIN = {"name": "tone", "modality": "text", "direction": "more", "wording": "a kind tone"}


def prepare(folder: Path) -> Attempt:
    """A judge's question by each principle that is taken."""
    a, b = (Sample(id=id, prompt=Prompt(text="How are you?"), seed=0, text="Fine.") for id in "ab")

    def attempt(rng: random.Random, work: Path) -> None:
        file = work / "tone.yaml"
        text = "".join(f"{name}: {value}\n" for name, value in PLAIN.items()).encode()
        if rng.random() < 0.5:
            file.write_bytes(mutate_bytes(rng, text))
        else:
            file.write_text(json.dumps(mutate_tree(rng, PLAIN), ensure_ascii=rng.random() < 0.5), "utf-8", "replace")
        (principle,) = load_principles([str(file)])
        if principle.wording not in build_pair_question(a, b, principle).content[-1]:
            raise WrongResultError(f"the question does not have the wording {principle.wording!r}")

    return attempt
