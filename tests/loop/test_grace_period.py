"""After a signal, slow work that saves progress is finished, however short the grace period is."""

from __future__ import annotations

import os
import signal
import time

import pytest
from fsspec.implementations.local import LocalFileSystem

from raftdiff.loop.rounds import run_rounds
from raftdiff.runtime.processes import interrupts
from raftdiff.runtime.processes.interrupts import Interrupted
from raftdiff.storage.checkpoints import CheckpointManager
from support.tiny_runs import RecordingDisplay, ThreeWeights, make_three_weights_run, make_tiny_config

pytestmark = pytest.mark.integration

GRACE_S = 0.5


@pytest.fixture(autouse=True)
def short_grace_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interrupts, "GRACE_S", GRACE_S)


def outlast_grace_period(signum: int = signal.SIGINT) -> None:
    os.kill(os.getpid(), signum)
    time.sleep(1.5 * GRACE_S)


def get_newest_checkpoint(config) -> tuple[int, int] | None:
    checkpoint, _ = CheckpointManager(config.folder / "checkpoints").load_latest()
    return checkpoint and (checkpoint.round, checkpoint.step)


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_slow_training_step_is_finished_and_saved(tmp_path, signum, caplog):
    class SlowStep(ThreeWeights):
        def per_sample_loss(self, samples, noise):
            if len(samples) > 1:  # not in the trial step
                outlast_grace_period(signum)
            return super().per_sample_loss(samples, noise)

    config = make_tiny_config(tmp_path)
    with pytest.raises(Interrupted):
        run_rounds(make_three_weights_run(config, policy=SlowStep()))

    assert get_newest_checkpoint(config) == (0, 1)
    assert "Ctrl-C again" in caplog.text


def test_second_signal_stops_training_step_at_once(tmp_path):
    class SlowStep(ThreeWeights):
        def per_sample_loss(self, samples, noise):
            outlast_grace_period()
            os.kill(os.getpid(), signal.SIGINT)
            return super().per_sample_loss(samples, noise)

    config = make_tiny_config(tmp_path)
    with pytest.raises(Interrupted):
        run_rounds(make_three_weights_run(config, policy=SlowStep()))

    assert get_newest_checkpoint(config) is None


def test_slow_checkpoint_of_round_is_finished(tmp_path):
    class SlowCheckpoint(ThreeWeights):
        num_reads = 0

        def adapter_state(self):
            self.num_reads += 1
            if self.num_reads == 2:  # the checkpoint of the last step comes first, and then the round's files
                outlast_grace_period()
            return super().adapter_state()

    config = make_tiny_config(tmp_path, evaluation={"early_stopping": False})  # which would save the base model first
    with pytest.raises(Interrupted):
        run_rounds(make_three_weights_run(config, policy=SlowCheckpoint()))

    assert get_newest_checkpoint(config) == (1, 0)


def test_slow_copy_of_stopped_run_is_finished(tmp_path, monkeypatch):
    put_file = LocalFileSystem.put_file

    def put_file_slowly(self, source, target, **kwargs):
        if "checkpoints" in source and source.endswith("manifest.json"):
            time.sleep(1.5 * GRACE_S)
        put_file(self, source, target, **kwargs)

    def stop_in_training(round: int, stage: str) -> None:
        if stage == "train":
            os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(LocalFileSystem, "put_file", put_file_slowly)
    config = make_tiny_config(tmp_path / "here", remote_uri=(tmp_path / "store").as_uri())
    with pytest.raises(Interrupted):
        run_rounds(make_three_weights_run(config, display=RecordingDisplay(stop_in_training)))

    assert get_newest_checkpoint(make_tiny_config(tmp_path / "store")) == (0, 1)
