"""Side-by-side comparisons: settings, shareable links, image generation and the zip download."""

from __future__ import annotations

import base64
import io
import json
import re
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Annotated
from urllib.parse import parse_qs, urlencode

from pydantic import Field, field_validator, model_validator

from raftdiff.config.loading import validate_settings
from raftdiff.config.schema import BaseConfig, RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.layout import RunPaths
from raftdiff.data.webui_syntax import strip_webui_syntax
from raftdiff.functional.best_of_n import find_best_in_groups
from raftdiff.workflows.runs import resolve_run_config, resolve_run_folder

from .device import StatusFn, ignore_status
from .models import BASE, GeneratedImage, ImageSettings, ModelManager, ModelVariant, ProgressFn
from .runs import get_by_name

MIX = "mix"
MAX_IMAGES = 256  # generated for one comparison, including the candidates of best-of-N
MAX_QUERY_LENGTH = 8_000  # characters
MAX_RANGE_LENGTH = 100  # integers in a range such as 0-3
QUERY_KEYS = {"prompts": "prompt", "seeds": "seed", "loras": "lora"}  # a URL repeats the key for each item

Text = Annotated[str, Field(max_length=1_000)]
Seed = Annotated[int, Field(ge=0, lt=2**53)]  # integers that are exact in JSON and JavaScript
Weight = Annotated[float, Field(ge=-2, le=2)]
Size = Annotated[int, Field(ge=8, le=2048)]


