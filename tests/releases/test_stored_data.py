"""What a release has stored opens in this version. Each archive beside this file is from `write_archive.py`."""

from __future__ import annotations

import json
import sqlite3
import tarfile
from contextlib import closing
from operator import attrgetter
from pathlib import Path

import pytest
import torch
import yaml
from safetensors.torch import load_file
from write_archive import IMAGE, Crash, make_gray_sample

import raftdiff
from raftdiff.app import gallery
from raftdiff.app.arena import database
from raftdiff.app.arena.projects import ProjectStore
from raftdiff.app.arena.votes import VoteStore
from raftdiff.app.records import ImageRecord
from raftdiff.app.settings import ComparisonSettings
from raftdiff.assembly.resolve import resolve
from raftdiff.assembly.resumed_config import prepare_resume
from raftdiff.config.formats import EARLIER_INPUT_SETTINGS, RUN_FORMAT
from raftdiff.config.loading import has_earlier_format, load_config
from raftdiff.config.overrides import read_run_config
from raftdiff.core.errors import StorageError, WeightsError
from raftdiff.core.layout import RunPaths
from raftdiff.loop.folder.checkpointing import load_export_adapter
from raftdiff.loop.folder.fingerprints import EVALUATION_PROMPTS, load_fingerprints, save_fingerprints
from raftdiff.loop.folder.migration import migrate_config
from raftdiff.loop.reevaluation import find_migration_changes
from raftdiff.reward_models.preferences.manifest import PREFERENCE_FORMAT
from raftdiff.reward_models.preferences.reward import PreferenceReward
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.storage.database import Database
from raftdiff.storage.learner_states import FORMAT_KEY
from raftdiff.storage.manifests import publish_folder, read_meta
from raftdiff.storage.metrics import read_finished_reports, read_metrics
from raftdiff.storage.safetensors_files import write_safetensors
from raftdiff.storage.samples import SampleStore
from support.classes import Hue
from support.cli import run_cli, run_cli_failing
from support.rounding import assert_all_same
from support.tiny_runs import RecordingDisplay

ARCHIVES = {path.name.removesuffix(".tar.xz"): path for path in sorted(Path(__file__).parent.glob("*.tar.xz"))}
IMAGE_RUN = RunPaths(Path("runs/image"))
TEXT_RUN = RunPaths(Path("runs/text"))
BEFORE_0_9 = ("0.7.0", "0.8.0")
before_0_9 = pytest.mark.parametrize("release", BEFORE_0_9, indirect=True)
MIGRATED = (*BEFORE_0_9, "0.9.0")  # the releases whose runs have an earlier format


@pytest.fixture(params=ARCHIVES, autouse=True)
def release(request, tmp_path: Path, monkeypatch) -> str:
    """Unpack the data of a release into the working directory, and return its version."""
    with tarfile.open(ARCHIVES[request.param]) as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    return request.param


def read_files(*folders: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for folder in folders for path in folder.rglob("*") if path.is_file()}


def edit_settings(path: Path, section: str, **settings: object) -> None:
    values = yaml.safe_load(path.read_text())
    values[section] = values.get(section, {}) | settings
    path.write_text(yaml.safe_dump(values))


def resume(paths: RunPaths, *options: str) -> str:
    """Resume a run, and return what that prints as one line."""
    result = run_cli("resume", paths.folder, *options)
    assert result.code == 0, result.err
    return " ".join((result.out + result.err).split())


# -- runs -------------------------------------------------------------------------------------------------------------


@pytest.mark.integration
def test_run_is_extended_from_its_lora():
    checkpoints = CheckpointManager(IMAGE_RUN.checkpoints)
    lora = {name: tensor.clone() for name, tensor in load_export_adapter(checkpoints.load(2)).items()}
    for path in (IMAGE_RUN.config, IMAGE_RUN.given_config):
        edit_settings(path, "training", target_drift=1e-16)  # so that the round keeps the weights that it starts from
    resume(IMAGE_RUN, "--rounds=3")
    extended = checkpoints.load(3).tensors("adapter")
    for matrix in ("lora_A", "lora_B"):
        names = [name for name in lora if matrix in name]
        assert_all_same([extended[name] for name in names], [lora[name] for name in names], within=0.01)


