"""The reward `generated-image` against images drawn by hand, runs of language models on it, and the demo of one."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM

import raftdiff
from raftdiff.assembly.build import build
from raftdiff.assembly.generated_image_reward import GeneratedImageReward
from raftdiff.assembly.prompts import build_prompts
from raftdiff.assembly.rewards import build_reward
from raftdiff.config import loading
from raftdiff.config.loading import dump_config, load_config, load_preset
from raftdiff.config.schema import RewardConfig, RunConfig
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.prompts import load_prompts
from raftdiff.functional.seeds import derive_sample_seed
from raftdiff.loop.rounds import run_rounds
from raftdiff.reward_models.image_stats import ImageStatsReward, JpegReward
from raftdiff.storage.samples import SampleStore
from support.cli import run_cli
from support.rounding import assert_same
from support.tiny_runs import make_tiny_pipeline
from support.tiny_text import make_text_config, make_text_run

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "prompt-writer.yaml"
SATURATION = {"name": "image-stats", "options": {"metric": "saturation"}}
TEXTS = ["a red circle", "a blue square on a white background", "a green cross"]


@pytest.fixture(scope="module")
def model(tmp_path_factory) -> str:
    folder = tmp_path_factory.mktemp("model")
    make_tiny_pipeline().save_pretrained(folder)
    return str(folder)


def make_text_samples(*texts: str) -> list[Sample]:
    prompt = Prompt(text="Words: red. Caption:")
    return [Sample(id=f"0001-{prompt.id}-{k:03d}", prompt=prompt, seed=k, text=text) for k, text in enumerate(texts)]


def generate_reference_pixels(sample: Sample, k: int) -> Sample:
    """The k-th image of a text, by the pipeline alone."""
    generator = torch.Generator().manual_seed(derive_sample_seed(0, 0, sample.id, k))
    arguments = {"num_inference_steps": 2, "guidance_scale": 1.5, "generator": generator, "output_type": "pt"}
    drawn = make_tiny_pipeline()(sample.text, **arguments).images[0]
    return Sample(id="", prompt=Prompt(text=sample.text), seed=0, image=(drawn * 255).round().to(torch.uint8))


@pytest.mark.integration
def test_score_is_mean_weighted_image_reward(model):
    options = {"model": model, "steps": 2, "guidance": 1.5, "images_per_text": 2, "batch_size": 4}
    rewards = [{"name": "jpeg", "weight": 2.0}, SATURATION]
    made = build_reward(RewardConfig(name="generated-image", options={**options, "rewards": rewards})).reward
    samples = make_text_samples(*TEXTS)
    images = [[generate_reference_pixels(sample, k) for k in range(2)] for sample in samples]
    parts = [2 * JpegReward().score(row) + ImageStatsReward(metric="saturation").score(row) for row in images]
    assert isinstance(made, Reward) and made.weights_from == f"pictures of {model}"
    assert made.score(samples).tolist() == pytest.approx([part.mean().item() for part in parts], abs=0.02)


@pytest.mark.integration
@pytest.mark.processor
def test_images_depend_only_on_sample_id(model):
    reward = GeneratedImageReward([SATURATION], model=model, steps=2, batch_size=2)
    samples = make_text_samples(TEXTS[0], TEXTS[0], TEXTS[1])
    first = reward.score(samples)
    assert first[0] != first[1]  # one text, two ids
    assert_same(reward.score(samples[::-1]), first.flip(0), 1e-3)
    assert reward.score([]).shape == (0,)


def test_unscorable_images_give_missing_score(model):
    reward = GeneratedImageReward([{"name": "shapes-oracle"}], model=model, steps=1)
    known, unknown = reward.score(make_text_samples("a red circle", "not a caption")).tolist()
    assert 0 <= known <= 1 and unknown != unknown
    with pytest.raises(DataError, match="has no text"):
        reward.score([Sample(id="s", prompt=Prompt(text="p"), seed=0)])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rewards": [{"name": "jpeg"}], "images_per_text": 0}, "images_per_text of the reward generated-image is 0"),
        (
            {"rewards": [{"name": "jpeg"}], "steps": 0},
            "options of the reward generated-image: sampling.num_inference_steps",
        ),
        ({"rewards": [{"name": "jpeg"}], "step": 2}, "generated-image has no option 'step'; did you mean 'steps'"),
        ({"rewards": [{"name": "length"}]}, "needs rewards of images, but length scores texts"),
        ({"rewards": [{"name": "jpg"}]}, "unknown reward 'jpg'; did you mean 'jpeg'"),
        ({"rewards": []}, "at least one reward needs a weight"),
        ({"rewards": [{"name": "os:Path"}]}, "add --allow-code to the command line"),
        ({}, "needs the option 'rewards'"),
    ],
)
def test_invalid_options_are_rejected(options, message):
    with pytest.raises(ConfigError, match=re.escape(message)) as exc_info:
        build_reward(RewardConfig(name="generated-image", options=options))
    assert "\n" not in str(exc_info.value)


@pytest.mark.integration
def test_llm_aligns_to_image_reward(model, tmp_path):
    options = {"model": model, "steps": 1, "rewards": [SATURATION]}
    config = make_text_config(tmp_path, rounds=1, rewards=[{"name": "generated-image", "options": options}])
    result = run_rounds(make_text_run(config))
    store = SampleStore(config.folder)
    scores = store.read_scores(1)["generated-image"]
    samples = [
        s for s in store.read_samples(1) if s.invalid_reason is None
    ]  # the tiny model also writes nothing at all
    again = GeneratedImageReward(**options).score(samples).tolist()
    assert [scores[s.id] for s in samples] == pytest.approx(again, rel=1e-3)
    for example in store.read_selection(1):
        of_prompt = [scores[s.id] for s in samples if s.prompt.id == example.sample.prompt.id]
        assert scores[example.sample.id] == max(of_prompt)
    assert result.reports[1].failed == 0 and result.reports[1].selected == 4


def shrink_config(config: RunConfig, output: Path, *, held_out: str) -> RunConfig:
    """The same run, in a moment."""
    small = config.model_dump(mode="json")
    small |= {"output": str(output), "rounds": 1, "tracker": "none"}
    small["prompts"]["per_round"] = 4
    small["sampling"]["samples_per_prompt"] = 4
    small["training"] |= {"epochs": 2, "batch_size": 4}
    small["evaluation"] |= {"prompts": held_out, "every": 1}
    for reward in (*small["rewards"], *small["evaluation"]["held_out_rewards"]):
        if reward["name"] == "generated-image":
            reward["options"]["steps"] = 2
    return RunConfig.model_validate(small)


@pytest.mark.slow
def test_example_scores_captions_by_generated_images(tmp_path):
    config = shrink_config(load_config(EXAMPLE), tmp_path, held_out="shapes-text:caption/4/42")
    result = run_rounds(build(config))
    assert result.reports[1].requested == 16 and result.reports[1].selected == 4
    base, aligned = result.base[0].metrics, result.aligned[0].metrics
    assert base.keys() == aligned.keys() >= {"generated-image", "generated-image-strict"}
    assert 0 <= aligned["generated-image-strict"].mean <= 1


@pytest.mark.integration
def test_llm_demo_prints_table_and_a_lora_that_loads(tmp_path, monkeypatch):
    small = shrink_config(load_preset("demo-text"), tmp_path, held_out="shapes-text:translation/4/13")
    (tmp_path / "demo-text.yaml").write_text(dump_config(small), encoding="utf-8")
    monkeypatch.setattr(loading, "PRESETS_DIR", tmp_path)
    shown = run_cli("demo", "text", "--output", tmp_path, "--seed", 3)
    assert shown.code == 0, shown.err
    table = shown.out.split("\n\n")[1]
    for name in ("shapes-translation", "translation-strict", "sentiment", "diversity"):
        assert name in table
    folder = tmp_path / "demo-text"
    assert load_config(folder / "config.yaml").seed == 3 and (folder / "report.html").is_file()
    model = AutoModelForCausalLM.from_pretrained(raftdiff.model_path("shapes", "text"))
    loaded = {"model": model}
    exec(raftdiff.rewrite_report(folder).load_snippet, loaded)
    assert isinstance(loaded["model"], PeftModel)
    assert f"LoRA    {folder / 'lora'}" in shown.out


def test_llm_demo_reports_on_unseen_prompts():
    prompts, held_out = ({p.text for p in some} for some in build_prompts(load_preset("demo-text")))
    chosen_on = {p.text for p in load_prompts("shapes-text:translation/96/12")}
    assert len(held_out) == 96 and not held_out & prompts and not held_out & chosen_on
