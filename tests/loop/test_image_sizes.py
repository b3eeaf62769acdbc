"""Runs that generate and train on images of several sizes."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

import pytest
from PIL import Image
from pydantic import ValidationError

from raftdiff.config.schema import ImageSize
from raftdiff.core.errors import ConfigError
from raftdiff.functional.seeds import choose_image_sizes
from raftdiff.loop.rounds import run_rounds
from raftdiff.planning.probe import build_measured_plan
from raftdiff.storage.samples import SampleStore
from raftdiff.training.gradients import GradientComputer
from support.data import write_preferences
from support.processes import assert_same_samples, run_distributed
from support.tiny_runs import (
    POLICY_GRADIENT,
    make_pipeline_run,
    make_three_weights_run,
    make_tiny_config,
    read_exported_adapter,
)

SIZES = [{"height": 16, "width": 16, "weight": 3}, {"height": 16, "width": 32}]
SQUARE, WIDE = (16, 16), (16, 32)


def test_prompts_are_divided_among_sizes():
    sizes = [ImageSize(**size) for size in SIZES]
    assert Counter(choose_image_sizes(sizes, 8, run_seed=1, round=2)) == {SQUARE: 6, WIDE: 2}
    rounds = [choose_image_sizes(sizes, 8, run_seed=1, round=round) for round in range(50)]
    assert len({tuple(of_prompts) for of_prompts in rounds}) > 10  # a prompt does not keep its size
    single = Counter(choose_image_sizes(sizes, 1, run_seed=1, round=round)[0] for round in range(400))
    assert single[WIDE] == pytest.approx(100, abs=30)  # 3.5 standard deviations
    assert choose_image_sizes([], 2, run_seed=1, round=2) == [(), ()]


@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": {"name": "raft", "options": {"kl_weight": 0.1}}, "sampling": {"batch_size": 3}},
        {"algorithm": {"name": "dpo"}, "sampling": {"rollout_steps": 1, "samples_per_prompt": 3}},
        POLICY_GRADIENT,
    ],
    ids=["raft", "dpo", "policy-gradient"],
)
@pytest.mark.slow
def test_batches_and_prompts_have_one_size(tmp_path, settings):
    sampling = settings["sampling"] | {"sizes": SIZES}
    result = run_rounds(make_pipeline_run(make_tiny_config(tmp_path, rounds=1, **settings | {"sampling": sampling})))
    assert result.reports[1].training["steps"] > 0 and result.reports[1].failed == 0
    [evaluation] = (result.folder / "evaluation").iterdir()
    for store, round in (SampleStore(result.folder), 1), (SampleStore(evaluation), 0), (SampleStore(evaluation), 1):
        shards = [store.list_shard(round, part) for part in store.shards(round)]
        assert [len({s.size for s in samples}) for samples in shards] == [1] * len(shards)
        by_prompt = {(s.prompt.id, s.size) for samples in shards for s in samples}
        assert Counter(size for _, size in by_prompt) == {SQUARE: 3, WIDE: 1}


@pytest.mark.slow
def test_distributed_run_generates_same_sizes(tmp_path):
    one, two = (make_tiny_config(tmp_path / name, rounds=1, sampling={"sizes": SIZES}) for name in ("one", "two"))
    run_rounds(make_pipeline_run(one))
    run_distributed(lambda: run_rounds(make_pipeline_run(two)))
    assert_same_samples(one.folder, two.folder, 1)


@pytest.mark.slow
def test_differentiable_rewards_get_one_size_per_batch(tmp_path):
    config = make_tiny_config(tmp_path, rounds=1, algorithm={"name": "reward-gradient"}, sampling={"sizes": SIZES})
    planned = build_measured_plan(make_pipeline_run(config))
    assert all(seconds > 0 for seconds in planned.seconds.values())
    assert read_exported_adapter(run_rounds(make_pipeline_run(config)).folder)


@pytest.mark.integration
def test_user_images_get_nearest_size(tmp_path):
    data = write_preferences(tmp_path / "data", lines=3)
    Image.new("RGB", (90, 40), (250, 20, 20)).save(data / "wide.png")
    metadata = data / "metadata.jsonl"
    metadata.write_text(metadata.read_text().replace('"red.png"', '"wide.png"', 1))
    dpo = {"name": "dpo", "options": {"source": "offline"}}
    run = make_pipeline_run(
        make_tiny_config(tmp_path, algorithm=dpo, data={"path": str(data)}, sampling={"sizes": SIZES})
    )
    assert [pair.sample.size for pair in run.data] == [WIDE, SQUARE, SQUARE]


def test_fsdp_ranks_make_equal_passes(monkeypatch):
    monkeypatch.setenv("ACCELERATE_USE_FSDP", "true")
    sizes = [SQUARE] * 4 + [WIDE] * 4

    def passes(process: int) -> list[list[int]]:
        processes = SimpleNamespace(process_index=process, num_processes=3)
        return GradientComputer._micro_batches(SimpleNamespace(accelerator=processes, micro_batch_size=2), sizes)

    # The second turn has both sizes, and the third has no row for the last process.
    assert [passes(process) for process in range(3)] == [[[0], [3], [6]], [[1], [4], [7]], [[2], [5], [8]]]


def test_invalid_sizes_are_rejected(tmp_path):
    with pytest.raises(ValidationError, match=r"sampling\.sizes replaces model\.height and model\.width; remove them"):
        make_tiny_config(tmp_path, model={"height": 16}, sampling={"sizes": SIZES})
    odd = [*SIZES, {"height": 16, "width": 20}]
    with pytest.raises(ConfigError, match=r"sampling\.sizes\[2\]\.width: .* takes multiples of 8 pixels, not 20; set"):
        make_pipeline_run(make_tiny_config(tmp_path, sampling={"sizes": odd}))
    with pytest.raises(ConfigError, match="ThreeWeights generates one size only"):
        run_rounds(make_three_weights_run(make_tiny_config(tmp_path, sampling={"sizes": SIZES})))