@pytest.mark.integration
def test_run_is_extended_with_the_present_recipe(release, caplog):
    reports = read_metrics(IMAGE_RUN.metrics)
    lines = IMAGE_RUN.metrics.read_bytes()
    stored = read_files(IMAGE_RUN.scores, IMAGE_RUN.rounds, IMAGE_RUN.evaluation)
    output = resume(IMAGE_RUN, "--rounds=3")

    assert ("continues from its LoRA with the present recipe" in output) == (release in MIGRATED)
    assert ("without algorithm.options.kl_weight: 0.01" in caplog.text) == (release in BEFORE_0_9)
    assert IMAGE_RUN.metrics.read_bytes().startswith(lines)
    assert len(read_metrics(IMAGE_RUN.metrics)) == len(reports) + 1
    assert stored.items() <= read_files(IMAGE_RUN.folder).items()
    assert not has_earlier_format(IMAGE_RUN)
    given = raftdiff.RunConfig(**IMAGE | ({"algorithm": "raft"} if release in BEFORE_0_9 else {}))
    assert load_config(IMAGE_RUN.given_config) == given
    config = read_run_config(IMAGE_RUN.folder)
    new = resolve(given)
    assert config.algorithm == new.algorithm
    assert config.training == new.training.model_copy(update={"precision": "fp32"})

    assert "earlier version" not in resume(IMAGE_RUN, "--rounds=4")


@pytest.mark.integration
def test_migration_keeps_an_edit_and_survives_a_stop_before_the_next_checkpoint():
    edit_settings(IMAGE_RUN.config, "training", target_drift=0.0123)
    resume(IMAGE_RUN)  # no round is left, so the newest checkpoint keeps its format
    migrated = read_run_config(IMAGE_RUN.folder)
    assert migrated.training.target_drift == 0.0123
    resume(IMAGE_RUN, "--rounds=3")
    assert read_run_config(IMAGE_RUN.folder) == migrated.model_copy(update={"rounds": 3})


@pytest.mark.integration
def test_interrupted_round_ends_and_a_text_keeps_its_kl_weight(release):
    lines = TEXT_RUN.metrics.read_bytes()
    assert ("round 2 starts again" if release in MIGRATED else "resumed after round 1 and 1 steps") in resume(TEXT_RUN)
    assert TEXT_RUN.metrics.read_bytes().startswith(lines)
    assert read_metrics(TEXT_RUN.metrics)[2].training["steps"] == 2
    assert read_run_config(TEXT_RUN.folder).algorithm.options["kl_weight"] == 0.01


@pytest.mark.integration
@before_0_9
def test_align_resumes_twice_with_the_same_arguments():
    settings = {name: IMAGE[name] for name in IMAGE.keys() - {"prompts", "rewards", "rounds", "algorithm"}}
    for rounds in (3, 4):
        result = raftdiff.align(
            "shapes",
            IMAGE["prompts"]["source"],
            prompts_per_round=IMAGE["prompts"]["per_round"],
            rewards=IMAGE["rewards"],
            rounds=rounds,
            resume=True,
            progress=False,
            **settings,
        )
        assert result.reports[-1].round == rounds


@pytest.mark.integration
def test_refused_run_is_not_migrated():
    edit_settings(IMAGE_RUN.config, "sampling", num_inference_steps=7)
    stored = read_files(IMAGE_RUN.folder)
    result = run_cli("resume", IMAGE_RUN.folder)
    assert result.code == 1
    assert "sampling.num_inference_steps: 4 -> 7" in " ".join(result.err.split())
    assert stored.items() <= read_files(IMAGE_RUN.folder).items()


