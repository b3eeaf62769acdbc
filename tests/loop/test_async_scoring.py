"""Rewards on other machines score the first samples while the model generates the next ones."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from raftdiff.core.errors import ScoringError
from raftdiff.core.reward import Reward, WeightedReward
from raftdiff.core.types import Prompt, Sample
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.run import Run
from raftdiff.reward_models.function import FunctionReward
from raftdiff.runtime.processes.interrupts import Interrupted
from support.timeouts import HANG_TIMEOUT_S
from support.tiny_runs import ThreeWeights, make_three_weights_run, make_tiny_config, read_exported_adapter, redness


class RemoteRedness(Reward):
    """Redness, as if another machine computed it. `before` is called with the samples."""

    name = "redness"
    modality = "image"

    def __init__(self, before=lambda samples: None, *, is_remote: bool = True):
        self._before, self.is_remote = before, is_remote

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        self._before(samples)
        return FunctionReward(redness, "redness").score(samples)


def run_of(folder: Path, reward: Reward, policy: ThreeWeights | None = None) -> Run:
    run = make_three_weights_run(make_tiny_config(folder), policy=policy)
    return replace(run, rewards=[WeightedReward(reward=reward)])


class SignalingPolicy(ThreeWeights):
    """Signals when it generates its third batch: the second of the first round, after the base model's evaluation."""

    def __init__(self) -> None:
        super().__init__()
        self.batches = 0
        self.third = threading.Event()

    def sample(self, prompts: Sequence[Prompt], seeds: Sequence[int], **settings) -> list[Sample]:
        self.batches += 1
        if self.batches == 3:
            self.third.set()
        return super().sample(prompts, seeds, **settings)


@pytest.mark.integration
@pytest.mark.parametrize("is_remote", [True, False], ids=["machine", "device"])
def test_scoring_overlaps_generation(tmp_path, is_remote):
    policy, overlapped = SignalingPolicy(), []

    def wait(samples: Sequence[Sample]) -> None:
        if samples[0].id.startswith("0001"):
            overlapped.append(policy.third.wait(timeout=HANG_TIMEOUT_S))

    reward = RemoteRedness(wait, is_remote=is_remote)
    reward.is_on_other_device = not is_remote
    run_rounds(run_of(tmp_path, reward, policy))
    assert overlapped == [True, True]


def test_writing_overlaps_generation(tmp_path, monkeypatch):
    policy = SignalingPolicy()
    run = run_of(tmp_path, RemoteRedness(is_remote=False), policy)
    overlapped = []
    rename = os.replace

    def wait_and_rename(source: Path, target: Path) -> None:
        if target.parent == run.config.paths.samples / "round-0001" and target.suffix == ".arrow":
            overlapped.append(policy.third.wait(timeout=HANG_TIMEOUT_S))
        rename(source, target)

    monkeypatch.setattr(os, "replace", wait_and_rename)
    run_rounds(run)
    assert overlapped == [True, True]


@pytest.mark.integration
def test_results_match_synchronous_scoring(tmp_path):
    here, there = (
        run_rounds(run_of(tmp_path / name, RemoteRedness(is_remote=elsewhere)))
        for name, elsewhere in (("here", False), ("there", True))
    )
    assert read_exported_adapter(here.folder) == read_exported_adapter(there.folder)
    for a, b in zip(here.reports, there.reports, strict=True):
        assert (a.rewards, a.moments, a.selected) == (b.rewards, b.moments, b.selected)
    parts = sorted(path.name for path in (there.folder / "scores" / "round-0001").glob("*.parquet"))
    assert parts == ["redness-00000.parquet", "redness-00001.parquet"]  # one for each batch


def test_reward_error_stops_run(tmp_path):
    def fail(samples: Sequence[Sample]) -> None:
        raise ScoringError("the server is gone")

    with pytest.raises(ScoringError, match="the server is gone"):
        run_rounds(run_of(tmp_path, RemoteRedness(fail)))


@pytest.fixture(scope="module")
def reference_adapter(tmp_path_factory) -> bytes:
    """The adapter of a run that nothing stopped."""
    return read_exported_adapter(run_rounds(run_of(tmp_path_factory.mktemp("whole"), RemoteRedness())).folder)


@pytest.mark.integration
@pytest.mark.parametrize("at", [1, 2, 3, 7])  # of the base, the first and second of a round, the last
def test_interrupt_skips_pending_scores_and_resume_is_exact(tmp_path, reference_adapter, at):
    released, batches = threading.Event(), []

    def hang(samples: Sequence[Sample]) -> None:
        batches.append(len(samples))
        if len(batches) == at:
            os.kill(os.getpid(), signal.SIGTERM)
            released.wait(timeout=HANG_TIMEOUT_S)

    with pytest.raises(Interrupted):
        run_rounds(run_of(tmp_path, RemoteRedness(hang)))
    stored = sorted(tmp_path.rglob("redness-*.parquet"))
    released.set()
    for thread in threading.enumerate():
        if thread.name == "reward redness":
            thread.join(timeout=HANG_TIMEOUT_S)
            assert not thread.is_alive()
    assert sorted(tmp_path.rglob("redness-*.parquet")) == stored  # a late answer is not stored
    assert read_exported_adapter(run_rounds(run_of(tmp_path, RemoteRedness()), resume=True).folder) == reference_adapter
