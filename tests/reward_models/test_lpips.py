"""LPIPS in its published format, on a random backbone, against a reference implementation."""

from __future__ import annotations

import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from raftdiff.core.errors import ConfigError, DataError, WeightsError
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.input_images import store_input_image
from raftdiff.functional.diversity import compute_diversity
from raftdiff.loop.rounds import run_rounds
from raftdiff.reward_models.editing import BackgroundLpipsReward
from raftdiff.reward_models.lpips import BACKBONE_FILE, HEADS_FILE, Lpips
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.storage.samples import SampleStore
from support.gpu import assert_scores_as_on_a_cpu, needs_gpu
from support.tiny_runs import make_pipeline_run, make_tiny_config

# AlexNet's convolutions (Krizhevsky 2014) by their place in torchvision's file: channels in and out, kernel, stride,
# padding, and whether a maximum over 3x3 in steps of 2 is taken before them.
CONVOLUTIONS = {
    0: (3, 64, 11, 4, 2, False),
    3: (64, 192, 5, 1, 2, True),
    6: (192, 384, 3, 1, 1, True),
    8: (384, 256, 3, 1, 1, False),
    10: (256, 256, 3, 1, 1, False),
}


@pytest.fixture(scope="module")
def weights_folder(tmp_path_factory) -> Path:
    """A folder with the two files."""
    folder = tmp_path_factory.mktemp("lpips")
    random = torch.Generator().manual_seed(0)
    backbone = {"classifier.6.weight": torch.ones(2, 2)}
    for layer, (channels, out, side, *_) in CONVOLUTIONS.items():
        scale = (channels * side * side) ** -0.5
        backbone[f"features.{layer}.weight"] = scale * torch.randn(out, channels, side, side, generator=random)
        backbone[f"features.{layer}.bias"] = scale * torch.randn(out, generator=random)
    widths = [out for _, out, *_ in CONVOLUTIONS.values()]
    heads = {f"lin{i}.model.1.weight": torch.rand(1, width, 1, 1, generator=random) for i, width in enumerate(widths)}
    torch.save(backbone, folder / BACKBONE_FILE)
    torch.save(heads, folder / HEADS_FILE)
    return folder


def sample(seed: int, height: int = 48, width: int = 40) -> Sample:
    pixels = torch.randint(0, 256, (3, height, width), generator=torch.Generator().manual_seed(seed))
    return Sample(id=str(seed), prompt=Prompt(text="a"), seed=seed, image=pixels.to(torch.uint8))


def compute_reference_distance(folder: Path, one: Sample, other: Sample) -> float:
    """The distance of two images."""
    backbone, heads = torch.load(folder / BACKBONE_FILE), torch.load(folder / HEADS_FILE)
    shift, scale = np.array([-0.030, -0.088, -0.188]), np.array([0.458, 0.448, 0.450])
    maps = []
    for image in (one.image, other.image):
        x = (image.numpy().astype(np.float64) / 255 * 2 - 1 - shift[:, None, None]) / scale[:, None, None]
        x = torch.from_numpy(x)[None]
        layers = []
        for layer, (*_, stride, padding, pooled) in CONVOLUTIONS.items():
            if pooled:
                x = F.max_pool2d(x, 3, 2)
            weight, bias = (backbone[f"features.{layer}.{part}"].double() for part in ("weight", "bias"))
            x = F.conv2d(x, weight, bias, stride, padding).clamp(min=0)
            layers.append(x[0].numpy())
        maps.append(layers)
    total = 0.0
    for i, (a, b) in enumerate(zip(*maps, strict=True)):
        a, b = (m / (np.sqrt((m**2).sum(axis=0)) + 1e-10) for m in (a, b))
        weights = heads[f"lin{i}.model.1.weight"].double().numpy().reshape(-1, 1, 1)
        total += (weights * (a - b) ** 2).sum(axis=0).mean()
    return total


@pytest.mark.integration
def test_diversity_is_mean_pairwise_lpips(weights_folder):
    samples = [sample(seed) for seed in range(3)]
    pairs = [compute_reference_distance(weights_folder, samples[i], samples[j]) for i, j in ((0, 1), (0, 2), (1, 2))]
    groups = samples, samples[:1], [samples[0], samples[0]]
    group, lone, same = (compute_diversity(group, Lpips(weights_folder)) for group in groups)
    assert group == pytest.approx(np.mean(pairs), rel=1e-5) and min(pairs) > 0.01
    assert np.isnan(lone) and same == 0


@pytest.mark.integration
def test_lpips_is_batch_invariant(weights_folder):
    lpips, samples = Lpips(weights_folder), [sample(seed, 33, 65) for seed in range(9)]
    assert lpips(samples).numpy() == pytest.approx(torch.cat([lpips([one]) for one in samples]).numpy(), abs=1e-6)


