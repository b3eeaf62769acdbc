"""Take the screenshots for docs/app.md: `python -m tools.docs.make_app_screenshots`.

It needs chromium and playwright, which `make test-app` installs, and at least one finished run of the toy model.
"""

from __future__ import annotations

import argparse
import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path

from playwright.sync_api import sync_playwright

from raftdiff.app.server import AppConfig, start
from raftdiff.runtime.processes.programs import configure_logging

IMAGES = Path(__file__).parents[2] / "docs" / "images"
# For each tab: what to click in turn, and what to wait for.
STEPS = {
    "start": (["a[data-tab=start]", "#rd-goal label"], "#rd-plan >> text=updates"),
    "lora": (["a[data-tab=lora]"], "#rd-run .pairs img"),
    "compare": (["#rd-try"], "#rd-compare-status .done"),
    "vote": (["a[data-tab=vote]"], "#rd-pair img"),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=Path, default=Path("runs"), help="the folder of runs (default: runs)")
    folder = parser.parse_args().runs
    configure_logging()
    with ExitStack() as stack:
        votes = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "runs"
        shutil.copytree(folder, votes, ignore=shutil.ignore_patterns("votes.sqlite*", "checkpoints"))
        _, url = start(AppConfig(runs=votes), stack)
        playwright = stack.enter_context(sync_playwright())
        arguments = ["--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu"]
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=arguments)
        page = browser.new_context(viewport={"width": 1280, "height": 900}, color_scheme="light").new_page()
        page.set_default_timeout(120_000)
        page.goto(url)
        page.wait_for_selector("body[data-tab]")
        for name, (clicks, result) in STEPS.items():
            for selector in clicks:
                page.click(selector)
            page.wait_for_selector(result)
            page.wait_for_timeout(1500)
            path = IMAGES / f"app-{name}-wide.png"
            page.screenshot(path=path)
            print(path)
        browser.close()


if __name__ == "__main__":
    main()
