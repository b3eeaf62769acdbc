"""Encode the prompts of a run before its first round, so that offloaded text encoders are not needed again."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import replace

from raftdiff.core.types import CAPTION_WITHOUT_TRIGGER, GENERAL_CAPTIONS, Prompt
from raftdiff.functional.seeds import iter_round_prompts
from raftdiff.runtime.devices.memory import OffloadManager
from raftdiff.runtime.processes.distributed import rank_slice
from raftdiff.stages.context import Context
from raftdiff.stages.generation import encode_prompts, make_jobs_without_trigger

from .run import Run

MAX_PROMPTS = 1024  # limits the wait for the first round; they take 4 GB of disk for FLUX.1


def encode_prompts_ahead(run: Run, context: Context, first_round: int) -> None:
    """Fill the policy's prompt cache, if its text encoders are offloaded. Each process takes a part of the prompts.

    This only saves transfers. A prompt that is not in the cache later is encoded then, such as one beyond
    `MAX_PROMPTS`. `first_round` is the first round that is not finished, from 1.
    """
    if not isinstance(run.offloading, OffloadManager) or run.policy.modality != "image":
        return
    prompts_by_id = {}
    for prompt in _iter_prompts(run, first_round):
        prompts_by_id[prompt.id] = prompt
        if len(prompts_by_id) == MAX_PROMPTS:
            break
    run.display.stage(0, "encode", len(prompts_by_id))
    encode_prompts(context, run.policy, rank_slice(run.accelerator, list(prompts_by_id.values())))


def _iter_prompts(run: Run, first_round: int) -> Iterator[Prompt]:
    """Yield the prompts that the remaining rounds use unless samples tie, with repetitions."""
    config = run.config
    yield from run.held_out
    yield from (job.prompt for job in make_jobs_without_trigger(config, run.held_out))
    if run.algorithm.trains_on != "data":
        rounds = iter_round_prompts(run.prompts, per_round=config.prompts.per_round, seed=config.seed)
        end = min(config.rounds, first_round - 1 + MAX_PROMPTS)  # a run with a budget may have any number of rounds
        for prompts in itertools.islice(rounds, first_round - 1, end):
            yield from prompts
    for examples in (run.held_out_data, run.data):
        for example in examples:
            prompt = example.sample.prompt
            yield prompt
            if CAPTION_WITHOUT_TRIGGER in prompt.metadata:
                yield replace(prompt, text=prompt.metadata[CAPTION_WITHOUT_TRIGGER])
            yield from (replace(prompt, text=text) for text in prompt.metadata.get(GENERAL_CAPTIONS, ()))
    yield from run.other_prompts
