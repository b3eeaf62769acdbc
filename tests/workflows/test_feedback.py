"""AI feedback on a run's samples, from labels to weights, with simulated feedback of the toy domain."""

from __future__ import annotations

import json
import math
import re
import shutil
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest
import torch
import yaml
from PIL import Image

from raftdiff.config.loading import dump_saved_config, parse_config
from raftdiff.config.schema import ModelConfig, RunConfig
from raftdiff.core.errors import ConfigError, DataError, ScoringError, StorageError
from raftdiff.core.registry import model_path
from raftdiff.core.types import Prompt, Sample
from raftdiff.principles import Principle, load_principles
from raftdiff.reward_models.judges.judge import Judge, PairJudgment
from raftdiff.shapes.captions import corrupt_caption, random_caption
from raftdiff.shapes.scenes import random_scene, render
from raftdiff.storage.samples import SampleStore
from raftdiff.workflows.feedback import choose_pairs, label_run
from raftdiff.workflows.feedback_store import FeedbackStore
from raftdiff.workflows.preference_models import fit_principle_weights, read_scores, train_preference_models
from support.cli import run_cli, run_cli_failing
from support.server import make_chat_completion as answered
from support.server import serve_replies

COLOR = load_principles(["shapes/color"])[0]


def make_noisy_samples(prompts: int, k: int) -> list[Sample]:
    """Images of captions of which a part was misread, k for each prompt."""
    rng = np.random.default_rng(0)
    samples = []
    for _ in range(prompts):
        caption = random_caption(rng, "single")
        prompt = Prompt(text=str(caption))
        for j in range(k):
            image = render(random_scene(corrupt_caption(caption, 0.4, rng), rng)).transpose(2, 0, 1).copy()
            id = f"0001-{prompt.id}-{j:02d}"
            samples.append(Sample(id=id, prompt=prompt, seed=j, image=torch.from_numpy(image)))
    return samples


@pytest.fixture
def run(tmp_path) -> Path:
    """A run folder with 6 prompts of 4 samples, the last of them invalid."""
    return write_run(tmp_path / "run", make_noisy_samples(6, 4))


def write_run(folder: Path, samples: Sequence[Sample]) -> Path:
    invalid = Sample(
        id="0001-x-00", prompt=samples[0].prompt, seed=0, image=samples[0].image, invalid_reason="black image"
    )
    SampleStore(folder).write_samples(1, 0, [*samples, invalid])
    (folder / "config.yaml").write_text(dump_saved_config(RunConfig()))
    return folder


class ScriptedJudge(Judge):
    """Prefers the sample with the larger seed, and keeps what it was asked; no answer for the ids in `mute`."""

    def __init__(self, mute: Sequence[str] = ()) -> None:
        self.asked: list[tuple[str, str]] = []
        self.mute = set(mute)

    def _prefer(self, pairs, principle):
        self.asked += [(a.id, b.id) for a, b in pairs]
        return [math.nan if {a.id, b.id} & self.mute else float(a.seed - b.seed) for a, b in pairs]

    def _grade(self, samples, principle):
        raise NotImplementedError


def label(run: Path, judge: Judge, principles: Sequence[Principle] = (COLOR,), **settings):
    return label_run(run, judge, principles, **settings).counts


def test_pairs_are_per_prompt_deterministic_and_valid(run):
    store = SampleStore(run)
    pairs = choose_pairs(store, per_prompt=3)
    assert len(pairs) == 18 and len({frozenset((a.id, b.id)) for a, b in pairs}) == 18
    assert all(a.prompt == b.prompt and a.invalid_reason is b.invalid_reason is None for a, b in pairs)
    ids = [(a.id, b.id) for a, b in pairs]
    assert ids == [(a.id, b.id) for a, b in choose_pairs(store, per_prompt=3)]
    assert set(ids) < {(a.id, b.id) for a, b in choose_pairs(store, per_prompt=6)}
    assert set(ids) != {(a.id, b.id) for a, b in choose_pairs(store, per_prompt=3, seed=1)}
    assert len(choose_pairs(store, per_prompt=99)) == 6 * 6


