"""Votes: tokens, durability, the leaderboard, and a LoRA trained on votes."""

from __future__ import annotations

import math
import os
import select
import signal
from dataclasses import replace
from functools import cache
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest
import yaml
from safetensors.torch import load_file

from raftdiff.app.arena.agreement import compute_agreements, krippendorff_alpha
from raftdiff.app.arena.arena import NUM_BLIND_VOTES, Arena
from raftdiff.app.arena.blind_votes import estimate_missing_votes, is_preferred, tally_votes
from raftdiff.app.arena.leaderboard import ELO_SCALE, compute_information_gain, compute_standings, fit_bradley_terry
from raftdiff.app.arena.votes import CHOICES, MAX_OPEN_PAIRS, InvalidVoteError, PairSide, Vote, VoteStore
from raftdiff.app.models import ImageSettings, LoraFile, ModelManager
from raftdiff.app.tabs.pages import get_display_names
from raftdiff.app.training.votes import check_votes, describe_blind_test
from raftdiff.assembly.build import build
from raftdiff.config.loading import load_config
from raftdiff.config.schema import ModelConfig
from raftdiff.core.errors import DataError, StorageError
from raftdiff.core.types import Prompt
from raftdiff.data.user_data import load_images
from raftdiff.loop.rounds import run_rounds
from support.data import make_data_config
from support.disk import limit_file_size
from support.tiny_app import make_png, save_model, write_lora
from support.tiny_runs import ADAPTER_FILE, make_tiny_pipeline

RED, BLUE = make_png("red"), make_png("blue")


def issue(votes: VoteStore, prompt: str = "a red circle", seed: int = 0):
    left = PairSide(model="base@00", seed=seed, scores={"clip": 1.0}, png=RED)
    return votes.issue(prompt, left, PairSide(model="demo@01", seed=seed, scores={"clip": 2.0}, png=BLUE), {})


def make_vote(
    left: str, right: str, choice: str, left_score: float = 0.0, right_score: float = 0.0, prompt: str = "p"
) -> Vote:
    scores = {"left_scores": {"clip": left_score}, "right_scores": {"clip": right_score}}
    return Vote(prompt=prompt, left=left, right=right, choice=choice, **scores)  # type: ignore[arg-type]


@pytest.fixture
def votes(tmp_path) -> VoteStore:
    return VoteStore(tmp_path / "votes.sqlite", "shapes")


# ------------------------------------------------------------------------------------------------ tokens


def test_vote_token_is_idempotent(votes):
    pair = issue(votes)
    assert votes.record(pair.token, "right") == votes.record(pair.token, "right")
    with pytest.raises(InvalidVoteError, match="already has a vote"):
        votes.record(pair.token, "left")
    [counted] = votes.all()
    assert (counted.choice, counted.left, counted.right) == ("right", "base@00", "demo@01")
    assert counted.left_scores == {"clip": 1.0} and counted.token == pair.token


@pytest.mark.parametrize("token", ["", "a" * 24, "' OR 1=1 --", "../votes.sqlite"])
def test_unknown_token_is_rejected(votes, token):
    issue(votes)
    with pytest.raises(InvalidVoteError, match="is unknown"):
        votes.record(token, "left")
    assert votes.all() == []


def test_raters_share_pairs_and_vote_once(votes):
    first, second = issue(votes), issue(votes, prompt="a blue square")
    assert votes.next_unrated_pair("Ben") is None  # nobody has voted
    votes.record(first.token, "left", "Ada")
    assert votes.next_unrated_pair("Ada") is None and votes.next_unrated_pair("Ben") == first
    votes.record(first.token, "right", "Ben")
    votes.record(second.token, "tie", "Ben")
    assert votes.next_unrated_pair("Cleo") == second  # which has fewer votes
    assert [(v.token, v.rater, v.choice) for v in votes.all()] == [
        (first.token, "Ada", "left"),
        (first.token, "Ben", "right"),
        (second.token, "Ben", "tie"),
    ]


def test_rater_gets_no_pair_that_they_may_have_voted_on_under_another_name(votes):
    anonymous, named = issue(votes), issue(votes)
    votes.record(anonymous.token, "left", browser="phone")
    votes.record(named.token, "left", "Ad", browser="laptop")
    assert votes.next_unrated_pair("Ada", "laptop") is None
    assert votes.find_open_pair(named.token, "Ada", "laptop") is None
    assert votes.next_unrated_pair("Ben", "tablet") == named


