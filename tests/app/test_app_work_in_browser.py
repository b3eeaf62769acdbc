"""The app in a browser never loses or swaps a person's work: across tabs, projects, images and names."""

from __future__ import annotations

import base64
import io
import re
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image

import raftdiff
from raftdiff.app.gallery import Gallery
from raftdiff.app.runs import RunIndex
from raftdiff.app.training.queue import TrainingQueue
from raftdiff.config.loading import dump_saved_config
from raftdiff.core.types import BlindTest
from raftdiff.data.prompts import load_prompts
from raftdiff.workflows.report import record_blind_test
from support.browser import (
    NARROW,
    choose,
    click_star,
    expand_section,
    expect,
    generate,
    open_tab,
    read_columns,
    read_images,
    set_number,
    start_project,
    upload_lora,
    upload_photos,
    vote,
    wait_for_draft,
)
from support.tiny_app import RestartableApp, make_run, open_votes, replace_processes, save_model, write_lora
from support.tiny_runs import make_tiny_pipeline

pytestmark = [pytest.mark.app, pytest.mark.usefixtures("no_estimate")]

COMPARE = "?prompt=a+red+circle&lora=first&steps=2&guidance=1"
COLUMN_VALUES = "#rd-xs :is(input, textarea)"
STRENGTH = "#rd-weight-0 input[type=number]"


@pytest.fixture(scope="module")
def runs(tmp_path_factory) -> Path:
    """A finished run of the tiny model, with 2 steps and its own prompts."""
    folder = tmp_path_factory.mktemp("work")
    make_run(folder / "runs", "first", save_model(folder / "model"))
    return folder / "runs"


# ------------------------------------------------------------------------------------------------ tabs


def test_second_tab_keeps_its_photos_and_captions(app, runs, visit, tmp_path):
    first = visit(f"{app.url}?tab=start")
    second = visit(first.url, beside=first)
    upload_photos(second, tmp_path, 12)
    second.locator("#rd-photos textarea").first.fill("my caption")
    wait_for_draft(second, runs, "my caption")
    first.get_by_role("radio", name="A reward").click()
    expect(first.locator("#rd-drafts")).to_contain_text("12 photos")
    assert len(list(runs.glob(".drafts/*/*/*.png"))) == 12

    first.reload()
    expect(first.get_by_role("radio", name="A reward")).to_be_checked()
    second.reload()
    expect(second.locator("#rd-photos textarea").first).to_have_value("my caption")
    second.close()
    first.get_by_role("button", name="12 photos").click()
    expect(first.locator("#rd-photos img")).to_have_count(12)
    expect(first.locator("#rd-photos textarea").first).to_have_value("my caption")


@pytest.mark.slow
def test_new_tab_continues_a_draft_without_changing_it(app, runs, visit):
    first = visit(f"{app.url}?tab=start")
    first.get_by_role("radio", name="A reward").click()
    first.fill("#rd-my-prompts textarea", "a fox")
    wait_for_draft(first, runs, "a fox")
    second = visit(first.url, beside=first)
    expect(second.locator("#rd-my-prompts textarea")).to_have_value("a fox")
    second.fill("#rd-my-prompts textarea", "an owl")
    expect(second.locator("#rd-drafts")).to_contain_text("a fox")
    for page, text in ((first, "a fox"), (second, "an owl")):
        page.reload()
        expect(page.locator("#rd-my-prompts textarea")).to_have_value(text)


@pytest.mark.slow
def test_slider_of_each_tab_agrees_with_its_images(app, visit):
    first = visit(app.url + COMPARE)
    set_number(first, "#rd-weight-0", "0.5")
    expect(first).to_have_url(re.compile("strengths=0.5"))
    first.fill("#rd-prompts textarea", "typed in the first")
    first.wait_for_function("sessionStorage.raftdiffDraft?.includes('typed')")
    second = visit(first.url, beside=first)
    read_images(second)
    set_number(second, "#rd-weight-0", "-1")
    expect(second).to_have_url(re.compile("strengths=-1"))
    first.reload()
    expect(first.locator("#rd-board .label").last).to_contain_text("strength 0.5")
    expect(first.locator(STRENGTH)).to_have_value("0.5")
    expect(first.locator("#rd-prompts textarea")).to_have_value("typed in the first")


