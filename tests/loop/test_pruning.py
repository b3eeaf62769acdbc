"""Rounds in which candidates are pruned before they are finished."""

from __future__ import annotations

import os
import signal

import pandas as pd
import pytest

from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.loading import parse_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.functional.pruning import count_images_per_candidate
from raftdiff.loop.rounds import run_rounds
from raftdiff.planning.static_plan import build_static_plan
from raftdiff.reporting.result import Result
from raftdiff.runtime.interrupts import Interrupted
from raftdiff.storage.metrics import read_metrics
from raftdiff.storage.samples import SampleStore
from support.tiny_runs import RecordingDisplay, copy_run, make_pipeline_run, make_tiny_config, read_exported_adapter

SAMPLING = {
    "samples_per_prompt": 4,
    "batch_size": 8,
    "num_inference_steps": 4,
    "pruning": [{"after": 1, "keep": 3}, {"after": 2, "keep": 1}],
}


@pytest.fixture(scope="module")
def reference_run(tmp_path_factory) -> Result:
    return run_rounds(make_pipeline_run(make_tiny_config(tmp_path_factory.mktemp("whole"), sampling=SAMPLING)))


def test_round_finishes_and_trains_on_one_candidate_of_each_prompt(reference_run):
    config, report = reference_run.config, reference_run.reports[1]
    assert (report.requested, report.scored, report.pruned, report.selected) == (16, 4, 12, 4)
    assert report.requested == report.scored + report.failed + report.skipped + report.pruned
    samples = SampleStore(config.folder).list_samples(1)
    assert [sample.invalid_reason for sample in samples].count("pruned after step 1 of 4") == 4
    assert all((sample.latents is None) == (sample.pruned is not None) for sample in samples)
    costs = {cost.stage: cost for cost in report.costs}
    cost = costs["sample"]
    assert cost.passes == 4 * (4 + 3 + 2)  # of 4 prompts: 4 candidates in step 1, 3 in step 2, 1 in steps 3 and 4
    assert (cost.decodes, cost.scorings) == (4 * (4 + 3 + 1), 4 * (4 + 3))  # previews, and one finished sample
    assert (costs["score"].decodes, costs["score"].scorings) == (0, 4)
    assert build_static_plan(config, build_algorithm(config)).rounds[1].work["sample"].passes == cost.passes
    assert count_images_per_candidate(config.sampling.pruning, 4) * report.requested == cost.decodes


def test_pruning_encodes_prompts_in_batches_of_configured_size(tmp_path):
    run = make_pipeline_run(make_tiny_config(tmp_path, rounds=1, sampling=SAMPLING | {"batch_size": 2}))
    batch_sizes = []
    run.policy.encode = lambda prompts: batch_sizes.append(len(prompts))
    run_rounds(run)
    assert max(batch_sizes) == 2


def test_pruned_candidates_are_stored_with_preview_reward(reference_run):
    [*files] = (reference_run.folder / "samples" / "round-0001").glob("*.arrow")
    table = pd.concat([pd.read_feather(file) for file in files])
    pruned = table[table.pruned_after.notna()]
    assert sorted(pruned.pruned_after) == [1] * 4 + [2] * 8
    assert pruned.preview_reward.notna().all() and pruned.seed.nunique() == 12
    assert pruned[["image", "latents"]].isna().all(axis=None)
    finished = table[table.pruned_after.isna()]
    assert len(finished) == 4 and finished.preview_reward.isna().all() and finished.latents.notna().all()


@pytest.mark.parametrize(
    ("algorithm", "pruning", "selected"),
    [
        ({"name": "dpo"}, [{"after": 2, "keep": 2}], 4),  # a pair for each prompt
        ({"name": "rest", "options": {"thresholds": [0.6]}}, [{"after": 2, "keep": 2}], 8),  # ranks 2 and 3 of 0 to 3
    ],
)
def test_pruning_supports_other_selective_algorithms(tmp_path, algorithm, pruning, selected):
    settings = {"sampling": SAMPLING | {"pruning": pruning}, "algorithm": algorithm}
    report = run_rounds(make_pipeline_run(make_tiny_config(tmp_path, rounds=1, **settings))).reports[1]
    assert (report.requested, report.pruned, report.selected) == (16, 8, selected)


@pytest.mark.parametrize(
    ("algorithm", "selected"),
    [
        ({"name": "raft"}, 4),
        ({"name": "dpo"}, 4),
        ({"name": "rest", "options": {"thresholds": [0.6]}}, 8),
        ({"name": "ram"}, 8),
    ],
)
def test_drafts_are_counted_but_never_stored_or_trained_on(tmp_path, algorithm, selected):
    sampling = SAMPLING | {"pruning": [{"after": 2, "keep": 2, "draft": True}]}
    config = make_tiny_config(tmp_path, rounds=1, sampling=sampling, algorithm=algorithm, training={"ema_decay": 0.9})
    report = run_rounds(make_pipeline_run(config)).reports[1]
    store = SampleStore(config.folder)
    assert (report.pruned, report.selected) == (8, selected)
    assert not any(sample.pruned for example in store.read_selection(1) for sample in example.samples)
    pruned = [sample for sample in store.list_samples(1) if sample.pruned]
    assert {(sample.pruned.after, sample.image, sample.latents) for sample in pruned} == {(0, None, None)}
    [cost] = [cost for cost in report.costs if cost.stage == "sample"]
    assert (cost.passes, cost.decodes, cost.scorings) == (4 * (4 * 2 + 2 * 4), 4 * (4 + 2), 4 * 4)
    planned = build_static_plan(config, build_algorithm(config)).rounds[1]
    assert (planned.work["sample"].passes, planned.report.selected) == (cost.passes, selected)


