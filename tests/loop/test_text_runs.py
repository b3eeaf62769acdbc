"""Runs of language models: each algorithm that can, from Python and the command line, stopped and gone on with."""

from __future__ import annotations

import json
import os
import signal
from collections import Counter
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
import yaml
from peft import PeftModel
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.comparison import CompareConfig
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError, DataError, SamplingError
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.user_data import load_texts
from raftdiff.loop.rounds import run_rounds
from raftdiff.planning.plan import MEASUREMENT_STAGES
from raftdiff.planning.probe import build_measured_plan
from raftdiff.planning.static_plan import build_static_plan
from raftdiff.reporting.model_card import escape_markdown
from raftdiff.reporting.result import Result
from raftdiff.reward_models.function import FunctionReward
from raftdiff.runtime.processes.interrupts import Interrupted
from raftdiff.storage.samples import SampleStore
from raftdiff.verdict.diversity import compute_diversity, distinct_2, text_distance
from raftdiff.workflows.compare import compare_methods
from support.align import align
from support.cli import run_cli, run_cli_failing
from support.data import make_data_config
from support.marks import mark_slow
from support.plans import count_reported_passes
from support.processes import assert_same_samples, run_distributed, sample_bytes
from support.rounding import assert_all_same, assert_different, assert_same
from support.tiny_runs import RecordingDisplay, copy_run
from support.tiny_text import (
    ALGORITHMS,
    PROMPTS,
    WORDS,
    goodness,
    make_text_config,
    make_text_run,
    make_tiny_language_model,
    make_tiny_tokenizer,
)

pytestmark = pytest.mark.integration

ADAPTER = "adapter_model.safetensors"
GOOD = 3 + WORDS.index("good")
COMPLETIONS = [{"prompt": prompt, "completion": "good good good"} for prompt in PROMPTS]
PREFERENCES = [{"prompt": prompt, "chosen": "good good", "rejected": "bad red blue"} for prompt in PROMPTS]


def run_to_end(config: RunConfig, *, resume: bool = False, **parts: Any) -> Result:
    return run_rounds(make_text_run(config, **parts), resume=resume)


