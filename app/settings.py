"""The settings of a comparison, their limits and their defaults."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import asdict
from typing import Annotated

from pydantic import Field, field_validator, model_validator

from raftdiff.config.schema import BaseConfig, RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.layout import RunPaths
from raftdiff.data.webui_syntax import check_supported_syntax, escape_brackets, expand_choices, strip_webui_syntax
from raftdiff.workflows.runs import find_enclosing_run, resolve_run_config

from .models import BASE, ImageSettings, ModelManager, ModelVariant
from .runs import get_by_name

MIX = "mix"
MAX_IMAGES = 256  # generated for one comparison, including the candidates of best-of-N
MAX_PROMPT_LENGTH = 1_000  # characters
MAX_STEPS = 150
MAX_GUIDANCE = 50.0
MAX_SIDE = 2048  # pixels
MAX_SEED = 2**53 - 1  # integers that are exact in JSON and JavaScript
MAX_RANGE_LENGTH = 100  # integers in a range such as 0-3

Text = Annotated[str, Field(max_length=MAX_PROMPT_LENGTH)]
Seed = Annotated[int, Field(ge=0, le=MAX_SEED)]
Weight = Annotated[float, Field(ge=-2, le=2)]
Size = Annotated[int, Field(ge=8, le=MAX_SIDE)]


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
    steps: Annotated[int, Field(ge=1, le=MAX_STEPS)] = 25
    guidance: Annotated[float, Field(ge=1, le=MAX_GUIDANCE)] | None = None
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
        num_images = len(self.plain_prompts) * len(self.seeds) * len(self.variants) * self.best_of
        if num_images > MAX_IMAGES:
            raise ValueError(f"too many images ({num_images}, at most {MAX_IMAGES}); use fewer prompts or seeds")
        if (max(self.seeds) + 1) * self.best_of - 1 > MAX_SEED:
            raise ValueError(f"the seed {max(self.seeds)} is too large for best-of-{self.best_of} sampling")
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

    @property
    def lora_names(self) -> list[str]:
        """The names of all LoRAs, alone or in the mix."""
        return list(dict.fromkeys([*self.loras, *self.mix]))

    @property
    def plain_prompts(self) -> list[str]:
        """The prompts without web UI syntax, as from a file: `a {red|blue} circle` gives two."""
        choices = [choice for prompt in self.prompts for choice in expand_choices(prompt, "Prompts")]
        return list(dict.fromkeys(strip_webui_syntax(choice).strip() for choice in choices))

    def apply_triggers(self, text: str, models: ModelManager, loras: Sequence[str]) -> str:
        """Add the triggers of some LoRAs to one of `plain_prompts`, or remove them."""
        return models.add_triggers(text, loras) if self.trigger else models.remove_triggers(text, loras)

    @property
    def image_settings(self) -> ImageSettings:
        """The sampling settings that all images share."""
        return ImageSettings(steps=self.steps, guidance=self.guidance, height=self.height, width=self.width)

    def check(self, models: ModelManager) -> None:
        """Check that the loaded models can run this comparison.

        Raises:
            ConfigError: a LoRA or the ranking reward is unknown, or a prompt is empty and the model requires one.
            DataError: a prompt has web UI syntax that is not supported.
        """
        if not all(self.prompts) and not models.is_unconditional:
            raise ConfigError("Enter a prompt first.")
        for prompt in self.prompts:
            check_supported_syntax(prompt, "Prompts")
        if unused := sorted(self.strengths.keys() - set(self.loras)):
            raise ConfigError(f"strengths: {unused[0]!r} is not among the LoRAs to compare")
        for name in self.lora_names:
            get_by_name("LoRA", name, models.loras)
        if self.best_of > 1 and self.rank_by not in models.reward_names:
            loaded = ", ".join(models.reward_names) or "none"
            raise ConfigError(f"best-of-{self.best_of} sampling needs a reward to rank by (loaded: {loaded})")

    def check_final_prompts(self, models: ModelManager) -> None:
        """Raise ConfigError if a prompt becomes too long for the record of an image, which includes the triggers."""
        for text in self.plain_prompts:
            excess = len(escape_prompt(self.apply_triggers(text, models, self.lora_names))) - MAX_PROMPT_LENGTH
            if excess > 0:
                raise ConfigError(f"Prompts: with its triggers, one is too long; shorten it by {excess} characters")


def escape_prompt(text: str) -> str:
    """Return a prompt for `ComparisonSettings` that stands for exactly this plain text."""
    has_syntax = re.search(r"[\[{]", text) or strip_webui_syntax(text) != text
    return escape_brackets(text) if has_syntax else text


def get_image_settings(config: RunConfig) -> ImageSettings:
    """Return the steps, guidance and image size that a run sampled with, within the limits of the Compare form."""
    sampling = config.sampling
    size = sampling.sizes[0] if sampling.sizes else config.model
    guidance = sampling.guidance_scale
    return ImageSettings(
        steps=min(sampling.num_inference_steps, MAX_STEPS),
        guidance=None if guidance is None else min(max(guidance, 1.0), MAX_GUIDANCE),
        height=size.height and min(size.height, MAX_SIDE),
        width=size.width and min(size.width, MAX_SIDE),
    )


def fill_image_settings(
    settings: ComparisonSettings, models: ModelManager, defaults: ImageSettings
) -> ComparisonSettings:
    """Fill in the steps, guidance and image size that a request does not name.

    They are those of the first run that trained one of its LoRAs, or else `defaults`.

    Raises:
        ConfigError: a LoRA is unknown.
    """
    for name in settings.lora_names:
        folder = find_enclosing_run(get_by_name("LoRA", name, models.loras).path)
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
