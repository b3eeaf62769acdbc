"""What the app keeps, in a browser: projects of votes, the records of images, and drafts. All share one server."""

from __future__ import annotations

import re
import shutil
import tarfile
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

from raftdiff.app.arena.votes import PairSide
from raftdiff.app.runs import RunIndex
from raftdiff.storage.manifests import publish_folder
from support.browser import (
    NARROW,
    choose,
    click_star,
    expand_section,
    expect,
    generate,
    open_tab,
    read_images,
    set_number,
    slow_generation,
    start_project,
    upload_lora,
    upload_photos,
    vote,
    wait_for_draft,
)
from support.tiny_app import (
    WAIT_FOR_STOP,
    RestartableApp,
    make_run,
    open_votes,
    replace_processes,
    save_model,
    write_lokr,
    write_lora,
)
from support.tiny_runs import make_tiny_pipeline

pytestmark = [pytest.mark.app, pytest.mark.usefixtures("no_estimate")]

COMPARE = "?prompt=a+red+circle&lora=first&lora=second&steps=2&guidance=1"
NOT_BUSY = "body:not(:has([aria-busy=true]))"


@pytest.fixture(scope="module")
def runs(tmp_path_factory) -> Path:
    """Two finished runs of the tiny model, and the votes that 0.8.0 has stored."""
    folder = tmp_path_factory.mktemp("state")
    save_model(folder / "model")
    make_run(folder / "runs", "first", folder / "model")
    prompts = {"source": [f"shape {index}" for index in range(8)]}
    evaluation = {"seeds_per_prompt": 1, "every": 3, "max_final_seeds": 2, "early_stopping": False}
    make_run(folder / "runs", "second", folder / "model", seed=1, rounds=3, prompts=prompts, evaluation=evaluation)
    with tarfile.open(Path(__file__).parents[1] / "releases" / "0.8.0.tar.xz") as archive:
        (folder / "runs" / "votes.sqlite").write_bytes(archive.extractfile("./votes.sqlite").read())
    return folder / "runs"


# ------------------------------------------------------------------------------------------------ votes


def list_votes(runs: Path, project: str) -> list[tuple[str, str]]:
    return [(vote.rater, vote.choice) for vote in open_votes(runs, project).all()]


@pytest.mark.slow
def test_each_project_has_its_own_votes(app, runs, visit):
    page = visit(app.url)
    progress = page.locator("#rd-vote-progress")
    for name in ("dark taste", "bright taste"):
        start_project(page, name)
        expect(progress).to_contain_text("0 of 50")
        vote(page, "ArrowLeft")
    vote(page, "ArrowRight")
    page.get_by_role("link", name="votes · shapes").click()  # the migrated votes
    expect(page.locator("#rd-base")).to_have_text("shapes")
    expect(progress).to_contain_text("1 of 50")
    page.get_by_role("link", name="bright taste").click()
    expect(progress).to_contain_text("2 of 50")
    expect(page.locator("#rd-base")).to_have_text("model")


def test_undo_removes_the_last_vote_of_this_browser(app, runs, visit):
    page = visit(app.url)
    start_project(page, "undo")
    vote(page, "ArrowUp")
    others = open_votes(runs, "undo")
    others.record(others.all()[0].token, "right", "Ben", browser="another")

    # All three arrive before the server has answered the first. The second would be on a pair that nobody has seen.
    page.evaluate("""() => ["ArrowLeft", "ArrowRight", "Backspace"].forEach(
        (key) => document.body.dispatchEvent(new KeyboardEvent("keydown", {key, bubbles: true})))""")
    expect(page.locator("#rd-vote-progress")).to_contain_text("“left is better” was undone")
    page.wait_for_selector(NOT_BUSY)
    assert list_votes(runs, "undo") == [("", "tie"), ("Ben", "right")]

    page.fill("#rd-rater input", "Ada")
    page.click("#rd-undo")
    expect(page.locator("#rd-vote-progress")).to_contain_text("“a tie” was undone")
    page.wait_for_selector(NOT_BUSY)
    vote(page, "ArrowDown")
    page.fill("#rd-rater input", "")
    page.reload()
    vote(page, "ArrowLeft")
    assert list_votes(runs, "undo") == [("Ben", "right"), ("Ada", "bad"), ("", "left")]


