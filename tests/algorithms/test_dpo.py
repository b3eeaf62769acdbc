"""DPO pairs the better sample with the worse one, and its loss is the papers' on errors that share one noise."""

from __future__ import annotations

import importlib
import json
import logging
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import permutations
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
import torch

from raftdiff.algorithms.dpo import Dpo
from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.resolve import resolve
from raftdiff.config.recipes import KL_WEIGHT
from raftdiff.config.schema import AdapterConfig, RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.types import Batch, Completion, Example, Group, Phase, Prompt, Sample, ScoredSample, TrainingNoise
from raftdiff.data.user_data import load_images
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.storage.metrics import read_metrics
from raftdiff.storage.samples import SampleStore
from support import tiny_models
from support.algorithms import make_dpo
from support.data import make_data_config, write_preferences
from support.tiny_runs import (
    CallbackTracker,
    copy_run,
    make_pipeline_run,
    make_three_weights_run,
    make_tiny_config,
    read_exported_adapter,
)

PROMPT = Prompt(text="a")

# -- pairs -------------------------------------------------------------------------------------------------------------


def make_group(text: str, *rewards: float | None) -> Group:
    """The samples of the prompt `text`; the k-th has the id `text-k`."""
    prompt = Prompt(text=text)
    samples = [Sample(id=f"{text}-{k}", prompt=prompt, seed=k) for k in range(len(rewards))]
    scored = [ScoredSample(sample=s, scores={}, reward=reward) for s, reward in zip(samples, rewards, strict=True)]
    return Group(prompt=prompt, samples=tuple(scored))


def select_pair_ids(dpo: Dpo, *groups: Group) -> list[tuple[str, str]]:
    examples = dpo.select(groups, round=1, seed=0, phase=Phase(sampled_round=1))
    assert all(example.weight == 1.0 and example.step is None for example in examples)
    return [(example.sample.id, example.others[0].sample.id) for example in examples]


GROUPS = [make_group("a", 1.0, 5.0, 3.0), make_group("b", 9.0, 8.5, 7.0)]


def test_pairs_best_with_worst_per_prompt():
    assert select_pair_ids(make_dpo(), *GROUPS) == [("a-1", "a-0"), ("b-0", "b-2")]


def test_all_pairs_mode_pairs_every_better_with_every_worse_sample():
    a = [("a-1", "a-2"), ("a-1", "a-0"), ("a-2", "a-0")]
    assert select_pair_ids(make_dpo(pairing="all"), *GROUPS) == [*a, ("b-0", "b-1"), ("b-0", "b-2"), ("b-1", "b-2")]


def test_pairs_exclude_ties_and_failed_samples(caplog: pytest.LogCaptureFixture):
    flat, failed = make_group("a", 0.1, 0.1, 0.1), make_group("b", 2.0, None, math.nan)
    with caplog.at_level(logging.INFO):
        assert (
            select_pair_ids(make_dpo(), flat, failed, make_group("c"))
            == select_pair_ids(make_dpo(pairing="all"), flat, failed)
            == []
        )
    assert "3 of 3 prompts gave no pair" in caplog.text
    assert select_pair_ids(make_dpo(pairing="all"), make_group("a", 1.0, 2.0, 2.0)) == [("a-1", "a-0"), ("a-2", "a-0")]
    assert select_pair_ids(make_dpo(), make_group("a", None, -3.0, -1.0)) == [("a-2", "a-1")]


# -- the loss ----------------------------------------------------------------------------------------------------------


class CategoricalPolicy:
    """A policy over a few outcomes, in double precision: the seed of a sample says which one it is."""

    def __init__(self, reference: Sequence[float]) -> None:
        self.first = torch.tensor(reference, dtype=torch.float64).log()
        self.logits = torch.nn.Parameter(self.first.clone())
        self.calls: list[tuple[bool, list[int], list[float]]] = []

    def per_sample_loss(self, samples: Sequence[Sample], noise: TrainingNoise) -> torch.Tensor:
        outcomes = [sample.seed for sample in samples]
        self.calls.append((torch.is_grad_enabled(), outcomes, noise.quantile_B.tolist()))
        return -self.logits.log_softmax(0)[outcomes]

    @contextmanager
    def reference(self) -> Iterator[None]:
        trained, self.logits.data = self.logits.data, self.first
        try:
            yield
        finally:
            self.logits.data = trained


