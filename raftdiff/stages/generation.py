"""List the samples to generate, and generate them into a store, in batches and on all processes.

The batches are split across processes, and each is written to the store as one shard. Processes exchange only lists of
samples, not their images. Batches that an interrupted run has written are not generated again. The content of a batch
does not depend on the number of processes, so neither do the samples.

A single process also keeps the images and latents of a small round in memory, and goes on while they are written.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import torch
from accelerate import Accelerator

from raftdiff.config.schema import ImageSize, RunConfig
from raftdiff.core.policy import Sampler
from raftdiff.core.references import MAX_SAMPLES_WITHOUT_TRIGGER, NUM_BASELINE_SAMPLES
from raftdiff.core.reward import WeightedReward
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.triggers import remove_triggers
from raftdiff.functional.seeds import choose_image_sizes, choose_round_prompts, derive_sample_seed, take_evenly
from raftdiff.runtime.devices.batches import group_indices
from raftdiff.runtime.devices.memory import release_memory
from raftdiff.runtime.processes.distributed import all_gather, parallel_map, rank_slice
from raftdiff.runtime.processes.sharding import count_padding_passes
from raftdiff.storage.sample_shards import count_bytes
from raftdiff.storage.samples import SampleStore

from .context import Context
from .remote_scoring import score_in_background

HELD_OUT_ROUND = 2**30  # the round number in the seeds of evaluations; no run reaches it
BASELINE_SEED_OFFSET = 2**32
MAX_BYTES_IN_MEMORY = 512 * 2**20  # about 150 images of 1024x1024 pixels, with their latents

GenerateFn = Callable[[Sequence[Prompt], Sequence[int]], list[Sample]]


def make_held_out_jobs(config: RunConfig, prompts: Sequence[Prompt]) -> list[Sample]:
    """List the samples to generate in the evaluations between rounds. They are the same for every model."""
    prompts = take_evenly(prompts, config.evaluation.num_interim_prompts)
    num_seeds = config.evaluation.seeds_per_prompt
    return make_evaluation_jobs(prompts, num_seeds, seed=config.seed, sizes=config.sampling.sizes)


def make_evaluation_jobs(
    prompts: Sequence[Prompt], seeds_per_prompt: int, *, seed: int, sizes: Sequence[ImageSize]
) -> list[Sample]:
    """List the samples to generate in any evaluation. Those of more seeds include those of fewer."""
    return _make_jobs(prompts, seeds_per_prompt, run_seed=seed, round=HELD_OUT_ROUND, sizes=sizes)


def make_jobs_without_trigger(config: RunConfig, prompts: Sequence[Prompt]) -> list[Sample]:
    """List one sample for each of the first held-out prompts, with its trigger removed. Empty without triggers."""
    if not config.triggers:
        return []
    jobs = []
    first_prompts = prompts[:MAX_SAMPLES_WITHOUT_TRIGGER]
    for job in make_evaluation_jobs(first_prompts, 1, seed=config.seed, sizes=config.sampling.sizes):
        if text := remove_triggers(job.prompt.text, config.triggers):
            jobs.append(replace(job, prompt=replace(job.prompt, text=text)))
    return jobs


def make_round_jobs(config: RunConfig, prompts: Sequence[Prompt], round: int) -> list[Sample]:
    """List the samples to generate in a round.

    Returns:
        The jobs, ordered by prompt: samples with an id, a prompt and a distinct seed, but no output yet. The jobs of a
        prompt have one size. With `sampling.sizes`, it is the shape of their image, which is on the meta device.
    """
    settings = config.sampling
    return _make_jobs(prompts, settings.samples_per_prompt, run_seed=config.seed, round=round, sizes=settings.sizes)


def make_baseline_jobs(config: RunConfig, prompts: Sequence[Prompt]) -> list[Sample]:
    """List the samples to generate for `ReferenceReward.set_baseline`.

    Returns:
        `NUM_BASELINE_SAMPLES` jobs. Their seeds are used nowhere else, because a sample that is part of the baseline
        would score lower, and any change to it would look like a gain.
    """
    chosen = choose_round_prompts(prompts, round=0, per_round=NUM_BASELINE_SAMPLES, seed=config.seed)
    samples_per_prompt = math.ceil(NUM_BASELINE_SAMPLES / len(chosen))
    run_seed = config.seed + BASELINE_SEED_OFFSET
    jobs = _make_jobs(chosen, samples_per_prompt, run_seed=run_seed, round=0, sizes=config.sampling.sizes)
    return jobs[:NUM_BASELINE_SAMPLES]


def _make_jobs(
    prompts: Sequence[Prompt], samples_per_prompt: int, *, run_seed: int, round: int, sizes: Sequence[ImageSize]
) -> list[Sample]:
    prompt_sizes = choose_image_sizes(sizes, len(prompts), run_seed=run_seed, round=round)
    jobs = []
    for prompt, size in zip(prompts, prompt_sizes, strict=True):
        for index in range(samples_per_prompt):
            job = Sample(
                id=f"{round:04d}-{prompt.id}-{index:03d}",
                prompt=prompt,
                seed=derive_sample_seed(run_seed, round, prompt.id, index),
                image=torch.empty(3, *size, dtype=torch.uint8, device="meta") if size else None,
            )
            jobs.append(job)
    return jobs


def list_stored_jobs(
    context: Context, jobs: Sequence[Sample], store: SampleStore, round: int, *, keeps_other_samples: bool = False
) -> list[Sample]:
    """List the jobs that `generate_missing` would find in the store. All processes must call this."""
    stored = _index_by_id(_find_stored_shards(None if keeps_other_samples else jobs, store, round, context.accelerator))
    return [job for job in jobs if job.id in stored]


def _find_stored_shards(
    jobs: Sequence[Sample] | None, store: SampleStore, round: int, accelerator: Accelerator
) -> dict[int, list[Sample]]:
    """List the samples of each intact shard by shard number. With `jobs`, only shards that hold no others."""
    job_ids = {job.id for job in jobs or ()}
    listed = parallel_map(accelerator, store.shards(round), lambda shard: store.list_shard(round, shard) or [])
    shards = {}
    for shard, samples in listed.items():
        if samples and (jobs is None or all(sample.id in job_ids for sample in samples)):
            shards[shard] = samples
    return shards


def _index_by_id(shards: dict[int, list[Sample]]) -> dict[str, Sample]:
    return {sample.id: sample for sample in itertools.chain.from_iterable(shards.values())}


def sample_rollouts(
    sampler: Sampler, config: RunConfig, noise_level: float | None, prompts: Sequence[Prompt], seeds: Sequence[int]
) -> list[Sample]:
    """Generate a batch to train on. Images take `sampling.rollout_steps`, as trajectories do by themselves."""
    settings = config.sampling
    if noise_level is None and settings.num_rollout_steps != settings.num_inference_steps:
        return sampler.sample_in_steps(prompts, seeds, settings.num_rollout_steps)
    return sampler.sample(prompts, seeds, noise_level=noise_level)


def run_jobs(
    context: Context,
    policy: Sampler,
    jobs: Sequence[Sample],
    store: SampleStore,
    round: int,
    *,
    guidance_scale: float | None = None,
    rewards: Sequence[WeightedReward] = (),
) -> list[Sample]:
    """Call `generate_missing` with the policy's ordinary sampling, as evaluations do, and wait for its files."""
    generate = partial(policy.sample, guidance_scale=guidance_scale)
    with context.writer:
        return generate_missing(
            context, policy, generate, jobs, store, round, rewards=rewards, keeps_other_samples=True
        )


