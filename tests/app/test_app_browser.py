"""The app in a browser. No page may log an error in the console or send a request to another server."""

from __future__ import annotations

import io
import json
import os
import re
import shutil
import signal
import threading
import time
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from diffusers import UNet2DConditionModel
from gradio_client import Client
from PIL import Image
from torch.nn.modules.module import register_module_forward_pre_hook

from raftdiff.app.arena.votes import VoteStore
from raftdiff.app.runs import RunIndex
from raftdiff.app.training.queue import TrainingQueue
from raftdiff.config.loading import dump_config, load_config
from raftdiff.data.references import load_references
from raftdiff.data.user_data import load_images
from raftdiff.storage.lock import RunLock
from raftdiff.storage.metrics import append_metrics, read_metrics
from support.data import make_data_config
from support.references import BLUE, RED, TOY_REFERENCE_REWARDS, save_tiny_dino, write_examples
from support.timeouts import HANG_TIMEOUT_S
from support.tiny_app import (
    find_free_port,
    make_run,
    read_votes,
    run_config,
    save_model,
    serve_app,
    serve_process,
    vote_for_red,
)
from support.tiny_runs import make_tiny_config

pytestmark = pytest.mark.app
sync_api = pytest.importorskip("playwright.sync_api", reason="`make test-app` installs playwright")
Axe = pytest.importorskip("axe_playwright_python.sync_playwright").Axe
expect = sync_api.expect
expect.set_options(timeout=1000 * HANG_TIMEOUT_S)

WIDE, NARROW = {"width": 1280, "height": 900}, {"width": 390, "height": 844}
HOSTILE = '<img src=x onerror="window.hit=1"><script>window.hit=1</script>${window.hit=1}{{7*7}}'


@pytest.fixture(scope="module")
def runs(tmp_path_factory) -> Path:
    """Two finished runs of the tiny model."""
    folder = tmp_path_factory.mktemp("browser")
    save_model(folder / "model")
    for seed, name in enumerate(("first", "second")):
        make_run(folder / "runs", name, folder / "model", seed=seed)
    return folder / "runs"


@pytest.fixture(scope="module")
def app(runs) -> Iterator[str]:
    config = run_config(runs, "long", runs.parent / "model", rounds=1000, evaluation={"every": 1000})
    (runs.parent / "long.yaml").write_text(dump_config(config))
    like = make_tiny_config(runs, name="like", model=config.model, rounds=1, **TOY_REFERENCE_REWARDS)
    (runs.parent / "like.yaml").write_text(dump_config(like))
    configs = [runs.parent / "long.yaml", runs.parent / "like.yaml"]
    with serve_app(runs, base=str(runs.parent / "model"), configs=configs) as url:
        yield url


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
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

    def open_page(url: str, viewport: dict[str, int] = WIDE, scheme: str = "light") -> Any:
        context = browser.new_context(viewport=viewport, color_scheme=scheme, accept_downloads=True)
        contexts.append(context)
        page = context.new_page()
        page.set_default_timeout(1000 * HANG_TIMEOUT_S)
        own = urlsplit(url).netloc

        def requested(request: Any) -> None:
            if request.url.startswith("http") and urlsplit(request.url).netloc != own:
                problems.append(f"request to {request.url}")

        def logged(message: Any) -> None:
            if message.type in ("error", "warning") and message.text != "Method not implemented.":  # of each upload
                problems.append(f"{message.type}: {message.text}")

        page.on("console", logged)
        page.on("pageerror", lambda error: problems.append(f"script: {error}"))
        page.on("request", requested)
        page.on("response", lambda r: problems.append(f"{r.status} {r.url}") if r.status >= 400 else None)
        page.goto(url)
        page.wait_for_selector("#rd-draw")
        return page

    yield open_page
    for context in contexts:
        context.close()
    assert problems == []


@contextmanager
def slow_generation() -> Iterator[None]:
    """Context manager in which each denoising step of the app waits for two seconds, without taking a core.

    A request with 150 steps then outlasts `HANG_TIMEOUT_S` on any machine, unless it is canceled.
    """
    released = threading.Event()

    def wait(module: object, args: object) -> None:
        if isinstance(module, UNet2DConditionModel):
            released.wait(2)

    try:
        with register_module_forward_pre_hook(wait):
            yield
    finally:
        released.set()


