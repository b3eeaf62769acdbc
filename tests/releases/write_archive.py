"""Store one of each kind of data with a release, and pack it for the tests of later ones.

    python tests/releases/write_archive.py tests/releases

For an earlier release, set PYTHONPATH to a checkout of it. The archive is named after its version.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import torch

import raftdiff
from raftdiff.app.arena.projects import ProjectStore
from raftdiff.app.arena.votes import PairSide, VoteStore
from raftdiff.app.gallery import Gallery
from raftdiff.app.models import GeneratedImage
from raftdiff.app.records import ImageRecord
from raftdiff.app.settings import ComparisonSettings
from raftdiff.core.types import Prompt, Sample
from raftdiff.functional.preferences import Preference
from raftdiff.principles import Principle
from raftdiff.reward_models.preferences.config import PreferenceTrainingConfig
from raftdiff.reward_models.preferences.reward import PreferenceReward, load_vote_encoder
from raftdiff.reward_models.preferences.training import train_preference_model
from raftdiff.reward_models.preferences.votes import train_vote_model
from raftdiff.storage.checkpoints import Checkpoint, CheckpointManager

SHARED: dict[str, Any] = {
    "rounds": 2,
    "tracker": "none",
    "evaluation": {"every": 2, "seeds_per_prompt": 1, "max_final_seeds": 0, "other_prompts": []},
}
IMAGE = SHARED | {
    "name": "image",
    "model": {"height": 16, "width": 16},
    "adapter": {"rank": 1, "targets": ["attn2.to_v"]},
    "prompts": {"source": "shapes:open/24", "per_round": 2},
    "rewards": [{"name": "image-stats", "options": {"metric": "brightness"}}],
    "algorithm": {"options": {"kl_weight": 0.01}},
    "sampling": {"samples_per_prompt": 4, "batch_size": 24, "num_inference_steps": 4, "guidance_scale": 5.0},
    "training": {"caption_dropout": 0.05},
}
TEXT = SHARED | {
    "name": "text",
    "model": {"modality": "text", "path": "shapes"},
    "adapter": {"rank": 1, "targets": "attention"},
    "prompts": {"source": "shapes-text:translation/4", "per_round": 4},
    "rewards": ["shapes-translation"],
    "algorithm": {"options": {"kl_weight": 0.01, "keep_ties": True}},
    "sampling": {"samples_per_prompt": 4, "max_new_tokens": 12},
    "training": {"save_every_steps": 1, "steps": 2},
}


class Crash(Exception):
    """Ends a run as a power failure would."""


def write_runs() -> None:
    """Write a finished run on images, and one on texts that ends in the middle of its second round."""
    save = CheckpointManager.save

    def save_and_crash(*arguments: Any, **options: Any) -> Checkpoint:
        checkpoint = save(*arguments, **options)
        if (checkpoint.round, checkpoint.step) == (1, 1):
            raise Crash
        return checkpoint

    raftdiff.run_rounds(raftdiff.build(raftdiff.RunConfig(**IMAGE)))
    with patch.object(CheckpointManager, "save", save_and_crash), suppress(Crash):
        raftdiff.run_rounds(raftdiff.build(raftdiff.RunConfig(**TEXT)))
    for name in ("lock", "working_directory.txt", "report.html", "previews.png"):  # they name the machine, or are large
        for path in Path("runs").glob(f"*/{name}"):
            path.unlink()
    for path in set(Path("runs").iterdir()) - {Path("runs/image"), Path("runs/text")}:  # the cache
        shutil.rmtree(path)


def write_learner() -> None:
    """Write the state of a learner after one round."""
    run = raftdiff.build(raftdiff.RunConfig(**IMAGE | {"algorithm": "raft", "output": "unused"}))
    base_samples = raftdiff.sample_held_out(run.policy, run.held_out[:2], run.config)
    learner = raftdiff.Learner(run.policy, run.algorithm, run.config, base_samples)
    samples = raftdiff.sample_candidates(run.policy, run.prompts, run.config, 1)
    learner.update(raftdiff.score_groups(samples, run.rewards, run.config))
    learner.save("learner.safetensors")
    shutil.rmtree("unused", ignore_errors=True)


def make_gray_sample(level: int, prompt: str = "a red circle") -> Sample:
    image = torch.full((3, 32, 32), level, dtype=torch.uint8)
    return Sample(id=f"{prompt}-{level}", prompt=Prompt(text=prompt), seed=level, image=image)


def write_databases() -> None:
    """Write a vote on a pair, and an image of the gallery that is a favorite."""
    dark, light = (GeneratedImage(sample=make_gray_sample(level), scores={"clip": 0.5}) for level in (40, 200))
    votes = VoteStore(Path("votes.sqlite"), ProjectStore(Path("votes.sqlite")).create("votes", "shapes").id)
    left = PairSide(model="base", seed=40, scores={"clip": 0.25}, png=dark.png)
    right = PairSide(model="image", seed=200, scores={"clip": 0.75}, png=light.png)
    votes.record(votes.issue("a red circle", left, right, {"steps": 5}).token, "right", "rater")
    gallery = Gallery(Path("gallery.sqlite"))
    [image] = gallery.add([(ImageRecord(settings=ComparisonSettings(prompts=("a red circle",), seeds=(40,))), dark)])
    gallery.set_favorite(image.id, True)


def write_preference_models() -> Mapping[str, list[float]]:
    """Write a model of votes and one of a judge's labels. Return their scores of the gray levels 40 and 200."""
    samples = [make_gray_sample(20 * index, f"prompt {index // 2}") for index in range(12)]
    pairs = [(index + 1, index) for index in range(0, len(samples), 2)]
    feature_MD = load_vote_encoder("shapes", device="cpu", dtype="fp32")(samples)
    train_vote_model(pairs, feature_MD, Path("from-votes"), {"encoder": {"model": "shapes"}, "fingerprint": "0"})
    preferences = [Preference(winner=samples[winner], loser=samples[loser]) for winner, loser in pairs]
    principle = Principle(name="light", modality="image", direction="more", wording="light")
    settings = PreferenceTrainingConfig(model="shapes", hidden=4)
    train_preference_model(preferences, principle, Path("from-labels"), settings)
    probes = [make_gray_sample(40), make_gray_sample(200)]
    return {name: PreferenceReward(name).score(probes).tolist() for name in ("from-votes", "from-labels")}


def write_archive(output: Path) -> None:
    with TemporaryDirectory() as folder:
        os.chdir(folder)  # so that the runs have relative paths
        write_runs()
        write_learner()
        write_databases()
        Path("preference_scores.json").write_text(json.dumps(write_preference_models()))
        shutil.make_archive(str(output / raftdiff.__version__), "xztar", owner="root", group="root")
        os.chdir(output)


if __name__ == "__main__":
    write_archive(Path(sys.argv[1]).resolve())
