"""Distances between samples, and the diversity of the samples of a prompt."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from itertools import combinations, pairwise
from statistics import fmean
from typing import NamedTuple

import numpy as np
import torch
from numpy.lib.stride_tricks import sliding_window_view
from scipy.spatial.distance import pdist
from torch.nn.functional import adaptive_avg_pool2d

from raftdiff.core.reward import DistanceMetric, Features
from raftdiff.core.types import Prompt, Sample

THUMBNAIL_SIZE = 32  # height and width at which pixels are compared
LAYOUT_SIZE = 8  # the same for layouts
MAX_COMPARED_SAMPLES = 128  # of which all pairs are compared
MAX_LABEL_WORDS = 2
MIN_ACCURACY = 0.25  # of short answers that count as labels
EDGE_WIDTH = 3  # pixels of a thumbnail. Averaging over them weakens a VAE's artifacts, and catches soft edges
# Across an edge, 0 to 1. Empty toy images had up to 0.17, the others 0.21 or more, and 159 of 160 photos 0.26 or more.
MIN_EDGE_CONTRAST = 0.19
COMMON_LABEL = re.compile(r"yes|no|true|false|\w|-?[\d.,]+")

Signature = np.ndarray | set[object]
"""What the distances of a sample are computed from: its pixels at 32x32, or the bigrams of its text."""


class GradedAnswer(NamedTuple):
    """A short answer with its score under one reward."""

    prompt_id: str
    answer: str
    score: float


def compute_pixel_features(samples: Sequence[Sample]) -> torch.Tensor:
    """Downsample images to 32x32 by average pooling, and flatten them.

    Args:
        samples: the samples. Those without an image are skipped.

    Returns:
        Pixel values from 0 to 1, float32 [K, 3072].
    """
    images = [sample.image for sample in samples if sample.image is not None]
    return torch.stack([adaptive_avg_pool2d(image.float() / 255, THUMBNAIL_SIZE).flatten() for image in images])


def _list_bigrams(text: str) -> list[tuple[str, str]]:
    """Return the pairs of adjacent words, in lower case."""
    return list(pairwise(text.lower().split()))


def distinct_2(texts: Sequence[str]) -> float:
    """Compute distinct-2, the fraction of distinct bigrams among all bigrams (Li et al., arXiv 1510.03055).

    Args:
        texts: the texts. K copies of a text score 1 / K of the text alone.

    Returns:
        A value from 0 to 1, or NaN if no text has two words.
    """
    bigrams = [bigram for text in texts for bigram in _list_bigrams(text)]
    return len(set(bigrams)) / len(bigrams) if bigrams else math.nan


def text_distance(first: str, second: str) -> float:
    """Compute the Jaccard distance between the bigrams of two texts, from 0 to 1. It is 0 for two empty texts.

    A text without bigrams is compared by its words.
    """
    return _compute_jaccard_distance(_collect_ngrams(first), _collect_ngrams(second))


def _compute_jaccard_distance(first: set[object], second: set[object]) -> float:
    union = first | second
    return 1 - len(first & second) / len(union) if union else 0.0


def compute_repetition(texts: Sequence[str]) -> float:
    """Return the mean fraction of a text's bigrams that repeat an earlier one of it. 0 for a text without any."""
    return fmean(1 - distinct_2([text]) if _list_bigrams(text) else 0.0 for text in texts)


def compute_duplicate_fraction(
    texts: Sequence[str], prompts: Sequence[Prompt], scores: Sequence[Sequence[float]] = ()
) -> float:
    """Compute the fraction of pairs from different prompts that are the same answer, or NaN without such a pair.

    Labels do not count, because many prompts rightly share them. Yes, no, letters and numbers are labels. Other short
    answers are labels if the prompts name them, or if a reward grades them as right or wrong.

    Args:
        texts: N texts.
        prompts: the prompt of each.
        scores: the N scores of each trained reward, where higher is better.
    """
    answers = [_normalize_answer(text) for text in texts]
    prompt_ids = [prompt.id for prompt in prompts]
    short = [index for index, answer in enumerate(answers) if len(answer.split()) <= MAX_LABEL_WORDS]
    labels = {answers[index] for index in short}
    named = {answers[index] for index in short if _names_answer(prompts[index], answers[index])}
    graded = [[GradedAnswer(prompt_ids[i], answers[i], score_N[i]) for i in short] for score_N in scores]
    if scores and len(named) < 2 and not any(map(_has_right_answers, graded)):
        labels = {label for label in labels if COMMON_LABEL.fullmatch(label)}
    pairs = _list_pairs_across_prompts(prompt_ids)
    duplicates = [i for i, j in pairs if answers[i] == answers[j] and answers[i] not in labels]
    return len(duplicates) / len(pairs) if pairs else math.nan


