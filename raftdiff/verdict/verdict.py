"""The verdict on a model (docs/verdicts.md#the-verdicts).

A verdict answers four questions: did the outputs change, is the model broken, did the objective improve, and what got
worse? The answers come from the final evaluation, called `evidence` here. The advice also reads the `history` of the
run's interim evaluations.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

import numpy as np

from raftdiff.config.run_commands import format_evaluate, format_resume
from raftdiff.config.schema import PREFERENCE_REWARD, RunConfig
from raftdiff.core.reward import FOLLOWS_PROMPTS
from raftdiff.core.types import BlindTest, FinalPart, PairedEvaluation, RoundReport
from raftdiff.functional.intervals import MIN_COUNT

from .advice import (
    format_settings,
    suggest_accepting_losses,
    suggest_longer_texts,
    suggest_milder_run,
    suggest_more_training,
    suggest_training_size,
)
from .choice import correct_for_choice
from .evaluation import HELD_OUT_PAIRS
from .faults import (
    Fault,
    choose_export_round,
    find_fault,
    find_large_loss,
    find_sample_fault,
    find_unscored,
    has_changed,
)
from .health import compute_change, describe_truncation, find_least_variety, list_defects
from .history import History
from .repetition import describe_repetition, find_settling_seeds
from .sequential import count_observations, keeps_gain
from .share_wording import describe_share_changes, name_leaning_prompts
from .shares import has_remaining_bias, list_unreduced_biases
from .strength import describe_strength
from .wording import (
    describe_gain,
    describe_other_prompts,
    describe_rewards,
    describe_sole_evidence,
    describe_trigger_leak,
    format_changes,
    join_names,
    list_doubts,
    list_gains,
    list_losses,
    list_symptoms,
    list_unmoved,
)

GOOD_COUNT = 48  # of evaluation prompts, seeds or pairs (docs/results.md#error-rates)
MAX_EVAL_FRACTION = 0.5  # of the pairs; advice holds out no more
ON_OTHER_PROMPTS = "on other kinds of prompts"
ONLY_THESE_PROMPTS = "this holds only for the prompts that it was trained on"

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
    "inconclusive": "Judge {model} yourself, because it has no clear gain overall",
    "unimproved": "There is no reason to use {model}, because it has no useful gain overall",
    "unchanged": "There is no reason to use {model}, because it changes almost nothing",
    "over-optimized": "Do not use {model}, because it gained in one reward at the cost of another",
    "collapsed": "Do not use {model}, because its samples are too much alike",
    "broken": "Do not use {model}, because its samples are broken",
}
TRADE_OFF = "Use {model} if you accept the trade-off"
WITH_CARE = "Use {model} with care"
ONLY_SIMILAR_PROMPTS = "Use {model} only for prompts like those it was trained on"
WORSE_OVERALL = "Do not use {model}, because it is worse overall"
WON_BLIND_TEST = "Use {model}, because you preferred it in blind votes"
NO_OBJECTIVE = "Judge {model} yourself, because no reward measures its goal"
STILL_BIASED = "Judge {model} yourself, because its class shares are not clearly closer to their targets"
LESS_BIASED = "Use {model} as a partial remedy for the bias"
# A list of gains would contradict these.
LOST_BLIND_TEST = "Do not use {model}, because it lost your blind votes"
NEEDS_BLIND_TEST = "Judge {model} in a blind test, because only your votes can tell whether it is better"
TOO_FEW_SCORES = "Judge {model} yourself, because there are too few scores to tell"
TOO_SMALL = "There is no reason to use {model}, because its gain is real, but too small to matter"
ALREADY_MET = "There is no reason to use {model}, because the reward is already met, and there is nothing to learn"
WITHOUT_GAINS = (LOST_BLIND_TEST, NEEDS_BLIND_TEST, TOO_FEW_SCORES, TOO_SMALL, ALREADY_MET, STILL_BIASED)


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
    """One plain sentence: whether to use the model, what got better or worse, and which trained reward did not move.
    If no held-out reward has checked a gain, it says so, and refers to the samples."""
    message: str
    """The findings, in a few sentences for the user."""
    advice: str = ""
    """What to do about them. Empty if nothing is wrong."""
    cautions: tuple[str, ...] = ()
    """Reasons for doubt that the scores do not show, such as evaluation prompts that were also trained on."""

    @property
    def lines(self) -> list[str]:
        """The summary, the cautions, the findings and the advice, as the terminal and `print` show them."""
        return [line for line in (self.summary, *self.cautions, self.message, self.advice) if line]

    @property
    def may_be_used(self) -> bool:
        """Whether the model is recommended, or left to the user's judgment. Only then is its usage explained."""
        return self.kind in ("healthy", "inconclusive")

    @property
    def alarm(self) -> bool:
        """Whether the model is broken, collapsed or over-optimized."""
        return self.kind in ("broken", "collapsed", "over-optimized")

    def __str__(self) -> str:
        return "\n".join(self.lines)


