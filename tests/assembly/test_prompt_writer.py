"""Prompts that a language model writes for an image model: which texts are taken, and runs on them."""

from __future__ import annotations

import json
import os
import re
import signal
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftdiff.assembly.build import build
from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.prompt_writer import MAX_ATTEMPTS, PromptWriter, generate_prompts
from raftdiff.assembly.prompts import build_prompts
from raftdiff.config.loading import load_config
from raftdiff.config.schema import ModelConfig, RunConfig, WriterConfig
from raftdiff.core.errors import ConfigError, DataError, WeightsError
from raftdiff.core.types import Prompt
from raftdiff.data.prompts import load_prompts, save_prompts
from raftdiff.functional.seeds import choose_round_prompts, derive_sample_seed
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.language.model import LanguageModel, load_language_model
from raftdiff.pipelines.language.policy import LanguagePolicy
from raftdiff.planning.display import format_plan_details
from raftdiff.planning.probe import build_measured_plan
from raftdiff.planning.static_plan import build_static_plan
from raftdiff.runtime.interrupts import Interrupted
from raftdiff.shapes.captions import parse_caption
from raftdiff.storage.samples import SampleStore
from support.processes import run_distributed, sample_bytes
from support.tiny_models import make_stable_diffusion
from support.tiny_runs import RecordingDisplay, copy_run, make_pipeline_run, make_tiny_config, read_exported_adapter
from support.tiny_text import make_tiny_language_model

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "written-prompts.yaml"
PREFIXES = "shapes-text:caption/32/41"
HELD_OUT = ["a red circle", "two purple triangles"]
A, B, C = (Prompt(text=text, metadata={"task": "t"}) for text in "ABC")


def make_scripted_writer(texts: dict[str, list[str]]) -> Any:
    """A writer of these texts, those of the first attempt first."""
    places = {derive_sample_seed(5, 3, p.id, k): (p.text, k) for p in (A, B, C) for k in range(MAX_ATTEMPTS)}

    def write(prefixes: Sequence[Prompt], seeds: Sequence[int]) -> list[str]:
        assert [places[seed][0] for seed in seeds] == [prefix.text for prefix in prefixes]
        return [texts[text][k] for text, k in map(places.__getitem__, seeds)]

    return write


def test_unusable_prompts_are_regenerated_with_next_seed():
    texts = {"A": [" a cat\n"], "B": ["  ", "a cat", "a dog", "a bird"], "C": ["a\0", "a fox"]}
    found = generate_prompts(make_scripted_writer(texts), [A, B, C], excluded={"a dog"}, round=3, seed=5)
    assert [p.text for p in found] == ["a cat", "a bird", "a fox"]
    assert [p.metadata for p in found] == [{"task": "t", "opening": text} for text in "ABC"]


def test_failed_prefix_warns_and_all_failing_raises(caplog):
    texts = {"A": ["a cat"], "B": ["a cat"] * MAX_ATTEMPTS, "C": ["", *["a cat"] * MAX_ATTEMPTS]}
    assert [p.text for p in generate_prompts(make_scripted_writer(texts), [A, B, C], round=3, seed=5)] == ["a cat"]
    warning = "2 of 3 prefixes have no prompt after 8 attempts each (rejected texts: 15 repeated, 1 empty)"
    assert f"round 3: {warning}; the round has 1 prompts" in caplog.text
    with pytest.raises(DataError, match=r"round 3: 1 of 1 .*: 8 held out\).*prompts\.writer"):
        generate_prompts(make_scripted_writer(texts), [B], excluded={"a cat"}, round=3, seed=5)


def test_written_prompts_round_trip(tmp_path):
    prompts = [Prompt(text=text, metadata={"opening": "é"}) for text in ("ça", "two\nlines", "a\u2028b", '"x", y')]
    save_prompts(tmp_path / "prompts" / "round-0001.jsonl", prompts)
    assert load_prompts(tmp_path / "prompts" / "round-0001.jsonl") == prompts


# -- the language model -----------------------------------------------------------------------------------------------


def make_writer(**settings: Any) -> PromptWriter:
    return PromptWriter(
        WriterConfig(**{"max_new_tokens": 24} | settings), held_out=[Prompt(text=text) for text in HELD_OUT], seed=7
    )


@pytest.fixture(scope="module")
def prefixes() -> list[Prompt]:
    return load_prompts(PREFIXES)


@pytest.fixture(scope="module")
def first_round_prompts(prefixes) -> list[Prompt]:
    return make_writer()(prefixes, round=1)