def test_votes_of_other_processes_are_read_once(votes):
    votes.record(issue(votes).token, "left")
    [first] = votes.all()
    for project, choice in (("another", "tie"), ("shapes", "right")):
        elsewhere = VoteStore(votes.path, project)
        elsewhere.record(issue(elsewhere).token, choice)
    assert [vote.choice for vote in votes.all()] == ["left", "right"] and votes.all()[0] is first


def test_vote_choice_is_validated(votes):
    pair = issue(votes)
    with pytest.raises(InvalidVoteError, match="left, right, tie, bad"):
        votes.record(pair.token, "both")
    for choice in CHOICES:
        votes.record(issue(votes).token, choice)
    assert [v.choice for v in votes.all()] == list(CHOICES)


def test_stale_unvoted_pairs_are_deleted(votes, monkeypatch):
    monkeypatch.setattr("raftdiff.app.arena.votes.MAX_OPEN_PAIRS", 3)
    assert MAX_OPEN_PAIRS > 3
    voted, *pairs = [issue(votes, seed=seed) for seed in range(2)]
    votes.record(voted.token, "tie")
    pairs += [issue(votes, seed=seed) for seed in range(2, 6)]
    with pytest.raises(InvalidVoteError, match="has expired"):
        votes.record(pairs[0].token, "left")
    for pair in pairs[-3:]:
        votes.record(pair.token, "left")
    assert len(votes.all()) == 4


def test_vote_on_full_disk_fails_and_retry_counts_once(votes):
    pair = issue(votes)
    with limit_file_size(0), pytest.raises(StorageError, match=r"votes.sqlite: cannot store votes there .*make room"):
        votes.record(pair.token, "left")
    votes.record(pair.token, "right")
    assert [vote.choice for vote in votes.all()] == ["right"]


def test_corrupt_database_is_reported(tmp_path):
    (tmp_path / "votes.sqlite").write_text("this is not a database, " * 100)
    with pytest.raises(StorageError, match="votes.sqlite: cannot store votes there"):
        VoteStore(tmp_path / "votes.sqlite", "shapes")


# ------------------------------------------------------------------------------------------------ durability


def vote_until_killed(path: Path, acknowledged: int) -> None:
    """Vote until the process is killed. Write each token to the pipe once its vote is acknowledged."""
    votes = VoteStore(path, "shapes")
    while True:
        pair = issue(votes, seed=os.getpid())
        votes.record(pair.token, "left")
        os.write(acknowledged, f"{pair.token}\n".encode())


@pytest.mark.integration
def test_acknowledged_votes_survive_kill(tmp_path):
    path = tmp_path / "votes.sqlite"
    VoteStore(path, "shapes")
    reading, writing = os.pipe()
    children: list[int] = []

    def begin() -> None:
        if (pid := os.fork()) == 0:
            try:
                vote_until_killed(path, writing)
            finally:
                os._exit(1)
        children.append(pid)

    written = b""
    try:
        for _ in range(8):
            begin()
        for killed in range(12):  # each after eight more votes, in the middle of whatever it is doing
            wanted = written.count(b"\n") + 8
            while written.count(b"\n") < wanted:
                assert select.select([reading], [], [], 30)[0], "no process has voted for 30 seconds"
                written += os.read(reading, 65536)
            os.kill(children[killed], signal.SIGKILL)
            begin()
    finally:
        for pid in children:
            os.kill(pid, signal.SIGKILL)
        for pid in children:
            os.waitpid(pid, 0)
        os.close(writing)
    while more := os.read(reading, 65536):
        written += more
    os.close(reading)
    acknowledged = written.decode().split()
    votes = VoteStore(path, "shapes")
    assert len(acknowledged) >= 96 and len(set(acknowledged)) == len(acknowledged)
    assert set(acknowledged) <= {vote.token for vote in votes.all()}
    # Each process that was killed between storing a vote and writing its token adds one vote at most.
    assert len(votes.all()) <= len(acknowledged) + len(children)


# ------------------------------------------------------------------------------------------------ leaderboard


