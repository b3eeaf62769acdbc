"""What LoRA browsers read in the header of a file and beside it."""

from __future__ import annotations

import json

import pytest

from raftdiff.config.schema import RunConfig
from raftdiff.reporting.model_card import build_modelspec, build_provenance


def test_tags_are_the_triggers_in_one_folder():
    config = RunConfig.model_validate({"adapter": {"triggers": ["sks", "zwx, red hat"]}})
    tags = json.loads(build_provenance(config)["ss_tag_frequency"])
    assert tags == {"1_sks": {"sks": 1, "zwx": 1, "red hat": 1}}


@pytest.mark.parametrize(
    ("path", "name"),
    [("stabilityai/sdxl-turbo", "stabilityai/sdxl-turbo"), ("/models/a/pony.safetensors", "pony.safetensors")],
)
def test_header_names_the_base_model(path, name):
    config = RunConfig.model_validate({"model": {"path": path}})
    assert build_modelspec(config, [])["ss_sd_model_name"] == name
