"""Several LoRAs are evaluated as mixes, and exported as one file."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import peft
import pytest
import torch
from diffusers import DiffusionPipeline, StableDiffusionPipeline
from diffusers.utils import convert_state_dict_to_diffusers
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoTokenizer

import raftdiff
from raftdiff.app.downloads import send_mix
from raftdiff.app.models import LoraFile, ModelManager
from raftdiff.app.origins import make_record
from raftdiff.app.runs import RunIndex
from raftdiff.app.settings import ComparisonSettings
from raftdiff.assembly.triggers import read_lora_triggers
from raftdiff.config.schema import ModelConfig, RewardConfig, RunConfig
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.lora.apply import read_changes
from raftdiff.pipelines.lora.files import read_header
from raftdiff.reporting.evidence import list_saved_evaluations
from raftdiff.storage.manifests import read_meta
from raftdiff.workflows.lora_source import LoraSource
from raftdiff.workflows.mix_goals import collect_rewards
from raftdiff.workflows.saved_run import SavedRun
from support.cli import run_cli, run_cli_failing
from support.tiny_runs import ADAPTER_FILE, make_tiny_config, make_tiny_pipeline

pytestmark = pytest.mark.integration

STRENGTHS = [0.7, -0.4]


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def base(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("base")
    make_tiny_pipeline().save_pretrained(folder)
    return folder


def save_lora(name: str, rank: int, targets: dict[str, list[str]], **header: str) -> Path:
    """Save a random LoRA as the training scripts of diffusers do."""
    pipeline = make_tiny_pipeline()
    layers = {}
    for component, names in targets.items():
        module = getattr(pipeline, component)
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(rank)
            module.add_adapter(peft.LoraConfig(r=rank, lora_alpha=rank, target_modules=names, init_lora_weights=False))
        layers[f"{component}_lora_layers"] = convert_state_dict_to_diffusers(peft.get_peft_model_state_dict(module))
    StableDiffusionPipeline.save_lora_weights(name, **layers)
    file = Path(f"{name}.safetensors").absolute()
    save_file(load_file(Path(name, ADAPTER_FILE)), file, header)
    return file


@pytest.fixture
def files() -> list[Path]:
    """Two LoRAs that differ in their ranks, layers, text encoders and triggers."""
    ink_targets = {"unet": ["to_v", "to_q"], "text_encoder": ["v_proj", "q_proj"]}
    oil_targets = {"unet": ["to_v", "to_out.0"], "text_encoder": ["v_proj", "out_proj"]}
    return [
        save_lora("ink", 2, ink_targets, **{"modelspec.trigger_phrase": "inky"}),
        save_lora("oil", 3, oil_targets, **{"modelspec.trigger_phrase": "oily"}),
    ]


def generate(pipeline: Any) -> np.ndarray:
    return pipeline("a", num_inference_steps=2, generator=torch.Generator().manual_seed(0), output_type="np").images


def load_with_diffusers(files: list[Path], strengths: list[float]) -> Any:
    pipeline = make_tiny_pipeline()
    names = [f"lora{index}" for index in range(len(files))]
    for name, file in zip(names, files, strict=True):
        pipeline.load_lora_weights(file.parent, weight_name=file.name, adapter_name=name)
    pipeline.set_adapters(names, strengths)
    return pipeline


@pytest.mark.filterwarnings("ignore:Already found a `peft_config`")
def test_each_format_equals_set_adapters(files, base):
    expected = generate(load_with_diffusers(files, STRENGTHS))
    assert np.abs(expected - generate(load_with_diffusers(files, [0.7, 0]))).max() > 0.01

    options: dict[str, Any] = {"strength": STRENGTHS, "model": base}
    folder = raftdiff.export_lora(files, **options)
    assert read_meta(folder) == {"mix": {"ink": 0.7, "oil": -0.4}}
    np.testing.assert_allclose(generate(load_with_diffusers([folder / ADAPTER_FILE], [1])), expected, atol=1e-4)
    from_kohya = make_tiny_pipeline()
    raftdiff.load_lora(from_kohya, str(raftdiff.export_lora(files, format="kohya", **options)))
    np.testing.assert_allclose(generate(from_kohya), expected, atol=1e-4)
    merged = DiffusionPipeline.from_pretrained(raftdiff.export_merged(files, **options))
    np.testing.assert_allclose(generate(merged), expected, atol=1e-4)


def test_evaluated_mix_has_the_scores_of_its_export(files):
    def brightness(images, prompts):
        return [float(np.mean(image)) for image in images]

    options = {"reward": brightness, "prompts": ["a", "b"], "num_inference_steps": 2, "seeds_per_prompt": 1}
    pipeline = make_tiny_pipeline()
    mixes = raftdiff.evaluate_lora(files, strength=[[1, 0], [0.5, 0.8]], pipeline=pipeline, **options)
    folder = raftdiff.export_lora(files, strength=[0.5, 0.8], pipeline=pipeline)
    assert read_lora_triggers(folder) == ["inky, oily"]
    card = (folder / "README.md").read_text(encoding="utf-8")
    assert "| oil | 0.8 |" in card
    assert mixes.table["brightness"][1].gain in card
    alone = raftdiff.evaluate_lora(folder, pipeline=pipeline, **options)
    scores = mixes.results[0.5, 0.8].pair.aligned[0].per_sample["brightness"]
    assert scores == pytest.approx(alone.aligned[0].per_sample["brightness"], abs=0.01)
    assert "too few scores" in repr(mixes)


def test_commands_take_runs(base):
    runs = []
    for metric in ("brightness", "saturation"):
        rewards = [{"name": "image-stats", "options": {"metric": metric}}]
        config = make_tiny_config(Path("runs"), name=metric, rounds=1, model={"path": str(base)}, rewards=rewards)
        runs.append(run_rounds(raftdiff.build(config)).folder)
    assert "one strength for each" in run_cli_failing("export", *runs)
    assert "one strength for each" in run_cli_failing("evaluate", *runs, "--strength", 0, 0.5, 1)

    result = run_cli("evaluate", *runs, "--reward=jpeg", "--seeds=1", "--strength", 1, 0, "--strength", 0.5, 0.5)
    assert result.code == 0, result.err
    for run in runs:
        [saved] = list_saved_evaluations(run / "evaluations")
        assert saved.record.results[1].rewards == ("image-stats-brightness", "image-stats-saturation", "jpeg")
    assert saved.report.read_text(encoding="utf-8").count('class="point ') == 3 * 3  # pairs of goals, with the base

    assert run_cli("export", *reversed(runs), "--strength", 0.5, 0.5, "--output=mix").code == 0
    card = Path("mix/README.md").read_text(encoding="utf-8")
    assert "more colorful images" in card
    assert "| jpeg |" in card
    assert Path("mix/before-after.webp").exists()


def test_loras_of_different_models_are_rejected_before_loading():
    files = [save_lora(name, 2, {"unet": ["to_v"]}, **{"raftdiff.base_fingerprint": name}) for name in ("one", "two")]
    with pytest.raises(WeightsError, match="different base models"):
        raftdiff.export_lora(files, strength=[1, 1], model="missing")
    with pytest.raises(WeightsError, match="different base models"):
        raftdiff.evaluate_lora(files, model="missing", reward="jpeg", prompts=["a"])


def test_mix_overwrites_none_of_its_loras(files, base):
    with pytest.raises(ConfigError, match="another name"):
        raftdiff.export_lora(files, strength=[1, 1], model=base, format="kohya", output=files[0])


def test_goals_are_the_rewards_that_tell_the_runs_apart():
    def make_source(name: str, sign: float) -> LoraSource:
        goal = {"name": "image-stats", "label": "light", "weight": 2 * sign, "options": {"metric": "brightness"}}
        config = RunConfig(name=name, rewards=[goal, {"name": "clip"}], evaluation={"held_out_rewards": ["jpeg"]})
        return LoraSource(file=Path(), run=SavedRun(config=config))

    goals, checks = collect_rewards([make_source("day", 1), make_source("night", -1)], [RewardConfig(name="jpeg")], [])
    assert [(goal.reported_name, goal.weight) for goal in goals] == [("light-day", 1), ("light-night", -1), ("jpeg", 1)]
    assert [check.name for check in checks] == ["clip"]


def test_app_sends_the_mix_of_an_image(files, base, tmp_path):
    models = ModelManager(ModelConfig(path=str(base)), [LoraFile(name=file.stem, path=file) for file in files])
    workspace: Any = SimpleNamespace(load=lambda: models, runs=RunIndex(tmp_path))
    settings = ComparisonSettings(prompts=("a",), mix={"ink": 0.7, "oil": -0.4})
    response: Any = send_mix(workspace, tmp_path, make_record(workspace, settings).to_query())
    assert response.filename == "ink+oil-0.7--0.4.safetensors"
    assert "ink" in read_header(response.path)["modelspec.description"]

    pipeline = make_tiny_pipeline()
    parts = [read_changes(pipeline, file, strength) for file, strength in zip(files, STRENGTHS, strict=True)]
    mixed = read_changes(pipeline, response.path)
    assert mixed.keys() == parts[0].keys() | parts[1].keys()
    for layer, change in mixed.items():
        expected = sum(part[layer].update.to_dense() for part in parts if layer in part)
        torch.testing.assert_close(change.update.to_dense(), expected, atol=1e-3, rtol=0)
    assert send_mix(workspace, tmp_path, "prompt=a&mix=1:ink").status_code == 404


def test_mix_of_language_model_adapters_loads_with_peft():
    path = raftdiff.model_path("shapes", "text")
    tokens = torch.tensor([[1, 5, 9, 4]])
    model: Any = AutoModelForCausalLM.from_pretrained(path)
    expected = {name: weight.clone() for name, weight in model.state_dict().items()}
    for name, rank, targets, strength in (("one", 2, ["q_proj", "v_proj"], 0.7), ("two", 3, ["v_proj"], -0.4)):
        config = peft.LoraConfig(r=rank, target_modules=targets, init_lora_weights=False)
        adapted = peft.get_peft_model(AutoModelForCausalLM.from_pretrained(path), config)
        adapted.save_pretrained(name)
        for key, weight in adapted.merge_and_unload().state_dict().items():
            expected[key] += strength * (weight - model.state_dict()[key])

    loaded = (model, AutoTokenizer.from_pretrained(path))
    folder = raftdiff.export_lora(["one", "two"], strength=STRENGTHS, pipeline=loaded)
    mixed = peft.PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(path), folder)
    model.load_state_dict(expected)
    torch.testing.assert_close(mixed(tokens).logits, model(tokens).logits, atol=1e-3, rtol=1e-3)