class Finding(NamedTuple):
    """What one evaluation says about a model."""

    kind: Kind
    reason: str
    """A clause for the user."""
    advice: str = ""
    recommendation: str = ""
    """The start of the summary, if it is not that of `RECOMMENDATIONS`."""


def compute_run_verdict(
    config: RunConfig, reports: Sequence[RoundReport], blind_test: BlindTest | None = None
) -> Verdict:
    """Choose the round to export, and judge it with `judge_model`. At least the base model must be evaluated."""
    if reports[-1].kept_ending:
        return _explain_kept_result(config, reports, blind_test)
    history = History.from_reports(config, reports)
    if not history.rounds:
        message = "Only the base model has been evaluated so far."
        return Verdict(kind="inconclusive", round=0, summary="There is no result yet.", message=message)
    verdict = judge_model(history, collect_evidence(config, reports), blind_test)
    last_round = history.rounds[-1]
    last_fault = find_fault(history, last_round)
    if not last_fault or verdict.round == last_round:
        return verdict
    note = f"Round {last_round} is {last_fault.kind}, and was not exported: {last_fault.reason}."
    advice = f"{verdict.advice} {advise_on_trade(config, last_fault)}".strip()
    return replace(verdict, message=f"{verdict.message} {note}", advice=verdict.advice if verdict.alarm else advice)


def _explain_kept_result(config: RunConfig, reports: Sequence[RoundReport], blind_test: BlindTest | None) -> Verdict:
    """Return the verdict of the earlier ending that a run has kept, and say why."""
    kept = compute_run_verdict(config, list_standing_reports(reports), blind_test)
    latest = compute_run_verdict(config, [*reports[:-1], replace(reports[-1], kept_ending=0)], blind_test)
    note = f"The run was extended to round {reports[-1].round}, but keeps its earlier file"
    if latest.round != kept.round:
        note += f'. The verdict on round {latest.round} was: "{latest.summary.removesuffix(".")}"'
    return replace(kept, message=f"{kept.message} {note}.")


def list_standing_reports(reports: Sequence[RoundReport]) -> Sequence[RoundReport]:
    """Return the reports that the result of a run rests on: all, unless it has kept that of an earlier ending."""
    kept_ending = reports[-1].kept_ending
    return reports[: kept_ending + 1] if kept_ending else reports


def collect_evidence(config: RunConfig, reports: Sequence[RoundReport]) -> dict[FinalPart, PairedEvaluation]:
    """Return the final evaluation of the round to export. Until it has a part `held-out`, that is the interim one."""
    history = History.from_reports(config, reports)
    round = choose_export_round(history)
    interim = PairedEvaluation(
        round=round,
        seeds_per_prompt=history.seeds_per_prompt,
        base=reports[0].evaluations,
        aligned=next(report.evaluations for report in reports if report.round == round),
        num_candidates=max(1, len(history.rounds)),
    )
    final = {part: pair for part, pair in reports[-1].final.items() if pair.round == round}
    held_out = correct_for_choice(history, final.pop("held-out", interim))
    return {"held-out": held_out, **final}


# ------------------------------------------------------------------------------------------------ the four questions