@pytest.mark.parametrize("is_given", [True, False])
@pytest.mark.parametrize(
    ("saved", "optimizer", "warmup_steps"),
    [
        ({"optimizer": "kfac", "warmup_steps": 3}, "kfac", 0),
        ({"optimizer": "adamw", "warmup_steps": 3}, "adamw", 3),
        ({"optimizer": "adamw", "betas": [0.5, 0.9]}, "adamw", 0),
    ],
)
@before_0_9
def test_settings_of_adamw_stay_only_if_the_run_used_it(saved, optimizer, warmup_steps, is_given):
    for folder in (IMAGE_RUN.folder, *IMAGE_RUN.checkpoints.iterdir()):
        edit_settings(RunPaths(folder).config, "training", **saved)
    if is_given:  # otherwise the user has edited config.yaml before an earlier resume
        edit_settings(
            IMAGE_RUN.given_config, "training", **{name: saved[name] for name in saved.keys() - {"optimizer"}}
        )
    training = resolve(prepare_resume(migrate_config(read_run_config(IMAGE_RUN.folder)))).training
    assert (training.optimizer, training.warmup_steps) == (optimizer, warmup_steps)


@before_0_9
def test_run_keeps_its_split_and_its_initial_lora_and_a_new_run_does_not():
    settings = {"adapter": {"init_from": "lora"}, "references": {"path": "a"}, "data": {"path": "b"}}
    for path in (IMAGE_RUN.given_config, *IMAGE_RUN.folder.rglob("config.yaml")):
        values = yaml.safe_load(path.read_text()) | {"algorithm": {"name": "sft"}}
        for section, changes in settings.items():
            fraction = {} if section == "adapter" else {"eval_fraction": 0.2}
            values[section] = (values.get(section) or {}) | changes | fraction
        path.write_text(yaml.safe_dump(values))
    read = attrgetter(*EARLIER_INPUT_SETTINGS)
    assert read(read_run_config(IMAGE_RUN.folder)) == (True, True, True)
    given = load_config(IMAGE_RUN.given_config)
    assert read(given) == (None, None, None)
    assert read(prepare_resume(given)) == (True, True, True)  # as `align` resumes


@pytest.mark.integration
@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize("release", MIGRATED, indirect=True)
def test_run_whose_prompts_are_read_differently_is_evaluated_again(crashes, caplog):
    """In the stored run, the prompts have another hash and the base model has other scores."""
    fingerprints = load_fingerprints(IMAGE_RUN.folder)
    save_fingerprints(IMAGE_RUN.folder, fingerprints | {EVALUATION_PROMPTS: "other"})
    [folder] = IMAGE_RUN.list_evaluations()
    store = SampleStore(folder)
    ids = [sample.id for sample in store.list_samples(0)]
    store.write_scores(0, 0, "image-stats", ids, [99.0] * len(ids))
    lines = IMAGE_RUN.metrics.read_bytes()
    before = read_metrics(IMAGE_RUN.metrics)

    if crashes:

        def crash(round, stage):
            if (round, stage) == (2, "evaluate"):
                raise Crash

        config = prepare_resume(migrate_config(read_run_config(IMAGE_RUN.folder)))
        with pytest.raises(Crash):
            raftdiff.run_rounds(raftdiff.build(config, display=RecordingDisplay(crash)), resume=True)
    assert "evaluated again" in resume(IMAGE_RUN, "--rounds=3")

    assert "evaluation prompts" in caplog.text
    assert (IMAGE_RUN.earlier_evaluations(RUN_FORMAT) / "metrics.jsonl").read_bytes() == lines
    assert max(SampleStore(folder).read_scores(0)["image-stats"].values()) < 99
    after = read_finished_reports(IMAGE_RUN.folder)
    assert len(after) == 4
    for round in (0, 2):
        expected = before[round].evaluations[0].per_sample["image-stats"]
        assert after[round].evaluations[0].per_sample["image-stats"] == pytest.approx(expected, abs=0.01)
    assert "evaluated again" not in resume(IMAGE_RUN)


@pytest.mark.parametrize(
    ("reward", "is_outdated"),
    [
        ({"name": "balance"}, True),
        ({"name": "geneval"}, True),
        ({"name": "vqa-score"}, True),
        ({"name": "ocr", "options": {"rule": "flow-grpo"}}, True),
        ({"name": "judge", "options": {"judge": "yes-no"}}, True),
        ({"name": "ocr"}, False),
    ],
)
def test_corrected_rewards_outdate_the_evaluations(release, reward, is_outdated):
    edit_settings(IMAGE_RUN.config, "evaluation", held_out_rewards=[reward])
    changes = find_migration_changes(read_run_config(IMAGE_RUN.folder), load_fingerprints(IMAGE_RUN.folder))
    assert changes.outdates_evaluations is (is_outdated and release in BEFORE_0_9)