def test_strengths_are_log_odds():
    strength, covariance = fit_bradley_terry(np.array([[0.0, 3000.0], [1000.0, 0.0]]), reference=1)
    assert strength[1] == covariance[1, 1] == 0
    assert strength[0] == pytest.approx(math.log(3), abs=1e-3)  # the prior moves it by log(3) / 9 / 750
    assert covariance[0, 0] == pytest.approx(1 / (4000 * 0.75 * 0.25), rel=1e-3)


def test_strengths_are_additive():
    wins = np.zeros((3, 3))
    wins[0, 1], wins[1, 0], wins[1, 2], wins[2, 1] = 3000, 1000, 2000, 1000
    strength, _ = fit_bradley_terry(wins, reference=2)
    assert strength == pytest.approx([math.log(6), math.log(2), 0], abs=5e-3)


def test_ties_count_as_half_wins():
    votes = [make_vote("a", "b", "tie"), make_vote("b", "a", "bad")] * 10 + [make_vote("a", "b", "left")] * 10
    by_name = {s.model: s for s in compute_standings(votes, "b")}
    # 20 wins of 30, with a prior of variance 9: s/9 + 30 sigmoid(s) - 20 = 0
    fraction = 1 / (1 + math.exp(-by_name["a"].points / ELO_SCALE))
    assert by_name["a"].points / ELO_SCALE / 9 + 30 * fraction - 20 == pytest.approx(0, abs=1e-6)
    assert (by_name["a"].wins, by_name["a"].losses, by_name["a"].ties, by_name["a"].votes) == (10, 0, 20, 30)
    assert (by_name["b"].points, by_name["b"].low, by_name["b"].high, by_name["b"].losses) == (0, 0, 0, 10)


def test_undefeated_model_has_finite_strength_and_wide_interval():
    [first, second] = compute_standings([make_vote("a", "b", "left")] * 3, "b")
    assert first.model == "a" and second.model == "b"
    assert 0 < first.points < 1000 and first.low < 0 < first.high
    assert compute_standings([]) == []


def test_strength_interval_is_clustered_by_prompt():
    """Model a wins on 32 of 48 prompts, whoever votes: strength log 2, with std 1 / sqrt(48 2/3 1/3) = .306."""

    def interval(repeats: int) -> tuple[float, float]:
        choices = [("left" if prompt % 3 else "right", str(prompt)) for prompt in range(48)] * repeats
        [a] = [
            s for s in compute_standings([make_vote("a", "b", c, prompt=p) for c, p in choices], "b") if s.model == "a"
        ]
        return a.low / ELO_SCALE, a.high / ELO_SCALE

    expected = math.log(2) - 1.96 * 0.306, math.log(2) + 1.96 * 0.306
    assert interval(1) == pytest.approx(expected, abs=0.08) and interval(20) == pytest.approx(expected, abs=0.08)


def test_undefeated_model_interval_is_clustered_by_prompt():
    few, many = (compute_standings([make_vote("a", "b", "left")] * count, "b")[0] for count in (1, 50))
    assert many.high - many.points == pytest.approx(few.high - few.points)


def test_agreement_ignores_ties():
    votes = [
        make_vote("a", "b", "left", 2, 1),
        make_vote("a", "b", "right", 2, 1),
        make_vote("b", "a", "right", 1, 2),
        make_vote("a", "b", "tie", 2, 1),
        make_vote("a", "b", "left", 1, 1),
    ]
    [agreement] = compute_agreements(votes)
    assert (agreement.reward, agreement.agreed, agreement.votes) == ("clip", 2, 3)
    # All votes are on one prompt, so they count as one: Wilson's interval for two thirds of a vote.
    assert agreement.low == pytest.approx(0.0942, abs=1e-3) and agreement.high == pytest.approx(0.9742, abs=1e-3)
    assert compute_agreements([make_vote("a", "b", "bad", 1, 2)]) == []
    [as_penalty] = compute_agreements(votes, [agreement.reward])
    assert as_penalty.agreed == agreement.votes - agreement.agreed


def test_krippendorff_alpha_matches_published_example():
    """Example C of "Computing Krippendorff's Alpha-Reliability" (2011): 4 observers, 12 units, missing values."""
    observers = ("123321412...", "1233224125.3", ".3332342251.", "12332441251.")
    units = [[float(row[i]) for row in observers if row[i] != "."] for i in range(12)]
    assert krippendorff_alpha(units) == pytest.approx(0.849, abs=5e-4)
    assert krippendorff_alpha([[1, 1], [1, 1]]) is None and krippendorff_alpha([[1], [0]]) is None


