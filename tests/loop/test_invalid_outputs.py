"""Runs whose model generates NaN, or collapses."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from diffusers import AutoencoderKL
from safetensors.torch import load_file

from raftdiff.core.errors import SamplingError
from raftdiff.core.types import NON_FINITE_LATENTS, Prompt, Sample
from raftdiff.loop.rounds import run_rounds
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.storage.manifests import read_meta
from raftdiff.verdict.validity import check_finite
from support.cli import run_cli, run_cli_failing
from support.tiny_runs import (
    ADAPTER_FILE,
    PROMPTS,
    RecordingDisplay,
    ThreeWeights,
    make_pipeline_run,
    make_three_weights_run,
    make_tiny_config,
    make_tiny_pipeline,
)
from support.tiny_text import make_text_config, make_text_run, make_tiny_language_model


@pytest.fixture
def nan_model(tmp_path: Path) -> Path:
    pipeline = make_tiny_pipeline()
    pipeline.unet.conv_out.bias.data[0] = math.nan
    pipeline.save_pretrained(tmp_path / "model")
    return tmp_path / "model"


@pytest.mark.integration
def test_train_stops_at_base_evaluation_if_latents_are_nan(tmp_path, nan_model):
    config_path = tmp_path / "run.yaml"
    config = make_tiny_config(tmp_path, model={"path": str(nan_model)}, rewards=[{"name": "jpeg"}])
    config_path.write_text(config.model_dump_json(exclude_unset=True))

    line = run_cli_failing("train", config_path, code=1)

    assert NON_FINITE_LATENTS in line
    assert "model.path" in line
    assert not (config.folder / "samples").exists()
    assert not (config.folder / "lora").exists()


def test_sample_writes_no_images_of_nan(tmp_path, nan_model):
    out = tmp_path / "images"
    line = run_cli_failing("sample", "--model", nan_model, "--prompts", "a star", "--steps", 2, "--output", out, code=1)
    assert NON_FINITE_LATENTS in line
    assert not out.exists()


@pytest.mark.integration
def test_sample_writes_valid_images_if_only_some_are_nan(tmp_path, monkeypatch, caplog):
    make_tiny_pipeline().save_pretrained(tmp_path / "model")
    decode = AutoencoderKL.decode

    def decode_first_to_nan(vae, *args, **kwargs):
        output = decode(vae, *args, **kwargs)
        output[0][0] = math.nan
        return output

    monkeypatch.setattr(AutoencoderKL, "decode", decode_first_to_nan)
    options = ["--prompts", "a star", "--seeds", 2, "--steps", 2, "--output", tmp_path / "images"]
    assert run_cli("sample", "--model", tmp_path / "model", *options).code == 0
    assert "1 of 2 samples" in caplog.text
    assert list((tmp_path / "images").glob("*.png"))


@pytest.mark.integration
def test_nan_pixels_blame_vae(tmp_path):
    pipeline = make_tiny_pipeline()
    pipeline.vae.decoder.conv_out.bias.data[0] = math.nan  # one channel: the image is not black
    with pytest.raises(SamplingError, match=r"pixels.*model\.vae"):
        run_rounds(make_pipeline_run(make_tiny_config(tmp_path), pipeline=pipeline))


@pytest.mark.integration
def test_nan_logits_stop_language_model(tmp_path):
    model = make_tiny_language_model()
    model.transformer.lm_head.weight.data[3] = math.nan
    with pytest.raises(SamplingError, match=r"log-probabilities.*model\.path"):
        run_rounds(make_text_run(make_text_config(tmp_path), model=model))


def test_base_model_without_valid_sample_stops_run(tmp_path):
    with pytest.raises(SamplingError, match=r"black image.*evaluation\.prompts"):
        run_rounds(make_three_weights_run(make_tiny_config(tmp_path), policy=ThreeWeights(invalid=PROMPTS)))


def make_samples(num_invalid: int, num_valid: int) -> list[Sample]:
    reasons = [NON_FINITE_LATENTS] * num_invalid + [None] * num_valid
    return [Sample(id="", prompt=Prompt(text="a"), seed=0, invalid_reason=reason) for reason in reasons]


@pytest.mark.parametrize(
    ("settings", "trained_rounds", "setting"),
    [
        ({"model": {"dtype": "fp16"}}, 0, "model.dtype"),
        ({"training": {"precision": "fp16"}}, 0, "training.precision"),
        ({"model": {"quantization": "nf4"}}, 0, "model.quantization"),
        ({"model": {"dtype": "fp16"}}, 2, "training.learning_rate.*model.dtype"),
    ],
)
def test_error_names_setting_to_change(tmp_path, settings, trained_rounds, setting):
    with pytest.raises(SamplingError, match=setting):
        check_finite(make_samples(1, 0), make_tiny_config(tmp_path, **settings), trained_rounds=trained_rounds)


def test_max_failed_limits_fraction_of_samples_with_nan(tmp_path):
    config = make_tiny_config(tmp_path, max_failed=0.25)
    check_finite(make_samples(1, 3), config, trained_rounds=0)

    with pytest.raises(SamplingError, match="1 of 3"):
        check_finite(make_samples(1, 2), config, trained_rounds=0)
    with pytest.raises(SamplingError, match="2 of 2"):
        check_finite(make_samples(2, 0), make_tiny_config(tmp_path, max_failed=1.0), trained_rounds=0)


class ScriptedPolicy(ThreeWeights):
    """A policy whose samples pass through `transform(sample, round, stage)`."""

    def __init__(self, transform: Callable[[Sample, int, str], Sample]) -> None:
        super().__init__()
        self._transform = transform
        self._stage = (0, "")
        self.display = RecordingDisplay(self._enter_stage)

    def _enter_stage(self, round: int, name: str) -> None:
        self._stage = (round, name)

    def _one(self, prompt: Prompt, seed: int) -> Sample:
        return self._transform(super()._one(prompt, seed), *self._stage)


def make_nan_policy(first_round: int, first_stage: str) -> ScriptedPolicy:
    def transform(sample: Sample, round: int, stage: str) -> Sample:
        if (round, stage) == (first_round, first_stage):
            return replace(sample, invalid_reason=NON_FINITE_LATENTS)
        return sample

    return ScriptedPolicy(transform)


@pytest.mark.parametrize(("round", "stage", "every"), [(2, "sample", 1), (2, "evaluate", 1), (4, "sample", 2)])
def test_nan_in_later_round_stops_run_and_exports_earlier_one(tmp_path, round, stage, every):
    config = make_tiny_config(tmp_path, rounds=5, evaluation={"every": every})
    policy = make_nan_policy(round, stage)

    with pytest.raises(SamplingError, match=r"training\.learning_rate"):
        run_rounds(make_three_weights_run(config, policy=policy, display=policy.display))

    assert read_meta(config.folder / "lora")["round"] == every
    checkpoint = CheckpointManager(config.folder / "checkpoints").load(every)
    assert torch.equal(
        load_file(config.folder / "lora" / ADAPTER_FILE)["color"], checkpoint.tensors("adapter")["color"]
    )


def test_nan_in_first_round_exports_nothing(tmp_path):
    config = make_tiny_config(tmp_path)
    policy = make_nan_policy(1, "evaluate")
    with pytest.raises(SamplingError, match=r"training\.learning_rate"):
        run_rounds(make_three_weights_run(config, policy=policy, display=policy.display))
    assert not (config.folder / "lora").exists()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("contrasts", "expected_round"),
    [
        ([0.2, 0.4, 0.1, 0.1, 0.1, 0.05], 2),  # all collapsed; older than the three checkpoints that always stay
        ([0.9, 0.8, 0.1], 1),  # the reward falls in each round
        ([0.1, 0.8, 0.7], 2),
        ([0.9, 0.1, None], 1),  # only black images in the last round
    ],
)
def test_least_affected_round_is_exported_if_none_beats_base_model(tmp_path, contrasts, expected_round):
    def transform(sample: Sample, round: int, stage: str) -> Sample:
        if stage != "evaluate":
            return sample
        contrast = contrasts[round - 1] if round else 1.0
        if contrast is None:
            return replace(sample, invalid_reason="black image")
        noise = torch.rand(3, 8, 8, generator=torch.Generator().manual_seed(sample.seed))
        image = 100 * contrast * noise
        image[1, 2:6, 2:6] += 100  # an object, so that the image is not blank
        image[2] += 20 * round  # bluer, so the reward falls
        return replace(sample, image=image.to(torch.uint8))

    config = make_tiny_config(tmp_path, rounds=len(contrasts), evaluation={"seeds_per_prompt": 2})
    policy = ScriptedPolicy(transform)
    result = run_rounds(make_three_weights_run(config, policy=policy, display=policy.display))

    assert result.verdict.kind != "healthy"
    assert read_meta(result.lora_path)["round"] == expected_round