def judge_model(
    history: History, final: Mapping[FinalPart, PairedEvaluation], blind_test: BlindTest | None = None
) -> Verdict:
    """Judge the model of a round at every scale and size, and on all prompts, that it was evaluated on.

    Args:
        history: the interim evaluations of its run. Without `reports`, the advice assumes no run.
        final: its evaluations. The part `held-out` is required.
        blind_test: a person's votes. If they are on this round and have an outcome, they decide.
    """
    config = history.config
    round = final["held-out"].round
    evidence = History.from_pair(config, final["held-out"])
    if not history.rounds:  # the run was stopped before it evaluated a round
        history = replace(evidence, reports=history.reports)
    main = _classify(evidence, round, history)
    if blind_test and blind_test.round == round:
        main = _apply_blind_test(main, blind_test, find_fault(evidence, round))
    uses = _list_other_uses(config, final)
    problems = [(use, finding) for use in uses if (finding := _classify_use(use, round))]
    problems.sort(key=lambda problem: -SEVERITY[problem[1].kind])
    elsewhere = {f"at {use.name}": use.evidence for use in uses}
    if "other-prompts" in final:  # a loss there changes no verdict, because a LoRA may be for a special purpose
        elsewhere[ON_OTHER_PROMPTS] = History.from_pair(config, final["other-prompts"])

    has_run = bool(history.reports)
    subject = f"Round {round}" if has_run else _name_model(config).replace("this", "This")
    if problems and SEVERITY[problems[0][1].kind] > SEVERITY[main.kind]:
        use, decisive = problems.pop(0)
        summary = _summarize(use.evidence, round, decisive, elsewhere, where=f" at {use.name}", has_run=has_run)
        sentences = [
            f"{subject} is {decisive.kind} at {use.name}: {decisive.reason}.",
            f"At {use.main_name}, {main.reason}.",
        ]
    else:
        decisive = main
        if main.kind == "healthy" and not main.recommendation:
            decisive = main._replace(recommendation=_find_reservation(evidence, round, problems, elsewhere))
        summary = _summarize(evidence, round, decisive, elsewhere, has_run=has_run)
        sentences = [f"{subject} is {main.kind}: {main.reason}."]
    if main.kind != "unchanged":
        sentences += describe_rewards(evidence, round)
        sentences += _list_cautions(evidence, round, decisive)
        sentences += describe_trigger_leak(evidence, round)
    sentences += [f"At {use.name}, {finding.reason}." for use, finding in problems]
    if ON_OTHER_PROMPTS in elsewhere and main.kind != "unchanged":
        sentences.append(describe_other_prompts(elsewhere[ON_OTHER_PROMPTS], round))
    sentences += describe_strength(final["held-out"])
    sentences += describe_repetition(final["held-out"])
    if shortcuts := _list_shortcuts(config, final):
        sentences.append(f"It was evaluated only with {' and '.join(shortcuts)}.")
    if config.adapter.init_from and config.adapter.reference == "start" and not has_run:  # a run's report says so
        sentences.append(f"Here, the base model includes the LoRA {config.adapter.init_from}.")
        summary += "; it was compared with the LoRA that it started from"
    size = config.evaluation.full_size
    if size and "full-size" not in final and decisive.kind == "healthy":
        summary += f"; its gain is not confirmed at {size.width}x{size.height} pixels"
    if final["held-out"].aligned[0].is_on_training_prompts:
        summary += f"; {ONLY_THESE_PROMPTS}"
    message = " ".join(sentences)
    has_other_strength = final["held-out"].strength != 1 and not final["held-out"].full_strength_harm
    advice = decisive.advice if has_run and not has_other_strength else _advise_on_strength(evidence, round, decisive)
    advice = " ".join([*name_leaning_prompts(evidence, round), advice]).strip()
    return Verdict(kind=decisive.kind, round=round, summary=f"{summary}.", message=message, advice=advice)


def _find_reservation(
    evidence: History, round: int, problems: Sequence[tuple[Use, Finding]], elsewhere: Mapping[str, History]
) -> str:
    """Return the recommendation for a model without a certain loss in its main evaluation. Empty if all is well."""
    if any(finding.recommendation == TRADE_OFF for _, finding in problems):
        return TRADE_OFF
    on_own_prompts = [evidence, *(other for place, other in elsewhere.items() if place != ON_OTHER_PROMPTS)]
    if any(list_doubts(each, round) for each in on_own_prompts):
        return WITH_CARE
    if other := elsewhere.get(ON_OTHER_PROMPTS):
        fallen = other.list_changed_rewards(round)[1]
        if find_sample_fault(other, round) or any(other.base.meanings.get(name) == FOLLOWS_PROMPTS for name in fallen):
            return ONLY_SIMILAR_PROMPTS
    return LESS_BIASED if has_remaining_bias(evidence, round) else ""


