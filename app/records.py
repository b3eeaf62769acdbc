"""The record of how images were made. Their labels, their link and the Compare form all derive from it."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import replace
from typing import Annotated
from urllib.parse import parse_qs, urlencode

from pydantic import Field, field_validator

from raftdiff.config.loading import validate_settings
from raftdiff.config.schema import BaseConfig
from raftdiff.core.fields import PositiveInt

from .grid import AXES, NONE
from .settings import MIX, ComparisonSettings, escape_prompt

MAX_QUERY_LENGTH = 2_000  # characters; servers and proxies reject long URLs
QUERY_KEYS = {"prompts": "prompt", "seeds": "seed", "loras": "lora"}  # a URL repeats the key for each item


class LoraOrigin(BaseConfig):
    """What identifies a LoRA after a restart, when its name may mean another one or none."""

    hash: Annotated[str, Field(pattern=r"^[0-9a-f]+$", max_length=64)]
    run: str | None = None
    round: PositiveInt | None = None


class ImageRecord(BaseConfig):
    """How a comparison, a grid or one of their images was made."""

    settings: ComparisonSettings
    model: str = ""
    """The name of the base model and its hash, such as `shapes@1f00fe3b`. Empty in the links of 0.8.0 and earlier."""
    origins: dict[str, LoraOrigin] = Field(default={})
    """By the name of each LoRA. Empty in the same links."""
    axes: tuple[str, ...] = ()
    """For a grid: the setting of the columns, its values, the setting of the rows, and its values."""

    @field_validator("axes")
    @classmethod
    def _check_axes(cls, axes: tuple[str, ...]) -> tuple[str, ...]:
        if axes and not (len(axes) == 4 and axes[0] in AXES and axes[2] in (NONE, *AXES)):
            raise ValueError("a grid has two settings, each with its values")
        return axes

    def for_image(self, prompt: str, seed: int, name: str) -> ImageRecord:
        """Return the record of one image of a comparison, with the prompt and the seed that were used for it."""
        settings = self.settings
        names = settings.lora_names if name == MIX else [lora for lora in settings.loras if lora == name]
        changes = {
            "prompts": (escape_prompt(prompt),),
            "seeds": (seed,),
            "loras": tuple(lora for lora in settings.loras if lora in names),
            "strengths": {lora: strength for lora, strength in settings.strengths.items() if lora in names},
            "mix": settings.mix if name == MIX else {},
            "best_of": 1,
            "rank_by": None,
        }
        origins = {lora: origin for lora, origin in self.origins.items() if lora in names}
        return self.model_copy(update={"settings": settings.model_copy(update=changes), "origins": origins})

    def identify(self, default_guidance: float | None = None) -> Hashable:
        """For the record of one image: return a value that is equal for all records of that image.

        It has the weights of the LoRAs instead of their names, and the prompt as the model gets it.
        """
        settings = self.settings
        variant = settings.variants[-1]
        hashes = {name: origin.hash for name, origin in self.origins.items()}
        weights = tuple(sorted((hashes.get(name, name), strength) for name, strength in variant.weights))
        sampling = replace(settings.image_settings, guidance=settings.guidance or default_guidance)
        return self.model, variant.name == MIX, weights, settings.plain_prompts[0], settings.seeds[0], sampling

    def rename_loras(self, names: Mapping[str, str]) -> ImageRecord:
        """Return the record with other names for its LoRAs. `names` has all of them."""
        settings = self.settings
        changes = {
            "loras": tuple(dict.fromkeys(names[lora] for lora in settings.loras)),
            "strengths": {names.get(lora, lora): strength for lora, strength in settings.strengths.items()},
            "mix": {names[lora]: weight for lora, weight in settings.mix.items()},
        }
        origins = {names[lora]: origin for lora, origin in self.origins.items()}
        return self.model_copy(update={"settings": settings.model_copy(update=changes), "origins": origins})

    # -- labels ---------------------------------------------------------------------------------------------------

    @property
    def model_name(self) -> str:
        """The name of the base model, without its hash."""
        return self.model.rpartition("@")[0]

    @property
    def label(self) -> str:
        """For the record of one image: its LoRAs with their rounds and strengths, and its seed."""
        variant = self.settings.variants[-1]
        loras = [f"{self.describe_lora(name)}, strength {strength:g}" for name, strength in variant.weights]
        if variant.name == MIX:
            return f"{MIX}: {' + '.join(loras)}, seed {self.settings.seeds[0]}"
        return f"{loras[0] if loras else variant.name}, seed {self.settings.seeds[0]}"

    def describe_lora(self, name: str, *, with_round: bool = True) -> str:
        """Name a LoRA after its run and its round, if it has them."""
        origin = self.origins.get(name)
        if origin is None or origin.run is None:
            return name
        return f"{origin.run}, round {origin.round}" if origin.round and with_round else origin.run

    # -- links ----------------------------------------------------------------------------------------------------

    def to_query(self) -> str:
        """Return the record as a URL query string, without the leading `?`. Defaults are omitted."""
        settings = self.settings
        values = settings.model_dump(mode="json", exclude_defaults=True)
        values["strengths"] = [f"{weight:.15g}:{name}" for name, weight in settings.strengths.items()]
        values["mix"] = [f"{weight:.15g}:{name}" for name, weight in settings.mix.items()]
        params = {QUERY_KEYS.get(name, name): value for name, value in values.items()}
        origins = [self.origins[name] for name in settings.lora_names if name in self.origins]
        params["origin"] = [f"{origin.hash}:{origin.round or ''}:{origin.run or ''}" for origin in origins]
        params["model"] = [self.model] if self.model else []
        params["axis"] = self.axes
        return urlencode(params, doseq=True)

    def to_link(self) -> str:
        """Return the relative URL of the record. A long one is in the fragment, from which app.js reads it."""
        query = self.to_query()
        return f"?{query}" if len(query) <= MAX_QUERY_LENGTH else f"?tab=compare#{query}"

    @staticmethod
    def from_query(query: str) -> ImageRecord | None:
        """Parse the result of `to_query`, ignoring unknown parameters. Returns None if it has no `prompt`.

        Raises:
            ConfigError: a setting is invalid.
        """
        with_blanks = parse_qs(query, keep_blank_values=True)
        if "prompt" not in with_blanks:
            return None
        params = parse_qs(query)
        settings = _parse_settings(params)
        origins = {}
        for name, text in zip(settings.lora_names, params.get("origin", []), strict=False):
            parts = zip(("hash", "round", "run"), text.split(":", 2), strict=False)
            origins[name] = {key: part for key, part in parts if part}
        model = params.get("model", [""])[-1]
        values = {"settings": settings, "model": model, "origins": origins, "axes": with_blanks.get("axis", ())}
        return validate_settings(ImageRecord, values, where="this link")


def _parse_settings(params: Mapping[str, list[str]]) -> ComparisonSettings:
    values: dict[str, object] = {"prompts": [""]}  # unconditional models use the empty prompt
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
