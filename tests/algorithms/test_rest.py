"""ReST grows once and improves several times on what it grew, above rising thresholds."""

from __future__ import annotations

import logging
import math
import os
import signal
from collections import Counter
from collections.abc import Sequence

import pytest
import torch

from raftdiff.algorithms.raft import Raft
from raftdiff.algorithms.rest import Rest
from raftdiff.assembly.checks import check_policy_supported
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.policy import TextPolicy
from raftdiff.core.types import (
    Batch,
    Evaluation,
    Example,
    Group,
    Interval,
    Phase,
    Prompt,
    RoundReport,
    Sample,
    ScoredSample,
    TrainingNoise,
)
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.pipelines.language.policy import LanguagePolicy
from raftdiff.runtime.processes.interrupts import Interrupted
from raftdiff.storage.metrics import read_metrics
from raftdiff.storage.samples import SampleStore
from support.algorithms import IMITATION_OPTIONS, make_raft, make_rest
from support.tiny_runs import (
    PointPolicy,
    RecordingDisplay,
    make_pipeline_run,
    make_three_weights_run,
    make_tiny_config,
    read_exported_adapter,
    redness,
    run_forked,
)


def make_group(text: str, *rewards: float | None) -> Group:
    """The samples of the prompt `text`; the k-th has the id `text-k`."""
    prompt = Prompt(text=text)
    return Group(
        prompt=prompt,
        samples=tuple(
            ScoredSample(sample=Sample(id=f"{text}-{k}", prompt=prompt, seed=k), scores={}, reward=reward)
            for k, reward in enumerate(rewards)
        ),
    )


def select(rest: Rest | Raft, groups: Sequence[Group], *, improve: int = 0) -> list[Example]:
    return rest.select(groups, round=1 + improve, seed=0, phase=Phase(sampled_round=1, improve=improve))


def select_weights(rest: Rest, groups: Sequence[Group], *, improve: int = 0) -> dict[str, float]:
    return {example.sample.id: example.weight for example in select(rest, groups, improve=improve)}


# ------------------------------------------------------------------------------------------------------------ phases


def make_report(round: int, phase: Phase, reward: float | None) -> RoundReport:
    """What a round reported, with the trained reward on the held-out prompts, or without an evaluation."""
    metrics = {} if reward is None else {"reward": Interval(mean=reward, low=0.0, high=0.0, count=4)}
    evaluation = Evaluation(guidance_scale=1.0, metrics=metrics, gains={}, per_sample={}, failed=0)
    counts = dict.fromkeys(("requested", "scored", "failed", "skipped", "selected"), 0)
    evaluations = () if reward is None else (evaluation,)
    return RoundReport(round=round, phase=phase, rewards={}, training={}, evaluations=evaluations, **counts)


def list_phases(rest: Rest, rewards: Sequence[float | None]) -> list[tuple[int, int, float]]:
    """(sampled_round, improve, learning rate) of rounds that follow on rounds with these rewards, the base first."""
    reports: list[RoundReport] = []
    for round, reward in enumerate(rewards):
        phase = rest.phase(round, reports) if round else Phase(sampled_round=0)
        reports.append(make_report(round, phase, reward))
    return [(r.phase.sampled_round, r.phase.improve, r.phase.lr_scale) for r in reports[1:]]


def test_improve_steps_follow_thresholds_with_decaying_learning_rate():
    rest = make_rest(thresholds=[0.5, 0.7, 0.9], learning_rate_decay=0.5)
    first = [(1, 0, 1.0), (1, 1, 0.5), (1, 2, 0.25)]
    assert list_phases(rest, [0, 1, 2, 3, 4, 5]) == [*first, (4, 0, 1.0), (4, 1, 0.5)]


def test_gate_regrows_without_held_out_gain():
    rewards = [0.0, 1.0, 1.0, 2.0, 1.5, 1.6, 1.7]  # round 2 did not, nor did round 4
    sampled_round = [(1, 0), (1, 1), (3, 0), (3, 1), (5, 0), (5, 1)]
    assert [phase[:2] for phase in list_phases(make_rest(), rewards)] == sampled_round
    straight = [(1, 0), (1, 1), (1, 2), (1, 3), (5, 0), (5, 1)]
    assert [phase[:2] for phase in list_phases(make_rest(gate=False), rewards)] == straight