def write_lines(path: Path, rows: list[dict]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    return path


def read_exported_adapter(folder: Path) -> bytes:
    return (folder / "lora" / ADAPTER).read_bytes()


# -- every algorithm ---------------------------------------------------------------------------------------------------


@pytest.mark.processor
@pytest.mark.parametrize("name", mark_slow(ALGORITHMS, except_for=("raft", "dpo", "policy-gradient")))
def test_each_algorithm_raises_reward(tmp_path, name: str):
    settings: dict[str, Any] = {
        "rounds": 4,
        "sampling": {"samples_per_prompt": 12, "batch_size": 48},
        "training": {"steps": 16, "batch_size": 16, "learning_rate": 0.02 if name == "dpo" else 0.05},
        "evaluation": {"every": 4, "seeds_per_prompt": 32},
    }
    result = run_to_end(make_text_config(tmp_path, **settings, **ALGORITHMS[name]))
    assert result.aligned[0].gains["goodness"].mean > 0.1
    assert {"goodness", "diversity"} < result.aligned[0].metrics.keys()
    report = result.reports[1]
    assert report.requested == 48 == report.scored + report.failed + report.skipped
    if name == "raft-kl":
        assert result.reports[-1].rewards["log_ratio"] != 0
    if name == "policy-gradient":
        assert {"ratio", "ratio_change", "clipped", "kl"} <= report.training.keys()


def test_sft_learns_user_texts(tmp_path):
    data = write_lines(tmp_path / "own.jsonl", COMPLETIONS)
    settings = {"algorithm": {"name": "sft"}, "data": {"path": str(data)}, "training": {"steps": 40, "batch_size": 4}}
    result = run_to_end(make_text_config(tmp_path, adapter={"targets": "attention"}, **settings))
    assert result.aligned[0].metrics["goodness"].mean > 0.8
    assert result.reports[2].training["error"] < 2 < result.reports[1].training["error"]


def test_offline_dpo_learns_preferences(tmp_path):
    table = pa.Table.from_pylist(PREFERENCES)
    pq.write_table(table, tmp_path / "pairs.parquet")
    algorithm = {"name": "dpo", "options": {"source": "offline", "nll_weight": 0}}
    data = {"path": str(tmp_path / "pairs.parquet")}
    settings = {"algorithm": algorithm, "data": data, "training": {"steps": 10, "batch_size": 4, "learning_rate": 0.02}}
    result = run_to_end(make_text_config(tmp_path, **settings))
    assert result.reports[2].training["accuracy"] == 1.0
    assert result.reports[2].training["winner_reward"] > result.reports[2].training["loser_reward"]


def test_user_texts_are_scored_selected_and_mixed_in(tmp_path):
    data = {"path": str(write_lines(tmp_path / "own.jsonl", COMPLETIONS)), "mix_ratio": 0.5}
    rest = run_to_end(make_text_config(tmp_path, name="rest", algorithm={"name": "rest"}, data=data))
    assert rest.reports[1].selected >= 4  # all of them are perfect
    mixed = run_to_end(make_text_config(tmp_path, name="raft", data=data))
    assert mixed.reports[1].selected == 2 * len(SampleStore(mixed.folder).read_selection(1))


def test_unsupported_settings_are_rejected_early(tmp_path):
    with pytest.raises(ConfigError, match="algorithm nft .* ImagePolicy, not LanguagePolicy"):
        make_text_run(make_text_config(tmp_path, algorithm={"name": "nft"}, training={"ema_decay": 0.5}))
    with pytest.raises(ConfigError, match="the prompt 'a a a .* does not fit"):
        make_text_run(make_text_config(tmp_path, evaluation={"prompts": ["a " * 60]}))


def test_model_whose_answers_are_all_empty_stops_at_base_evaluation(tmp_path):
    sampling = {"stop": [*WORDS]}  # each text ends before its first word
    config = make_text_config(tmp_path, sampling=sampling, algorithm={"name": "grpo"})
    with pytest.raises(SamplingError, match=r"empty completion.*sampling\.stop"):
        run_to_end(config)
    assert not (config.folder / "lora").exists()


def test_teacher_requires_same_vocabulary(tmp_path):
    better = make_tiny_language_model()
    better.transformer.lm_head.weight.data[GOOD] *= 3
    better.save_pretrained(tmp_path / "better")
    algorithm = {"name": "raft", "teacher": str(tmp_path / "better")}
    settings = {"algorithm": algorithm, "training": {"steps": 8, "learning_rate": 0.05}}
    taught = run_to_end(make_text_config(tmp_path, **settings))
    alone = run_to_end(make_text_config(tmp_path, name="alone", training=settings["training"]))
    assert taught.reports[1].rewards["goodness"] > alone.reports[1].rewards["goodness"]
    better.tokenizer.add_tokens(["other"])
    better.save_pretrained(tmp_path / "better")
    with pytest.raises(ConfigError, match="algorithm.teacher: its vocabulary"):
        make_text_run(make_text_config(tmp_path, name="third", **settings))


# -- stopping, and several processes -----------------------------------------------------------------------------------


POLICY_GRADIENT = {
    "algorithm": {"name": "policy-gradient"},
    "training": {"steps": 4, "save_every_steps": 2, "learning_rate": 0.01},
}


@pytest.mark.processor
@pytest.mark.parametrize("settings", [{"training": {"save_every_steps": 2}}, POLICY_GRADIENT], ids=["raft", "pg"])
def test_resume_is_exact(tmp_path, settings: dict):
    whole = run_to_end(make_text_config(tmp_path / "whole", **settings))
    for stage in ("sample", "train", "evaluate"):

        def stop(round: int, name: str, stage: str = stage) -> None:
            if (round, name) == (2, stage):
                os.kill(os.getpid(), signal.SIGTERM)

        config = copy_run(whole.config, tmp_path / stage, until=1)
        with pytest.raises(Interrupted):
            run_to_end(config, display=RecordingDisplay(stop), resume=True)
        resumed = run_to_end(config, resume=True)
        assert read_exported_adapter(resumed.folder) == read_exported_adapter(whole.folder)
        assert sample_bytes(resumed.folder) == sample_bytes(whole.folder)
        assert [r.training for r in resumed.reports] == [r.training for r in whole.reports]


@pytest.mark.processor
@pytest.mark.slow
def test_distributed_run_samples_same_texts(tmp_path):
    settings = {"sampling": {"batch_size": 4}, "training": {"learning_rate": 1e-3}}
    one, two = (make_text_config(tmp_path / name, **settings) for name in ("one", "two"))
    run_to_end(one)
    run_distributed(lambda: run_to_end(two))
    assert_same_samples(one.folder, two.folder, 1)
    [evaluation] = [path.relative_to(one.folder) for path in (one.folder / "evaluation").iterdir()]
    assert_same_samples(one.folder / evaluation, two.folder / evaluation, 0)
    ones, twos = (load_file(config.folder / "lora" / ADAPTER) for config in (one, two))
    assert_all_same(ones.values(), map(twos.get, ones))


# -- from Python -------------------------------------------------------------------------------------------------------


@pytest.mark.processor
def test_align_takes_model_and_its_tokenizer(tmp_path):
    model = make_tiny_language_model().transformer
    settings = {
        "output": str(tmp_path),
        "tracker": "none",
        "rounds": 1,
        "sampling": {"max_new_tokens": 4, "samples_per_prompt": 4},
        "training": {"steps": 2, "learning_rate": 0.05},
        "adapter": {"rank": 2},
    }
    result = align(model, PROMPTS, reward=goodness, tokenizer=make_tiny_tokenizer(), **settings)
    ids = torch.tensor([[3, 4]])
    fresh = PeftModel.from_pretrained(make_tiny_language_model().transformer, result.lora_path)
    with torch.no_grad():
        assert_same(fresh(ids).logits, model(ids).logits)
        assert_different(make_tiny_language_model().transformer(ids).logits, model(ids).logits)
    assert "peft.PeftModel.from_pretrained(model, " in result.load_snippet
    again = align(model, PROMPTS, reward=goodness, tokenizer=make_tiny_tokenizer(), name="again", **settings)
    assert again.base[0].metrics == result.base[0].metrics  # it begins at the base model
    with pytest.raises(ConfigError, match="LlamaForCausalLM is a language model: pass its tokenizer too"):
        align(make_tiny_language_model().transformer, PROMPTS, reward=goodness, name="third", **settings)


def test_frequent_truncation_warns_once(tmp_path):
    display = RecordingDisplay()
    result = run_to_end(make_text_config(tmp_path, sampling={"max_new_tokens": 1}), display=display)
    assert result.base[0].metrics["truncated"].mean > 0.5 < result.reports[1].rewards["truncated"]
    [line] = [message for message in display.messages if "max_new_tokens" in message]
    assert "truncated at 1 tokens" in line and "sampling.max_new_tokens: 2" in line
    assert "truncated" in result.report_path.read_text(encoding="utf-8")


def test_only_report_shows_texts_and_no_page_names_guidance(tmp_path):
    result = run_to_end(make_text_config(tmp_path))
    report = result.report_path.read_text(encoding="utf-8")
    sample = SampleStore(result.folder / "evaluation" / "guidance-1").read_samples(0)[0]
    assert "<blockquote" in report and (sample.text or "") in report
    model_card = (result.lora_path / "README.md").read_text(encoding="utf-8")
    assert (
        "text-generation" in model_card
        and "library_name: peft" in model_card
        and "PeftModel.from_pretrained" in model_card
    )
    assert escape_markdown(sample.prompt.text) not in model_card
    for page in (report, model_card):
        assert "without guidance" not in page.lower()


def test_diversity_is_distinct_bigram_fraction():
    assert distinct_2(["a b c", "a b d"]) == 3 / 4  # ab bc ab bd
    assert distinct_2(["A b c", "a B c"]) == 1 / 2
    assert distinct_2(["the the the the"]) == 1 / 3
    assert distinct_2(["one", ""]) != distinct_2(["one", ""])  # NaN: there are none

    def samples(*texts: str, invalid_reason: str | None = None) -> list[Sample]:
        return [Sample(id=t, prompt=Prompt(text="p"), seed=0, text=t, invalid_reason=invalid_reason) for t in texts]

    same, other = (compute_diversity(samples("a b c", other)) for other in ("a b c", "c b a"))
    assert (same, other) == (0.5, 1.0)
    lone = compute_diversity([*samples("a b"), *samples("c d", invalid_reason="empty")])
    assert lone != lone


def test_distance_is_unshared_bigram_fraction():
    assert text_distance("a b c", "a b c") == 0.0
    assert text_distance("a b c", "a b d") == 1 - 1 / 3
    assert text_distance("a b", "c d") == 1.0
    assert text_distance("one", "one") == 0.0 and text_distance("one", "two") == 1.0 and text_distance("", "") == 0.0


@pytest.mark.slow
def test_compare_uses_equal_token_budget(tmp_path):
    model = make_tiny_language_model()
    model.transformer.save_pretrained(tmp_path / "model")
    model.tokenizer.save_pretrained(tmp_path / "model")
    base = make_text_config(tmp_path, model={"path": str(tmp_path / "model")}).model_dump(
        mode="json", include={"model", "adapter", "prompts", "rewards", "training"}
    )
    sampling = {"samples_per_prompt": 2, "batch_size": 8, "max_new_tokens": 4}
    config = CompareConfig.model_validate(
        {
            "output": str(tmp_path),
            "budget": 300,
            "base": base | {"sampling": sampling, "tracker": "none"},
            # So few texts often all score 0, and a run that selects nothing ends before its budget.
            "methods": {
                "raft": {"algorithm": {"name": "raft", "options": {"keep_ties": True}}},
                "rest": {"algorithm": {"name": "rest", "options": {"keep_ties": True}}},
            },
        }
    )

    comparison = compare_methods(config, rewards={"goodness": FunctionReward(goodness, "goodness")})
    assert all(outcome.sum_costs()["passes"] >= 300 for outcome in comparison.outcomes)
    moved = comparison.methods[0].gains["sample_distance"]
    assert 0 < moved.mean <= 1
    page = (config.folder / "compare.html").read_text(encoding="utf-8")
    assert "<blockquote" in page and "x-axis: kl" in page


@pytest.mark.slow
def test_plan_token_count_matches_cost_tracker(tmp_path):
    settings = {"sampling": {"max_new_tokens": 6, "samples_per_prompt": 4}, "evaluation": {"every": 2}}
    for name, algorithm in ALGORITHMS.items():
        config = make_text_config(tmp_path, name=name, **settings, **algorithm)
        planned = build_measured_plan(make_text_run(config))
        result = run_to_end(config)
        for round, made in enumerate(planned.rounds):
            spent = {cost.stage: cost.passes for cost in result.reports[round].costs}
            counted = Counter(count_reported_passes(made))
            for stage in made.work.keys() - set(MEASUREMENT_STAGES):
                assert 0.4 * spent[stage] <= counted[stage] <= 2.5 * spent[stage], (name, round, stage)


# -- from the command line ---------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def model(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("model")
    make_tiny_language_model().save_pretrained(folder)
    return folder


def write_config(model: Path, folder: Path, **settings: Any) -> Path:
    plain = make_text_config(folder, **settings).model_dump(mode="json")
    plain["model"] |= {"path": str(model), "device": "cpu"}
    plain["rewards"] = [{"name": "length", "options": {"target": 3}}]
    (folder / "run.yaml").write_text(yaml.safe_dump(plain), encoding="utf-8")
    return folder / "run.yaml"


@pytest.fixture(scope="module")
def finished_run(model: Path, tmp_path_factory) -> Path:
    """The folder of a run that the command line has finished."""
    folder = tmp_path_factory.mktemp("runs")
    result = run_cli("train", write_config(model, folder, rounds=1))
    assert result.code == 0, result.err
    assert "95% interval" in result.out and "guidance" not in result.out
    assert str(folder / "run" / "lora") in result.out
    return folder / "run"


@pytest.mark.parametrize("name", ["policy-gradient", "sft", "dpo"])
def test_other_algorithms_run_from_config_file(model: Path, tmp_path, name: str):
    rows, options = {
        "policy-gradient": (None, {"clip": 0.1}),
        "sft": (COMPLETIONS, {}),
        "dpo": (PREFERENCES, {"source": "offline", "nll_weight": 0}),
    }[name]
    data = {} if rows is None else {"data": {"path": str(write_lines(tmp_path / "own.jsonl", rows))}}
    run = write_config(model, tmp_path, rounds=1, algorithm={"name": name, "options": options}, **data)
    result = run_cli("train", run)
    assert result.code == 0, result.err
    assert (tmp_path / "run" / "lora" / ADAPTER).is_file()


def test_cli_train_resume_evaluate_and_report(finished_run: Path):
    result = run_cli("resume", finished_run, "--rounds", 2)
    assert result.code == 0 and "resumed after round 1" in result.out, result.err
    other = finished_run.parent / "other.txt"
    other.write_text("good\nbad blue\n", encoding="utf-8")
    evaluated = run_cli("evaluate", finished_run, "--prompts", other, "--seeds", 3)
    assert evaluated.code == 0 and "length" in evaluated.out, evaluated.err
    assert "evaluation.guidance_scales: not available for model.modality: text" in run_cli_failing(
        "evaluate", finished_run, "--guidance", 2
    )
    assert run_cli("report", finished_run).code == 0


def test_cli_plan_with_and_without_probe(model: Path, tmp_path):
    run = write_config(model, tmp_path)
    plain, measured = run_cli("plan", run, "--no-probe"), run_cli("plan", run)
    assert plain.code == 0 and measured.code == 0, plain.err + measured.err
    for output in (plain.out, measured.out):
        assert "texts" in output and "tokens through the model" in output and "images" not in output
    assert "On this CPU: about" in measured.out and "On this CPU" not in plain.out
    config = RunConfig.model_validate(yaml.safe_load(run.read_text(encoding="utf-8")))
    words = sum(len(prompt.split()) for prompt in PROMPTS) / len(PROMPTS)
    first = build_static_plan(config, build_algorithm(config)).rounds[1].work
    assert first["sample"].passes == 16 * (round(words) + 6)


def test_cli_sample_and_score(model: Path, finished_run: Path, tmp_path):
    out = tmp_path / "texts"
    asked = ("sample", "--modality", "text", "--model", model, "--prompts", "a b c", "--seeds", 3, "--output", out)
    asked = (*asked, "--max-new-tokens", 5)
    result = run_cli(*asked, "--lora", finished_run / "lora", "--temperature", 0.9, "--stop", "red")
    assert result.code == 0, result.err
    rows = [json.loads(line) for line in (out / "completions.jsonl").read_text(encoding="utf-8").splitlines()]
    assert [row["prompt"] for row in rows] == ["a b c"] * 3 and [row["seed"] for row in rows] == [0, 1, 2]
    best = run_cli(*asked, "--best-of", 4, "--reward", "length", "--option", "length.target=3")
    assert best.code == 0, best.err
    rows = [json.loads(line) for line in (out / "completions.jsonl").read_text(encoding="utf-8").splitlines()]
    assert all(row["reward"] >= row["mean_reward"] for row in rows)
    own = write_lines(tmp_path / "mine.jsonl", COMPLETIONS)
    scored = run_cli("score", own, "--reward", "length", "--option", "length.target=3")
    assert scored.code == 0, scored.err
    table = (tmp_path / "mine-scores.csv").read_text(encoding="utf-8").splitlines()
    assert table[0] == "prompt,completion,length" and len(table) == 5
    assert "sampling.num_inference_steps: not available for model.modality: text" in run_cli_failing(
        *asked, "--steps", 3
    )


def test_export_as_adapter_and_merged_model(model: Path, finished_run: Path, tmp_path):
    half = run_cli("export", finished_run, "--dtype", "bf16", "--output", tmp_path / "half")
    assert half.code == 0, half.err
    assert {t.dtype for t in load_file(tmp_path / "half" / ADAPTER).values()} == {torch.bfloat16}
    whole = run_cli("export", finished_run, "--merged", "--output", tmp_path / "whole")
    assert whole.code == 0 and str(tmp_path / "whole") in whole.out, whole.err
    ids = torch.tensor([[3, 4, 5]])
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "whole")
    carrying = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(model), finished_run / "lora")
    with torch.no_grad():
        assert_same(merged(ids).logits, carrying(ids).logits)
        assert_different(make_tiny_language_model().transformer(ids).logits, merged(ids).logits)
    assert "exists and is not an export" in run_cli_failing(
        "export", finished_run, "--merged", "--output", finished_run / "samples"
    )
    assert "there is no kohya format for LanguageModel" in run_cli_failing("export", finished_run, "--format", "kohya")


