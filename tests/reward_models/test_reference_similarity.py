"""The reward `reference-similarity`, against the features of transformers' own model and processor."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from PIL import Image
from transformers import BitImageProcessorPil, Dinov2Model

from raftdiff.config.schema import ReferencesConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.images import decode_image, to_tensor
from raftdiff.reward_models.reference_similarity import ReferenceSimilarityReward
from support.references import BLUE, RED, save_tiny_dino, write_examples


@pytest.fixture(scope="module")
def folder(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("references")
    save_tiny_dino(folder / "dino")
    write_examples(folder / "liked", 5, RED)
    write_examples(folder / "disliked", 3, BLUE)
    write_examples(folder / "samples", 2, (120, 120, 120))
    return folder


def read_samples(folder: Path) -> list[Sample]:
    images = [to_tensor(decode_image("", file)) for file in sorted(folder.iterdir())]
    return [Sample(id=str(index), prompt=Prompt(text=""), seed=0, image=image) for index, image in enumerate(images)]


@torch.no_grad()
def embed(dino: Path, files: list[Path], compare: str) -> torch.Tensor:
    inputs = BitImageProcessorPil.from_pretrained(dino)([decode_image("", file) for file in files], return_tensors="pt")
    output = Dinov2Model.from_pretrained(dino)(**inputs, output_hidden_states=True)
    if compare == "content":
        return output.last_hidden_state[:, 0]
    patches = output.hidden_states[3][:, 1:]
    return torch.cat([patches.mean(1), patches.std(1)], dim=1)


def mean_cosine(folder: Path, files: list[Path], compare: str = "content") -> torch.Tensor:
    sample_BD = embed(folder / "dino", sorted((folder / "samples").iterdir()), compare)
    return F.cosine_similarity(sample_BD[:, None], embed(folder / "dino", files, compare), dim=-1).mean(dim=1)


@pytest.mark.integration
@pytest.mark.parametrize(("compare", "contrast"), [("content", 0.5), ("style", 1.0)])
def test_score_subtracts_disliked_images_or_baseline(folder, compare, contrast):
    samples = read_samples(folder / "samples")
    liked_B = mean_cosine(folder, [*(folder / "liked").iterdir()], compare)
    expected_B = liked_B - contrast * mean_cosine(folder, [*(folder / "disliked").iterdir()], compare)

    references = ReferencesConfig(path=folder / "liked", disliked=folder / "disliked")
    with_disliked = ReferenceSimilarityReward(references, folder / "dino", compare=compare, batch_size=2)
    assert not with_disliked.needs_baseline
    torch.testing.assert_close(with_disliked.score(samples), expected_B)

    reward = ReferenceSimilarityReward(folder / "liked", folder / "dino", compare=compare)
    torch.testing.assert_close(reward.score(samples), liked_B)
    reward.set_baseline(read_samples(folder / "disliked"))
    torch.testing.assert_close(reward.score(samples), expected_B)

    images = (torch.stack([sample.image for sample in samples]) / 255).requires_grad_()
    score_B = reward.score_with_gradients(images, ["", ""])
    torch.testing.assert_close(score_B, expected_B)
    [gradient] = torch.autograd.grad(score_B.sum(), images)
    assert (reward.score_with_gradients(images + gradient.sign() / 255, ["", ""]) > score_B).all()


@pytest.mark.parametrize(("split", "count"), [("train", 4), ("held-out", 1)])
def test_split_uses_only_its_examples(folder, split, count):
    reward = ReferenceSimilarityReward(folder / "liked", folder / "dino", split=split)
    files = [image.path for image in getattr(reward.references, split.replace("-", "_"))]
    assert len(files) == count
    torch.testing.assert_close(reward.score(read_samples(folder / "samples")), mean_cosine(folder, files))


def test_only_copies_are_near_copies(folder):
    reward = ReferenceSimilarityReward(folder / "liked", folder / "dino", split="train")
    copies = reward.find_nearest(read_samples(folder / "liked"))
    assert [match.name for match in copies] == [f"{index}.png" for index in range(5)]
    assert all(match.is_near_copy for match in copies)
    assert not any(match.is_near_copy for match in reward.find_nearest(read_samples(folder / "samples")))


def test_judge_warns_of_a_copy_that_only_its_encoder_sees(folder, tmp_path, caplog):
    for name, (red, green, blue) in {"red": RED, "blue": BLUE}.items():
        Image.new("RGB", (32, 32), (red, green, blue)).save(tmp_path / f"{name}.png")
        Image.new("RGB", (32, 32), (red, green + 1, blue)).save(tmp_path / f"{name}-copy.png")
    ReferenceSimilarityReward(tmp_path, folder / "dino", split="held-out")
    assert "-copy.png" in caplog.text


def test_style_needs_dinov2(folder):
    with pytest.raises(ConfigError, match="compare: style"):
        ReferenceSimilarityReward(folder / "liked", "shapes", compare="style")