@pytest.mark.slow
def test_no_vote_is_cast_or_dropped_unseen(app, runs, visit):
    page = visit(app.url)
    start_project(page, "unseen")
    page.set_viewport_size({"width": 1280, "height": 400})
    page.click("#rd-vote-details button")
    expect(page.locator("#rd-leaderboard")).to_be_visible()
    page.evaluate("scrollTo(0, document.body.scrollHeight)")
    expect(page.locator("#rd-pair img").first).not_to_be_in_viewport()
    page.keyboard.press("ArrowLeft")
    page.wait_for_selector(NOT_BUSY)
    assert list_votes(runs, "unseen") == []

    # A duplicated tab shows the same pair. Any other has its own.
    page.set_viewport_size({"width": 1280, "height": 800})
    page.evaluate("scrollTo(0, 0)")
    token = page.locator("#rd-pair .pair").get_attribute("data-token")
    second = visit(page.url, beside=page)
    second.fill("#rd-rater input", "Ada")
    second.keyboard.press("Enter")
    vote(second, "ArrowUp")
    expect(page.locator("#rd-rater input")).to_have_value("Ada")
    second.evaluate("token => sessionStorage.raftdiffPair = token", token)
    second.reload()
    expect(second.locator("#rd-pair .pair")).to_have_attribute("data-token", token)
    vote(page, "ArrowLeft")
    vote(second, "ArrowRight")
    expect(second.locator("#rd-vote-progress")).to_contain_text("not counted")
    assert list_votes(runs, "unseen") == [("Ada", "tie"), ("Ada", "left")]


@pytest.mark.slow
def test_vote_buttons_retry_after_a_failure(app, visit):
    page = visit(app.url)
    start_project(page, "retry")
    page.wait_for_selector(NOT_BUSY)
    with app.workspace.load().denoiser.register_forward_pre_hook(Mock(side_effect=torch.OutOfMemoryError)):
        while not page.get_by_test_id("toast-body").filter(has_text="out of memory").count():
            page.click("#rd-left")  # the first pairs may be ready
            page.wait_for_selector(NOT_BUSY)
    page.click("#rd-left")
    expect(page.locator("#rd-pair img")).to_have_count(2)


@pytest.mark.slow
def test_leaderboard_fits_the_window(app, runs, visit):
    page = visit(app.url)
    start_project(page, "ranking")
    votes = open_votes(runs, "ranking")
    pair = votes.find_open_pair(page.locator("#rd-pair .pair").get_attribute("data-token"))
    other = PairSide(model=f"{'a-long-name-' * 6}@0", seed=0, scores={}, png=pair.left.png)
    votes.record(votes.issue("a", pair.left, other, {}).token, "left")
    vote(page, "ArrowLeft")
    page.click("#rd-vote-details button")
    table = page.locator("#rd-leaderboard .scroll").first
    expect(table).to_contain_text("a-long-name")
    assert table.evaluate("table => table.scrollWidth - table.clientWidth") == 0


@pytest.mark.slow
def test_compare_and_vote_wait_while_the_gpu_trains(app, runs, visit, monkeypatch):
    page = visit(app.url)
    start_project(page, "waiting")
    training = visit(f"{app.url}?tab=start")
    replace_processes(monkeypatch, WAIT_FOR_STOP)
    with monkeypatch.context() as patch:
        patch.setattr(app.workspace, "device", "mps")
        training.get_by_role("radio", name="A reward").click()
        training.get_by_role("textbox", name="Name of the LoRA").fill("cpu")
        training.click("#rd-begin")
        expect(training.locator("#rd-lora h2")).to_have_text("cpu training")
        assert app.workspace._models is None
        page.keyboard.press("ArrowLeft")  # on the pair from before
        expect(page.locator("#rd-pair")).to_contain_text("The GPU is training")
        assert list_votes(runs, "waiting") == [("", "left")]
        open_tab(page, "Compare")
        expect(page.locator("#rd-board")).to_contain_text("The GPU is training")
        training.get_by_role("button", name="Stop").click()
        expect(training.locator("#rd-state")).to_have_text("stopped")
    open_tab(page, "Vote")
    expect(page.locator("#rd-pair img")).to_have_count(2)


# ------------------------------------------------------------------------------------------------ images


