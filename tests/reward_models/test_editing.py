"""Rewards that see the image that was edited: the formulas on the embeddings of the models' own library."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import open_clip
import pytest
import torch
from PIL import Image
from transformers import BitImageProcessorPil, Dinov2Model

from raftdiff.core.errors import DataError, ScoringError
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.input_images import store_input_image
from raftdiff.principles import load_principles
from raftdiff.reward_models.editing import ClipDirectionalReward, InputSimilarityReward
from raftdiff.reward_models.judges.judge import build_grade_question, build_pair_question
from raftdiff.reward_models.outputs import to_pil
from raftdiff.reward_models.scoring import score_and_classify
from raftdiff.shapes import WEIGHTS_DIR
from raftdiff.shapes.captions import parse_caption
from raftdiff.shapes.scenes import random_scene, render
from support.gpu import assert_scores_as_on_a_cpu, needs_gpu
from support.references import save_tiny_dino

CAPTIONS = ("a large red circle on a white background", "a large blue circle on a white background")


def render_caption(caption: str) -> torch.Tensor:
    return torch.from_numpy(render(random_scene(parse_caption(caption), np.random.default_rng(0)))).permute(2, 0, 1)


@pytest.fixture
def edited_sample(tmp_path) -> Sample:
    """A red circle that became blue."""
    before, after = map(render_caption, CAPTIONS)
    prompt = Prompt(
        text="make the circle blue",
        metadata=dict(zip(("original_prompt", "edited_prompt"), CAPTIONS, strict=True)),
        input_images={"image": (store_input_image(before, tmp_path / "input_images"),)},
    )
    return Sample(id="a", prompt=prompt, seed=0, image=after)


@pytest.fixture
def dino(tmp_path) -> Path:
    return save_tiny_dino(tmp_path / "dino")


def test_input_similarity_is_dino_cls_cosine(dino, edited_sample):
    model, processor = Dinov2Model.from_pretrained(dino).eval(), BitImageProcessorPil.from_pretrained(dino)
    both = [Image.fromarray(render_caption(caption).permute(1, 2, 0).numpy()) for caption in CAPTIONS]
    with torch.no_grad():
        tokens = model(**processor(both, return_tensors="pt")).last_hidden_state[:, 0]
    unedited = replace(edited_sample, image=render_caption(CAPTIONS[0]))

    scores = InputSimilarityReward(dino).score([edited_sample, unedited])

    assert scores.tolist() == pytest.approx([torch.cosine_similarity(*tokens, dim=0).item(), 1], abs=1e-5)
    assert scores[0] < 0.999


def test_directional_similarity_is_cosine_of_changes(edited_sample):
    model = open_clip.create_model(f"local-dir:{WEIGHTS_DIR / 'clip'}", require_pretrained=True).eval()
    tokenize = open_clip.get_tokenizer(f"local-dir:{WEIGHTS_DIR / 'clip'}")
    mean, std = (torch.tensor(model.visual.preprocess_cfg[name]).view(3, 1, 1) for name in ("mean", "std"))
    with torch.no_grad():
        images = model.encode_image(
            torch.stack([(render_caption(c) / 255 - mean) / std for c in CAPTIONS]), normalize=True
        )
        captions = model.encode_text(tokenize(list(CAPTIONS)), normalize=True)
    expected = torch.cosine_similarity(images[1] - images[0], captions[1] - captions[0], dim=0).item()
    unedited = replace(edited_sample, image=render_caption(CAPTIONS[0]))

    scores = ClipDirectionalReward("shapes").score([edited_sample, unedited])

    assert scores.tolist() == pytest.approx([expected, 0], abs=1e-5) and expected > 0.2


def test_prompt_without_required_fields_is_not_scored(dino, edited_sample):
    bare = replace(edited_sample, prompt=Prompt(text="make it blue"))
    with pytest.raises(ScoringError, match="it needs the input image `image`"):
        score_and_classify([bare], InputSimilarityReward(dino), require_any=True)
    with pytest.raises(DataError, match="'make it blue' has no input image `image`"):
        InputSimilarityReward(dino).score([bare])
    for metadata in ({}, {"original_prompt": "a circle", "edited_prompt": 3}):
        uncaptioned = replace(edited_sample, prompt=replace(edited_sample.prompt, metadata=metadata))
        with pytest.raises(ScoringError, match="the columns `original_prompt` and `edited_prompt`"):
            score_and_classify([uncaptioned], ClipDirectionalReward("shapes"), require_any=True)


def test_judge_gets_input_image_before_edits(edited_sample):
    [principle] = load_principles(["edit/instruction"])
    before = Image.fromarray(render_caption(CAPTIONS[0]).permute(1, 2, 0).numpy())
    other = replace(edited_sample, id="b", image=255 - render_caption(CAPTIONS[1]))

    pair, grade = build_pair_question(edited_sample, other, principle), build_grade_question(edited_sample, principle)

    assert [part for part in pair.content if not isinstance(part, str)] == [
        before,
        to_pil(edited_sample),
        to_pil(other),
    ]
    assert [part for part in grade.content if not isinstance(part, str)] == [before, to_pil(edited_sample)]
    assert str(pair.content[0]).endswith("\n\nThe prompt's input `image`:\n")
    elsewhere = replace(edited_sample, prompt=replace(edited_sample.prompt, input_images={}))
    # The delimiters depend on all that is judged.
    assert build_grade_question(elsewhere, principle).system_prompt != grade.system_prompt


@needs_gpu
def test_input_similarity_on_gpu_matches_cpu(dino, edited_sample):
    assert_scores_as_on_a_cpu(partial(InputSimilarityReward, dino), [edited_sample])


@needs_gpu
def test_directional_similarity_on_gpu_matches_cpu(edited_sample):
    assert_scores_as_on_a_cpu(partial(ClipDirectionalReward, "shapes"), [edited_sample])
