"""A side-by-side comparison: its settings, its link, the images, and the download."""

from __future__ import annotations

import base64
import io
import json
import math
import re
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated
from urllib.parse import parse_qs, urlencode

from pydantic import Field, field_validator, model_validator

from raftdiff.config.loading import validate_settings
from raftdiff.config.schema import BaseConfig
from raftdiff.core.errors import ConfigError

from .device import StatusFn, ignore_status
from .models import BASE, GeneratedImage, ImageSettings, ModelManager, ModelVariant, ProgressFn
from .runs import get_by_name

MIX = "mix"
MAX_IMAGES = 256  # generated for one comparison, including the candidates of best-of-N
MAX_QUERY_LENGTH = 8_000  # characters of the query
SINGULAR = {"prompts": "prompt", "seeds": "seed", "loras": "lora"}  # lists, as a link repeats them

Text = Annotated[str, Field(max_length=1_000)]
Seed = Annotated[int, Field(ge=0, lt=2**53)]  # integers that are exact in JSON and JavaScript
Weight = Annotated[float, Field(ge=-2, le=2)]
Size = Annotated[int, Field(ge=8, le=2048)]


class ComparisonSettings(BaseConfig):
    """The settings of a comparison.

    The base model, each LoRA, and the mix if it has weights generate an image for every prompt and seed.
    """

    prompts: Annotated[tuple[Text, ...], Field(min_length=1, max_length=16)]
    """Up to 16 prompts of up to 1,000 characters."""
    seeds: Annotated[tuple[Seed, ...], Field(min_length=1, max_length=16)] = (0,)
    """Up to 16 seeds. Every model starts from the same noise."""
    loras: Annotated[tuple[str, ...], Field(max_length=8)] = ()
    """Names of the LoRAs to compare with the base model."""
    mix: dict[str, Weight] = Field(default={}, max_length=8)
    """The weight of each LoRA in the mix. If any is not 0, the mix is shown as one more model."""
    steps: Annotated[int, Field(ge=1, le=150)] = 25
    guidance: Annotated[float, Field(ge=1, le=50)] | None = None
    height: Size | None = None
    width: Size | None = None
    best_of: Annotated[int, Field(ge=1, le=16)] = 1
    """Number of candidates for each image; the best one is shown."""
    rank_by: str | None = None
    """The reward that chooses the best candidate."""
    early: bool = False
    """Whether to choose it by previews, and to finish no other."""

    @field_validator("prompts", "seeds", "loras")
    @classmethod
    def _distinct(cls, values: tuple) -> tuple:
        return tuple(dict.fromkeys(values))

    @model_validator(mode="after")
    def _bounded(self) -> ComparisonSettings:
        images = len(self.prompts) * len(self.seeds) * len(self.variants) * self.best_of
        if images > MAX_IMAGES:
            raise ValueError(f"{images} images are too many (at most {MAX_IMAGES}); use fewer seeds")
        return self

    @property
    def variants(self) -> list[ModelVariant]:
        """The base model, the LoRAs, and the mix."""
        mixed = tuple((name, weight) for name, weight in sorted(self.mix.items()) if weight)
        alone = [ModelVariant(name=name, weights=((name, 1.0),)) for name in self.loras]
        return [ModelVariant(name=BASE), *alone, *([ModelVariant(name=MIX, weights=mixed)] if mixed else [])]

    def for_image(self, prompt: str, seed: int, name: str) -> ComparisonSettings:
        """The settings that generate one image of this comparison again, beside the base model's."""
        loras = (name,) if name in self.loras else ()
        mix = {} if loras or name == BASE else self.mix
        return self.model_copy(update={"prompts": (prompt,), "seeds": (seed,), "loras": loras, "mix": mix})

    @property
    def image_settings(self) -> ImageSettings:
        return ImageSettings(steps=self.steps, guidance=self.guidance, height=self.height, width=self.width)

    def check(self, models: ModelManager) -> None:
        """Check that the LoRAs and the reward are loaded, and that there are prompts if the model reads any.

        Raises:
            ConfigError: one is missing.
        """
        if not all(self.prompts) and not models.is_unconditional:
            raise ConfigError("Enter a prompt first.")
        for name in [*self.loras, *self.mix]:
            get_by_name("LoRA", name, models.loras)
        if self.best_of > 1 and self.rank_by not in models.reward_names:
            loaded = ", ".join(models.reward_names) or "none"
            raise ConfigError(f"best of {self.best_of} needs a reward to rank by (loaded: {loaded})")

    # -- links ----------------------------------------------------------------------------------------------------

    def query(self) -> str:
        """Encode the settings as the query of a link, for `from_query`."""
        values = self.model_dump(mode="json", exclude_defaults=True)
        values["mix"] = [f"{weight:g}:{name}" for name, weight in self.mix.items() if weight]
        return urlencode({SINGULAR.get(name, name): value for name, value in values.items()}, doseq=True)

    @staticmethod
    def from_query(query: str) -> ComparisonSettings | None:
        """Decode the settings from the query of a link. Returns None if it has no prompt.

        Raises:
            ConfigError: the query is too long, or a setting is not valid.
        """
        if len(query) > MAX_QUERY_LENGTH:
            raise ConfigError(
                f"the link is too long (at most {MAX_QUERY_LENGTH} characters); copy it again from the app"
            )
        given = parse_qs(query)
        if "prompt" in parse_qs(query, keep_blank_values=True):  # a model without prompts has the empty one
            given.setdefault("prompt", [""])
        if "prompt" not in given:
            return None
        values: dict[str, object] = {name: given[key] for name, key in SINGULAR.items() if key in given}
        mixed = [part.partition(":") for part in given.get("mix", [])]
        values["mix"] = {name: weight for weight, _, name in mixed}
        single = ComparisonSettings.model_fields.keys() & given.keys() - values.keys()
        return validate_settings(
            ComparisonSettings, values | {name: given[name][-1] for name in single}, where="this link"
        )