def make_batch(pairs: Sequence[tuple[int, int]], weights: Sequence[float] | None = None) -> Batch:
    outcomes = [[Sample(id=str(k), prompt=PROMPT, seed=k) for k in pair] for pair in pairs]
    count = len(pairs)
    return Batch(
        examples=[Example(sample=better, others=(Example(sample=worse),)) for better, worse in outcomes],
        weight_B=torch.tensor(weights or [1.0] * count, dtype=torch.float64),
        noise=TrainingNoise(
            eps=torch.zeros(count, 1),
            quantile_B=torch.arange(count) / 8,
            dropped_B=torch.zeros(count, dtype=torch.bool),
        ),
        updates=0,
    )


def test_pair_and_reference_share_noise_draw():
    policy = CategoricalPolicy([0.5, 0.3, 0.2])
    make_dpo().loss(policy, make_batch([(0, 1), (2, 0)]))  # type: ignore[arg-type]
    assert policy.calls == [
        (False, [0, 2, 1, 0], [0.0, 0.125, 0.0, 0.125]),
        (True, [0, 2, 1, 0], [0.0, 0.125, 0.0, 0.125]),
    ]


@pytest.mark.parametrize(
    ("modality", "options", "expected"),
    [
        ("image", {}, make_dpo(beta=2, relative=True, pairing="quartiles", kl_weight=KL_WEIGHT)),
        ("image", {"beta": 10}, make_dpo(beta=10, relative=True, pairing="quartiles", kl_weight=KL_WEIGHT)),
        ("image", {"beta": 1000, "relative": False}, make_dpo(beta=1000)),
        ("image", {"relative": False}, make_dpo(beta=2500)),
        ("text", {}, make_dpo(beta=0.1, nll_weight=1)),
        ("text", {"beta": 0.2}, make_dpo(beta=0.2, nll_weight=1)),
    ],
)
def test_given_beta_keeps_the_rest_of_the_recipe(modality, options, expected):
    config = RunConfig(model={"modality": modality}, algorithm={"name": "dpo", "options": options})
    assert build_algorithm(config) == expected


@pytest.mark.parametrize("source", ["online", "offline"])
@pytest.mark.parametrize(
    ("training", "optimizer", "beta"),
    [({}, "kfac", 2), ({"optimizer": "adamw"}, "adamw", 20), ({"learning_rate": 1e-4}, "adamw", 20)],
)
def test_images_take_the_natural_gradient_with_a_lower_beta(source, training, optimizer, beta):
    config = resolve(RunConfig(algorithm={"name": "dpo", "options": {"source": source}}, training=training))
    assert (config.training.optimizer, config.algorithm.options["beta"]) == (optimizer, beta)


def test_beta_of_the_paper_needs_to_say_whether_it_is_relative():
    with pytest.raises(ConfigError, match="relative"):
        build_algorithm(RunConfig(algorithm={"name": "dpo", "options": {"beta": 2500}}))


def test_nll_term_is_the_winners_loss_per_token():
    policy, batch = CategoricalPolicy([0.25, 0.5, 0.25]), make_batch([(0, 1)])
    batch = replace(batch, examples=[make_text_batch(example, 4, 2) for example in batch.examples])
    loss_B, _ = make_dpo(nll_weight=3.0).loss(policy, batch)  # type: ignore[arg-type]
    assert loss_B.item() == pytest.approx(math.log(2) + 3 * math.log(4) / 4)


@pytest.mark.parametrize("scale", [1.0, 0.01])
def test_relative_margin_does_not_depend_on_the_scale_of_the_losses(scale: float):
    """h = log(.5 / .25) - log(.3 / .5) = 1.20397, and the reference's mean loss is (log 4 + log 2) / 2 = 1.03972."""
    policy, batch = CategoricalPolicy([0.25, 0.5, 0.25]), make_batch([(0, 1)])
    policy.logits.data = torch.tensor([0.5, 0.3, 0.2], dtype=torch.float64).log()
    unscaled_loss = policy.per_sample_loss
    policy.per_sample_loss = lambda samples, noise: scale * unscaled_loss(samples, noise)  # type: ignore[method-assign]
    _, metrics = make_dpo(beta=3.0).loss(policy, batch)  # type: ignore[arg-type]
    assert metrics["margin"].item() == pytest.approx(scale * 3 * 1.20397, rel=1e-5)
    loss_B, metrics = make_dpo(beta=3.0, relative=True).loss(policy, batch)  # type: ignore[arg-type]
    margin = 3 * 1.20397 / 1.03972
    assert metrics["margin"].item() == pytest.approx(margin, rel=1e-5)
    assert loss_B.item() == pytest.approx(scale * 1.03972 * math.log1p(math.exp(-margin)), rel=1e-4)