def _normalize_answer(text: str) -> str:
    """Remove differences in case, spacing and final punctuation."""
    return " ".join(text.lower().split()).rstrip(".! ")


def _names_answer(prompt: Prompt, answer: str) -> bool:
    """Return whether an answer is in the text of its prompt, like a choice, or is the value of one of its columns."""
    columns = [_normalize_answer(value) for value in prompt.metadata.values() if isinstance(value, str)]
    is_in_text = re.search(rf"(?<!\w){re.escape(answer)}(?!\w)", prompt.text.lower()) is not None
    return bool(answer) and (is_in_text or answer in columns)


def _has_right_answers(graded: Sequence[GradedAnswer]) -> bool:
    """Return whether a reward finds one answer right for each prompt, and not the same for all.

    That the score of an answer varies with the prompt does not show this, because that of a stock phrase may too.
    """
    graded = [entry for entry in graded if not math.isnan(entry.score)]
    if not graded:
        return False
    top, bottom = max(entry.score for entry in graded), min(entry.score for entry in graded)
    margin = (top - bottom) / 4
    right = [entry for entry in graded if entry.score > top - margin]
    wrong = [entry for entry in graded if entry.score < bottom + margin]
    has_two_levels = len(right) + len(wrong) == len(graded)
    has_mistakes = bool({entry.answer for entry in right} & {entry.answer for entry in wrong})
    if not (has_two_levels and has_mistakes):  # then only a tie for the top score shows that answers are right
        right = [entry for entry in graded if math.isclose(entry.score, top, rel_tol=1e-3)]
    answer_by_prompt = {entry.prompt_id: entry.answer for entry in right}
    is_consistent = all(entry.answer == answer_by_prompt[entry.prompt_id] for entry in right)
    return is_consistent and len(set(answer_by_prompt.values())) > 1 and len(right) >= MIN_ACCURACY * len(graded)


def _list_pairs_across_prompts(prompt_ids: Sequence[str]) -> list[tuple[int, int]]:
    """List pairs of indices with different prompts, or any pairs if there is a single prompt."""
    is_single_prompt = len(set(prompt_ids)) == 1
    stride = max(1, math.ceil(len(prompt_ids) / MAX_COMPARED_SAMPLES))
    pairs = combinations(range(0, len(prompt_ids), stride), 2)
    return [(i, j) for i, j in pairs if is_single_prompt or prompt_ids[i] != prompt_ids[j]]


def _collect_ngrams(text: str) -> set[object]:
    """Return the bigrams of a text, or its words if it has no bigram."""
    return set(_list_bigrams(text) or text.lower().split())


def pairwise_distance(feature_KD: torch.Tensor, metric: DistanceMetric) -> float:
    """Compute the mean distance over all pairs of rows.

    Args:
        feature_KD: the features of K samples, [K, D], on the CPU.
        metric: `rms` is the root mean square difference along D, `cosine` is one minus the cosine similarity (0 to 2).

    Returns:
        The mean distance, or NaN for fewer than two rows.
    """
    if len(feature_KD) < 2:
        return math.nan
    rows = feature_KD.double().numpy()
    if metric == "rms":
        return float(pdist(rows, "euclidean").mean() / math.sqrt(rows.shape[1]))
    return float(pdist(rows, "cosine").mean())


def compute_diversity(samples: Sequence[Sample], features: Features | None = None) -> float:
    """Compute the diversity of the samples of one prompt.

    Args:
        samples: the samples of the prompt. Invalid ones are ignored.
        features: the feature extractor, if any.

    Returns:
        The mean pairwise distance of the features. Without `features`, `distinct_2` for texts, and for images the mean
        pairwise RMS difference of pixels (0 to 1) at 32x32. NaN for fewer than two valid samples.
    """
    valid = [sample for sample in samples if sample.invalid_reason is None]
    if len(valid) < 2:
        return math.nan
    if features is not None:
        return pairwise_distance(features(valid), features.metric)
    if any(sample.image is None for sample in valid):
        return distinct_2([sample.text or "" for sample in valid])
    return pairwise_distance(compute_pixel_features(valid), "rms")


