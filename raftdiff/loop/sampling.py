"""Generate K samples for each prompt, in batches and on all processes.

The batches are split across processes, and each is written to the store as one shard. Processes exchange only lists of
samples, not their images. Batches that an interrupted run has written are not generated again. The content of a batch
does not depend on the number of processes, so neither do the samples.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Container, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from functools import partial

import torch
from accelerate import Accelerator

from raftdiff.config.schema import ImageSize, RunConfig
from raftdiff.core.errors import DataError
from raftdiff.core.policy import Sampler
from raftdiff.core.references import MAX_SAMPLES_WITHOUT_TRIGGER, NUM_BASELINE_SAMPLES
from raftdiff.core.reward import WeightedReward
from raftdiff.core.types import Phase, Prompt, RoundReport, Sample
from raftdiff.data.prompts import load_prompts, save_prompts
from raftdiff.data.triggers import remove_triggers
from raftdiff.functional.seeds import choose_image_sizes, choose_round_prompts, derive_sample_seed, take_evenly
from raftdiff.runtime.batches import group_indices
from raftdiff.runtime.distributed import all_gather, parallel_map, rank_slice
from raftdiff.runtime.interrupts import StopRequest
from raftdiff.runtime.memory import release_memory
from raftdiff.runtime.sharding import count_padding_passes
from raftdiff.storage.checkpoints import RESTORE_HINT
from raftdiff.storage.samples import SampleStore
from raftdiff.verdict.validity import check_finite

from .remote_scoring import score_in_background
from .run import Run, Session

HELD_OUT_ROUND = 2**30  # the round number in the seeds of evaluations; no run reaches it
BASELINE_SEED_OFFSET = 2**32

GenerateFn = Callable[[Sequence[Prompt], Sequence[int]], list[Sample]]


def make_held_out_jobs(config: RunConfig, prompts: Sequence[Prompt]) -> list[Sample]:
    """List the samples to generate in an evaluation. They are the same for every model."""
    prompts = take_evenly(prompts, config.evaluation.num_interim_prompts)
    num_seeds = config.evaluation.seeds_per_prompt
    return _make_jobs(prompts, num_seeds, run_seed=config.seed, round=HELD_OUT_ROUND, sizes=config.sampling.sizes)


def make_jobs_without_trigger(config: RunConfig, prompts: Sequence[Prompt]) -> list[Sample]:
    """List one sample for each of the first held-out prompts, with its trigger removed. Empty without triggers."""
    if not config.triggers:
        return []
    jobs = []
    first_prompts = prompts[:MAX_SAMPLES_WITHOUT_TRIGGER]
    for job in _make_jobs(first_prompts, 1, run_seed=config.seed, round=HELD_OUT_ROUND, sizes=config.sampling.sizes):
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


def choose_prompts(session: Session, round: int, reports: Sequence[RoundReport]) -> list[Prompt]:
    """Choose the prompts of a round. All processes must call this.

    Those of a prompt writer are read from the run folder.

    Args:
        session: the run in progress.
        round: the round number, from 1.
        reports: the reports of the base model and of the finished rounds.
    """
    run = session.run
    config = run.config
    tied_ids = [report.tied_prompts for report in reports[1:]]
    prompts = choose_round_prompts(
        run.prompts, round=round - 1, per_round=config.prompts.per_round, seed=config.seed, tied_ids=tied_ids
    )
    if run.writer is None:
        return prompts
    path = session.paths.round_prompts(round)
    with session.stage(round, "write", len(prompts)):
        if session.is_main and not path.exists():
            save_prompts(path, run.writer(prompts, round=round))
        session.wait_for_everyone()
    run.display.advance(len(prompts))
    image_arguments = {name for prompt in prompts for name in prompt.input_images}
    return load_prompts(path, image_arguments=image_arguments, verbatim=True)


def count_stored(jobs: Sequence[Sample], store: SampleStore, round: int, accelerator: Accelerator) -> int:
    """Count the jobs whose samples are in the store and intact. All processes must call this.

    Returns:
        A number from 0 to `len(jobs)`.
    """
    return len(find_stored_ids(jobs, store, round, accelerator))


def find_stored_ids(jobs: Sequence[Sample], store: SampleStore, round: int, accelerator: Accelerator) -> set[str]:
    """Return the ids of the jobs that `count_stored` counts."""
    return set(_index_by_id(_find_stored_shards(jobs, store, round, accelerator)))


def _find_stored_shards(
    jobs: Sequence[Sample], store: SampleStore, round: int, accelerator: Accelerator
) -> dict[int, list[Sample]]:
    """List the samples of each intact shard that holds only samples of `jobs`, by shard number."""
    job_ids = {job.id for job in jobs}
    listed = parallel_map(accelerator, store.shards(round), lambda shard: store.list_shard(round, shard) or [])
    shards = {}
    for shard, samples in listed.items():
        if samples and all(sample.id in job_ids for sample in samples):
            shards[shard] = samples
    return shards


def _index_by_id(shards: dict[int, list[Sample]]) -> dict[str, Sample]:
    return {sample.id: sample for sample in itertools.chain.from_iterable(shards.values())}


def sample_round(session: Session, phase: Phase, prompts: Sequence[Prompt]) -> list[Sample]:
    """Generate the samples of round `phase.sampled_round`, or list them if they are stored already.

    The teacher samples if there is one; otherwise the policy does.

    Returns:
        The samples, ordered by prompt, or an empty list if the algorithm does not sample.

    Raises:
        DataError: the phase reuses the samples of an earlier round, and some of them are missing.
        SamplingError: the model generates NaN or infinite values.
    """
    run = session.run
    store = session.store
    round = phase.sampled_round
    if not run.algorithm.samples:
        return []
    jobs = make_round_jobs(run.config, prompts, round)
    if phase.improve:
        num_stored = count_stored(jobs, store, round, run.accelerator)
        if num_stored < len(jobs):
            raise DataError(
                f"{store.paths.samples} has {num_stored} of the {len(jobs)} samples of round {round}: a shard is "
                "corrupt or missing, or sampling.samples_per_prompt has changed, and the model that generated them has "
                f"since been trained further; set that back, or else {RESTORE_HINT}"
            )

    sampler = run.teacher or run.policy
    generate = partial(sample_rollouts, run, sampler)
    with session.stage(round, "sample", len(jobs)):
        samples = generate_missing(run, sampler, generate, jobs, store, round, stop=session.stop, rewards=run.rewards)
    check_finite(samples, run.config, trained_rounds=0 if run.teacher else round - 1)
    return samples


def sample_rollouts(run: Run, sampler: Sampler, prompts: Sequence[Prompt], seeds: Sequence[int]) -> list[Sample]:
    """Generate a batch to train on. Images take `sampling.rollout_steps`, as trajectories do by themselves."""
    settings = run.config.sampling
    noise_level = run.algorithm.noise_level
    if noise_level is None and settings.num_rollout_steps != settings.num_inference_steps:
        return sampler.sample_in_steps(prompts, seeds, settings.num_rollout_steps)
    return sampler.sample(prompts, seeds, noise_level=noise_level)


def run_jobs(
    run: Run,
    jobs: Sequence[Sample],
    store: SampleStore,
    round: int,
    *,
    stop: StopRequest,
    guidance_scale: float | None = None,
    rewards: Sequence[WeightedReward] = (),
) -> list[Sample]:
    """Call `generate_missing` with the policy's ordinary sampling, as evaluations do."""
    generate = partial(run.policy.sample, guidance_scale=guidance_scale)
    return generate_missing(run, run.policy, generate, jobs, store, round, stop=stop, rewards=rewards)


