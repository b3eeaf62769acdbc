"""Rewards that read what an image shows: GenEval's checks and OCR."""

from __future__ import annotations

import json
import math
import re
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image, ImageDraw, ImageFont
from transformers import CLIPTokenizer, Owlv2Config, Owlv2ForObjectDetection, Owlv2ImageProcessor, Owlv2Processor

from raftdiff.core.errors import DataError
from raftdiff.core.types import Prompt, Sample
from raftdiff.reward_models.content.geneval import GenEvalReward, check_requirements, find_relations, parse_requirements
from raftdiff.reward_models.content.ocr import OcrReward, edit_similarity, word_similarity
from raftdiff.shapes import get_weights_path
from support.gpu import assert_scores_as_on_a_cpu, needs_gpu

CUP = torch.tensor([0.0, 40.0, 20.0, 60.0])
DOG = torch.tensor([60.0, 40.0, 100.0, 80.0])


def sample(text: str, image: Image.Image | None = None, **metadata: Any) -> Sample:
    pixels = np.asarray(image or Image.new("RGB", (64, 64), "white"))
    return Sample(
        id="a", prompt=Prompt(text=text, metadata=metadata), seed=0, image=torch.tensor(pixels).permute(2, 0, 1)
    )


@pytest.mark.parametrize(
    ("box", "other", "expected"),
    [
        (CUP, DOG, {"left of"}),
        (DOG, CUP, {"right of"}),
        (CUP, CUP + torch.tensor([0, 30, 0, 30]), {"above"}),
        (CUP + 50, CUP, {"right of", "below"}),
        (CUP, CUP + 3, set()),  # closer than a tenth of their summed sizes
        (CUP, CUP, set()),
    ],
)
def test_geneval_positions_match_benchmark(box, other, expected):
    assert find_relations(box, other) == expected


@pytest.mark.parametrize(
    ("include", "exclude", "met"),
    [
        ([{"class": "cup", "count": 1}], [], [True]),
        ([{"class": "cup", "count": 2}], [], [False]),
        ([{"class": "cup", "count": 1}], [{"class": "cup", "count": 2}], [True, True]),
        ([{"class": "dog", "count": 2}], [{"class": "dog", "count": 3}, {"class": "cup"}], [True, True, False]),
        ([{"class": "cup", "count": 1, "color": "red"}], [], [True, True]),
        ([{"class": "cup", "count": 1, "color": "blue"}], [], [True, False]),
        ([{"class": "dog", "count": 1}, {"class": "cup", "count": 1, "position": ["left of", 0]}], [], [True] * 3),
        ([{"class": "cat", "count": 1}, {"class": "cup", "position": ["left of", 0]}], [], [False, True, False]),
    ],
)
def test_geneval_checks_each_requirement(include, exclude, met):
    found = {"cup": [CUP], "dog": [DOG, DOG + 5], "cat": []}
    wanted = parse_requirements(sample("a photo", include=include, exclude=exclude).prompt)
    assert [*check_requirements(*wanted, found, lambda boxes, name: ["red"] * len(boxes))] == met


@pytest.mark.parametrize(("colors", "is_red"), [(["blue", "red"], False), (["red", "blue"], True)])
def test_geneval_checks_color_of_most_confident_detections(colors, is_red):
    wanted = parse_requirements(sample("a red cup", include=[{"class": "cup", "color": "red"}]).prompt)
    results = check_requirements(*wanted, {"cup": [CUP, CUP + 30]}, lambda boxes, name: colors[: len(boxes)])
    assert list(results) == [True, is_red]


@pytest.mark.parametrize(
    ("metadata", "message"),
    [
        ({"include": [{"count": 1}]}, "class.*evaluation_metadata.jsonl"),
        ({"include": [{"class": "cup", "position": ["near", 0]}]}, "'left of', 'right of', 'above' or 'below'"),
        ({"include": [{"class": "cup", "position": ["above", 0]}]}, "must refer to an earlier object"),
    ],
)
def test_geneval_rejects_malformed_requirements(metadata, message):
    with pytest.raises(DataError, match=message):
        parse_requirements(sample("a photo of a cup", **metadata).prompt)


@pytest.fixture
def detector(tmp_path) -> Path:
    """An OWLv2 with random weights, which finds objects of every class at the lowest threshold."""
    tokenizer = CLIPTokenizer.from_pretrained(get_weights_path("clip"))
    size = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = Owlv2Config(
        text_config=size | {"vocab_size": len(tokenizer), "max_position_embeddings": 77},
        vision_config=size | {"image_size": 32, "patch_size": 8},
        projection_dim=16,
    )
    torch.manual_seed(20)
    Owlv2ForObjectDetection(config).save_pretrained(tmp_path)
    Owlv2Processor(Owlv2ImageProcessor(size={"height": 32, "width": 32}), tokenizer).save_pretrained(tmp_path)
    return tmp_path


