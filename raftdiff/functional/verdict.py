"""The verdict on a model, and the choice of the round to export (docs/troubleshooting.md#verdicts).

A verdict answers four questions: did the outputs change, is the model broken, did the objective improve, and what got
worse? Whether a round has a fault depends only on the evaluations up to it. So a round that has lost to another is
never chosen later, and its checkpoint can be deleted.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal, NamedTuple

from raftdiff.config.schema import PREFERENCE_REWARD, RunConfig
from raftdiff.core.types import Evaluation, Interval, RoundReport

from .advice import (
    format_settings,
    suggest_longer_texts,
    suggest_more_training,
    suggest_smaller_steps,
    suggest_training_size,
)
from .evaluation import HELD_OUT_PAIRS, count_samples
from .health import (
    HIGH_NORM_RATIO,
    compute_change,
    compute_diversity_ratio,
    compute_norm_ratio,
    describe_truncation,
    list_defects,
)
from .history import History
from .intervals import MIN_COUNT
from .objectives import compute_scale

MIN_CHANGE = 0.1  # of the difference between two seeds; benchmarks/log.md has runs on both sides
SMALL_EFFECT = 0.2  # in stds. The least useful gain, which also shows a change that is too fine for thumbnails
LARGE_EFFECT = 1.0  # in stds. No other reward makes up for one that falls this much
GOOD_COUNT = 48  # of evaluation prompts, seeds or pairs (docs/results.md#error-rates)
MAX_EVAL_FRACTION = 0.5  # of the pairs; advice holds out no more

Kind = Literal["unchanged", "broken", "collapsed", "over-optimized", "inconclusive", "unimproved", "healthy"]
SEVERITY: dict[Kind, int] = {
    "healthy": 0,
    "inconclusive": 1,
    "unimproved": 2,
    "unchanged": 2,
    "over-optimized": 3,
    "collapsed": 4,
    "broken": 5,
}
"""The most severe finding among the evaluations of a model is its verdict."""
RECOMMENDATIONS: dict[Kind, str] = {
    "healthy": "Use {model}",
    "inconclusive": "Judge {model} yourself, because the scores cannot decide",
    "unimproved": "Do not rely on {model}, because it shows no clear gain overall",
    "unchanged": "There is no reason to use {model}, because it changes almost nothing",
    "over-optimized": "Do not use {model}, because it gained in one reward at the cost of another",
    "collapsed": "Do not use {model}, because its samples are too much alike",
    "broken": "Do not use {model}, because its samples are broken",
}


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """What the evaluations of a run say about the model of one round.

    Verdict(kind="unimproved", round=3, message="Unimproved: the reward of round 3 ...", advice="Train on more ...")
    """

    kind: Kind
    """Only a `healthy` model has changed, has no fault, and is significantly better than the base model."""
    round: int
    """The round of the model. 0 if only the base model has been evaluated."""
    summary: str = ""
    """One plain sentence: whether to use the model, what got better or worse, and which trained reward did not move."""
    message: str
    """The findings, in a few sentences for the user."""
    advice: str = ""
    """What to do about them. Empty if nothing is wrong."""

    @property
    def alarm(self) -> bool:
        """Whether the model is broken, collapsed or over-optimized."""
        return self.kind in ("broken", "collapsed", "over-optimized")


class Fault(NamedTuple):
    """A reason not to use a model, whatever it has gained."""

    kind: Literal["broken", "collapsed", "over-optimized"]
    reason: str
    """A clause for the user."""


class Finding(NamedTuple):
    """What one evaluation says about a model."""

    kind: Kind
    reason: str
    """A clause for the user."""
    advice: str = ""


def compute_run_verdict(config: RunConfig, reports: Sequence[RoundReport]) -> Verdict:
    """Choose the round to export at the first guidance scale, and judge it at every scale and size that was evaluated.

    Args:
        config: the settings of the run.
        reports: the reports of all rounds. At least the base model must have been evaluated.

    Returns:
        The verdict on the best round.
    """
    history = History.from_reports(config, reports)
    if not history.rounds:
        message = "Only the base model has been evaluated so far."
        return Verdict(kind="inconclusive", round=0, summary="There is no result yet.", message=message)
    last_round = history.rounds[-1]
    last_fault = find_fault(history, last_round)
    verdict = _judge_round(history, max(history.rounds, key=partial(_rank_round, history)))
    if last_fault and verdict.round != last_round:
        note = f"Round {last_round} is {last_fault.kind}, and was not exported: {last_fault.reason}."
        return replace(verdict, message=f"{verdict.message} {note}")
    return verdict


def get_export_evaluations(config: RunConfig, reports: Sequence[RoundReport], round: int) -> tuple[Evaluation, ...]:
    """Return the evaluations of the exported round, with intervals that account for choosing it by them."""
    evaluations = []
    for evaluation in next(report for report in reports if report.round == round).evaluations:
        history = History.from_reports(config, reports, evaluation.guidance_scale)
        gains = dict(evaluation.gains)
        if len(history.rounds) > 1:
            for name, gain in evaluation.gains.items():
                widened = history.compare(name, round)
                gains[name] = replace(gain, low=widened.low, high=widened.high)
        evaluations.append(replace(evaluation, gains=gains))
    return tuple(evaluations)


# ------------------------------------------------------------------------------------------------ choice of the round


class Rank(NamedTuple):
    """The sort key of a round. The highest is exported."""

    soundness: int
    """3 without a fault, 2 if over-optimized, 1 if collapsed, and 0 if broken."""
    has_gain: bool
    """Whether it has no fault, has changed, and is above the base model, even if not significantly."""
    value: float


def _rank_round(history: History, round: int) -> Rank:
    """Rank a round by its objective. Without one, later rounds are better; with a fault, less affected ones."""
    fault = find_fault(history, round)
    if fault and fault.kind == "collapsed":
        return Rank(1, False, compute_diversity_ratio(history.evaluations[round], history.base))
    if fault:
        return Rank(0 if fault.kind == "broken" else 2, False, -round)
    value = history.get_mean(history.objective, round) if history.objective else round
    is_above_base = value > history.get_mean(history.objective, 0)
    return Rank(3, is_above_base and _has_changed(history.until(round), round), value)


def list_best_rounds(history: History) -> list[int]:
    """Return the best round so far after each evaluation. It is 0, the base model, until a round has a gain."""
    best_rounds = [0]
    ranks = {round: _rank_round(history, round) for round in history.rounds}
    for round, rank in ranks.items():
        best = best_rounds[-1]
        is_better = rank.has_gain and (best == 0 or rank > ranks[best])
        best_rounds.append(round if is_better else best)
    return best_rounds


# ------------------------------------------------------------------------------------------------ the four questions


def _judge_round(history: History, round: int) -> Verdict:
    """Judge the model of a round by all its evaluations, with intervals that account for choosing it among all."""
    main = _classify(history, round)
    findings = [(use, _classify_use(use, round)) for use in _list_other_uses(history, round)]
    problems = [(use, finding) for use, finding in findings if finding]
    problems.sort(key=lambda problem: -SEVERITY[problem[1].kind])

    if problems and SEVERITY[problems[0][1].kind] > SEVERITY[main.kind]:
        use, decisive = problems.pop(0)
        summary = _summarize(use.history, round, decisive.kind, where=f" at {use.name}")
        sentences = [
            f"Round {round} is {decisive.kind} at {use.name}: {decisive.reason}.",
            f"At {use.main_name}, {main.reason}.",
        ]
    else:
        decisive = main
        summary = _summarize(history, round, main.kind)
        sentences = [f"Round {round} is {main.kind}: {main.reason}."]
    if main.kind != "unchanged":
        sentences += _describe_rewards(history, round)
        sentences += _list_cautions(history, round, decisive.kind)
    sentences += [f"At {use.name}, {finding.reason}." for use, finding in problems]
    if shortcuts := _list_shortcuts(history):
        sentences.append(f"It was evaluated only with {' and '.join(shortcuts)}.")
    message = " ".join(sentences)
    return Verdict(kind=decisive.kind, round=round, summary=summary, message=message, advice=decisive.advice)


def _summarize(history: History, round: int, kind: Kind, where: str = "") -> str:
    """Return `Verdict.summary`. `where` names the size or scale of `history`, unless it is the main one."""
    risen, fallen = _list_changed_rewards(history, round)
    template = RECOMMENDATIONS[kind]
    if kind == "healthy" and fallen:
        template = "Use {model} if you accept the trade-off"
    elif kind == "unimproved" and history.compare(history.objective, round).high < 0:
        template = "Do not use {model}, because it is worse overall"
    model = "this model" if history.config.adapter.method == "full" else "this LoRA"
    recommendation = template.format(model=model + where)
    if kind in ("unchanged", "collapsed", "broken"):  # the rewards say nothing about such samples
        return f"{recommendation}."

    unmoved = [name for name in history.config.trained_rewards if name not in risen + fallen]
    if kind == "healthy" and not risen:
        risen = ["the agreement with your pairs" if history.objective == HELD_OUT_PAIRS else "the combined reward"]
    penalties = history.config.penalties
    changes = {
        "fell as intended": [name for name in risen if name in penalties],
        "got better": [name for name in risen if name not in penalties],
        "got worse": fallen,
        "did not clearly change": unmoved,
    }
    clauses = [f"{_join_names(names)} {change}" for change, names in changes.items() if names]
    return f"{recommendation}: {'; '.join(clauses)}." if clauses else f"{recommendation}."


def _join_names(names: Sequence[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


def _classify(history: History, round: int) -> Finding:
    """Judge a round by its evaluation at the training size and the first guidance scale."""
    if fault := find_fault(history, round):
        return Finding(fault.kind, fault.reason, f"Do not use this LoRA. {_advise_on_fault(history, round, fault)}")
    if not _has_changed(history.until(round), round):
        change = compute_change(history.evaluations[round], history.base)
        reason = f"its samples differ from the base model's by only {change:.0%} of the difference between two seeds"
        return Finding("unchanged", reason, _advise_on_no_gain(history))

    finding = _classify_gain(history, round)
    risen, fallen = _list_changed_rewards(history, round)
    if fallen and risen and finding.kind != "healthy":
        advice = f"It has traded {', '.join(fallen)} for {', '.join(risen)}. {_advise_smaller_steps(history, round)}"
        return finding._replace(advice=advice)
    if finding.kind != "healthy":
        return finding
    remarks = []
    if fallen:
        remarks.append(f"Check in the report that the gain is worth the loss in {', '.join(fallen)}.")
    if describe_truncation(history.evaluations[round], history.base):
        remarks.append(_advise_on_truncation(history))
    return finding._replace(advice=" ".join(remarks))


def _classify_gain(history: History, round: int) -> Finding:
    """Judge the objective of a model that has changed and has no fault."""
    if history.objective is None:
        advice = "Compare the samples in the report, or add a reward to judge them."
        return Finding("inconclusive", "no reward or held-out pair measures whether it is better", advice)
    gain = history.compare(history.objective, round)
    reason = _describe_gain(history, gain)
    if gain.high < 0:
        advice = f"Do not use this LoRA. {_advise_smaller_steps(history, round)}"
        return Finding("unimproved", f"{reason}, which is significantly worse", advice)
    if (gain.low > 0 or gain.count < MIN_COUNT) and _needs_blind_votes(history):
        advice = "Vote blind on the LoRA and the base model in the Vote tab of `raftdiff app`."
        return Finding("inconclusive", f"{reason}, but a reward that was fitted to random votes would rise too", advice)
    if gain.count < MIN_COUNT:
        advice = f"Compare the samples in the report. {_advise_larger_evaluation(history, gain.count)}"
        return Finding("inconclusive", f"{reason}, but a sample of {gain.count} is too small to tell", advice)
    if gain.low > 0:
        return Finding("healthy", f"{reason}, a significant gain")
    return Finding("unimproved", f"{reason}, which may be chance", _advise_on_no_gain(history))


def _describe_gain(history: History, gain: Interval) -> str:
    if history.objective == HELD_OUT_PAIRS:
        return f"it prefers the chosen sample in {0.5 + gain.mean:.0%} of {gain.count} held-out pairs"
    return f"its reward differs from the base model's by {gain.mean:+.3g}"


def _needs_blind_votes(history: History) -> bool:
    """Return whether the objective includes a model of the run's votes, or a saved head that no judge checks."""
    config = history.config
    heads = [reward for reward in config.rewards if reward.weight and reward.name == PREFERENCE_REWARD]
    if not heads or config.model.modality != "image":
        return False
    return config.vote_reward in heads or not history.base.judges


