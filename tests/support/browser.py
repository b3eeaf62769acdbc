"""What a person does in the app, for tests in a browser. Importing this skips a test module without playwright."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from diffusers import UNet2DConditionModel
from PIL import Image
from torch.nn.modules.module import register_module_forward_pre_hook

from support.timeouts import HANG_TIMEOUT_S

sync_api = pytest.importorskip("playwright.sync_api", reason="`make test-app` installs playwright")
expect = sync_api.expect
expect.set_options(timeout=1000 * HANG_TIMEOUT_S)

NARROW = {"width": 390, "height": 844}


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
    page.wait_for_selector("#rd-draw:not([aria-busy])")
    page.wait_for_selector("#rd-compare-status .done")


def open_tab(page: Any, name: str) -> None:
    page.locator("#rd-tabs").get_by_role("link", name=name).click()


def choose(page: Any, dropdown: str, option: str) -> None:
    page.click(f"{dropdown} input")
    page.get_by_role("option", name=option, exact=True).click()


def read_columns(page: Any) -> list[str]:
    """The models in the first row of the board."""
    labels = page.locator("#rd-board section").first.locator(".label").all_inner_texts()
    return [label.partition(",")[0] for label in labels]


def set_number(page: Any, slider: str, value: str) -> None:
    number = page.locator(f"{slider} input[type=number]")
    if not number.is_visible():
        expand_section(page, "#rd-more")
    number.fill(value)
    number.press("Enter")
    number.blur()


def expand_section(page: Any, accordion: str) -> None:
    """Open it, and wait until it is painted: just before that, gradio sets the first values of what is in it again."""
    page.click(f"{accordion} button")
    expect(page.locator(f"{accordion} input").first).to_be_visible()
    page.evaluate("() => new Promise(painted => requestAnimationFrame(() => requestAnimationFrame(painted)))")


def vote(page: Any, key: str) -> str:
    """Press a key, wait for another pair, and return the left image of the one before."""
    left = page.locator("#rd-pair img").first
    page.wait_for_function("document.querySelector('#rd-pair img')?.offsetHeight")  # keys ignore a pair until then
    image = left.get_attribute("src")
    page.keyboard.press(key)
    expect(page.locator("[aria-busy=true]")).to_have_count(0)
    expect(left).not_to_have_attribute("src", image)
    return image


def start_project(page: Any, name: str, steps: str = "2") -> None:
    open_tab(page, "New LoRA")
    page.get_by_role("radio", name="My votes").click()
    page.get_by_role("textbox", name="Name of the LoRA").fill(name)
    page.locator("#rd-for-votes").get_by_role("textbox", name="Steps").fill(steps)
    page.click("#rd-begin")
    expect(page.locator("#rd-projects [aria-current=true]")).to_contain_text(name)
    expect(page.locator("#rd-pair img")).to_have_count(2)


def wait_for_draft(page: Any, runs: Path, text: str) -> None:
    while not any(text in file.read_text(encoding="utf-8") for file in runs.glob(".drafts/*/*.json")):
        page.wait_for_timeout(100)


def upload_lora(page: Any, file: Path) -> None:
    if not page.locator("#rd-add-lora input[type=file]").count():
        page.click("#rd-add-lora button")
    page.locator("#rd-add-lora input[type=file]").set_input_files(file)
    expect(page).to_have_url(re.compile("lora=" + file.stem.replace(" ", ".")))


def upload_photos(page: Any, folder: Path, count: int) -> None:
    page.get_by_role("radio", name="My photos").click()
    files = [folder / f"{index}.png" for index in range(count)]
    for index, file in enumerate(files):
        Image.new("RGB", (36, 64), (255 * index // count, 0, 0)).save(file)
    page.locator("#rd-liked input[type=file]").set_input_files(files)


def read_images(page: Any) -> list[str]:
    page.wait_for_selector("#rd-compare-status .done")
    return [image.get_attribute("src") for image in page.locator("#rd-board img").all()]


def click_star(star: Any) -> None:
    star.click()
    expect(star).to_have_attribute("aria-pressed", "true")