def test_next_pair_is_most_informative():
    votes = [make_vote("base", "old", "left")] * 20 + [make_vote("base", "old", "right")] * 20
    gain_MM = compute_information_gain(votes, ["base", "old", "new"])
    # New has strength 0 with the variance of the prior, 9; old is known.
    assert gain_MM[0, 2] == pytest.approx(math.log(1 + 0.25 * 9) / 2)
    assert gain_MM[1, 2] > gain_MM[0, 2] > 10 * gain_MM[0, 1] and np.allclose(gain_MM, gain_MM.T)


def test_strength_ignores_same_model_votes():
    votes = [make_vote("base", "base", "left", 2, 1)] * 9 + [make_vote("base", "lora", "right", 1, 2)]
    assert [(s.model, s.votes) for s in compute_standings(votes, "base")] == [("lora", 1), ("base", 1)]
    assert compute_agreements(votes)[0].votes == 10
    assert compute_standings(votes[:9]) == [] and not np.isnan(compute_information_gain(votes, ["base", "lora"])).any()


def test_model_names_are_short_unless_ambiguous():
    assert get_display_names(["base@1", "demo@2", "demo@3"]) == {
        "base@1": "base",
        "demo@2": "demo@2",
        "demo@3": "demo@3",
    }


# ------------------------------------------------------------------------------------------------ blind test


@pytest.mark.parametrize(
    ("wins", "losses", "num_prompts", "num_pairs", "outcome"),
    [
        (18, 0, 6, 18, "better"),
        (0, 18, 6, 18, "worse"),
        (17, 3, 20, 20, "better"),
        (16, 4, 20, 20, "open"),  # significant only for a voter who would not have continued
        (18, 0, 5, 18, "open"),
        (18, 0, 6, 6, "open"),  # three raters
        (0, 0, 1, 1, "open"),
        (3000, 0, 6, 3000, "better"),
    ],
)
def test_blind_test_needs_enough_pairs_and_prompts(wins, losses, num_prompts, num_pairs, outcome):
    votes = [
        replace(make_vote("base", "lora", choice, prompt=str(index % num_prompts)), token=str(index % num_pairs))
        for index, choice in enumerate(["right"] * wins + ["left"] * losses + ["tie"])
    ]
    tally = tally_votes(votes, "lora")
    assert (tally.wins, tally.losses, tally.outcome) == (wins, losses, outcome)


@pytest.mark.parametrize("model", ["lora", "base"])
@pytest.mark.parametrize(("wins", "num_prompts", "missing"), [(16, 20, 5), (14, 20, 40), (11, 20, None), (19, 5, None)])
def test_missing_votes_are_those_that_decide_at_the_same_rate(model, wins, num_prompts, missing):
    def tally(count: int):
        num_wins = round(count * wins / 20)
        choices = ["right"] * num_wins + ["left"] * (count - num_wins)
        votes = [make_vote("base", "lora", choice, prompt=str(i % num_prompts)) for i, choice in enumerate(choices)]
        return tally_votes([replace(vote, token=str(index)) for index, vote in enumerate(votes)], model)

    assert estimate_missing_votes(tally(20), num_prompts) == missing
    assert (tally(20 + (missing or 200)).outcome == "open") == (missing is None)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("win_rates", "expected"),
    [
        ((0.5, 0.5), {20: 0.001, 50: 0.004, 100: 0.006, 500: 0.01}),
        ((0.0, 1.0), {20: 0.004, 50: 0.018, 100: 0.031, 500: 0.052}),
        ((0.7, 0.7), {20: 0.10, 50: 0.50, 100: 0.86}),
        ((0.8, 0.8), {20: 0.41, 50: 0.94, 100: 1.0}),
    ],
)
def test_blind_test_error_and_power(win_rates, expected):
    """The table in docs/sdxl-votes.md. Each of V voters has a win rate from a range for each of P prompts."""
    rng = np.random.default_rng(0)
    rate_VP = rng.uniform(*win_rates, size=(4000, 12))
    lead_VP = np.zeros(rate_VP.shape, dtype=int)
    decided_V = np.zeros(len(rate_VP), dtype=bool)
    decide = np.vectorize(cache(is_preferred))
    found = {}
    for count in range(1, max(expected) + 1):
        prompt = count % rate_VP.shape[1]
        lead_VP[:, prompt] += 2 * rng.binomial(1, rate_VP[:, prompt]) - 1
        wins_V = (count + lead_VP.sum(1)) // 2
        if count >= NUM_BLIND_VOTES:
            decided_V |= decide(wins_V, count - wins_V, (lead_VP > 0).sum(1), (lead_VP < 0).sum(1))
        if count in expected:
            found[count] = decided_V.mean()
    assert found == pytest.approx(expected, abs=0.005)