def test_gate_stays_open_without_evaluation():
    assert [phase[:2] for phase in list_phases(make_rest(), [3.0, None, 2.0, None, 0.0])] == [
        (1, 0),
        (1, 1),
        (1, 2),
        (1, 3),
    ]


# --------------------------------------------------------------------------------------------------------- selection


GROUPS = [make_group("hard", 0.0, 1.0, 2.0, 3.0), make_group("easy", 7.0, 8.0, 9.0, 10.0)]


def test_filters_use_threshold_of_improve_step():
    globally = make_rest(rule="global", thresholds=[0.0, 0.7, 0.95])
    assert len(select(globally, GROUPS)) == 8
    assert select_weights(globally, GROUPS, improve=1) == {"easy-3": 1.0, "easy-2": 1.0, "easy-1": 1.0}
    assert select_weights(globally, GROUPS, improve=2) == {"easy-3": 1.0}
    of_prompts = dict.fromkeys(["hard-3", "hard-2", "easy-3", "easy-2"], 1.0)
    assert select_weights(make_rest(rule="percentile", thresholds=[0.5]), GROUPS) == of_prompts
    assert select_weights(make_rest(rule="interpolation", thresholds=[0.0, 0.5]), GROUPS) == of_prompts
    best = select_weights(make_rest(rule="interpolation", thresholds=[0.0, 0.5]), GROUPS, improve=1)
    assert best == {"hard-3": 1.0, "easy-3": 1.0}  # 1.5 + .5 * 1.5 = 2.25 is above 2


def test_only_global_threshold_drops_prompts():
    """Claim S6, at each of the default thresholds."""
    for improve in range(4):
        for rule in ("percentile", "interpolation"):
            assert {e.sample.prompt.text for e in select(make_rest(rule=rule), GROUPS, improve=improve)} == {
                "hard",
                "easy",
            }
        lost = select(make_rest(rule="global"), GROUPS, improve=improve)
        assert {example.sample.prompt.text for example in lost} == {"easy"}


@pytest.mark.parametrize("keep", [1, 2, 3])
def test_single_improve_selection_matches_raft(keep):
    generator = torch.Generator().manual_seed(0)
    groups = [make_group(f"p{i}", *torch.randn(8, generator=generator).tolist()) for i in range(20)]
    rest = make_rest(rule="percentile", thresholds=[1 - keep / 8])
    assert select(rest, groups) == select(make_raft(keep=keep), groups)


def test_threshold_above_all_rewards_reports_empty_round(caplog):
    with caplog.at_level(logging.WARNING):
        assert select(make_rest(rule="global"), [make_group("a", 2.0, 2.0), make_group("b", None)], improve=1) == []
    assert caplog.messages == ["round 2: global > 0.8 keeps none of the 2 scored samples"]
    assert select(make_rest(), []) == select(make_rest(loss_type="vmpo"), [make_group("a", None)]) == []


# ----------------------------------------------------------------------------------------------------------- weights


def test_vmpo_weights_top_half_by_advantage():
    # Advantages: a 1 and -1, b 3 and -3. The better half is a-1 (reward 2) and b-1 (reward 1).
    groups = [make_group("a", 0.0, 2.0), make_group("b", -5.0, 1.0)]
    found = select_weights(make_rest(rule="global", thresholds=[0.0], loss_type="vmpo", epsilon=0.1), groups)
    assert found.keys() == {"a-1", "b-1"}
    fraction = found["b-1"] / 2
    assert fraction > 0.5 and found["a-1"] / 2 == pytest.approx(1 - fraction)
    nats = fraction * math.log(2 * fraction) + (1 - fraction) * math.log(2 * (1 - fraction))
    assert nats == pytest.approx(0.1, rel=1e-3)