def parse_seeds(text: str) -> list[int]:
    """Parse a list of seeds such as `0-3, 17`.

    >>> parse_seeds("0-3, 17")
    [0, 1, 2, 3, 17]
    """
    seeds: list[int] = []
    for part in text.replace(",", " ").split():
        if not (match := re.fullmatch(r"(\d{1,16})(?:-(\d{1,16}))?", part, re.ASCII)):
            raise ConfigError(f"seeds: {part!r} is not a seed; write numbers and ranges, such as 0-3, 17")
        first, last = int(match[1]), int(match[2] or match[1])
        if last - first > 99:
            raise ConfigError(f"seeds: the range {part} is too long; use fewer seeds")
        seeds += range(first, last + 1)
    return seeds


# ------------------------------------------------------------------------------------------------ the board


@dataclass(frozen=True, kw_only=True)
class ComparisonRow:
    """A prompt and seed, with the image of each model by its name."""

    prompt: str
    seed: int
    images: dict[str, GeneratedImage]

    @property
    def best(self) -> dict[str, list[str]]:
        return find_best_by_reward({name: image.scores for name, image in self.images.items()})


def generate_comparison(
    asked: ComparisonSettings, models: ModelManager, on_status: StatusFn = ignore_status
) -> Iterator[list[ComparisonRow]]:
    """Generate the images of a comparison. After each prompt, yield all rows so far and release the device.

    Raises:
        Busy, Cancelled, ConfigError, WeightsError: as `ModelManager.draw` and `DeviceQueue.acquire`.
    """
    asked.check(models)
    rows: list[ComparisonRow] = []
    names, parts = [contender.name for contender in asked.variants], len(asked.prompts) * len(asked.variants)
    for i, prompt in enumerate(asked.prompts):
        with models.device.acquire(on_status):
            columns = [
                _draw_column(
                    asked,
                    models,
                    contender,
                    prompt,
                    make_progress_callback(on_status, f"with {contender.name}", part, parts),
                )
                for part, contender in enumerate(asked.variants, i * len(asked.variants))
            ]
        for seed, *images in zip(asked.seeds, *columns, strict=True):
            rows.append(ComparisonRow(prompt=prompt, seed=seed, images=dict(zip(names, images, strict=True))))
        yield list(rows)