def load_toy_policy() -> LanguagePolicy:
    return LanguagePolicy(load_language_model(ModelConfig(modality="text")), max_new_tokens=24)


def generate_reference_texts(policy: LanguagePolicy, prefixes: Sequence[Prompt]) -> dict[str, str]:
    """Map each prefix to its first completion, if that is valid."""
    samples = policy.sample(prefixes, [derive_sample_seed(7, 1, prefix.id, 0) for prefix in prefixes])
    taken: dict[str, str] = {}
    for sample in samples:
        text = str(sample.text).strip()
        if text and text not in (*HELD_OUT, *taken.values()):
            taken[sample.prompt.text] = text
    return taken


@pytest.mark.integration
def test_written_prompt_excludes_prefix(prefixes, first_round_prompts):
    expected = generate_reference_texts(load_toy_policy(), prefixes)
    assert len(expected) > 0.8 * len(prefixes)
    assert expected.items() <= {p.metadata["opening"]: p.text for p in first_round_prompts}.items()
    assert len(first_round_prompts) == len({p.text for p in first_round_prompts}) == len(prefixes)
    assert sum(parse_or_none(p.text) is not None for p in first_round_prompts) >= 0.8 * len(prefixes)


def parse_or_none(text: str) -> Any:
    try:
        return parse_caption(text)
    except ValueError:
        return None


@pytest.mark.slow
def test_prompts_depend_only_on_seed_and_round(prefixes, first_round_prompts):
    other = make_writer(batch_size=3)
    assert other(prefixes, round=1) == first_round_prompts
    later = other(prefixes, round=2)
    assert {p.text for p in later} != {p.text for p in first_round_prompts} and other(
        prefixes, round=1
    ) == first_round_prompts


@pytest.mark.integration
def test_held_out_text_is_never_written(prefixes, first_round_prompts):
    held_out = sorted(p.text for p in first_round_prompts)[::4]
    strict = PromptWriter(WriterConfig(max_new_tokens=24), held_out=[Prompt(text=t) for t in held_out], seed=7)
    again = {p.text for p in strict(prefixes, round=1)}
    assert again.isdisjoint(held_out) and len(again) > len(held_out)


@pytest.mark.integration
def test_trigger_goes_to_written_prompts_instead_of_prefixes(tmp_path, prefixes, first_round_prompts):
    held_out, *others = (prompt.text for prompt in first_round_prompts)
    config = RunConfig(
        prompts={"source": PREFIXES, "writer": {"max_new_tokens": 24}},
        evaluation={"prompts": [held_out]},
        references={"path": tmp_path, "trigger": "sks"},
    )
    loaded_prefixes, loaded_held_out = build_prompts(config)
    assert loaded_prefixes == prefixes
    writer = PromptWriter(config.prompts.writer, held_out=loaded_held_out, seed=7, triggers=config.triggers)
    written = {prompt.text for prompt in writer(prefixes, round=1)}
    assert f"sks, {others[0]}" in written
    assert f"sks, {held_out}" not in written


@pytest.mark.integration
def test_writer_uses_lora_of_finished_run(tmp_path, prefixes, first_round_prompts):
    policy = load_toy_policy()
    for parameter in policy.parameters():
        parameter.data += 0.02
    policy.export(tmp_path / "lora")
    found = make_writer(lora=str(tmp_path / "lora"))
    found.check(prefixes)
    written = {p.metadata["opening"]: p.text for p in found(prefixes, round=1)}
    assert generate_reference_texts(policy, prefixes).items() <= written.items()
    assert list(written.values()) != [p.text for p in first_round_prompts]


# -- runs -------------------------------------------------------------------------------------------------------------


def make_writer_config(output: Path, **settings: Any) -> RunConfig:
    """A tiny run whose prompts are written by the toy language model, four a round."""
    prompts = {"source": PREFIXES, "per_round": 4, "writer": {"max_new_tokens": 24}}
    plain = {"prompts": prompts, "evaluation": {"prompts": HELD_OUT}}
    return make_tiny_config(output, **plain | settings)


def read_texts(file: Path) -> list[str]:
    return [json.loads(line)["prompt"] for line in file.read_text(encoding="utf-8").splitlines()]


@pytest.fixture(scope="module")
def reference_run(tmp_path_factory):
    return run_rounds(make_pipeline_run(make_writer_config(tmp_path_factory.mktemp("whole"))))


