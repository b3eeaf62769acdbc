"""The app in a browser. No page may log an error in the console or send a request to another server."""

from __future__ import annotations

import base64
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
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import urljoin, urlsplit

import numpy as np
import pytest
import torch
from gradio_client import Client
from PIL import Image

import raftdiff
from raftdiff.app.runs import RunIndex
from raftdiff.app.training.queue import TrainingQueue
from raftdiff.config.loading import dump_config
from raftdiff.config.schema import RunConfig
from raftdiff.data.references import load_references
from raftdiff.data.user_data import load_images
from support.browser import (
    NARROW,
    choose,
    expand_section,
    expect,
    generate,
    open_tab,
    read_columns,
    set_number,
    slow_generation,
    upload_photos,
    vote,
)
from support.data import make_data_config
from support.proxy import serve_proxy
from support.references import TOY_REFERENCE_REWARDS, save_tiny_dino
from support.timeouts import HANG_TIMEOUT_S
from support.tiny_app import (
    RestartableApp,
    find_free_port,
    make_run,
    open_votes,
    read_votes,
    run_config,
    save_model,
    serve_app,
    serve_process,
    vote_for_red,
)
from support.tiny_runs import make_tiny_config, make_tiny_pipeline

pytestmark = pytest.mark.app
Axe = pytest.importorskip("axe_playwright_python.sync_playwright").Axe

TABS = {"Compare": "#rd-board img", "Vote": "#rd-pair img", "My LoRAs": "#rd-run img", "New LoRA": "#rd-goal"}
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
    """The URL of the Compare tab, with settings that no test generates."""
    with serve_app(runs, base=str(runs.parent / "model")) as url:
        yield f"{url}?prompt=unused&lora=first&lora=second&steps=2&guidance=1"


# ------------------------------------------------------------------------------------------------ Compare


def test_comparison_escapes_prompts_and_marks_highest_scores(app, visit):
    page = visit(app)
    generate(page, HOSTILE)
    assert page.locator("#rd-board section h4").all_inner_texts() == [HOSTILE] * 2
    assert page.evaluate("window.hit") is None
    assert sorted(read_columns(page)) == ["base", "first", "second"]
    expect(page.locator("#rd-board .scores").first).to_be_hidden()
    for summary in page.locator("#rd-board summary").all():
        summary.click()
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


def test_link_and_download_preserve_settings(app, visit):
    page = visit(app)
    page.locator("#rd-loras label", has_text="second").locator("input").uncheck()
    expect(page.locator("#rd-mix input[type=range]")).to_have_count(1)
    generate(page, "a blue & red <square>", "3, 5")
    expect(page).to_have_url(re.compile("prompt=a.blue"))
    with page.expect_download() as download:
        page.click("#rd-archive")
    with zipfile.ZipFile(io.BytesIO(Path(download.value.path()).read_bytes())) as file:
        settings = json.loads(file.read("settings.json"))
        sizes = {Image.open(file.open(name)).size for name in file.namelist() if name.endswith(".png")}
    assert settings["prompts"] == ["a blue & red <square>"] and settings["seeds"] == [3, 5] and sizes == {(16, 16)}
    first = page.locator("#rd-board img").first.get_attribute("src")

    page.fill("#rd-prompts textarea", "not generated")
    page.wait_for_function("localStorage.raftdiffDraft?.includes('not+generated')")
    again = visit(page.url)
    expect(again.locator("#rd-prompts textarea")).to_have_value("a blue & red <square>")
    again.wait_for_selector("#rd-compare-status .done")
    assert read_columns(again) == ["base", "first"]
    assert again.locator("#rd-board img").first.get_attribute("src") == first
    page.reload()
    expect(page.locator("#rd-prompts textarea")).to_have_value("not generated")


