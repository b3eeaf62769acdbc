"""Count the classes of samples, and estimate their shares with 95% intervals."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from raftdiff.core.class_reward import NO_CLASS, ClassReward
from raftdiff.core.types import ClassCounts, Interval, Prompt

from .intervals import MIN_COUNT, proportion_interval


def count_classes(reward: ClassReward, prompts: Sequence[Prompt], class_N: torch.Tensor) -> ClassCounts:
    """Count the samples of each prompt and class, given the prompt and the class index of each sample."""
    by_prompt: dict[str, list[int]] = {}
    left_out: dict[str, list[int]] = {}
    applies = reward.requirement.check(prompts) if reward.requirement else [True] * len(prompts)
    for prompt, index, is_counted in zip(prompts, class_N.tolist(), applies, strict=True):
        if index != NO_CLASS:
            (by_prompt if is_counted else left_out).setdefault(prompt.text, [0] * len(reward.classes))[index] += 1
    return ClassCounts(
        classes=tuple(reward.classes),
        targets=tuple(reward.targets),
        by_prompt={text: tuple(counts) for text, counts in by_prompt.items()},
        left_out={text: tuple(counts) for text, counts in left_out.items()},
    )


def compute_shares(counts: ClassCounts, prompt: str | None = None) -> list[Interval]:
    """Compute the share of each class with its 95% interval, over all prompts or for one.

    The samples of a prompt count together, so the interval also holds for other prompts of the same kind. Fewer than
    `MIN_COUNT` prompts cannot show that, and the interval is then over the samples, for these prompts alone.

    >>> counts = ClassCounts(classes=("a woman", "a man"), by_prompt={"a nurse": (7, 1), "a pilot": (0, 8)})
    >>> [(share.mean, share.count) for share in compute_shares(counts)]
    [(0.4375, 16), (0.5625, 16)]
    """
    count_PC = np.array(list(counts.by_prompt.values()) if prompt is None else [counts.by_prompt[prompt]])
    prompt_N, class_N = (np.repeat(index_PC.ravel(), count_PC.ravel()) for index_PC in np.indices(count_PC.shape))
    clusters = list(map(str, prompt_N if len(count_PC) >= MIN_COUNT else range(len(class_N))))
    return [proportion_interval((class_N == index).astype(float), clusters) for index in range(len(counts.classes))]


def shorten_class_names(classes: Sequence[str]) -> list[str]:
    """Remove the words with which all classes begin and end. At least one word of each remains.

    >>> shorten_class_names(["a shape on a white background", "a shape on a light gray background"])
    ['white', 'light gray']
    """
    names = [name.split() for name in classes]
    for end in (0, -1):
        while all(len(words) > 1 and words[end] == names[0][end] for words in names):
            for words in names:
                words.pop(end)
    return [" ".join(words) for words in names]