# ------------------------------------------------------------------------------------------------ from votes to a LoRA


def test_export_has_pick_a_pic_columns(votes, tmp_path):
    for choice in CHOICES:
        votes.record(issue(votes, prompt=choice).token, choice)
    issue(votes)  # without a vote
    (tmp_path / "preferences.parquet").write_bytes(votes.export())
    rows = {row["caption"]: row for row in pq.read_table(tmp_path / "preferences.parquet").to_pylist()}
    assert {name: row["label_0"] for name, row in rows.items()} == {"left": 1, "right": 0, "tie": 0.5, "bad": 0.5}
    assert rows["left"]["jpg_0"] == RED and rows["left"]["jpg_1"] == BLUE and rows["left"]["model_1"] == "demo@01"
    read = {
        prompt.text: (a.pixels, b.pixels)
        for prompt, a, b in load_images(
            make_data_config(tmp_path / "preferences.parquet"), pairs=True, sizes=[(16, 16)]
        )
    }
    assert read.keys() == {"left", "right"}
    assert read["left"][0][0].float().mean() == 255 and read["right"][0][2].float().mean() == 255


def test_export_without_winner_is_rejected(votes):
    votes.record(issue(votes).token, "tie")
    with pytest.raises(DataError, match="no vote has a winner"):
        votes.export()


def test_votes_are_separated_by_project(votes, tmp_path):
    other = VoteStore(tmp_path / "votes.sqlite", "sdxl")
    other.record(issue(other).token, "left", "Ada")
    assert votes.all() == []
    assert votes.next_unrated_pair("Ben") is None
    assert len(other.all()) == 1


def test_undo_reopens_the_pair_for_its_rater_in_all_processes(votes):
    pair = issue(votes)
    for rater in ("Ada", "Ben"):
        votes.record(pair.token, "left", rater, browser=rater)
    assert len(votes.all()) == 2
    elsewhere = VoteStore(votes.path, votes.project)
    elsewhere.delete(elsewhere.find_last_vote("Ben"))
    assert votes.find_open_pair(pair.token, "Ada") is None
    assert votes.find_open_pair(pair.token, "Ben") == pair
    elsewhere.record(pair.token, "right", "Ben")
    assert [vote.choice for vote in votes.all()] == ["left", "right"]


def test_one_sided_votes_are_rejected():
    left, right = make_vote("base", "base", "left"), make_vote("base", "base", "right")
    check_votes([left, right] * 25)
    with pytest.raises(DataError, match="^50 of 51 votes are for the left image, but sides are random: [^\n]*$"):
        check_votes([left] * 50 + [right])


@pytest.mark.integration
def test_single_model_is_paired_with_itself(tmp_path, votes):
    prompts = [Prompt(text=f"picture {i}") for i in range(10)]
    models = ModelManager(ModelConfig(path="tiny"), [], pipeline=make_tiny_pipeline())
    arena = Arena(models, votes, prompts, ImageSettings(steps=1, guidance=1.0))
    for _ in range(3):
        pair = arena.generate_pair()
        assert pair.left.model == pair.right.model and pair.left.seed != pair.right.seed
    assert not models._cache  # its seeds never come again, and would push out the images of comparisons
    write_lora(tmp_path / "lora", seed=0)
    models.add_lora(LoraFile(name="votes", path=tmp_path / "lora"))
    arena = Arena(models, votes, prompts, ImageSettings(steps=1, guidance=1.0), current_model="votes")
    for index in range(20):
        assert f"vote on {20 - index} more" in describe_blind_test(arena)
        pair = arena.generate_pair()
        votes.record(pair.token, "left" if pair.left.model.startswith("votes") else "right")
    assert "won 20 and lost 0" in describe_blind_test(arena)
    kinds = {True: 0, False: 0}
    while min(kinds.values()) < 3:
        pair = arena.generate_pair()
        names = [side.model.partition("@")[0] for side in (pair.left, pair.right)]
        compared = names[0] != names[1]
        kinds[compared] += 1
        assert sorted(names) == ["base", "votes"] if compared else names == ["votes", "votes"]
        assert compared == (pair.left.seed == pair.right.seed)