@pytest.mark.parametrize(("targets", "corrected"), [((0.5, 0.3, 0.2), ("hue",)), ((), ())])
def test_target_shares_outdate_the_evaluations_of_a_migrated_run(release, targets, corrected):
    config, fingerprints = read_run_config(IMAGE_RUN.folder), load_fingerprints(IMAGE_RUN.folder)
    rewards = [raftdiff.WeightedReward(reward=Hue(targets))]
    assert find_migration_changes(config, fingerprints, rewards).rewards == (corrected if release in MIGRATED else ())


@before_0_9
def test_run_opens_without_a_learning_rate_of_kfac(caplog):
    for path in (IMAGE_RUN.config, IMAGE_RUN.given_config):
        edit_settings(path, "training", optimizer="kfac", learning_rate=0.02)
    assert migrate_config(read_run_config(IMAGE_RUN.folder)).training.learning_rate == "auto"
    assert "without training.learning_rate: 0.02" in caplog.text


@before_0_9
def test_run_with_a_prompt_writer_does_not_resume_on_its_prefixes():
    edit_settings(IMAGE_RUN.config, "prompts", writer={"path": "shapes"})
    assert "prompts.writer" in run_cli_failing("resume", IMAGE_RUN.folder, code=1)


@pytest.mark.integration
def test_config_of_a_run_starts_another(release, caplog):
    saved = yaml.safe_load(IMAGE_RUN.config.read_text())
    assert load_config(IMAGE_RUN.config).training.target_drift == saved["training"]["target_drift"]
    result = run_cli("train", IMAGE_RUN.config, "--name=again", "--rounds=1")
    assert result.code == 0, result.err
    assert ("ignoring training.schedule" in caplog.text) == (release in BEFORE_0_9)


@pytest.mark.integration
def test_report_is_written_again_from_all_metrics():
    config = IMAGE_RUN.config.read_bytes()
    result = raftdiff.rewrite_report(IMAGE_RUN.folder)
    assert result.report_path.is_file()
    assert not result.notes
    saved = json.loads(IMAGE_RUN.metrics.read_text().splitlines()[2])
    assert result.reports[2].training == saved["training"]  # that of 0.7.0 has an `agreement`
    assert IMAGE_RUN.config.read_bytes() == config


@pytest.mark.integration
def test_evaluation_finds_the_stored_scores_again():
    result = raftdiff.evaluate_lora(IMAGE_RUN.folder, round=2)
    [stored] = read_metrics(IMAGE_RUN.metrics)[2].evaluations
    expected = stored.per_sample["image-stats"]
    assert result.aligned[0].per_sample["image-stats"] == pytest.approx(expected, abs=0.01)


# -- the state of a learner -------------------------------------------------------------------------------------------


def start_learner() -> tuple[raftdiff.Run, raftdiff.Learner]:
    run = raftdiff.build(raftdiff.RunConfig(**IMAGE | {"algorithm": "raft", "name": "unused"}))
    base_samples = raftdiff.sample_held_out(run.policy, run.held_out[:2], run.config)
    return run, raftdiff.Learner(run.policy, run.algorithm, run.config, base_samples)


@pytest.mark.integration
def test_learner_continues_from_its_lora(release, caplog):
    tensors = load_file("learner.safetensors")
    prefix = "ema/" if any(key.startswith("ema/") for key in tensors) else "adapter/"
    lora = {key.removeprefix(prefix): tensor for key, tensor in tensors.items() if key.startswith(prefix)}
    run, learner = start_learner()
    learner.load("learner.safetensors")
    assert ("new optimizer" in caplog.text) == (release in MIGRATED)
    assert learner.round == 1
    with learner.use_ema():
        torch.testing.assert_close(run.policy.adapter_state(), lora, rtol=0, atol=0)
        samples = raftdiff.sample_candidates(run.policy, run.prompts, run.config, 2)
    assert learner.update(raftdiff.score_groups(samples, run.rewards, run.config))["drift"] > 0
    assert learner.round == 2

    write_safetensors(Path("later.safetensors"), tensors, {FORMAT_KEY: str(RUN_FORMAT + 1)})
    with pytest.raises(WeightsError, match="upgrade raftdiff"):
        learner.load("later.safetensors")


