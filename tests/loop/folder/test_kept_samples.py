"""`keep_samples` deletes samples that the run does not need again, and changes nothing else."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from raftdiff.config.schema import RunConfig
from raftdiff.core.types import RoundReport
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.result import Result
from raftdiff.stages.context import LoggingDisplay
from raftdiff.storage.samples import SampleStore
from support.tiny_runs import make_three_weights_run, make_tiny_config, read_exported_adapter

pytestmark = pytest.mark.integration

ROUNDS = 5
REPLAY = {"replay": 0.5}


def make_config(folder: Path, keep: str, **settings) -> RunConfig:
    return make_tiny_config(folder, rounds=ROUNDS, keep_samples=keep, **settings)


def count_stored_samples(folder: Path) -> list[int]:
    store = SampleStore(folder)
    return [len(store.list_samples(round)) for round in range(1, ROUNDS + 1)]


@pytest.fixture(scope="module")
def runs(tmp_path_factory) -> dict[str, Result]:
    folder = tmp_path_factory.mktemp("runs")
    return {
        keep: run_rounds(make_three_weights_run(make_config(folder / keep, keep)))
        for keep in ("all", "selected", "none")
    }


def test_unselected_samples_are_deleted_once_no_checkpoint_needs_them(runs):
    assert count_stored_samples(runs["all"].folder) == [8] * ROUNDS
    assert count_stored_samples(runs["selected"].folder) == [4] * 2 + [8] * 3
    assert count_stored_samples(runs["none"].folder) == [0] * 2 + [8] * 3
    assert len({read_exported_adapter(run.folder) for run in runs.values()}) == 1
    kept, whole = (SampleStore(runs[keep].folder) for keep in ("selected", "all"))
    for round in range(1, ROUNDS + 1):
        ids = [[example.sample.id for example in store.read_selection(round)] for store in (kept, whole)]
        assert ids[0] == ids[1] and len(ids[0]) == 4


def test_replay_and_resume_keep_required_samples(tmp_path):
    whole = run_rounds(make_three_weights_run(make_config(tmp_path / "whole", "all", algorithm=REPLAY)))
    config = make_config(tmp_path / "kept", "selected", algorithm=REPLAY)

    class Killed(Exception):
        pass

    class Display(LoggingDisplay):
        """Ends the run after a round."""

        def on_round_end(self, report: RoundReport) -> None:
            if report.round == 4:
                raise Killed

    with pytest.raises(Killed):
        run_rounds(make_three_weights_run(config, display=Display()))
    resumed = run_rounds(make_three_weights_run(config), resume=True)
    assert read_exported_adapter(resumed.folder) == read_exported_adapter(whole.folder)


@pytest.mark.parametrize(("keep", "num_kept"), [("none", 0), ("selected", 4)])
def test_resuming_frees_the_samples_of_all_earlier_rounds(runs, tmp_path, keep, num_kept):
    config = make_config(tmp_path, keep)
    shutil.copytree(runs["all"].folder, config.folder)
    run_rounds(make_three_weights_run(config), resume=True)
    assert count_stored_samples(config.folder) == [num_kept] * 2 + [8] * 3


def test_replay_requires_kept_samples():
    with pytest.raises(ValueError, match="set keep_samples: selected"):
        make_config(Path("runs"), "none", algorithm=REPLAY)
