"""The model card of a LoRA, as the hub and its readers take it."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, get_args, get_type_hints

import pytest
import torch
from huggingface_hub import ModelCard
from PIL import Image

from raftdiff.config.paths import PATH_SETTINGS, PLUGIN_SETTINGS
from raftdiff.config.schema import RewardConfig, RunConfig
from raftdiff.core.types import Evaluation, Interval, Prompt, RoundReport, Sample
from raftdiff.data.input_images import store_input_image
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.model_card import build_modelspec, build_provenance, escape_markdown, write_model_card
from raftdiff.reporting.report import redact_settings
from raftdiff.reporting.result import Result
from raftdiff.storage.images import to_png
from raftdiff.verdict.verdict import Verdict, collect_evidence
from support.tiny_runs import make_pipeline_run, make_tiny_config

HOSTILE = "]($(x)) <script>alert(1)</script> | **b** `c` @all http://x.y\n---\n# head"


def make_report(round: int, mean: float, gain: Interval | None = None) -> RoundReport:
    evaluation = Evaluation(
        guidance_scale=1.0,
        metrics={"clip": Interval(mean=mean, low=mean - 1, high=mean + 1, count=4)},
        gains={"clip": gain} if gain else {},
        per_sample={"clip": (mean,)},
        failed=0,
    )
    return RoundReport(
        round=round, requested=round, scored=round, failed=0, skipped=0, selected=0, rewards={}, training={},
        evaluations=(evaluation,),
    )  # fmt: skip


REPORTS = [make_report(0, 20.0), make_report(1, 22.5, Interval(mean=2.5, low=1.5, high=3.5, count=4))]
VERDICT = Verdict(kind="healthy", message="The reward rises.", round=1)


def make_samples(texts: Sequence[str], value: int, side: int) -> list[Sample]:
    image = torch.full((3, side, side), value, dtype=torch.uint8)
    return [Sample(id="", prompt=Prompt(text=text), seed=0, image=image) for text in texts]


def render_card_text(
    folder: Path,
    config: RunConfig | None = None,
    *,
    texts: Sequence[str] = ("a red circle", "a blue square"),
    verdict: Verdict = VERDICT,
    side: int = 16,
    before: Sequence[Sample] = (),
) -> str:
    config = config or RunConfig(name="my-lora", model={"path": "me/model"})
    final = collect_evidence(RunConfig(evaluation={"seeds_per_prompt": 1}), REPORTS)
    load_snippet = "".join(f"raftdiff.load_lora(pipe, {lora.path!r}, {lora.weight}); " for lora in config.model.loras)
    load_snippet += f"pipe.load_lora_weights({str(config.paths.lora)!r})"
    result = Result(config=config, reports=tuple(REPORTS), verdict=verdict, final=final, load_snippet=load_snippet)
    write_model_card(folder, result, before or make_samples(texts, 40, side), before or make_samples(texts, 200, side))
    return (folder / "README.md").read_text(encoding="utf-8")


def test_front_matter_is_valid_hub_metadata(tmp_path: Path):
    render_card_text(tmp_path)
    data = ModelCard.load(tmp_path / "README.md").data
    assert (data.base_model, data.library_name, data.pipeline_tag) == ("me/model", "diffusers", "text-to-image")
    assert data.tags == ["lora", "text-to-image", "raftdiff"]


@pytest.mark.parametrize("path", ["shapes", "./my-model", "/home/me/model", "me/model: x\nlicense: mit"])
def test_local_base_is_not_listed_as_hub_model(path: str, tmp_path: Path):
    render_card_text(tmp_path, RunConfig(name="my-lora", model={"path": path}))
    data = ModelCard.load(tmp_path / "README.md").data
    assert data.base_model is None and data.license is None


def test_table_has_base_gain_and_interval(tmp_path: Path):
    lines = render_card_text(tmp_path).splitlines()
    assert "| clip | trained | 20.0 | 22.5 | +2.5 | 1.5 to 3.5 |" in lines
    assert "Without guidance:" in lines


def test_trained_and_held_out_rewards_are_distinguished(tmp_path: Path):
    config = RunConfig(
        name="my-lora",
        rewards=[RewardConfig(name="clip", weight=0.5), RewardConfig(name="jpeg", weight=0, label="small")],
        evaluation={"held_out_rewards": [{"name": "aesthetic"}]},
    )
    text = render_card_text(tmp_path, config)
    assert "- **Trained on:** clip (weight 0.5)\n" in text
    assert "- **Measured, not trained on:** small, aesthetic\n" in text
    assert "The reward rises\\." in text and "pipe.load_lora_weights('folder-or-repository')" in text


def test_preview_shows_base_above_aligned(tmp_path: Path):
    render_card_text(tmp_path)
    image = Image.open(tmp_path / "before-after.webp").convert("L")
    assert image.width > image.height * 0.9 and min(image.size) >= 2 * 128
    below = image.height * 3 // 4
    for x in (image.width // 4, image.width * 3 // 4):
        assert abs(image.getpixel((x, image.height // 4)) - 40) < 8 and abs(image.getpixel((x, below)) - 200) < 8


def test_large_images_are_scaled_down(tmp_path: Path):
    texts = [f"prompt {i}" for i in range(12)]
    render_card_text(tmp_path, texts=texts, side=512)
    assert max(Image.open(tmp_path / "before-after.webp").size) == 2048


def test_untrusted_text_is_escaped(tmp_path: Path):
    text = render_card_text(tmp_path, texts=[HOSTILE], verdict=Verdict(kind="healthy", message=HOSTILE, round=1))
    assert "<script>" not in text and "\n# head" not in text
    assert r"\]\(\$\(x\)\) \<script\>alert\(1\)\<\/script\> \| \*\*b\*\* \`c\` \@all" in text


def test_plain_text_is_one_line_of_escaped_punctuation():
    assert escape_markdown("a_b\n  | c. ünï") == r"a\_b \| c\. ünï"


@pytest.mark.parametrize("folder", ["/home/secret/", "C:\\secret\\", "https://secret.example.com/"])
def test_card_and_header_hold_no_paths_prompts_or_settings(tmp_path: Path, folder: str):
    config = RunConfig(
        name="my-lora",
        model={"path": f"{folder}base.safetensors", "loras": [{"path": f"{folder}style.safetensors", "weight": 0.5}]},
        adapter={"init_from": f"{folder}first.safetensors", "triggers": ["zwx"]},
        prompts={"source": ["a secret product"]},
        rewards=[{"name": "/secret/mine.py:warmth", "options": {"goal": "secret"}}],
    )
    card = render_card_text(tmp_path, config, texts=["a secret plan"])
    header = json.dumps(build_provenance(config))
    for text in (card, header):
        assert "secret" not in text
        assert all(name in text for name in ("base", "style", "warmth", "zwx"))
    assert "raftdiff.load_lora(pipe, 'style.safetensors', 0.5)" in card


@pytest.mark.parametrize("folder", ["/home/my secret/", "C:\\my secret\\", "../secret/"])
@pytest.mark.parametrize("key", [*PATH_SETTINGS, *PLUGIN_SETTINGS, "rewards.0.options.model", "output"])
def test_no_setting_puts_its_path_into_what_is_shared(tmp_path: Path, key: str, folder: str):
    path = f"{folder}mine.py:Mine" if key in PLUGIN_SETTINGS else f"{folder}file.safetensors"
    settings: Any = path
    for name in reversed(key.split(".")):
        settings = [settings] if name == "0" else {name: settings}
    config = fill_unvalidated(RunConfig(), settings)
    named = str(config.folder) if key == "output" else path
    verdict = replace(VERDICT, message=f"It used {named}.", cautions=(f"{named} and '/tmp/secret/x' differ.",))
    shared = [
        render_card_text(tmp_path, config, verdict=verdict),
        build_provenance(config),
        build_modelspec(config, []),
    ]
    assert "secret" not in json.dumps(shared)


def fill_unvalidated(config: Any, settings: dict[str, Any]) -> Any:
    """Set nested values, whether or not they suit the other settings."""
    update = {}
    for name, value in settings.items():
        hint = get_type_hints(type(config))[name]
        section = next((each for each in (hint, *get_args(hint)) if hasattr(each, "model_fields")), None)
        if section and isinstance(value, list):
            value = [section(**({"name": "clip"} if section is RewardConfig else {}) | value[0])]
        elif section:
            value = fill_unvalidated(getattr(config, name) or section.model_construct(), value)
        update[name] = value
    return config.model_copy(update=update)


def test_images_made_from_input_images_are_not_shown(tmp_path: Path):
    [sample] = make_samples(["make it red"], 40, 16)
    photo = store_input_image(to_png(sample.image), tmp_path)
    edited = replace(sample, prompt=Prompt(text="make it red", input_images={"image": (photo,)}))
    render_card_text(tmp_path, before=[edited])
    assert not (tmp_path / "before-after.webp").exists()
    assert "modelspec.thumbnail" not in build_modelspec(RunConfig(), [edited])


def test_settings_omit_secrets_and_run_path(tmp_path: Path):
    config = RunConfig(
        name="my-lora",
        output="/home/me/runs",
        rewards=[{"name": "judge", "options": {"api_key": "abc", "max_tokens": 5, "base_url": "https://me:pw@h/v1"}}],
    )
    settings = redact_settings(config)
    assert settings["rewards"][0]["options"] == {
        "api_key": "(removed)",
        "max_tokens": 5,
        "base_url": "https://h/v1",
    }
    for text in (render_card_text(tmp_path, config), json.dumps(build_provenance(config))):
        assert "abc" not in text and "/home/me" not in text


def test_llm_model_card_has_no_image(tmp_path: Path):
    texts = [Sample(id="", prompt=Prompt(text="hello"), seed=0, text="hi")]
    render_card_text(
        tmp_path, RunConfig(model={"path": "me/model", "modality": "text"}, algorithm="raft"), before=texts
    )
    data = ModelCard.load(tmp_path / "README.md").data
    assert (data.library_name, data.pipeline_tag) == ("peft", "text-generation")
    assert not (tmp_path / "before-after.webp").exists()


def test_header_names_base_rewards_and_algorithm():
    config = RunConfig(model={"path": "me/model", "revision": "v1"}, rewards=[{"name": "clip", "weight": 2.0}])
    header = build_provenance(config)
    assert (header["base_model"], header["base_revision"], header["algorithm"]) == ("me/model", "v1", "raft")
    assert json.loads(header["rewards"]) == {"clip": 2.0}


@pytest.mark.integration
def test_model_card_is_independent_of_run_path(tmp_path: Path):
    folders = [
        run_rounds(make_pipeline_run(make_tiny_config(tmp_path / place, rounds=1))).lora_path
        for place in ("here", "elsewhere")
    ]
    for name in ("README.md", "before-after.webp", "pytorch_lora_weights.safetensors"):
        assert (folders[0] / name).read_bytes() == (folders[1] / name).read_bytes()
    text = (folders[0] / "README.md").read_text()
    assert "pipe.load_lora_weights('folder-or-repository')" in text and str(tmp_path) not in text
    assert "a red circle" not in text and "| reward | trained |" in text


def test_url_passwords_are_redacted(tmp_path: Path):
    config = RunConfig(remote_uri="sftp://me:hunter2@host/runs", data={"path": "ftp://me:hunter2@host/*.parquet"})
    assert redact_settings(config)["remote_uri"] == "sftp://host/runs"
    assert "hunter2" not in render_card_text(tmp_path, config) + json.dumps(build_provenance(config))


def test_only_secrets_are_hidden():
    public = dict.fromkeys(["tokenizer", "keyword", "eos_token", "answer_key"], "shown")
    secret = dict.fromkeys(["token", "apikey", "accessToken", "HF_TOKEN", "secretAccessKeyId", "Authorization"], "abc")
    model = {"embeddings": [{"path": "ink.safetensors", "token": "<ink>"}]}
    settings = redact_settings(RunConfig(model=model, rewards=[{"name": "mine", "options": public | secret}]))
    assert settings["rewards"][0]["options"] == public | dict.fromkeys(secret, "(removed)")
    assert settings["model"]["embeddings"][0]["token"] == "<ink>"