def generate_missing(
    run: Run,
    sampler: Sampler,
    generate: GenerateFn,
    jobs: Sequence[Sample],
    store: SampleStore,
    round: int,
    *,
    stop: StopRequest,
    rewards: Sequence[WeightedReward] = (),
) -> list[Sample]:
    """Generate and store the samples of the jobs that are not in the store yet. All processes must call this.

    Args:
        run: the run.
        sampler: the model that `generate` samples from.
        generate: returns a sample for each prompt and seed of a batch, which has one image size.
        jobs: the samples to generate.
        store: the store to read from and write to.
        round: the round to store them under.
        stop: checked before each batch.
        rewards: the remote ones among them score each batch while the next ones are generated.

    Returns:
        The stored sample of each job, in the order of `jobs`.

    Raises:
        Interrupted: the process was asked to stop. Finished batches stay in the store.
    """
    batch_size = run.config.sampling.batch_size
    accelerator = run.accelerator
    stored_shards = _find_stored_shards(jobs, store, round, accelerator)
    samples_by_id = _index_by_id(stored_shards)
    missing = [job for job in jobs if job.id not in samples_by_id]
    # Longest prompts first, so that the batch size that fits into memory is known from the start.
    missing.sort(key=lambda job: -sampler.length(job.prompt))
    run.display.advance(len(jobs) - len(missing))

    batches = _assign_shards(missing, batch_size, used_shards=stored_shards)
    local_shards = rank_slice(accelerator, list(batches))
    _encode_prompts(sampler, [batches[shard] for shard in local_shards], batch_size, stop)

    written_shards: dict[int, list[Sample]] = {}

    def finish_write(shard: int, generated: Sequence[Sample], future: Future[list[Sample]]) -> None:
        written_shards[shard] = future.result()
        run.display.advance(len(generated))
        pairs = zip(written_shards[shard], generated, strict=True)
        score_remotely([replace(stored, image=sample.image) for stored, sample in pairs])  # which saves decoding them

    # A batch is written while the next one is generated.
    with (
        score_in_background(rewards, store, round, batch_size, stop) as score_remotely,
        ThreadPoolExecutor(1) as executor,
    ):
        pending_write: tuple[int, list[Sample], Future[list[Sample]]] | None = None
        for shard in local_shards:
            stop.check()
            samples = _generate_batch(sampler, generate, batches[shard])
            if pending_write is not None:
                finish_write(*pending_write)
                pending_write = None
                release_memory()  # only between batches: training reuses what the last one frees
            pending_write = (shard, samples, executor.submit(store.write_samples, round, shard, samples))
            del samples
        if pending_write is not None:
            finish_write(*pending_write)
        for _ in range(count_padding_passes(len(batches), accelerator)):  # sharded weights need all in every pass
            _generate_batch(sampler, generate, next(iter(batches.values())))

    samples_by_id.update(_index_by_id(all_gather(written_shards)))
    return [samples_by_id[job.id] for job in jobs]