def make_text_batch(example: Example, *lengths: int) -> Example:
    """With completions of so many tokens, the chosen one first."""
    [loser] = example.others
    winner, beaten = (
        replace(s, completion=Completion(tokens_T=torch.zeros(n).long(), log_prob_T=torch.zeros(n)))
        for s, n in zip((example.sample, loser.sample), lengths, strict=True)
    )
    return replace(example, sample=winner, others=(Example(sample=beaten),))


def test_ipo_averages_over_tokens():
    """h = log(.5 / .25) / 4 - log(.3 / .5) / 2 = .173287 + .255413; (.4287 - .5)^2 = .0050837 at a beta of 1."""
    policy, batch = CategoricalPolicy([0.25, 0.5, 0.25]), make_batch([(0, 1)])
    policy.logits.data = torch.tensor([0.5, 0.3, 0.2], dtype=torch.float64).log()
    batch = replace(batch, examples=[make_text_batch(example, 4, 2) for example in batch.examples])
    loss_B, _ = make_dpo(beta=1.0, loss_type="ipo").loss(policy, batch)  # type: ignore[arg-type]
    assert loss_B.item() == pytest.approx(0.0050837, rel=1e-4)


def test_initial_loss_and_gradient_match_paper():
    """-beta sigmoid(-beta h) (grad log pi(w) - grad log pi(l)), which in logits is one at w less one at l."""
    policy = CategoricalPolicy([0.5, 0.3, 0.2])
    loss_B, metrics = make_dpo(beta=3.0).loss(policy, make_batch([(0, 2)]))  # type: ignore[arg-type]
    assert loss_B.item() == pytest.approx(math.log(2)) and metrics["margin"].item() == 0.0
    loss_B.sum().backward()
    assert policy.logits.grad is not None and policy.logits.grad.tolist() == pytest.approx([-1.5, 0.0, 1.5])
    policy.logits.grad = None
    policy.logits.data += torch.tensor([0.2, 0.0, -0.3], dtype=torch.float64)  # h = .5
    loss_B, metrics = make_dpo(beta=3.0).loss(policy, make_batch([(0, 2)], [2.0]))  # type: ignore[arg-type]
    assert loss_B.item() == pytest.approx(2 * math.log1p(math.exp(-1.5)))
    assert metrics["margin"].item() == pytest.approx(1.5)
    loss_B.sum().backward()
    slope = 2 * 3 / (1 + math.exp(1.5))
    assert policy.logits.grad is not None and policy.logits.grad.tolist() == pytest.approx([-slope, 0.0, slope])


@pytest.mark.parametrize("beta", [0.5, 1.0, 4.0])
def test_optimum_is_reward_tilted_reference(beta: float):
    """On every pair, as often as the reference makes it and people with the rewards r would choose so."""
    reference, reward = [0.4, 0.3, 0.2, 0.1], [0.0, 1.0, -0.5, 2.0]
    pairs = list(permutations(range(4), 2))
    chosen = [reference[a] * reference[b] / (1 + math.exp(reward[b] - reward[a])) for a, b in pairs]
    policy, dpo = CategoricalPolicy(reference), make_dpo(beta=beta)
    optimizer = torch.optim.LBFGS([policy.logits], max_iter=200, tolerance_grad=1e-12, tolerance_change=1e-14)

    def loss() -> torch.Tensor:
        optimizer.zero_grad()
        total = dpo.loss(policy, make_batch(pairs, chosen))[0].sum()  # type: ignore[arg-type]
        total.backward()
        return total

    for _ in range(20):
        optimizer.step(loss)
    tilted = [p * math.exp(r / beta) for p, r in zip(reference, reward, strict=True)]
    assert policy.logits.softmax(0).tolist() == pytest.approx([t / sum(tilted) for t in tilted], abs=1e-6)


@pytest.mark.integration
@pytest.mark.parametrize("family", tiny_models.FAMILIES)
def test_initial_loss_is_log_2(family: str):
    policy = DiffusionPolicy(
        tiny_models.FAMILIES[family](),
        AdapterConfig(rank=2, targets="attention"),
        num_inference_steps=2,
        guidance_scale=1.0,
        call_kwargs={"height": 16, "width": 16},
    )
    samples = policy.sample([Prompt(text="a red circle"), Prompt(text="a blue square")] * 2, [1, 2, 3, 4])
    examples = [Example(sample=samples[k], others=(Example(sample=samples[k + 2]),)) for k in range(2)]
    noise = policy.draw_noise(samples[:2], torch.Generator().manual_seed(0))
    loss_B, metrics = make_dpo().loss(policy, Batch(examples=examples, weight_B=torch.ones(2), noise=noise, updates=0))
    assert loss_B.tolist() == pytest.approx([math.log(2)] * 2)
    assert metrics["margin"].tolist() == [0.0, 0.0] and metrics["accuracy"].tolist() == [0.5, 0.5]
    loss_B.sum().backward()
    assert any(p.grad is not None and p.grad.abs().max() > 0 for p in policy.parameters())


