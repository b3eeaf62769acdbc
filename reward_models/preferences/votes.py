"""Fit a preference model to a person's votes on images.

A judge labels thousands of pairs, and a person some dozens. So the head is linear, it is fitted to all votes, and its
accuracy comes from cross-validation.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch
from safetensors.torch import save_file

from raftdiff.core.errors import DataError
from raftdiff.core.types import Json
from raftdiff.functional.preferences import fit_linear_preference
from raftdiff.principles import Principle
from raftdiff.storage.manifests import publish_folder

from .manifest import PREFERENCE_FORMAT, read_preference_meta
from .reward import HEAD_FILE, PreferenceHead

PRINCIPLE = Principle(name="votes", modality="image", direction="more", wording="what the voters prefer")
MIN_VOTES = 50  # the fewest that were measured
# Heads that predict 60% of the votes are useful, although 50 votes cannot show that this is more than chance.
MIN_ACCURACY = 0.55
LOG_ODDS_SCALE = 2.0  # the regression predicts 2 p - 1, which near p = 1/2 is half of the log-odds


def train_vote_model(
    pairs: Sequence[tuple[int, int]], feature_MD: torch.Tensor, folder: Path, meta: dict[str, Json]
) -> None:
    """Fit a linear head, cross-validate it, and save it for `PreferenceReward`.

    Args:
        pairs: the index of the winner and of the loser of each vote.
        feature_MD: the embeddings of the distinct images, from `load_vote_encoder`.
        folder: the folder to write the model to.
        meta: entries for the manifest, including the options of the `encoder`.

    Raises:
        DataError: the votes cancel out, or the embeddings are not finite.
    """
    if not feature_MD.isfinite().all():
        raise DataError("the embeddings of the votes are not finite; give the reward the option dtype: fp32")
    if len(feature_MD) < 2:
        raise DataError("all votes compare one image with itself; vote on other pairs")
    head = PreferenceHead(feature_MD.shape[1], hidden=0).requires_grad_(False)
    head.fit_statistics(feature_MD)
    weight_D, accuracy = fit_linear_preference((feature_MD.double() / head.deviation).numpy(), pairs)
    head.output.weight.copy_(torch.from_numpy(weight_D))
    meta = meta | {
        "format": PREFERENCE_FORMAT,
        "principle": PRINCIPLE.model_dump(),
        "scale": LOG_ODDS_SCALE,
        "mean": 0.0,  # the features are centered
        "votes": len(pairs),
        "accuracy": accuracy,
    }
    with publish_folder(folder, meta=meta) as staging:
        save_file(head.state_dict(), staging / HEAD_FILE)


def describe_vote_model(folder: Path) -> str:
    """Describe how well a model predicts new votes, and whether it needs more. Raises WeightsError if it is corrupt."""
    meta = read_preference_meta(folder)
    if meta["votes"] < MIN_VOTES:
        advice = f"More votes are needed: collect at least {MIN_VOTES}."
    elif meta["accuracy"] < MIN_ACCURACY:
        advice = "More votes are needed, all by the same criterion: training may not follow your taste."
    else:
        advice = "That is enough to train on."
    return (
        f"The reward from {meta['votes']:,} votes predicts {meta['accuracy']:.0%} of those that it has not seen "
        f"(cross-validation; chance is 50%). {advice}"
    )