def _name_model(config: RunConfig) -> str:
    return "this model" if config.adapter.method == "full" else "this LoRA"


def _summarize(
    evidence: History, round: int, finding: Finding, elsewhere: Mapping[str, History], where: str = "", *, has_run: bool
) -> str:
    """Return `Verdict.summary` without its period. `where` names the size or scale, unless it is the main one."""
    template = finding.recommendation or RECOMMENDATIONS[finding.kind]
    recommendation = template.format(model=_name_model(evidence.config) + where)
    if finding.kind == "unchanged":
        return recommendation
    if finding.kind in ("collapsed", "broken"):  # the rewards say nothing about such samples
        return f"{recommendation}: {finding.reason}"
    is_recommended_by_scores = finding.kind == "healthy" and template != WON_BLIND_TEST
    if is_recommended_by_scores and not _list_checking_judges(evidence, round):
        samples = f"its {evidence.base.modality}s{' in the report' if has_run else ''}"
        conjunction = {"": " only if", TRADE_OFF: " and"}.get(finding.recommendation, ", and only if")
        recommendation += f"{conjunction} {samples} look right, because {describe_sole_evidence(evidence)}"

    losses = list_losses(evidence, round)
    clauses = list(losses)
    if finding.recommendation not in (*WITHOUT_GAINS, WON_BLIND_TEST):  # the votes overrule the rewards
        gains = list_gains(evidence, round, is_healthy=finding.kind == "healthy")
        clauses = [*gains, *losses, *list_unmoved(evidence, round)]
    clauses = [*describe_share_changes(evidence, round), *clauses]
    for place, other in elsewhere.items():
        further = [loss for loss in list_losses(other, round) if loss not in losses]
        needs_confirmation = is_recommended_by_scores and place != ON_OTHER_PROMPTS and other.objective == "reward"
        if needs_confirmation and not keeps_gain(other, round):
            further.insert(0, "it has no clear gain")
        if further:
            clauses.append(f"{place}, {' and '.join(further)}")
    separator = "; however, " if template == WON_BLIND_TEST else ": "
    return f"{recommendation}{separator}{'; '.join(clauses)}" if clauses else recommendation


def _list_checking_judges(evidence: History, round: int) -> list[str]:
    """Return the held-out rewards that have scored enough prompts to show a loss. The prompt check must have risen."""
    risen, _ = evidence.list_changed_rewards(round)
    judges = [name for name in evidence.judges if name in evidence.chosen_judges or name in risen]
    return [name for name in judges if evidence.compare(name, round).count >= MIN_COUNT]


def _classify(evidence: History, round: int, history: History) -> Finding:
    """Judge a round by its evaluation at the training size and the first guidance scale."""
    if fault := find_fault(evidence, round):
        return Finding(fault.kind, fault.reason, _advise_on_fault(evidence, round, fault, history))
    if evidence.is_objective_met(round) and evidence.rules_out_gain(round) and not _find_objection(evidence, round):
        return _classify_met_reward(evidence, round)
    if not has_changed(evidence, round):
        change = compute_change(evidence.evaluations[round], evidence.base)
        reason = f"its samples differ from the base model's by only {change:.0%} of the difference between two seeds"
        return Finding("unchanged", reason, _advise_on_no_gain(history))

    finding = _classify_gain(evidence, round, history)
    risen, fallen = evidence.list_changed_rewards(round)
    if finding.kind != "healthy":
        if not (risen and fallen) or finding.recommendation == NEEDS_BLIND_TEST:
            return finding
        advice = f"It has traded {', '.join(fallen)} for {', '.join(risen)}. {_advise_milder_run(history, round)}"
        return finding._replace(advice=advice)
    remarks = []
    if fallen:
        remarks.append(f"Check in the report that the gain is worth the loss in {', '.join(fallen)}.")
    if describe_truncation(evidence.evaluations[round], evidence.base):
        remarks.append(_advise_on_truncation(history))
    return finding._replace(advice=" ".join(remarks), recommendation=TRADE_OFF if fallen else "")


def _classify_met_reward(evidence: History, round: int) -> Finding:
    scores = [f"{evidence.find_constant_score(name, round):g} in {name}" for name in evidence.trained_rewards]
    reason = f"every sample scores {join_names(scores)}, as those of the base model do"
    advice = "Choose harder prompts, or a stricter reward. If a better score is possible, reward steps towards it."
    return Finding("unimproved" if has_changed(evidence, round) else "unchanged", reason, advice, ALREADY_MET)


