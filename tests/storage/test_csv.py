"""The CSV files that users open in a spreadsheet."""

from __future__ import annotations

import csv

import pytest

from raftdiff.storage.files import write_csv


@pytest.mark.parametrize("text", ["=1+1", "+1", "-1+1", "@SUM(A1)", " =1+1"])
def test_formula_stays_text_and_number_stays_number(tmp_path, text):
    write_csv(tmp_path / "scores.csv", [text, "a=b", "c"], [[text, -1.5, None]])
    rows = list(csv.reader((tmp_path / "scores.csv").read_text().splitlines()))
    assert rows == [[f"'{text}", "a=b", "c"], [f"'{text}", "-1.5", ""]]


@pytest.mark.parametrize("delimiter", [",", ";", "\t"])
@pytest.mark.parametrize("text", ["ok;=1+1;", "\t=1+1", "ok\t@A1", 'ok;"=1+1', "ok\n=1+1", "ok,=1+1"])
def test_no_cell_is_a_formula_with_any_separator(tmp_path, text, delimiter):
    write_csv(tmp_path / "scores.csv", ["prompt", "completion", "score"], [[text, text, 1.5]])
    with (tmp_path / "scores.csv").open(newline="") as file:
        _, *rows = csv.reader(file, delimiter=delimiter)
    assert rows[0][0].replace("'", "").startswith(text)
    assert [cell for row in rows for cell in row if cell.lstrip(' "').startswith(("=", "@"))] == []