def generate(page: Any, prompt: str = "a red circle", seeds: str = "0-1") -> None:
    page.fill("#rd-prompts textarea", prompt)
    page.fill("#rd-seeds textarea, #rd-seeds input", seeds)
    page.click("#rd-draw")
    page.wait_for_selector("#rd-compare-status .done")


def open_tab(page: Any, name: str) -> None:
    # Narrow windows have the last tabs in a menu.
    tab = page.get_by_role("tab", name=name)
    if not tab.is_visible():
        page.get_by_label("More tabs").click()
        tab = page.locator(".overflow-dropdown button", has_text=name)
    tab.click()


def read_columns(page: Any) -> list[str]:
    """The models in the first row of the board."""
    return page.locator("#rd-board section").first.locator("figcaption").all_inner_texts()


def set_number(page: Any, slider: str, value: str) -> None:
    number = page.locator(f"{slider} input[type=number]")
    number.fill(value)
    number.press("Enter")
    number.blur()


def expand_section(page: Any, accordion: str) -> None:
    """Open it, and wait until it is painted: just before that, gradio sets the first values of what is in it again."""
    page.click(f"{accordion} button")
    expect(page.locator(f"{accordion} input").first).to_be_visible()
    page.evaluate("() => new Promise(painted => requestAnimationFrame(() => requestAnimationFrame(painted)))")


# ------------------------------------------------------------------------------------------------ Compare


def test_comparison_marks_highest_scores(app, visit):
    page = visit(app)
    generate(page)
    assert page.locator("#rd-board section h4").all_inner_texts() == ["a red circle seed 0", "a red circle seed 1"]
    assert sorted(read_columns(page)) == ["base", "first", "second"]
    for section in page.locator("#rd-board section").all():
        assert section.locator("img").count() == 3
        scores: dict[str, list[float]] = {}
        starred: dict[str, list[float]] = {}
        for row in section.locator(".scores div").all():
            name, value = row.locator("dt").inner_text(), row.locator("dd").inner_text()
            number = float(value.replace("★", "").replace("\N{MINUS SIGN}", "-"))
            scores.setdefault(name, []).append(number)
            if "★" in value:
                starred.setdefault(name, []).append(number)
        assert scores.keys() == {"jpeg", "shapes-rating"}
        assert all(values == [max(scores[name])] for name, values in starred.items())
    page.locator("#rd-slider").scroll_into_view_if_needed()
    expect(page.locator("#rd-slider img").first).to_be_visible()
    assert page.locator("#rd-slider img").first.evaluate("image => image.naturalWidth") == 512


def test_link_and_download_preserve_settings(app, visit):
    page = visit(app)
    page.locator("#rd-loras label", has_text="second").locator("input").uncheck()
    generate(page, "a blue & red <square>", "3, 5")
    expect(page.locator("#rd-link textarea, #rd-link input")).to_have_value(re.compile(r"^http://.*\?prompt="))
    link = page.locator("#rd-link textarea, #rd-link input").input_value()
    assert page.url == link
    with page.expect_download() as download:
        page.click("#rd-download")
    with zipfile.ZipFile(io.BytesIO(Path(download.value.path()).read_bytes())) as file:
        settings = json.loads(file.read("settings.json"))
        sizes = {Image.open(file.open(name)).size for name in file.namelist() if name.endswith(".png")}
    assert settings["prompts"] == ["a blue & red <square>"] and settings["seeds"] == [3, 5] and sizes == {(16, 16)}
    first = page.locator("#rd-board img").first.get_attribute("src")

    again = visit(link)
    expect(again.locator("#rd-prompts textarea")).to_have_value("a blue & red <square>")
    expect(again.locator("#rd-compare-status")).to_contain_text("Click Generate")
    again.click("#rd-draw")
    again.wait_for_selector("#rd-compare-status .done")
    assert read_columns(again) == ["base", "first"]
    assert again.locator("#rd-board img").first.get_attribute("src") == first


def test_slider_mixes_loras(app, visit):
    page = visit(app)
    generate(page)
    expand_section(page, "#rd-mix")
    set_number(page, "#rd-weight-0", "0.5")
    expect(page.locator("#rd-board section").first.locator("figcaption")).to_have_count(4)
    assert read_columns(page)[-1] == "mix"
    before = page.locator("#rd-board section").first.locator("img").last.get_attribute("src")
    set_number(page, "#rd-weight-1", "1.5")
    mixed = page.locator("#rd-board section").first.locator("img").last
    expect(mixed).not_to_have_attribute("src", before)


