"""metrics.jsonl survives kills, and report.html shows everything, loads nothing and escapes what it is given."""

from __future__ import annotations

import base64
import dataclasses
import io
import json
import math
import re
from collections.abc import Sequence
from html.parser import HTMLParser
from pathlib import Path

import pytest
import torch
from PIL import Image
from rich.console import Console

from raftdiff.config.run_commands import format_resume
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import DataError, StorageError
from raftdiff.core.types import (
    Group,
    Interval,
    PairedEvaluation,
    Phase,
    Prompt,
    RoundReport,
    Sample,
    ScoredSample,
    StageCost,
)
from raftdiff.reporting.charts import Curve, draw_chart
from raftdiff.reporting.formatting import MISSING_VALUE, format_duration, format_interval
from raftdiff.reporting.images import make_image_grid
from raftdiff.reporting.report import write_report
from raftdiff.reporting.result import Result
from raftdiff.reporting.tables import build_metric_rows, build_results_table
from raftdiff.storage.metrics import append_metrics, read_finished_reports, read_metrics
from raftdiff.verdict.verdict import Verdict
from support.data import make_evaluation, make_round_report
from support.disk import limit_file_size

MINUS = "\N{MINUS SIGN}"


BASE = (make_evaluation(1.0, 0.0, 0.6), make_evaluation(4.0, 1.0, 0.7))
ROUND_0 = RoundReport(
    round=0,
    requested=0,
    scored=0,
    failed=0,
    skipped=0,
    selected=0,
    rewards={},
    training={},
    evaluations=BASE,
    costs=(StageCost(stage="evaluate", seconds=9.0, passes=80),),
)


# ------------------------------------------------------------------------------------------------ metrics.jsonl


def test_metrics_round_trip(tmp_path):
    path = tmp_path / "metrics.jsonl"
    reports = [make_round_report(0), make_round_report(1, evaluated=False), make_round_report(2)]
    for report in reports:
        append_metrics(path, report)
    assert read_metrics(path) == reports


def test_unknown_keys_in_metrics_of_earlier_versions_are_ignored(tmp_path):
    path = tmp_path / "metrics.jsonl"
    append_metrics(path, make_round_report(0))
    old_line = json.loads(path.read_text())
    old_line["phase"] = {"sampled_round": 0, "improve": 0, "learning_rate": 0.5, "state": {}}
    path.write_text(json.dumps(old_line) + "\n")
    assert read_metrics(path)[0].phase == Phase(sampled_round=0)


def test_nonfinite_metrics_are_json_null(tmp_path):
    path = tmp_path / "metrics.jsonl"
    append_metrics(path, dataclasses.replace(make_round_report(0), training={"b": math.nan, "a": math.inf}))
    assert json.loads(path.read_text(), parse_constant=pytest.fail)["training"] == {"b": None, "a": None}
    assert all(math.isnan(value) for value in read_metrics(path)[0].training.values())


def test_missing_metrics_file_is_empty(tmp_path):
    assert read_metrics(tmp_path / "metrics.jsonl") == []


def test_truncated_metrics_line_is_skipped_and_overwritten(tmp_path):
    whole = tmp_path / "whole.jsonl"
    append_metrics(whole, make_round_report(0))
    first = whole.read_bytes()
    append_metrics(whole, make_round_report(1, evaluated=False))
    both = whole.read_bytes()
    path = tmp_path / "metrics.jsonl"
    for end in range(len(first), len(both)):
        path.write_bytes(both[:end])
        assert read_metrics(path) == [make_round_report(0)]
    append_metrics(path, make_round_report(1, evaluated=False))
    assert path.read_bytes() == both