def generate_missing(
    context: Context,
    sampler: Sampler,
    generate: GenerateFn,
    jobs: Sequence[Sample],
    store: SampleStore,
    round: int,
    *,
    rewards: Sequence[WeightedReward] = (),
    noise_level: float | None = None,
    keeps_other_samples: bool = False,
) -> list[Sample]:
    """Generate and store the samples of the jobs that are not in the store yet. All processes must call this.

    Args:
        context: its stop request is checked before each batch.
        sampler: the model that `generate` samples from.
        generate: returns a sample for each prompt and seed of a batch, which has one image size.
        jobs: the samples to generate.
        store: the store to read from and write to.
        round: the round to store them under.
        rewards: those on other machines or devices score each batch while the next ones are generated.
        noise_level: the one that `generate` samples with.
        keeps_other_samples: whether shards with samples of other jobs stay, such as those of an evaluation with more
            seeds. Otherwise they count as missing, and may be replaced.

    Returns:
        The sample of each job, in the order of `jobs`. If `context.writer` is still writing some, these have their
        tensors in memory.

    Raises:
        Interrupted: the process was asked to stop. Finished batches stay in the store.
        StorageError: an earlier write has failed.
    """
    batch_size = context.config.sampling.batch_size
    accelerator = context.accelerator
    stop = context.stop
    writer = context.writer
    stored_shards = _find_stored_shards(None if keeps_other_samples else jobs, store, round, accelerator)
    samples_by_id = _index_by_id(stored_shards)
    missing = [job for job in jobs if job.id not in samples_by_id]
    context.display.advance(len(jobs) - len(missing))
    if missing and not keeps_other_samples:  # a run may have been killed after it scored a batch, before it stored it
        if context.is_main:
            store.discard_scores(round, {job.id for job in missing})
        context.wait_for_everyone()

    free_shards = (shard for shard in itertools.count() if shard not in stored_shards)
    batches = dict(zip(free_shards, split_jobs(sampler, missing, batch_size), strict=False))
    local_shards = rank_slice(accelerator, list(batches))
    prompts_by_id = {job.prompt.id: job.prompt for shard in local_shards for job in batches[shard]}
    encode_prompts(context.quiet, sampler, list(prompts_by_id.values()))

    new_shards: dict[int, list[Sample]] = {}
    is_in_memory = True
    with (
        sampler.prepare_sampling(noise_level) if batches else nullcontext(),
        score_in_background(rewards, store, round, batch_size, stop) as score_remotely,
    ):
        for shard in local_shards:
            stop.check()
            samples = generate_batch(sampler, generate, batches[shard])
            context.advance(len(samples))
            is_in_memory = is_in_memory and _stays_in_memory(samples[0], len(missing), accelerator)
            located = store.locate_samples(round, shard, samples)
            loaded = list(map(_add_tensors, located, samples))
            new_shards[shard] = loaded if is_in_memory else located
            writer.submit(partial(_write_shard, store, round, shard, samples, releases_memory=not is_in_memory))
            score_remotely(loaded)
            del samples, loaded
        for _ in range(count_padding_passes(len(batches), accelerator)):  # sharded weights need all in every pass
            generate_batch(sampler, generate, next(iter(batches.values())))
    if not is_in_memory:
        writer.wait()

    samples_by_id.update(_index_by_id(all_gather(new_shards)))
    return [samples_by_id[job.id] for job in jobs]