@pytest.mark.slow
def test_sliders_set_the_strength_of_their_images_and_of_the_mix(app, visit):
    page = visit(app)
    generate(page)
    expect(page.locator("#rd-weight-0 input[type=number]")).to_have_value("1")
    captions = page.locator("#rd-board section").first.locator(".label")
    first_image = page.locator("#rd-board img").nth(1)
    at_full_strength = first_image.get_attribute("src")
    set_number(page, "#rd-weight-0", "0.5")
    expect(captions).to_contain_text(["base", "strength 0.5", "strength 1"])
    assert first_image.get_attribute("src") != at_full_strength
    page.locator("#rd-use-mix input").check()
    expect(captions).to_contain_text(["base", "strength 0.5", "strength 1", "mix"])
    before = page.locator("#rd-board section").first.locator("img").last.get_attribute("src")
    set_number(page, "#rd-weight-1", "1.5")
    mixed = page.locator("#rd-board section").first.locator("img").last
    expect(mixed).not_to_have_attribute("src", before)


@pytest.mark.slow
def test_slider_change_during_generation_is_deferred(app, visit):
    page = visit(app)
    set_number(page, "#rd-steps", "30")
    page.fill("#rd-prompts textarea", "a yellow star")
    page.fill("#rd-seeds textarea, #rd-seeds input", "0")
    with slow_generation():
        page.click("#rd-draw")
        expect(page.locator("#rd-compare-status")).to_contain_text("Generating")
        for weight in ("0.5", "1.5"):
            set_number(page, "#rd-weight-0", weight)
    expect(page).to_have_url(re.compile(r"&strengths=1\.5%3A"))
    expect(page.locator("#rd-board .label").nth(1)).to_contain_text("strength 1.5")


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
def test_loras_and_rewards_can_be_added(app, runs, visit, tmp_path):
    [weights] = (runs / "first" / "lora").glob("*.safetensors")
    shutil.copy(weights, tmp_path / "dropped.safetensors")
    page = visit(app)
    page.fill("#rd-prompts textarea", "a red circle")  # which shapes-oracle can score
    page.click("#rd-add-lora button")
    page.locator("#rd-add-lora input[type=file]").set_input_files(tmp_path / "dropped.safetensors")
    expect(page.locator("#rd-loras")).to_contain_text("dropped")
    expect(page.locator("#rd-board .label").last).to_have_text("dropped, strength 1, seed 0")

    expand_section(page, "#rd-more")
    choose(page, "#rd-reward", "shapes-oracle")
    expect(page.locator("#rd-board")).to_contain_text("shapes-oracle")


@pytest.mark.slow
def test_errors_are_displayed(app, visit):
    page = visit(app)
    for prompt, seeds, message in (
        ("", "0", "Enter a prompt first"),
        ("a", "x", "seeds: 'x'"),
        ("a", "0-50", "Seeds: enter at most 16, not 51"),
    ):
        page.fill("#rd-prompts textarea", prompt)
        page.fill("#rd-seeds textarea, #rd-seeds input", seeds)
        page.click("#rd-draw")
        expect(page.get_by_test_id("toast-body").filter(has_text=message)).to_be_visible()
        page.wait_for_selector("#rd-draw:not([aria-busy])")
    bad = visit(f"{app}&steps=0")
    expect(bad.get_by_test_id("toast-body")).to_contain_text("Steps: enter a number of 1 or more")


# ------------------------------------------------------------------------------------------------ Vote


