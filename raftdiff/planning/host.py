"""The time of the host's work in a run on images."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class HostCosts:
    """Seconds on a 2 GHz core, measured at 1024 pixels (`python -m benchmarks.host_time`).

    All but `report` and `prompt_check` are for images of one megapixel, and are assumed to grow with the pixels.
    """

    write: float = 0.110
    """To compress and write an image. The GPU samples the next batch meanwhile."""
    store: float = 0.033
    """For what else a held-out image needs, such as verifying its shard."""
    read: float = 0.011
    """To wait for the threads that decode a held-out image. Those of a round stay in memory."""
    resize: float = 0.012
    """To resize and hash an image for a prompt check on the CPU. Other rewards resize on the GPU."""
    signature: float = 0.019
    """To reduce a held-out image for the distances of an evaluation."""
    tracker: float = 3.3
    """To log the images of one evaluation."""
    report: float = 1.8
    """To write report.html once."""
    prompt_check: float = 1.1 / 4
    """To score an image with SigLIP B/16: its measured time on one core, divided among an assumed four."""