class ComparisonSettings(BaseConfig):
    """The settings of a comparison.

    The base model, each LoRA and the optional mix generate one image per prompt and seed.
    """

    prompts: Annotated[tuple[Text, ...], Field(min_length=1, max_length=16)]
    """Up to 16 prompts of up to 1,000 characters."""
    seeds: Annotated[tuple[Seed, ...], Field(min_length=1, max_length=16)] = (0,)
    """Up to 16 seeds. Every model starts from the same noise."""
    loras: Annotated[tuple[str, ...], Field(max_length=8)] = ()
    """Names of the LoRAs to compare with the base model."""
    strengths: dict[str, Weight] = Field(default={}, max_length=8)
    """The strength of those among `loras` for which it is not 1."""
    mix: dict[str, Weight] = Field(default={}, max_length=8)
    """The weight of each LoRA in the mix. If any is not 0, the mix is shown as one more model."""
    trigger: bool = True
    """Whether the triggers of the LoRAs are added to prompts that lack them. Otherwise they are removed."""
    steps: Annotated[int, Field(ge=1, le=150)] = 25
    guidance: Annotated[float, Field(ge=1, le=50)] | None = None
    height: Size | None = None
    width: Size | None = None
    best_of: Annotated[int, Field(ge=1, le=16)] = 1
    """Number of candidates for each image; the best one is shown."""
    rank_by: str | None = None
    """The reward that chooses the best candidate."""

    @field_validator("prompts", "seeds", "loras")
    @classmethod
    def _deduplicate(cls, values: tuple) -> tuple:
        return tuple(dict.fromkeys(values))

    @model_validator(mode="after")
    def _check_num_images(self) -> ComparisonSettings:
        num_images = len(self.prompts) * len(self.seeds) * len(self.variants) * self.best_of
        if num_images > MAX_IMAGES:
            raise ValueError(f"too many images ({num_images}, at most {MAX_IMAGES}); use fewer prompts or seeds")
        return self

    @property
    def variants(self) -> list[ModelVariant]:
        """The models to compare: the base model, each LoRA, and the mix if it has a nonzero weight."""
        variants = [ModelVariant(name=BASE)]
        for name in self.loras:
            variants.append(ModelVariant(name=name, weights=((name, self.strengths.get(name, 1.0)),)))
        mix_weights = tuple((name, weight) for name, weight in sorted(self.mix.items()) if weight)
        if mix_weights:
            variants.append(ModelVariant(name=MIX, weights=mix_weights))
        return variants

    def for_image(self, prompt: str, seed: int, name: str) -> ComparisonSettings:
        """Return the settings that reproduce one image of the comparison, next to the base model's."""
        loras = (name,) if name in self.loras else ()
        mix = {} if loras or name == BASE else self.mix
        strengths = {name: self.strengths[name]} if name in self.strengths else {}
        changes = {"prompts": (prompt,), "seeds": (seed,), "loras": loras, "strengths": strengths, "mix": mix}
        return self.model_copy(update=changes)

    def prepare_prompt(self, text: str, models: ModelManager, loras: Sequence[str]) -> str:
        """Remove the web UI syntax of a prompt, and add or remove the triggers of some LoRAs."""
        text = strip_webui_syntax(text)
        return models.add_triggers(text, loras) if self.trigger else models.remove_triggers(text, loras)

    @property
    def image_settings(self) -> ImageSettings:
        """The sampling settings that all images share."""
        return ImageSettings(steps=self.steps, guidance=self.guidance, height=self.height, width=self.width)

    def check(self, models: ModelManager) -> None:
        """Check that the loaded models can run this comparison.

        Raises:
            ConfigError: a LoRA or the ranking reward is unknown, or a prompt is empty and the model requires one.
        """
        if not all(self.prompts) and not models.is_unconditional:
            raise ConfigError("Enter a prompt first.")
        if unused := sorted(self.strengths.keys() - set(self.loras)):
            raise ConfigError(f"strengths: {unused[0]!r} is not among the LoRAs to compare")
        for name in [*self.loras, *self.mix]:
            get_by_name("LoRA", name, models.loras)
        if self.best_of > 1 and self.rank_by not in models.reward_names:
            loaded = ", ".join(models.reward_names) or "none"
            raise ConfigError(f"best-of-{self.best_of} sampling needs a reward to rank by (loaded: {loaded})")

    # -- links ----------------------------------------------------------------------------------------------------

    def to_query(self) -> str:
        """Return the settings as a URL query string, without the leading `?`. Defaults are omitted."""
        values = self.model_dump(mode="json", exclude_defaults=True)
        values["mix"] = [f"{weight:g}:{name}" for name, weight in self.mix.items() if weight]
        values["strengths"] = [f"{weight:g}:{name}" for name, weight in self.strengths.items()]
        params = {QUERY_KEYS.get(name, name): value for name, value in values.items()}
        return urlencode(params, doseq=True)

    @staticmethod
    def from_query(query: str) -> ComparisonSettings | None:
        """Parse the result of `to_query`, ignoring unknown parameters. Returns None if it has no `prompt`.

        Raises:
            ConfigError: the query is too long, or a setting is invalid.
        """
        if len(query) > MAX_QUERY_LENGTH:
            raise ConfigError(
                f"the link is too long (at most {MAX_QUERY_LENGTH} characters); copy it again from the app"
            )
        if "prompt" not in parse_qs(query, keep_blank_values=True):
            return None
        params = parse_qs(query)
        params.setdefault("prompt", [""])  # unconditional models use the empty prompt

        values: dict[str, object] = {}
        for name in ("strengths", "mix"):
            items = [item.partition(":") for item in params.get(name, [])]
            values[name] = {lora: weight for weight, _, lora in items}
        for name, key in QUERY_KEYS.items():
            if key in params:
                values[name] = params[key]
        for name in ComparisonSettings.model_fields:
            if name in params:
                values.setdefault(name, params[name][-1])
        return validate_settings(ComparisonSettings, values, where="this link")


def get_image_settings(config: RunConfig) -> ImageSettings:
    """Return the steps, guidance and image size that a run sampled with, within the limits of the Compare form."""
    sampling = config.sampling
    size = sampling.sizes[0] if sampling.sizes else config.model
    guidance = sampling.guidance_scale
    return ImageSettings(
        steps=min(sampling.num_inference_steps, 150),
        guidance=None if guidance is None else min(max(guidance, 1.0), 20.0),
        height=size.height and min(size.height, 2048),
        width=size.width and min(size.width, 2048),
    )


