"""The claims of papers: their runs can be reused, and the documentation names each."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.claims import __main__ as claims
from benchmarks.claims.__main__ import CLAIMS
from benchmarks.claims.claim import Comparison

ROOT = Path(__file__).parents[2]


def test_claims_that_share_run_folder_agree_on_its_settings():
    configs = {}
    for name, claim in CLAIMS.items():
        if isinstance(claim.measure, Comparison):
            for arm in claim.measure.arms.values():
                config = claim.measure.on.config("runs", replace(arm, data=None))
                assert configs.setdefault(config.name, config) == config, f"{name}, {config.name}"
    assert "rest-g1i4" in configs


def test_each_claim_has_row_in_documentation_with_its_command():
    page = (ROOT / "benchmarks" / "claims.md").read_text(encoding="utf-8")
    assert sorted(re.findall(r"\| `python -m benchmarks\.claims (\w+)` \|$", page, re.MULTILINE)) == sorted(CLAIMS)


def test_all_claims_are_checked_unless_some_are_named(monkeypatch, capsys, tmp_path):
    checked = []
    monkeypatch.setattr(claims, "check_all", lambda output, processes: checked.append((output, processes)))
    claims.main(["--output", str(tmp_path), "--processes", "3"])
    assert checked == [(str(tmp_path), 3)]
    claims.main(["D2", "--output", str(tmp_path)])
    assert "D2 holds" in capsys.readouterr().out and len(checked) == 1
    with pytest.raises(SystemExit):
        claims.main(["d2", "x9"])
    assert "no such claim: x9 (choose from" in capsys.readouterr().err
