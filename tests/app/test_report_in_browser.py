"""The report of a run on the screen of a phone."""

from __future__ import annotations

import shutil

import pytest

import raftdiff
from support.tiny_runs import Redness, make_tiny_config, make_tiny_pipeline

sync_api = pytest.importorskip("playwright.sync_api")
pytestmark = pytest.mark.app

COUNT_CLIPPED_TABLES = (
    "[...document.querySelectorAll('.scroll')].filter(box => box.scrollWidth > box.clientWidth).length"
)
LIST_BROKEN_WORDS = """[...document.querySelectorAll('td, th')].flatMap(cell => {
    const text = cell.firstChild
    if (text?.nodeType !== Node.TEXT_NODE) return []
    return [...text.data.matchAll(/[a-z]+/gi)].filter(word => {
        const range = new Range()
        range.setStart(text, word.index)
        range.setEnd(text, word.index + word[0].length)
        return range.getClientRects().length > 1
    }).map(word => word[0])
})"""


def test_tables_are_readable_at_390_pixels(tmp_path):
    names = ["brightness", "aesthetic", "clip", "shapes-oracle"]
    config = make_tiny_config(tmp_path, rounds=1, rewards=[{"name": name} for name in names])
    run = raftdiff.build(config, pipeline=make_tiny_pipeline(), rewards={name: Redness() for name in names})
    report = raftdiff.run_rounds(run).report_path
    with sync_api.sync_playwright() as playwright:
        chromium = shutil.which("chromium") or shutil.which("google-chrome")
        browser = playwright.chromium.launch(executable_path=chromium, args=["--no-sandbox", "--disable-gpu"])
        page = browser.new_page(viewport={"width": 390, "height": 844})
        page.goto(report.as_uri())
        assert page.locator("#objectives").is_visible()
        assert page.evaluate(LIST_BROKEN_WORDS) == []
        assert page.evaluate(COUNT_CLIPPED_TABLES) == 0
        assert page.evaluate("document.documentElement.scrollWidth") == 390