def make_progress_callback(on_status: StatusFn, what: str, part: int, parts: int) -> ProgressFn:
    """Report the steps of one part, with its share of all parts."""
    return lambda done, total: on_status(f"Generating {what}: step {done} of {total}", (part + done / total) / parts)


def _draw_column(
    asked: ComparisonSettings, models: ModelManager, contender: ModelVariant, prompt: str, progress: ProgressFn
) -> list[GeneratedImage]:
    """Generate one model's image for each seed of a prompt. With best-of-N, keep the best candidate."""
    n, reward, settings = asked.best_of, asked.rank_by or "", asked.image_settings
    groups = [range(seed * n, seed * n + n) for seed in asked.seeds]  # seeds never share a candidate
    seeds = [seed for group in groups for seed in group]
    if n == 1 or not asked.early:
        images = models.draw(contender, prompt, seeds, settings, progress=progress)
        candidates = [images[i : i + n] for i in range(0, len(images), n)]
        return [max(group, key=lambda image: image.scores.get(reward, -math.inf)) for group in candidates]
    previews = models.preview(
        *(contender, prompt, seeds, settings, reward), progress=lambda done, total: progress(done, 2 * total)
    )
    values = dict(zip(seeds, previews, strict=True))
    chosen = [max(group, key=values.__getitem__) for group in groups]
    return models.draw(
        *(contender, prompt, chosen, settings), progress=lambda done, total: progress(total + done, 2 * total)
    )


def find_best_by_reward(scores: Mapping[str, Mapping[str, float]]) -> dict[str, list[str]]:
    """List the rewards that score each image highest, from the scores of each. Rewards with a tie at the top, or with
    fewer than two scores, are omitted."""
    best: dict[str, list[str]] = {name: [] for name in scores}
    for reward in dict.fromkeys(reward for values in scores.values() for reward in values):
        ranked = sorted(((values[reward], name) for name, values in scores.items() if reward in values), reverse=True)
        if len(ranked) > 1 and ranked[0][0] > ranked[1][0]:
            best[ranked[0][1]].append(reward)
    return best


# ------------------------------------------------------------------------------------------------ download and API


def create_archive(asked: ComparisonSettings, rows: Sequence[ComparisonRow], base: str) -> bytes:
    """Create a zip file of the images as PNG, with their settings, seeds and scores in settings.json."""
    data, images = io.BytesIO(), list[dict[str, object]]()
    with zipfile.ZipFile(data, "w", zipfile.ZIP_STORED) as file:
        for about, image in iter_image_records(rows):
            name = f"{len(images):03d}.png"
            file.writestr(name, image.png)
            images.append({"file_name": name, **about})
        settings = {"base": base, **asked.model_dump(mode="json"), "pictures": images}
        file.writestr("settings.json", json.dumps(settings, indent=2, ensure_ascii=False))
    return data.getvalue()


def iter_image_records(rows: Sequence[ComparisonRow]) -> Iterator[tuple[dict[str, object], GeneratedImage]]:
    """Yield each image of the board, with what is known about it as JSON values."""
    for row in rows:
        for name, image in row.images.items():
            about = {"prompt": row.prompt, "seed": image.sample.seed, "model": name, "scores": dict(image.scores)}
            yield about | {"better_by": sorted(row.best[name]), "invalid_reason": image.sample.invalid_reason}, image


def to_data_url(data: bytes) -> str:
    """Encode PNG bytes as a data URL."""
    return f"data:image/png;base64,{base64.b64encode(data).decode()}"
