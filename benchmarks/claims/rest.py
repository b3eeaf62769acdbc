"""Claims of ReST (Gulcehre et al., arXiv 2308.08998)."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import numpy as np
from PIL import Image

from benchmarks.common import compare_runs, format_interval, print_table
from raftdiff.algorithms.rest import Rest
from raftdiff.config.loading import load_config
from raftdiff.core.types import Evaluation, Phase
from raftdiff.functional.intervals import paired_interval
from raftdiff.reporting.result import Result
from raftdiff.shapes.captions import random_caption
from raftdiff.shapes.scenes import random_scene, render
from raftdiff.shapes.texts import generate_corpus
from raftdiff.stages.stored_scores import build_combination, load_scores
from raftdiff.storage.metrics import read_metrics
from raftdiff.storage.samples import SampleStore

from .claim import (
    IMAGES,
    Arm,
    Claim,
    Comparison,
    Judgment,
    drift_difference,
    format_drift,
    get_final_evaluation,
    paired_difference,
    print_gains,
    seeds_per_prompt,
)
from .texts import (
    TRANSLATIONS,
    kl_difference,
    load_base_policy,
    load_trained_policy,
    log_ratios,
    score_exact_translations,
    unseen_prompts,
)

PAPER = "ReST, arXiv 2308.08998"
RUNS, TEXT_RUNS = "ReST on images", "ReST on texts"


def rest(
    name: str,
    *,
    grows: int,
    thresholds: Sequence[float],
    rule: str = "percentile",
    loss_type: str = "bc",
    data: Callable[[str], Path] | None = None,
) -> Arm:
    """ReST with `grows` Grow steps, each followed by an Improve step for each threshold."""
    options = {
        "rule": rule,
        "thresholds": list(thresholds),
        "loss_type": loss_type,
        "gate": False,
        "learning_rate_decay": 0.8,
    }
    settings = {
        "rounds": grows * len(thresholds),
        "training.steps": 40,
        "algorithm": {"name": "rest", "options": options},
    }
    return Arm(f"rest-{name}", settings, data)


# a percentile of 0 would discard the worst sample of each prompt, a global threshold of 0 discards none
NO_FILTER = rest("g1i0", grows=1, thresholds=(0.0,), rule="global")
ONE_GROW = rest("g1i4", grows=1, thresholds=(0.5, 0.75, 0.875, 0.9))
TWO_GROWS = rest("g2i3", grows=2, thresholds=(0.5, 0.75, 0.875))


def measure_each_improve(output: str) -> Judgment:
    result = IMAGES.run(output, ONE_GROW)
    evaluations = [report.evaluations[0] for report in result.reports]
    rows = [[str(i), *(f"{e.metrics[name].mean:.3f}" for name in IMAGES.metrics)] for i, e in enumerate(evaluations)]
    print_table("\nOne Grow, Improve after Improve; means on held-out prompts", ["Improve", *IMAGES.metrics], rows)
    per_prompt = seeds_per_prompt(result)
    steps = [compare_runs([after], [before], "reward", per_prompt) for before, after in pairwise(evaluations)]
    return all(step.mean > 0 for step in steps), f"each Improve adds {', '.join(map(format_interval, steps))}"


S1 = Claim(
    source=f"{PAPER}, figure 3",
    statement="every Improve step raises the reward",
    measure=measure_each_improve,
    group=RUNS,
)


def second_grow_is_better(runs: Mapping[str, Result]) -> Judgment:
    plain, more = (
        get_final_evaluation(runs["G1 I0"]).gains["reward"],
        paired_difference(runs["G2 I3"], runs["G1 I4"], "reward"),
    )
    return not plain.excludes_zero and more.low > 0, (
        f"G1 I0 against the base {format_interval(plain)}; G2 I3 over G1 I4 {format_interval(more)}"
    )


GROWS = Comparison(
    on=IMAGES,
    title="ReST",
    arms={"G1 I0": NO_FILTER, "G1 I4": ONE_GROW, "G2 I3": TWO_GROWS},
    judge=second_grow_is_better,
)
S2 = Claim(
    source=f"{PAPER}, table 1",
    statement="one Grow without a filter is about the base; two Grows with fewer Improve steps beat one with more",
    measure=GROWS,
    group=RUNS,
)
S2T = Claim(
    source=S2.source,
    statement=f"{S2.statement}; for translations",
    measure=replace(GROWS, on=TRANSLATIONS, title="ReST, translation"),
    group=TEXT_RUNS,
)


def compare_best_of_n(output: str) -> Judgment:
    """The base is the behavior cloning: it was trained on the noisy parallel corpus."""
    few, many = 8, 200
    result = TRANSLATIONS.run(output, ONE_GROW)
    base_PN = score_exact_translations(load_base_policy(load_config(result.folder / "config.yaml")), many)
    rest_PN = score_exact_translations(load_trained_policy(result), few)

    def best_of(n: int, right_PN: np.ndarray) -> np.ndarray:
        """The best of n, the mean over all disjoint draws of n, [P]."""
        draws = right_PN.shape[1] // n
        return right_PN[:, : draws * n].reshape(len(right_PN), draws, n).max(-1).mean(-1)

    rows = [
        [str(n), f"{best_of(n, base_PN).mean():.3f}", f"{best_of(n, rest_PN).mean():.3f}" if n <= few else ""]
        for n in (1, 2, 4, 8, 16, 32, 64, many)
    ]
    print_table("\nShare of strictly right translations among the best of N", ["N", "base (BC)", "ReST G1 I4"], rows)
    level = paired_interval(best_of(few, rest_PN) - best_of(many, base_PN))
    rises = [paired_interval(best_of(few, right_PN) - best_of(1, right_PN)).low > 0 for right_PN in (base_PN, rest_PN)]
    return level.high >= 0 and all(rises), (
        f"ReST with N = {few} minus the base with N = {many} {format_interval(level)}; "
        f"the best of {few} is above one sample: base {rises[0]}, ReST {rises[1]}"
    )


S3 = Claim(
    source=f"{PAPER}, section 4",
    statement="best of N still helps after ReST, which with N up to 10 is at least behavior cloning with N = 200",
    measure=compare_best_of_n,
    group=TEXT_RUNS,
)


def cloning_is_not_behind(runs: Mapping[str, Result]) -> Judgment:
    cloning, *others = runs
    gaps = {loss: paired_difference(runs[cloning], runs[loss], "reward") for loss in others}
    summary = ", ".join(f"{loss} {format_interval(gap)}" for loss, gap in gaps.items())
    return all(gap.high >= 0 for gap in gaps.values()), f"BC minus each: {summary}"


def cloning_of_texts_is_not_behind(runs: Mapping[str, Result]) -> Judgment:
    """A low temperature shows how much of a difference is only a sharper distribution."""
    rows = []
    for loss, result in runs.items():
        policy = load_trained_policy(result)
        policy.sampler.temperature = 0.2
        rows.append([loss, f"{score_exact_translations(policy, 4).mean():.3f}"])
    print_table("\nStrictly right at temperature 0.2", ["", "fraction"], rows)
    return cloning_is_not_behind(runs)


def with_losses(*losses: str) -> dict[str, Arm]:
    return {loss: rest(f"loss-{loss}", grows=1, thresholds=(0.5, 0.75), loss_type=loss) for loss in losses}


LOSSES = Comparison(
    on=IMAGES,
    title="One Grow, two Improve steps",
    arms=with_losses("bc", "vmpo", "bvmpo", "oac"),  # the last three as weights on the denoising loss
    judge=cloning_is_not_behind,
)
S4 = Claim(
    source=f"{PAPER}, figure 5",
    statement="behavior cloning is at least as good as the offline-RL losses",
    measure=LOSSES,
    group=RUNS,
)
S4T = Claim(
    source=S4.source,
    statement=f"{S4.statement}; for translations, with GOLD",
    measure=replace(
        LOSSES,
        on=TRANSLATIONS,
        arms=with_losses("bc", "vmpo", "bvmpo", "oac", "gold"),
        judge=cloning_of_texts_is_not_behind,
    ),
    group=TEXT_RUNS,
)


def render_captions(output: str) -> Path:
    """Write 256 captions with correct images, as `data.path` takes them."""
    folder = Path(output) / "rendered"
    if not (folder / "metadata.jsonl").exists():
        folder.mkdir(parents=True, exist_ok=True)
        rng, lines = np.random.default_rng(5), []
        for i in range(256):
            caption = random_caption(rng)
            Image.fromarray(render(random_scene(caption, rng))).save(folder / f"{i}.png")
            lines.append(json.dumps({"file_name": f"{i}.png", "text": str(caption)}))
        (folder / "metadata.jsonl").write_text("\n".join(lines), encoding="utf-8")
    return folder


def original_data_reduces_drift(runs: Mapping[str, Result]) -> Judgment:
    more = drift_difference(runs["without D"], runs["with D"])
    return more.low > 0, f"{format_drift(runs)}; without D it is larger by {format_interval(more, 4)}"


S5 = Claim(
    source=f"{PAPER}, section 3",
    statement="without the original data D in the mixture drift is larger",
    measure=Comparison(
        on=IMAGES,
        title="One Grow, three Improve steps",
        arms={
            "with D": rest("with-data", grows=1, thresholds=(0.5, 0.75, 0.875), data=render_captions),
            "without D": rest("without-data", grows=1, thresholds=(0.5, 0.75, 0.875)),
        },
        judge=original_data_reduces_drift,
    ),
    group=RUNS,
)


def write_noisy_translations(output: str) -> Path:
    """Write 768 lines of the corpus that the base was trained on, without those of held-out prompts."""
    path = Path(output) / "parallel.jsonl"
    path.parent.mkdir(parents=True, exist_ok=True)
    held_out = unseen_prompts()
    texts = [text for text in generate_corpus("translation", 768, 5) if text.prompt not in held_out]
    lines = [json.dumps({"prompt": text.prompt, "completion": text.completion}) for text in texts]
    path.write_text("\n".join(lines), encoding="utf-8")
    return path


def compare_with_original_texts(output: str) -> Judgment:
    """D passes the same thresholds as the samples: the global one filters it, while a prompt's own percentile keeps the
    only text of a prompt whatever its reward."""
    rows, gaps = [], {}
    for rule, name in (("percentile", "g2i3"), ("global", "g2i3-global")):
        without_data = rest(name, grows=2, thresholds=(0.5, 0.75, 0.875), rule=rule)
        with_data = replace(without_data, name=f"{without_data.name}-data", data=write_noisy_translations)
        kept, without = (TRANSLATIONS.run(output, arm) for arm in (with_data, without_data))
        runs = {"with D": kept, "without D": without}
        print_gains(f"Two Grows, three Improve steps, {rule}", runs, TRANSLATIONS.metrics)
        gaps[rule] = kl_difference(without, kept)
        rows.append(
            [
                rule,
                *(f"{log_ratios(result).mean():.2f}" for result in runs.values()),
                format_interval(gaps[rule]),
                format_interval(drift_difference(without, kept)),
                format_interval(paired_difference(without, kept, "reward")),
            ]
        )
    columns = ["", "nats with D", "without", "without minus with", "fraction of bigrams that changed", "reward"]
    print_table("\nDivergence of a text from the base", columns, rows)
    summary = ", ".join(f"{rule} {format_interval(gap)} nats" for rule, gap in gaps.items())
    return all(gap.low > 0 for gap in gaps.values()), f"divergence without D minus with it: {summary}"


S5T = Claim(
    source=S5.source,
    statement=f"{S5.statement}; for translations",
    measure=compare_with_original_texts,
    group=TEXT_RUNS,
)


def compare_filters(output: str) -> Judgment:
    result = IMAGES.run(output, TWO_GROWS)
    config = load_config(result.folder / "config.yaml")
    scores = build_combination(config, read_metrics(result.folder / "metrics.jsonl"), sampled_round=1)
    groups = load_scores(SampleStore(result.folder), 1, scores)  # of the first Grow, as its selection saw them
    thresholds = (0.5, 0.7, 0.8, 0.9)

    def count_prompts(rule: str, threshold: float) -> int:
        selected = Rest(rule=rule, thresholds=(threshold,), baseline=False, keep_ties=False).select(
            groups, round=1, seed=1, phase=Phase(sampled_round=1)
        )
        return len({example.sample.prompt.id for example in selected})

    kept = {rule: [count_prompts(rule, threshold) for threshold in thresholds] for rule in ("percentile", "global")}
    columns = ["rule", *(f"{threshold:g}" for threshold in thresholds)]
    rows = [[rule, *map(str, counts)] for rule, counts in kept.items()]
    print_table(f"\nPrompts that keep a sample, of {len(groups)}", columns, rows)
    ends = [result.reports[round].evaluations[0] for round in (3, 6)]
    metrics = ("reward", "shapes-oracle", "shapes-rating")
    rows = [
        [f"G{grow}", *(format_interval(e.gains[metric]) for metric in metrics)] for grow, e in enumerate(ends, start=1)
    ]
    print_table("\nGains over the base", ["after", "reward (trained)", "oracle (held out)", "rating (held out)"], rows)

    def in_intervals(e: Evaluation, metric: str) -> float:
        """The gain in units of the width of the metric's interval."""
        return e.gains[metric].mean / (e.metrics[metric].high - e.metrics[metric].low)

    gaps = [in_intervals(e, "reward") - in_intervals(e, "shapes-oracle") for e in ends]
    covers = all(count == len(groups) for count in kept["percentile"])
    min_covered = kept["global"][-1]
    return covers and min_covered < len(groups) and gaps[1] > gaps[0], (
        f"percentile keeps every prompt: {covers}; global {thresholds[-1]:g} keeps {min_covered}; gap of "
        f"gains in units of their intervals {gaps[0]:.2f} -> {gaps[1]:.2f}"
    )


S6 = Claim(
    source=f"{PAPER}, section 4",
    statement="a per-prompt percentile keeps every prompt, a high global threshold loses some; the gap between the "
    "trained reward and a held-out one grows with the number of Grows",
    measure=compare_filters,
    group=RUNS,
)
