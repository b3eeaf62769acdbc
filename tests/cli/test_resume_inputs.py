"""Resuming compares the content of everything that a gain depends on."""

from __future__ import annotations

import json
import math
import random
import shutil
from pathlib import Path

import pytest
import torch
from accelerate import Accelerator

from raftdiff.config.loading import load_config
from raftdiff.core.errors import ResumeError
from raftdiff.loop.rounds import run_rounds
from raftdiff.reward_models.function import FunctionReward
from support.align import align
from support.cli import run_cli, run_cli_failing
from support.processes import run_distributed
from support.tiny_runs import (
    PROMPTS,
    RecordingDisplay,
    make_pipeline_run,
    make_three_weights_run,
    make_tiny_config,
    make_tiny_pipeline,
    redness,
)
from support.tiny_text import goodness, make_tiny_language_model

pytestmark = pytest.mark.integration

ROWS = [{"prompt": "a cat", "answer": "cat"}, {"prompt": "a dog", "answer": "dog"}]


def write_rows(path: Path, rows: list[dict]) -> None:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def read_files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.name != "lock"}


def test_edited_prompt_files_are_rejected_until_they_are_restored(write_run_config, tmp_path):
    held_out_file = tmp_path / "held-out.jsonl"
    training_file = tmp_path / "train.txt"
    write_rows(held_out_file, ROWS)
    training_file.write_text("a red circle\na blue square\n")
    path = write_run_config(prompts={"source": str(training_file)}, evaluation={"prompts": str(held_out_file)})
    folder = load_config(path).folder
    assert run_cli("train", path).code == 0
    files = read_files(folder)

    other_text = [ROWS[0], ROWS[1] | {"prompt": "a bird"}]
    other_metadata = [ROWS[0], ROWS[1] | {"answer": "bird"}]
    for rows, name in (
        (other_text, "evaluation.prompts"),
        (ROWS[::-1], "evaluation.prompts"),
        (other_metadata, "metadata"),
    ):
        write_rows(held_out_file, rows)
        assert name in run_cli_failing("resume", folder, "--rounds", 2, code=1)
    write_rows(held_out_file, ROWS)
    training_file.write_text("a red circle\na green square\n")
    assert "prompts.source" in run_cli_failing("resume", folder, "--rounds", 2, code=1)
    assert read_files(folder) == files

    training_file.write_text("# the same prompts in another file\na red circle\n\na blue square\n")
    assert run_cli("resume", folder, "--rounds", 2).code == 0


@torch.no_grad()
def change_component(pipeline, name: str) -> None:
    if name == "scheduler.beta_end":
        pipeline.scheduler = type(pipeline.scheduler).from_config(pipeline.scheduler.config, beta_end=0.015)
    elif name == "tokenizer":
        pipeline.tokenizer.add_tokens(["<style>"])
        pipeline.text_encoder.resize_token_embeddings(len(pipeline.tokenizer))
    elif name == "text_encoder embeddings":
        token_id = max(pipeline.tokenizer.added_tokens_decoder)
        pipeline.text_encoder.get_input_embeddings().weight[token_id, 3] += 1
    else:
        next(getattr(pipeline, name).parameters()).add_(0.1)


@pytest.fixture(scope="module")
def pipeline_config(tmp_path_factory):
    config = make_tiny_config(tmp_path_factory.mktemp("pipeline"), rounds=1)
    run_rounds(make_pipeline_run(config))
    return config


@pytest.mark.parametrize("name", ["vae", "text_encoder", "text_encoder embeddings", "tokenizer", "scheduler.beta_end"])
def test_changed_pipeline_component_is_rejected(pipeline_config, name):
    pipeline = make_tiny_pipeline()
    change_component(pipeline, name)
    with pytest.raises(ResumeError, match=f"the model's {name}"):
        run_rounds(make_pipeline_run(pipeline_config, pipeline=pipeline), resume=True)


def test_changed_chat_template_is_rejected(tmp_path):
    def train(template: str, **options) -> None:
        model = make_tiny_language_model(template=template)
        settings = {"sampling": {"samples_per_prompt": 2, "max_new_tokens": 4}, "training": {"steps": 1}}
        settings |= {"name": "run", "output": str(tmp_path), "tracker": "none", "progress": False}
        align(model.transformer, ["a b", "c"], goodness, tokenizer=model.tokenizer, rounds=1, **settings, **options)

    train("{{ messages[0].content }} one")
    with pytest.raises(ResumeError, match="the model's tokenizer"):
        train("{{ messages[0].content }} two", resume=True)


def shifted_redness(images, prompts):
    return [value + 99 for value in redness(images, prompts)]


@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_changed_reward_function_is_rejected(tmp_path, has_checkpoint):
    def fail_in_training(round: int, stage: str) -> None:
        if stage == "train" and round == 1 + has_checkpoint:
            raise KeyError

    config = make_tiny_config(tmp_path)
    with pytest.raises(KeyError):
        run_rounds(make_three_weights_run(config, display=RecordingDisplay(fail_in_training)))
    with pytest.raises(ResumeError, match="reward 'redness' now differs by 99 "):
        run_rounds(make_three_weights_run(config, reward=shifted_redness), resume=True)
    assert len(run_rounds(make_three_weights_run(config), resume=True).reports) == 3


