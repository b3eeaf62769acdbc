"""Methods at an equal budget: what runs, what is resumed, and what the comparison reports of it."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml
from PIL import Image

from benchmarks.common import compute_gain
from raftdiff.cli.runs import print_comparison
from raftdiff.config.comparison import CompareConfig, load_compare_config, merge_settings
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError, ResumeError
from raftdiff.functional.intervals import seeds_interval
from raftdiff.reporting.comparison import MethodResult, format_interval_note
from raftdiff.reporting.outcomes import Comparison, RunOutcome, group_by_method, summarize_methods
from raftdiff.reward_models.function import FunctionReward
from raftdiff.runtime.processes.terminal import Console
from raftdiff.stages.context import Display, LoggingDisplay
from raftdiff.workflows.compare import compare_methods
from support.cli import run_cli
from support.tiny_runs import PROMPTS, make_tiny_pipeline, redness

BUDGET = 60


def make_settings(output: Path, **changes: Any) -> dict[str, Any]:
    base = {
        "model": {"path": str(output / "model")},
        "adapter": {"rank": 2},
        "algorithm": {"options": {"baseline": False}},
        "prompts": {"source": PROMPTS},
        "rewards": [{"name": "redness"}],
        "sampling": {"samples_per_prompt": 2, "batch_size": 4, "num_inference_steps": 1, "guidance_scale": 1.0},
        "training": {"learning_rate": 0.1, "batch_size": 2, "steps": 3},
        "evaluation": {"seeds_per_prompt": 2, "every": 2},
        "tracker": "none",
    }
    methods = {"best": {}, "random": {"algorithm": {"options": {"selection": "random", "baseline": False}}}}
    return {"output": str(output), "budget": BUDGET, "seeds": [0], "base": base, "methods": methods} | changes


def compare_with(
    config: CompareConfig, on_start: Callable[[RunConfig], object] = lambda _: None, reward: Callable = redness
) -> Comparison:
    """Compare methods on the tiny pipeline, and call `on_start` before each run is built."""

    def make_display(run_config: RunConfig) -> AbstractContextManager[Display]:
        on_start(run_config)
        return nullcontext(LoggingDisplay())

    model = Path(config.base["model"]["path"])
    if not model.exists():
        make_tiny_pipeline().save_pretrained(model)
    return compare_methods(config, rewards={"redness": FunctionReward(reward, "redness")}, make_display=make_display)


def run_comparison(output: Path, built: list[str] | None = None, **changes: Any) -> list[RunOutcome]:
    names = [] if built is None else built
    config = CompareConfig.model_validate(make_settings(output, **changes))
    return list(compare_with(config, lambda run_config: names.append(run_config.name)).outcomes)


@pytest.mark.integration
def test_methods_stop_at_budget(tmp_path):
    for outcome in run_comparison(tmp_path):
        rounds = [r for r in outcome.reports if r.round]
        # 4 prompts x 2 samples, then 3 steps x 2 rows there and back: 26 a round
        assert outcome.sum_costs()["passes"] == 26 * len(rounds) == 78
        assert outcome.sum_costs(rounds[-2].round)["passes"] < BUDGET
        assert rounds[-1].evaluations  # although only every second round is


@pytest.mark.slow
def test_finished_runs_are_reused_and_interrupted_runs_resume(tmp_path):
    built: list[str] = []
    first = run_comparison(tmp_path, built)
    (tmp_path / "compare" / "random-0" / "lora" / "manifest.json").unlink()
    second = run_comparison(tmp_path, built)
    assert built == ["best-0", "random-0", "random-0"]
    assert [o.reports for o in second] == [o.reports for o in first]


@pytest.mark.integration
def test_run_with_other_settings_is_not_reused(tmp_path):
    run_comparison(tmp_path)
    with pytest.raises(ResumeError, match=r"best-0 holds a run with other settings \(.*budget"):
        run_comparison(tmp_path, budget=BUDGET + 1)


@pytest.mark.integration
def test_gains_are_paired_by_prompt_and_seed_over_all_run_seeds(tmp_path):
    groups = group_by_method(run_comparison(tmp_path, seeds=[0, 1]))
    assert [len(runs) for runs in groups.values()] == [2, 2]
    best, random = groups.values()
    differences = [
        np.array(b.last.per_sample["reward"]) - np.array(r.last.per_sample["reward"])
        for b, r in zip(best, random, strict=True)
    ]
    prompts = [str(i) for i in range(len(PROMPTS)) for _ in range(2)]
    found = compute_gain(best, "reward", over=random)
    assert found == seeds_interval(np.stack(differences), prompts)
    assert found.mean == pytest.approx(np.mean(differences)) and found.count == len(PROMPTS)
    assert format_interval_note(summarize_methods(best)) == "Intervals (95%) are over 2 training seeds, then prompts."
    over_base = compute_gain(best[:1], "reward")
    assert over_base.mean == pytest.approx(best[0].last.gains["reward"].mean)
    assert over_base.count == len(PROMPTS)


@pytest.mark.integration
def test_table_shows_gains_drift_and_cost(tmp_path):
    outcomes = run_comparison(tmp_path)
    best, random = summarize_methods(outcomes)
    assert (best.method, random.method) == ("best", "random")
    assert list(best.gains) == ["reward", "redness", "diversity", "prediction_norm", "sample_distance"]
    gains = [outcome.last.gains["reward"].mean for outcome in outcomes]
    assert [best.gains["reward"].mean, random.gains["reward"].mean] == pytest.approx(gains)
    assert best.gains["sample_distance"].low > 0  # in both directions images only move away
    costs = best.costs
    assert costs["passes"] == 78 and costs["rounds"] == 3 and 0 <= costs["seconds of scoring"] <= costs["seconds"]


@pytest.mark.integration
def test_results_file_has_curve_per_method(tmp_path):
    outcomes = run_comparison(tmp_path, budget=None, base=make_settings(tmp_path)["base"] | {"rounds": 4})
    best, _ = json.loads((tmp_path / "compare" / "results.json").read_text())
    gained = outcomes[0].last.gains["redness"]
    assert best["method"] == "best" and best["gains"]["redness"][0] == pytest.approx(gained.mean, rel=1e-3)
    assert best["base"]["redness"] == pytest.approx(outcomes[0].base.metrics["redness"].mean, rel=1e-3)
    assert [point["passes"] for point in best["curve"]] == [0, 52, 104]


@pytest.mark.slow
def test_unscored_held_out_samples_are_reported_in_all_tables(tmp_path, capsys):
    started: list[RunConfig] = []

    def reward(images: list[Any], prompts: list[str]) -> list[float | None]:
        # Once training has begun, `best` cannot score the first prompt.
        fails = started[-1].name.startswith("best") and (started[-1].folder / "selections").exists()
        values = zip(redness(images, prompts), prompts, strict=True)
        return [None if fails and prompt == PROMPTS[0] else value for value, prompt in values]

    config = CompareConfig.model_validate(make_settings(tmp_path, seeds=[0, 1]))
    print_comparison(compare_with(config, started.append, reward), Console())
    # 2 training seeds x 4 prompts x 2 samples
    output = "For best, 4 of 16 held-out samples have no score after training and 0 before."
    assert output in " ".join(capsys.readouterr().out.split())
    assert output in (config.folder / "compare.html").read_text()
    best, random = json.loads((config.folder / "results.json").read_text())
    assert best["unscored"] == {"base": 0, "aligned": 4, "of": 16}
    assert random["unscored"] == {"base": 0, "aligned": 0, "of": 16}


def test_unscored_base_samples_are_reported():
    line = MethodResult(method="raft", seeds=1, base={}, gains={}, unscored={"base": 1, "aligned": 0, "of": 8})
    assert "For raft, 0 of 8 held-out samples have no score after training and 1 before." in format_interval_note(
        [line]
    )


@pytest.mark.slow
def test_per_method_seed_count_is_shown(tmp_path):
    outcomes = run_comparison(tmp_path, methods={"all": {}, "control": {"seeds": 1}}, seeds=[3, 4])
    assert [outcome.config.name for outcome in outcomes] == ["all-3", "all-4", "control-3"]
    assert (
        format_interval_note(summarize_methods(outcomes))
        == "Intervals (95%) are over 2 training seeds (control has 1), then prompts."
    )
    with pytest.raises(ConfigError, match="compare, method control: seeds"):
        run_comparison(tmp_path, methods={"control": {"seeds": [4]}})


@pytest.mark.slow
def test_base_evaluation_is_shared_between_methods(tmp_path):
    methods = make_settings(tmp_path)["methods"] | {"other": {"sampling": {"num_inference_steps": 3}}}
    outcomes = run_comparison(tmp_path, methods=methods, seeds=[0, 1])
    work = [(cost.passes, cost.scorings) for outcome in outcomes for cost in outcome.reports[0].costs]
    assert work == [(8, 8), (8, 8), (0, 0), (0, 0), (24, 8), (24, 8)]
    assert outcomes[2].base == outcomes[0].base != outcomes[1].base == outcomes[3].base


@pytest.mark.integration
def test_page_shows_all_methods_and_escapes_text(tmp_path):
    prompts = ["<script>alert(1)</script>", *PROMPTS[1:]]
    base = make_settings(tmp_path)["base"] | {"prompts": {"source": prompts}}
    run_comparison(tmp_path, base=base)
    html = (tmp_path / "compare" / "compare.html").read_text()
    assert "<th>best</th>" in html and "<th>random</th>" in html and "sample_distance" in html
    assert "&lt;script&gt;" in html and "<script" not in html
    assert html.count("<img") == 4 * 3  # prompts x (base and two methods)
    assert "with one training seed, they do not show how much two runs of the same method differ" in html


@pytest.mark.integration
def test_page_colors_lower_penalty_as_better(tmp_path):
    def reward(images: list[Any], prompts: list[str]) -> list[float]:
        has_trained = (tmp_path / "compare" / "best-0" / "selections").exists()
        return [value - 1000 * has_trained for value in redness(images, prompts)]

    base = make_settings(tmp_path)["base"] | {"rewards": [{"name": "redness", "weight": -1}]}
    config = CompareConfig.model_validate(make_settings(tmp_path, base=base, methods={"best": {}}))
    compare_with(config, reward=reward)
    html = (tmp_path / "compare" / "compare.html").read_text()
    assert re.findall(r'"name">redness .*?<td><span class="(\w*)">(.)', html, re.DOTALL) == [
        ("better", "\N{MINUS SIGN}")
    ]


@pytest.mark.integration
def test_url_credentials_are_redacted(tmp_path):
    rewards = [{"name": "redness", "options": {"base_url": "https://secret@example.com/v1"}}]
    run_comparison(tmp_path, base=make_settings(tmp_path)["base"] | {"rewards": rewards})
    pages = [path.read_text() for path in tmp_path.rglob("*.html")]
    assert len(pages) == 3  # of the comparison and of its two runs
    assert all("https://example.com/v1" in page and "secret" not in page for page in pages)


def test_seeds_default_to_three(tmp_path):
    unsaid = {key: value for key, value in make_settings(tmp_path).items() if key != "seeds"}
    names = [config.name for _, config in CompareConfig.model_validate(unsaid).runs()]
    assert names == ["best-0", "best-1", "best-2", "random-0", "random-1", "random-2"]


def test_section_shorthand_survives_method_override():
    base, method = {"prompts": ["a cat"], "model": "mine"}, {"prompts": {"per_round": 2}, "model": {"dtype": "bf16"}}
    expected = {"prompts": {"source": ["a cat"], "per_round": 2}, "model": {"path": "mine", "dtype": "bf16"}}
    assert merge_settings(base, method) == expected


def test_options_are_replaced_and_other_settings_merged():
    first = {"a": {"b": 1, "c": 2}, "algorithm": {"name": "raft", "options": {"keep": 2}}}
    second = {"a": {"c": 3}, "algorithm": {"options": {"selection": "random"}}}
    assert merge_settings(first, second) == {
        "a": {"b": 1, "c": 3},
        "algorithm": {"name": "raft", "options": {"selection": "random"}},
    }


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"budget": 0}, "budget: Input should be greater than or equal to 1"),
        ({"budgets": 5}, "unknown key 'budgets'; did you mean 'budget'"),
        ({"methods": {}}, "methods: "),
        ({"methods": {"../up": {}}}, "methods.*: "),
        ({"seeds": []}, "seeds: "),
    ],
)
def test_invalid_config_error_names_key(tmp_path, changes, message):
    path = tmp_path / "compare.yaml"
    path.write_text(yaml.safe_dump(make_settings(tmp_path, **changes)))
    with pytest.raises(ConfigError, match=message):
        load_compare_config(path)


def test_invalid_setting_error_names_method(tmp_path):
    config = CompareConfig.model_validate(make_settings(tmp_path, methods={"x": {"training": {"learning_rat": 1}}}))
    with pytest.raises(ConfigError, match=r"compare, method x: unknown key 'training.learning_rat'; did you mean"):
        config.runs()


@pytest.mark.integration
def test_methods_without_trained_reward_are_compared(tmp_path):
    (tmp_path / "data.jsonl").write_text('{"prompt": "un cercle", "completion": "a circle"}')
    base = {"rounds": 1, "model": {"modality": "text"}, "sampling": {"max_new_tokens": 4}, "algorithm": "sft"}
    base |= {"prompts": "shapes-text:translation/2", "data": str(tmp_path / "data.jsonl"), "rewards": []}
    file = tmp_path / "compare.yaml"
    file.write_text(yaml.safe_dump(make_settings(tmp_path, budget=None, base=base, methods={"sft": {}})))
    assert run_cli("compare", file).code == 0 and (tmp_path / "compare" / "compare.html").is_file()


@pytest.mark.integration
def test_methods_with_same_settings_but_other_evaluation_prompts_are_rejected(tmp_path):
    file = tmp_path / "held_out.txt"
    file.write_text("a circle")
    settings = make_settings(tmp_path)
    settings["base"]["evaluation"]["prompts"] = str(file)
    config = CompareConfig.model_validate(settings)
    with pytest.raises(ResumeError, match=r"evaluation\.prompts"):
        compare_with(config, lambda run_config: file.write_text(run_config.name))


@pytest.mark.integration
def test_method_from_a_file_is_compared_if_code_is_allowed(tmp_path):
    (tmp_path / "mine.py").write_text("from raftdiff.algorithms.raft import Raft as Mine", encoding="utf-8")
    settings = make_settings(tmp_path, methods={"mine": {"algorithm": f"{tmp_path / 'mine.py'}:Mine"}})
    settings["base"]["rewards"] = ["jpeg"]
    make_tiny_pipeline().save_pretrained(tmp_path / "model")
    comparison = compare_methods(CompareConfig.model_validate(settings), allow_code=True)
    assert [result.method for result in comparison.methods] == ["mine"]


def test_methods_that_would_hold_out_different_prompts_are_rejected_before_training(tmp_path):
    base = make_settings(tmp_path)["base"] | {"prompts": {"source": [f"circle {index}" for index in range(40)]}}
    Image.new("RGB", (16, 16)).save(tmp_path / "0.png")
    (tmp_path / "0.txt").write_text("a circle", encoding="utf-8")
    methods = {"raft": {}, "sft": {"algorithm": {"name": "sft", "options": {}}, "data": {"path": str(tmp_path)}}}
    built: list[str] = []
    with pytest.raises(ConfigError, match="evaluation.prompts"):
        run_comparison(tmp_path, built, base=base, methods=methods)
    assert built == []