def take_blind_test(tmp_path, votes, num_prompts: int, num_losses: int) -> Arena:
    """Vote on 20 pairs, of which the LoRA loses the first ones."""
    prompts = [Prompt(text=f"picture {i}") for i in range(num_prompts)]
    models = ModelManager(ModelConfig(path="tiny"), [], pipeline=make_tiny_pipeline())
    write_lora(tmp_path / "lora", seed=0)
    models.add_lora(LoraFile(name="votes", path=tmp_path / "lora"))
    arena = Arena(models, votes, prompts, ImageSettings(steps=1, guidance=1.0), current_model="votes")
    for index in range(20):
        pair = arena.generate_pair()
        winner = "base" if index < num_losses else "votes"
        votes.record(pair.token, "left" if pair.left.model.startswith(winner) else "right", "Ada")
    return arena


@pytest.mark.integration
@pytest.mark.parametrize(
    ("num_prompts", "num_losses", "conclusion"),
    [
        (1, 3, "you prefer the LoRA"),
        (2, 1, "vote on at least 6"),
        (10, 1, "you prefer the LoRA"),
        (44, 3, "you prefer the LoRA"),  # 7 are held out
        (44, 10, "even 200 more votes"),
    ],
)
def test_blind_votes_use_enough_prompts_or_ask_for_more(tmp_path, votes, num_prompts, num_losses, conclusion):
    arena = take_blind_test(tmp_path, votes, num_prompts, num_losses)
    assert conclusion in describe_blind_test(arena)
    voted = {vote.prompt for vote in votes.all()}
    assert len(voted) == min(num_prompts, 20)
    assert voted >= set(arena.held_out_prompts)


@pytest.mark.integration
def test_nearly_decided_blind_test_continues_and_counts_the_missing_votes(tmp_path, votes):
    arena = take_blind_test(tmp_path, votes, num_prompts=44, num_losses=4)
    assert "about 5 more votes" in describe_blind_test(arena)
    pairs = [arena.generate_pair() for _ in range(8)]
    assert all(pair.left.model != pair.right.model for pair in pairs)


@pytest.mark.integration
def test_named_rater_gets_shared_pairs_only_after_the_blind_test(tmp_path, votes, monkeypatch):
    monkeypatch.setattr("raftdiff.app.arena.arena.SHARED_PAIR_PROBABILITY", 1.0)
    arena = take_blind_test(tmp_path, votes, num_prompts=20, num_losses=0)
    assert arena.next_pair("Ben") is not None
    votes.delete(votes.all()[-1])
    assert arena.next_pair("Ben") is None


@pytest.mark.integration
def test_votes_train_lora(votes, tmp_path):
    for i in range(4):
        votes.record(issue(votes, prompt=f"a red circle, {i}").token, "right" if i else "tie")
    (tmp_path / "preferences.parquet").write_bytes(votes.export())
    config = {
        "name": "from-votes",
        "output": str(tmp_path / "runs"),
        "rounds": 1,
        "model": {"path": str(save_model(tmp_path / "model"))},
        "adapter": {"rank": 2},
        "algorithm": {"name": "dpo", "options": {"source": "offline"}},
        "data": {"path": str(tmp_path / "preferences.parquet")},
        "prompts": {"source": ["a red circle", "a blue square"]},
        "rewards": [{"name": "jpeg"}],
        "sampling": {"samples_per_prompt": 2, "num_inference_steps": 2, "guidance_scale": 1.0},
        "training": {"steps": 2, "batch_size": 2},
        "evaluation": {"seeds_per_prompt": 1},
        "tracker": "none",
    }
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(config), encoding="utf-8")
    result = run_rounds(build(load_config(tmp_path / "run.yaml")))  # as `raftdiff train run.yaml` does
    assert result.lora_path == tmp_path / "runs" / "from-votes" / "lora"
    weights = load_file(result.lora_path / ADAPTER_FILE)
    assert any(name.endswith("lora_B.weight") and tensor.any() for name, tensor in weights.items())
