"""Read stored samples in background threads, once for all who need them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

from raftdiff.core.types import Sample

from .sample_shards import count_bytes, list_tensors, read_tensors

# About 80 images of 1024x1024 pixels. Offloaded models take turns on the GPU for each chunk, so it must not be small.
MAX_CHUNK_BYTES = 256 * 2**20
NUM_THREADS = 4  # decoding an image takes longer than a reward model takes to score it

ReadFn = Callable[[Sequence[Sample]], list[Sample]]
"""A function that loads the tensors of samples, as `read_tensors` does."""


def split_into_chunks(samples: Sequence[Sample], batch_size: int) -> list[Sequence[Sample]]:
    """Split samples into chunks of one or more whole batches, whose tensors take at most `MAX_CHUNK_BYTES`."""
    sample_bytes = max(map(count_bytes, samples), default=0)
    num_batches = MAX_CHUNK_BYTES // max(1, sample_bytes * batch_size)
    chunk_size = max(1, num_batches) * batch_size
    return [samples[start : start + chunk_size] for start in range(0, len(samples), chunk_size)]


@contextmanager
def prefetch(samples: Sequence[Sample]) -> Iterator[ReadFn]:
    """Context manager that loads the tensors of samples in the background, in order, and keeps them until it exits.

    Args:
        samples: samples with distinct ids that fit into memory together. See `split_into_chunks`.

    Yields:
        A function that waits for some of these samples, and returns them. It raises what `read_tensors` raises.
    """
    executor = ThreadPoolExecutor(NUM_THREADS, thread_name_prefix="prefetch")
    futures: dict[str, Future[list[Sample]]] = {}

    def get_loaded(sample: Sample) -> Sample:
        return futures[sample.id].result()[0] if sample.id in futures else sample

    try:
        for sample in samples:
            if any(tensor.is_meta for tensor in list_tensors(sample)):
                futures[sample.id] = executor.submit(read_tensors, [sample])
        yield lambda batch: [get_loaded(sample) for sample in batch]
    finally:
        executor.shutdown(cancel_futures=True)
        futures.clear()