@pytest.mark.slow
def test_typed_grid_values_outlast_the_focus_and_a_reload(app, visit):
    page = visit(app.url + COMPARE)
    expand_section(page, "#rd-grid")
    page.fill(COLUMN_VALUES, "0.1, 0.2")
    page.focus("#rd-x input")
    page.keyboard.press("Tab")
    choose(page, "#rd-y", "steps")
    expect(page.locator("#rd-ys :is(input, textarea)")).to_have_value("5, 10, 20")
    expect(page.locator(COLUMN_VALUES)).to_have_value("0.1, 0.2")
    page.wait_for_function("sessionStorage.raftdiffDraft?.includes('axis=5')")
    page.reload()
    expect(page.locator("#rd-board .empty")).to_be_visible()
    expand_section(page, "#rd-grid")
    expect(page.locator(COLUMN_VALUES)).to_have_value("0.1, 0.2")


@pytest.mark.slow
def test_links_with_long_japanese_prompts_open(app, visit):
    prompts = [letter * 1000 for letter in "猫犬鳥"]
    page = visit(app.url + COMPARE)
    generate(page, "\n".join(prompts), "0")
    expect(page).to_have_url(re.compile("origin="))
    again = visit(page.url)
    assert read_images(again) == read_images(page)
    again.locator("#rd-board summary").last.click()
    again.get_by_role("link", name="Link to this image").click()
    expect(again.locator("#rd-board h4")).to_have_text([prompts[-1]])
    again.go_back()
    expect(again.locator("#rd-board h4")).to_have_text(prompts)


# ------------------------------------------------------------------------------------------------ projects


def test_project_takes_nothing_from_other_runs_and_names_its_missing_download(app, runs, visit, monkeypatch):
    monkeypatch.setattr("raftdiff.app.arena.arena.TWO_MODEL_PROBABILITY", 1.0)
    page = visit(app.url)
    start_project(page, "plain", steps="")
    prompts = [prompt.text for prompt in load_prompts("packaged:train")]
    expect(page.locator("#rd-setup")).to_have_text(f"{len(prompts)} prompts · 20 steps · guidance scale 7.5")
    expect(page.locator("#rd-vote-warning")).to_contain_text("needs the model facebook/dinov2-small")
    vote(page, "ArrowLeft")
    [cast] = open_votes(runs, "plain").all()
    assert cast.prompt in prompts
    assert cast.left == cast.right


@pytest.mark.slow
def test_project_does_not_take_the_vae_of_the_newest_run(runs, visit, tmp_path):
    model = str(runs.parent / "model")
    shutil.copytree(runs / "first", tmp_path / "first")
    config = RunIndex(tmp_path).open("first").config
    changed = config.model.model_copy(update={"vae": str(save_model(tmp_path / "other") / "vae")})
    config.paths.config.write_text(dump_saved_config(config.model_copy(update={"model": changed})))
    with RestartableApp(tmp_path, base=model) as app, visit(app.url) as page:
        assert app.workspace.load().model.vae
        start_project(page, "plain")
        assert app.workspace.load().model.vae is None
        page.goto(f"{app.url}?tab=start")
        app.restart(page)
        open_tab(page, "Vote")
        expect(page.locator("#rd-projects [aria-current=true]")).to_contain_text("plain")


@pytest.mark.slow
def test_typing_a_name_brings_no_pair_back(app, runs, visit, monkeypatch):
    monkeypatch.setattr("raftdiff.app.arena.arena.SHARED_PAIR_PROBABILITY", 1.0)
    page = visit(app.url)
    start_project(page, "names")
    for name in ("", "Ad", "Ada", "Ada"):
        page.fill("#rd-rater input", name)
        page.keyboard.press("Enter")
        vote(page, "ArrowLeft")
    assert len({vote.token for vote in open_votes(runs, "names").all()}) == 4


# ------------------------------------------------------------------------------------------------ images and names