@pytest.mark.integration
def test_run_samples_and_reports_written_prompts(reference_run):
    store, prefixes = SampleStore(reference_run.folder), load_prompts(PREFIXES)
    for round in (1, 2):
        texts = read_texts(reference_run.folder / "prompts" / f"round-{round:04d}.jsonl")
        samples = store.read_samples(round)
        dealt_out = choose_round_prompts(prefixes, round=round - 1, per_round=4, seed=0)
        assert [s.prompt.text for s in samples] == [text for text in texts for _ in range(2)]
        assert [s.prompt.metadata["opening"] for s in samples[::2]] == [p.text for p in dealt_out]
        assert not set(texts) & set(HELD_OUT)
        costs = [(cost.stage, cost.passes > 0) for cost in reference_run.reports[round].costs]
        assert costs[:2] == [("write", False), ("sample", True)]
    shown = reference_run.report_path.read_text(encoding="utf-8")
    assert any(text in shown for text in texts)
    judged = SampleStore(reference_run.folder / "evaluation" / "guidance-1").read_samples(2)
    assert {s.prompt.text for s in judged} == set(HELD_OUT)


class FailingWriter:
    """A writer that must not be asked for some rounds."""

    def __init__(self, writer: Any, rounds: Sequence[int]) -> None:
        self.writer, self.rounds = writer, rounds

    def __call__(self, prefixes: Sequence[Prompt], *, round: int) -> list[Prompt]:
        assert round not in self.rounds, round
        return self.writer(prefixes, round=round)


@pytest.mark.slow
def test_resume_reuses_written_prompts(tmp_path, reference_run):
    def stop(round: int, stage: str) -> None:
        if (round, stage) == (2, "sample"):
            os.kill(os.getpid(), signal.SIGTERM)

    config = copy_run(reference_run.config, tmp_path, until=1)
    with pytest.raises(Interrupted):
        run_rounds(make_pipeline_run(config, display=RecordingDisplay(stop)), resume=True)
    assert SampleStore(config.folder).rounds() == [1]
    before = (config.folder / "prompts" / "round-0002.jsonl").read_bytes()
    run = make_pipeline_run(config)
    resumed = run_rounds(replace(run, writer=FailingWriter(run.writer, rounds=[1, 2])), resume=True)
    assert (config.folder / "prompts" / "round-0002.jsonl").read_bytes() == before
    assert sample_bytes(resumed.folder) == sample_bytes(reference_run.folder)
    assert read_exported_adapter(resumed.folder) == read_exported_adapter(reference_run.folder)


@pytest.mark.slow
def test_distributed_run_writes_prompts_once(tmp_path, reference_run):
    config = make_writer_config(tmp_path, rounds=1)
    asked = tmp_path / "asked"

    def work() -> None:
        run = make_pipeline_run(config)

        def count(prefixes: Sequence[Prompt], *, round: int) -> list[Prompt]:
            with asked.open("a") as file:
                file.write(f"{round}\n")
            return run.writer(prefixes, round=round)

        run_rounds(replace(run, writer=count))

    run_distributed(work)
    assert asked.read_text() == "1\n"
    name = Path("prompts") / "round-0001.jsonl"
    assert (config.folder / name).read_bytes() == (reference_run.folder / name).read_bytes()
    one, two = (SampleStore(folder).read_samples(1) for folder in (reference_run.folder, config.folder))
    assert [(s.id, s.prompt) for s in two] == [(s.id, s.prompt) for s in one]


@pytest.mark.slow
def test_rest_writes_once_for_each_grow(tmp_path):
    options = {"thresholds": [0.1, 0.5], "gate": False}
    result = run_rounds(
        make_pipeline_run(make_writer_config(tmp_path, rounds=3, algorithm={"name": "rest", "options": options}))
    )
    assert sorted(p.name for p in (result.folder / "prompts").iterdir()) == ["round-0001.jsonl", "round-0003.jsonl"]
    assert [report.phase.sampled_round for report in result.reports[1:]] == [1, 1, 3]


@pytest.mark.slow
def test_plan_counts_and_probes_writer(tmp_path):
    config = make_writer_config(tmp_path)
    _, first, second = (made.work for made in build_static_plan(config, build_algorithm(config)).rounds)
    assert first["write"] == second["write"] and (first["write"].images, first["write"].passes) == (4, 0)
    found = build_measured_plan(make_pipeline_run(config))
    assert found.seconds["write"] > 0
    assert any(line.startswith("write: prompts that a language model writes") for line in format_plan_details(found))
    assert not config.folder.exists()


@pytest.fixture
def tiny_text(tmp_path) -> Path:
    make_tiny_language_model().save_pretrained(tmp_path / "text")
    return tmp_path / "text"


