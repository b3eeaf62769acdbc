"""Let rewards on other machines or devices score the first samples of a round while the model generates the next."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from queue import Full, Queue
from threading import Lock, Thread

from raftdiff.core.reward import Reward, WeightedReward
from raftdiff.core.types import Sample
from raftdiff.runtime.processes.interrupts import StopRequest
from raftdiff.storage.samples import SampleStore

from .reward_values import score_shard

MAX_QUEUED_BATCHES = 4  # for each reward; generation blocks while its queue is full
POLL_INTERVAL_S = 0.1  # between checks of the stop request

_ScoreFn = Callable[[Sequence[Sample], Reward], Callable[[], None]]
"""A function that scores a batch in the reward's thread, and returns a function that saves the scores."""


@contextmanager
def score_in_background(
    rewards: Sequence[WeightedReward], store: SampleStore, round: int, batch_size: int, stop: StopRequest
) -> Iterator[Callable[[Sequence[Sample]], None]]:
    """Context manager that scores batches with each reward on another machine or device, in a thread for each.

    On exit, it waits for the threads. If the block raises, it does not wait and saves no more scores; the remaining
    samples are scored later.

    Yields:
        A function that submits a batch to all threads.

    Raises:
        Exception: the first exception in a thread, at the next submission or on exit.
    """
    score = partial(score_shard, store=store, round=round, batch_size=batch_size)
    elsewhere = [
        weighted.reward for weighted in rewards if weighted.reward.is_remote or weighted.reward.is_on_other_device
    ]
    threads = [_RewardThread(reward, score, stop) for reward in elsewhere]

    def submit(samples: Sequence[Sample]) -> None:
        for thread in threads:
            thread.submit(samples)

    try:
        yield submit
        submit(())  # an empty batch ends the threads
        for thread in threads:
            thread.wait()
    finally:
        for thread in threads:
            thread.cancel()


class _RewardThread(Thread):
    """A thread that scores batches in order. It is a daemon, so an interrupted run does not wait for it."""

    def __init__(self, reward: Reward, score: _ScoreFn, stop: StopRequest):
        super().__init__(name=f"reward {reward.name}", daemon=True)
        self._reward = reward
        self._score = score
        self._stop_request = stop
        self._error: Exception | None = None
        self._cancelled = False
        self._save_lock = Lock()
        self._batches: Queue[Sequence[Sample]] = Queue(MAX_QUEUED_BATCHES)
        self.start()

    def run(self) -> None:
        try:
            while samples := self._batches.get():
                save_scores = self._score(samples, self._reward)
                with self._save_lock:
                    if self._cancelled:
                        return
                    save_scores()
        except Exception as error:
            self._error = error

    def _raise_if_stopped_or_failed(self) -> None:
        self._stop_request.check()
        if self._error is not None:
            raise self._error

    def submit(self, samples: Sequence[Sample]) -> None:
        """Queue a batch, blocking while the queue is full. An empty batch ends the thread."""
        while True:
            self._raise_if_stopped_or_failed()
            with suppress(Full):
                self._batches.put(samples, timeout=POLL_INTERVAL_S)
                return

    def wait(self) -> None:
        """Wait until the last batch is scored."""
        while self.is_alive():
            self._raise_if_stopped_or_failed()
            self.join(POLL_INTERVAL_S)
        self._raise_if_stopped_or_failed()

    def cancel(self) -> None:
        """End the thread after the current batch, without saving its scores."""
        with self._save_lock:
            self._cancelled = True
        with suppress(Full):  # then the thread is not blocked on the queue, and ends after its next batch
            self._batches.put_nowait(())