def test_corrupt_metrics_line_is_reported(tmp_path):
    path = tmp_path / "metrics.jsonl"
    deep = b'{"a":' * 100_000 + b"1" + b"}" * 100_000
    for spoiled in (b"{not json}", b'{"round": 2}', deep, b'{"round": "\xff"}', b"7", b""):
        path.write_bytes(spoiled + b"\n")
        with pytest.raises(DataError, match=r"metrics\.jsonl, line 1: not a round report") as exc_info:
            read_metrics(path)
        assert "\n" not in str(exc_info.value) and len(str(exc_info.value)) < 600


@pytest.mark.parametrize(("rounds", "line"), [([1, 2], 1), ([0, 2], 2), ([0, 1, 1], 3), ([2, 1, 0], 1)])
def test_metrics_with_misplaced_round_raise(tmp_path, rounds, line):
    path = tmp_path / "metrics.jsonl"
    for round in rounds:
        append_metrics(path, make_round_report(round))
    with pytest.raises(DataError, match=rf"metrics\.jsonl, line {line}: .*raftdiff resume"):
        read_metrics(path)


def test_metrics_without_base_evaluation_raise(tmp_path):
    path = tmp_path / "metrics.jsonl"
    append_metrics(path, make_round_report(0, evaluated=False))
    append_metrics(path, make_round_report(1))
    with pytest.raises(DataError, match=r"metrics\.jsonl, line 1: .*raftdiff resume"):
        read_metrics(path)


def test_folder_at_metrics_path_raises(tmp_path):
    (tmp_path / "metrics.jsonl").mkdir()
    with pytest.raises(DataError, match=r"metrics\.jsonl cannot be read: Is a directory"):
        read_metrics(tmp_path / "metrics.jsonl")


def test_metrics_without_rounds_raise(tmp_path):
    (tmp_path / "metrics.jsonl").write_bytes(b"")
    with pytest.raises(DataError, match=r"metrics\.jsonl has no round yet"):
        read_finished_reports(tmp_path)


def test_metrics_append_on_full_disk_is_atomic(tmp_path):
    path = tmp_path / "metrics.jsonl"
    append_metrics(path, make_round_report(1))
    before = path.read_bytes()
    message = rf"cannot write {path}: File too large. It needs {2 * len(before)} bytes"
    with limit_file_size(len(before) + 40), pytest.raises(StorageError, match=message):
        append_metrics(path, make_round_report(1))
    assert path.read_bytes() == before


# ------------------------------------------------------------------------------------------------ the table


def test_table_pairs_scales_marks_roles_and_matches_precision():
    rows = build_metric_rows(BASE, make_round_report(2).evaluations, trained=["clip"])
    assert [(row.guidance, row.metric, row.role) for row in rows[:3]] == [
        ("without guidance", "reward", "trained"),
        ("without guidance", "oracle", "not trained on"),
        ("without guidance", "diversity", ""),
    ]
    assert rows[3].guidance == "guidance scale 4"
    # a half-width of .1 is shown with two digits
    reward, oracle, diversity = rows[:3]
    assert (reward.base, reward.aligned, reward.gain, reward.interval) == ("0.00", "1.00", "+1.00", "0.90 to 1.10")
    assert reward.verdict == "better"
    assert (oracle.gain, oracle.interval, oracle.verdict) == (f"{MINUS}0.01", f"{MINUS}0.11 to 0.09", "unsure")
    assert (diversity.base, diversity.gain, diversity.verdict) == ("0.200", MISSING_VALUE, "unsure")


def test_negative_zero_has_no_sign():
    assert format_interval(Interval(mean=-1e-9, low=-0.04, high=0.04, count=9))[0] == "+0.000"
    assert format_interval(Interval(mean=-0.02, low=-0.04, high=-1e-9, count=9))[1] == f"{MINUS}0.040 to 0.000"


def test_terminal_table_matches_without_markup():
    evaluations = [
        dataclasses.replace(e, metrics={"[red]odd": e.metrics["oracle"]} | dict(e.metrics))
        for e in make_round_report(2).evaluations
    ]
    console = Console(width=100, record=True, file=io.StringIO())
    console.print(build_results_table(BASE, evaluations, trained=[]))
    text = console.export_text()
    assert re.search(r"reward +trained +0\.00 +1\.00 +\+1\.00 +0\.90 to 1\.10", text)
    assert "[red]odd" in text
    assert "guidance scale 4" in text


