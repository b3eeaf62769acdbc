"""Configurations of runs and comparisons, values of options, and principle files."""

from __future__ import annotations

from functools import cache

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftdiff import Prompt, Sample, load_config
from raftdiff.config.comparison import load_compare_config
from raftdiff.config.loading import dump_config, list_presets, load_preset
from raftdiff.config.yaml_io import parse_yaml
from raftdiff.principles import load_principles
from raftdiff.reward_models.judges.judge import build_pair_question
from support.fuzzing import TEXTS, YAML_SNIPPETS, allow_clear_error, temporary_folder, yaml_files

pytestmark = pytest.mark.slow

COMPARISON = {
    "name": "both",
    "budget": 100,
    "seeds": [0, 1],
    "base": {"model": {"path": "shapes"}, "sampling": {"num_inference_steps": 2}},
    "methods": {"raft": {}, "dpo": {"algorithm": {"name": "dpo", "options": {"beta": 10}}}},
}
PRINCIPLE = {"name": "tone", "modality": "text", "direction": "more", "wording": "a kind tone"}


@cache
def preset_files(name: str) -> st.SearchStrategy[bytes]:
    return yaml_files(load_preset(name).model_dump(mode="json"))


@given(content=st.sampled_from(sorted(list_presets())).flatmap(preset_files))
def test_run_config_round_trips_or_is_rejected(content):
    with temporary_folder() as folder:
        file = folder / "run.yaml"
        file.write_bytes(content)
        dumped = None
        with allow_clear_error():
            dumped = dump_config(load_config(file))
        if dumped is not None:
            file.write_text(dumped, encoding="utf-8")
            assert dump_config(load_config(file)) == dumped


@given(content=yaml_files(COMPARISON))
def test_compare_config_is_loaded_or_rejected(content):
    with temporary_folder() as folder, allow_clear_error():
        file = folder / "compare.yaml"
        file.write_bytes(content)
        load_compare_config(file).runs()


@given(text=st.lists(TEXTS | YAML_SNIPPETS, max_size=2).map("".join))
def test_option_value_is_parsed_or_rejected(text):
    with allow_clear_error():
        parse_yaml(text, where="--option")


@given(content=yaml_files(PRINCIPLE))
def test_principle_reaches_judge_or_is_rejected(content):
    sample = Sample(id="0", prompt=Prompt(text="How are you?"), seed=0, text="Fine.")
    with temporary_folder() as folder, allow_clear_error():
        file = folder / "tone.yaml"
        file.write_bytes(content)
        (principle,) = load_principles([str(file)])
        assert principle.wording in build_pair_question(sample, sample, principle).content[-1]
