"""Models and rewards load as people name them."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import raftdiff
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.schema import RewardConfig
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.types import Prompt, Sample
from raftdiff.storage.samples import open_evaluation_store
from support.cli import run_cli
from support.tiny_runs import make_tiny_pipeline, redness
from support.tiny_text import goodness, make_tiny_language_model

WARM = """
import raftdiff
from warm_neighbor import RED

def warmth(images, prompts):
    return [image.getpixel((0, 0))[RED] for image in images]

@raftdiff.DifferentiableFunction
def smooth(images, prompts):
    return 255 * images[:, RED, 0, 0]

class Warmth(raftdiff.SampleReward):
    name = "warmth"

    def score_sample(self, sample):
        return sample.image[RED, 0, 0]

class Plain: ...
"""


@pytest.fixture
def project(tmp_path, monkeypatch) -> Path:
    """The working directory, with `warm.py` and a tiny pipeline in `model`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("warm.py").write_text(WARM)
    Path("warm_neighbor.py").write_text("RED = 0")
    make_tiny_pipeline().save_pretrained("model")
    return tmp_path


def align(model: Any, reward: Any, **settings: Any) -> raftdiff.Result:
    training = {"learning_rate": 0.02, "batch_size": 2, "steps": 2}
    settings.setdefault("evaluation", {"seeds_per_prompt": 2})
    return raftdiff.align(
        model, ["good"], reward, rounds=1, training=training, tracker="none", progress=False, **settings
    )


@pytest.mark.integration
def test_align_loads_pipeline_from_folder(project):
    sampling = {"samples_per_prompt": 8, "num_inference_steps": 2, "guidance_scale": 1.0}
    result = align(project / "model", ["warm.py:warmth", redness], sampling=sampling, allow_code=True)

    store = open_evaluation_store(result.folder, 1.0)
    base, trained = (store.read_samples(round)[0] for round in (0, 1))
    generator = torch.Generator().manual_seed(trained.seed)
    image = result.pipeline("good", num_inference_steps=2, guidance_scale=1.0, generator=generator).images[0]
    pixels = torch.tensor(np.array(image)).permute(2, 0, 1).float()
    assert (pixels - trained.image).abs().max() <= 1
    assert (pixels - base.image).abs().max() > 1


@pytest.mark.slow
def test_fully_fine_tuned_pipeline_has_one_dtype(project):
    sampling = {"samples_per_prompt": 2, "num_inference_steps": 1, "guidance_scale": 1.0}
    settings = {"sampling": sampling, "adapter": {"method": "full"}, "rounds": 1, "tracker": "none"}
    settings["evaluation"] = {"seeds_per_prompt": 2}
    result = raftdiff.align("model", ["good"], redness, model={"dtype": "bf16"}, progress=False, **settings)
    assert result.pipeline.unet.dtype == torch.bfloat16
    assert len(result.pipeline("good", num_inference_steps=1).images) == 1


@pytest.mark.integration
def test_align_detects_language_model(project):
    make_tiny_language_model().save_pretrained(project / "language")
    sampling = {"samples_per_prompt": 4, "max_new_tokens": 4}
    result = align("language", goodness, sampling=sampling)
    assert result.config.model.modality == "text"
    assert result.pipeline.transformer.peft_config
    assert align(result.pipeline, goodness, sampling=sampling).config.model.path == "language"


@pytest.mark.parametrize(("model", "error"), [("./nowhere", WeightsError), (None, ConfigError)])
def test_align_rejects_what_is_no_model(project, model, error):
    with pytest.raises(error, match=str(model)):
        align(model, redness)


@pytest.mark.integration
def test_best_of_loads_pipeline_from_folder(project):
    assert len(raftdiff.best_of("model", redness, n=2)("good", num_inference_steps=1).images) == 1


@pytest.mark.parametrize("name", ["warmth", "smooth", "Warmth"])
def test_reward_loads_from_file(project, name):
    reward = build_reward(RewardConfig(name=f"warm.py:{name}"), allow_code=True).reward
    sample = Sample(id="0", prompt=Prompt(text=""), seed=0, image=torch.full((3, 2, 2), 51, dtype=torch.uint8))
    assert reward.name == name
    assert reward.score([sample]).tolist() == pytest.approx([51.0])


@pytest.mark.parametrize(
    ("reward", "message"),
    [
        ({"name": "warm.py:smoth"}, "did you mean 'smooth'"),
        ({"name": "warm.py:Plain"}, "not a Reward"),
        ({"name": "warm.py:warmth", "options": {"scale": 2}}, "scale"),
        ({"name": "broken.py:warmth"}, "SyntaxError"),
    ],
)
def test_wrong_reward_in_file_is_rejected(project, reward, message):
    Path("broken.py").write_text("def warmth(")
    with pytest.raises(ConfigError, match=message):
        build_reward(RewardConfig(**reward), allow_code=True)


@pytest.mark.integration
def test_run_with_reward_from_file_resumes_in_another_directory(project, monkeypatch):
    started = run_cli(
        *("train", "--name=warm", "--rounds=1", "--model.path=model", "--prompts=[good, bad]", "--tracker=none"),
        *("--sampling.num-inference-steps=2", "--sampling.samples-per-prompt=2", "--training.learning-rate=0.01"),
        *("--rewards", "warm.py:warmth", "jpeg", "--allow-code"),
    )
    assert started.code == 0, started.err
    monkeypatch.chdir(project / "model")
    resumed = run_cli("resume", project / "runs" / "warm", "--rounds=2", "--allow-code")
    assert resumed.code == 0, resumed.err
    assert "warmth" in raftdiff.read_metrics(project / "runs" / "warm" / "metrics.jsonl")[2].rewards