def test_votes_are_counted_undone_and_exported(app, runs, visit, tmp_path):
    before = len(read_votes(runs, runs.parent / "model"))
    page = visit(urljoin(app, "?tab=vote"))
    images = page.locator("#rd-pair img")
    images.first.click()
    expect(images.last).to_have_css("scale", "2.5")
    for key in ("ArrowLeft", "ArrowUp", "ArrowDown", "ArrowLeft"):
        voted = vote(page, key)
    current = images.first.get_attribute("src")
    page.reload()
    assert vote(page, "Backspace") == current
    assert vote(page, "ArrowRight") == voted
    votes = read_votes(runs, runs.parent / "model")
    assert [vote.choice for vote in votes[before:]] == ["left", "tie", "bad", "right"]
    page.click("#rd-vote-details button")
    expect(page.locator("#rd-leaderboard")).to_contain_text("Left was")

    def count_exported() -> int:
        with page.expect_download() as download:
            page.click("#rd-export")
        path = tmp_path / download.value.suggested_filename
        download.value.save_as(path)
        return len(list(load_images(make_data_config(path), pairs=True, sizes=[(16, 16)])))

    decided = sum(vote.has_winner for vote in votes)
    assert count_exported() == decided
    page.locator("#rd-pair").scroll_into_view_if_needed()
    vote(page, "ArrowLeft")
    assert count_exported() == decided + 1


@pytest.mark.slow
def test_arrow_keys_vote_only_in_arena_outside_text_fields(app, runs, visit):
    page = visit(app)
    open_tab(page, "Vote")
    expect(page.locator("#rd-pair img")).to_have_count(2)
    open_tab(page, "Compare")
    before = len(read_votes(runs, runs.parent / "model"))
    page.focus("#rd-prompts textarea")
    page.keyboard.press("ArrowLeft")
    page.click("#rd-header h1")
    page.keyboard.press("ArrowLeft")  # the arena is hidden
    generate(page)
    assert len(read_votes(runs, runs.parent / "model")) == before


# ------------------------------------------------------------------------------------------------ from a wish to a file


@pytest.fixture
def open_empty_app(visit, tmp_path) -> Iterator[Any]:
    """Open an app without runs, whose preset is a tiny configuration. The page has it as `page.app`."""
    with ExitStack() as stack:

        def open_app(config: RunConfig) -> Any:
            file = tmp_path / "tiny.yaml"
            file.write_text(dump_config(config))
            app = stack.enter_context(RestartableApp(tmp_path, base=config.model.path, configs=[file]))
            page = visit(app.url)
            page.app = app
            stack.callback(page.close)  # before the server, which the page keeps calling
            return page

        yield open_app
        queue = TrainingQueue(tmp_path, ["cpu"])
        for name in queue.list_active():
            queue.stop(name)


def wait_for_lora(page: Any) -> None:
    expect(page.locator("#rd-state")).to_have_text(re.compile("finished|failed"), timeout=3000 * HANG_TIMEOUT_S)
    assert page.inner_text("#rd-state") == "finished", page.inner_text("#rd-lora")


def check_download(page: Any, folder: Path, name: str) -> None:
    """Download a LoRA, and check that it turns the page's first image of before into that of after."""
    wait_for_lora(page)
    with page.expect_download() as download:
        page.click("#rd-download")
    file = folder / download.value.suggested_filename
    assert file.name == f"{name}.safetensors"
    download.value.save_as(file)
    run = RunIndex(folder).open(name)
    [(sample, _)] = run.result.list_pairs(1)
    pair = page.locator("#rd-run .pairs figure").first
    pipeline = make_tiny_pipeline()
    raftdiff.load_lora(pipeline, file)
    [image] = pipeline(
        prompt=[pair.locator("figcaption").inner_text()],
        num_inference_steps=run.config.sampling.num_inference_steps,
        guidance_scale=run.reports[0].evaluations[0].guidance_scale,
        generator=[torch.Generator().manual_seed(sample.seed)],
    ).images
    errors = []
    for shown in pair.locator("img").all():
        png = base64.b64decode(shown.get_attribute("src").partition(",")[2])
        errors.append(np.abs(np.asarray(Image.open(io.BytesIO(png)), int) - np.asarray(image, int)).mean())
    before, after = errors
    assert after < before / 5  # the file has half precision


