"""Generate side-by-side comparisons."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from raftdiff.functional.best_of_n import find_best_in_groups

from .device import StatusFn, ignore_status
from .models import GeneratedImage, ModelManager, ModelVariant, ProgressFn
from .settings import ComparisonSettings


@dataclass(frozen=True, kw_only=True)
class ComparisonRow:
    """The images of one prompt and seed, by model name."""

    prompt: str
    seed: int
    images: dict[str, GeneratedImage]
    best: dict[str, list[str]]
    """For each model, the rewards on which its image scores best."""


def generate_comparison(
    settings: ComparisonSettings, models: ModelManager, on_status: StatusFn = ignore_status
) -> Iterator[list[ComparisonRow]]:
    """Generate and score the images of a comparison. The device is released after each prompt.

    Yields:
        All rows generated so far, after each prompt.

    Raises:
        QueueFullError: too many requests are waiting for the device.
        Cancelled: the request was canceled.
        ConfigError: the models do not support the settings.
        WeightsError: a LoRA cannot be loaded.
    """
    settings.check(models)
    rows: list[ComparisonRow] = []
    num_tasks = len(settings.plain_prompts) * len(settings.variants)
    task_index = 0
    loras = [*settings.loras, *(name for name, weight in sorted(settings.mix.items()) if weight > 0)]
    for text in settings.plain_prompts:
        prompt = settings.apply_triggers(text, models, loras)
        columns = {}
        with models.device_queue.acquire(on_status):
            for variant in settings.variants:
                progress = make_progress_callback(on_status, f"with {variant.name}", task_index, num_tasks)
                columns[variant.name] = _generate_column(settings, models, variant, prompt, progress)
                task_index += 1
        for index, seed in enumerate(settings.seeds):
            images = {name: column[index] for name, column in columns.items()}
            best = find_best_by_reward({name: image.scores for name, image in images.items()}, models.penalties)
            rows.append(ComparisonRow(prompt=prompt, seed=seed, images=images, best=best))
        yield list(rows)


def make_progress_callback(on_status: StatusFn, description: str, task_index: int, num_tasks: int) -> ProgressFn:
    """Create a callback that reports the denoising steps of one task as progress of the whole request.

    `description` has the words after "Generating" in the message, and `task_index` starts at 0.
    """

    def progress(done: int, total: int) -> None:
        fraction = (task_index + done / total) / num_tasks
        on_status(f"Generating {description}: step {done} of {total}", fraction)

    return progress


def _generate_column(
    settings: ComparisonSettings, models: ModelManager, variant: ModelVariant, prompt: str, progress: ProgressFn
) -> list[GeneratedImage]:
    """Generate one model's image for each seed of a prompt. With best-of-N, keep the best candidate."""
    best_of = settings.best_of
    reward = settings.rank_by or ""
    # Each seed gets a disjoint range of candidate seeds.
    seeds = [seed * best_of + index for seed in settings.seeds for index in range(best_of)]
    images = models.generate(variant, prompt, seeds, settings.image_settings, progress=progress)
    sign = -1 if reward in models.penalties else 1
    scores = [sign * image.scores[reward] if reward in image.scores else None for image in images]
    return [images[best] for best in find_best_in_groups(scores, best_of)]


def find_best_by_reward(
    scores: Mapping[str, Mapping[str, float]], penalties: Sequence[str] = ()
) -> dict[str, list[str]]:
    """Find the best image for each reward, from the scores by image and reward. For `penalties`, lower is better.

    Returns:
        For each image, the rewards on which it wins. A reward with a tie or a single score has no winner.
    """
    scores_by_reward: dict[str, dict[str, float]] = {}
    for name, image_scores in scores.items():
        for reward, score in image_scores.items():
            scores_by_reward.setdefault(reward, {})[name] = -score if reward in penalties else score

    best: dict[str, list[str]] = {name: [] for name in scores}
    for reward, reward_scores in scores_by_reward.items():
        max_score = max(reward_scores.values())
        winners = [name for name, score in reward_scores.items() if score == max_score]
        if len(reward_scores) > 1 and len(winners) == 1:
            best[winners[0]].append(reward)
    return best