def may_gain(history: History, *, by_round: int) -> bool:
    """Return whether the highest pace that the last evaluation allows would give a useful gain by a later round."""
    last_round = history.rounds[-1]
    highest_gain = history.compare("reward", last_round).high * by_round / last_round
    return highest_gain >= SMALL_EFFECT * compute_scale(history.base.per_sample["reward"]).deviation


def _has_changed(history: History, round: int) -> bool:
    """Return whether the samples differ from the base model's. True if the run has not recorded that."""
    change = compute_change(history.evaluations[round], history.base)
    if math.isnan(change) or change >= MIN_CHANGE:
        return True
    risen, fallen = _list_changed_rewards(history, round)
    return change > 0 and any(history.compute_effect_size(name, round) >= SMALL_EFFECT for name in risen + fallen)


def find_fault(history: History, round: int) -> Fault | None:
    """Check whether the model of a round is broken, collapsed or over-optimized."""
    evaluation = history.evaluations[round]
    if defects := list_defects(evaluation, history.base):
        return Fault("broken", ", and ".join(defects))
    diversity_ratio = compute_diversity_ratio(evaluation, history.base)
    if diversity_ratio < history.min_diversity:
        return Fault("collapsed", f"the diversity of its samples is {diversity_ratio:.0%} of the base model's")
    if reason := _describe_over_optimization(history.until(round), round):
        return Fault("over-optimized", reason)
    return None


