"""What `raftdiff.align` shows while it runs, and what its result shows afterwards."""

from __future__ import annotations

import re
import sys
from html import unescape
from types import SimpleNamespace

import matplotlib
import numpy as np
import pytest

from raftdiff.core.errors import DataError, MissingExtraError
from raftdiff.reporting.display import NotebookDisplay
from raftdiff.reporting.formatting import format_interval
from raftdiff.storage.samples import open_evaluation_store
from support.align import align
from support.tiny_runs import PROMPTS, make_tiny_config, make_tiny_pipeline, redness

SETTINGS = {
    "rounds": 2,
    "tracker": "none",
    "adapter": {"rank": 2},
    "sampling": {"samples_per_prompt": 2, "num_inference_steps": 2, "guidance_scale": 1.0},
    "training": {"steps": 2, "learning_rate": 0.1},
    "evaluation": {"every": 1, "seeds_per_prompt": 2},
}


@pytest.fixture(scope="module")
def result_and_output(tmp_path_factory):
    """A result, and what its run printed to standard output and standard error."""
    with pytest.MonkeyPatch.context() as patch:
        errors = SimpleNamespace(text="", isatty=lambda: False, flush=lambda: None)
        errors.write = lambda text: setattr(errors, "text", errors.text + text)
        patch.setattr(sys, "stderr", errors)
        # A time left of less than a second is not shown, and this run is that short on a fast machine.
        patch.setattr("raftdiff.loop.time_left.MARGIN", 100)
        result = align(make_tiny_pipeline(), PROMPTS, redness, output=str(tmp_path_factory.mktemp("runs")), **SETTINGS)
    return result, errors.text


@pytest.mark.integration
def test_progress_shows_gain_and_eta(result_and_output):
    base, first, second = [line for line in result_and_output[1].splitlines() if line.startswith(("base", "round"))]
    assert max(map(len, (base, first, second))) <= 80
    gain = result_and_output[0].reports[1].evaluations[0].gains["reward"]
    assert f"reward {format_interval(gain)[0]} " in first
    assert first.endswith(" left")
    assert second.startswith("round 2/2")


@pytest.mark.integration
def test_disabled_progress_is_silent(tmp_path, capfd):
    align(make_tiny_pipeline(), PROMPTS[:1], redness, output=str(tmp_path), progress=False, **SETTINGS | {"rounds": 1})
    assert capfd.readouterr() == ("", "")


def test_result_summary_is_short(result_and_output):
    result, _ = result_and_output
    gain = result.aligned[0].gains["reward"].mean
    lines = str(result).splitlines()
    assert float(re.search(r"reward (\S+) over", lines.pop(1))[1]) == pytest.approx(gain, abs=0.1)
    assert lines == [
        result.verdict.summary,
        result.overlap_warning,
        result.verdict.message,
        result.verdict.advice,
        f"LoRA    {result.comfyui_path} (for ComfyUI; diffusers loads lora/ beside it)",
        f"report  {result.report_path}",
    ]


def test_history_has_row_for_each_round(result_and_output):
    result, _ = result_and_output
    history = result.history
    assert list(history.index) == [0, 1, 2]
    gains = history["held-out/redness"] - history["held-out/redness"][0]
    np.testing.assert_allclose(gains[1:], history["gain/redness"][1:], atol=1e-4)
    assert (history["gain/redness/low"][1:] <= history["gain/redness/high"][1:]).all()


def test_images_show_base_above_aligned(result_and_output):
    result, _ = result_and_output
    grid = np.asarray(result.images(prompts=3))
    store, scale = open_evaluation_store(result.folder, 1.0), 8  # a 16 x 16 image is 128 wide
    for row, round in enumerate((0, result.verdict.round)):
        first = store.read_samples(round)[0].image
        top = row * 18 * scale  # an image and the gap of 2 pixels
        assert np.array_equal(grid[top : top + 128 : scale, :128:scale], first.permute(1, 2, 0))
    assert grid.shape[:2] == ((16 + 18) * scale, (16 + 2 * 18) * scale)


def test_plot_has_axes_for_each_metric(result_and_output):
    matplotlib.use("agg")
    result, _ = result_and_output
    axes = result.plot()
    assert [ax.get_title() for ax in axes] == ["reward (trained)", "redness (trained)", "diversity", "prediction_norm"]
    assert list(axes[1].lines[0].get_ydata()) == list(result.history["held-out/redness"])


def test_notebook_repr_shows_verdict_images_and_curves_in_iframe(result_and_output):
    result, _ = result_and_output
    frame = re.fullmatch(r'<iframe srcdoc="([^"]*)" .*></iframe>', result._repr_html_(), re.DOTALL)
    page = unescape(frame[1])
    assert unescape(page).count(result.verdict.message) == 1
    assert page.count("<img") == 2 * len(PROMPTS) + 3 * 4 and page.count("<svg") == 4


def test_missing_extra_or_images_raise(result_and_output, monkeypatch):
    result, _ = result_and_output
    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(MissingExtraError, match=r"result.history needs pandas; pip install 'raftdiff\[notebook\]'"):
        _ = result.history
    with pytest.raises(DataError, match="has no held-out images"):
        result.images(prompts=0)


def test_notebook_progress_shows_stage_and_keeps_lines(tmp_path, monkeypatch):
    outputs = []
    handle = SimpleNamespace(update=lambda shown: outputs.append(shown._repr_mimebundle_([], [])["text/html"]))
    monkeypatch.setattr("IPython.display.display", lambda shown, display_id: handle)
    with NotebookDisplay(make_tiny_config(tmp_path)) as display:
        display.stage(1, "score by <b>", 4)
        display.log("half </div> done")
        display.advance(3, {"loss": 0.25})
        display.stage(1, "train", 2)
    assert "round 1/2 · score by &lt;b&gt; 0/4" in outputs[0]
    assert "half &lt;/div&gt; done" in outputs[-1] and "round" not in outputs[-1]