def test_offline_losses_filter_first_and_use_group_baseline():
    # Above .5 of each prompt are a-1, a-2 and b-1, b-2; their advantages over the means 3 and 1 are 1, 3 and 2, 4.
    groups = [make_group("a", 0.0, 4.0, 6.0, 2.0), make_group("b", -3.0, 3.0, 5.0, -1.0)]
    found = select_weights(make_rest(thresholds=[0.5], loss_type="vmpo"), groups)
    assert found.keys() == {"a-2", "b-2"} and found["b-2"] > found["a-2"] > 0


def test_bvmpo_adds_decaying_lambda_to_weights():
    groups = [make_group("a", 0.0, 2.0), make_group("b", -5.0, 1.0)]
    thresholds = [0.0, 1e-3, 2e-3]
    vmpo = select_weights(make_rest(rule="global", thresholds=[0.0], loss_type="vmpo"), groups)
    rest = make_rest(rule="global", thresholds=thresholds, loss_type="bvmpo")
    assert select_weights(rest, groups) == {"a-1": vmpo["a-1"] + 1, "a-0": 1.0, "b-1": vmpo["b-1"] + 1, "b-0": 1.0}
    assert select_weights(rest, groups, improve=1)["a-0"] == pytest.approx(10**-2.5)
    assert select_weights(rest, groups, improve=2)["a-0"] == pytest.approx(1e-5)


def test_gold_weights_by_globally_scaled_reward():
    rest = make_rest(rule="global", thresholds=[0.0], loss_type="gold")
    found = select_weights(rest, GROUPS)
    assert found == {f"hard-{k}": k / 10 for k in (1, 2, 3)} | {f"easy-{k}": (7 + k) / 10 for k in range(4)}


def test_gold_requires_token_policy():
    assert make_rest(loss_type="gold").supported_policies == (TextPolicy,) and make_rest().supported_policies == ()
    check_policy_supported(make_rest(loss_type="gold"), "rest", LanguagePolicy)
    with pytest.raises(ConfigError, match="algorithm rest .* TextPolicy, not DiffusionPolicy"):
        check_policy_supported(make_rest(loss_type="gold"), "rest", DiffusionPolicy)


def test_oac_weights_by_clipped_normalized_advantage():
    # Advantages 1, -1, 7, -7: their deviation is 5.
    groups = [make_group("a", 3.0, 1.0), make_group("b", 10.0, -4.0)]
    rest = make_rest(rule="global", thresholds=[0.0], loss_type="oac", advantage_clip=1.2)
    assert select_weights(rest, groups) == pytest.approx({"a-0": 0.2, "a-1": -0.2, "b-0": 1.2, "b-1": -1.2})
    assert select(rest, [make_group("a", 3.0, 3.0)]) == []  # no advantage, nothing to learn


def test_negative_weight_reverses_gradient():
    prompt = Prompt(text="a")
    samples = [Sample(id=str(k), prompt=prompt, seed=k, latents=torch.full((1,), k + 2.0)) for k in range(2)]
    noise = TrainingNoise(eps=torch.zeros(2, 1), quantile_B=torch.zeros(2), dropped_B=torch.zeros(2, dtype=torch.bool))
    policy = PointPolicy()
    examples = [Example(sample=sample) for sample in samples]
    batch = Batch(examples=examples, weight_B=torch.tensor([0.5, -1.0]), noise=noise, updates=0)
    loss_B, metrics = make_rest(loss_type="oac").loss(policy, batch)  # type: ignore[arg-type]
    assert loss_B.tolist() == [0.5, -4.0] and metrics["error"].tolist() == [1.0, 4.0]
    loss_B.sum().backward()
    assert policy.mean.grad is not None and policy.mean.grad.item() == 3.0  # .5 * -2 + 1 * 4: down, away from 3


# -------------------------------------------------------------------------------------------------------------- runs


def make_rest_config(output, **settings) -> RunConfig:
    """Two Grows of two Improve steps each; the gate is open, so that the phases do not depend on the reward."""
    options = {"thresholds": [0.5, 0.9], "gate": False} | settings.pop("options", {})
    return make_tiny_config(output, **{"rounds": 4, "algorithm": {"name": "rest", "options": options}} | settings)


