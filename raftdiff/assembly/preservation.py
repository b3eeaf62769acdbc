"""Choose the prompts on other subjects whose images output preservation keeps (see `raftdiff.algorithms.sft`)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from raftdiff.config.schema import RunConfig
from raftdiff.core.types import GENERAL_CAPTIONS, Example, Prompt
from raftdiff.data.prompts import load_prompts
from raftdiff.data.triggers import remove_triggers
from raftdiff.functional.seeds import take_evenly

NUM_GENERAL_CAPTIONS = 64  # each has to be encoded
TOY_CAPTIONS = "shapes:open/64/1"  # the toy model understands no others


def list_general_captions(config: RunConfig, evaluated: Sequence[Prompt]) -> list[str]:
    """List varied prompts, without those that have a trigger or that check the result (`evaluated`)."""
    prompts = load_prompts(TOY_CAPTIONS if config.model.path == "shapes" else "packaged:train")
    excluded = {prompt.text for prompt in evaluated}
    texts = [prompt.text for prompt in take_evenly(prompts, NUM_GENERAL_CAPTIONS)]
    return [text for text in texts if text not in excluded and remove_triggers(text, config.triggers) == text]


class PreservedData(Sequence[Example]):
    """Examples among which general captions are divided, so that each has at least one in `GENERAL_CAPTIONS`."""

    def __init__(self, examples: Sequence[Example], captions: Sequence[str]):
        self._examples = examples
        self._captions = list(captions)

    def __len__(self) -> int:
        return len(self._examples)

    def __getitem__(self, index: int) -> Example:  # type: ignore[override]
        example = self._examples[index]
        if not self._captions:
            return example
        num_parts = min(len(self), len(self._captions))
        captions = self._captions[index % len(self) % num_parts :: num_parts]
        prompt = example.sample.prompt
        prompt = replace(prompt, metadata={**prompt.metadata, GENERAL_CAPTIONS: captions})
        return replace(example, sample=replace(example.sample, prompt=prompt))