@pytest.mark.parametrize(("shift", "strict", "outcome"), [(0.3, True, "warning"), (9.0, False, "failed")])
def test_reward_that_has_moved_resumes_with_lasting_warning(tmp_path, shift, strict, outcome):
    """`shift` is in standard deviations."""

    def train(rounds: int, offset: float):
        def reward(images, prompts):
            return [value + offset for value in redness(images, prompts)]

        config = make_tiny_config(tmp_path, rounds=rounds, strict_checks=strict)
        return run_rounds(make_three_weights_run(config, reward=reward), resume=rounds > 1)

    offset = shift * float(torch.tensor(train(1, 0.0).base[0].per_sample["redness"]).std(correction=0))
    [check] = train(2, offset).checks
    assert (check.outcome, check.value) == (outcome, pytest.approx(offset, rel=1e-4))
    assert f"differs by {offset:.3g}" in train(3, 0.0).report_path.read_text()


def centered_redness(images, prompts):
    values = redness(images, prompts)
    return [value - sum(values) / len(values) for value in values]


@pytest.mark.parametrize("reward_name", ["random", "depends on the batch", "rounded"])
def test_reward_that_differs_only_by_noise_is_accepted(tmp_path, reward_name):
    rng = random.Random(0)

    def noise(images, prompts):
        return [rng.random() for _ in images]

    def rounded_redness(images, prompts):
        return (torch.tensor(redness(images, prompts)) + 0.01).bfloat16()

    before, after = {
        "random": (noise, noise),
        "depends on the batch": (centered_redness, centered_redness),
        "rounded": (redness, rounded_redness),
    }[reward_name]
    settings = {"evaluation": {"seeds_per_prompt": 4}}
    run_rounds(make_three_weights_run(make_tiny_config(tmp_path, rounds=1, **settings), reward=before))
    result = run_rounds(
        make_three_weights_run(make_tiny_config(tmp_path, rounds=2, **settings), reward=after), resume=True
    )
    assert len(result.reports) == 3


@pytest.mark.slow
def test_run_without_fingerprints_is_checked_by_its_samples(write_run_config, tmp_path):
    prompts_file = tmp_path / "prompts.txt"
    prompts_file.write_text("".join(f"circle {index}\n" for index in range(40)))
    prompts = {"source": str(prompts_file), "per_round": 2}
    evaluation = {"hold_out": False, "num_interim_prompts": None}  # so that every prompt has a stored sample
    path = write_run_config(prompts=prompts, evaluation=evaluation, sampling={"batch_size": 40})
    folder = load_config(path).folder
    assert run_cli("train", path).code == 0
    (folder / "fingerprints.json").unlink()

    shutil.copy(prompts_file, tmp_path / "original.txt")
    prompts_file.write_text(prompts_file.read_text().replace("circle 7", "square 7"))
    assert "evaluation.prompts" in run_cli_failing("resume", folder, code=1)
    shutil.copy(tmp_path / "original.txt", prompts_file)
    resumed = run_cli("resume", folder)
    assert resumed.code == 0
    assert "fingerprints.json is missing" in resumed.out


def test_processes_with_different_prompts_are_rejected(tmp_path):
    def work() -> None:
        prompts = [*PROMPTS, f"only on rank {Accelerator().process_index}"]
        with pytest.raises(ResumeError, match=r"prompts\.source"):
            run_rounds(make_three_weights_run(make_tiny_config(tmp_path, prompts={"source": prompts})))

    run_distributed(work)


@pytest.mark.parametrize("batch_size", [4, 16, 64])
def test_reward_that_compares_the_samples_of_a_prompt_is_unchanged(tmp_path, batch_size):
    def count_rivals(images, prompts):
        return [float(prompts.count(prompt)) for prompt in prompts]

    def train(rounds: int, offset: float = 0.0):
        config = make_tiny_config(
            tmp_path,
            rounds=rounds,
            prompts={"source": [f"prompt {index}" for index in range(8)]},
            sampling={"batch_size": batch_size},
            evaluation={"seeds_per_prompt": 16},
        )
        rivals = FunctionReward(
            lambda images, prompts: [offset + count for count in count_rivals(images, prompts)], "rivals"
        )
        rivals.compares_samples = True
        return run_rounds(make_three_weights_run(config, held_out_rewards=[rivals]), resume=rounds > 1)

    train(1)
    with pytest.raises(ResumeError, match="reward 'rivals' now differs"):
        train(2, offset=100)
    assert len(train(2).reports) == 3


@pytest.fixture
def binary_run(tmp_path):
    """Train one round with a reward of 0 or 1. Returns a function that resumes with that reward changed."""

    def parity(images, prompts):
        return [float(sum(image.getpixel((0, 0))) % 2) for image in images]

    def resume(change, **evaluation):
        config = make_tiny_config(tmp_path, rounds=2, evaluation={"seeds_per_prompt": 2, **evaluation})
        run = make_three_weights_run(config, reward=lambda images, prompts: change(parity(images, prompts)))
        return run_rounds(run, resume=True)

    run_rounds(
        make_three_weights_run(make_tiny_config(tmp_path, rounds=1, evaluation={"seeds_per_prompt": 2}), reward=parity)
    )
    return resume


def test_discrete_reward_that_flips_one_score_is_accepted(binary_run):
    is_first = iter([True])
    result = binary_run(lambda scores: [1 - score if next(is_first, False) else score for score in scores])
    assert len(result.reports) == 3


def test_reward_that_fails_on_all_stored_samples_is_rejected(binary_run):
    with pytest.raises(ResumeError, match="fails on all"):
        binary_run(lambda scores: [math.nan] * len(scores))


def test_verify_rewards_false_accepts_changed_reward(binary_run):
    def invert(scores):
        return [1 - score for score in scores]

    with pytest.raises(ResumeError, match="evaluation.verify_rewards"):
        binary_run(invert)
    assert len(binary_run(invert, verify_rewards=False).reports) == 3
