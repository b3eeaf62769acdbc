"""The experiments of docs/results.md#public-models, each as small as it can be."""

from __future__ import annotations

import importlib
import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from raftdiff.config.comparison import CompareConfig, load_compare_config, merge_settings
from raftdiff.config.loading import PRESETS_DIR
from raftdiff.workflows.report import rewrite_report
from support.cli import run_cli

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
SENTIMENT = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
PHOTOS = "google/ddpm-cifar10-32", "google/siglip-base-patch16-224", "google/vit-base-patch16-224"
SMALL = {"rounds": 1, "prompts": {"per_round": 2}, "training": {"steps": 1, "batch_size": 2}}


def shrink_comparison(config: CompareConfig, methods: list[str], **changes: Any) -> CompareConfig:
    """The comparison of some methods, with one seed and one small round."""
    chosen = {name: merge_settings(config.methods[name], SMALL, changes) for name in methods}
    return config.model_copy(update={"methods": chosen, "seeds": (0,)})


def read_results(folder: Path) -> dict[str, Any]:
    return {line["method"]: line for line in json.loads((folder / "results.json").read_text(encoding="utf-8"))}


@pytest.fixture
def run_experiment(monkeypatch, tmp_path):
    """Run an experiment with other constants, some of its methods and other settings. Returns its results."""

    def run(name: str, constants: dict[str, Any], methods: list[str], **changes: Any) -> dict[str, Any]:
        module = importlib.import_module(f"benchmarks.papers.{name}")
        settings = module.build_config
        for constant, value in {
            **constants,
            "build_config": lambda *a: shrink_comparison(settings(*a), methods, **changes),
        }.items():
            monkeypatch.setattr(module, constant, value)
        module.main(str(tmp_path), [0])
        return read_results(tmp_path / name.replace("_", "-"))

    return run


def test_unconditional_photo_demo(download, tmp_path, monkeypatch):
    task = "photos"
    [*map(download, PHOTOS)]
    config = load_compare_config(PRESETS_DIR / "demos" / f"{task}.yaml")
    sizes = {"sampling": {"samples_per_prompt": 3}, "evaluation": {"seeds_per_prompt": 2}}
    options = {"baseline": False}
    config = shrink_comparison(config, ["raft"], **sizes, algorithm={"options": options})
    file = tmp_path / "presets" / "demos" / f"{task}.yaml"
    file.parent.mkdir(parents=True)
    file.write_text(yaml.safe_dump(config.model_dump(mode="json")), encoding="utf-8")
    monkeypatch.setattr("raftdiff.workflows.photo_demo.PRESETS_DIR", tmp_path / "presets")
    shown = run_cli("demo", task, "--output", tmp_path)
    assert shown.code == 0 and "is kept, but" not in shown.out, shown
    assert [*read_results(tmp_path / task)] == ["raft"]
    assert rewrite_report(tmp_path / task / "raft-0").verdict.message in " ".join(shown.out.split())
    model_card = (tmp_path / task / "raft-0" / "lora" / "README.md").read_text(encoding="utf-8")
    assert "pipe.unet = peft.PeftModel.from_pretrained" in model_card


def test_sentiment_experiment(download, tmp_path):
    download("openai-community/gpt2"), download(SENTIMENT)
    config = load_compare_config(EXAMPLES / "sentiment.yaml").model_copy(update={"output": str(tmp_path)})
    config = shrink_comparison(config, [*config.methods], evaluation={"prompts": "shapes-text:continuation/2/2"})
    (tmp_path / "small.yaml").write_text(yaml.safe_dump(config.model_dump(mode="json")))
    assert run_cli("compare", tmp_path / "small.yaml").code == 0
    for line in read_results(config.folder).values():
        before, after = line["curve"]
        assert before["kl"] == 0 != after["kl"] and 0 <= after["sst-2"] <= 1


def test_translation_experiment(download, run_experiment):
    download("google-t5/t5-small"), download("sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2")
    found = run_experiment("translation", {"BEST_OF": 2}, ["supervised", "grow-1-improve-1", "ppo"])
    base = found["ppo"]["base"]
    assert base["chrf, greedy"] == pytest.approx(88.7, abs=1) and base["similarity, greedy"] > 0.95
    assert base["similarity, best of 2"] > base["similarity"]


def test_short_answers_experiment(download, run_experiment):
    download("HuggingFaceTB/SmolLM2-135M-Instruct"), download("cross-encoder/ms-marco-MiniLM-L6-v2")
    facts = {"What is the capital of {}?": "France Paris, Italy Rome, Japan Tokyo"}
    constants = {"FACTS": facts, "SAMPLES_PER_PROMPT": 2, "MAX_NEW_TOKENS": 10, "BUDGET": 1000}
    found = run_experiment("short_answers", constants, ["ppo"], rounds=10)
    for method in ("ppo", "trl-grpo"):
        tokens, rounds = (found[method]["costs"][cost] for cost in ("passes", "rounds"))
        assert rounds > 1 and tokens * (rounds - 1) / rounds < 1000 <= tokens
    assert found["trl-grpo"]["base"]["correct"] == found["ppo"]["base"]["correct"] > 0


def test_principles_experiment(download, run_experiment):
    models = "distilbert/distilgpt2", "facebook/bart-large-mnli", "sentence-transformers/all-MiniLM-L6-v2", SENTIMENT
    [*map(download, models)]
    prefixes = [f"Dear {name}, I am" for name in ("Anna", "Tom", "Sir", "Madam", "all", "friend")]
    constants = {"PRINCIPLES": ("polite", "cheerful"), "TRAIN_PROMPTS": prefixes[:4], "HELD_OUT_PROMPTS": prefixes[4:]}
    found = run_experiment("principles", constants, ["worst-case"])
    assert 0 < found["worst-case"]["base"]["polite (judge)"] < 1 and "cheerful" in found["worst-case"]["gains"]