def _find_objection(evidence: History, round: int) -> Finding | None:
    """Check a model without a fault for harm, and for rewards that fail on it. It is the same at any size and scale."""
    reason = describe_gain(evidence, evidence.compare(evidence.objective, round))
    if evidence.is_worse(round):
        return Finding("unimproved", f"{reason}, which is significantly worse", recommendation=WORSE_OVERALL)
    if loss := find_large_loss(evidence, round):
        return Finding("unimproved", f"{reason}, and {loss.reason}", recommendation=WORSE_OVERALL)
    if unscored := find_unscored(evidence, round):
        advice = f"Check why the reward fails, and then run `{format_evaluate(evidence.config)}`."
        return Finding("inconclusive", f"{reason}, but {', and '.join(unscored.values())}", advice, TOO_FEW_SCORES)
    return None


def _classify_gain(evidence: History, round: int, history: History) -> Finding:
    """Judge the objective of a model that has changed and has no fault."""
    if evidence.objective is None:
        advice = "Compare the samples in the report, or add a reward to judge them."
        return Finding("inconclusive", "no reward or held-out pair measures whether it is better", advice, NO_OBJECTIVE)
    if objection := _find_objection(evidence, round):
        return objection._replace(advice=objection.advice or _advise_milder_run(history, round))

    gain = evidence.compare(evidence.objective, round)
    reason = describe_gain(evidence, gain)
    if gain.count >= MIN_COUNT and evidence.rules_out_gain(round):
        advice = _advise_on_no_gain(history)
        if gain.low > 0:
            return Finding("unimproved", f"{reason}, which is real, but too small to matter", advice, TOO_SMALL)
        return Finding("unimproved", f"{reason}, which rules out a useful gain so far", advice)
    if _needs_blind_votes(evidence):
        advice = "Vote blind on the LoRA and the base model in the Vote tab of `raftdiff app`."
        reason += ", but a reward that was fitted to random votes would rise too"
        return Finding("inconclusive", reason, advice, NEEDS_BLIND_TEST)
    if gain.count < MIN_COUNT:
        advice = f"Compare the samples in the report. {_advise_larger_evaluation(evidence, gain.count)}"
        reason += f", but a sample of {gain.count} is too small to tell"
        return Finding("inconclusive", reason, advice, TOO_FEW_SCORES)
    if biased := list_unreduced_biases(evidence, round):
        reason += f", and the class shares of {join_names(biased)} are not clearly closer to their targets"
        return Finding("inconclusive", reason, _advise_on_bias(evidence, round, biased, history), STILL_BIASED)
    if evidence.has_significant_gain(evidence.objective, round):
        return Finding("healthy", f"{reason}, a significant gain")
    if gain.low > 0:
        reason += ", which may be chance, because this is one of several evaluations"
        return Finding("inconclusive", reason, _advise_on_open_gain(evidence, round, history))
    if gain.high >= evidence.useful_gain:
        advice = _advise_on_open_gain(evidence, round, history)
        return Finding("inconclusive", f"{reason}, which may be chance or a useful gain", advice)
    gained = join_names(evidence.list_useful_gains(round))
    advice = f"Check in the report whether the gain in {gained} is what you wanted."
    return Finding("inconclusive", f"{reason}, so only single rewards have gained", advice)


def _apply_blind_test(finding: Finding, test: BlindTest, fault: Fault | None) -> Finding:
    """Let a person's votes overrule the rewards. Single images do not show a collapse, so such a fault remains."""
    score = f"it won {test.wins} and lost {test.losses} blind votes"
    if test.outcome == "open" or finding.kind in ("broken", "collapsed"):
        return finding._replace(reason=f"{finding.reason}; {score}")
    if test.outcome == "worse":
        return Finding("unimproved", score, "Vote on more pairs, and train again.", LOST_BLIND_TEST)
    return Finding("healthy", f"{score}, although {fault.reason}" if fault else score, "", WON_BLIND_TEST)