# -------------------------------------------------------------------------------------------------- images and curves


def test_grid_centers_smaller_images():
    red = torch.tensor([255, 0, 0], dtype=torch.uint8)[:, None, None]
    grid = make_image_grid([red.expand(3, 3, 3), red.expand(3, 1, 3)], columns=2, gap=1)
    assert grid.size == (7, 3)
    assert [grid.getpixel((4, y)) for y in range(3)] == [(255, 255, 255), (255, 0, 0), (255, 255, 255)]


def test_grid_upscales_without_blur():
    colors = [(255, 0, 0), (0, 255, 0), (0, 0, 255)]
    images = [torch.tensor(color, dtype=torch.uint8)[:, None, None].expand(3, 2, 2) for color in colors]
    grid = make_image_grid(images, columns=2, scale=3, gap=1)
    assert grid.size == (15, 15)
    assert [grid.getpixel(at) for at in ((0, 0), (5, 5), (6, 0), (9, 5), (0, 9), (9, 9))] == [
        (255, 0, 0),
        (255, 0, 0),
        (255, 255, 255),
        (0, 255, 0),
        (0, 0, 255),
        (255, 255, 255),
    ]


def test_chart_uses_round_ticks_and_skips_gaps():
    curve = Curve(label="x", xs=[0, 1, 2], values=[0.0, math.nan, 3.0])
    chart = draw_chart("reward", "trained", [curve])
    assert [label for _, label in chart.y_ticks] == ["0", "1", "2", "3"]
    assert [label for _, label in chart.x_ticks] == ["base", "1", "2"]
    (drawing,) = chart.drawings
    assert drawing.points == [(54.0, 164.0), (342.0, 12.0)]
    assert drawing.band == []


def test_durations_have_two_units():
    shown = [format_duration(seconds) for seconds in (0.31, 42.4, 200, 3599.7, 18600, 183600, math.nan)]
    assert shown == ["0.3 s", "42 s", "3 min 20 s", "1 h 0 min", "5 h 10 min", "2 d 3 h", "?"]


def test_chart_handles_single_constant_and_missing_values():
    for values in ([2.0, 2.0], [math.nan, math.nan], [0.0, 0.0], [1e9, 1e9]):
        chart = draw_chart("reward", "", [Curve(label="x", xs=[0, 1], values=values, lows=values, highs=values)])
        coordinates = [v for drawing in chart.drawings for point in drawing.points for v in point]
        assert all(0 <= v <= chart.WIDTH for v in coordinates)
    assert draw_chart("reward", "", [Curve(label="x", xs=[3], values=[0.5])]).drawings[0].points == [(198.0, 88.0)]


# ------------------------------------------------------------------------------------------------ report.html


