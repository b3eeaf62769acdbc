"""A run holds out prompts if it has enough, and warns if it evaluates on prompts that it trains on."""

from __future__ import annotations

from dataclasses import replace

import pytest
from PIL import Image

from raftdiff.assembly.prompts import build_prompts
from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Example, Prompt
from raftdiff.loop.rounds import run_rounds
from raftdiff.storage.samples import SampleStore, open_evaluation_store
from raftdiff.verdict.verdict import ONLY_THESE_PROMPTS
from raftdiff.workflows.report import rewrite_report
from support.align import align
from support.cli import run_cli
from support.tiny_runs import ThreeWeights, make_three_weights_run, make_tiny_config, make_tiny_pipeline, redness

OVERLAP = "evaluation prompts are also training prompts"


def make_numbered_prompts(count: int) -> list[str]:
    return [f"circle {index}" for index in range(count)]


def split(texts: list[str], **settings) -> tuple[set[str], set[str]]:
    config = RunConfig.model_validate({"prompts": {"source": texts}, **settings})
    training, held_out = build_prompts(config)
    return {prompt.text for prompt in training}, {prompt.text for prompt in held_out}


@pytest.mark.parametrize(("count", "num_held_out"), [(20, 8), (39, 8), (40, 8), (104, 20), (1000, 48)])
def test_split_holds_out_one_fifth_from_8_to_48(count, num_held_out):
    training, held_out = split(make_numbered_prompts(count))
    assert len(held_out) == num_held_out
    assert training == set(make_numbered_prompts(count)) - held_out


@pytest.mark.parametrize(("count", "hold_out"), [(19, True), (100, False)])
def test_split_is_skipped_for_few_prompts_or_on_request(count, hold_out):
    training, held_out = split(make_numbered_prompts(count), evaluation={"hold_out": hold_out})
    assert len(training) == count
    assert held_out == training


@pytest.mark.integration
def test_run_that_was_evaluated_on_all_its_prompts_holds_out_none_later(tmp_path):
    config = make_tiny_config(tmp_path, rounds=1, prompts={"source": make_numbered_prompts(20)})
    assert len(build_prompts(config)[1]) == 8
    run_rounds(make_three_weights_run(config))  # like earlier versions, it trains and evaluates on all prompts
    training, held_out = build_prompts(config)
    assert len(training) == 20
    assert held_out == training


def test_split_depends_neither_on_order_nor_on_seed():
    assert split(make_numbered_prompts(50)) == split(make_numbered_prompts(50)[::-1], seed=1)


def test_explicit_evaluation_prompts_leave_all_others_for_training():
    training, _ = split(make_numbered_prompts(100), evaluation={"prompts": ["a cat"]})
    assert len(training) == 100


@pytest.mark.integration
def test_align_never_trains_on_prompts_that_it_evaluates(tmp_path):
    sampling = {"samples_per_prompt": 2, "num_inference_steps": 1, "guidance_scale": 1.0, "batch_size": 64}
    settings = {"output": str(tmp_path), "sampling": sampling, "training": {"steps": 1}, "tracker": "none"}
    settings["evaluation"] = {"seeds_per_prompt": 2}
    result = align(
        make_tiny_pipeline(), make_numbered_prompts(40), redness, rounds=1, prompts_per_round=None, **settings
    )
    trained = {sample.prompt.text for sample in SampleStore(result.folder).list_samples(1)}
    evaluated = {sample.prompt.text for sample in open_evaluation_store(result.folder, 1.0).list_samples(1)}
    assert len(evaluated) == 8
    assert trained == set(make_numbered_prompts(40)) - evaluated
    assert result.overlap_warning is None
    assert ONLY_THESE_PROMPTS not in result.verdict.summary
    assert OVERLAP not in result.report_path.read_text()
    assert "on held-out prompts" in (result.lora_path / "README.md").read_text()


@pytest.mark.integration
def test_result_report_and_model_card_say_that_training_prompts_were_evaluated(tmp_path):
    result = run_rounds(make_three_weights_run(make_tiny_config(tmp_path, rounds=1)))
    assert ONLY_THESE_PROMPTS in result.verdict.summary
    assert rewrite_report(result.folder).verdict == result.verdict
    model_card = (result.lora_path / "README.md").read_text()
    for text in (repr(result), result._repr_html_(), result.report_path.read_text(), model_card):
        assert f"4 of the 4 {OVERLAP}" in text
        assert "held-out prompts" not in text


@pytest.mark.integration
def test_train_and_evaluate_print_that_training_prompts_were_evaluated(write_run_config, tmp_path):
    assert OVERLAP in run_cli("train", write_run_config()).out
    assert OVERLAP in run_cli("evaluate", tmp_path / "runs" / "run").out


def test_captions_of_data_count_as_training_prompts(tmp_path):
    held_out = [Prompt(text="a cat"), Prompt(text="a dog")]
    [sample] = ThreeWeights().sample(held_out[:1], [0])
    run = replace(make_three_weights_run(make_tiny_config(tmp_path), data=[Example(sample=sample)]), held_out=held_out)
    assert run.overlap_warning.startswith("1 of the 2 ")


@pytest.mark.integration
def test_algorithm_that_trains_only_on_data_evaluates_on_all_prompts(write_run_config, tmp_path):
    data = tmp_path / "data"
    data.mkdir()
    for index in range(2):
        Image.new("RGB", (16, 16), (200, 50 * index, 0)).save(data / f"{index}.png")
        (data / f"{index}.txt").write_text(f"caption {index}")
    prompts = {"source": make_numbered_prompts(40)}
    path = write_run_config(
        algorithm={"name": "sft"}, data={"path": str(data)}, prompts=prompts, sampling={"batch_size": 40}
    )
    trained = run_cli("train", path)
    assert trained.code == 0, trained.err
    assert OVERLAP not in trained.out
    assert len(open_evaluation_store(tmp_path / "runs" / "run", 1.0).list_samples(0)) == 40


@pytest.mark.integration
def test_evaluate_warns_if_given_prompts_were_trained_on(write_run_config, tmp_path):
    prompts_file = tmp_path / "train.txt"
    prompts_file.write_text("a red circle\na blue square\n")
    assert (
        run_cli(
            "train", write_run_config(prompts={"source": str(prompts_file)}, evaluation={"prompts": ["a cat"]})
        ).code
        == 0
    )
    output = run_cli("evaluate", tmp_path / "runs" / "run", "--prompts", prompts_file).out
    assert OVERLAP in output
    assert ONLY_THESE_PROMPTS in " ".join(output.split())