@pytest.mark.slow
def test_slider_change_during_generation_is_deferred(app, visit):
    page = visit(app)
    expand_section(page, "#rd-mix")
    set_number(page, "#rd-steps", "30")
    page.fill("#rd-prompts textarea", "a yellow star")
    page.fill("#rd-seeds textarea, #rd-seeds input", "0")
    with slow_generation():
        page.click("#rd-draw")
        expect(page.locator("#rd-compare-status")).to_contain_text("Generating")
        for weight in ("0.5", "1.5"):
            set_number(page, "#rd-weight-0", weight)
    link = page.locator("#rd-link textarea, #rd-link input")
    expect(link).to_have_value(re.compile(r"&mix=1\.5%3A"))
    assert read_columns(page)[-1] == "mix"


def test_generation_shows_steps_and_can_be_canceled(app, visit):
    page = visit(app)
    set_number(page, "#rd-steps", "150")
    page.fill("#rd-prompts textarea", "one\ntwo\nthree\nfour")
    page.fill("#rd-seeds textarea, #rd-seeds input", "0-3")
    with slow_generation():
        page.click("#rd-draw")
        status = page.locator("#rd-compare-status")
        expect(status).to_contain_text(re.compile(r"Generating with (base|first|second|dropped): step \d+ of"))
        expect(page.locator("#rd-device")).to_contain_text("busy")
        page.click("#rd-cancel")
        expect(status).to_contain_text("Canceled")
        expect(page.locator("#rd-device")).to_contain_text("idle")
    set_number(page, "#rd-steps", "2")
    generate(page)


@pytest.mark.slow
def test_queue_shows_position(app, visit):
    first, second = visit(app), visit(app)
    set_number(first, "#rd-steps", "150")
    first.fill("#rd-prompts textarea", "one\ntwo")
    first.fill("#rd-seeds textarea, #rd-seeds input", "0-7")
    with slow_generation():
        first.click("#rd-draw")
        expect(first.locator("#rd-compare-status")).to_contain_text("Generating")
        second.fill("#rd-prompts textarea", "another prompt")
        second.click("#rd-draw")
        expect(second.locator("#rd-compare-status")).to_contain_text("Waiting for the device: 1 ahead of you")
        first.click("#rd-cancel")
        expect(second.locator("#rd-compare-status")).to_contain_text("Generating")
    second.wait_for_selector("#rd-compare-status .done")


@pytest.mark.slow
def test_closing_page_cancels_request(app, visit):
    leaving, staying = visit(app), visit(app)
    set_number(leaving, "#rd-steps", "150")
    leaving.fill("#rd-prompts textarea", "one more\nand another")
    leaving.fill("#rd-seeds textarea, #rd-seeds input", "0-15")
    with slow_generation():
        leaving.click("#rd-draw")
        expect(staying.locator("#rd-device")).to_contain_text("busy")
        leaving.close()
        expect(staying.locator("#rd-device")).to_contain_text("idle")
    generate(staying, "after the other page closed", "0")
    expect(staying.locator("#rd-device")).to_contain_text("idle")


@pytest.mark.slow
def test_best_of_n_images_are_labeled(app, visit):
    page = visit(app)
    expand_section(page, "#rd-more")
    set_number(page, "#rd-best-of", "3")
    generate(page, seeds="0")
    expect(page.locator("#rd-board .badge")).to_have_text(["best of 3"] * 3)


@pytest.mark.slow
def test_loras_rewards_and_arena_pairs_can_be_added(app, runs, visit, tmp_path):
    [weights] = (runs / "first" / "lora").glob("*.safetensors")
    shutil.copy(weights, tmp_path / "dropped.safetensors")
    page = visit(app)
    page.click("#rd-add-lora button")
    page.locator("#rd-add-lora input[type=file]").set_input_files(tmp_path / "dropped.safetensors")
    expect(page.locator("#rd-loras")).to_contain_text("dropped")
    generate(page)
    expect(page.locator("#rd-board section").first.locator("figcaption").last).to_have_text("dropped")

    page.click("#rd-score-with button")
    choose(page, "#rd-reward", "shapes-oracle")
    page.click("#rd-score")
    expect(page.locator("#rd-board")).to_contain_text("shapes-oracle")

    page.click("#rd-send")
    expect(page.locator("#rd-sent")).to_contain_text("The Arena shows this pair next")
    open_tab(page, "Arena")
    expect(page.locator("#rd-pair")).to_contain_text("a red circle")