class Page(HTMLParser):
    """What a browser would find: tags with their attributes, ids, and the visible text."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self.text = ""
        self.feed(html)

    def handle_starttag(self, tag, attrs):
        self.tags.append((tag, dict(attrs)))
        self.text += " "

    def handle_data(self, data):
        self.text += data

    def values(self, attribute: str) -> list[str]:
        return [attributes[attribute] for _, attributes in self.tags if attribute in attributes]


HOSTILE = "<script>alert('x')</script> & \"quoted\" <img src=x onerror=alert(1)> \u202eright-to-left"


def make_image_sample(text: str, level: int, *, seed: int = 1, size: tuple[int, int] = (8, 8)) -> Sample:
    image = torch.full((3, *size), level, dtype=torch.uint8)
    return Sample(id=f"{text}-{seed}", prompt=Prompt(text=text), seed=seed, image=image)


def make_text_sample(text: str) -> Sample:
    return Sample(id=text, prompt=Prompt(text="what is it?"), seed=1, text=text)


HEALTHY = Verdict(kind="healthy", message="All is well.", round=2)
GROUPS = [
    Group(
        prompt=Prompt(text="a fine cross"),
        samples=(ScoredSample(sample=make_image_sample("a fine cross", 30), scores={"clip": 27.1234}, reward=1.25),),
    ),
    Group(
        prompt=Prompt(text=HOSTILE),
        samples=(ScoredSample(sample=make_image_sample(HOSTILE, 40), scores={"clip": 20.0}, reward=0.5),),
    ),
]


def render_report_html(
    folder: Path,
    *,
    reports: Sequence[RoundReport] = (ROUND_0, make_round_report(1), make_round_report(2)),
    verdict: Verdict = HEALTHY,
    load_snippet: str = 'pipeline.load_lora_weights("runs/demo/lora")',
    groups: Sequence[Group] = GROUPS,
    before: Sequence[Sample] = (
        make_image_sample("a red circle", 10),
        make_image_sample("a red circle", 11, seed=2),
        make_image_sample(HOSTILE, 12, size=(320, 640)),
        make_text_sample("a dull answer"),
    ),
    after: Sequence[Sample] = (
        make_image_sample(HOSTILE, 22, size=(320, 640)),
        make_image_sample("a red circle", 21, seed=2),
        make_image_sample("a red circle", 20),
        make_text_sample("a better answer"),
    ),
    rewards: Sequence[dict[str, object]] = ({"name": "clip"},),
    **settings: object,
) -> str:
    config = RunConfig(
        output=str(folder.parent),
        name=folder.name,
        rewards=list(rewards),
        prompts=["</pre><script>alert(2)</script>"],
        evaluation={"seeds_per_prompt": 1},
        **settings,
    )
    aligned = reports[verdict.round].evaluations
    pair = PairedEvaluation(round=verdict.round, seeds_per_prompt=1, base=reports[0].evaluations, aligned=aligned)
    result = Result(
        config=config, reports=tuple(reports), verdict=verdict, final={"held-out": pair}, load_snippet=load_snippet
    )
    assert write_report(result, groups, before, after) == folder / "report.html"
    return (folder / "report.html").read_text(encoding="utf-8")


def test_long_run_has_one_row_for_several_rounds(tmp_path):
    reports = [ROUND_0, *(make_round_report(number, evaluated=number == 2) for number in range(1, 97))]
    text = " ".join(Page(render_report_html(tmp_path, reports=reports)).text.split())
    assert "93 to 96 64 52 4 8 16" in text


def test_report_has_all_sections(tmp_path):
    (tmp_path / "samples").mkdir()
    (tmp_path / "samples" / "part-00000.arrow").write_bytes(bytes(3_000_000))
    page = Page(render_report_html(tmp_path))
    assert set(page.values("id")) == {
        "first-pairs", "comparison", "pairs", "details", "curves", "extremes", "costs", "rounds", "load", "settings",
    }  # fmt: skip
    text = " ".join(page.text.split())
    for expected in (
        tmp_path.name,
        "All is well.",
        "Rounds 2 Samples generated 32 Training examples 8 a pair counts as one",
        "The aligned model is from round 2.",
        "reward trained 0.00 1.00 +1.00",
        "oracle not trained on",
        "Guidance scale 4",
        "a red circle",
        "a better answer",
        "samples: clip",
        "a fine cross reward 1.250 clip 27.123",
        "evaluate 9.0 s 5% 80 sample 2 min 2 s 64% 3,200",
        "All rounds 3 min 10 s 3,400",
        "Disk space: 3 MB (samples 3 MB).",
        "base 0 0 0 0 0 9.0 s 80 1 16 13 1 2 4 1 min 30 s 1,660",
        'pipeline.load_lora_weights("runs/demo/lora")',
        "algorithm: name: raft",
    ):
        assert expected in text
    # reward, oracle, diversity, clip on the training samples, and training's loss and gradient norm
    assert sum(tag == "svg" and "aria-label" in attributes for tag, attributes in page.tags) == 6


def test_report_without_training_samples_has_no_best_and_worst(tmp_path):
    assert "extremes" not in Page(render_report_html(tmp_path, groups=[])).values("id")


def test_multi_reward_section_shows_correlations_and_trends(tmp_path):
    def scored(oracle: float, size: float) -> ScoredSample:
        objectives = {"oracle": oracle, "<b>size</b>": size}
        return ScoredSample(sample=make_text_sample("a cat"), scores={}, reward=0.0, objectives=objectives)

    apart = Group(prompt=Prompt(text="a"), samples=(scored(1, 0), scored(0, 1)))
    same = Group(prompt=Prompt(text="b"), samples=(scored(1, 1), scored(0, 0)))
    fallen = dataclasses.replace(make_round_report(1), evaluations=(make_evaluation(1.0, 0.5, 0.2, gain=0.5),))
    base = dataclasses.replace(ROUND_0, evaluations=ROUND_0.evaluations[:1])
    html = render_report_html(
        tmp_path,
        reports=[base, fallen],
        verdict=Verdict(kind="healthy", message="Well.", round=1),
        groups=[apart, apart, apart, same],
        rewards=[
            {"name": "oracle"},
            {"name": "jpeg", "label": "<b>size</b>"},
        ],
    )
    page = Page(html)
    text = " ".join(page.text.split())
    assert "objectives" in page.values("id")
    assert "For 75% of the prompts, no single sample is best on every reward." in text
    assert f"oracle 100% falls Correlation with <b>size</b>: {MINUS}0.50 <b>size</b> -50% stalls" in text


def test_report_opens_with_the_answer_the_pairs_and_one_table(tmp_path):
    top = render_report_html(tmp_path).partition("</section>")[0]
    assert top.index('<p class="verdict') < top.index('id="first-pairs"') < top.index("<table>")
    assert top.count("<table>") == 1
    assert not re.search("passes|drift|velocity|guidance", Page(top).text, re.IGNORECASE)


def test_untrusted_text_is_escaped(tmp_path):
    html = render_report_html(tmp_path, load_snippet=HOSTILE)
    page = Page(html)
    assert not {tag for tag, _ in page.tags} & {"script", "iframe", "object", "link"}
    assert not [name for _, attributes in page.tags for name in attributes if name.startswith("on")]
    assert page.text.count(HOSTILE) == 4  # the pair, among the best and the worst samples, the load line
    assert f"before: {HOSTILE}" in page.values("alt")
    assert "</pre><script>alert(2)</script>" in page.text


@pytest.mark.parametrize("user", ["annabel", "annabel lee", "annabel o'lee"])
def test_report_has_no_absolute_paths(tmp_path, user):
    home = tmp_path / user
    folder = home / "demo"
    folder.mkdir(parents=True)
    style, start = str(home / "style.safetensors"), str(home / "earlier")
    verdict = Verdict(
        kind="inconclusive",
        round=2,
        message=f"The base includes {start}.",
        advice=f"Continue it with `{format_resume(folder, rounds=4)}`.",
        cautions=(f"Cannot read {style!r}.",),
    )
    html = render_report_html(
        folder,
        verdict=verdict,
        load_snippet=f"load_lora(pipe, {style!r}, 1); pipe.load_lora_weights({str(folder / 'lora')!r})",
        rewards=[{"name": "clip", "options": {"table": r"C:\Users\annabel lee\table.csv"}}],
        model={"path": str(home / "pony.safetensors"), "loras": [{"path": style}]},
        adapter={"init_from": start, "reference": "start"},
    )
    text = Page(html).text
    assert "annabel" not in text
    assert tmp_path.name not in text
    assert "`raftdiff resume demo --rounds 4`" in text
    assert "load_lora_weights('./lora')" in text
    assert "the LoRA earlier, which training started from" in text
    assert "path: pony.safetensors" in text


def test_report_keeps_relative_paths(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder = Path("runs/demo")
    folder.mkdir(parents=True)
    command = format_resume(folder)
    snippet = f"pipe.load_lora_weights({str(folder / 'lora')!r})"
    verdict = dataclasses.replace(HEALTHY, advice=command)
    text = Page(render_report_html(folder, verdict=verdict, load_snippet=snippet)).text
    assert command in text
    assert snippet in text


def test_report_is_self_contained(tmp_path):
    html = render_report_html(tmp_path)
    page = Page(html)
    assert all(url.startswith("data:image/") for url in page.values("src"))
    assert page.values("href") == []
    assert not re.search(r"https?://|url\(|@import", html)
    assert "default-src 'none'" in page.values("content")[1]


def extract_images(html: str) -> list[tuple[dict[str, str | None], Image.Image]]:
    found = [attributes for tag, attributes in Page(html).tags if tag == "img"]
    return [(f, Image.open(io.BytesIO(base64.b64decode((f["src"] or "").partition(",")[2])))) for f in found]


def test_only_large_images_are_downscaled(tmp_path):
    found = extract_images(render_report_html(tmp_path))
    (small, small_image), (large, large_image) = found[0], found[2]
    assert small["class"] == "small"
    assert (small_image.format, small_image.size) == ("PNG", (8, 8))
    assert "class" not in large
    assert (large_image.format, large_image.size) == ("WEBP", (512, 256))


def test_comparison_pairs_same_seed_once_per_prompt(tmp_path):
    html = render_report_html(tmp_path)
    found = extract_images(html)
    assert [f["alt"] for f, _ in found[:4]] == [
        "before: a red circle",
        "after: a red circle",
        f"before: {HOSTILE}",
        f"after: {HOSTILE}",
    ]
    assert [image.getpixel((3, 3)) for _, image in found[:2]] == [(10, 10, 10), (20, 20, 20)]
    assert html.index("a dull answer") < html.index("a better answer")


def test_long_prompt_list_is_truncated(tmp_path):
    many = [make_image_sample(f"prompt {i}", i) for i in range(40)]
    assert len(extract_images(render_report_html(tmp_path, before=many, after=many, groups=[]))) == 2 * 24


def test_table_shows_exported_round(tmp_path):
    kept = Verdict(kind="over-optimized", summary="Too far.", message="It fell.", round=1)
    html = render_report_html(tmp_path, verdict=kept)
    text = " ".join(Page(html).text.split())
    assert 'class="verdict over-optimized">Too far.' in html
    assert "The aligned model is from round 1." in text
    assert "reward trained 0.00 0.50 +0.50" in text


def test_report_gives_advice_instead_of_load_line(tmp_path):
    verdict = Verdict(kind="unimproved", message="Flat.", advice="Train more.", round=2)
    html = render_report_html(tmp_path, verdict=verdict)
    assert "Flat. Train more." in html
    assert "load" not in Page(html).values("id")


def test_rounds_without_evaluation_do_not_shift_table(tmp_path):
    reports = [
        ROUND_0,
        make_round_report(1, evaluated=False),
        make_round_report(2),
        make_round_report(3, evaluated=False),
    ]
    html = render_report_html(tmp_path, reports=reports, verdict=Verdict(kind="healthy", message="Well.", round=2))
    assert "The aligned model is from round 2." in " ".join(Page(html).text.split())


def test_report_with_only_base_evaluation(tmp_path):
    only_base = Verdict(kind="healthy", message="Only the base.", round=0)
    html = render_report_html(tmp_path, reports=[ROUND_0], verdict=only_base, after=[], groups=[])
    assert "No round has been evaluated yet." in Page(html).text


def test_report_is_deterministic_and_leaves_no_temporary_files(tmp_path):
    assert render_report_html(tmp_path) == render_report_html(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["report.html"]
