"""Reuse the base model's evaluation images across runs.

Every run generates the first batch itself. It is the probe of the cache entry, so the other images are reused only if
the model still generates the same ones. Scores are not cached, because a reward can be any code.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from raftdiff.core.types import Sample
from raftdiff.loop.folder.fingerprints import hash_base_evaluation
from raftdiff.loop.run import LoggingDisplay, Run, Session
from raftdiff.loop.sampling import count_stored, run_jobs
from raftdiff.runtime.batches import group_indices
from raftdiff.runtime.precision import DTYPES
from raftdiff.storage.cache import Cache
from raftdiff.storage.cache_probes import open_verified
from raftdiff.storage.sample_shards import read_tensors
from raftdiff.storage.samples import SampleStore

BASE_ROUND = 0


@contextmanager
def cache_base_images(session: Session, jobs: Sequence[Sample], guidance_scale: float) -> Iterator[None]:
    """Context manager that copies cached images into the run folder, and on exit caches those that the block added.

    All processes must enter it, with the adapter off. It does nothing for language models, and if the run folder
    already has some of the images.
    """
    run = session.run
    store = session.open_evaluation_store(guidance_scale)
    first_batch, *other_batches = group_indices([job.size for job in jobs], run.config.sampling.batch_size)
    is_worth_caching = run.config.model.modality == "image" and bool(other_batches)
    if run.cache is None or not is_worth_caching or count_stored(jobs, store, BASE_ROUND, run.accelerator):
        yield
        return

    quiet_run = replace(run, display=LoggingDisplay())  # the block counts these images when it finds them
    probe_jobs = [jobs[index] for index in first_batch]
    probe = run_jobs(quiet_run, probe_jobs, store, BASE_ROUND, stop=session.stop, guidance_scale=guidance_scale)
    if not session.is_main:
        session.wait_for_everyone()
        yield
        return

    entry = _open_entry(run, run.cache, probe, guidance_scale)
    probe_shards = store.shards(BASE_ROUND)
    cached_shards = _copy_shards(entry, store, skip=probe_shards)
    if cached_shards:
        run.display.log("reusing the base model's evaluation images from an earlier run")
    session.wait_for_everyone()
    yield
    _copy_shards(store, entry, skip={*probe_shards, *cached_shards})


def _open_entry(run: Run, cache: Cache, probe: Sequence[Sample], guidance_scale: float) -> SampleStore:
    model = run.config.model
    images = [sample.image.to(DTYPES[model.dtype]) for sample in read_tensors(probe) if sample.image is not None]
    key = f"evaluation-{hash_base_evaluation(run, guidance_scale)}"
    return SampleStore(open_verified(cache, key, f"evaluation images of {model.path}", images))


def _copy_shards(source: SampleStore, target: SampleStore, *, skip: Container[int]) -> list[int]:
    """Copy the intact shards one at a time, and return their numbers."""
    copied = []
    for shard in source.shards(BASE_ROUND):
        if shard in skip:
            continue
        samples = source.list_shard(BASE_ROUND, shard)
        if samples:
            target.copy_samples(BASE_ROUND, shard, samples)
            copied.append(shard)
    return copied