def test_errors_are_displayed(app, visit):
    page = visit(app)
    for prompt, seeds, message in (
        ("", "0", "Enter a prompt first"),
        ("a", "x", "seeds: 'x'"),
        ("a", "0-50", "16"),
    ):
        page.fill("#rd-prompts textarea", prompt)
        page.fill("#rd-seeds textarea, #rd-seeds input", seeds)
        page.click("#rd-draw")
        expect(page.get_by_test_id("toast-body").filter(has_text=message)).to_be_visible()
    bad = visit(f"{app}?prompt=a&steps=0")
    expect(bad.get_by_test_id("toast-body")).to_contain_text("this link: steps")


def test_prompt_html_is_escaped(app, visit):
    page = visit(app)
    generate(page, HOSTILE, "0")
    assert HOSTILE in page.locator("#rd-board h4").inner_text()
    assert page.evaluate("window.hit") is None
    assert page.locator("#rd-board script, #rd-board img[src=x]").count() == 0


# ------------------------------------------------------------------------------------------------ Arena


def test_votes_are_blind_counted_and_exported(app, runs, visit, tmp_path):
    before = len(read_votes(runs, runs.parent / "model"))
    page = visit(app)
    open_tab(page, "Arena")
    for act, message in (
        (lambda: page.keyboard.press("ArrowLeft"), "left is better"),
        (lambda: page.keyboard.press("ArrowUp"), "a tie"),
        (lambda: page.click("#rd-bad"), "both are bad"),
        (lambda: page.click("#rd-right"), "right is better"),
    ):
        expect(page.locator("#rd-pair img")).to_have_count(2)
        shown = page.locator("#rd-pair").inner_html()
        assert "first" not in shown and "second" not in shown and "base" not in re.sub(r"base64,[^\"]*", "", shown)
        left = page.locator("#rd-pair img").first.get_attribute("src")
        act()
        expect(page.locator("#rd-reveal")).to_contain_text(message)
        assert re.search(r"Left was (base|first|second|dropped)", page.locator("#rd-reveal").inner_text())
        expect(page.locator("#rd-pair img").first).not_to_have_attribute("src", left)
    votes = read_votes(runs, runs.parent / "model")
    assert [vote.choice for vote in votes[before:]] == ["left", "tie", "bad", "right"]
    page.click("#rd-export")
    expect(page.locator("#rd-arena-status")).to_contain_text("Download them below")
    with page.expect_download() as download:
        page.locator("#rd-file a[download]").first.click()
    path = tmp_path / "votes.parquet"
    shutil.copy(download.value.path(), path)
    decided = sum(vote.choice in ("left", "right") for vote in votes)
    assert len(list(load_images(make_data_config(path), pairs=True, sizes=[(16, 16)]))) == decided


@pytest.mark.slow
def test_votes_train_first_lora_for_next_pairs(runs, visit, tmp_path):
    model = runs.parent / "model"
    votes_config = make_tiny_config(
        tmp_path,
        rounds=1,
        model={"path": str(model)},
        data="votes.parquet",
        rewards=[{"name": "preference", "options": {"model": str(save_tiny_dino(tmp_path / "dino"))}}],
    )
    (tmp_path / "prompts.txt").write_text("\n".join(f"picture {index}" for index in range(10)))
    (tmp_path / "short.yaml").write_text(dump_config(votes_config))
    with serve_app(
        tmp_path, base=str(model), configs=[tmp_path / "short.yaml"], prompts=str(tmp_path / "prompts.txt")
    ) as url:
        page = visit(url)
        open_tab(page, "Arena")
        learning = page.locator("#rd-learning-status")
        expect(learning).to_contain_text("winner: 0. Training needs 50 more")
        expect(page.locator("#rd-pair img")).to_have_count(2)
        page.click("#rd-left")
        expect(page.locator("#rd-reveal")).to_contain_text("Right was base")
        page.click("#rd-train-votes")
        expect(page.get_by_test_id("toast-body")).to_contain_text("needs 49 more")

        vote_for_red(VoteStore(tmp_path / "votes.sqlite", str(model)), 49)
        expect(learning).to_contain_text("winner: 50.")
        page.click("#rd-train-votes")
        expect(learning).to_contain_text("with the LoRA 'votes'", timeout=300_000)
        expect(learning).to_contain_text("The reward from 50 votes predicts")
        expect(learning).to_contain_text("vote on 20 more blind pairs")
        images = page.locator("#rd-pair img")
        old_image = images.first.get_attribute("src")
        page.click("#rd-tie")  # on the pair from before the training
        expect(images.first).not_to_have_attribute("src", old_image)
        expect(images).to_have_count(2)
        assert images.first.get_attribute("src") != images.last.get_attribute("src")  # of one seed
        page.click("#rd-left")
        expect(page.locator("#rd-reveal")).to_contain_text("was votes")
        expect(page.locator("#rd-reveal")).to_contain_text("was base")
        expect(learning).to_contain_text("vote on 19 more blind pairs")
        page.close()