def test_labels_record_winner_and_strength(run):
    (tally,) = label(run, ScriptedJudge(), pairs_per_prompt=2)
    assert (tally.pairs, tally.decided, tally.ties, tally.missing) == (12, 12, 0, 0)
    for preference in FeedbackStore(run).read_preferences("color"):
        assert preference.margin == preference.winner.seed - preference.loser.seed > 0
        assert preference.winner.latents is None
    rows = pq.read_table(run / "feedback/labels/color-00000.parquet").to_pylist()
    assert len(rows) == 12 and all(row["forward"] == row["backward"] for row in rows)


def test_url_password_is_not_stored(tmp_path):
    feedback = FeedbackStore(tmp_path)
    for _ in range(2):  # the second time it is compared with what is there
        feedback.write_metadata("endpoint", {"model": "m", "base_url": "http://me:secret@127.0.0.1/v1"}, [])
    assert feedback.read_metadata().options == {"model": "m", "base_url": "http://127.0.0.1/v1"}


def test_labeling_resumes_with_missing_pairs_only(run):
    victim = choose_pairs(SampleStore(run), per_prompt=2)[0][0].id
    first, again, more = ScriptedJudge(mute=[victim]), ScriptedJudge(), ScriptedJudge()
    (tally,) = label(run, first, pairs_per_prompt=2)
    assert tally.missing >= 1 and len(first.asked) == 24
    (mended,) = label(run, again, pairs_per_prompt=2)
    assert mended.missing == 0 and len(again.asked) == 2 * tally.missing
    assert {victim} <= {id for pair in again.asked for id in pair}
    label(run, more, pairs_per_prompt=3)
    assert len(more.asked) == 2 * 6  # the pairs that are new


def test_corrupt_shard_is_relabeled(run):
    label(run, ScriptedJudge(), pairs_per_prompt=2)
    part = run / "feedback/labels/color-00000.parquet"
    part.write_bytes(part.read_bytes()[:-9])
    again = ScriptedJudge()
    (tally,) = label(run, again, pairs_per_prompt=2)
    assert len(again.asked) == 24 and tally.decided == 12
    assert (run / "feedback/labels/color-00001.parquet").is_file()


def test_preferences_with_missing_samples_warn(tmp_path, caplog):
    samples = make_noisy_samples(2, 2)
    run = write_run(tmp_path / "run", samples[:2])
    SampleStore(run).write_samples(2, 0, samples[2:])
    label(run, ScriptedJudge())
    assert len(FeedbackStore(run).read_preferences("color")) == 2 and not caplog.records
    shutil.rmtree(run / "samples" / "round-0002")
    assert len(FeedbackStore(run).read_preferences("color")) == 1
    assert "1 of 2 preferences are lost: their samples in" in caplog.text


@pytest.mark.integration
def test_labels_of_another_judge_or_wording_need_another_name(run):
    label(run, ScriptedJudge())
    with pytest.raises(
        ConfigError, match="with a different judge \\(ScriptedJudge, now oracle\\); choose another `name`"
    ):
        label_run(run, "oracle", [COLOR])
    other = COLOR.model_copy(update={"wording": "hue"})
    with pytest.raises(ConfigError, match="with a different color .*another `name`"):
        label(run, ScriptedJudge(), [other])
    label(run, ScriptedJudge(), [other], name="second")
    label(run, ScriptedJudge(), load_principles(["shapes/shape"]))
    assert [p.name for p in FeedbackStore(run).read_metadata().principles] == ["color", "shape"]