def fill_image_settings(
    settings: ComparisonSettings, models: ModelManager, defaults: ImageSettings
) -> ComparisonSettings:
    """Fill in the steps, guidance and image size that a request does not name.

    They are those of the first run that trained one of its LoRAs, or else `defaults`.

    Raises:
        ConfigError: a LoRA is unknown.
    """
    for name in [*settings.loras, *settings.mix]:
        folder = resolve_run_folder(get_by_name("LoRA", name, models.loras).path)
        if RunPaths(folder).is_run:
            defaults = get_image_settings(resolve_run_config(folder))
            break
    omitted = {name: value for name, value in asdict(defaults).items() if name not in settings.model_fields_set}
    return settings.model_copy(update=omitted)


def parse_integers(text: str, setting: str) -> list[int]:
    """Parse non-negative integers and inclusive ranges, separated by commas or spaces, from the field `setting`.

    Raises:
        ConfigError: an item is malformed, or a range is descending or longer than `MAX_RANGE_LENGTH`.

    Example:
        >>> parse_integers("0-3, 17", "seeds")
        [0, 1, 2, 3, 17]
    """
    values: list[int] = []
    for item in text.replace(",", " ").split():
        match = re.fullmatch(r"(\d{1,16})(?:-(\d{1,16}))?", item, re.ASCII)
        if match is None:
            raise ConfigError(f"{setting}: {item!r} is invalid; enter whole numbers or ranges, such as 1-3, 17")
        first = int(match[1])
        last = int(match[2] or match[1])
        if last < first:
            raise ConfigError(f"{setting}: the range {item} is descending; enter {last}-{first}")
        if last - first >= MAX_RANGE_LENGTH:
            raise ConfigError(f"{setting}: the range {item} is too long; use fewer values")
        values.extend(range(first, last + 1))
    return values


# ------------------------------------------------------------------------------------------------ generation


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
    num_tasks = len(settings.prompts) * len(settings.variants)
    task_index = 0
    loras = [*settings.loras, *(name for name, weight in sorted(settings.mix.items()) if weight > 0)]
    for text in settings.prompts:
        prompt = settings.prepare_prompt(text, models, loras)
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
    """Find the best image for each reward.

    Args:
        scores: the scores, by image name and reward name.
        penalties: the names of the rewards for which lower is better.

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


# ------------------------------------------------------------------------------------------------ download and API


def create_archive(settings: ComparisonSettings, rows: Sequence[ComparisonRow], base: str) -> bytes:
    """Return a zip file with one PNG per image, and the base model, settings and scores in `settings.json`."""
    buffer = io.BytesIO()
    records = []
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_STORED) as archive:
        for index, (record, image) in enumerate(iter_image_records(rows)):
            file_name = f"{index:03d}.png"
            archive.writestr(file_name, image.png)
            records.append({"file_name": file_name, **record})
        metadata = {"base": base, **settings.model_dump(mode="json"), "pictures": records}
        archive.writestr("settings.json", json.dumps(metadata, indent=2, ensure_ascii=False))
    return buffer.getvalue()


def iter_image_records(rows: Sequence[ComparisonRow]) -> Iterator[tuple[dict[str, object], GeneratedImage]]:
    """Yield the JSON-serializable metadata of each image of a comparison, and the image."""
    for row in rows:
        for name, image in row.images.items():
            record: dict[str, object] = {
                "prompt": row.prompt,
                "seed": image.sample.seed,
                "model": name,
                "scores": dict(image.scores),
                "better_by": sorted(row.best[name]),
                "invalid_reason": image.sample.invalid_reason,
            }
            yield record, image


def to_data_url(data: bytes) -> str:
    """Encode PNG bytes as a data URL."""
    return f"data:image/png;base64,{base64.b64encode(data).decode()}"
