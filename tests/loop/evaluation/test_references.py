"""Runs on example images: settings, bad folders, resuming, and the report."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import yaml
from torchvision.transforms.v2.functional import to_pil_image

import raftdiff
from raftdiff.assembly.checks import check_run
from raftdiff.assembly.prompts import add_triggers
from raftdiff.assembly.resolve import resolve
from raftdiff.assembly.resumed_config import prepare_resume
from raftdiff.assembly.rewards import bind_to_run
from raftdiff.config.loading import dump_config, dump_saved_config, list_presets, load_preset
from raftdiff.config.overrides import override_config
from raftdiff.config.schema import ReferencesConfig, RunConfig
from raftdiff.core.errors import DataError, ResumeError
from raftdiff.core.types import Prompt
from raftdiff.data.references import load_references
from raftdiff.reporting.model_card import build_provenance
from raftdiff.reward_models.reference_similarity import ReferenceSimilarityReward
from raftdiff.storage.files import write_file
from raftdiff.storage.samples import SampleStore, open_baseline_store, open_evaluation_store
from raftdiff.workflows.evaluate import evaluate_lora
from support.cli import run_cli, run_cli_failing
from support.gpu import needs_gpu
from support.references import BLUE, RED, TOY_REFERENCE_REWARDS, read_training_captions, save_tiny_dino, write_examples
from support.tiny_runs import Redness, copy_run, make_pipeline_run, make_tiny_config, make_tiny_pipeline


def test_references_add_reward_and_judge_once():
    config = resolve(RunConfig(model="owner/model", references="images"))
    [reward] = config.rewards
    [judge] = config.evaluation.held_out_rewards
    assert bind_to_run(config, reward).options["split"] == "train"
    assert bind_to_run(config, judge).options["split"] == "held-out"
    assert resolve(RunConfig.model_validate(yaml.safe_load(dump_config(config)))) == config
    assert resolve(override_config(config, references={"eval_fraction": 0})).evaluation.held_out_rewards == []


def test_preset_keeps_its_rewards_and_gains_judge():
    values = yaml.safe_load(run_cli("show-config", "--preset=sdxl-like", "--references", "images").out)
    config = resolve(RunConfig.model_validate(values))
    assert config.trained_rewards == ["reference-similarity", "clip"]
    assert [judge.label for judge in config.evaluation.held_out_rewards] == ["held-out-examples"]


def test_split_ignores_file_names_and_captions(tmp_path):
    folder = write_examples(tmp_path / "images", 10, RED)
    before = load_references(ReferencesConfig(path=folder))
    for index in range(10):
        (folder / f"{index}.png").rename(folder / f"renamed-{9 - index}.png")
    (folder / "notes.txt").write_text("a caption")
    after = load_references(ReferencesConfig(path=folder))
    assert [image.digest for image in after.held_out] == [image.digest for image in before.held_out]
    assert len(after.train) == 8


BAD_FOLDERS = {
    "no folder": (0, Path.rmdir),
    "has no images": (0, lambda folder: None),
    "only one image": (1, lambda folder: None),
    "again.png are the same image": (3, lambda folder: shutil.copy(folder / "1.png", folder / "again.png")),
    "1.png: the image cannot be read": (3, lambda folder: (folder / "1.png").write_text("text")),
    "photo.heic": (3, lambda folder: (folder / "photo.heic").touch()),
}


@pytest.mark.parametrize("message", BAD_FOLDERS)
def test_bad_folder_is_rejected_before_any_download(tmp_path, message):
    count, spoil = BAD_FOLDERS[message]
    folder = write_examples(tmp_path / "images", count, RED)
    spoil(folder)
    line = run_cli_failing("train", "--preset=sdxl-like", "--references", folder, "--output", tmp_path / "runs")
    assert message in line
    assert not (tmp_path / "runs").exists()


def test_preset_without_folder_names_the_option(tmp_path):
    assert "--references" in run_cli_failing("train", "--preset=sdxl-like", "--output", tmp_path)


def test_disliked_folder_inside_liked_one_is_rejected(tmp_path):
    liked = write_examples(tmp_path / "images", 2, RED)
    disliked = write_examples(liked / "bad", 2, BLUE)
    assert "references.disliked" in run_cli_failing("plan", "--references", liked, "--references.disliked", disliked)


@pytest.fixture(scope="module")
def finished(tmp_path_factory) -> raftdiff.Result:
    folder = tmp_path_factory.mktemp("references")
    config = make_tiny_config(folder, references=write_examples(folder / "images", 5, RED), **TOY_REFERENCE_REWARDS)
    return raftdiff.run_rounds(make_pipeline_run(config))


@pytest.mark.integration
def test_run_subtracts_baseline_with_seeds_of_its_own(finished):
    baseline = list(open_baseline_store(finished.folder).read_samples(0))
    evaluated = list(open_evaluation_store(finished.folder, 1.0).read_samples(0))
    other_seeds = {sample.seed for sample in (*evaluated, *SampleStore(finished.folder).list_samples(1))}
    assert len({sample.seed for sample in baseline} - other_seeds) == 16

    reward = ReferenceSimilarityReward(finished.config.references, "shapes", split="train")
    reward.set_baseline(baseline)
    expected = float(reward.score(evaluated).mean())
    assert finished.base[0].metrics["reference-similarity"].mean == pytest.approx(expected, abs=1e-5)


@pytest.mark.integration
def test_resume_with_moved_examples_gives_same_scores(finished, tmp_path):
    moved = shutil.copytree(finished.config.references.path, tmp_path / "moved")
    config = copy_run(finished.config, tmp_path, until=1)
    config = config.model_copy(update={"references": ReferencesConfig(path=moved)})
    resumed = raftdiff.run_rounds(make_pipeline_run(config), resume=True)
    assert resumed.reports[2].rewards == pytest.approx(finished.reports[2].rewards, abs=1e-5)

    (moved / "0.png").unlink()
    with pytest.raises(ResumeError, match="references"):
        raftdiff.run_rounds(make_pipeline_run(config), resume=True)


@pytest.mark.integration
def test_sft_trains_on_examples_that_are_not_held_out(tmp_path):
    folder = write_examples(tmp_path / "images", 5, RED)
    references = ReferencesConfig(path=folder, trigger="star")
    split = load_references(references)
    split.held_out[0].path.with_suffix(".txt").write_text("held out")
    split.train[0].path.with_suffix(".txt").write_text("on a (blue:1.2) background")
    split.train[1].path.with_suffix(".txt").write_text("a red star")
    config = make_tiny_config(tmp_path, algorithm="sft", references=references.model_dump(), **TOY_REFERENCE_REWARDS)
    run = make_pipeline_run(config)
    captions = sorted(example.sample.prompt.text for example in run.data)
    assert captions == ["a red star", "star", "star", "star, on a blue background"]
    assert all("star" in prompt.text for prompt in run.held_out)

    result = raftdiff.run_rounds(run)
    assert result.reports[1].selected == 4
    assert result.config.data is None  # so that a run derived from this one follows its own `references`
    card = (result.lora_path / "README.md").read_text()
    assert "**Trigger:** star" in card and "**Trained on:** example images, without a reward" in card
    assert "aligned with a reward" not in card and "| trained |" not in card
    assert {row.metric: row.role for row in result.rows}["reference-similarity"] == "judged by"
    assert ">trained<" not in result.report_path.read_text()
    assert build_provenance(result.config)["modelspec.trigger_phrase"] == "star"
    split.train[0].path.with_suffix(".txt").write_text("another caption")
    with pytest.raises(ResumeError, match="images"):
        raftdiff.run_rounds(make_pipeline_run(config), resume=True)


def read_captions(folder: Path, trigger: str | None = None) -> list[str]:
    references = ReferencesConfig(path=folder, trigger=trigger, eval_fraction=0)
    return read_training_captions(RunConfig(algorithm="sft", references=references))


def test_captions_come_from_metadata_table(tmp_path):
    write_examples(tmp_path, 2, RED)
    (tmp_path / "metadata.jsonl").write_text('{"file_name": "1.png", "text": "on a desk"}\n')
    assert read_captions(tmp_path, "sks") == ["sks", "sks, on a desk"]


def test_metadata_table_may_list_other_images_than_the_folder_has(tmp_path):
    write_examples(tmp_path, 2, RED)
    (tmp_path / "0.txt").write_text("from a file")
    (tmp_path / "metadata.csv").write_text("file_name,text\n1.png,listed\ndeleted.png,gone\n")
    (tmp_path / "train_config.json").write_text("{}")
    assert read_captions(tmp_path) == ["from a file", "listed"]


@pytest.mark.parametrize("names", [("1", "2"), ("2024_05_01", "New folder")])
def test_other_subfolders_are_neither_ratings_nor_captions(tmp_path, names):
    for name, color in zip(names, (RED, BLUE), strict=True):
        write_examples(tmp_path / name, 1, color)
    assert read_captions(tmp_path, "sks") == ["sks", "sks"]


@pytest.mark.parametrize(
    ("examples", "others"),
    [("img", "reg"), ("train", "test"), ("good", "bad"), (".", "reg"), ("5", "1"), ("dog/img/10_sks", "dog/reg/1_dog")],
)
def test_folder_with_other_images_beside_the_examples_is_rejected(tmp_path, examples, others):
    write_examples(tmp_path / examples, 2, RED)
    write_examples(tmp_path / others, 2, BLUE)
    with pytest.raises(DataError, match=f"references.path: .*{others} do not"):
        load_references(ReferencesConfig(path=tmp_path))


def test_metadata_table_may_be_a_json_list(tmp_path):
    write_examples(tmp_path / "images", 2, RED)
    (tmp_path / "metadata.json").write_text('[{"file_name": "images/1.png", "text": "on a desk"}]')
    assert read_captions(tmp_path) == ["", "on a desk"]


def test_captions_come_from_name_of_kohya_folder(tmp_path):
    write_examples(tmp_path / "img" / "10_sks dog", 2, RED)
    (tmp_path / "log").mkdir()
    (tmp_path / "log" / "train.log").write_text("done")
    assert read_captions(tmp_path) == ["sks dog", "sks dog"]


@pytest.mark.parametrize("trigger", ["saber (fate)", r"saber \(fate\)"])
def test_trigger_with_parentheses_is_the_same_in_captions_and_prompts(tmp_path, trigger):
    write_examples(tmp_path, 2, RED)
    (tmp_path / "0.txt").write_text(r"saber \(fate\), 1girl")
    (tmp_path / "1.txt").write_text("a (red:1.2) coat")
    assert read_captions(tmp_path, trigger) == ["saber (fate), 1girl", "saber (fate), a red coat"]
    config = RunConfig(references={"path": tmp_path, "trigger": trigger})
    assert add_triggers([Prompt(text="at sea")], config.triggers) == [Prompt(text="saber (fate), at sea")]


def test_trigger_option_is_not_read_as_yaml(tmp_path):
    folder = write_examples(tmp_path, 2, RED)
    shown = run_cli("show-config", "--references", folder, "--references.trigger=[V] dog")
    assert yaml.safe_load(shown.out)["references"]["trigger"] == "[V] dog"


@pytest.mark.integration
def test_sample_adds_trigger_of_run(tmp_path):
    references = {"path": write_examples(tmp_path / "images", 2, RED), "trigger": "star", "eval_fraction": 0}
    make_tiny_pipeline().save_pretrained(tmp_path / "model")
    settings = {"model": {"path": tmp_path / "model"}, "rounds": 1, "algorithm": "sft", "references": references}
    result = raftdiff.run_rounds(raftdiff.build(make_tiny_config(tmp_path, **settings, **TOY_REFERENCE_REWARDS)))
    sampled = run_cli("sample", "--lora", result.folder, "--prompts=a circle", "--output", tmp_path / "out")
    assert sampled.code == 0, sampled.err
    assert "star, a circle" in (tmp_path / "out" / "metadata.jsonl").read_text()


def test_sft_takes_500_steps_on_examples():
    training = resolve(RunConfig(algorithm="sft", references="images", rounds=4)).training
    assert (training.steps, training.batch_size) == (125, 4)
    assert resolve(RunConfig(algorithm="sft", references="images", rounds=4, data="reg")).training.steps == 125
    assert resolve(RunConfig(algorithm="sft", references="images", training={"epochs": 3})).training.steps is None
    assert resolve(RunConfig(algorithm="sft", data="images")).training.steps is None


@pytest.mark.parametrize("is_saved", [True, False], ids=["config.yaml", "align"])
def test_further_rounds_of_sft_are_as_long_as_the_first(tmp_path, is_saved):
    given = RunConfig(algorithm="sft", references="images", rounds=4, output=str(tmp_path))
    write_file(given.paths.given_config, dump_saved_config(given, exclude_defaults=True).encode())
    write_file(given.paths.config, dump_saved_config(resolve(given)).encode())
    longer = (resolve(given) if is_saved else given).model_copy(update={"rounds": 8})
    assert resolve(prepare_resume(longer)).training.steps == 125


@pytest.mark.parametrize("name", [name for name in list_presets() if "/" in load_preset(name).model.path])
def test_large_presets_take_sft_on_examples(tmp_path, name):
    changes = {"algorithm": "sft", "references": write_examples(tmp_path / "images", 2, RED), "data": None}
    if load_preset(name).vote_reward:  # it is fitted to the data
        changes["rewards"] = []
    assert check_run(resolve(RunConfig.model_validate(load_preset(name).model_dump() | changes))).trains_on == "data"


def test_plan_counts_examples_of_sft(tmp_path):
    folder = write_examples(tmp_path / "images", 10, RED)
    shown = run_cli("plan", "--references", folder, "--algorithm=sft", "--no-probe")
    assert "each on 8 of your own examples" in shown.out


@pytest.mark.integration
def test_evaluate_repeats_scores_of_run(finished):
    [base] = evaluate_lora(finished.folder, pipeline=make_tiny_pipeline(), rewards={"redness": Redness()}).base
    name = "reference-similarity"
    assert base.per_sample[name] == pytest.approx(finished.base[0].per_sample[name], abs=1e-5)


@pytest.mark.integration
def test_evaluate_rejects_edited_examples(finished, tmp_path):
    edited = shutil.copytree(finished.config.references.path, tmp_path / "edited")
    (edited / "0.png").unlink()
    config = finished.config.model_copy(update={"references": ReferencesConfig(path=edited)})
    with pytest.raises(DataError, match="references"):
        raftdiff.evaluate_lora(config, pipeline=make_tiny_pipeline(), rewards={"redness": Redness()})


@pytest.mark.integration
def test_align_warns_of_near_copies_even_after_examples_are_gone(finished, tmp_path):
    assert "near copies" not in repr(finished)
    folder = write_examples(tmp_path / "images", 2, RED)
    for index, sample in enumerate(open_evaluation_store(finished.folder, 1.0).read_samples(0)):
        to_pil_image(sample.image).save(folder / f"base-{index}.png")
    settings = finished.config.model_dump(include={"rewards", "evaluation", "sampling"})
    settings["training"] = {"learning_rate": 1e-9, "steps": 1}
    prompts = finished.config.prompts.source
    result = raftdiff.align(
        make_tiny_pipeline(), prompts, references=folder, rounds=1, output=str(tmp_path), tracker="none", **settings
    )
    warning = "4 of the 4 evaluation images may be near copies"
    assert warning in repr(result)

    shutil.rmtree(folder)
    html = raftdiff.rewrite_report(result.folder).report_path.read_text(encoding="utf-8")
    assert warning in html
    assert html.count('alt="example: base-') == 4


@needs_gpu
@pytest.mark.parametrize("algorithm", ["raft", "reward-gradient"])
def test_content_and_style_rewards_on_gpu(tmp_path, algorithm):
    dino = str(save_tiny_dino(tmp_path / "dino"))
    rewards = [
        {"name": "reference-similarity", "label": compare, "options": {"model": dino, "compare": compare}}
        for compare in ("content", "style")
    ]
    config = make_tiny_config(
        tmp_path,
        rounds=1,
        model={"offload": "stages" if algorithm == "raft" else "none"},
        algorithm=algorithm,
        references=write_examples(tmp_path / "images", 5, RED),
        rewards=rewards,
        evaluation=TOY_REFERENCE_REWARDS["evaluation"],
        training={"learning_rate": 1e-2, "steps": 1},
    )
    result = raftdiff.run_rounds(raftdiff.build(config))
    assert abs(result.aligned[0].gains["style"].mean) > 0
