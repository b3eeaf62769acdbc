"""The classes of `raftdiff demo photos`."""

from __future__ import annotations

from raftdiff.config.comparison import load_compare_config, merge_settings
from raftdiff.config.loading import PRESETS_DIR, parse_config
from raftdiff.config.photo_classes import describe_photo_class

DEMO = load_compare_config(PRESETS_DIR / "demos" / "photos.yaml").base


def test_default_class_is_car():
    assert merge_settings(DEMO, describe_photo_class("car")) == DEMO


def test_class_is_the_prompt_and_what_the_held_out_rewards_count():
    config = parse_config(merge_settings(DEMO, describe_photo_class("airplane")), where="demo")
    siglip, vit = config.evaluation.held_out_rewards
    assert list(config.prompts.source) == ["a photo of an airplane"]
    assert siglip.options["classes"][0] == "a photo of an airplane"
    assert len(set(siglip.options["classes"])) == 10
    assert 404 in vit.options["labels"]  # airliner