@pytest.mark.slow
def test_arrow_keys_vote_only_in_arena_outside_text_fields(app, runs, visit):
    page = visit(app)
    open_tab(page, "Arena")
    expect(page.locator("#rd-pair img")).to_have_count(2)
    open_tab(page, "Compare")
    before = len(read_votes(runs, runs.parent / "model"))
    page.focus("#rd-prompts textarea")
    page.keyboard.press("ArrowLeft")
    page.click("#rd-header h1")
    page.keyboard.press("ArrowLeft")  # the arena is hidden
    generate(page)
    assert len(read_votes(runs, runs.parent / "model")) == before


# ------------------------------------------------------------------------------------------------ Runs


def test_run_page_shows_verdict_charts_images_and_cost(app, runs, visit):
    page = visit(app)
    open_tab(page, "Runs")
    verdict = RunIndex(runs).open(RunIndex(runs).names()[0]).verdict
    expect(page.locator("#rd-view .verdict")).to_contain_text(verdict.message)
    titles = page.locator("#rd-view .chart-title").all_inner_texts()
    assert any("jpeg" in t and "trained" in t for t in titles)
    assert any("shapes-rating" in t and "not trained on" in t for t in titles)
    assert page.locator("#rd-view .rounds thead th").all_inner_texts() == ["Prompt", "base", "round 1", "round 2"]
    assert page.locator("#rd-view .rounds tbody tr").count() == 4
    assert page.locator("#rd-view .pairs figure").count() == 4
    assert "evaluate" in page.locator("#rd-view").inner_text()

    choose(page, "#rd-prompt", "a blue square")
    expect(page.locator("#rd-view .rounds tbody tr")).to_have_count(1)
    expect(page.locator("#rd-view .pairs figcaption")).to_have_text(["a blue square"])
    choose(page, "#rd-other", "first")
    expect(page.locator("#rd-view .verdict")).to_have_count(2)
    expect(page.locator("#rd-view .chart").first.locator(".legend span")).to_have_count(2)


def choose(page: Any, dropdown: str, option: str) -> None:
    page.click(f"{dropdown} input")
    page.get_by_role("option", name=option, exact=True).click()


@pytest.mark.slow
def test_run_page_updates_during_training(app, runs, visit):
    """The run's metrics grow and its lock is held while the page is open."""
    live = runs / "live"
    shutil.copytree(runs / "first", live)
    shutil.rmtree(live / "lora")
    reports = read_metrics(live / "metrics.jsonl")
    (live / "metrics.jsonl").unlink()
    for report in reports[:2]:
        append_metrics(live / "metrics.jsonl", report)
    try:
        with RunLock(live):
            page = visit(app)
            open_tab(page, "Runs")
            expect(page.locator("#rd-view .verdict h3")).to_contain_text("training, 1 of 2 rounds done")
            append_metrics(live / "metrics.jsonl", replace(reports[2], costs=reports[2].costs))
            expect(page.locator("#rd-view .verdict h3")).to_contain_text("training, 2 of 2 rounds done")
        expect(page.locator("#rd-view .verdict h3")).to_contain_text("not finished")
    finally:
        shutil.rmtree(live)


# ------------------------------------------------------------------------------------------------ Train


def test_estimate_follows_form(app, visit):
    page = visit(app)
    open_tab(page, "Train")
    expect(page.locator("#rd-name textarea, #rd-name input")).to_have_value("long")
    for rounds, expected in (("7", "rounds: 7,"), ("-1", "No estimate"), ("12", "rounds: 12,")):
        page.fill("#rd-rounds input", rounds)
        expect(page.locator("#rd-plan")).to_contain_text(expected)
    page.click("#rd-estimate")
    expect(page.locator("#rd-plan")).to_contain_text("estimated from a probe")