def run_to_end(config, *, resume: bool = False, **parts):
    return run_rounds(make_three_weights_run(config, **parts), resume=resume)


@pytest.mark.integration
def test_grow_step_samples_and_scores_once(tmp_path):
    judged: Counter[str] = Counter()

    def counted(images, prompts):
        judged.update(prompts)
        return redness(images, prompts)

    config = make_rest_config(tmp_path, evaluation={"every": 4})
    reports = run_to_end(config, reward=counted).reports
    assert [(r.phase.sampled_round, r.phase.improve) for r in reports[1:]] == [(1, 0), (1, 1), (3, 0), (3, 1)]
    passes = [{cost.stage: cost.passes for cost in r.costs}["sample"] for r in reports[1:]]
    assert passes == [8, 0, 8, 0]
    assert SampleStore(config.folder).rounds() == [1, 3]
    assert judged.total() == 1 + 4 + 2 * 8 + 4  # the trial step, the base, two Grows and the last evaluation
    assert [r.training["learning_rate"] for r in reports[1:]] == pytest.approx([0.1, 0.05, 0.1, 0.05])
    selected = [SampleStore(config.folder).read_selection(round) for round in (1, 2)]
    assert {e.sample.id for e in selected[1]} <= {e.sample.id for e in selected[0]}  # the threshold rises
    assert all(e.sample.id.startswith("0001-") for e in selected[1])


@pytest.fixture(scope="module")
def reference_adapter(tmp_path_factory) -> bytes:
    """The adapter of a run that nothing happened to."""
    return read_exported_adapter(run_to_end(make_rest_config(tmp_path_factory.mktemp("whole"))).folder)


@pytest.mark.integration
@pytest.mark.parametrize("stage", ["sample", "score", "train", "evaluate"])
def test_resume_in_later_improve_step_is_exact(tmp_path, reference_adapter, stage):
    config = make_rest_config(tmp_path)
    stages: list[tuple[int, str]] = []

    def stop(round: int, name: str) -> None:
        stages.append((round, name))
        if name == stage and [n for _, n in stages].count(stage) == (3 if stage == "evaluate" else 2):
            os.kill(os.getpid(), signal.SIGTERM)

    with pytest.raises(Interrupted):
        run_to_end(config, display=RecordingDisplay(stop))
    assert len(read_metrics(config.folder / "metrics.jsonl")) == 2  # the base and the first Improve
    result = run_to_end(config, resume=True)
    assert read_exported_adapter(result.folder) == reference_adapter
    assert {cost.stage: cost.passes for cost in result.reports[2].costs}["sample"] == 0


@pytest.mark.integration
def test_pipeline_resume_inside_improve_step_is_exact(tmp_path):
    settings = {"rounds": 2, "training": {"save_every_steps": 2, "learning_rate": 1e-2}}
    straight = run_rounds(make_pipeline_run(make_rest_config(tmp_path / "straight", **settings)))
    config = make_rest_config(tmp_path / "killed", **settings)

    def kill_when_there() -> None:
        if (config.folder / "checkpoints" / "round-0001-step-00002").exists():
            os.kill(os.getpid(), signal.SIGKILL)

    killed = run_forked(lambda: run_rounds(make_pipeline_run(config)), on_write=kill_when_there, of=config.folder)
    assert killed == -signal.SIGKILL
    resumed = run_rounds(make_pipeline_run(config), resume=True)
    assert read_exported_adapter(resumed.folder) == read_exported_adapter(straight.folder)
    assert [r.phase for r in resumed.reports] == [r.phase for r in straight.reports]
    assert [r.training for r in resumed.reports] == [r.training for r in straight.reports]


@pytest.mark.integration
def test_single_improve_run_matches_raft(tmp_path):
    raft = run_to_end(make_tiny_config(tmp_path / "raft"))
    options = {"rule": "percentile", "thresholds": [0.5]}  # of K = 2
    rest = run_to_end(make_tiny_config(tmp_path / "rest", algorithm={"name": "rest", "options": options}))
    assert read_exported_adapter(rest.folder) == read_exported_adapter(raft.folder)


