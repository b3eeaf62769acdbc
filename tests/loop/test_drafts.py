"""Rounds whose seeds are chosen by drafts."""

from __future__ import annotations

import json
import os
import signal

import diffusers
import pytest
import torch
import yaml

from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.loading import load_config, load_saved_config, parse_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.functional.seeds import derive_sample_seed
from raftdiff.functional.selection import select_drafts
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.sampler import DiffusionSampler
from raftdiff.planning.static_plan import build_static_plan
from raftdiff.reporting.result import Result
from raftdiff.runtime.interrupts import Interrupted
from raftdiff.storage.metrics import read_metrics
from raftdiff.storage.samples import SampleStore
from support.tiny_runs import (
    Redness,
    copy_run,
    make_pipeline_run,
    make_tiny_config,
    make_tiny_pipeline,
    read_exported_adapter,
)

SAMPLING = {"samples_per_prompt": 4, "num_inference_steps": 4, "draft": {"steps": 2, "keep": 2}}


@pytest.fixture(scope="module")
def reference_run(tmp_path_factory) -> Result:
    return run_rounds(make_pipeline_run(make_tiny_config(tmp_path_factory.mktemp("whole"), sampling=SAMPLING)))


@pytest.mark.parametrize(
    ("reward_K", "keep", "with_losers", "expected"),
    [
        ([0.1, 0.4, None, 0.3, 0.2], 2, False, [1, 3]),
        ([0.1, 0.4, None, 0.3, 0.2], 3, True, [0, 1, 3]),
        ([None, None, 0.3], 2, True, [0, 2]),
        ([0.0, 0.0, 0.0], 2, False, [0, 1]),
    ],
)
def test_select_drafts(reward_K, keep, with_losers, expected):
    assert select_drafts(reward_K, keep, with_losers=with_losers) == expected


@pytest.mark.integration
@pytest.mark.parametrize(
    ("algorithm", "ranks"),
    [({"name": "raft"}, (0, 1)), ({"name": "raft", "options": {"baseline": True}}, (0, 3)), ({"name": "dpo"}, (0, 3))],
)
def test_chosen_seeds_are_sampled_again_in_all_steps(tmp_path, algorithm, ranks):
    config = make_tiny_config(tmp_path, rounds=1, sampling=SAMPLING, algorithm=algorithm)
    assert run_rounds(make_pipeline_run(config)).reports[1].selected > 0

    samples = SampleStore(config.folder).read_samples(1)
    few_steps = DiffusionSampler(make_tiny_pipeline(), num_inference_steps=2, guidance_scale=1.0)
    for first, second in zip(samples[::2], samples[1::2], strict=True):
        seeds = [derive_sample_seed(config.seed, 1, first.prompt.id, index) for index in range(4)]
        order_K = Redness().score(few_steps.sample([first.prompt] * 4, seeds)).argsort(descending=True, stable=True)
        assert {first.seed, second.seed} == {seeds[order_K[rank]] for rank in ranks}
    all_steps = DiffusionSampler(make_tiny_pipeline(), num_inference_steps=4, guidance_scale=1.0)
    [expected] = all_steps.sample([samples[0].prompt], [samples[0].seed])
    torch.testing.assert_close(samples[0].latents, expected.latents, atol=1e-3, rtol=1e-4)


@pytest.mark.integration
def test_drafts_count_as_work_but_not_as_samples(reference_run):
    report = reference_run.reports[1]
    assert (report.requested, report.scored, report.selected) == (8, 8, 4)
    [cost] = [cost for cost in report.costs if cost.stage == "sample"]
    assert (cost.passes, cost.decodes, cost.scorings) == (4 * (4 * 2 + 2 * 4), 4 * (4 + 2), 4 * 4)
    planned = build_static_plan(reference_run.config, build_algorithm(reference_run.config)).rounds[1]
    assert (planned.work["sample"].passes, planned.report.selected) == (cost.passes, report.selected)


@pytest.mark.integration
def test_resume_during_sampling_is_exact(tmp_path, reference_run):
    config = copy_run(reference_run.config, tmp_path, until=1)
    run = make_pipeline_run(config)
    sample_drafts = run.policy.sample_drafts

    def stop_once(*args):
        run.policy.sample_drafts = sample_drafts
        os.kill(os.getpid(), signal.SIGTERM)
        return sample_drafts(*args)

    run.policy.sample_drafts = stop_once
    with pytest.raises(Interrupted):
        run_rounds(run, resume=True)
    resumed = run_rounds(make_pipeline_run(config), resume=True)
    assert read_exported_adapter(resumed.folder) == read_exported_adapter(reference_run.folder)


@pytest.mark.parametrize(
    ("algorithm", "steps", "keep", "setting"),
    [
        ("raft", 4, 2, "sampling.draft.steps"),
        ("raft", 2, 4, "sampling.draft.keep"),
        ("raft", 2, 1, "sampling.draft.keep"),
        ("dpo", 2, 1, "sampling.draft.keep"),
        ({"name": "raft", "options": {"selection": "random"}}, 2, 2, "sampling.draft"),
        ("policy-gradient", 2, 2, "sampling.draft"),
    ],
)
def test_incompatible_settings_are_rejected(algorithm, steps, keep, setting):
    sampling = SAMPLING | {"draft": {"steps": steps, "keep": keep}}
    with pytest.raises(ConfigError, match=setting):
        build_algorithm(parse_config({"sampling": sampling, "algorithm": algorithm}, where="run.yaml"))


@pytest.mark.parametrize(
    ("scheduler", "options", "call_kwargs", "setting"),
    [
        ("EulerAncestralDiscrete", {}, {}, "model.scheduler"),
        ("DPMSolverMultistep", {"algorithm_type": "sde-dpmsolver++"}, {}, "model.scheduler"),
        ("DDIM", {}, {"eta": 1.0}, "model.call_kwargs.eta"),
        ("DPMSolverMultistep", {}, {"timesteps": [999, 700, 400, 100]}, "model.call_kwargs.timesteps"),
    ],
)
def test_drafts_that_cannot_resemble_their_images_are_rejected(tmp_path, scheduler, options, call_kwargs, setting):
    pipeline = make_tiny_pipeline()
    pipeline.scheduler = getattr(diffusers, f"{scheduler}Scheduler").from_config(pipeline.scheduler.config, **options)
    config = make_tiny_config(tmp_path, sampling=SAMPLING, model={"call_kwargs": call_kwargs})
    with pytest.raises(ConfigError, match=setting):
        make_pipeline_run(config, pipeline=pipeline)


@pytest.mark.parametrize("removed", [{"pruning": "auto"}, {"tiny_vae": "taesd"}, {"audit_every": 48}])
def test_removed_setting_is_ignored_only_in_saved_runs(tmp_path, removed):
    values = RunConfig().model_dump(mode="json")
    values["sampling"] |= removed
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(values))
    assert load_saved_config(tmp_path / "config.yaml").sampling.draft is None
    with pytest.raises(ConfigError, match=r"sampling\.draft"):
        load_config(tmp_path / "config.yaml")


@pytest.mark.integration
def test_metrics_with_removed_fields_are_read(tmp_path, reference_run):
    line = (reference_run.folder / "metrics.jsonl").read_text().splitlines()[0]
    values = json.loads(line) | {"pruned": 12, "schedules": [{"gain": 0.9}]}
    (tmp_path / "metrics.jsonl").write_text(json.dumps(values) + "\n")
    assert len(read_metrics(tmp_path / "metrics.jsonl")) == 1