def drop_files(page: Any, box: str, folder: Path) -> None:
    """Drag the PNG files of a folder onto an upload box."""
    transfer = page.evaluate_handle(
        """files => {
          const transfer = new DataTransfer();
          for (const [name, bytes] of files)
            transfer.items.add(new File([new Uint8Array(bytes)], name, {type: "image/png"}));
          return transfer;
        }""",
        [[file.name, list(file.read_bytes())] for file in sorted(folder.iterdir())],
    )
    page.locator(f"{box} button", has_text="Drop").dispatch_event("drop", {"dataTransfer": transfer})
    expect(page.locator(f"{box} tr")).to_have_count(len(list(folder.iterdir())))


def test_run_on_dropped_images(app, runs, visit, tmp_path):
    liked = write_examples(tmp_path / "liked", 10, RED)
    shutil.copy(liked / "0.png", liked / "copy.png")
    page = visit(app)
    open_tab(page, "Train")
    expect(page.locator("#rd-name textarea, #rd-name input")).to_have_value("long")
    choose(page, "#rd-start", "file like.yaml")
    expect(page.locator("#rd-plan")).to_contain_text("needs example images")
    page.click("#rd-examples button")
    drop_files(page, "#rd-liked", liked)
    expect(page.locator("#rd-plan")).to_contain_text("0.png and copy.png are the same image")
    page.locator("#rd-liked tr", has_text="copy").get_by_role("button").click()
    expect(page.locator("#rd-plan")).to_contain_text("rounds: 1,")
    drop_files(page, "#rd-disliked", write_examples(tmp_path / "disliked", 3, BLUE))
    (tmp_path / "1.txt").write_text("on a desk")
    page.locator("#rd-liked input[type=file]").set_input_files(tmp_path / "1.txt")
    expect(page.locator("#rd-liked tr")).to_have_count(11)
    page.fill("#rd-trigger textarea, #rd-trigger input", "sks")
    page.click("#rd-begin")
    try:
        expect(page.locator("#rd-jobs .queue")).to_contain_text("ended")
        settings = load_config(runs / "like" / "config.yaml").references
        assert settings.trigger == "sks"
        assert Path(settings.path, "1.txt").read_text() == "on a desk"
        references = load_references(settings)
        assert (len(references.train), len(references.held_out), len(references.disliked)) == (8, 2, 3)
        page.close()
        report = page.context.new_page()
        report.goto((runs / "like" / "report.html").as_uri())
        expect(report.locator("#nearest figure").first.locator("img")).to_have_count(2)
    finally:
        page.close()
        shutil.rmtree(runs / "like", ignore_errors=True)
        shutil.rmtree(TrainingQueue(runs, ["cpu"]).folder / "like", ignore_errors=True)


def test_uploaded_photos_lead_to_new_images(runs, visit, tmp_path):
    photos = tmp_path / "photos"
    photos.mkdir()
    for index, place in enumerate(["on a beach", "in a car", "at night", "in the snow", "on a sofa"]):
        Image.new("RGB", (36, 64), (250, 40 * index, 0)).save(photos / f"IMG_{index}.JPG")
        (photos / f"IMG_{index}.txt").write_text(f"photo, zwx dog, {place}")
    model = str(runs.parent / "model")
    config = make_tiny_config(tmp_path, name="dog", model=model, algorithm="sft", rounds=1, **TOY_REFERENCE_REWARDS)
    (tmp_path / "dog.yaml").write_text(dump_config(config))
    with serve_app(tmp_path / "runs", base=model, configs=[tmp_path / "dog.yaml"]) as url:
        page = visit(url)
        open_tab(page, "Train")
        expect(page.locator("#rd-name textarea, #rd-name input")).to_have_value("dog")
        page.click("#rd-examples button")
        page.locator("#rd-liked input[type=file]").set_input_files(sorted(photos.iterdir()))
        expect(page.locator("#rd-liked tr")).to_have_count(10)
        expect(page.locator("#rd-trigger-choice label")).to_have_text(["photo", "zwx dog", "(no trigger)"])
        page.get_by_role("radio", name="zwx dog").check()
        expect(page.locator("#rd-trigger textarea, #rd-trigger input")).to_have_value("zwx dog")
        page.click("#rd-begin")
        expect(page.locator("#rd-jobs .queue")).to_contain_text("ended")
        assert read_metrics(tmp_path / "runs" / "dog" / "metrics.jsonl")[1].selected == 4

        open_tab(page, "Compare")
        page.get_by_role("checkbox", name="dog").check()
        generate(page, "a red circle", seeds="0")
        expect(page.locator("#rd-board")).to_contain_text("zwx dog, a red circle")
        base, trained = (image.get_attribute("src") for image in page.locator("#rd-board img").all())
        assert base != trained
        page.close()


