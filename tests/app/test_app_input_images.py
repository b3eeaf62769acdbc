"""Models that make images from images in the app: known prompts bring theirs, and pages show them."""

from __future__ import annotations

import pytest
import torch

from raftdiff.app.arena.votes import Pair, PairSide
from raftdiff.app.comparison import generate_comparison
from raftdiff.app.gallery import Gallery
from raftdiff.app.models import ModelManager
from raftdiff.app.records import ImageRecord
from raftdiff.app.settings import ComparisonSettings
from raftdiff.app.tabs import pages
from raftdiff.config.loading import validate_settings
from raftdiff.config.schema import ModelConfig
from support.families import CALLS, make_pipeline, make_policy, make_prompts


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