# -- options -----------------------------------------------------------------------------------------------------------


def test_options_are_converted_to_field_types():
    def dpo(**options: Any) -> Algorithm:
        return build_algorithm(RunConfig.model_validate({"algorithm": {"name": "dpo", "options": options}}))

    expected = make_dpo(beta=100.0, relative=True, pairing="quartiles", kl_weight=KL_WEIGHT)
    assert dpo(beta="1e2") == dpo(beta=100) == expected  # what YAML makes of 1e2 is text


def test_offline_dpo_needs_no_candidates():
    one = {"sampling": {"samples_per_prompt": 1}, "data": {"path": "x"}}
    offline = {"name": "dpo", "options": {"source": "offline", "beta": 100, "loss_type": "ipo"}}
    dpo = build_algorithm(RunConfig.model_validate(one | {"algorithm": offline}))
    assert isinstance(dpo, Algorithm) and dpo.pairs and not dpo.samples
    assert make_dpo().pairs and make_dpo().samples


# -- runs --------------------------------------------------------------------------------------------------------------


def make_online_config(path: Path, **algorithm: Any) -> RunConfig:
    """Runs of `ThreeWeights`, whose errors are about 1."""
    return make_tiny_config(
        path,
        rounds=3,
        algorithm={"name": "dpo", "options": {"beta": 4.0, "relative": False}} | algorithm,
        sampling={"samples_per_prompt": 4},
        training={"steps": 10, "batch_size": 4, "learning_rate": 0.05, "save_every_steps": 4},
    )


@pytest.mark.integration
def test_online_run_raises_reward_and_logs_accuracy(tmp_path):
    curves: dict[int, dict[str, float]] = {}
    run = make_three_weights_run(make_online_config(tmp_path))
    tracker = CallbackTracker(lambda round, values, images: curves.update({round: dict(values)}))
    result = run_rounds(replace(run, tracker=tracker))
    assert result.aligned[0].gains["redness"].low > 10  # of 255
    first, *_, last = [report.training for report in read_metrics(result.folder / "metrics.jsonl")[1:]]
    assert last["accuracy"] > 0.9 and last["margin"] > first["margin"] > 0 and last["loss"] < math.log(2)
    assert last["margin"] == pytest.approx(last["winner_reward"] - last["loser_reward"])
    assert last["winner_error"] < last["loser_error"]
    assert curves[3]["train/accuracy"] == last["accuracy"] and curves[3]["train/margin"] == last["margin"]
    page = result.report_path.read_text(encoding="utf-8")
    assert all(f"training: {name}" in page for name in ("accuracy", "margin", "winner_reward", "loser_reward"))
    assert "training: steps" not in page


@pytest.mark.integration
def test_resume_with_replayed_pairs_is_exact(tmp_path):
    config = make_online_config(tmp_path / "whole", replay=0.5)
    whole = run_rounds(make_three_weights_run(config))
    assert [report.selected for report in whole.reports] == [0, 4, 8, 8]  # 4 prompts, and as many of earlier rounds
    stored = SampleStore(whole.folder).read_selection(2)
    assert len(stored) == 4 and all(pair.others[0].sample.prompt == pair.sample.prompt for pair in stored)
    resumed = run_rounds(make_three_weights_run(copy_run(config, tmp_path / "parts", until=1)), resume=True)
    assert read_exported_adapter(resumed.folder) == read_exported_adapter(whole.folder)


def make_offline_config(path: Path, data: Path, **settings: Any) -> RunConfig:
    options = {"source": "offline", "beta": 4.0, "relative": False}
    return make_tiny_config(path, algorithm={"name": "dpo", "options": options}, data={"path": str(data)}, **settings)