@pytest.mark.slow
def test_run_start_monitor_stop_and_resume(app, runs, visit, tmp_path):
    (tmp_path / "prompts.txt").write_text("a red circle\na blue square\n")
    page = visit(app)
    open_tab(page, "Train")
    expect(page.locator("#rd-name textarea, #rd-name input")).to_have_value("long")
    with page.expect_file_chooser() as chooser:
        page.click("#rd-read-file")
    chooser.value.set_files(tmp_path / "prompts.txt")
    expect(page.locator("#rd-train-prompts textarea")).to_have_value("a red circle\na blue square\n")
    page.click("#rd-begin")
    expect(page.locator("#rd-train-status")).to_contain_text("Queued long")
    jobs, state = page.locator("#rd-jobs .queue"), page.locator("#rd-jobs .verdict h3")
    try:
        expect(state).to_contain_text(re.compile(r"training, [1-9]\d* of 1000 rounds done"))
        expect(page.locator("#rd-jobs .samples img").first).to_be_visible()
        assert load_config(runs / "long" / "config.yaml").prompts.source == ["a red circle", "a blue square"]

        page.fill("#rd-name textarea, #rd-name input", "next")
        page.click("#rd-begin")
        expect(jobs).to_contain_text("waiting, 1 ahead")
        page.click("#rd-stop")
        expect(jobs).not_to_contain_text("waiting")

        choose(page, "#rd-job", "long")
        page.click("#rd-stop")
        expect(state).to_contain_text("not finished")
        expect(jobs).to_contain_text("ended")
        page.click("#rd-resume")
        expect(page.locator("#rd-jobs pre")).to_contain_text("resumed after round")
    finally:
        queue = TrainingQueue(runs, ["cpu"])
        for run in queue.list_runs().values():
            if run.state != "ended":
                queue.stop(run.name)
        expect(state).to_contain_text("not finished")
        page.close()
        shutil.rmtree(runs / "long")


# ------------------------------------------------------------------------------------------------ Grid and Gallery


def test_grid_sweeps_two_settings_and_fills_gallery(app, visit):
    page = visit(app)
    open_tab(page, "Grid")
    page.fill("#rd-grid-prompt textarea, #rd-grid-prompt input", "a yellow star")
    page.fill("#rd-xs textarea, #rd-xs input", "1, 3")
    page.fill("#rd-ys textarea, #rd-ys input", "7-8")
    page.click("#rd-grid-draw")
    expect(page.locator("#rd-grid-status .done")).to_contain_text("4 images")
    assert page.locator("#rd-grid th[scope=col]").all_inner_texts() == ["steps 1", "steps 3"]
    assert page.locator("#rd-grid th[scope=row]").all_inner_texts() == ["seed 7", "seed 8"]

    open_tab(page, "Gallery")
    images = page.locator("#rd-gallery .gallery button")
    images.first.click()
    expect(page.locator("#rd-gallery-image")).to_contain_text("a yellow star")
    page.click("#rd-favorite")
    expect(page.locator("#rd-gallery-image .badge")).to_have_text("favorite")
    page.locator("#rd-only-favorites input").check()
    expect(images).to_have_count(1)
    # In a page of its own: gradio logs the calls that leaving a page ends as errors.
    link = page.get_by_role("link", name="Open these settings in Compare").get_attribute("href")
    expect(visit(f"{app}{link}").locator("#rd-prompts textarea")).to_have_value("a yellow star")
    page.click("#rd-delete")
    expect(page.locator("#rd-gallery")).to_contain_text("No images yet")


# ------------------------------------------------------------------------------------------------ the page as a whole