def test_second_call_counts_the_earlier_labels(tmp_path):
    samples = make_noisy_samples(32, 2)
    samples = [replace(sample, id=str(i), prompt=Prompt(text=str(i // 2))) for i, sample in enumerate(samples)]
    run = write_run(tmp_path / "run", samples)
    for num_asked in (32, 1):
        judge = ScriptedJudge(mute=["0"])
        [counts] = label(run, judge)
        assert len({frozenset(pair) for pair in judge.asked}) == num_asked
        assert (counts.missing, counts.pairs) == (1, 32)


def test_failing_judge_stops_labeling_and_keeps_labels(run):
    mute = [sample.id for sample in SampleStore(run).read_samples(1) if sample.seed < 2]
    with pytest.raises(ScoringError, match="no valid answer for .* of 32 pairs \\(principle color\\)"):
        label(run, ScriptedJudge(mute=mute), pairs_per_prompt=6)
    assert FeedbackStore(run).read_labels("color")


@pytest.mark.integration
def test_endpoint_labels_store_costs_but_no_api_key(run, tmp_path, monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", "sk-very-secret")
    with serve_replies(lambda request: answered("A", {"A": -0.1, "B": -3.0})) as (_, url):
        monkeypatch.setenv("OPENAI_BASE_URL", url)
        options = (f"base_url={url}", "model=m", f"cache={tmp_path / 'cache.sqlite'}", "price=[1, 1]")
        flags = [flag for option in options for flag in ("--option", option)]
        labeled = run_cli("feedback", run, "--principles", "image/overall", "--judge", "endpoint", *flags)
    assert "chose the same position in 24 of 24 pairs" in labeled.err  # always A
    (line,) = (run / "feedback/labels/usage.jsonl").read_text().splitlines()
    assert json.loads(line)["requests"] == 7 + 48  # with the probe
    assert json.loads(line)["cost"] == pytest.approx(48 * 101 / 1e6)
    assert all(b"very-secret" not in path.read_bytes() for path in run.rglob("*") if path.is_file())


def test_ties_are_labels_but_not_preferences(run):
    class Undecided(ScriptedJudge):
        def compare(self, pairs, principle):
            return [PairJudgment(forward=0.0, backward=0.0) for _ in pairs]

    (tally,) = label(run, Undecided(), pairs_per_prompt=1)
    assert tally.ties == 6 and FeedbackStore(run).read_preferences("color") == []
    with pytest.raises(DataError, match="fewer than two prompts have a pair that is not a tie"):
        train_preference_models(run, model="shapes")


class BiasedJudge(ScriptedJudge):
    """As `ScriptedJudge`, with a liking for what is shown first."""

    def __init__(self, bias: float) -> None:
        super().__init__()
        self.bias = bias

    def _prefer(self, pairs, principle):
        return [log_odds + self.bias for log_odds in super()._prefer(pairs, principle)]


def test_position_biased_answer_is_tie(run):
    # Seeds are 0 to 3, so of the 6 pairs of a prompt 3 differ by 1, 2 by 2 and 1 by 3.
    (tally,) = label(run, BiasedJudge(1.5), pairs_per_prompt=6)
    assert (tally.decided, tally.ties, tally.consistency) == (18, 18, 0.5)
    assert {p.winner.seed - p.loser.seed for p in FeedbackStore(run).read_preferences("color")} == {2, 3}


def test_position_biased_judge_is_stopped_early(run):
    first, again = BiasedJudge(9.0), BiasedJudge(9.0)
    for judge in (first, again):
        with pytest.raises(ScoringError, match="position bias .*color.* the same position in 32 of 32 pairs"):
            label(run, judge, pairs_per_prompt=6)
    assert (len(first.asked), len(again.asked)) == (64, 0)
    assert len(FeedbackStore(run).read_labels("color")) == 32 and FeedbackStore(run).read_preferences("color") == []


def test_resume_counts_first_pairs_once(run):
    label(run, BiasedJudge(0.0), pairs_per_prompt=1)
    with pytest.raises(ScoringError, match="the same position in 26 of 32 pairs"):
        label(run, BiasedJudge(9.0), pairs_per_prompt=6)


def test_progress_shows_principle_and_time_per_pair(run):
    judge, lines = ScriptedJudge(), []
    judge.pairs_per_call = 5
    label(run, judge, pairs_per_prompt=2, on_progress=lines.append)
    assert lines[0] == "color: 0 of 12 pairs" and len(lines) == 3
    assert re.fullmatch(r"color: 10 of 12 pairs, \d+\.\d s per pair", lines[2])


def test_text_principle_is_rejected_for_images(run):
    judge = ScriptedJudge()
    with pytest.raises(ConfigError, match="this run generated images, but these principles are for texts: detail"):
        label(run, judge, load_principles(["text/detail"]))
    assert not judge.asked and not (run / "feedback").exists()


@pytest.fixture(scope="module")
def large_run(tmp_path_factory) -> Path:
    """A run of 40 prompts of 6 samples."""
    return write_run(tmp_path_factory.mktemp("world") / "run", make_noisy_samples(40, 6))


@pytest.mark.slow
def test_cli_fits_weights_from_simulated_feedback(large_run):
    names = ["color", "background", "aesthetic", "overall"]
    principles = [f"shapes/{name}" for name in names]
    labeled = run_cli("feedback", large_run, "--principles", *principles, "--judge", "oracle", "--pairs-per-prompt", 8)
    assert labeled.code == 0, labeled.err
    about = json.loads((large_run / "feedback/labels/metadata.json").read_text())
    assert (about["judge"], about["options"], [p["name"] for p in about["principles"]]) == ("oracle", {}, names)

    trained = run_cli("preference", "train", large_run, "--epochs", 20)
    assert trained.code == 0, trained.err
    accuracy = {row.split()[0]: float(row.split()[3].rstrip("%")) for row in trained.out.splitlines()[1:5]}
    assert accuracy["aesthetic"] > 75 and accuracy["overall"] > 55, trained.out

    weighed = run_cli("preference", "weights", large_run)
    assert weighed.code == 0, weighed.err
    assert "all, by weight" in weighed.out and "overall, alone" in weighed.out
    found = yaml.safe_load((large_run / "preference/weights.yaml").read_text())
    assert found["weights"]["aesthetic"]["low"] > 0
    assert found["accuracy"]["mean"] > 0.55
    config = parse_config({"rewards": found["rewards"]}, where="weights.yaml")
    assert [reward.label for reward in config.rewards] == sorted(set(names) - {"overall"})


@pytest.mark.integration
def test_preference_models_work_as_rewards(large_run, tmp_path):
    label(large_run, ScriptedJudge(), name="by-seed")
    train_preference_models(large_run, model="shapes", epochs=1, name="by-seed")
    folder = tmp_path / "images"
    folder.mkdir()
    rows = []
    for i, sample in enumerate(SampleStore(large_run).read_samples(1)[:8]):
        Image.fromarray(sample.image.permute(1, 2, 0).numpy()).save(folder / f"{i}.png")
        rows.append(json.dumps({"file_name": f"{i}.png", "text": sample.prompt.text}))
    (folder / "metadata.jsonl").write_text("\n".join(rows))
    scored = run_cli(
        "score", folder, "--reward", "preference", "--option", f"preference.path={large_run / 'preference/color'}"
    )
    assert scored.code == 0 and "8/8" in scored.out, scored.err


@pytest.mark.integration
def test_invalid_arguments_are_rejected(run, tmp_path):
    feedback = ("feedback", run, "--principles", "shapes", "--judge")
    assert "unknown principles 'shape'; did you mean 'shapes'?" in run_cli_failing(
        *feedback[:3], "shape", "--judge", "oracle"
    )
    assert "unknown judge 'orcale'; did you mean 'oracle'?" in run_cli_failing(*feedback, "orcale")
    assert "has no option 'nois'; did you mean 'noise'?" in run_cli_failing(*feedback, "oracle", "--option", "nois=0.1")
    assert "write NAME=VALUE" in run_cli_failing(*feedback, "oracle", "--option", "noise")
    assert "--pairs-per-prompt: must be 1 or more" in run_cli_failing(*feedback, "oracle", "--pairs-per-prompt", 0)
    assert "is not a run folder" in run_cli_failing("feedback", tmp_path, *feedback[2:], "oracle")
    assert "has no prompt with two samples" in run_cli_failing(*feedback, "oracle", "--rounds", 7)
    assert "has no labels; `raftdiff feedback" in run_cli_failing("preference", "train", run)
    run_cli(*feedback, "oracle", "--option", "noise=0.1")
    assert "has no labels for 'colr'; did you mean 'color'?" in run_cli_failing(
        "preference", "train", run, "--principles", "colr"
    )
    assert "has no preference models" in run_cli_failing("preference", "weights", run)


def test_text_preference_model_requires_llm(tmp_path):
    samples = [
        Sample(id=f"0001-{text}-{k}", prompt=Prompt(text=text), seed=k, text=f"{k}") for text in "ab" for k in range(3)
    ]
    SampleStore(tmp_path).write_samples(1, 0, samples)
    (tmp_path / "config.yaml").write_text(dump_saved_config(RunConfig(model=ModelConfig(path="some/model"))))
    label(tmp_path, ScriptedJudge(), load_principles(["text/detail"]))
    with pytest.raises(ConfigError, match="starts from a language model: choose one with --model"):
        train_preference_models(tmp_path)


@pytest.mark.integration
def test_default_clip_matches_clip_reward(run):
    (run / "config.yaml").write_text(dump_saved_config(RunConfig(model=ModelConfig(path="some/pipeline"))))
    run_cli("feedback", run, "--principles", "shapes/color", "--judge", "oracle")
    assert "ViT-L-14-quickgelu with pretrained 'openai'" in run_cli_failing("preference", "train", run, code=1)


def test_outputs_cannot_escape_run_folder(run, tmp_path):
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    copy = tmp_path / "copy"
    shutil.copytree(run, copy, ignore=shutil.ignore_patterns("feedback", "preference"))
    for folder, write in {
        "feedback": lambda: label(copy, ScriptedJudge()),
        "preference": lambda: train_preference_models(copy, model="shapes"),
    }.items():
        (copy / folder).symlink_to(elsewhere)
        with pytest.raises(StorageError, match=f"{folder} is a symbolic link"):
            write()
        (copy / folder).unlink()
    with pytest.raises(ConfigError, match="name: '../../elsewhere' is not a folder name"):
        label(copy, ScriptedJudge(), name="../../elsewhere")
    assert list(elsewhere.iterdir()) == []


@pytest.mark.parametrize(
    "content", ["[" * 100_000, "[]", "{}", '{"judge": "a", "options": {}, "principles": {"b": {}}}']
)
def test_labels_of_unknown_judge_are_rejected(run, tmp_path, content):
    copy = tmp_path / "copy"
    shutil.copytree(run, copy, ignore=shutil.ignore_patterns("feedback"))
    label(copy, ScriptedJudge())
    (copy / "feedback" / "labels" / "metadata.json").write_text(content)
    for use in (
        lambda: label(copy, ScriptedJudge()),
        lambda: train_preference_models(copy, model="shapes"),
    ):
        with pytest.raises(DataError, match="metadata.json is corrupt.* label again with another `name`"):
            use()


@pytest.mark.integration
def test_weights_that_may_all_be_zero_are_not_written(tmp_path):
    run = write_run(tmp_path / "run", make_noisy_samples(40, 3))
    label(run, ScriptedJudge(), load_principles(["shapes/color", "shapes/overall"]))  # the images do not show the seed
    train_preference_models(run, model="shapes", epochs=1, principles=["color"])
    with pytest.raises(DataError, match=r"label about [\d,]+ more pairs"):
        fit_principle_weights(run)
    assert not (run / "preference" / "weights.yaml").exists()


@pytest.mark.integration
def test_weights_need_no_encoder_unless_the_stored_scores_are_of_another_model(tmp_path):
    run = write_run(tmp_path / "run", make_noisy_samples(40, 6))
    encoder = Path(shutil.copytree(model_path("shapes", "clip"), tmp_path / "clip"))
    label_run(run, "oracle", ["shapes/aesthetic", "shapes/overall"], pairs_per_prompt=8)
    train_preference_models(run, model=str(encoder), epochs=20, principles=["aesthetic"])
    scores = run / "feedback" / "labels" / "scores-aesthetic.json"
    stored = scores.read_bytes()
    scores.unlink()
    computed = fit_principle_weights(run)

    train_preference_models(run, model=str(encoder), epochs=20, principles=["aesthetic"])
    hidden = encoder.rename(tmp_path / "hidden")
    assert fit_principle_weights(run).weights[0].weight == pytest.approx(computed.weights[0].weight)

    hidden.rename(encoder)
    train_preference_models(run, model=str(encoder), epochs=1, principles=["aesthetic"])
    scores.write_bytes(stored)
    assert read_scores(FeedbackStore(run).folder, run / "preference" / "aesthetic") == {}