def _describe_over_optimization(history: History, round: int) -> str | None:
    """Describe a reward that the objective was raised at the cost of (Gao et al., arXiv 2210.10760), if any."""
    if history.get_mean(history.objective, round) >= history.get_mean(history.objective, 0):
        _, fallen = _list_changed_rewards(history, round)
        for name in fallen:
            if history.compute_effect_size(name, round) >= LARGE_EFFECT:
                return f"{name} is far worse than in the base model"

    judges = history.base.judges
    for name in judges:
        peak = max(history.evaluations, key=partial(history.get_mean, name))
        since_peak = partial(history.compare, round=round, reference=peak, num_metrics=len(judges))
        has_fallen = since_peak(name).high < 0 and not any(since_peak(other).low > 0 for other in judges)
        if has_fallen and since_peak(history.objective, num_metrics=1).low > 0:
            return f"the objective rose, but the held-out reward {name} fell from its peak, and no other one rose"
    return None


def _list_changed_rewards(history: History, round: int) -> tuple[list[str], list[str]]:
    """Return the names of the rewards that are significantly better than the base model's, and of the worse ones."""
    risen: list[str] = []
    fallen: list[str] = []
    for name in history.rewards:
        gain = history.compare(name, round)
        if gain.excludes_zero:
            is_better = (gain.mean < 0) if name in history.config.penalties else (gain.mean > 0)
            (risen if is_better else fallen).append(name)
    return risen, fallen