def group_by_prompt(samples: Sequence[Sample]) -> dict[str, list[Sample]]:
    """Group samples by prompt id, in their original order."""
    groups: dict[str, list[Sample]] = {}
    for sample in samples:
        groups.setdefault(sample.prompt.id, []).append(sample)
    return groups


def sample_distance(before: Sample, after: Sample) -> float:
    """Compute the distance between two samples of the same prompt and seed.

    Returns:
        A value from 0 to 1: `text_distance` for texts, and the RMS difference of pixels at 32x32 for images. NaN if
        either sample is invalid.
    """
    if before.invalid_reason is not None or after.invalid_reason is not None:
        return math.nan
    if before.text is not None and after.text is not None:
        return text_distance(before.text, after.text)
    return signature_distance(compute_signature(before), compute_signature(after))


def compute_signature(sample: Sample) -> Signature:
    """Reduce a sample to what `signature_distance` needs, so that those of a whole evaluation fit into memory."""
    if sample.image is not None:
        return compute_pixel_features([sample])[0].numpy()
    text = sample.text or ""
    return {text, *_collect_ngrams(text)}  # with the text itself, a change of case or spacing counts too


def is_blank(signature: np.ndarray) -> bool:
    """Return whether an image has no edge, like a plain color, a smooth gradient or faint noise."""
    thumbnail = signature.reshape(3, THUMBNAIL_SIZE, -1)[:, 2:-2, 2:-2]  # a VAE leaves artifacts at the border
    smooth = sliding_window_view(thumbnail, (EDGE_WIDTH, EDGE_WIDTH), axis=(1, 2)).mean(axis=(3, 4))
    vertical = smooth[:, EDGE_WIDTH:] - smooth[:, :-EDGE_WIDTH]
    horizontal = smooth[:, :, EDGE_WIDTH:] - smooth[:, :, :-EDGE_WIDTH]
    return all(np.abs(step).max() < MIN_EDGE_CONTRAST for step in (vertical, horizontal))


def compute_layout_distance(signatures: Sequence[np.ndarray], prompt_ids: Sequence[str]) -> float:
    """Compute the mean squared distance between the layouts of two images of a prompt, or NaN without such a pair.

    A layout is an 8x8 thumbnail without its contrast, and without the mean color of each row, because a scene such as
    the sky above the sea comes with a subject. The result is 0 if all images have the same pose, which embeddings such
    as SigLIP's hardly notice, and about 2 if they are unrelated. Never train on it: a model then keeps its pose, and
    blends it into varied backgrounds.
    """
    block = THUMBNAIL_SIZE // LAYOUT_SIZE
    layouts_by_prompt: dict[str, list[np.ndarray]] = {}
    for signature, prompt_id in zip(signatures, prompt_ids, strict=True):
        thumbnail = signature.reshape(-1, LAYOUT_SIZE, block, LAYOUT_SIZE, block).mean(axis=(2, 4))
        layout = (thumbnail - thumbnail.mean(axis=2, keepdims=True)).flatten()
        layouts_by_prompt.setdefault(prompt_id, []).append(layout / max(float(np.linalg.norm(layout)), 1e-4))
    groups = [np.stack(layouts) for layouts in layouts_by_prompt.values() if len(layouts) > 1]
    return fmean(pdist(layout_KD, "sqeuclidean").mean() for layout_KD in groups) if groups else math.nan


def signature_distance(first: Signature, second: Signature) -> float:
    """Return the Jaccard distance of two texts, or the RMS difference of two images, 0 to 1."""
    if isinstance(first, set) and isinstance(second, set):
        return _compute_jaccard_distance(first, second)
    return math.sqrt(np.square(np.subtract(np.asarray(first), np.asarray(second))).mean())


def compute_mean_distances(signatures: Sequence[Signature], prompt_ids: Sequence[str]) -> tuple[float, float]:
    """Compute the mean distance between two samples of one prompt, and between two of different prompts.

    Unlike a count of distinct outputs, neither depends on the number of samples.

    Args:
        signatures: those of N samples, ordered by prompt.
        prompt_ids: the prompt of each.

    Returns:
        Both distances, NaN without such a pair. With a single prompt, both are that between its samples.
    """
    neighbors = [(i, j) for i, j in pairwise(range(len(prompt_ids))) if prompt_ids[i] == prompt_ids[j]]
    within = [signature_distance(signatures[i], signatures[j]) for i, j in neighbors]
    across = [signature_distance(signatures[i], signatures[j]) for i, j in _list_pairs_across_prompts(prompt_ids)]
    return fmean(within) if within else math.nan, fmean(across) if across else math.nan