# -- votes, the gallery and preference models -------------------------------------------------------------------------


def query(file: str, statement: str) -> list[tuple]:
    with closing(sqlite3.connect(file)) as connection:
        return connection.execute(statement).fetchall()


def test_votes_become_a_project():
    [project] = ProjectStore(Path("votes.sqlite")).all()
    assert (project.name, project.base) == ("votes", "shapes")
    store = VoteStore(Path("votes.sqlite"), project.id)
    [vote] = store.all()
    assert (vote.prompt, vote.left, vote.right, vote.choice) == ("a red circle", "base", "image", "right")
    assert (vote.rater, vote.left_scores, vote.right_scores) == ("rater", {"clip": 0.25}, {"clip": 0.75})
    assert store.next_unrated_pair("another rater").left.png.startswith(b"\x89PNG")
    assert query("votes.sqlite", "PRAGMA user_version") == [(len(database.MIGRATIONS) + 1,)]


@pytest.mark.parametrize(("file", "store"), [("votes.sqlite", ProjectStore), ("gallery.sqlite", gallery.Gallery)])
def test_migrated_database_has_the_tables_of_a_new_one(file, store):
    columns = "SELECT m.name, c.* FROM sqlite_master m, pragma_table_info(m.name) c ORDER BY 1, 2"
    store(Path(file))
    store(Path("new.sqlite"))
    assert query(file, columns) == query("new.sqlite", columns)


def test_migration_that_fails_halfway_changes_nothing():
    content = query("votes.sqlite", "SELECT * FROM pairs")
    migrations = [*database.MIGRATIONS, "DELETE FROM votes; SELECT * FROM missing"]
    with pytest.raises(StorageError):
        Database(Path("votes.sqlite"), database.SCHEMA, "votes", migrations=migrations)
    assert query("votes.sqlite", "SELECT * FROM pairs") == content
    test_votes_become_a_project()


def test_gallery_opens():
    images = gallery.Gallery(Path("gallery.sqlite"))
    [image] = images.list_newest(9, "favorites")
    assert (image.prompt, image.label, image.scores) == ("a red circle", "base, seed 40", {"clip": 0.5})
    assert ImageRecord.from_query(image.query).settings == ComparisonSettings(prompts=("a red circle",), seeds=(40,))
    assert images.read_png(image.id).startswith(b"\x89PNG")
    assert query("gallery.sqlite", "PRAGMA user_version") == [(len(gallery.MIGRATIONS) + 1,)]


def test_database_of_a_later_format_is_left_unchanged():
    query("votes.sqlite", f"PRAGMA user_version = {len(database.MIGRATIONS) + 2}")
    content = Path("votes.sqlite").read_bytes()
    with pytest.raises(StorageError, match="upgrade raftdiff"):
        VoteStore(Path("votes.sqlite"), "shapes")
    assert Path("votes.sqlite").read_bytes() == content


@pytest.mark.parametrize("name", ["from-votes", "from-labels"])
def test_preference_model_gives_the_same_scores(name):
    expected = json.loads(Path("preference_scores.json").read_text())[name]
    scores = PreferenceReward(name).score([make_gray_sample(40), make_gray_sample(200)])
    assert scores.tolist() == pytest.approx(expected, rel=1e-2, abs=1e-2)


def test_preference_model_of_a_later_format_is_rejected():
    with publish_folder(Path("later"), meta=read_meta(Path("from-votes")) | {"format": PREFERENCE_FORMAT + 1}):
        pass
    with pytest.raises(WeightsError, match="upgrade raftdiff"):
        PreferenceReward("later")