def _describe_rewards(history: History, round: int) -> list[str]:
    risen, fallen = _list_changed_rewards(history, round)
    groups = {"Better": risen, "Worse": fallen}
    return [f"{label}: {_format_changes(history, round, names)}." for label, names in groups.items() if names]


def _format_changes(history: History, round: int, names: Sequence[str]) -> str:
    return ", ".join(
        f"{name} ({history.get_mean(name, 0):.3g} to {history.get_mean(name, round):.3g})" for name in names
    )


def _list_cautions(history: History, round: int, kind: Kind) -> list[str]:
    evaluation = history.evaluations[round]
    cautions = []
    if kind == "healthy" and not evaluation.judges:
        cautions.append("There is no held-out reward to confirm the gain.")
    if kind != "broken":
        cautions += [f"{clause[0].upper()}{clause[1:]}." for clause in _list_symptoms(evaluation, history.base)]
    return cautions


def _list_symptoms(evaluation: Evaluation, base: Evaluation) -> list[str]:
    """Describe each measure of health that is worth a look, as a clause for the user."""
    symptoms = []
    if truncation := describe_truncation(evaluation, base):
        symptoms.append(truncation)
    norm_ratio = compute_norm_ratio(evaluation, base)
    if norm_ratio >= HIGH_NORM_RATIO:
        advice = "check for oversharpened or oversaturated images"
        symptoms.append(f"the prediction norm is {norm_ratio:.2f} times the base model's, so {advice}")
    return symptoms


