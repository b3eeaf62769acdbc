"""Find or fit the preference model of a run whose reward comes from the votes in `data.path`."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import torch
from accelerate import Accelerator

from raftdiff.config.schema import DataConfig, RunConfig
from raftdiff.data.images import decode_image, to_tensor
from raftdiff.data.user_data import count_images, iter_pair_images
from raftdiff.reward_models.preferences.reward import VOTE_ENCODER, load_vote_encoder
from raftdiff.reward_models.preferences.votes import describe_vote_model, train_vote_model
from raftdiff.runtime.processes.distributed import broadcast
from raftdiff.stages.context import Display
from raftdiff.storage.cache import Cache
from raftdiff.storage.cache_probes import open_verified
from raftdiff.storage.manifests import is_intact, read_meta

from .rewards import bind_to_run, resolve_reward_class

CACHE_VERSION = 1  # incremented whenever the same votes give another model


class Votes(NamedTuple):
    """The preference pairs of a data set, without their images."""

    data: DataConfig
    pairs: list[tuple[int, int]]
    """The winner and the loser of each. Distinct images are numbered in the order of their first appearance."""
    num_images: int
    fingerprint: str
    """A hash of the images and their order."""


def prepare_vote_model(config: RunConfig, device: str, accelerator: Accelerator, display: Display) -> tuple[Path, str]:
    """Get the model of `config.vote_reward` in the main process, and log its accuracy. All processes must call this.

    Returns:
        The model in the run folder if that has one of these votes, and otherwise one in the cache; and the
        fingerprint of the votes.

    Raises:
        DataError: the votes cannot be used.
        WeightsError: the encoder cannot be loaded.
    """
    model = broadcast(accelerator, _find_or_fit(config, device, display) if accelerator.is_main_process else None)
    assert model is not None
    folder, fingerprint = model
    display.log(describe_vote_model(folder))
    return folder, fingerprint


def _find_or_fit(config: RunConfig, device: str, display: Display) -> tuple[Path, str]:
    assert config.data is not None
    assert config.vote_reward is not None
    votes = _read_votes(config.data)
    _, options = resolve_reward_class(bind_to_run(config, config.vote_reward), device=device)
    name = str(options.get("model") or VOTE_ENCODER)
    if Path(name).exists():  # the model must also load from other directories
        name = str(Path(name).resolve())
    meta = {"encoder": {"model": name}, "fingerprint": votes.fingerprint}

    def has_model(folder: Path) -> bool:
        return is_intact(folder) and meta.items() <= read_meta(folder).items()

    if has_model(config.paths.reward):
        return config.paths.reward, votes.fingerprint

    encoder = load_vote_encoder(name, device=options["device"], dtype=options.get("dtype", "fp32"))
    key = hashlib.sha256(json.dumps([CACHE_VERSION, meta]).encode()).hexdigest()[:16]
    probe = encoder.image_features([next(_iter_distinct_images(votes))])
    entry = open_verified(Cache(config.output), f"votes-{key}", f"the reward from {config.data.path}", [probe])
    folder = entry / "model"
    if not has_model(folder):
        display.stage(0, "user data", votes.num_images)
        images = _iter_distinct_images(votes)
        features = []
        while batch := list(islice(images, options.get("batch_size", 32))):
            features.append(encoder.image_features(batch, batch_size=len(batch)))
            display.advance(len(batch))
        train_vote_model(votes.pairs, torch.cat(features), folder, meta)
    return folder, votes.fingerprint


def _read_votes(data: DataConfig) -> Votes:
    """Validate the votes, and find the images that occur in several, without decoding any."""
    data = data.model_copy(update={"uncaptioned": data.uncaptioned or "empty"})  # the head reads no captions
    count_images(data, pairs=True)
    fingerprint = hashlib.sha256(data.background.encode())
    index_by_digest: dict[bytes, int] = {}
    indices = []
    for cell in iter_pair_images(data):
        source = cell.read()
        digest = hashlib.sha256(source.read_bytes() if isinstance(source, Path) else source).digest()
        fingerprint.update(digest)
        indices.append(index_by_digest.setdefault(digest, len(index_by_digest)))
    pairs = list(zip(indices[::2], indices[1::2], strict=True))
    return Votes(data, pairs, len(index_by_digest), fingerprint.hexdigest()[:16])


def _iter_distinct_images(votes: Votes) -> Iterator[torch.Tensor]:
    """Decode each image once, in the order of their numbers."""
    indices = (index for pair in votes.pairs for index in pair)
    num_decoded = 0
    for index, cell in zip(indices, iter_pair_images(votes.data), strict=True):
        if index == num_decoded:
            num_decoded += 1
            yield to_tensor(decode_image(cell.where, cell.read(), votes.data.background_color))