def test_image_keeps_its_star_and_returns_when_it_is_generated_again(app, runs, visit):
    def list_images(view: Any) -> list[str]:
        images = Gallery(runs / "gallery.sqlite").list_newest(99, view)
        return [image.label for image in images if image.prompt == "a keeper" and "round 2" in image.label]

    page = visit(app.url + COMPARE)
    page.fill("#rd-prompts textarea", "a keeper")
    expand_section(page, "#rd-grid")
    choose(page, "#rd-x", "round")
    expect(page.locator(COLUMN_VALUES)).to_have_value("1, 2")
    page.fill("#rd-ys :is(input, textarea)", "0")
    page.click("#rd-grid-draw")
    read_images(page)
    star = page.locator("#rd-board .favorite").last
    click_star(star)

    page.click("#rd-gallery-section button")
    page.get_by_role("button", name=re.compile("a keeper.*favorite")).click()
    page.get_by_role("link", name="Use these settings").click()
    expect(page.locator("#rd-board .label")).to_have_count(2)
    expect(star).to_have_attribute("aria-pressed", "true")
    assert len(list_images("all")) == 1

    page.locator("#rd-gallery-image").get_by_role("button", name="Delete").click()
    expect(star).to_have_attribute("aria-pressed", "false")
    generate(page, "a keeper", "0")
    expect(star).to_have_attribute("aria-pressed", "true")
    assert (len(list_images("favorites")), list_images("deleted")) == (1, [])


@pytest.mark.slow
def test_names_keep_their_marks_and_punctuation(app, runs, visit, monkeypatch):
    page = visit(app.url)
    for name in ("Dark & moody", "Dark, moody"):
        start_project(page, name)
    replace_processes(monkeypatch, "pass")
    for name in ("น้ำตาล", "बिल्ली"):
        open_tab(page, "New LoRA")
        page.get_by_role("radio", name="A reward").click()
        page.get_by_role("textbox", name="Name of the LoRA").fill(name)
        page.click("#rd-begin")
        expect(page.locator("#rd-lora h2")).to_contain_text(name)
        expect(page.locator("#rd-state")).to_have_text("failed")


@pytest.mark.slow
def test_weight_with_a_decimal_comma_is_accepted(app, runs, visit, monkeypatch):
    replace_processes(monkeypatch, "pass")
    page = visit(f"{app.url}?tab=start")
    page.get_by_role("radio", name="A reward").click()
    page.get_by_role("textbox", name="Name of the LoRA").fill("comma")
    expand_section(page, "#rd-advanced")
    page.get_by_role("textbox", name="More rewards and weights").fill("clip=0,5")
    page.click("#rd-begin")
    expect(page.locator("#rd-state")).to_have_text("failed")
    assert "weight: 0.5" in (TrainingQueue(runs, ["cpu"]).folder / "comma" / "run.yaml").read_text()


@pytest.mark.slow
def test_uploads_stay_listed_under_each_name_and_the_grid_takes_the_first_listed(app, visit, tmp_path):
    [weights] = write_lora(tmp_path / "lora", seed=5).glob("*.safetensors")
    page = visit(app.url + COMPARE)
    for name in ("mine", "renamed"):
        upload_lora(page, shutil.copyfile(weights, tmp_path / f"{name}.safetensors"))
    assert read_columns(page) == ["base", "first", "mine", "renamed"]

    first = page.get_by_role("checkbox", name="first", exact=True)
    first.uncheck()
    expand_section(page, "#rd-grid")
    choose(page, "#rd-x", "round")
    page.fill(COLUMN_VALUES, "1")
    page.click("#rd-grid-draw")
    expect(page.get_by_test_id("toast-body")).to_contain_text("mine is a single file, so it has no training rounds")
    first.check()
    expect(page.locator(COLUMN_VALUES)).to_have_value("1, 2")
    page.click("#rd-grid-draw")
    expect(page.locator("#rd-board h4 small")).to_have_text("first, strength 1")

    page.goto(app.url + COMPARE)
    app.restart(page)
    expect(page.locator("#rd-loras label")).to_have_text(["first", "mine", "renamed"])


