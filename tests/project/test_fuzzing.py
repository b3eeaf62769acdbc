"""A few damaged and hostile inputs of every kind; `python -m benchmarks.fuzz` tries many."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from benchmarks.fuzzing import KINDS
from benchmarks.fuzzing.harness import MAX_GROWTH_MIB, Outcome, WrongResultError, fuzz, mutate_bytes, mutate_tree
from raftdiff.core.errors import ConfigError

COUNTS = {"resumed-runs": 5}  # each trains a round


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_hostile_input_is_taken_or_refused_in_one_short_line(kind, tmp_path):
    count = COUNTS.get(kind, 25)
    outcome = fuzz(kind, KINDS[kind], count=count, seed=1, folder=tmp_path / "fuzz")
    assert (outcome.wrong, outcome.failed) == ([], []) and outcome.holds
    assert outcome.accepted + outcome.refused == count


def test_what_is_neither_taken_nor_refused_in_one_line_is_counted(tmp_path):
    def prepare(folder):
        def attempt(rng, work):
            assert folder.is_dir() and not list(work.iterdir())
            (work / "left").touch()
            kind = kinds.pop()
            if kind is not None:
                raise kind

        return attempt

    kinds = [
        None,
        ConfigError("a line"),
        ConfigError("two\nlines"),
        ConfigError("x" * 3000),
        WrongResultError("5"),
        KeyError("k"),
    ]
    outcome = fuzz("made up", prepare, count=6, seed=0, folder=tmp_path / "fuzz")
    assert (outcome.tried, outcome.accepted, outcome.refused) == (6, 1, 3) and not outcome.holds
    assert outcome.wrong == ["1: 5"]
    assert [line.split(" ", 2)[:2] for line in outcome.failed] == [["0:", "KeyError"], ["2:", "a"], ["3:", "a"]]
    assert "test_fuzzing.py" in outcome.failed[0]


def test_a_kind_whose_inputs_take_too_much_memory_does_not_hold():
    counts = {"tried": 1, "accepted": 1, "refused": 0}
    small = Outcome(kind="made up", wrong=[], failed=[], slowest_s=0.1, grown_mib=MAX_GROWTH_MIB - 1, **counts)
    assert small.holds and not replace(small, grown_mib=MAX_GROWTH_MIB).holds


def test_an_input_depends_on_its_number_alone(tmp_path):
    def prepare(folder):
        return lambda rng, work: drawn.append(rng.random())

    drawn: list[float] = []
    fuzz("made up", prepare, count=3, seed=0, folder=tmp_path / "all")
    fuzz("made up", prepare, count=1, seed=0, folder=tmp_path / "last", first=2)
    assert drawn[3] == drawn[2] and len(set(drawn)) == 3


def test_mutations_change_what_they_are_given_and_leave_it_alone():
    tree = {"a": [1, {"b": "text"}], "c": 0.5}
    rng = random.Random(0)
    assert len({repr(mutate_tree(rng, tree)) for _ in range(50)}) > 20
    assert tree == {"a": [1, {"b": "text"}], "c": 0.5}
    assert len({mutate_bytes(rng, b"some bytes of a file") for _ in range(50)}) > 40