def _needs_blind_votes(evidence: History) -> bool:
    """Return whether the objective includes a model of the run's votes, or a saved head that no judge checks."""
    config = evidence.config
    heads = [reward for reward in config.rewards if reward.weight and reward.name == PREFERENCE_REWARD]
    if not heads or config.model.modality != "image":
        return False
    return config.vote_reward in heads or not evidence.chosen_judges


def _list_cautions(evidence: History, round: int, finding: Finding) -> list[str]:
    cautions = []
    if finding.kind == "healthy" and finding.recommendation != WON_BLIND_TEST:
        judges = _list_checking_judges(evidence, round)
        risen, fallen = evidence.list_changed_rewards(round)
        if not judges:
            cautions.append("There is no held-out reward to confirm the gain.")
        elif unmoved := [
            name for name in judges if name not in (*risen, *fallen, *evidence.list_suspected_losses(round))
        ]:
            cautions.append(f"Held out, and neither better nor worse: {', '.join(unmoved)}.")
    if finding.kind not in ("broken", "collapsed"):
        cautions += [f"{clause[0].upper()}{clause[1:]}." for clause in list_symptoms(evidence, round)]
    return cautions


# ----------------------------------------------------------------------------------------------- other sizes and scales


class Use(NamedTuple):
    """A size or guidance scale at which a model was evaluated, besides the one that chose its round."""

    name: str
    main_name: str
    """The name of the size or scale that chose the round."""
    evidence: History
    settings: Mapping[str, object]
    """The settings that would train at it."""
    needs_gain: bool
    """Whether the model is made for it, so that doing no harm is not enough."""


def _list_other_uses(config: RunConfig, final: Mapping[FinalPart, PairedEvaluation]) -> list[Use]:
    uses = []
    main_scale, *other_scales = (evaluation.guidance_scale for evaluation in final["held-out"].base)
    for index, scale in enumerate(other_scales, start=1):
        at_scale = History.from_pair(config, final["held-out"], index)
        settings = {"sampling.guidance_scale": scale, "evaluation.guidance_scales": f"[{scale:g}]"}
        uses.append(Use(f"guidance scale {scale:g}", f"guidance scale {main_scale:g}", at_scale, settings, False))

    size = config.evaluation.full_size
    if size and "full-size" in final:
        at_size = History.from_pair(config, final["full-size"])
        name = f"{size.width}x{size.height} pixels"
        uses.append(Use(name, "the training size", at_size, suggest_training_size(config, size), True))
    return uses


def _classify_use(use: Use, round: int) -> Finding | None:
    """Judge a round at another size or scale. A `healthy` finding is only a remark, and None means that all is well."""
    evidence = use.evidence
    retrain = f"To train for it, start a new run with {format_settings(use.settings)}."
    if fault := find_fault(evidence, round):
        return Finding(fault.kind, fault.reason, retrain)

    finding = Finding("healthy", "")
    gain = evidence.compare(evidence.objective, round)
    reason = describe_gain(evidence, gain)
    compare = f"Compare the samples at {use.name} in the report."
    num_observations = count_observations(evidence.num_scored_prompts, evidence.seeds_per_prompt)
    is_measurable = gain.count >= MIN_COUNT or (gain.count > 0 and evidence.num_scored_prompts == 1)
    if evidence.objective and (objection := _find_objection(evidence, round)):
        finding = objection._replace(advice=objection.advice or retrain)
    elif evidence.objective and gain.count < MIN_COUNT <= num_observations:
        finding = Finding("inconclusive", f"a sample of {gain.count} has scores", compare, TOO_FEW_SCORES)
    elif use.needs_gain and gain.count >= MIN_COUNT and evidence.rules_out_gain(round):
        finding = Finding("unimproved", f"{reason}, which rules out a useful gain", retrain)
    elif use.needs_gain and is_measurable and not keeps_gain(evidence, round):
        finding = Finding(
            "inconclusive", f"{reason}, which may be chance", _advise_seeds_first(evidence, round, retrain)
        )
    elif gain.count and not gain.excludes_zero:
        finding = Finding("healthy", f"{reason}, which may be chance")

    clauses = [finding.reason] if finding.reason else []
    if fallen := evidence.list_changed_rewards(round)[1]:
        clauses.append(f"it is worse in {format_changes(evidence, round, fallen)}")
        if finding.kind == "healthy":
            finding = finding._replace(recommendation=TRADE_OFF)
    clauses += list_symptoms(evidence, round)
    return finding._replace(reason=", and ".join(clauses)) if clauses else None