@pytest.mark.integration
def test_offline_run_learns_preferences(tmp_path):
    def latents(color: float, seed: int) -> Sample:
        noise = torch.randn(3, 2, 2, generator=torch.Generator().manual_seed(seed))
        return Sample(id=f"{color}-{seed}", prompt=PROMPT, seed=0, latents=noise + color)

    data = [Example(sample=latents(0.5, k), others=(Example(sample=latents(-0.5, k + 50)),)) for k in range(8)]
    config = make_offline_config(tmp_path, tmp_path, training={"learning_rate": 0.05, "batch_size": 4, "steps": 10})
    first, last = [report.training for report in run_rounds(make_three_weights_run(config, data=data)).reports[1:]]
    assert last["accuracy"] > 0.9 and last["margin"] > first["margin"] > 0 and last["loss"] < math.log(2)


@pytest.mark.integration
def test_offline_run_samples_only_for_evaluation(tmp_path):
    config = make_offline_config(
        tmp_path, write_preferences(tmp_path / "data"), training={"steps": None, "batch_size": 3, "epochs": 2}
    )
    run = make_pipeline_run(config)
    assert len(run.data) == 4 and all(pair.sample.image.shape == (3, 16, 16) for pair in run.data)
    [part, *_] = tmp_path.glob(".cache/data-*/samples/*/*.arrow")
    with pa.memory_map(str(part)) as source:  # latents are enough, with the size of the image
        assert pa.ipc.open_file(source).read_all()["image"].null_count == 8
    result = run_rounds(run)
    base, _, last = result.reports
    assert SampleStore(result.folder).rounds() == []
    assert (last.requested, last.selected, last.training["steps"]) == (0, 4, 3.0)  # 2 epochs of 4 pairs, by 3
    assert {cost.stage for cost in last.costs} == {"train", "evaluate"}
    assert last.evaluations[0].gains and not base.evaluations[0].gains
    assert result.report_path.is_file()


@pytest.mark.integration
def test_online_run_mixes_in_user_preferences(tmp_path):
    config = make_tiny_config(
        tmp_path,
        rounds=1,
        algorithm={"name": "dpo"},
        data={"path": str(write_preferences(tmp_path / "data")), "mix_ratio": 0.5},
        sampling={"samples_per_prompt": 6},  # so that not all rewards of a prompt are equal
        training={"steps": 2},
    )
    run = make_pipeline_run(config)
    report = run_rounds(run).reports[1]
    assert report.selected == 8 and report.training["steps"] == 2  # a pair of each prompt, and as many of one's own


def test_data_without_preferences_is_rejected(tmp_path):
    data = write_preferences(tmp_path / "data", lines=1)
    (data / "metadata.jsonl").write_text('{"file_name": "red.png", "text": "x"}')
    with pytest.raises(DataError, match=r"metadata\.jsonl, line 1: no preference: it needs"):
        make_pipeline_run(make_offline_config(tmp_path, data))


@pytest.mark.integration
def test_example_builds_preferences_from_run_scores(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(str(Path(__file__).resolve().parents[2] / "examples"))
    example = importlib.import_module("preferences_from_run")
    config = make_tiny_config(tmp_path, sampling={"samples_per_prompt": 4})
    run_rounds(make_three_weights_run(config))
    preferences = example.load_preferences(config.folder)
    assert example.write_preferences(preferences, tmp_path / "pairs") == 8  # 2 rounds of 4 prompts
    scores = {
        id: value for round in (1, 2) for id, value in SampleStore(config.folder).read_scores(round)["redness"].items()
    }
    pairs = [json.loads(line) for line in (tmp_path / "pairs" / "metadata.jsonl").read_text().splitlines()]
    for pair in pairs:
        chosen, rejected = (Path(pair[side]).stem for side in ("chosen", "rejected"))
        of_prompt = [value for id, value in scores.items() if id[:-3] == chosen[:-3]]
        assert (scores[chosen], scores[rejected]) == (max(of_prompt), min(of_prompt))
    loaded = list(load_images(make_data_config(tmp_path / "pairs"), pairs=True, sizes=[(8, 8)]))
    assert [prompt.text for prompt, _, _ in loaded] == [pair["text"] for pair in pairs]
    stored = {s.id: s.image for round in (1, 2) for s in SampleStore(config.folder).read_samples(round)}
    assert torch.equal(loaded[0][1].pixels, stored[Path(pairs[0]["chosen"]).stem])


def test_images_of_a_single_prompt_give_a_pair_for_every_four():
    dpo = build_algorithm(RunConfig(algorithm="dpo"))
    assert select_pair_ids(dpo, make_group("a", *map(float, range(8)))) == [("a-7", "a-0"), ("a-6", "a-1")]
    assert select_pair_ids(dpo, make_group("a", 0.0, 2.0, 1.0)) == [("a-1", "a-0")]