# -- own data that are wrong -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ('{"prompt": "a"}', "line 2: no text in `completion`"),
        ('{"completion": "a"}', "line 2: no text in `prompt`"),
        ('{"prompt": "a", "completion": 3}', "line 2: no text in `completion`"),
        ('{"prompt": "a", "completion": "  "}', "line 2: no text in `completion`"),
        ('{"prompt": "a", ', "line 2: not JSON"),
        ('["a", "b"]', "line 2: not a JSON object"),
    ],
)
def test_invalid_example_line_is_reported(tmp_path, line: str, words: str):
    path = tmp_path / "own.jsonl"
    path.write_text(f'{{"prompt": "a", "completion": "b"}}\n{line}\n', encoding="utf-8")
    with pytest.raises(DataError, match=words):
        list(load_texts(make_data_config(path)))


def test_empty_files_and_incomplete_pairs_are_rejected(tmp_path):
    (tmp_path / "empty.jsonl").write_text("\n")
    with pytest.raises(DataError, match="contains no prompts or examples"):
        list(load_texts(make_data_config(tmp_path / "empty.jsonl")))
    with pytest.raises(DataError, match="give a folder"):
        list(load_texts(make_data_config(tmp_path / "nowhere.txt")))
    path = write_lines(tmp_path / "pairs.jsonl", [PREFERENCES[0], {"prompt": "a", "chosen": "b"}])
    with pytest.raises(DataError, match="line 2: no text in `rejected`"):
        list(load_texts(make_data_config(path), pairs=True))
    pq.write_table(pa.Table.from_pylist([{"prompt": "a", "completion": None}]), tmp_path / "own.parquet")
    with pytest.raises(DataError, match="row 1: no text in `completion`"):
        list(load_texts(make_data_config(tmp_path / "own.parquet")))