@pytest.mark.integration
def test_run_uses_lpips_diversity_and_records_weights(weights_folder, tmp_path):
    config = make_tiny_config(
        tmp_path,
        rounds=1,
        model={"height": 32, "width": 32},
        evaluation={"seeds_per_prompt": 2, "lpips": str(weights_folder)},
    )
    result = run_rounds(make_pipeline_run(config))
    groups: dict[str, list[Sample]] = {}
    for one in SampleStore(config.folder / "evaluation" / "guidance-1").read_samples(0):
        groups.setdefault(one.prompt.id, []).append(one)
    expected = np.mean([compute_reference_distance(weights_folder, *pair) for pair in groups.values()])
    assert result.base[0].metrics["diversity"].mean == pytest.approx(expected, rel=1e-4)
    found, _ = CheckpointManager(config.folder / "checkpoints").load_latest()
    assert found.meta["diversity"].startswith(f"{BACKBONE_FILE} (sha256 ")


def test_background_reward_compares_outside_mask(weights_folder, tmp_path):
    before, after = sample(0), sample(1)
    assert before.image is not None and after.image is not None
    mask = torch.zeros_like(before.image)
    mask[:, 10:30, :20] = 255
    images = {
        "image": (store_input_image(before.image, tmp_path),),
        "mask_image": (store_input_image(mask, tmp_path),),
    }
    edited = replace(after, prompt=Prompt(text="a", input_images=images))
    outside = [replace(one, image=one.image.where(mask == 0, 0)) for one in (before, after) if one.image is not None]
    same_outside = replace(edited, image=after.image.where(mask > 0, before.image))

    scores = BackgroundLpipsReward(weights_folder).score([edited, same_outside])

    assert (
        scores.tolist() == pytest.approx([-compute_reference_distance(weights_folder, *outside), 0], rel=1e-5)
        and scores[0] < -0.01
    )
    with pytest.raises(DataError, match="same size, but they have 40x33, 40x48, 40x48"):
        BackgroundLpipsReward(weights_folder).score([replace(edited, image=sample(1, 33).image)])


def assert_rejected(words: str, folder: Path) -> None:
    with pytest.raises(WeightsError, match=words) as raised:
        Lpips(folder)
    assert "\n" not in str(raised.value)


def test_missing_or_wrong_weights_are_rejected(weights_folder, tmp_path):
    assert_rejected(f"no {BACKBONE_FILE} at", tmp_path)
    assert_rejected(f"no {BACKBONE_FILE} at .*nowhere", tmp_path / "nowhere")
    (tmp_path / BACKBONE_FILE).write_bytes((weights_folder / BACKBONE_FILE).read_bytes())
    assert_rejected(f"no {HEADS_FILE} at", tmp_path)
    heads = torch.load(weights_folder / HEADS_FILE)
    torch.save(heads | {"lin1.model.1.weight": torch.ones(1, 64, 1, 1)}, tmp_path / HEADS_FILE)
    assert_rejected("does not contain the LPIPS weights", tmp_path)
    torch.save(heads | {"lin1.model.1.weight": -heads["lin1.model.1.weight"]}, tmp_path / HEADS_FILE)
    assert_rejected("contains negative weights", tmp_path)
    torch.save({"features.0.weight": torch.ones(64, 3, 3, 3)}, tmp_path / BACKBONE_FILE)
    assert_rejected("is not torchvision's AlexNet: .*Missing key", tmp_path)


def test_too_small_images_are_rejected(weights_folder):
    with pytest.raises(ConfigError, match="at least 32 pixels; remove evaluation.lpips"):
        Lpips(weights_folder)([sample(0, 31, 64)])


@needs_gpu
def test_diversity_on_gpu_matches_cpu(weights_folder):
    samples = [sample(seed) for seed in range(3)]
    here, there = (compute_diversity(samples, Lpips(weights_folder, device=device)) for device in ("cpu", "cuda"))
    assert there == pytest.approx(here, rel=1e-3) and here > 0


@needs_gpu
def test_background_reward_on_gpu_matches_cpu(weights_folder, tmp_path):
    image = sample(0).image
    mask = torch.zeros_like(image)
    mask[:, 10:30, :20] = 255
    images = {"image": (store_input_image(image, tmp_path),), "mask_image": (store_input_image(mask, tmp_path),)}
    edited = replace(sample(1), prompt=Prompt(text="a", input_images=images))
    assert_scores_as_on_a_cpu(partial(BackgroundLpipsReward, weights_folder), [edited], has_dtype=False)


def test_identity_of_weights_does_not_depend_on_their_folder(weights_folder, tmp_path):
    moved = shutil.copytree(weights_folder, tmp_path / "moved")
    assert Lpips(moved).weights_from == Lpips(weights_folder).weights_from
