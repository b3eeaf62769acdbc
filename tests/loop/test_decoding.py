"""A small round stays in memory. Of a large one, a run decodes only the stored images that it uses, and each once."""

from __future__ import annotations

import errno
import io
import os
import sys
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from raftdiff.assembly.build import build
from raftdiff.core.errors import StorageError
from raftdiff.core.references import NUM_BASELINE_SAMPLES
from raftdiff.core.reward import Features, Reward, WeightedReward
from raftdiff.core.types import Sample
from raftdiff.loop.evaluation.interim import evaluate_base
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.run import Run
from raftdiff.reporting.images import view_sample
from raftdiff.runtime.processes.interrupts import StopRequest
from raftdiff.stages import generation
from raftdiff.stages.generation import make_round_jobs, run_jobs
from raftdiff.stages.reward_values import compute_reward_values
from raftdiff.storage import prefetch
from raftdiff.storage.images import from_png, to_png
from raftdiff.storage.metrics import read_metrics
from raftdiff.storage.reference_matches import MatchStore
from raftdiff.storage.samples import SampleStore, open_evaluation_store
from raftdiff.verdict.diversity import compute_diversity, group_by_prompt
from support.references import RED, TOY_REFERENCE_REWARDS, write_examples
from support.tiny_runs import (
    RecordingDisplay,
    make_pipeline_run,
    make_three_weights_run,
    make_tiny_config,
    make_tiny_pipeline,
)

SAMPLE_BYTES = 3 * 8 * 8 + 4 * 3 * 2 * 2  # the image and the latents of `ThreeWeights`


class Channel(Reward):
    """The mean of one channel. It then overwrites the tensors, as a careless reward may."""

    def __init__(self, index: int, *, is_remote: bool = False):
        self.name = f"channel-{index}"
        self.is_remote = is_remote
        self._index = index

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        score_B = torch.stack([sample.image[self._index].float().mean() for sample in samples])
        for sample in samples:
            sample.image.zero_()
            sample.latents.zero_()
        return score_B


class FirstRow(Features):
    def __call__(self, samples: Sequence[Sample]) -> torch.Tensor:
        return torch.stack([sample.image[:, 0].flatten().float() for sample in samples])


class Decodings:
    """A record of the calls of `from_png`."""

    def __init__(self) -> None:
        self.threads: list[threading.Thread] = []
        self.images: list[weakref.ref] = []
        self.max_alive = 0

    def __len__(self) -> int:
        return len(self.threads)


@pytest.fixture
def decodings(monkeypatch) -> Decodings:
    record = Decodings()
    from_numpy = torch.from_numpy

    def convert_and_record(array: np.ndarray) -> torch.Tensor:
        image = from_numpy(array)
        if sys._getframe(1).f_code is from_png.__code__:
            record.threads.append(threading.current_thread())
            record.images.append(weakref.ref(image))
            record.max_alive = max(record.max_alive, sum(reference() is not None for reference in record.images))
        return image

    monkeypatch.setattr(torch, "from_numpy", convert_and_record)
    return record


@pytest.fixture
def large_rounds(monkeypatch) -> None:
    monkeypatch.setattr(generation, "MAX_BYTES_IN_MEMORY", 0)


def sample_and_score(run: Run, rewards: Sequence[Reward]) -> tuple[SampleStore, dict[str, torch.Tensor]]:
    context = run.create_context(StopRequest())
    store = context.store
    weighted = [WeightedReward(reward=reward) for reward in rewards]
    jobs = make_round_jobs(run.config, run.prompts, 1)
    samples = run_jobs(context, run.policy, jobs, store, 1, rewards=weighted)
    return store, compute_reward_values(context, samples, weighted, store, 1)


