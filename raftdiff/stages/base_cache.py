"""Reuse the base model's evaluation images across runs.

Every run generates the first batch itself. It is the probe of the cache entry, so the other images are reused only if
the model still generates the same ones. Scores are not cached, because a reward can be any code.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Container, Iterator, Sequence
from contextlib import contextmanager

from raftdiff.config.formats import RUN_FORMAT
from raftdiff.config.schema import RunConfig
from raftdiff.core.policy import Policy
from raftdiff.core.types import Sample
from raftdiff.runtime.devices.batches import group_indices
from raftdiff.runtime.devices.precision import DTYPES
from raftdiff.storage.cache import Cache
from raftdiff.storage.cache_probes import open_verified
from raftdiff.storage.sample_shards import read_tensors
from raftdiff.storage.samples import SampleStore

from .context import Context
from .generation import list_stored_jobs, run_jobs

BASE_ROUND = 0


@contextmanager
def cache_base_images(
    cache: Cache, policy: Policy, context: Context, jobs: Sequence[Sample], store: SampleStore, guidance_scale: float
) -> Iterator[None]:
    """Context manager that copies cached images into the store, and on exit caches those that the block added.

    All processes must enter it, with the adapter off. It does nothing for language models, and if the store
    already has some of the images.
    """
    accelerator = context.accelerator
    first_batch, *other_batches = group_indices([job.size for job in jobs], context.config.sampling.batch_size)
    is_worth_caching = context.config.model.modality == "image" and bool(other_batches)
    if not is_worth_caching or list_stored_jobs(context, jobs, store, BASE_ROUND, keeps_other_samples=True):
        yield
        return

    probe_jobs = [jobs[index] for index in first_batch]
    # The block counts these images when it finds them.
    probe = run_jobs(context.quiet, policy, probe_jobs, store, BASE_ROUND, guidance_scale=guidance_scale)
    if not accelerator.is_main_process:
        accelerator.wait_for_everyone()
        yield
        return

    entry = _open_entry(cache, context.config, _hash_inputs(context.config, policy, jobs, guidance_scale), probe)
    probe_shards = store.shards(BASE_ROUND)
    cached_shards = _copy_shards(entry, store, skip=probe_shards)
    if cached_shards:
        context.display.log("reusing the base model's evaluation images from an earlier run")
    accelerator.wait_for_everyone()
    yield
    _copy_shards(store, entry, skip={*probe_shards, *cached_shards})


def _hash_inputs(config: RunConfig, policy: Policy, jobs: Sequence[Sample], guidance_scale: float) -> str:
    """Hash what the images are known to depend on. Runs that differ only in rewards and training get the same."""
    settings = config.model_dump(
        include={
            "model": True,
            "adapter": {"reference"},
            "sampling": {"batch_size", "num_inference_steps"},
            "training": {"precision"},
        }
    )
    samples = [(job.id, job.seed, job.size, job.prompt.metadata) for job in jobs]
    inputs = [RUN_FORMAT, settings, guidance_scale, samples, policy.fingerprint(), policy.component_fingerprints()]
    return hashlib.sha256(json.dumps(inputs, default=str).encode()).hexdigest()[:16]


def _open_entry(cache: Cache, config: RunConfig, key: str, probe: Sequence[Sample]) -> SampleStore:
    model = config.model
    images = [sample.image.to(DTYPES[model.dtype]) for sample in read_tensors(probe) if sample.image is not None]
    return SampleStore(open_verified(cache, f"evaluation-{key}", f"evaluation images of {model.path}", images))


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
