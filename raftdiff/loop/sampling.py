"""Generate K samples for each prompt, in batches and on all processes.

Each process generates its share of the batches and writes every batch to the store as one part. Only the lists of
samples are exchanged, not their images. Batches that an interrupted run has written are not generated again. The
content of a batch does not depend on the number of processes, so neither do the samples.

With `sampling.pruning: auto`, the first prompts of the first round are a probe. All their candidates are finished, and
previews are scored on the way. The schedule that this suggests is written to the run folder, and the run keeps to it.

Rewards that other machines or devices compute score the first samples while the model generates the next ones.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import count, filterfalse
from pathlib import Path
from queue import Full, Queue
from threading import Lock, Thread

import torch

from raftdiff.config.loading import parse_config
from raftdiff.config.schema import RunConfig
from raftdiff.config.sections import ImageSize, PruningStage
from raftdiff.config.yaml_io import read_yaml
from raftdiff.core.errors import DataError
from raftdiff.core.policy import RankFn, Sampler
from raftdiff.core.reward import Reward, WeightedReward
from raftdiff.core.types import NoiseLevel, Phase, Prompt, Sample
from raftdiff.data.prompts import load_prompts, save_prompts
from raftdiff.functional.pruning import PreviewRewards, choose_preview_steps
from raftdiff.functional.seeds import choose_image_sizes, choose_round_prompts, derive_sample_seed
from raftdiff.functional.validity import check_finite
from raftdiff.runtime.batches import group_indices
from raftdiff.runtime.distributed import all_gather, parallel_map, rank_slice
from raftdiff.runtime.interrupts import StopRequest
from raftdiff.runtime.memory import release_memory
from raftdiff.runtime.sharding import count_padding_passes
from raftdiff.storage.checkpoints import RESTORE_HINT
from raftdiff.storage.files import write_file
from raftdiff.storage.samples import SampleStore

from .run import Session
from .scoring import score_samples, score_shard

HELD_OUT_ROUND = 1 << 30  # the round number in the seeds of evaluations; no run reaches it
WAITING = 4  # batches that can wait for a reward; the model waits before it generates more
PAUSE_S = 0.1  # between checks of the request to stop
PROBED = 16  # prompts
RECORD = "pruning.json"  # in the run folder
CHOSEN = {"pruning", "samples_per_prompt", "num_inference_steps"}  # settings in it


def jobs(
    prompts: Sequence[Prompt],
    samples_per_prompt: int,
    *,
    run_seed: int,
    round: int,
    sizes: Sequence[ImageSize] = (),
) -> list[Sample]:
    """List the samples to generate in a round, ordered by prompt. Each has its own seed.

    Samples of a prompt have one size. If it is not the configured one, their images have a shape but no data.
    """
    of_prompts = choose_image_sizes(sizes, len(prompts), run_seed=run_seed, round=round)
    return [
        Sample(
            id=f"{round:04d}-{prompt.id}-{k:03d}",
            prompt=prompt,
            seed=derive_sample_seed(run_seed, round, prompt.id, k),
            image=torch.empty(3, *size, dtype=torch.uint8, device="meta") if size else None,
        )
        for prompt, size in zip(prompts, of_prompts, strict=True)
        for k in range(samples_per_prompt)
    ]


def make_held_out_jobs(
    config: RunConfig, prompts: Sequence[Prompt], seeds_per_prompt: int | None = None
) -> list[Sample]:
    """The samples of an evaluation, the same for every model.

    Args:
        seeds_per_prompt: replaces the configured number.
    """
    count = seeds_per_prompt or config.evaluation.seeds_per_prompt
    return jobs(prompts, count, run_seed=config.seed, round=HELD_OUT_ROUND, sizes=config.sampling.sizes)


def make_round_jobs(session: Session, prompts: Sequence[Prompt], round: int) -> list[Sample]:
    """The samples to generate in a round, for its prompts."""
    settings, seed = session.config.sampling, session.config.seed
    return jobs(prompts, settings.samples_per_prompt, run_seed=seed, round=round, sizes=settings.sizes)


def choose_prompts(session: Session, round: int) -> list[Prompt]:
    """The prompts of a round. With a writer, the main process writes them once, and later calls read the file."""
    run, settings = session.run, session.config.prompts
    prompts = choose_round_prompts(run.prompts, round=round - 1, per_round=settings.per_round, seed=session.config.seed)
    if run.writer is None:
        return prompts
    file = get_round_prompts_path(session, round)
    with session.stage(round, "write", len(prompts)):
        if session.is_main and not file.exists():
            save_prompts(file, run.writer(prompts, round=round))
            session.copy(required=session.exchanges_files)
        session.wait()
        session.fetch(file)
    run.display.advance(len(prompts))
    return load_prompts(file, pictures={name for prompt in prompts for name in prompt.input_images})


def get_round_prompts_path(session: Session, round: int) -> Path:
    """The file of the prompts that the writer wrote for a round."""
    return session.folder / "prompts" / f"round-{round:04d}.jsonl"


def find_parts(session: Session, wanted: Sequence[Sample], store: SampleStore, round: int) -> dict[int, list[Sample]]:
    """List the undamaged parts of a round that hold samples `wanted`, by number. Each process checks its
    share of them."""
    ids = {job.id for job in wanted}
    listed = parallel_map(session.run.accelerator, store.parts(round), lambda part: store.list_shard(round, part) or [])
    return {part: s for part, s in listed.items() if s and ids.issuperset(one.id for one in s)}


def count_stored(session: Session, wanted: Sequence[Sample], store: SampleStore, round: int) -> int:
    """The number of these samples that are in the store, undamaged."""
    return len({sample.id for samples in find_parts(session, wanted, store, round).values() for sample in samples})


def sample_round(session: Session, phase: Phase, prompts: Sequence[Prompt]) -> list[Sample]:
    """Sample for the prompts of the round `phase.sampled_round`, or read its samples if an earlier round has sampled
    them. The moving average of the policy samples, or its teacher."""
    run, round, store = session.run, phase.sampled_round, session.store
    if not run.algorithm.samples:
        return []
    wanted = make_round_jobs(session, prompts, round)
    if phase.improve and (found := count_stored(session, wanted, store, round)) < len(wanted):
        raise DataError(
            f"{store.samples_folder} has {found} of the {len(wanted)} samples of round {round}: a part is damaged or "
            "missing, or sampling.samples_per_prompt has changed, and the model that generated them has since been "
            f"trained further; set that back, or else {RESTORE_HINT}"
        )
    sampler = run.teacher or run.policy
    noise_level = run.algorithm.noise(round, session.config.trajectory_length)
    with session.trainer.use_ema():
        pruning = _pruning(session, sampler, wanted, round)
        with session.stage(round, "sample", len(wanted)):
            samples = run_jobs(
                session, sampler, wanted, store, round, rewards=run.rewards, noise_level=noise_level, pruning=pruning
            )
    check_finite(samples, session.config, trained_rounds=0 if run.teacher else round - 1)
    return samples


def run_jobs(
    session: Session,
    sampler: Sampler,
    wanted: Sequence[Sample],
    store: SampleStore,
    round: int,
    *,
    rewards: Sequence[WeightedReward] = (),
    guidance_scale: float | None = None,
    noise_level: NoiseLevel | None = None,
    pruning: Sequence[PruningStage] = (),
) -> list[Sample]:
    """Return the samples `wanted`. Processes share the work of generating those that are not in the store.

    Args:
        rewards: those that other machines or devices compute score the first samples while the next ones are generated.
        pruning: when to prune candidates, by all rewards with a weight.
    """
    settings = session.config.sampling
    size = settings.batch_size
    if pruning:  # whole prompts, and so many that the last steps fill a batch, but not more than four batches
        prompts_at_once = min(size // pruning[-1].keep, 4 * size // settings.samples_per_prompt)
        size = max(1, prompts_at_once) * settings.samples_per_prompt

    def generate(prompts: Sequence[Prompt], seeds: Sequence[int]) -> list[Sample]:
        if not pruning:
            return sampler.sample(prompts, seeds, guidance_scale=guidance_scale, noise_level=noise_level)
        rank, algorithm = rank_by_rewards(session), session.run.algorithm
        return sampler.sample_best(
            prompts, seeds, pruning=pruning, rank=rank, pairs=algorithm.pairs, keep_previews=algorithm.needs_previews
        )

    score_batch = partial(score_shard, store=store, round=round, batch_size=settings.batch_size)
    with scoring_ahead([weighted.reward for weighted in rewards], score_batch, session.stop) as on_samples:
        return _generate_missing(session, sampler, wanted, store, round, size, generate, on_samples=on_samples)


def _generate_missing(
    session: Session,
    sampler: Sampler,
    wanted: Sequence[Sample],
    store: SampleStore,
    round: int,
    batch_size: int,
    generate: Callable[[Sequence[Prompt], Sequence[int]], list[Sample]],
    *,
    on_samples: Callable[[Sequence[Sample]], None] = lambda samples: None,
) -> list[Sample]:
    """Generate the samples `wanted` that are not in the store. List all of them, in that order.

    Args:
        generate: returns a sample for each prompt and seed of a batch. All of them have one size.
        on_samples: called with the samples of each batch that this process has generated and stored.

    Raises:
        Interrupted: the process was asked to stop. Finished batches stay in the store.
    """
    accelerator, advance = session.run.accelerator, session.run.display.advance
    parts = find_parts(session, wanted, store, round)
    stored = {sample.id: sample for samples in parts.values() for sample in samples}
    # The longest first: what fits into memory is then known from the start.
    missing = sorted((job for job in wanted if job.id not in stored), key=lambda job: -sampler.length(job.prompt))
    advance(len(wanted) - len(missing))

    def run_batch(batch: Sequence[Sample]) -> list[Sample]:
        with sampler.use_size(batch[0].size):
            samples = generate([job.prompt for job in batch], [job.seed for job in batch])
        return [replace(sample, id=job.id) for sample, job in zip(samples, batch, strict=True)]

    free = filterfalse(parts.__contains__, count())
    batches = {
        next(free): [missing[i] for i in rows] for rows in group_indices([job.size for job in missing], batch_size)
    }
    written: dict[int, list[Sample]] = {}

    def finish(part: int, writing: Future[list[Sample]]) -> None:
        written[part] = writing.result()
        advance(len(written[part]))
        on_samples(written[part])

    own = rank_slice(accelerator, list(batches))
    prompts = list({job.prompt.id: job.prompt for part in own for job in batches[part]}.values())
    # With pruning, `batch_size` is several times what the model takes at once, and too much for a large text encoder.
    encode_batch_size = session.config.sampling.batch_size
    for start in range(0, len(prompts), encode_batch_size):
        session.stop.check()
        sampler.encode(prompts[start : start + encode_batch_size])
    with ThreadPoolExecutor(1) as writer:  # a batch is written while the next one is generated
        last: tuple[int, Future[list[Sample]]] | None = None
        for part in own:
            session.stop.check()
            samples = run_batch(batches[part])
            if last is not None:
                finish(*last)
                release_memory()  # only between batches: training reuses what the last one frees
            last = part, writer.submit(store.write_samples, round, part, samples)
            del samples
        if last is not None:
            finish(*last)
    for _ in range(count_padding_passes(len(batches), accelerator)):
        run_batch(next(iter(batches.values())))  # with split weights, other processes need this one in every pass
    stored |= {sample.id: sample for samples in all_gather(written).values() for sample in samples}
    return [stored[job.id] for job in wanted]


# -- scoring ahead ---------------------------------------------------------------------------------------------------

Score = Callable[[Sequence[Sample], Reward], Callable[[], None]]
"""Scores a batch, and returns a function that stores the values. It is called in a thread of the reward."""


@contextmanager
def scoring_ahead(
    rewards: Sequence[Reward], score: Score, stop: StopRequest
) -> Iterator[Callable[[Sequence[Sample]], None]]:
    """Context that gives a function to call with each batch of samples. Each reward scores the batches in turn.

    When the block ends, it waits for the rewards. If the block raises, it does not wait, and stores nothing more: what
    was not scored is scored later.

    Raises:
        Exception: what `score` raised first, from the next call or at the end.
    """
    workers = [_Worker(reward, score, stop) for reward in rewards if reward.is_remote]

    def add(samples: Sequence[Sample]) -> None:
        for worker in workers:
            worker.add(samples)

    try:
        yield add
        add(())
        for worker in workers:
            worker.wait()
    finally:
        for worker in workers:
            worker.abandon()


class _Worker(Thread):
    """Scores batches in their order. It is a daemon, so an interrupted run does not wait for it."""

    def __init__(self, reward: Reward, score: Score, stop: StopRequest):
        super().__init__(name=f"reward {reward.name}", daemon=True)
        self._reward, self._score, self._request = reward, score, stop
        self._error: Exception | None = None
        self._abandoned = False
        self._storing = Lock()
        self._batches: Queue[Sequence[Sample]] = Queue(WAITING)
        self.start()

    def run(self) -> None:
        try:
            while samples := self._batches.get():
                store = self._score(samples, self._reward)
                with self._storing:
                    if self._abandoned:
                        return
                    store()
        except Exception as error:
            self._error = error

    def _check(self) -> None:
        self._request.check()
        if self._error is not None:
            raise self._error

    def add(self, samples: Sequence[Sample]) -> None:
        """Wait until there is room for a batch, and queue it. An empty one is the last."""
        while True:
            self._check()
            with suppress(Full):
                return self._batches.put(samples, timeout=PAUSE_S)

    def wait(self) -> None:
        """Wait for the end of the last batch."""
        while self.is_alive():
            self._check()
            self.join(PAUSE_S)
        self._check()

    def abandon(self) -> None:
        """End after the current batch, whose values are not stored."""
        with self._storing:
            self._abandoned = True
        with suppress(Full):  # then there is a batch to take, and the thread ends with it
            self._batches.put_nowait(())


# -- pruning ----------------------------------------------------------------------------------------------------------


def rank_by_rewards(session: Session) -> RankFn:
    """Rank previews by the rewards with a weight, combined as in the run."""
    config = session.config
    weighted = [reward for reward in session.run.rewards if reward.weight]

    def rank(previews: Sequence[Sample]) -> list[float | None]:
        scored = score_samples(
            previews, weighted, combine=config.combine, batch_size=config.sampling.batch_size, max_failed=1
        )
        return [s.reward for s in scored]

    return rank


def _pruning(session: Session, sampler: Sampler, wanted: Sequence[Sample], round: int) -> Sequence[PruningStage]:
    """After which steps to prune candidates of a round. With `auto`, a probe decides it once for the whole run."""
    settings, file = session.config.sampling, session.folder / RECORD
    if settings.pruning != "auto":
        return settings.pruning
    if {sample.id for sample in session.store.list_samples(round)}.issuperset(job.id for job in wanted):
        return []  # nothing is left to sample
    known = {}
    if session.is_main and file.exists():  # machines may have run folders of their own
        record = read_yaml(file)
        values = record.get("sampling") if isinstance(record, dict) else record
        known[RECORD] = parse_config({"sampling": values}, where=str(file)).sampling
    chosen = all_gather(known).get(RECORD, settings)
    if chosen.pruning != "auto" and chosen.samples_per_prompt == settings.samples_per_prompt:
        return chosen.pruning
    with session.cost_tracker.stage("probe"):
        found = probe_pruning(session, sampler, wanted, round)
    pruning = found.propose()
    if session.is_main:
        record = settings.model_copy(update={"pruning": pruning}).model_dump(include=CHOSEN)
        write_file(file, json.dumps({"sampling": record, "probe": found.table()}, indent=2).encode())
    session.run.display.log(f"sampling.pruning: {found.describe(pruning)}")
    return pruning


def probe_pruning(session: Session, sampler: Sampler, wanted: Sequence[Sample], round: int) -> PreviewRewards:
    """Finish the samples of the first PROBED prompts, and score their previews. The round keeps the samples."""
    run, settings = session.run, session.config.sampling
    count, steps = settings.samples_per_prompt, choose_preview_steps(settings.num_inference_steps)
    wanted = wanted[: PROBED * count]
    rank = rank_by_rewards(session)
    rewards: dict[tuple[str, int], list[float | None]] = {}  # of a prompt and seed: the previews', then the sample's

    def record(samples: Sequence[Sample]) -> Sequence[float | None]:
        reward_N = rank(samples)
        for sample, reward in zip(samples, reward_N, strict=True):
            rewards.setdefault((sample.prompt.id, sample.seed), []).append(reward)
        return reward_N

    def generate(prompts: Sequence[Prompt], seeds: Sequence[int]) -> list[Sample]:
        pruning = [PruningStage(after=after, keep=count) for after in steps]
        samples = sampler.sample_best(prompts, seeds, pruning=pruning, rank=record)
        record(samples)
        return samples

    if session.is_main:  # samples that an interrupted probe has left have no previews
        session.store.discard_round(round)
    session.wait()
    run.display.stage(round, "probe", len(wanted))
    size = max(1, settings.batch_size // count) * count
    _generate_missing(session, sampler, wanted, session.store, round, size, generate)
    rewards = all_gather(rewards)
    columns = zip(*(rewards[job.prompt.id, job.seed] for job in wanted), strict=True)
    *previews, finished = ([column[i : i + count] for i in range(0, len(wanted), count)] for column in columns)
    return PreviewRewards(
        preview_PK=dict(zip(steps, previews, strict=True)),
        reward_PK=finished,
        steps=settings.num_inference_steps,
        needed=run.algorithm.num_samples_needed(count),
        pairs=run.algorithm.pairs,
    )
