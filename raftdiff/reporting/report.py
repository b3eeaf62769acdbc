"""The report of a run, or of the evaluation of a LoRA: one self-contained HTML page, without scripts or links.

People share the report of a run, so it has no secrets, and no absolute paths, which can show the name of a user.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from raftdiff.config.overrides import GENERATION_SETTINGS
from raftdiff.config.schema import BaseConfig, RunConfig
from raftdiff.config.yaml_io import dump_yaml
from raftdiff.core.errors import DataError, mask_passwords
from raftdiff.core.references import ReferenceMatch
from raftdiff.core.types import FinalPart, Group, Json, PairedEvaluation, RoundReport, Sample, ScoredSample
from raftdiff.data.images import decode_image
from raftdiff.functional.objectives import compare_objectives
from raftdiff.runtime.cost_tracker import sum_stage_costs
from raftdiff.runtime.network.credentials import strip_credentials
from raftdiff.storage.files import folder_size, write_file
from raftdiff.storage.reference_matches import THUMBNAIL_SIDE, MatchStore
from raftdiff.storage.samples import open_evaluation_store, open_seeds_store
from raftdiff.verdict.history import History, Trend
from raftdiff.verdict.verdict import Verdict

from .charts import draw_charts
from .evidence import list_saved_evaluations
from .images import SampleView, embed_image, make_thumbnail, pair_samples, view_pair, view_sample
from .pages import render_page
from .previews import write_preview_image
from .public_names import hide_local_paths, shorten_absolute_paths
from .result import Result
from .seed_rows import view_seed_rows
from .shares import build_share_charts
from .tables import build_metric_rows, count_rounds_per_row, split_tables

MAX_PAIRS = 24  # prompts shown before and after
NUM_FIRST_PAIRS = 2  # of these, shown large at the top. With more, they would fill several screens of a phone
MAX_NEAREST = 128  # samples shown beside their nearest example
NUM_EXTREMES = 6  # best samples, and worst samples; one row of the page
TREND_PATIENCE = 3  # evaluations without a rise, after which a reward is said to stall
SECRET_KEY_PATTERN = re.compile(r"(?i:(key|token|secret|password|credential|authorization)s?)(?![a-z])")
"""Matches the names whose values are hidden, such as `api_key` and `accessToken`, but not `tokenizer`."""
PUBLIC_KEY_PATTERN = re.compile(r"(bos|eos|pad|stop|yes|no)_token|(answer|label|prompt|text)_key")
URL_PATTERN = re.compile(r"[\w+.-]+://")


def write_report(result: Result, groups: Sequence[Group], before: Sequence[Sample], after: Sequence[Sample]) -> Path:
    """Write `report.html`, and for images `previews.png`, to the run folder atomically.

    Args:
        result: the result so far. Its exported round is shown as the aligned model.
        groups: the scored samples of the last round.
        before: the evaluation samples of the base model.
        after: those of the aligned model. Up to `MAX_PAIRS` are shown next to those of the base model.

    Raises:
        StorageError: the file cannot be written.
    """
    config = result.config
    reports = result.reports
    costs = sum_stage_costs(reports)
    work = {unit: sum(getattr(cost, unit) for cost in costs) for unit in ("passes", "decodes", "scorings")}
    pair_views = _view_pairs(pair_samples(before, after, MAX_PAIRS))
    match_store = MatchStore(result.folder)
    matches = match_store.read_matches(result.exported.round)
    previews = result.read_previews()
    pair = result.final["held-out"]
    interim_store = open_evaluation_store(result.folder, pair.base[0].guidance_scale)
    html = render_page(
        "report.html.jinja",
        title=config.name,
        result=result,
        verdict=_hide_verdict_paths(result.verdict, config),
        load_snippet=_hide_snippet_paths(result),
        tables=split_tables(result.rows),
        share_charts=build_share_charts(result.base, result.aligned if result.exported.round else ()),
        first_pairs=pair_views[:NUM_FIRST_PAIRS],
        more_pairs=pair_views[NUM_FIRST_PAIRS:],
        seed_rows=view_seed_rows(
            pair, _list_many_seeds(pair, result.folder), result.list_final_samples("held-out"), (before, after)
        ),
        previews=previews,
        evaluations=list_saved_evaluations(config.paths.saved_evaluations),
        full_size_pairs=_view_pairs(result.list_final_pairs("full-size")),
        other_pairs=_view_pairs(result.list_final_pairs("other-prompts", MAX_PAIRS)),
        nearest=_view_nearest_examples(interim_store.list_samples(pair.round), matches, match_store),
        num_matches=len(matches),
        charts=draw_charts(reports, config.trained_rewards),
        objectives=compare_objectives(groups),
        trends=_compute_trends(config, reports),
        extremes=_view_extremes(groups),
        costs=costs,
        disk=_measure_disk_usage(result.folder),
        reports=reports,
        rounds_per_row=count_rounds_per_row(len(reports) - 1),
        config_yaml=dump_redacted_settings(config),
        base_lora=shorten_absolute_paths(config.adapter.init_from) if config.adapter.reference == "start" else None,
        seconds=sum(cost.seconds for cost in costs),
        work={unit: total for unit, total in work.items() if total or unit == "passes"},
    )
    write_file(result.report_path, html.encode())
    if previews:
        write_preview_image(config.paths.preview_image, previews)
    return result.report_path


def write_evaluation_report(
    path: Path,
    config: RunConfig,
    pair: PairedEvaluation,
    verdict: Verdict,
    *,
    title: str,
    lora: str,
    strength_note: str,
    folder: Path,
    list_samples: Callable[[FinalPart], tuple[list[Sample], list[Sample]]],
) -> None:
    """Write the report of `raftdiff evaluate` at one strength atomically.

    `lora` says what was evaluated. `folder` has the samples, and `list_samples` lists those of both models in a part.
    """
    pair_views = _view_pairs(pair_samples(*list_samples("held-out"), MAX_PAIRS))
    used_settings: dict[str, Any] = {
        "model": {"path", "dtype", "quantization", *GENERATION_SETTINGS["model"]},
        "adapter": {"triggers"},
        "sampling": set(GENERATION_SETTINGS["sampling"]),
        "rewards": True,
        "evaluation": {"prompts", "held_out_rewards", "guidance_scales"},
    }
    html = render_page(
        "evaluation.html.jinja",
        title=title,
        lora=lora,
        strength_note=strength_note,
        model=shorten_absolute_paths(mask_passwords(config.model.path)),
        verdict=_hide_verdict_paths(verdict, config),
        seeds_per_prompt=pair.seeds_per_prompt,
        tables=split_tables(build_metric_rows(pair.base, pair.aligned, config.trained_rewards, config.penalties)),
        share_charts=build_share_charts(pair.base, pair.aligned),
        combine=config.combine_method,
        first_pairs=pair_views[:NUM_FIRST_PAIRS],
        more_pairs=pair_views[NUM_FIRST_PAIRS:],
        seed_rows=view_seed_rows(pair, _list_many_seeds(pair, folder), list_samples("held-out")),
        other_pairs=_view_pairs(pair_samples(*list_samples("other-prompts"), MAX_PAIRS)),
        config_yaml=dump_redacted_settings(config, include=used_settings, exclude_none=True),
    )
    write_file(path, html.encode())


def _hide_verdict_paths(verdict: Verdict, config: RunConfig) -> Verdict:
    hide = partial(hide_local_paths, config=config, keep_relative=True)
    cautions = tuple(map(hide, verdict.cautions))
    return replace(verdict, message=hide(verdict.message), advice=hide(verdict.advice), cautions=cautions)


def _hide_snippet_paths(result: Result) -> str:
    snippet = result.load_snippet
    if result.lora_path.is_absolute():  # without the dot, it would look like a repository on the Hub
        snippet = snippet.replace(repr(str(result.lora_path)), repr(f"./{result.lora_path.name}"))
    return hide_local_paths(snippet, result.config, keep_relative=True)


def _list_many_seeds(pair: PairedEvaluation, folder: Path) -> tuple[list[Sample], list[Sample]]:
    store = open_seeds_store(folder, pair.base[0].guidance_scale, pair.strength)
    return store.list_samples(0), store.list_samples(pair.round)


def _view_pairs(pairs: Sequence[tuple[Sample, Sample]]) -> list[tuple[str, object]]:
    return [(base.prompt.text, view_pair(base, aligned)) for base, aligned in pairs]


def _view_nearest_examples(
    samples: Sequence[Sample], matches: Mapping[str, ReferenceMatch], store: MatchStore
) -> list[tuple[Sample, ReferenceMatch, SampleView, SampleView]]:
    """Return the samples with their matches and the views of both images, the closest first."""
    matched = [sample for sample in samples if sample.id in matches]
    matched.sort(key=lambda sample: matches[sample.id].similarity, reverse=True)
    rows = []
    for sample in matched[:MAX_NEAREST]:
        match = matches[sample.id]
        thumbnail = make_thumbnail(sample)
        thumbnail.thumbnail((THUMBNAIL_SIDE, THUMBNAIL_SIDE))
        try:
            example_view = embed_image(decode_image(match.name, store.get_thumbnail_path(match.digest)))
        except DataError:
            example_view = SampleView(text="The thumbnail is missing or corrupt.")
        rows.append((sample, match, embed_image(thumbnail), example_view))
    return rows


def _compute_trends(config: RunConfig, reports: Sequence[RoundReport]) -> dict[str, Trend]:
    """Return the trend of each trained reward, once a trained model has been evaluated."""
    history = History.from_reports(config, reports)
    if not history.rounds:
        return {}
    return {name: history.compute_trend(name, TREND_PATIENCE) for name in config.trained_rewards}


def _view_extremes(groups: Sequence[Group]) -> dict[str, list[tuple[ScoredSample, SampleView]]]:
    """Return the best and the worst samples by their heading, or nothing if no sample was scored."""
    ranked = [scored for group in groups for scored in group.scored]
    if not ranked:
        return {}
    ranked.sort(key=lambda scored: scored.reward or 0.0, reverse=True)
    return {
        "Best": [(scored, view_sample(scored.sample)) for scored in ranked[:NUM_EXTREMES]],
        "Worst": [(scored, view_sample(scored.sample)) for scored in ranked[-NUM_EXTREMES:]],
    }


def _measure_disk_usage(run_folder: Path) -> dict[str, int]:
    """Return the size of each subfolder in bytes, largest first."""
    sizes = {path.name: folder_size(path) for path in run_folder.iterdir() if path.is_dir()}
    return dict(sorted(sizes.items(), key=lambda item: -item[1]))


def redact_settings(config: RunConfig) -> dict[str, Json]:
    """Return the settings as JSON values, without `name`, `output`, keys, tokens, passwords and URL credentials."""
    return _remove_secrets(config.model_dump(mode="json", exclude={"name", "output"}))


def dump_redacted_settings(config: BaseConfig, **dump_options: Any) -> str:
    """Format settings as YAML for a page that may be shared, without `output`, secrets and absolute paths."""
    settings = config.model_dump(mode="json", exclude={"output"}, **dump_options)
    return dump_yaml(shorten_absolute_paths(_remove_secrets(settings)))


def _remove_secrets(value: Json, parent_key: str = "") -> Json:
    if isinstance(value, dict):
        redacted = {}
        for key, item in value.items():
            if (parent_key, key) == ("embeddings", "token"):  # the word of a textual inversion
                redacted[key] = item
                continue
            is_secret = (
                isinstance(item, str) and SECRET_KEY_PATTERN.search(key) and not PUBLIC_KEY_PATTERN.fullmatch(key)
            )
            redacted[key] = "(removed)" if is_secret else _remove_secrets(item, key)
        return redacted
    if isinstance(value, list):
        return [_remove_secrets(item, parent_key) for item in value]
    if isinstance(value, str):
        if URL_PATTERN.match(value):
            value = strip_credentials(value)
        return mask_passwords(value)
    return value