def test_ram_trains_on_previews_in_native_sizes(tmp_path):
    sampling = SAMPLING | {"sizes": [{"height": 16, "width": 16}, {"height": 16, "width": 32}]}
    settings = {"algorithm": {"name": "ram"}, "training": {"steps": None, "batch_size": 16, "ema_decay": 0.9}}
    result = run_rounds(make_pipeline_run(make_tiny_config(tmp_path, rounds=1, sampling=sampling, **settings)))
    report, examples = result.reports[1], SampleStore(result.folder).read_selection(1)
    assert (report.requested, report.pruned, report.selected, report.training["steps"]) == (16, 12, 16, 1)
    assert {example.sample.size for example in examples} == {(16, 16), (16, 32)}
    best = sorted(examples, key=lambda example: -example.weight)[:4]
    assert all(example.sample.pruned is None for example in best)


def test_resume_during_sampling_is_exact(tmp_path, reference_run):
    def stop(round: int, stage: str) -> None:
        if (round, stage) == (2, "sample"):
            os.kill(os.getpid(), signal.SIGTERM)

    config = copy_run(reference_run.config, tmp_path, until=1)
    with pytest.raises(Interrupted):
        run_rounds(make_pipeline_run(config, display=RecordingDisplay(stop)), resume=True)
    assert read_exported_adapter(run_rounds(make_pipeline_run(config), resume=True).folder) == read_exported_adapter(
        reference_run.folder
    )
    assert read_metrics(config.folder / "metrics.jsonl")[2].pruned == 12


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"pruning": [{"after": 4, "keep": 1}]}, "each `after` must .* below 4"),
        ({"pruning": [{"after": 2, "keep": 2}, {"after": 1, "keep": 1}]}, "each `after` must"),
        ({"pruning": [{"after": 2, "keep": 4}]}, "each `keep` must be lower .* below 4"),
        ({"pruning": [{"after": 2, "keep": 0}]}, "keep: Input should be greater than or equal to 1"),
        ({"pruning": [{"after": 1, "keep": 2}, {"after": 2, "keep": 1, "draft": True}]}, "only the first stage"),
        ({"pruning": "fast"}, "sampling.pruning.auto: Input should be 'auto', found 'fast'$"),
        ({"pruning": "auto", "num_inference_steps": 1}, "auto needs at least 2 denoising steps"),
    ],
)
def test_stages_that_prune_none_or_all_are_rejected(settings, message):
    with pytest.raises(ConfigError, match=message):
        parse_config({"sampling": SAMPLING | settings}, where="run.yaml")


@pytest.mark.parametrize(
    ("algorithm", "message"),
    [
        ({"name": "policy-gradient"}, "needs all samples of a prompt: remove sampling.pruning"),
        ({"name": "rest", "options": {"rule": "global"}}, "needs all samples"),
        ({"name": "dpo", "options": {"pairing": "all"}}, "needs all samples"),
        ({"name": "dpo"}, "finishes 1 of .* needs 2"),
        ({"name": "raft", "options": {"selection": "global"}}, "needs all samples"),
        (
            {"name": "raft", "options": {"keep": 2, "baseline": False}},
            "finishes 1 of .* needs 2",
        ),
    ],
)
def test_pruning_is_rejected_if_algorithm_needs_all_samples(algorithm, message):
    with pytest.raises(ConfigError, match=message):
        build_algorithm(RunConfig(sampling=SAMPLING, algorithm=algorithm))


def test_hybrid_selection_needs_one_finished_sample_per_prompt(tmp_path):
    algorithm = {"name": "raft", "options": {"selection": "hybrid", "hybrid_keep": 2}}
    config = make_tiny_config(tmp_path, rounds=1, sampling=SAMPLING, algorithm=algorithm)
    assert build_algorithm(config).num_samples_needed(4) == 1
    report = run_rounds(make_pipeline_run(config)).reports[1]
    assert (report.pruned, report.selected) == (12, 2)


def test_rest_does_not_rank_user_data_with_pruned_candidates():
    settings = {"sampling": SAMPLING | {"pruning": [{"after": 2, "keep": 2}]}, "algorithm": {"name": "rest"}}
    assert build_algorithm(RunConfig(**settings)).num_samples_needed(8) == 6  # 3 above the 70th percentile, 3 losers
    with pytest.raises(ConfigError, match="remove sampling.pruning or data"):
        build_algorithm(RunConfig(**settings, data={"path": "images"}))
