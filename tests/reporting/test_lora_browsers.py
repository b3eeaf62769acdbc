"""What LoRA browsers read in the header of a file and beside it."""

from __future__ import annotations

import json

import pytest

from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Example, Prompt, Sample
from raftdiff.reporting.model_card import build_modelspec, build_provenance


def count_tags(triggers: list[str], captions: list[str], initial_tags: dict) -> dict:
    config = RunConfig.model_validate({"adapter": {"triggers": triggers}})
    samples = [Sample(id=caption, prompt=Prompt(text=caption), seed=0, text="") for caption in captions]
    header = build_provenance(config, [Example(sample=sample, weight=1.0) for sample in samples], initial_tags)
    return json.loads(header["ss_tag_frequency"])


def test_all_triggers_lead_the_only_folder():
    tags = count_tags(["sks", "zwx", "ohwx"], ["sks, red", "zwx, red", "sks, zwx, blue", "a class image"], {})
    assert list(tags) == ["1_sks"]
    assert list(tags["1_sks"].items()) == [("sks", 2), ("zwx", 2), ("ohwx", 1), ("red", 2), ("blue", 1)]


def test_folders_of_a_continued_lora_are_merged():
    initial_tags = {"10_ann": {"ann": 4, "hat": 1}, "5_bob": {"bob": 3, "hat": 2}}
    tags = count_tags(["ann", "bob", "sks"], ["sks, hat"], initial_tags)
    assert tags == {"10_ann": {"ann": 4, "bob": 3, "sks": 1, "hat": 4}}
    assert count_tags(["ann", "bob", "sks"], [], tags) == tags  # as in an export


@pytest.mark.parametrize(
    ("path", "name"),
    [("stabilityai/sdxl-turbo", "stabilityai/sdxl-turbo"), ("/models/a/pony.safetensors", "pony.safetensors")],
)
def test_header_names_the_base_model(path, name):
    config = RunConfig.model_validate({"model": {"path": path}})
    assert build_modelspec(config, [])["ss_sd_model_name"] == name