@pytest.mark.slow
def test_tabs_are_accessible_to_screen_readers(app, visit):
    """By the rules of axe-core for WCAG 2 A and AA. Gradio's own parts are not judged."""
    page = visit(app)
    generate(page)
    for name, wait in (
        ("Compare", "#rd-board img"),
        ("Grid", "#rd-grid-draw"),
        ("Gallery", "#rd-gallery img"),
        ("Arena", "#rd-pair img"),
        ("Runs", "#rd-view .verdict"),
        ("Train", "#rd-jobs .verdict"),
    ):
        open_tab(page, name)
        expect(page.locator(wait).first).to_be_visible()
        found = Axe().run(page, options={"runOnly": ["wcag2a", "wcag2aa"]}).response["violations"]
        assert not {rule["id"]: [node["html"] for node in rule["nodes"]] for rule in found}, name


@pytest.mark.parametrize("viewport", [WIDE, NARROW], ids=["1280", "390"])
@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.slow
def test_pages_are_responsive_and_follow_color_scheme(app, visit, viewport, scheme):
    page = visit(app, viewport, scheme)
    generate(page)
    for name, wait in (("Compare", "#rd-board img"), ("Arena", "#rd-pair img"), ("Runs", "#rd-view .verdict")):
        open_tab(page, name)
        expect(page.locator(wait).first).to_be_visible()
        assert page.evaluate("document.documentElement.scrollWidth") <= viewport["width"], name
    red = int(page.evaluate("getComputedStyle(document.body).backgroundColor").split("(")[1].split(",")[0])
    text = int(page.evaluate("getComputedStyle(document.querySelector('.rd h1')).color").split("(")[1].split(",")[0])
    assert (red < 64 and text > 192) if scheme == "dark" else (red > 192 and text < 64)


@pytest.mark.slow
def test_steps_slider_is_not_clipped(app, visit):
    page = visit(app)
    for width in (390, 800, 1000, 1200, 1280):
        page.set_viewport_size({"width": width, "height": 900})
        assert page.locator("#rd-steps").evaluate("block => block.scrollWidth - block.clientWidth") == 0, width


@pytest.mark.slow
def test_reward_weight_is_not_clipped(app, visit):
    page = visit(app)
    open_tab(page, "Train")
    weight = page.locator("#rd-reward-weight-0 input")
    weight.fill("0.25")
    assert weight.evaluate("field => field.scrollWidth - field.clientWidth") == 0


@pytest.mark.slow
def test_empty_pages_show_instructions(runs, visit, tmp_path):
    with serve_app(tmp_path, base=str(runs.parent / "model")) as url:
        page = visit(url)
        expect(page.locator("#rd-board")).to_contain_text("No images yet")
        open_tab(page, "Runs")
        expect(page.locator("#rd-view")).to_contain_text("No runs yet")
        open_tab(page, "Compare")
        generate(page, seeds="0")
        assert read_columns(page) == ["base"]
        page.close()  # before the server, which the page keeps calling


# ------------------------------------------------------------------------------------------------ durability


@pytest.mark.slow
def test_concurrent_votes_survive_server_kill(runs, tmp_path):
    shutil.copytree(runs, tmp_path / "runs")
    path, port = tmp_path / "runs" / "votes.sqlite", find_free_port()
    path.unlink(missing_ok=True)
    acknowledged: list[str] = []
    errors: list[Exception] = []

    def vote() -> None:
        try:
            client = Client(f"http://127.0.0.1:{port}", verbose=False)
            while len(acknowledged) < wanted:
                token = client.predict(api_name="/pair")["token"]
                client.predict(token, "left", api_name="/vote")
                acknowledged.append(token)
        except Exception as error:  # the client raises many types when the server is gone
            errors.append(error)

    for wanted, last in ((8, False), (16, True)):
        process = serve_process(tmp_path / "runs", runs.parent / "model", port)
        voters = [threading.Thread(target=vote) for _ in range(8)]
        for voter in voters:
            voter.start()
        while len(acknowledged) < wanted and any(voter.is_alive() for voter in voters):
            time.sleep(0.05)
        os.kill(process.pid, signal.SIGINT if last else signal.SIGKILL)
        process.wait(HANG_TIMEOUT_S)
        for voter in voters:
            voter.join(HANG_TIMEOUT_S)
        assert len(acknowledged) >= wanted, errors
        assert set(acknowledged) <= {vote.token for vote in read_votes(path.parent, runs.parent / "model")}
    assert len(set(acknowledged)) == len(acknowledged)