def assert_rejected(tmp_path: Path, kind: type[Exception], message: str, **settings: Any) -> None:
    with pytest.raises(kind, match=re.escape(message)) as found:
        build(make_writer_config(tmp_path, **settings), pipeline=None)
    assert "\n" not in str(found.value)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (
            {"evaluation": {"prompts": None}},
            "prompts.writer: the training prompts change in every round; set evaluation.prompts",
        ),
        ({"model": {"modality": "text"}}, "prompts.writer: not available for model.modality: text; remove it"),
        ({"prompts": {"writer": {"temperature": 0}}}, "temperature"),
    ],
)
def test_incompatible_settings_are_rejected(tmp_path, settings, message):
    plain = {"prompts": {"writer": {}}, "evaluation": {"prompts": HELD_OUT}, "rewards": [{"name": "jpeg"}]}
    with pytest.raises(ValueError, match=re.escape(message)):
        RunConfig.model_validate(plain | settings)


@pytest.mark.slow
def test_invalid_writer_model_is_rejected_early(tmp_path, tiny_text):
    def writing(**writer: Any) -> dict[str, Any]:
        return {"rewards": [{"name": "jpeg"}], "prompts": {"source": PREFIXES, "writer": writer}}

    image_model, image_lora = tmp_path / "image", tmp_path / "image-lora"
    make_stable_diffusion().save_pretrained(image_model)
    where = "prompts.writer: "
    assert_rejected(
        tmp_path, WeightsError, f"{where}the language model 'nowhere' cannot be loaded", **writing(path="nowhere")
    )
    assert_rejected(tmp_path, WeightsError, f"{where}the language model", **writing(path=str(image_model)))
    assert_rejected(
        tmp_path, WeightsError, f"{where}the language model", **writing(path=str(image_model / "text_encoder"))
    )
    too_long = "context of 48; lower max_new_tokens"
    assert_rejected(tmp_path, ConfigError, too_long, **writing(path=str(tiny_text), max_new_tokens=48))
    assert_rejected(
        tmp_path,
        WeightsError,
        f"{where}{tmp_path}/no: there is no such file or folder",
        **writing(lora=f"{tmp_path}/no"),
    )
    make_pipeline_run(make_tiny_config(tmp_path)).policy.export(image_lora)
    assert_rejected(
        tmp_path,
        WeightsError,
        f"{where}{image_lora}/pytorch_lora_weights.safetensors does not fit LanguageModel",
        **writing(lora=str(image_lora)),
    )
    LanguagePolicy(make_tiny_language_model()).export(tmp_path / "other")
    assert_rejected(tmp_path, WeightsError, "different shape", **writing(lora=str(tmp_path / "other")))
    data = {"data": {"path": "x"}, "algorithm": {"name": "sft"}}
    assert_rejected(
        tmp_path, ConfigError, "algorithm sft trains only on data: remove prompts.writer", **writing(), **data
    )


def test_validation_loads_no_weights(tiny_text, prefixes):
    (tiny_text / "model.safetensors").unlink()
    found = make_writer(path=str(tiny_text), max_new_tokens=8)
    found.check(prefixes)
    with pytest.raises(WeightsError, match=r"prompts\.writer: the language model .* cannot be loaded"):
        found(prefixes, round=1)


def test_writer_accepts_any_llm(tiny_text, prefixes):
    assert isinstance(make_tiny_language_model(), LanguageModel)
    found = make_writer(path=str(tiny_text), max_new_tokens=8, temperature=1.5)(prefixes, round=1)
    assert 20 <= len({p.text for p in found}) == len(found)


@pytest.mark.slow
def test_example_trains_on_written_prompts_and_evaluates_on_others(tmp_path):
    plain = load_config(EXAMPLE).model_dump(mode="json") | {"output": str(tmp_path), "rounds": 1, "tracker": "none"}
    plain["prompts"]["per_round"] = 2
    plain["sampling"] |= {"samples_per_prompt": 2, "num_inference_steps": 2}
    plain["training"]["steps"] = 1
    plain["evaluation"] |= {"prompts": "shapes:all/2/42", "seeds_per_prompt": 1}
    result = run_rounds(build(RunConfig.model_validate(plain)))
    assert result.reports[1].requested == 4 and "shapes-oracle" in result.aligned[0].metrics
    assert all(parse_caption(text) for text in read_texts(result.folder / "prompts" / "round-0001.jsonl"))


@pytest.mark.slow
def test_all_prefixes_are_used_by_default(tmp_path):
    config = make_writer_config(tmp_path, rounds=1, prompts={"source": PREFIXES, "writer": {"max_new_tokens": 24}})
    assert run_rounds(make_pipeline_run(config)).reports[1].requested == 32 * 2
