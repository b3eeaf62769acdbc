"""Models that make images from images in the app: known prompts bring theirs, and pages show them."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
import torch

from raftdiff.app.arena.votes import Pair, PairSide
from raftdiff.app.comparison import generate_comparison
from raftdiff.app.gallery import Gallery
from raftdiff.app.models import ImageSettings, ModelManager
from raftdiff.app.records import ImageRecord
from raftdiff.app.settings import ComparisonSettings
from raftdiff.app.state import AppConfig
from raftdiff.app.tabs import pages
from raftdiff.app.training.templates import ConfigTemplates
from raftdiff.app.voting import Voting
from raftdiff.app.workspace import Workspace
from raftdiff.config.loading import dump_saved_config, validate_settings
from raftdiff.config.schema import ModelConfig
from raftdiff.core.types import Prompt
from raftdiff.data.prompts import serialize_source
from support.families import CALLS, make_pipeline, make_policy, make_prompts
from support.families.image_conditioned import add_input_images
from support.tiny_app import run_config, write_lora

OPTIONAL = "flux2-klein-edit"  # takes an input image, but needs none


@pytest.mark.integration
@pytest.mark.parametrize("family", ["instruct-pix2pix", "sd-ip-adapter", "qwen-image-edit"])
def test_known_prompt_supplies_input_images(family, tmp_path):
    known = make_prompts(family)
    call = {name: value for name, value in CALLS[family].items() if name not in ("height", "width")}
    models = ModelManager(ModelConfig(path="tiny", call_kwargs=call), [], prompts=known, pipeline=make_pipeline(family))
    asked = {"prompts": [known[1].text, "a new text"], "seeds": [3, 4], "steps": 2, "guidance": 1.0}
    *_, rows = generate_comparison(
        validate_settings(ComparisonSettings, asked | {"height": 64, "width": 64}, where=""), models
    )

    policy = make_policy(family)
    policy.runner.call_kwargs |= {"height": 64, "width": 64}
    for row, expected in zip(rows[:2], policy.sample([known[1]] * 2, [3, 4]), strict=True):
        shown = row.images["base"].sample.image
        assert shown.shape == (3, 64, 64)
        torch.testing.assert_close(shown.int(), expected.image.int(), atol=1, rtol=0)
    assert rows[2].images["base"].sample.prompt.input_images == known[0].input_images
    record = ImageRecord(settings=ComparisonSettings(prompts=("any",)))
    [kept] = Gallery(tmp_path / "gallery.sqlite").add([(record, rows[0].images["base"])])
    assert pages.render("board", rows=rows, stored=[[(record, kept)]] * 4, best_of=1).count('alt="input: ') == 4

    side = PairSide(model="base", seed=3, scores={}, png=rows[0].images["base"].png)
    pair = Pair(token="", prompt=known[1].text, left=side, right=side)
    assert pages.render_pair(pair, models.build_prompt(pair.prompt)).count('alt="input"') == 1


@pytest.mark.integration
@pytest.mark.parametrize("is_given", [False, True])
def test_new_project_has_an_optional_input_image_only_from_the_options(tmp_path, is_given):
    make_pipeline(OPTIONAL).save_pretrained(tmp_path / "model")
    source = serialize_source([add_input_images(OPTIONAL, Prompt(text="make it red"), 0)])
    config = run_config(tmp_path / "runs", "editor", tmp_path / "model", prompts={"source": source})
    write_lora(config.paths.lora, seed=0)
    config.paths.config.write_text(dump_saved_config(config))
    options = AppConfig(runs=tmp_path / "runs", base=config.model.path, prompts=source if is_given else None)
    workspace = Workspace(options, "cpu")
    assert workspace.load().build_prompt("a car").input_images
    voting = Voting(workspace, ConfigTemplates(options, workspace.model))
    template = voting.templates.find("votes", config.model.path)
    arena = voting.open(voting.start("cars", template, ["a car"], ImageSettings(steps=1, height=64, width=64)))
    arena.models.generate = Mock(wraps=arena.models.generate)
    pair = arena.generate_pair()
    assert arena.models.generate.call_args.kwargs["with_input_images"] == is_given
    assert bool(arena.build_prompt(pair.prompt).input_images) == is_given
    [image] = arena.models.generate(arena.current_model, "a car", [0], arena.settings, with_input_images=is_given)
    assert bool(image.sample.prompt.input_images) == is_given