@pytest.mark.integration
@pytest.mark.parametrize("features", [None, FirstRow()], ids=["pixels", "features"])
def test_run_decodes_each_image_once(tmp_path, decodings, large_rounds, features):
    counts_by_stage: Counter[tuple[int, str]] = Counter()
    stages = [(0, "build")]

    def start_stage(round: int, name: str) -> None:
        counts_by_stage[stages[-1]] += len(decodings) - counts_by_stage.total()
        stages.append((round, name))

    class Display(RecordingDisplay):
        def on_round_end(self, report) -> None:
            start_stage(report.round, "finish")

    rewards = {reward.name: reward for reward in map(Channel, range(3))}
    rewards["channel-0"].features = features
    config = make_tiny_config(
        tmp_path,
        rounds=3,
        rewards=[{"name": "channel-0"}, {"name": "channel-1"}],
        algorithm={"options": {"baseline": True}},
        training={"learning_rate": "auto", "optimizer": "kfac"},
        evaluation={"seeds_per_prompt": 2, "every": 1, "held_out_rewards": [{"name": "channel-2"}]},
    )
    run = build(config, pipeline=make_tiny_pipeline(), rewards=rewards, display=Display(start_stage))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftdiff.stages.context.MAX_REPORT_TIME_FRACTION", 1e-9)  # a report after round 1 only
        result = run_rounds(replace(run, cache=None))

    assert "total_drift" in result.reports[3].training
    assert "drift" in result.reports[2].training
    counts = {stage: count for stage, count in counts_by_stage.items() if stage[0] in (1, 2) and count}
    del counts[1, "score held-out"]  # it includes the images of the report
    assert counts == {(1, "score"): 8, (2, "score"): 8, (2, "score held-out"): 8}

    groups = group_by_prompt(open_evaluation_store(config.folder, 1.0).read_samples(2)).values()
    expected = [compute_diversity(group, features) for group in groups for _ in group]
    assert list(result.reports[2].evaluations[0].per_sample["diversity"]) == expected


@pytest.mark.integration
def test_nearest_examples_need_no_decoding(tmp_path, decodings, large_rounds):
    examples = write_examples(tmp_path / "images", 5, RED)
    run = make_pipeline_run(make_tiny_config(tmp_path, references=examples, **TOY_REFERENCE_REWARDS))
    run = replace(run, cache=None)
    context = run.create_context(StopRequest())
    evaluate_base(run, context)
    assert len(decodings) == NUM_BASELINE_SAMPLES + 4

    samples = run.get_evaluation_store(context).read_samples(0)
    expected = zip(samples, run.reference_rewards[0].find_nearest(samples), strict=True)
    assert MatchStore(context.folder).read_matches(0) == {sample.id: match for sample, match in expected}


def test_small_round_is_scored_without_decoding(tmp_path, decodings):
    store, values = sample_and_score(make_three_weights_run(make_tiny_config(tmp_path)), [Channel(0), Channel(1)])
    assert len(decodings) == 0
    stored = store.read_samples(1)
    assert values["channel-1"].tolist() == [float(sample.image[1].float().mean()) for sample in stored]
    assert all(sample.latents.any() for sample in stored)


def call_before_writing(patch: pytest.MonkeyPatch, file: Path, function: Callable[[], object]) -> None:
    rename = os.replace

    def call_and_rename(source: Path, target: Path) -> None:
        if Path(target) == file:
            function()
        rename(source, target)

    patch.setattr(os, "replace", call_and_rename)


def test_round_trains_while_its_last_batch_is_written(tmp_path, monkeypatch):
    config = make_tiny_config(tmp_path, rounds=1)
    training = threading.Event()
    overlaps = []
    last_shard = config.paths.samples / "round-0001/part-00001.arrow"
    call_before_writing(monkeypatch, last_shard, lambda: overlaps.append(training.wait(60)))
    display = RecordingDisplay(lambda round, name: name == "train" and training.set())
    run_rounds(make_three_weights_run(config, display=display))
    assert overlaps == [True]
    assert len(SampleStore(config.folder).read_selection(1)) == 4


def test_failed_write_ends_the_run_before_its_round_counts(tmp_path, monkeypatch):
    def fail() -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    expected = run_rounds(make_three_weights_run(make_tiny_config(tmp_path / "whole")))
    config = make_tiny_config(tmp_path / "failing")
    with monkeypatch.context() as patch:
        call_before_writing(patch, config.paths.samples / "round-0002/part-00001.arrow", fail)
        with pytest.raises(StorageError, match="No space left on device"):
            run_rounds(make_three_weights_run(config))
    assert [report.round for report in read_metrics(config.paths.metrics)] == [0, 1]
    resumed = run_rounds(make_three_weights_run(config), resume=True)
    assert resumed.reports[2].training == expected.reports[2].training