def _list_shortcuts(config: RunConfig, final: Mapping[FinalPart, PairedEvaluation]) -> list[str]:
    """Name what made training cheaper, if no evaluation has done without it."""
    shortcuts = []
    if quantization := config.model.quantization:
        shortcuts.append(f"{4 if quantization == 'nf4' else 8}-bit weights (model.quantization: {quantization})")
    if config.model.vae_tiling:
        shortcuts.append("images decoded in tiles (model.vae_tiling)")
    size = config.evaluation.full_size
    if size and "full-size" not in final:
        shortcuts.append(f"images of the training size instead of {size.width}x{size.height} pixels")
    return shortcuts


# ------------------------------------------------------------------------------------------------ advice


def advise_on_trade(config: RunConfig, fault: Fault) -> str:
    """Return a sentence on how to accept the losses of an over-optimized model. Empty for other faults."""
    if not fault.sacrificed:
        return ""
    setting = format_settings(suggest_accepting_losses(config, fault.sacrificed))
    return f"To accept the loss in {join_names(fault.sacrificed)}, start a new run with {setting}."


def _advise_on_strength(evidence: History, round: int, finding: Finding) -> str:
    """Advise on a model without a run folder, or at a strength that its run has not chosen."""
    if finding.kind == "healthy":
        return ""
    if finding.recommendation == ALREADY_MET:
        return finding.advice
    if finding.kind == "inconclusive":
        return "Compare the samples of both models yourself, or evaluate with more prompts and seeds."
    if compute_change(evidence.evaluations[round], evidence.base) == 0 and not evidence.base.is_offline:
        return (
            "The two models are the same, so train for longer. With `adapter.init_from`, both have that LoRA: to "
            "judge it, set `adapter.reference: base`, or call `evaluate_lora`."
        )
    if finding.kind in ("unchanged", "unimproved") and finding.recommendation != WORSE_OVERALL:
        return "Check that the rewards rank samples as you would. If they do, raise its strength, or train for longer."
    return "Lower its strength, or train again with smaller steps."


def _advise_on_fault(evidence: History, round: int, fault: Fault, history: History) -> str:
    if _has_gained_by_length(evidence, round):
        return _advise_on_truncation(history)
    advice = _advise_milder_run(history, round)
    if fault.kind != "collapsed":
        return f"{advice} {advise_on_trade(history.config, fault)}".strip()
    ratio = find_least_variety(evidence.evaluations[round], evidence.base).ratio
    setting = format_settings({"evaluation.min_diversity": ratio / 2})
    return f"{advice} If the task has only a few right answers, set {setting} instead."


def _advise_milder_run(history: History, round: int) -> str:
    """Advise a milder run than up to this round, and up to any later one with a fault."""
    last_harm = max([round, *(other for other in history.rounds if find_fault(history, other))])
    settings = suggest_milder_run(history.config, history.until(last_harm).reports)
    return f"For a smaller change, start a new run with {format_settings(settings)}."


def _has_gained_by_length(history: History, round: int) -> bool:
    """Return whether a round has raised the objective, and truncated texts are its only defect."""
    evaluation = history.evaluations[round]
    is_only_truncated = list_defects(evaluation, history.base) == [describe_truncation(evaluation, history.base)]
    return is_only_truncated and history.compare(history.objective, round).low > 0


def _advise_on_truncation(history: History) -> str:
    setting = format_settings(suggest_longer_texts(history.config))
    return f"To let its texts end, start a new run with {setting}, or add the reward `length` to keep them short."


def _advise_larger_evaluation(evidence: History, count: int) -> str:
    config = evidence.config
    if evidence.objective == HELD_OUT_PAIRS:
        fraction = (config.data and config.data.eval_fraction) or 0.0
        if not 0 < fraction < MAX_EVAL_FRACTION:
            return f"To measure the gain, add pairs to `data.path` until {GOOD_COUNT} are held out."
        remedy = format_settings({"data.eval_fraction": min(MAX_EVAL_FRACTION, fraction * GOOD_COUNT / max(1, count))})
    elif evidence.num_scored_prompts == 1:
        remedy = format_settings({"evaluation.seeds_per_prompt": GOOD_COUNT})
    else:
        remedy = f"at least {MIN_COUNT} prompts in `evaluation.prompts`, and better {GOOD_COUNT}"
    return f"To measure the gain, start a new run with {remedy}."