@needs_gpu
def test_geneval_on_gpu_matches_cpu(detector):
    make = partial(GenEvalReward, detector, threshold=0.0, model=get_weights_path("clip"), pretrained=None)
    wanted = [{"class": "circle", "count": 1, "color": "red"}, {"class": "square", "count": 1}]
    assert_scores_as_on_a_cpu(make, [sample("two shapes", include=wanted)])


def test_geneval_reads_image_with_detector_and_clip(detector):
    reward = GenEvalReward(detector, threshold=0.0, model=get_weights_path("clip"), pretrained=None)
    wanted = [{"class": "circle", "count": 1}, {"class": "square", "count": 1}]
    impossible = [{"class": "circle", "count": 1000, "color": "red"}]
    strict = GenEvalReward(detector, threshold=1.0, strict=True, model=get_weights_path("clip"), pretrained=None)
    samples = [sample("two shapes", include=wanted), sample("many shapes", include=impossible)]
    assert reward.score(samples).tolist() == [1.0, 0.0]
    assert strict.score(samples).tolist() == [0.0, 0.0]


@pytest.mark.slow
def test_ocr_reads_quoted_text():
    image = Image.new("RGB", (256, 96), "white")
    ImageDraw.Draw(image).text((16, 24), "Open today", fill="black", font=ImageFont.load_default(40))
    texts = ['a sign that says "OPEN TODAY"', 'a sign that says "open Monday"', "a sign"]
    same, other, none = OcrReward().score([sample(text, image) for text in texts]).tolist()
    assert same == 1.0 and 0 < other < 1 and math.isnan(none)


def test_ocr_similarity_uses_edit_distance_and_allows_extra_text():
    assert edit_similarity("open", "shopopendaily") == 1.0
    assert edit_similarity("open", "opan") == 0.75
    assert edit_similarity("open", "somethingelse") == 0.0 == edit_similarity("open", "")


def draw_sign(*lines: str) -> Image.Image:
    image = Image.new("RGB", (256, 192), "white")
    for index, line in enumerate(lines):
        ImageDraw.Draw(image).text((16, 24 + 80 * index), line, fill="black", font=ImageFont.load_default(44))
    return image


@pytest.mark.slow
@pytest.mark.parametrize(("rule", "expected"), [("words", [4 / 6, 1.0, 0.4, 0.0]), ("flow-grpo", [1.0] * 4)])
def test_ocr_rules_on_rendered_signs(rule, expected):
    samples = [
        sample('a sign "OPEN"', draw_sign("OOPENN")),
        sample('"OPEN" below the name "BAKERY"', draw_sign("BAKERY", "OPEN")),
        sample('"OPEN" below the name "BAKERY"', draw_sign("OPEN")),
        sample('a sign "OPEN"', draw_sign("OPEN").rotate(180)),
    ]
    assert OcrReward(rule=rule).score(samples).tolist() == pytest.approx(expected)


@pytest.mark.parametrize(
    ("quotes", "text", "expected"),
    [
        (["OPEN"], "OOPENN", 4 / 6),
        (["OPEN"], "OPAN", 0.75),
        (["OPEN"], "", 0.0),
        (["OPEN", "BAKERY"], "BAKERY OPEN", 1.0),
        (["Open today!"], "OPENTODAY", 1.0),
        (["OPEN"], "OPEN OPEN", 0.9),  # half of the text is extra
        (["OPEN", "OPEN NOW"], "OPEN NOW", 7 / 11),  # a word counts once
        (["欢迎", "光临"], "光临欢迎", 1.0),
    ],
)
def test_ocr_word_similarity(quotes, text, expected):
    assert word_similarity(quotes, text) == pytest.approx(expected)


@pytest.mark.parametrize(("num_cats", "passes"), [(1, False), (2, True), (3, False), (9, False)])
def test_geneval_example_of_guide_asks_for_exactly_two(num_cats, passes):
    guide = (Path(__file__).parents[2] / "docs" / "rewards.md").read_text(encoding="utf-8")
    [row] = re.findall(r'^{"prompt": "a photo of two cats".*', guide, re.MULTILINE)
    wanted = parse_requirements(Prompt(text="", metadata=json.loads(row)))
    assert all(check_requirements(*wanted, {"cat": [CUP] * num_cats}, lambda boxes, name: [])) == passes