def test_sample_that_was_scored_but_not_stored_is_scored_again(tmp_path):
    run = make_three_weights_run(make_tiny_config(tmp_path))
    context = run.create_context(StopRequest())
    jobs = make_round_jobs(run.config, run.prompts, 1)
    run_jobs(context, run.policy, jobs[:4], context.store, 1)
    for shard, batch in enumerate([jobs[:4], jobs[4:]]):
        context.store.write_scores(1, shard, "channel-0", [job.id for job in batch], [-1.0] * 4)
    with context.writer:
        generation.generate_missing(context, run.policy, run.policy.sample, jobs, context.store, 1)
    assert context.store.read_scores(1) == {"channel-0": {job.id: -1.0 for job in jobs[:4]}}


@pytest.mark.integration
def test_round_in_memory_trains_the_weights_of_a_stored_one(tmp_path, monkeypatch):
    def train(name: str) -> bytes:
        result = run_rounds(make_pipeline_run(make_tiny_config(tmp_path / name)))
        return (result.folder / "checkpoints/round-0002-step-00000/adapter.safetensors").read_bytes()

    in_memory = train("memory")
    monkeypatch.setattr(generation, "MAX_BYTES_IN_MEMORY", 0)
    assert train("store") == in_memory


def test_rewards_share_one_decoding_in_the_background(tmp_path, decodings, large_rounds):
    store, values = sample_and_score(make_three_weights_run(make_tiny_config(tmp_path)), [Channel(0), Channel(1)])
    assert len(decodings) == 8
    assert threading.main_thread() not in decodings.threads
    assert values["channel-1"].tolist() == [float(sample.image[1].float().mean()) for sample in store.read_samples(1)]


def test_stored_scores_need_no_decoding(tmp_path, decodings, large_rounds):
    run = make_three_weights_run(make_tiny_config(tmp_path))
    for _ in range(2):
        sample_and_score(run, [Channel(0)])
    assert len(decodings) == 8


def test_remote_rewards_need_no_decoding(tmp_path, decodings, large_rounds):
    store, values = sample_and_score(make_three_weights_run(make_tiny_config(tmp_path)), [Channel(0, is_remote=True)])
    assert len(decodings) == 0
    assert values["channel-0"].tolist() == [float(sample.image[0].float().mean()) for sample in store.read_samples(1)]


def test_scoring_holds_one_chunk_of_images(tmp_path, decodings, large_rounds, monkeypatch):
    monkeypatch.setattr(prefetch, "MAX_CHUNK_BYTES", 10 * SAMPLE_BYTES)  # two whole batches of 4
    run = make_three_weights_run(make_tiny_config(tmp_path, sampling={"samples_per_prompt": 9}))
    store, values = sample_and_score(run, [Channel(0), Channel(1)])
    assert len(decodings) == 36
    assert decodings.max_alive == 8
    assert values["channel-1"].tolist() == [float(sample.image[1].float().mean()) for sample in store.read_samples(1)]


def test_copied_samples_are_not_decoded(tmp_path, decodings):
    store, _ = sample_and_score(make_three_weights_run(make_tiny_config(tmp_path)), [])
    copy = SampleStore(tmp_path / "copy")
    copy.copy_samples(1, 5, store.list_shard(1, 0)[1::2])
    assert len(decodings) == 0
    for copied, original in zip(copy.read_samples(1), store.read_samples(1)[1:4:2], strict=True):
        assert copied.id == original.id
        assert torch.equal(copied.image, original.image)
        assert torch.equal(copied.latents, original.latents)


def test_view_is_reused_until_its_file_changes(tmp_path, decodings):
    store, _ = sample_and_score(make_three_weights_run(make_tiny_config(tmp_path)), [])
    first = view_sample(store.list_samples(1)[0])
    assert view_sample(store.list_samples(1)[0]) == first
    assert len(decodings) == 1
    store.copy_samples(1, 0, store.list_shard(1, 1)[:1])
    assert view_sample(store.list_samples(1)[0]) != first


@pytest.mark.parametrize("shape", [(3, 1, 1), (3, 5, 7)])
def test_stored_png_is_valid_and_lossless(shape):
    image = torch.randint(256, shape, dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    data = to_png(image)
    Image.open(io.BytesIO(data)).verify()  # the checksum of each chunk
    assert torch.equal(from_png(data, shape), image)
