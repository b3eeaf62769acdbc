"""The cautions of a verdict: reasons for doubt that are not in the scores."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from raftdiff.runtime.checks import Check
from raftdiff.storage.reference_matches import MatchStore
from raftdiff.verdict.verdict import Verdict

PROMPTS_NOT_CHECKED = "whether its images follow their prompts was not checked"


def add_cautions(
    verdict: Verdict,
    *,
    checks: Iterable[Check],
    lacks_prompt_check: bool,
    overlap_warning: str | None = None,
    matches: MatchStore | None = None,
) -> Verdict:
    """Return the verdict with its cautions. Every verdict that a user sees goes through this function.

    Args:
        verdict: the verdict by the scores.
        checks: the numerical checks. Each one that did not pass is a caution.
        lacks_prompt_check: whether the first sentence must say that the prompts were not checked.
        overlap_warning: a warning if the model was trained on evaluation prompts.
        matches: the nearest example image of each evaluation image, if the run has examples.
    """
    if lacks_prompt_check and verdict.round:
        verdict = replace(verdict, summary=f"{verdict.summary.removesuffix('.')}; {PROMPTS_NOT_CHECKED}.")
    near_copies = _describe_near_copies(matches, verdict.round) if matches else None
    cautions = [overlap_warning, near_copies, *(check.warning for check in checks)]
    return replace(verdict, cautions=tuple(caution for caution in cautions if caution))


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