def test_favorites_and_links_give_the_same_images_after_a_restart(app, visit):
    page = visit(app.url + COMPARE + "&strengths=0:second&mix=1:first&mix=0:second")
    generate(page, seeds="3")
    expect(page).to_have_url(re.compile("origin="))
    link, images = page.url, read_images(page)
    mix_label = r"mix: first, round \d, strength 1, seed 3"
    expect(page.locator("#rd-board .label").last).to_have_text(re.compile(mix_label))
    click_star(page.locator("#rd-board .favorite").last)

    expand_section(page, "#rd-grid")
    choose(page, "#rd-x", "round")
    expect(page.locator("#rd-xs textarea, #rd-xs input")).to_have_value("1, 2")
    page.fill("#rd-ys textarea, #rd-ys input", "7")
    page.click("#rd-grid-draw")
    expect(page.locator("#rd-board h4")).to_have_text("a red circle first, strength 1")
    expect(page).to_have_url(re.compile("axis=round"))
    cells = read_images(page)
    click_star(page.locator("#rd-board .favorite").first)

    app.restart(page, base=None)
    assert read_images(page) == cells
    page.click("#rd-gallery-section button")
    page.get_by_role("radio", name="Favorites").click()
    expect(page.locator("#rd-gallery .star").first).to_be_visible()  # or the next line holds for an empty gallery
    expect(page.locator("#rd-gallery .thumbnail:not(:has(.star))")).to_have_count(0)
    for label, expected in (("first, round 1, strength 1, seed 7", cells[0]), (mix_label, images[-1])):
        page.get_by_role("button", name=re.compile(label + ", favorite")).click()
        expect(page.locator("#rd-gallery-image .label")).to_have_text(re.compile(label))
        expect(page.locator("#rd-gallery-image")).to_contain_text("Steps: 2")
        page.get_by_role("link", name="Use these settings").click()
        expect(page.locator("#rd-board .label").last).to_have_text(re.compile(label))
        assert read_images(page)[-1] == expected
    page.goto(link)
    assert read_images(page) == images
    expect(page.locator("#rd-use-mix input")).to_be_checked()
    app.restart(page)


@pytest.mark.slow
def test_link_replaces_a_comparison_in_progress(app, visit):
    page = visit(app.url + COMPARE)
    generate(page, "before", "0")
    expect(page).to_have_url(re.compile("origin="))
    link = page.locator("#rd-board details a").first.get_attribute("href")
    unknown = link.replace("before", "unknown")
    set_number(page, "#rd-steps", "150")
    with slow_generation():
        page.click("#rd-draw")
        expect(page.locator("#rd-compare-status")).to_contain_text("Generating with")
        page.evaluate("link => raftdiff.finishAction(link)", unknown)
        expect(page.locator("#rd-board")).to_contain_text("Click Generate")
        expect(page.locator("#rd-device")).to_contain_text("idle")
    expect(page.locator("#rd-prompts textarea")).to_have_value("unknown")
    assert page.url == app.url + unknown


@pytest.mark.slow
def test_link_says_that_its_lora_or_model_has_changed(runs, visit, tmp_path):
    model = save_model(tmp_path / "model")
    paths = RunIndex(tmp_path).open(make_run(tmp_path, "dog", model, rounds=1).name).paths
    with RestartableApp(tmp_path, base=str(model)) as app, visit(f"{app.url}?tab=compare&run=dog") as page:
        images = read_images(page)
        expect(page).to_have_url(re.compile("origin="))

        with publish_folder(paths.lora, meta={"round": 2}) as staging:  # as after "Keep improving"
            shutil.copytree(write_lora(tmp_path / "later", seed=1), staging, dirs_exist_ok=True)
        link = page.url
        page.reload()
        assert read_images(page) == images  # from the LoRA of round 1

        shutil.rmtree(paths.rounds)
        page.goto(link)
        expect(page.locator("#rd-board")).to_contain_text("The LoRA dog has changed since")

        pipeline = make_tiny_pipeline()
        with torch.no_grad():
            pipeline.vae.decoder.conv_out.weight.mul_(2)
        shutil.rmtree(model)
        pipeline.save_pretrained(model)
        app.restart(page)
        expect(page.locator("#rd-board")).to_contain_text("The model model has changed since")
        expect(page.locator("#rd-board img")).to_have_count(0)