def _stays_in_memory(sample: Sample, num_samples: int, accelerator: Accelerator) -> bool:
    """Return whether so many samples like this one are passed on with their tensors, instead of through the store."""
    is_small = num_samples * count_bytes(sample) <= MAX_BYTES_IN_MEMORY
    return is_small and sample.trajectory is None and accelerator.num_processes == 1


def _add_tensors(located: Sample, generated: Sample) -> Sample:
    """Return a sample as it would be read from the store, so that a resumed run computes the same."""
    image, latents = (
        None if tensor is None else tensor.contiguous() for tensor in (generated.image, generated.latents)
    )
    return replace(located, image=image, latents=latents, trajectory=generated.trajectory)


def _write_shard(
    store: SampleStore, round: int, shard: int, samples: Sequence[Sample], *, releases_memory: bool
) -> None:
    store.write_samples(round, shard, samples)
    if releases_memory:
        release_memory()


def generate_in_memory(sampler: Sampler, generate: GenerateFn, jobs: Sequence[Sample], batch_size: int) -> list[Sample]:
    """Generate the samples of the jobs in this process, in the batches of `generate_missing`, and store nothing."""
    samples: dict[str, Sample] = {}
    for batch in split_jobs(sampler, jobs, batch_size):
        samples |= {sample.id: sample for sample in generate_batch(sampler, generate, batch)}
    return [samples[job.id] for job in jobs]


def generate_batch(sampler: Sampler, generate: GenerateFn, jobs: Sequence[Sample]) -> list[Sample]:
    """Generate the samples of jobs that have one image size."""
    with sampler.use_size(jobs[0].size):
        samples = generate([job.prompt for job in jobs], [job.seed for job in jobs])
    return [replace(sample, id=job.id) for sample, job in zip(samples, jobs, strict=True)]


def split_jobs(sampler: Sampler, jobs: Sequence[Sample], batch_size: int) -> list[list[Sample]]:
    """Split jobs into batches of one image size."""
    # Longest prompts first, so that the batch size that fits into memory is known from the start.
    jobs = sorted(jobs, key=lambda job: -sampler.length(job.prompt))
    return [[jobs[index] for index in indices] for indices in group_indices([job.size for job in jobs], batch_size)]


def encode_prompts(context: Context, sampler: Sampler, prompts: Sequence[Prompt]) -> None:
    """Encode prompts in this process, in batches of `sampling.batch_size`, and count them as progress."""
    batch_size = context.config.sampling.batch_size
    for start in range(0, len(prompts), batch_size):
        context.stop.check()
        batch = prompts[start : start + batch_size]
        sampler.encode(batch)
        context.advance(len(batch))
