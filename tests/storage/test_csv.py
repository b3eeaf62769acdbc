"""The CSV files that users open in a spreadsheet."""

from __future__ import annotations

import csv

import pytest

from raftdiff.storage.files import write_csv


@pytest.mark.parametrize("text", ["=1+1", "+1", "-1+1", "@SUM(A1)", "\t=1+1", " =1+1"])
def test_formula_stays_text_and_number_stays_number(tmp_path, text):
    write_csv(tmp_path / "scores.csv", [text, "a=b", "c"], [[text, -1.5, None]])
    rows = list(csv.reader((tmp_path / "scores.csv").read_text().splitlines()))
    assert rows == [[f"'{text}", "a=b", "c"], [f"'{text}", "-1.5", ""]]