def test_reward_leads_to_a_file_in_three_clicks(runs, open_empty_app, no_estimate, tmp_path):
    page = open_empty_app(run_config(tmp_path, "mine", runs.parent / "model", rounds=1))
    page.get_by_role("radio", name="A reward").click()
    page.dblclick("#rd-begin")
    expect(page.locator("#rd-header")).to_contain_text("training mine")
    check_download(page, tmp_path, "mine")
    assert list(TrainingQueue(tmp_path, ["cpu"]).list_runs()) == ["mine"]
    expect(page.locator("#rd-header")).to_contain_text("idle")

    page.set_viewport_size(NARROW)
    with slow_generation():
        page.click("#rd-try")
        expect(page.locator("#rd-compare-status")).to_contain_text("Generating with")
        expect(page.locator("#rd-compare-status")).to_be_in_viewport()
    page.wait_for_selector("#rd-compare-status .done")
    assert read_columns(page) == ["base", "mine"]
    set_number(page, "#rd-weight-0", "0.5")
    expect(page).to_have_url(re.compile("strengths=0.5%3Amine"))


@pytest.mark.parametrize("strips_prefix", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_journey_stays_under_the_prefix_of_a_proxy(runs, visit, no_estimate, monkeypatch, tmp_path, strips_prefix):
    login = "someone:long-enough"
    monkeypatch.setenv("RAFTDIFF_APP_LOGIN", login)
    monkeypatch.setenv("GRADIO_ROOT_PATH", "/proxy/app")
    port = find_free_port()
    settings = {"base": str(runs.parent / "model"), "allow_hosts": [f"127.0.0.1:{port}"], "allow_training": True}
    with (
        serve_app(runs, **settings) as target,
        serve_proxy(port, urlsplit(target).netloc, "/proxy/app", strips_prefix=strips_prefix) as url,
        visit(f"{url}?tab=lora&run=first", login=login) as page,
    ):

        def download(link: Any) -> tuple[str, bytes]:
            with page.expect_download() as event:
                link.click()
            return event.value.suggested_filename, event.value.path().read_bytes()

        for label, name, file in [
            ("Download", "first.safetensors", "first.safetensors"),
            ("Report", "first-report.html", "report.html"),
            ("Preview (.png)", "first.png", "first.png"),
            ("Trigger (.json)", "first.json", "first.json"),
        ]:
            link = page.get_by_role("link", name=label, exact=True)
            assert download(link) == (name, (runs / "first" / file).read_bytes())
        assert download(page.get_by_role("link", name="Download round 1"))[0] == "first-round-1.safetensors"

        page.click("#rd-try")
        page.wait_for_selector("#rd-compare-status .done")
        assert read_columns(page) == ["base", "first"]
        assert page.url.startswith(url)
        assert zipfile.is_zipfile(io.BytesIO(download(page.locator("#rd-archive"))[1]))

        open_tab(page, "New LoRA")
        upload_photos(page, tmp_path, 2)
        expect(page.locator("#rd-photos img")).to_have_count(2)
        links = page.eval_on_selector_all("a[href]", "links => links.map(link => link.href)")
        assert [link for link in links if not link.startswith(url)] == []

        with page.context.new_page() as other:  # `visit` would fail on the requests that the login rejects
            other.goto(url)
            page.goto("about:blank")
            other.get_by_role("link", name="Sign out").click()
            expect(other.get_by_role("button", name="Login")).to_be_visible()
            assert other.url == url


def test_photos_lead_to_a_file(runs, open_empty_app, no_estimate, tmp_path):
    photos = tmp_path / "photos"
    photos.mkdir()
    for index, place in enumerate(["on a beach", "in a car", "at night", "in the snow", "on a sofa"]):
        Image.new("RGB", (36, 64), (250, 40 * index, 0)).save(photos / f"IMG_{index}.JPG")
        (photos / f"IMG_{index}.txt").write_text(f"photo, zwx dog, {place}")
    (photos / "broken.png").write_text("no image")
    model = str(runs.parent / "model")
    page = open_empty_app(
        make_tiny_config(tmp_path, name="dog", model=model, algorithm="sft", rounds=1, **TOY_REFERENCE_REWARDS)
    )
    open_tab(page, "Compare")
    page.wait_for_selector("#rd-board .empty")
    page.go_back()
    page.get_by_role("radio", name="My photos").click()
    page.locator("#rd-liked input[type=file]").set_input_files(sorted(photos.iterdir()))
    expect(page.locator("#rd-photos .error")).to_contain_text("broken.png")
    page.locator("#rd-liked tr", has_text="broken").get_by_role("button").click()
    captions = page.locator("#rd-photos textarea")
    expect(captions.first).to_have_value("photo, zwx dog, on a beach")
    choose(page, "#rd-trigger", "zwx dog")
    expand_section(page, "#rd-advanced")
    expect(page.get_by_role("textbox", name="Rounds")).to_be_visible()
    expect(page.get_by_role("textbox", name="Samples per prompt")).to_be_hidden()
    page.get_by_role("textbox", name="Name of the LoRA").fill("My dog")
    captions.first.fill("photo, zwx dog, in the surf")
    page.click("#rd-begin")
    check_download(page, tmp_path, "My-dog")
    examples = Path(RunIndex(tmp_path).open("My-dog").config.references.path)
    assert (examples / "IMG_0.JPG.txt").read_text() == "photo, zwx dog, in the surf"
    expect(page.locator("#rd-run .prompts p").last).to_contain_text("Without the trigger: a ")
    expect(page.locator("#rd-run")).to_contain_text("Without the trigger, images change")
    expect(page.locator("#rd-lora")).to_contain_text('trigger "zwx dog"')
    expect(page.locator("#rd-lora .warning", has_text="only 5 example images")).to_be_visible()
    expect(page.locator("#rd-tab-lora")).not_to_contain_text(str(tmp_path.parent))

    open_tab(page, "Compare")
    expect(page.get_by_role("checkbox", name="My-dog")).to_be_checked()
    generate(page, "zwx dog, a red circle", "0")
    page.locator("#rd-use-trigger input").uncheck()
    expect(page.locator("#rd-board h4")).to_have_text("a red circle")
    open_tab(page, "New LoRA")
    page.app.restart(page)
    expect(page.locator("#rd-photos img")).to_have_count(5)
    expect(captions.first).to_have_value("photo, zwx dog, in the surf")
    expect(page.locator("#rd-trigger input")).to_have_value("zwx dog")
    [held_out] = load_references(RunIndex(tmp_path).open("My-dog").config.references).held_out
    marked = page.locator("#rd-photos figure", has_text="held out").locator("textarea")
    expect(marked).to_have_attribute("aria-label", f"Caption of {held_out.path.name}")


def test_votes_lead_to_a_file_and_a_blind_test(runs, open_empty_app, tmp_path):
    model = str(runs.parent / "model")
    reward = {"name": "preference", "options": {"model": str(save_tiny_dino(tmp_path / "dino"))}}
    settings = {"data": "votes.parquet", "rewards": [reward], "sampling": {"batch_size": 32}}
    page = open_empty_app(make_tiny_config(tmp_path, rounds=1, model=model, **settings))
    page.get_by_role("radio", name="My votes").click()
    page.get_by_role("textbox", name="Name of the LoRA").fill("Anna's reds")
    page.fill("#rd-my-prompts textarea", "a red circle\na red square")
    page.click("#rd-begin")
    expect(page.locator("#rd-pair h4")).to_contain_text("a red")
    page.fill("#rd-rater input", "Ada")
    page.keyboard.press("Enter")
    vote_for_red(open_votes(tmp_path, "Anna's reds"), 48)
    vote(page, "ArrowLeft")
    vote(page, "ArrowUp")
    expect(page.locator("#rd-train-votes")).to_be_disabled()
    expect(page.locator("#rd-vote-warning")).to_be_hidden()

    page.app.restart(page, base=None)
    expect(page.locator("#rd-rater input")).to_have_value("Ada")
    expect(page.locator("#rd-vote-progress")).to_contain_text("49 of 50")
    vote(page, "ArrowLeft")
    page.click("#rd-train-votes")
    check_download(page, tmp_path, "Annas-reds")
    config = RunIndex(tmp_path).open("Annas-reds").config
    assert config.model.path == model
    assert {*config.prompts.source, *(config.evaluation.prompts or [])} == {"a red circle", "a red square"}
    assert [vote.rater for vote in read_votes(tmp_path, Path(model))[-2:]] == ["Ada", "Ada"]

    expect(page.locator("#rd-lora")).not_to_contain_text("ties")

    page.get_by_role("button", name="Blind test").click()
    expect(page.locator("#rd-vote-progress")).to_contain_text("Blind test: vote on 20 more")
    expect(page.locator("#rd-pair img")).to_have_count(2)
    page.click("#rd-undo")
    expect(page.locator("#rd-vote-progress")).to_contain_text("from before the training")
    expect(page.locator("[aria-busy=true]")).to_have_count(0)
    assert len(read_votes(tmp_path, Path(model))) == 51
    vote(page, "ArrowLeft")
    expect(page.locator("#rd-vote-progress")).to_contain_text("vote on 19 more")
    page.click("#rd-vote-details button")
    expect(page.locator("#rd-leaderboard")).to_have_text(re.compile("hidden"))
    assert "base" not in page.inner_text("#rd-tab-vote")
    page.locator("#rd-pair").scroll_into_view_if_needed()
    for _ in range(19):
        vote(page, "ArrowLeft")
    open_tab(page, "My LoRAs")
    expect(page.locator("#rd-run")).to_contain_text(re.compile(r"won \d+ and lost \d+ blind votes"))


def test_typed_model_is_checked_kept_and_used(runs, open_empty_app, no_estimate, tmp_path):
    page = open_empty_app(run_config(tmp_path, "mine", runs.parent / "model"))
    page.get_by_role("radio", name="A reward").click()
    field = page.locator("#rd-model input")
    field.fill("/no/such/model")
    field.blur()
    expect(page.locator("#rd-model-error")).to_contain_text("no such folder")
    expect(field).to_have_value("/no/such/model")
    other = save_model(tmp_path / "other")
    field.fill(str(other))
    field.press("Enter")
    expect(page.locator("#rd-model-error")).to_be_hidden()
    expect(page.locator("#rd-base")).to_have_text("other")
    open_tab(page, "Vote")
    vote(page, "ArrowLeft")
    assert len(read_votes(tmp_path, other)) == 1


@pytest.mark.slow
def test_estimate_follows_form(runs, open_empty_app, tmp_path):
    page = open_empty_app(run_config(tmp_path, "mine", runs.parent / "model"))
    page.get_by_role("radio", name="A reward").click()
    expand_section(page, "#rd-advanced")
    for rounds, expected in (("7", "has 7 rounds"), ("-1", "No estimate"), ("12", "has 12 rounds")):
        page.get_by_role("textbox", name="Rounds").fill(rounds)
        expect(page.locator("#rd-plan")).to_contain_text(expected)
    page.reload()
    expect(page.locator("#rd-plan")).to_contain_text("has 12 rounds")
    expect(page.locator("#rd-advanced button").first).to_contain_text("Rounds: 12")
    expand_section(page, "#rd-advanced")
    expect(page.get_by_role("textbox", name="Rounds")).to_have_value("12")
    page.get_by_role("textbox", name="Rounds").fill("1")
    expect(page.locator("#rd-plan")).to_contain_text("has 1 round")
    expect(page.locator("#rd-plan .warning", has_text="changes little")).to_be_visible()
    page.click("#rd-estimate")
    expect(page.locator("#rd-plan")).to_contain_text("estimated from a probe")


@pytest.mark.slow
def test_run_is_monitored_stopped_tried_and_resumed(runs, open_empty_app, no_estimate, tmp_path):
    page = open_empty_app(run_config(tmp_path, "long", runs.parent / "model", rounds=1000, evaluation={"every": 1000}))
    page.get_by_role("radio", name="A reward").click()
    page.click("#rd-begin")
    expect(page.locator("#rd-lora")).to_contain_text(re.compile(r"round [2-9]\d*/1000"))
    page.reload()
    expect(page.locator("#rd-lora")).to_contain_text(re.compile("(s|min|h) left"))
    expect(page.locator("#rd-run .previews section").nth(1).locator("img")).to_have_count(4)
    page.get_by_role("button", name="Stop").click()
    page.click("#rd-try")
    page.wait_for_selector("#rd-compare-status .done")
    expect(page.locator("#rd-board .label").nth(1)).to_have_text(re.compile(r"long, round \d+, strength 1, seed 0"))
    image = page.locator("#rd-board img").nth(1).get_attribute("src")
    expect(page).to_have_url(re.compile("origin="))
    page.app.restart(page)
    expect(page.locator("#rd-board img").nth(1)).to_have_attribute("src", image)
    open_tab(page, "My LoRAs")
    page.get_by_role("button", name="Resume").click()
    page.click("#rd-log-section button")
    expect(page.locator("#rd-log")).to_contain_text("resumed after round")


@pytest.mark.slow
def test_keep_improving_leads_to_a_file_with_more_rounds(runs, open_empty_app, tmp_path):
    shutil.copytree(runs / "first", tmp_path / "first")
    page = open_empty_app(run_config(tmp_path, "mine", runs.parent / "model"))
    page.get_by_role("button", name="Keep improving").click()
    expect(page.locator("#rd-state")).to_have_text("training")
    expect(page.locator("#rd-download")).to_be_visible()
    check_download(page, tmp_path, "first")
    expect(page.locator("#rd-change")).to_contain_text("Rounds 3 to 4")
    page.get_by_role("link", name="Try round 3").click()
    page.wait_for_selector("#rd-compare-status .done")
    expect(page.locator("#rd-board .label").nth(1)).to_contain_text("first, round 3")
    expand_section(page, "#rd-grid")
    choose(page, "#rd-x", "round")
    expect(page.locator("#rd-xs textarea, #rd-xs input")).to_have_value("1, 2, 3, 4")
    page.click("#rd-grid-draw")
    expect(page.locator("#rd-board th[scope=col]")).to_have_text([f"round {round}" for round in (1, 2, 3, 4)])


# ------------------------------------------------------------------------------------------------ Grid and Gallery


@pytest.mark.slow
def test_grid_survives_a_reload(app, visit):
    page = visit(app)
    page.fill("#rd-prompts textarea", "a yellow star")
    expand_section(page, "#rd-grid")
    choose(page, "#rd-x", "steps")
    expect(page.locator("#rd-xs textarea, #rd-xs input")).to_have_value("5, 10, 20")
    page.fill("#rd-xs textarea, #rd-xs input", "1, 3")
    page.fill("#rd-ys textarea, #rd-ys input", "7-8")
    page.click("#rd-grid-draw")
    expect(page.locator("#rd-compare-status .done")).to_contain_text("4 images")
    expect(page).to_have_url(re.compile("prompt=a.yellow"))
    page.reload()
    expect(page.locator("#rd-compare-status .done")).to_contain_text("4 images")
    expand_section(page, "#rd-grid")
    expect(page.locator("#rd-xs textarea, #rd-xs input")).to_have_value("1, 3")
    assert page.locator("#rd-board th[scope=col]").all_inner_texts() == ["steps 1", "steps 3"]
    assert page.locator("#rd-board th[scope=row]").all_inner_texts() == ["seed 7", "seed 8"]


# ------------------------------------------------------------------------------------------------ the page as a whole


@pytest.mark.slow
def test_tabs_are_accessible_to_screen_readers(app, visit):
    """By the rules of axe-core for WCAG 2 A and AA. Gradio's own parts are not judged."""
    page = visit(app)
    generate(page)
    for name, wait in TABS.items():
        open_tab(page, name)
        expect(page.locator(wait).first).to_be_visible()
        page.wait_for_function("document.querySelector('.rd .pending') === null")  # Gradio dims what it updates
        page.wait_for_timeout(500)  # and fades it back in
        found = Axe().run(page, options={"runOnly": ["wcag2a", "wcag2aa"]}).response["violations"]
        assert not {rule["id"]: [node["html"] for node in rule["nodes"]] for rule in found}, name


@pytest.mark.parametrize("viewport", [{"width": 1280, "height": 800}, NARROW], ids=["1280", "390"])
@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.slow
def test_pages_are_responsive_and_follow_color_scheme(app, visit, viewport, scheme):
    page = visit(app, viewport, scheme)
    generate(page)
    for name, wait in TABS.items():
        open_tab(page, name)
        expect(page.locator(wait).first).to_be_visible()
        assert page.evaluate("document.documentElement.scrollWidth") <= viewport["width"], name
    red = int(page.evaluate("getComputedStyle(document.body).backgroundColor").split("(")[1].split(",")[0])
    text = int(page.evaluate("getComputedStyle(document.querySelector('.rd h1')).color").split("(")[1].split(",")[0])
    assert (red < 64 and text > 192) if scheme == "dark" else (red > 192 and text < 64)


@pytest.mark.slow
def test_steps_slider_is_not_clipped(app, visit):
    page = visit(app)
    expand_section(page, "#rd-more")
    for width in (390, 800, 1000, 1200, 1440):
        page.set_viewport_size({"width": width, "height": 900})
        assert page.locator("#rd-steps").evaluate("block => block.scrollWidth - block.clientWidth") == 0, width


@pytest.mark.slow
def test_empty_pages_show_instructions(runs, visit, tmp_path):
    with serve_app(tmp_path, base=str(runs.parent / "model")) as url:
        page = visit(url)
        open_tab(page, "My LoRAs")
        expect(page.locator("#rd-lora")).to_contain_text("No LoRAs yet")
        open_tab(page, "Compare")
        expect(page.locator("#rd-board")).to_contain_text("Click Generate")
        generate(page, seeds="0")
        assert read_columns(page) == ["base"]
        page.close()  # before the server, which the page keeps calling


# ------------------------------------------------------------------------------------------------ durability


@pytest.mark.slow
def test_page_reports_a_lost_connection_and_recovers(runs, browser):
    port = find_free_port()
    with ExitStack() as stack:

        def start_app() -> Any:
            process = serve_process(runs, runs.parent / "model", port, RAFTDIFF_APP_LOGIN="someone:long-enough")
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        def log_in() -> None:
            page.fill("input[type=password]", "long-enough")
            page.fill("input[type=text]", "someone")
            page.get_by_role("button", name="Login").click()

        process = start_app()
        page = stack.enter_context(browser.new_context()).new_page()
        page.set_default_timeout(1000 * HANG_TIMEOUT_S)
        page.goto(f"http://127.0.0.1:{port}/?tab=lora&run=first")
        log_in()
        expect(page.locator("#rd-state")).to_have_text("finished")

        page.context.clear_cookies()  # the session ends
        log_in()
        expect(page.locator("#rd-state")).to_have_text("finished")

        page.context.set_offline(True)
        expect(page.get_by_role("dialog")).to_contain_text("The connection to the app is lost")
        page.context.set_offline(False)
        expect(page.get_by_role("dialog")).to_be_hidden()
        expect(page.locator("#rd-state")).to_have_text("finished")

        process.kill()
        expect(page.get_by_role("dialog")).to_be_visible()
        expect(page.get_by_test_id("toast-body").filter(visible=True)).to_have_count(0)
        start_app()
        log_in()
        expect(page.locator("#rd-lora h2")).to_have_text("first finished")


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