# ----------------------------------------------------------------------------------------------- other sizes and scales


class Use(NamedTuple):
    """A size or guidance scale at which a model was evaluated, besides the one that chose its round."""

    name: str
    main_name: str
    """The name of the size or scale that chose the round."""
    history: History
    settings: Mapping[str, object]
    """The settings that would train at it."""
    needs_gain: bool
    """Whether the model is made for it, so that doing no harm is not enough."""


def _list_other_uses(history: History, round: int) -> list[Use]:
    config = history.config
    uses = []
    main_scale, *other_scales = (evaluation.guidance_scale for evaluation in history.reports[0].evaluations)
    for scale in other_scales:
        at_scale = History.from_reports(config, history.reports, scale)
        settings = {"sampling.guidance_scale": scale, "evaluation.guidance_scales": f"[{scale:g}]"}
        uses.append(Use(f"guidance scale {scale:g}", f"guidance scale {main_scale:g}", at_scale, settings, False))

    size = config.evaluation.full_size
    if size and history.reports[-1].full_size:
        base, aligned = history.reports[-1].full_size
        one_seed = config.model_copy(
            update={"evaluation": config.evaluation.model_copy(update={"seeds_per_prompt": 1})}
        )
        at_size = History(config=one_seed, evaluations={0: base, round: aligned})
        name = f"{size.width}x{size.height} pixels"
        uses.append(Use(name, "the training size", at_size, suggest_training_size(config, size), True))
    return uses


def _classify_use(use: Use, round: int) -> Finding | None:
    """Judge a round at another size or scale. A `healthy` finding is only a remark, and None means that all is well."""
    history = use.history
    retrain = f"To train for it, start a new run with {format_settings(use.settings)}."
    rejection = f"Do not use this LoRA at {use.name}. {retrain}"
    if fault := find_fault(history, round):
        return Finding(fault.kind, fault.reason, rejection)

    kind: Kind = "healthy"
    advice = ""
    clauses = []
    gain = history.compare(history.objective, round)
    if gain.high < 0:
        kind, advice = "unimproved", rejection
        clauses.append(f"{_describe_gain(history, gain)}, which is significantly worse")
    elif gain.count and not gain.low > 0:
        clauses.append(f"{_describe_gain(history, gain)}, which may be chance")
        if use.needs_gain and gain.count >= MIN_COUNT:
            kind = "inconclusive" if may_gain(history, by_round=round) else "unimproved"
            advice = f"Compare the samples at {use.name} in the report. {retrain}"
    if fallen := _list_changed_rewards(history, round)[1]:
        clauses.append(f"it is worse in {_format_changes(history, round, fallen)}")
    clauses += _list_symptoms(history.evaluations[round], history.base)
    return Finding(kind, ", and ".join(clauses), advice) if clauses else None


def _list_shortcuts(history: History) -> list[str]:
    """Name what made training cheaper, if no evaluation has done without it."""
    config = history.config
    shortcuts = []
    if quantization := config.model.quantization:
        shortcuts.append(f"{4 if quantization == 'nf4' else 8}-bit weights (model.quantization: {quantization})")
    if config.model.vae_tiling:
        shortcuts.append("images decoded in tiles (model.vae_tiling)")
    size = config.evaluation.full_size
    if size and not history.reports[-1].full_size:
        shortcuts.append(f"images of the training size instead of {size.width}x{size.height} pixels")
    return shortcuts