def _generate_batch(sampler: Sampler, generate: GenerateFn, jobs: Sequence[Sample]) -> list[Sample]:
    with sampler.use_size(jobs[0].size):
        samples = generate([job.prompt for job in jobs], [job.seed for job in jobs])
    return [replace(sample, id=job.id) for sample, job in zip(samples, jobs, strict=True)]


def _assign_shards(jobs: Sequence[Sample], batch_size: int, *, used_shards: Container[int]) -> dict[int, list[Sample]]:
    """Split jobs into batches of one image size, keyed by the lowest unused shard numbers."""
    free_shards = (shard for shard in itertools.count() if shard not in used_shards)
    batches = {}
    for indices in group_indices([job.size for job in jobs], batch_size):
        batches[next(free_shards)] = [jobs[index] for index in indices]
    return batches


def _encode_prompts(sampler: Sampler, batches: Sequence[Sequence[Sample]], batch_size: int, stop: StopRequest) -> None:
    """Encode each distinct prompt of the batches, `batch_size` prompts at a time."""
    prompts_by_id = {job.prompt.id: job.prompt for job in itertools.chain.from_iterable(batches)}
    prompts = list(prompts_by_id.values())
    for start in range(0, len(prompts), batch_size):
        stop.check()
        sampler.encode(prompts[start : start + batch_size])
