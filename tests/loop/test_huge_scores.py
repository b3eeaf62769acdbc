"""A single huge score does not cost a run its report."""

from __future__ import annotations

import pytest

from raftdiff.loop.rounds import run_rounds
from support.tiny_runs import RecordingDisplay, make_three_weights_run, make_tiny_config, redness


@pytest.mark.integration
@pytest.mark.parametrize("score", [1e30, -3e38])
@pytest.mark.parametrize("stage", [(0, "score held-out"), (1, "score"), (1, "score held-out")])
def test_run_with_one_huge_score_has_a_report(tmp_path, stage, score):
    pending = []

    def reward(images, prompts):
        scores = redness(images, prompts)
        return [pending.pop(), *scores[1:]] if pending else scores

    stages = []

    def at(*current):
        if current == stage and stage not in stages:
            pending.append(score)
        stages.append(current)

    config = make_tiny_config(tmp_path, rounds=1)
    result = run_rounds(make_three_weights_run(config, reward=reward, display=RecordingDisplay(at)))
    assert stage in stages
    assert result.verdict.summary in result.report_path.read_text(encoding="utf-8")
    assert result.notes == ()
