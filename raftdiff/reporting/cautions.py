"""The cautions of a verdict: reasons for doubt that are not in the scores."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from raftdiff.config.schema import PROMPT_CHECK
from raftdiff.core.reward import WeightedReward
from raftdiff.core.types import Prompt
from raftdiff.runtime.checks import Check
from raftdiff.storage.reference_matches import MatchStore
from raftdiff.verdict.verdict import Verdict

PROMPTS_NOT_CHECKED = "whether its images follow their prompts was not checked"


def add_cautions(
    verdict: Verdict,
    *,
    checks: Iterable[Check],
    lacks_prompt_check: bool,
    unread_warning: str | None = None,
    overlap_warning: str | None = None,
    matches: MatchStore | None = None,
) -> Verdict:
    """Return the verdict with its cautions. Every verdict that a user sees goes through this function.

    Args:
        verdict: the verdict by the scores.
        checks: the numerical checks. Each one that did not pass is a caution.
        lacks_prompt_check: whether the first sentence must say that the prompts were not checked.
        unread_warning: the result of `describe_unread_prompts`, which the first sentence must have too.
        overlap_warning: a warning if the model was trained on evaluation prompts.
        matches: the nearest example image of each evaluation image, if the run has examples.
    """
    for clause in (PROMPTS_NOT_CHECKED if lacks_prompt_check else None, unread_warning):
        if clause and verdict.round:
            verdict = replace(verdict, summary=f"{verdict.summary.removesuffix('.')}; {clause}.")
    near_copies = _describe_near_copies(matches, verdict.round) if matches else None
    cautions = [overlap_warning, near_copies, *(check.warning for check in checks)]
    return replace(verdict, cautions=tuple(caution for caution in cautions if caution))


def describe_unread_prompts(rewards: Iterable[WeightedReward], prompts: Sequence[Prompt]) -> str | None:
    """Return a clause on the evaluation prompts that some of the rewards cannot read in full, if there are any."""
    clauses = []
    for weighted in rewards:
        name = "the prompt check" if weighted.reward.name == PROMPT_CHECK else weighted.reward.name
        if weighted.weight and (count := weighted.reward.can_read(prompts).count(False)):
            clauses.append(f"{name} could not read {count} of the {len(prompts)} prompts")
    return f"{' and '.join(clauses)} (too long, or not in English)" if clauses else None


def _describe_near_copies(store: MatchStore, round: int) -> str | None:
    matches = store.read_matches(round).values()
    num_copies = sum(match.is_near_copy for match in matches)
    if not num_copies:
        return None
    num_base_copies = sum(match.is_near_copy for match in store.read_matches(0).values())
    return (
        f"{num_copies} of the {len(matches)} evaluation images may be near copies of an example (base model: "
        f"{num_base_copies}). The report shows them. If they are copies, add examples or use an earlier round."
    )