# ------------------------------------------------------------------------------------------------ advice


def _advise_on_fault(history: History, round: int, fault: Fault) -> str:
    if _has_gained_by_length(history, round):
        return _advise_on_truncation(history)
    advice = _advise_smaller_steps(history, round)
    if fault.kind != "collapsed":
        return advice
    ratio = compute_diversity_ratio(history.evaluations[round], history.base)
    setting = format_settings({"evaluation.min_diversity": ratio / 2})
    return f"{advice} If the task has only a few right answers, set {setting} instead."


def _advise_smaller_steps(history: History, round: int) -> str:
    """Advise smaller steps than those of this round, and of any later one with a fault."""
    last_harm = max([round, *(other for other in history.rounds if find_fault(history, other))])
    settings = suggest_smaller_steps(history.config, history.until(last_harm).reports)
    return f"For smaller steps, start a new run with {format_settings(settings)}."


def _has_gained_by_length(history: History, round: int) -> bool:
    """Return whether a round has raised the objective, and truncated texts are its only defect."""
    evaluation = history.evaluations[round]
    is_only_truncated = list_defects(evaluation, history.base) == [describe_truncation(evaluation, history.base)]
    return is_only_truncated and history.compare(history.objective, round).low > 0


def _advise_on_truncation(history: History) -> str:
    setting = format_settings(suggest_longer_texts(history.config))
    return f"To let its texts end, start a new run with {setting}, or add the reward `length` to keep them short."


def _advise_larger_evaluation(history: History, count: int) -> str:
    config = history.config
    if history.objective == HELD_OUT_PAIRS:
        fraction = config.data.eval_fraction if config.data else 0.0
        if not 0 < fraction < MAX_EVAL_FRACTION:
            return f"To measure the gain, add pairs to `data.path` until {GOOD_COUNT} are held out."
        remedy = format_settings({"data.eval_fraction": min(MAX_EVAL_FRACTION, fraction * GOOD_COUNT / max(1, count))})
    elif count_samples(history.base) == config.evaluation.seeds_per_prompt:  # a single prompt
        remedy = format_settings({"evaluation.seeds_per_prompt": GOOD_COUNT})
    else:
        remedy = f"at least {MIN_COUNT} prompts in `evaluation.prompts`, and better {GOOD_COUNT}"
    return f"To measure the gain, start a new run with {remedy}."


def _advise_on_no_gain(history: History) -> str:
    """Give advice that fits all rounds, because the best one may have changed least."""
    config = history.config
    last_round = history.rounds[-1]
    faulty_rounds = [round for round in history.rounds if find_fault(history, round)]
    for round in faulty_rounds:
        if _has_gained_by_length(history, round):
            gain = _describe_gain(history, history.compare(history.objective, round))
            return f"In round {round}, {gain}, but most texts are truncated. {_advise_on_truncation(history)}"

    if faulty_rounds:
        remedy = f"Some rounds did harm. {_advise_smaller_steps(history, faulty_rounds[-1])}"
    elif not any(_has_changed(history.until(round), round) for round in history.rounds):
        settings = suggest_more_training(config, history.reports)
        remedy = f"To change the model more, start a new run with {format_settings(settings)}."
    elif history.base.is_offline or history.objective != "reward":
        remedy = "Check that the data is consistent, and use more of it for training and evaluation."
    elif may_gain(history, by_round=2 * last_round):
        remedy = f"Continue it with `raftdiff resume {config.folder} --rounds {max(config.rounds, 2 * last_round)}`"
        if config.budget:
            remedy += f", after setting {format_settings({'budget': 2 * config.budget})} in its config.yaml"
        return (
            "It is too early to tell whether this run learns, because a hard task can take thousands of samples. "
            f"{remedy}. See docs/recipe.md#no-gain."
        )
    else:
        setting = format_settings({"sampling.samples_per_prompt": 2 * config.sampling.samples_per_prompt})
        remedy = (
            "Check with `raftdiff score` that the reward ranks samples as you would. If it does, start a new run with "
            f"{setting}."
        )
    return f"This run found nothing. {remedy} See docs/recipe.md#no-gain."
