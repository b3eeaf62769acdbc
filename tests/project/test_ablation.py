"""Each switch of `benchmarks.ablation` changes the default recipe, and nothing after its block."""

from pathlib import Path

import pytest

from benchmarks.cases import describe_case, name_run
from benchmarks.common import apply_assignments
from benchmarks.recipe_parts import SWITCHES
from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import parse_config


def describe_recipe(switch, settings=()):
    case = name_run("run", "raft", 0, Path()) | describe_case("unet-rating", "raft", Path())
    config = resolve(parse_config(apply_assignments(case, settings), where="run"))
    return config, [getattr(owner, name) for owner, name, _ in switch.attributes]


@pytest.mark.parametrize("part", SWITCHES)
def test_switch_changes_the_default(part):
    switch = SWITCHES[part]
    default = describe_recipe(switch)
    with switch.replace_attributes():
        assert (describe_recipe(switch, switch.settings) == default) == (part == "nothing")
    assert describe_recipe(switch) == default
