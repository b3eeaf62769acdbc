"""No test leaves an app working, and no page in a browser logs an error or calls another server."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlsplit

import pytest

from support.timeouts import HANG_TIMEOUT_S
from support.tiny_app import RestartableApp, wait_until_idle

WIDE = {"width": 1280, "height": 800}
# Gradio logs the first for each upload, and the others for the calls that a reload ends.
EXPECTED_MESSAGES = re.compile(
    "Method not implemented|AbortError|TypeError: (network error|Failed to fetch)|.*Connection errored out"
)


@pytest.fixture(autouse=True)
def idle_apps() -> Iterator[None]:
    """Let an app that several tests share finish the requests of one before the next begins."""
    yield
    wait_until_idle()


@pytest.fixture(scope="module")
def app(runs) -> Iterator[RestartableApp]:
    """One app for a file of tests, on its fixture `runs` and the model beside them."""
    with RestartableApp(runs, base=str(runs.parent / "model")) as app:
        yield app


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    from support.browser import sync_api

    with sync_api.sync_playwright() as playwright:
        chromium = shutil.which("chromium") or shutil.which("google-chrome")
        arguments = ["--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu"]
        opened = playwright.chromium.launch(executable_path=chromium, args=arguments)
        yield opened
        opened.close()


@pytest.fixture
def visit(browser) -> Iterator[Any]:
    """Open pages. In the end, none may have logged an error, failed a request or called another server."""
    problems: list[str] = []
    contexts = []

    def open_page(
        url: str, viewport: dict[str, int] = WIDE, scheme: str = "light", login: str = "", beside: Any = None
    ) -> Any:
        """Open a URL in a new browser, or in another tab of the browser that has the page `beside`."""
        context = beside.context if beside else browser.new_context(viewport=viewport, color_scheme=scheme)
        contexts.append(context)
        page = context.new_page()
        page.set_default_timeout(1000 * HANG_TIMEOUT_S)
        own = urlsplit(url).netloc

        def requested(request: Any) -> None:
            if request.url.startswith("http") and urlsplit(request.url).netloc != own:
                problems.append(f"request to {request.url}")

        def logged(message: Any) -> None:
            if message.type in ("error", "warning") and not EXPECTED_MESSAGES.match(message.text):
                problems.append(f"{message.type}: {message.text}")

        if login:  # until then, Gradio's own requests fail
            page.goto(url)
            for field, value in zip(("text", "password"), login.split(":"), strict=True):
                page.fill(f"input[type={field}]", value)
            page.get_by_role("button", name="Login").click()
            page.wait_for_selector("body[data-tab]")
        page.on("console", logged)
        page.on("pageerror", lambda error: problems.append(f"script: {error}"))
        page.on("request", requested)
        page.on("response", lambda r: problems.append(f"{r.status} {r.url}") if r.status >= 400 else None)
        page.goto(url)
        page.wait_for_selector("body[data-tab]")
        if "prompt=" in url:
            page.wait_for_selector("#rd-board .empty, #rd-board img, [data-testid=toast-body]")
        return page

    yield open_page
    for context in contexts:
        context.close()
    assert problems == []


@pytest.fixture
def no_estimate(monkeypatch) -> None:
    """Save the time that the estimate's process takes to start."""
    monkeypatch.setattr("raftdiff.app.tabs.start.MAX_LIVE_ROUNDS", 0)