@pytest.mark.slow
def test_sliders_images_and_url_agree(app, visit, tmp_path):
    page = visit(app.url + COMPARE)
    generate(page, "a {red|blue} circle", "0")
    expect(page.locator("#rd-board h4")).to_have_text(["a red circle", "a blue circle"])

    def check(strength: str) -> None:
        expect(page.locator("#rd-board .label").nth(1)).to_contain_text(f"strength {strength},")
        expect(page).to_have_url(re.compile(f"strengths={strength}%3Afirst"))
        expect(page.locator("#rd-weight-0 input[type=number]")).to_have_value(strength)

    page.locator("#rd-weight-0 input[type=range]").press("ArrowLeft")
    check("0.95")
    page.locator("#rd-weight-0 input[type=number]").press("ArrowDown")
    check("0.9")
    upload_lora(page, write_lokr(tmp_path / "my lokr.safetensors"))
    check("0.9")
    images = read_images(page)
    assert images[3] != images[0]
    open_tab(page, "My LoRAs")
    open_tab(page, "Compare")
    check("0.9")
    app.restart(page)
    assert read_images(page) == images
    check("0.9")
    expect(page.locator("#rd-weight-0 button")).to_have_count(0)  # a reset would leave the images as they are


@pytest.mark.slow
def test_gallery_follows_new_images_and_restores_a_deleted_favorite(app, visit):
    page = visit(app.url + COMPARE, NARROW)
    page.click("#rd-gallery-section button")
    generate(page, "a new image", "0-5")
    thumbnails = page.get_by_role("button", name="a new image")
    expect(thumbnails).to_have_count(18)
    # The page scrolls to the details before it paints them. A later scroll would move them away from under a click.
    visible_fraction = thumbnails.first.evaluate("""thumbnail => new Promise(resolve => {
        thumbnail.scrollIntoView({block: "end"});
        thumbnail.click();
        (function check() {
            const box = document.getElementById("rd-gallery-image")?.getBoundingClientRect();
            box ? resolve((innerHeight - box.top) / box.height) : requestAnimationFrame(check);
        })();
    })""")
    assert visible_fraction >= 1
    details = page.locator("#rd-gallery-image")
    expect(details).to_be_in_viewport(ratio=0.9)
    expect(thumbnails.first).to_be_in_viewport()
    click_star(details.locator(".favorite"))
    expect(page.locator("#rd-board .favorite[aria-pressed=true]")).to_have_count(1)

    details.get_by_role("button", name="Delete").click()
    expect(details).to_contain_text("This image is deleted")
    page.get_by_role("radio", name="Favorites").click()
    expect(thumbnails).to_have_count(0)
    page.get_by_role("radio", name="Deleted").click()
    thumbnails.click()
    details.get_by_role("button", name="Restore").click()
    expect(details.locator(".favorite")).to_be_visible()
    page.get_by_role("radio", name="Favorites").click()
    expect(details).to_have_count(0)
    expect(thumbnails).to_have_count(1)


# ------------------------------------------------------------------------------------------------ New LoRA and My LoRAs


@pytest.mark.slow
def test_draft_belongs_to_its_browser_and_errors_name_its_fields(app, runs, visit, tmp_path):
    page = visit(f"{app.url}?tab=start")
    upload_photos(page, tmp_path, 2)
    expand_section(page, "#rd-advanced")
    page.get_by_role("textbox", name="Training steps per round").fill("few")
    expect(page.locator("#rd-plan")).to_contain_text("Training steps per round: enter a whole number")
    page.locator("#rd-photos textarea").first.fill("still typing")
    wait_for_draft(page, runs, "still typing")
    page.reload()
    expect(page.locator("#rd-photos textarea").first).to_have_value("still typing")
    expect(page.locator("#rd-advanced button").first).to_contain_text("Training steps per round: few")
    expect(visit(f"{app.url}?tab=start").locator("#rd-goal :checked")).to_have_count(0)


@pytest.mark.slow
def test_page_of_a_lora_explains_its_chart_and_rows(app, runs, visit):
    run = RunIndex(runs).open("second")
    shutil.rmtree(run.paths.previews, ignore_errors=True)
    page = visit(f"{app.url}?tab=lora&run=second")
    expect(page.locator("#rd-rows-note")).to_contain_text("Only some rounds have a row")
    for evaluations in (run.reports[-1].evaluations, run.result.aligned):
        expect(page.locator("#rd-chart-note")).to_contain_text(f"{evaluations[0].gains['reward'].mean:+.3g}")
    for text in (str(runs.parent), "`raftdiff", "`training."):
        expect(page.locator("#rd-run")).not_to_contain_text(text)

    # At the end of a run, the thumbnail is written before the folder that names it. `visit` fails on a broken image.
    thumbnail = page.locator("#rd-names [aria-current=true] img")
    expect(thumbnail).to_have_count(1)
    hidden = run.paths.lora.rename(run.path / "hidden")
    expect(thumbnail).to_have_count(0)
    hidden.rename(run.paths.lora)
    expect(thumbnail).not_to_have_js_property("naturalWidth", 0)
