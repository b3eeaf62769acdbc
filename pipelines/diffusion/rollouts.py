"""Stand-ins that let gradients through the steps of sampling."""

from __future__ import annotations

import copy
import functools
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, NamedTuple

import torch
from diffusers import DiffusionPipeline, SchedulerMixin
from torch.utils.checkpoint import checkpoint

from .patches import StopPipeline, patch_attribute, use_scheduler


@contextmanager
def checkpoint_denoiser(denoiser: torch.nn.Module) -> Iterator[None]:
    """While open, a pass of the denoiser with gradients keeps only its inputs. The backward pass repeats it."""
    forward = denoiser.forward

    @functools.wraps(forward)
    def keeping_inputs(*args: Any, **kwargs: Any) -> object:
        if not torch.is_grad_enabled():
            return forward(*args, **kwargs)
        return checkpoint(forward, *args, use_reentrant=False, **kwargs)

    with patch_attribute(denoiser, "forward", keeping_inputs):
        yield


class DenoiserCall(NamedTuple):
    """One call of the denoiser, for one row or for a batch."""

    x_t: torch.Tensor
    """The latents as the denoiser gets them."""
    t: torch.Tensor
    prediction: torch.Tensor
    """What the pipeline passes to its scheduler."""


class TruncatedBackprop:
    """Lets gradients through the last steps of sampling, as many as each row has, and records where they start.

    Args:
        scheduler: the pipeline's; the attribute `scheduler` is a copy to sample with.
        steps: number of sampling steps. If the scheduler calls the model twice in a step, calls are counted.
        last_B: number of steps with gradients for each row, 1 to `steps`.
        recording: only record the starts, and let no gradients through.
        stop: end the call of the pipeline with `StopPipeline` once all starts are recorded.
    """

    def __init__(
        self,
        scheduler: SchedulerMixin,
        steps: int,
        last_B: torch.Tensor,
        *,
        recording: bool = False,
        stop: bool = False,
    ):
        self.scheduler = copy.deepcopy(scheduler)
        self.latents = torch.empty(0)
        """What the latest step returned, [B, ...]."""
        self.several = not stop and int(last_B.max()) > 1
        """Whether the gradient of a row may pass more than one step."""
        self._own_set_timesteps, self._own_step = self.scheduler.set_timesteps, self.scheduler.step
        self._share_B, self._recording, self._stop = last_B / steps, recording, stop
        # Pipelines read the signatures.
        self.scheduler.set_timesteps = functools.wraps(self._own_set_timesteps)(functools.partial(self._set_timesteps))
        self.scheduler.step = functools.wraps(self._own_step)(functools.partial(self._step))
        self._starts: dict[int, DenoiserCall] = {}

    @property
    def start(self) -> DenoiserCall:
        """Where the gradients of all rows start."""
        return DenoiserCall(*map(torch.stack, zip(*(self._starts[i] for i in range(len(self._share_B))), strict=True)))

    @contextmanager
    def patch_pipeline(self, pipeline: DiffusionPipeline) -> Iterator[None]:
        """While open, the pipeline takes these steps. One that starts from a picture skips the first ones, and a row
        has gradients in at most all others."""

        def get_timesteps(*args: object, **kwargs: object) -> object:
            output = own(*args, **kwargs)
            self._taken = len(self.scheduler.timesteps) - len(output[0])
            self._first_B.clamp_(min=self._taken)
            self._switch()
            return output

        own: Any = getattr(pipeline, "get_timesteps", None)
        skipping = patch_attribute(pipeline, "get_timesteps", get_timesteps) if own else nullcontext()
        with use_scheduler(pipeline, self.scheduler), skipping:
            yield

    def _set_timesteps(self, *args: object, **kwargs: object) -> None:
        self._own_set_timesteps(*args, **kwargs)
        calls = len(self.scheduler.timesteps)
        self._first_B = calls - (self._share_B * calls).round().clamp(min=1).long()
        self._taken = 0
        self._switch()

    def _switch(self) -> None:
        """Enable gradients if some row has any in the next step."""
        torch.set_grad_enabled(not self._recording and self._taken >= int(self._first_B.min()))

    def _step(
        self, prediction: torch.Tensor, timestep: object, sample: torch.Tensor, *args: object, **kwargs: object
    ) -> object:
        scaled = getattr(self.scheduler, "scale_model_input", lambda x, t: x)(sample, timestep)
        for i in (self._first_B == self._taken).nonzero().flatten().tolist():
            t = torch.as_tensor(timestep, device=sample.device)
            self._starts[i] = DenoiserCall(scaled[i].detach(), t, prediction[i])
        if self._stop and len(self._starts) == len(self._first_B):
            raise StopPipeline
        started_B = self._first_B <= self._taken
        if torch.is_grad_enabled() and not started_B.all():  # some schedulers remember predictions for later steps
            started = started_B.to(sample.device).view(-1, *[1] * (prediction.dim() - 1))
            prediction = torch.where(started, prediction, prediction.detach())
        output = self._own_step(prediction, timestep, sample, *args, **kwargs)
        self.latents = output[0] if isinstance(output, tuple) else output.prev_sample
        self._taken += 1
        self._switch()
        return output