def _advise_on_open_gain(evidence: History, round: int, history: History) -> str:
    if evidence.objective == HELD_OUT_PAIRS:
        return "Compare the samples in the report, or use more pairs for training and evaluation."
    return _advise_seeds_first(evidence, round, _suggest_remedy(history, may_gain=True))


def _advise_on_bias(evidence: History, round: int, biased: Sequence[str], history: History) -> str:
    remedy = _suggest_remedy(history, may_gain=True)
    if any(evidence.compare(name, round).low > 0 for name in biased):  # the gain is clear, but the worst share stays
        return remedy
    return _advise_seeds_first(evidence, round, remedy, biased)


def _advise_seeds_first(evidence: History, round: int, remedy: str, names: Sequence[str] = ("reward",)) -> str:
    """Put more seeds before a remedy that takes training, if they would settle the gains in these rewards."""
    needed = [find_settling_seeds(evidence, round, name) for name in names if name in evidence.base.per_sample]
    if not needed or None in needed:
        return f"Compare the samples in the report. More seeds would probably not settle it. {remedy}"
    command = format_evaluate(evidence.config, seeds=max(filter(None, needed)))
    return f"More seeds should settle it, so first measure the gain with `{command}`. If it stays small: {remedy}"


def _advise_on_no_gain(history: History) -> str:
    last_gain = history.compare(history.objective, history.rounds[-1])
    may_gain = history.objective is not None and 2 * last_gain.high >= history.useful_gain  # in twice the rounds
    return _suggest_remedy(history, may_gain=may_gain)


def _suggest_remedy(history: History, *, may_gain: bool) -> str:
    """Give advice that fits all rounds, because the best one may have changed least."""
    config = history.config
    last_round = history.rounds[-1]
    faulty_rounds = [round for round in history.rounds if find_fault(history, round)]
    for round in faulty_rounds:
        if _has_gained_by_length(history, round):
            gain = describe_gain(history, history.compare(history.objective, round))
            return f"In round {round}, {gain}, but most texts are truncated. {_advise_on_truncation(history)}"

    if faulty_rounds:
        remedy = f"Some rounds did harm. {_advise_milder_run(history, faulty_rounds[-1])}"
    elif _has_only_ties(history):
        remedy = (
            "All samples of a prompt get the same score, so there is nothing to learn from. If that is the best "
            "score, the reward is already met. Otherwise, choose easier prompts, or reward partial success."
        )
    elif not any(has_changed(history.until(round), round) for round in history.rounds):
        settings = suggest_more_training(config, history.reports)
        remedy = f"To change the model more, start a new run with {format_settings(settings)}."
    elif history.base.is_offline or history.objective != "reward":
        remedy = "Check that the data is consistent, and use more of it for training and evaluation."
    elif may_gain:
        command = format_resume(config, rounds=max(config.rounds, 2 * last_round))
        remedy = f"Continue it with `{command}`"
        if config.budget:
            where = "that call" if config.paths.user_objects.exists() else "its config.yaml"
            remedy += f", after setting {format_settings({'budget': 2 * config.budget})} in {where}"
        remedy = f"A hard task can take thousands of samples. {remedy}."
    else:
        setting = format_settings({"sampling.samples_per_prompt": 2 * config.sampling.samples_per_prompt})
        remedy = (
            "Check with `raftdiff score` that the reward ranks samples as you would. If it does, start a new run with "
            f"{setting}."
        )
    return f"{remedy} See docs/recipe.md#no-gain."


def _has_only_ties(history: History) -> bool:
    """Return whether no reward has told two samples of a prompt apart, in the evaluations or in training."""
    if history.objective != "reward" or history.base.is_offline or any(report.selected for report in history.reports):
        return False
    for evaluation in history.evaluations.values():
        reward_N = np.array(evaluation.per_sample["reward"])
        # With one seed, only the scores of different prompts can be compared.
        reward_PK = reward_N.reshape(-1, history.seeds_per_prompt if history.seeds_per_prompt > 1 else len(reward_N))
        if (np.fmax.reduce(reward_PK, axis=1) > np.fmin.reduce(reward_PK, axis=1)).any():
            return False
    return True