def make_user_example(id: str, text: str, *color: int) -> Example:
    """A user's image of one color."""
    image = torch.tensor(color, dtype=torch.uint8)[:, None, None].expand(3, 8, 8)
    return Example(sample=Sample(id=id, prompt=Prompt(text=text), seed=0, image=image, latents=torch.zeros(3, 2, 2)))


class RecordingRest(Rest):
    """ReST that keeps what it was given and what it chose."""

    def select(self, groups, *, round, seed, phase):
        chosen = super().select(groups, round=round, seed=seed, phase=phase)
        seen[round] = {g.prompt.text: len(g.samples) for g in groups}, [e.sample.id for e in chosen]
        return chosen


seen: dict[int, tuple[dict[str, int], list[str]]] = {}


@pytest.mark.integration
def test_user_images_are_scored_once_grouped_and_filtered(tmp_path):
    judged: Counter[str] = Counter()

    def counted(images, prompts):
        judged.update(prompts)
        return redness(images, prompts)

    # One caption is also a prompt of the run; its two images are redder and bluer than all samples.
    data = [
        make_user_example("red", "a red circle", 255, 0, 0),
        make_user_example("blue", "a red circle", 0, 0, 255),
        make_user_example("own", "my own", 9, 9, 9),
    ]
    config = make_rest_config(tmp_path, data={"path": "unused"}, combine="sum", evaluation={"every": 4})
    stop = RecordingDisplay(
        lambda round, name: os.kill(os.getpid(), signal.SIGTERM) if (round, name) == (2, "train") else None
    )
    options = {"thresholds": [0.5, 0.9], "gate": False}
    with pytest.raises(Interrupted):
        run_to_end(
            config, algorithm=RecordingRest(**IMITATION_OPTIONS | options), data=data, reward=counted, display=stop
        )
    first_round = seen[1]
    result = run_to_end(
        config, algorithm=RecordingRest(**IMITATION_OPTIONS | options), data=data, reward=counted, resume=True
    )
    seen[1] = first_round  # the trial step of the second launch has selected as round 1
    assert judged["my own"] == 1  # in four rounds and two launches
    assert [r.requested for r in result.reports[1:]] == [8] * 4
    assert result.reports[1].rewards["best_of_group"] < 128  # that of the red image is 255
    assert "generated</dt><dd>16</dd>" in result.report_path.read_text(encoding="utf-8")  # in two Grows
    for round in (1, 2, 3, 4):
        sizes, chosen = seen[round]
        assert sizes == {"a red circle": 4, "a blue square": 2, "a green triangle": 2, "a yellow star": 2, "my own": 1}
        assert {"red", "own"} <= set(chosen) and "blue" not in chosen


@pytest.mark.integration
def test_run_raises_reward(tmp_path):
    config = make_rest_config(
        tmp_path, sampling={"samples_per_prompt": 8}, training={"steps": 20}, options={"thresholds": [0.7, 0.9]}
    )
    gains = [r.evaluations[0].gains["redness"].mean for r in run_to_end(config).reports[1:]]
    assert 5 < gains[0] < gains[1] < gains[2] < gains[3]  # of 255


# ----------------------------------------------------------------------------------------------------------- errors


@pytest.mark.integration
def test_improve_step_rejects_missing_samples(tmp_path):
    config = make_rest_config(tmp_path, rounds=1)
    folder = run_to_end(config).folder
    min(folder.glob("samples/round-0001/*.arrow")).unlink()
    with pytest.raises(DataError, match=r"has 4 of the 8 samples of round 1: .*sampling\.samples_per_prompt"):
        run_to_end(config.model_copy(update={"rounds": 2}), resume=True)


@pytest.mark.integration
def test_improve_step_rejects_changed_sampling_setting(tmp_path):
    config = make_rest_config(tmp_path, rounds=1)
    run_to_end(config)
    more = config.sampling.model_copy(update={"samples_per_prompt": config.sampling.samples_per_prompt + 1})
    with pytest.raises(DataError, match=r"sampling\.samples_per_prompt has changed"):
        run_to_end(config.model_copy(update={"rounds": 2, "sampling": more}), resume=True)
