"""The toy scorers that ship with the package, and the labels they are trained by."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch

from raftdiff.core.types import Prompt, Sample
from raftdiff.reward_models.aesthetic import AestheticReward
from raftdiff.reward_models.clip import ClipReward
from raftdiff.reward_models.encoders import load_clip_encoder
from raftdiff.shapes import WEIGHTS_DIR
from raftdiff.shapes.captions import BACKGROUNDS, COLORS, parse_caption, random_caption
from raftdiff.shapes.oracle import analyze_image, judge_caption
from raftdiff.shapes.rewards import ShapesRatingReward
from raftdiff.shapes.scenes import Scene, SceneObject, random_scene
from tools.shapes import scorers as shapes_scorers
from tools.shapes.pipeline import build_tokenizer


@pytest.fixture(scope="module")
def scenes():
    """Fresh ones of the training mixture."""
    return shapes_scorers.labeled_scenes(300, seed=77)


@pytest.mark.integration
def test_labels_agree_with_exact_judge(scenes):
    captions = scenes.captions
    rng = np.random.default_rng(5)
    others = [random_caption(rng) for _ in range(100)]
    asked = torch.tensor([shapes_scorers.encode_caption_facts(c) for c in [*captions, *others]])
    true_BT = shapes_scorers.match_facts(asked, scenes.shown_N2)
    assert true_BT[:, : len(captions)].diagonal().all()
    agreed = []
    for i, image in enumerate(scenes.pixels.permute(0, 2, 3, 1).numpy()):
        reading = analyze_image(image)
        for j, other in enumerate(others):
            judged = all(judge_caption(reading, other).values())
            agreed.append(judged == bool(true_BT[i, len(captions) + j]))
    assert np.mean(agreed) > 0.998


def test_relation_labels_include_inverse():
    caption = parse_caption("a red circle above a blue square")
    shown = torch.tensor([shapes_scorers.encode_scene_facts(caption, random_scene(caption, np.random.default_rng(0)))])
    same = ["a blue square below a red circle"]
    other = ["a blue square above a red circle", "a blue circle below a red square", "a red circle"]
    asked = torch.tensor([shapes_scorers.encode_caption_facts(parse_caption(text)) for text in [*same, *other]])
    assert shapes_scorers.match_facts(asked, shown).tolist() == [[True, False, False, False]]


def test_position_labels_are_per_color():
    caption = parse_caption("a red circle above a blue square")
    red = SceneObject(shape="circle", rgb=COLORS["red"], x=32, y=16, radius=8)
    blue = SceneObject(shape="square", rgb=COLORS["blue"], x=48, y=48, radius=8)
    found = shapes_scorers.compute_centroids(caption, Scene(objects=(red, blue), background_rgb=BACKGROUNDS["gray"]))
    place_of = dict(zip(COLORS, found, strict=True))
    assert (place_of["red"], place_of["blue"]) == ((0, -0.5), (0.5, 0.5))
    assert all(math.isnan(x) for color in ("green", "orange") for x in place_of[color])


def test_contrastive_loss_leaves_true_pairs_out():
    # Of three texts the first is image 0's own, the second image 1's; the third is true of image 0 too.
    similarity = torch.tensor([[2.0, 1.0, 5.0], [0.0, 3.0, 1.0]])
    true = torch.tensor([[True, False, True], [False, True, False]])
    to_text = (math.log(1 + math.exp(1 - 2)) + math.log(1 + math.exp(0 - 3) + math.exp(1 - 3))) / 2
    to_image = (math.log(1 + math.exp(0 - 2)) + math.log(1 + math.exp(1 - 3))) / 2
    loss = shapes_scorers.contrastive_loss(similarity, torch.tensor([0, 1]), true)
    assert loss.item() == pytest.approx((to_text + to_image) / 2, abs=1e-6)


@pytest.mark.integration
def test_saved_clip_loads_in_open_clip_with_its_tokenizer(tmp_path, scenes):
    torch.manual_seed(0)
    tokenizer = build_tokenizer()
    model = shapes_scorers.build_clip(tokenizer).eval()
    assert sum(p.numel() for p in model.parameters()) < 852_000
    shapes_scorers.save_clip(model, tokenizer, tmp_path)
    encoder = load_clip_encoder(tmp_path)
    texts = ["two red crosses on a cyan background", "a blue square"]
    with torch.no_grad():
        text_TD = shapes_scorers.embed_texts(model, tokenizer, texts)
        image_BD = shapes_scorers.embed_images(model, scenes.pixels[:1] / 255)
    assert encoder.text_features(texts).numpy() == pytest.approx(text_TD.numpy(), abs=5e-3)
    assert encoder.image_features(scenes.pixels[:1]).numpy() == pytest.approx(image_BD.numpy(), abs=5e-3)


@pytest.mark.integration
def test_shipped_clip_tells_captions_from_hard_negatives(scenes):
    encoder = ClipReward(WEIGHTS_DIR / "clip").encoder
    rng = np.random.default_rng(6)
    asked, won = [], []
    for i, caption in enumerate(scenes.captions):
        for wrong in shapes_scorers.hard_negatives(caption, rng):
            asked_1 = torch.tensor([shapes_scorers.encode_caption_facts(wrong)])
            if not shapes_scorers.match_facts(asked_1, scenes.shown_N2[i : i + 1]).item():
                asked.append((i, str(caption), str(wrong)))
    image_BD = encoder.image_features(scenes.pixels)
    for i, right, wrong in asked:
        right_and_wrong = encoder.text_features([right, wrong]) @ image_BD[i]
        won.append(bool(right_and_wrong[0] > right_and_wrong[1]))
    assert len(won) > 500 and np.mean(won) > 0.9


@pytest.mark.integration
def test_shipped_aesthetic_head_follows_true_rating(scenes):
    judged = [Sample(id=str(i), prompt=Prompt(text=""), seed=0, image=x) for i, x in enumerate(scenes.pixels)]
    reward = AestheticReward(WEIGHTS_DIR / "aesthetic" / "aesthetic.safetensors", WEIGHTS_DIR / "clip")
    predicted, true = reward.score(judged), ShapesRatingReward().score(judged)
    assert torch.corrcoef(torch.stack([predicted, true]))[0, 1] > 0.85
    assert (predicted - true).abs().mean() < 1