def test_downloaded_mix_gives_the_image_that_is_shown(runs, visit, tmp_path):
    loras = [str(write_lora(tmp_path / name, seed)) for seed, name in enumerate(("one", "two"))]
    link = "?prompt=a&lora=one&lora=two&steps=2&guidance=1"
    base = str(runs.parent / "model")
    with RestartableApp(tmp_path / "runs", base=base, loras=loras) as app, visit(app.url + link) as page:
        generate(page, "a red circle", "3")
        set_number(page, "#rd-weight-0", "0.5")
        expect(page).to_have_url(re.compile("strengths=0.5"))
        page.locator("#rd-use-mix input").check()
        with page.expect_download() as download:
            page.get_by_role("link", name="Download mix").click()
        file = tmp_path / download.value.suggested_filename
        download.value.save_as(file)
        shown = [Image.open(io.BytesIO(base64.b64decode(url.partition(",")[2]))) for url in read_images(page)]
    pipeline = make_tiny_pipeline()
    raftdiff.load_lora(pipeline, file)
    generator = [torch.Generator().manual_seed(3)]
    [image] = pipeline(prompt=["a red circle"], num_inference_steps=2, guidance_scale=1, generator=generator).images
    *of_others, of_mix = (np.abs(np.asarray(each, int) - np.asarray(image, int)).mean() for each in shown)
    assert len(of_others) == 3
    assert of_mix < min(of_others) / 5  # the file has half precision


# ------------------------------------------------------------------------------------------------ sentences


@pytest.mark.slow
def test_page_of_a_lora_has_sentences_that_fit_it(app, runs, visit):
    folder = shutil.copytree(runs / "first", runs / "unfinished")
    shutil.rmtree(folder / "lora")
    page = visit(f"{app.url}?tab=lora&run=unfinished")
    expect(page.locator("#rd-state")).to_have_text("stopped")
    expect(page.locator("#rd-run")).to_contain_text("click “Resume”")
    for text in ("Keep improving", "docs/"):
        expect(page.locator("#rd-tab-lora")).not_to_contain_text(text)

    run = RunIndex(runs).open("first")
    record_blind_test(run.paths, BlindTest(round=run.result.verdict.round, wins=18, losses=0, outcome="better"))
    page.get_by_role("link", name="first").click()
    expect(page.locator("#rd-lora .lead")).to_contain_text("because you preferred it in blind votes")
    expect(page.locator("#rd-lora .lead")).not_to_contain_text("did not clearly change")


@pytest.mark.slow
def test_page_of_a_lora_says_that_lower_was_the_aim(visit, tmp_path):
    rewards = [{"name": "image-stats", "label": "brightness", "weight": -1, "options": {"metric": "brightness"}}]
    model = save_model(tmp_path / "model")
    prompts = {"source": [f"shape {index}" for index in range(16)]}
    evaluation = {"prompts": [f"form {index}" for index in range(16)], "seeds_per_prompt": 1, "max_final_seeds": 1}
    make_run(
        tmp_path, "darker", model, rewards=rewards, prompts=prompts, evaluation=evaluation, algorithm="reward-gradient"
    )
    with RestartableApp(tmp_path, base=str(model)) as app, visit(f"{app.url}?tab=lora&run=darker") as page:
        expect(page.locator("#rd-state")).to_have_text("finished")
        assert re.search(r"brightness \([\d.]+ to [\d.]+; the aim is to lower it\)", page.inner_text("#rd-tab-lora"))


@pytest.mark.slow
def test_labels_of_a_grid_stay_in_view_on_a_phone(app, visit):
    page = visit(app.url + COMPARE + "&axis=seed&axis=0-5&axis=steps&axis=1-7", NARROW)
    expand_section(page, "#rd-grid")
    page.click("#rd-grid-draw")
    read_images(page)
    page.locator("#rd-board .scroll").evaluate("box => { box.scrollIntoView(); box.scrollTo(9999, 9999); }")
    expect(page.locator("#rd-board img").first).not_to_be_in_viewport()
    for scope in ("row", "col"):
        expect(page.locator(f"#rd-board th[scope={scope}]").last).to_be_in_viewport(ratio=0.9)
