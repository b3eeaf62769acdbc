"""Vision models as their publishers wrote them, on photographs that installed packages bring."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from PIL import Image, ImageOps
from torchvision.transforms.v2 import functional as transforms
from transformers import AutoProcessor

from raftdiff.core.types import Prompt, Sample
from raftdiff.reward_models.clip import ClipReward
from raftdiff.reward_models.encoders import load_image_encoder
from raftdiff.reward_models.outputs import to_pil
from raftdiff.reward_models.reference_similarity import ReferenceSimilarityReward
from support.gradients import check_gradients

SIGLIP = "google/siglip-base-patch16-224"
PHOTOGRAPHS = {
    "a running cheetah": "gradio/media_assets/images/cheetah.jpg",
    "a lion resting on a rock": "gradio/media_assets/images/lion.jpg",
    "the Eiffel Tower at night": "gradio/media_assets/images/tower.jpg",
    "a woman in a navy uniform": "matplotlib/mpl-data/sample_data/grace_hopper.jpg",
}


@pytest.fixture(scope="module")
def photographs() -> list[Sample]:
    """Photographs of several proportions, with captions."""
    found = []
    for caption, name in PHOTOGRAPHS.items():
        package, _, path = name.partition("/")
        spec = find_spec(package)
        assert spec and spec.origin
        image = transforms.pil_to_tensor(Image.open(Path(spec.origin).parent / path).convert("RGB"))
        found.append(Sample(id=caption, prompt=Prompt(text=caption), seed=0, image=image))
    return found


def test_siglip_matches_transformers_and_ranks_captions(download, photographs):
    reward = ClipReward(download(SIGLIP), scale=None)
    captions, images = list(PHOTOGRAPHS), [to_pil(photograph) for photograph in photographs]
    inputs = AutoProcessor.from_pretrained(SIGLIP)(
        text=captions, images=images, padding="max_length", truncation=True, return_tensors="pt"
    )
    with torch.no_grad():
        expected_BB = reward.encoder.model(**inputs).logits_per_image
    pairs = [
        Sample(id=caption, prompt=Prompt(text=caption), seed=0, image=photograph.image)
        for photograph in photographs
        for caption in captions
    ]
    score_BB = reward.score(pairs).view(len(images), len(captions))
    torch.testing.assert_close(score_BB, expected_BB, atol=1e-4, rtol=0)
    assert score_BB.argmax(dim=1).tolist() == list(range(len(captions)))


def test_siglip_has_gradients(download):
    check_gradients(ClipReward(download(SIGLIP)), 224, within=0.01)


@pytest.mark.parametrize("name", ["facebook/dinov2-small", "google/vit-base-patch16-224", "timm/resnet18.a1_in1k"])
def test_image_encoder_embeds_similar_animals_closely(download, photographs, name):
    cheetah, lion, tower, woman = load_image_encoder(download(name)).image_features([p.image for p in photographs])
    assert cheetah @ lion > max(cheetah @ tower, cheetah @ woman, lion @ tower, lion @ woman)


def edit(sample: Sample, function: Callable[[Image.Image], Image.Image]) -> Sample:
    return replace(sample, image=transforms.pil_to_tensor(function(transforms.to_pil_image(sample.image))))


def save_examples(samples: list[Sample], folder: Path) -> Path:
    for index, sample in enumerate(samples):
        transforms.to_pil_image(sample.image).save(folder / f"{index}.jpg")
    return folder


@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
def test_style_reward_prefers_style_on_other_subjects(download, photographs, tmp_path, dtype):
    def tone(image: Image.Image) -> Image.Image:
        return ImageOps.colorize(image.convert("L"), "navy", "pink")

    toned = [edit(photograph, tone) for photograph in photographs]
    model = download("facebook/dinov2-small")
    reward = ReferenceSimilarityReward(save_examples(toned[:2], tmp_path), model, compare="style", dtype=dtype)
    reward.set_baseline(photographs[:2])
    assert reward.score(toned[2:]).min() > reward.score(photographs).max()


@pytest.mark.parametrize("name", ["facebook/dinov2-small", SIGLIP])
def test_mirrored_example_is_near_copy_and_similar_animal_is_not(download, photographs, tmp_path, name):
    cheetah, *examples = photographs
    reward = ReferenceSimilarityReward(save_examples(examples, tmp_path), download(name))
    matches = reward.find_nearest([cheetah, *(edit(example, ImageOps.mirror) for example in examples)])
    assert [match.name for match in matches] == ["0.jpg", "0.jpg", "1.jpg", "2.jpg"]
    assert [match.is_near_copy for match in matches] == [False, True, True, True]
