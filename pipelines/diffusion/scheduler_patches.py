"""Everything that intercepts or replaces the scheduler of a pipeline.

A pipeline's denoising loop calls `scheduler.set_timesteps` once and `scheduler.step` after each prediction. These two
methods are therefore enough to control the loop of any family.

Two interceptors wrap the real scheduler:

* `record_steps` records predictions and final latents in sampling. With a `TrajectoryRecorder`, it takes Gaussian steps
  for policy gradients.
* `TruncatedBackprop` enables gradients in the last steps, for reward backpropagation.

`SingleStepScheduler` replaces the scheduler, for one training prediction. `ConstantScheduler` is a variant for probing
the latent layout. `capture_timesteps` ends a call before its first step.

Image-to-image and inpainting pipelines (SD, SDXL, SD 3, Flux, Qwen-Image and others) skip the first timesteps in their
`get_timesteps` method, so that is patched too wherever a pipeline has it.
"""

from __future__ import annotations

import copy
import functools
import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any, NamedTuple

import torch
from diffusers import DiffusionPipeline, SchedulerMixin
from diffusers.modular_pipelines import BlockState

from raftdiff.config.schema import TrajectorySampler
from raftdiff.core.errors import DataError
from raftdiff.core.types import Sample, Trajectory
from raftdiff.functional.losses import mean_square
from raftdiff.runtime.patching import patch_attribute

from .modular import ModularWrapper
from .patches import StopPipeline
from .schedule import NoiseSchedule, append_dims, convert_to_v, gaussian_log_prob, scale_model_input


class StepOutput(NamedTuple):
    """The result of a scheduler's `step`. Pipelines read it as a tuple or by attribute."""

    prev_sample: torch.Tensor
    denoised: torch.Tensor


def _get_prev_sample(output: Any) -> torch.Tensor:
    """Return the latents in the result of a scheduler's `step`, with or without `return_dict`."""
    return output[0] if isinstance(output, tuple) else output.prev_sample


def _with_signature(original: Callable[..., Any], replacement: Callable[..., Any]) -> Callable[..., Any]:
    """Give `replacement` the signature of `original`, because pipelines inspect it to choose their arguments."""
    # `wraps` sets attributes, which a `partial` accepts and a bound method does not.
    return functools.wraps(original)(functools.partial(replacement))


def pass_generators(scheduler: SchedulerMixin, generators: Sequence[torch.Generator]) -> AbstractContextManager[None]:
    """Return a context manager in which `scheduler.step` draws its noise from the generator of each row.

    The pipelines of flow-matching models pass no generator, so stochastic steps would use the global one.
    """
    if "generator" not in inspect.signature(scheduler.step).parameters:
        return nullcontext()
    seeded_step = functools.partial(scheduler.step, generator=list(generators))
    return patch_attribute(scheduler, "step", _with_signature(scheduler.step, seeded_step))


# -- replacing the scheduler -------------------------------------------------------------------------------------------


class SingleStepScheduler:
    """A scheduler proxy that runs the pipeline's loop once, with a timestep for each row, and keeps the model output.

    Attributes that are not defined here are those of the real scheduler.

    Args:
        scheduler: the pipeline's scheduler.
        t_B: the timestep of each row, [B]; or one for all rows, [1]. If empty, the loop does not run.
    """

    order = 1
    init_noise_sigma = 1.0
    num_inference_steps = 1

    def __init__(self, scheduler, t_B: torch.Tensor):
        self._scheduler = scheduler
        self._t_B = t_B
        self.config = scheduler.config
        self.model_output: torch.Tensor | None = None
        """What the pipeline passed to `step`, [B, ...], with its autograd graph."""

    def set_timesteps(self, num_inference_steps=None, device=None, timesteps=None, sigmas=None, mu=None, **_):
        """Set the only timestep on `device`, and ignore all other arguments. See `DDIMScheduler.set_timesteps`."""
        t_B = self._t_B.to(device)
        # The loop gets either a whole batch of timesteps, or a scalar as from any other scheduler.
        self.timesteps = t_B[None] if len(t_B) > 1 else t_B
        self.sigmas = torch.ones(2)

    def get_timesteps(self, *_, **__):
        """Replace the pipeline's `get_timesteps`, which would skip the only step if `strength` is below 1.

        Returns:
            The timesteps, and the number of steps, which is 1.
        """
        if self.timesteps.dim() > 1:
            return _BatchedTimesteps(self.timesteps), 1
        return self.timesteps, 1

    def set_begin_index(self, *_):
        """Do nothing, because there is only one step. See `EulerDiscreteScheduler.set_begin_index`."""

    def add_noise(self, sample, noise=None, timestep=None):
        """Return `sample` unchanged: `override_latents` replaces the result. See `DDIMScheduler.add_noise`."""
        return sample

    scale_noise = add_noise  # its name in flow-matching schedulers

    def scale_model_input(self, sample, timestep=None):
        """Return `sample` unchanged: it is already scaled as in training. See `DDIMScheduler.scale_model_input`."""
        return sample

    def step(self, model_output, timestep, sample, **_):
        """Keep the model output, and return the latents unchanged. See `DDIMScheduler.step`."""
        self.model_output = model_output
        return StepOutput(sample, sample)

    def __getattr__(self, name):
        """Forward all other attributes to the real scheduler."""
        return getattr(self._scheduler, name)


class _BatchedTimesteps(list):
    """The timesteps of a loop with one iteration, whose timestep has a value for each row.

    Any slice returns only the value of the first row, because pipelines repeat `timesteps[:1]` for all rows when they
    add noise to an input image.
    """

    def __getitem__(self, index):
        if isinstance(index, slice):
            return super().__getitem__(0)[:1]
        return super().__getitem__(index)


class ConstantScheduler(SingleStepScheduler):
    """A single-step scheduler whose step returns given latents, whatever the model predicts.

    Args:
        scheduler: the pipeline's scheduler.
        make_latents: returns the latents, [B, *shape], for the shape of one row.
    """

    def __init__(self, scheduler, make_latents: Callable[[torch.Size], torch.Tensor]):
        super().__init__(scheduler, torch.ones(1))
        self._make_latents = make_latents

    def step(self, model_output, timestep, sample, **_):
        """Return the given latents, and keep the shape of one row in `latent_shape`. See `DDIMScheduler.step`."""
        self.latent_shape = sample.shape[1:]
        latents = self._make_latents(self.latent_shape).to(sample)
        return StepOutput(latents, latents)


@contextmanager
def use_scheduler(
    pipeline: DiffusionPipeline, scheduler: SchedulerMixin, get_timesteps: Callable[..., Any]
) -> Iterator[None]:
    """Replace the scheduler of a pipeline inside the context, and its `get_timesteps` if it has that method."""
    original = pipeline.scheduler
    pipeline.scheduler = scheduler
    skips_steps = getattr(pipeline, "get_timesteps", None) is not None  # image-to-image, inpainting
    try:
        with patch_attribute(pipeline, "get_timesteps", get_timesteps) if skips_steps else nullcontext():
            yield
    finally:
        pipeline.scheduler = original


def use_next_timesteps(pipeline: ModularWrapper, next_B: torch.Tensor) -> AbstractContextManager[None]:
    """Return a context manager in which the step of a `SingleStepScheduler` ends at given timesteps instead of 0.

    Args:
        pipeline: the pipeline of a flow map, whose blocks look up the timestep after the current one.
        next_B: that timestep for each row, [B].
    """
    original = pipeline.run_loop_step

    def run_loop_step(state: BlockState, index: int, timestep: torch.Tensor) -> BlockState:
        with patch_attribute(state, "timesteps", [timestep, next_B]):
            return original(state, index, timestep)

    return patch_attribute(pipeline, "run_loop_step", run_loop_step)


@contextmanager
def capture_timesteps(pipeline: DiffusionPipeline) -> Iterator[SchedulerMixin]:
    """End a pipeline call inside the context as soon as it has set its timesteps.

    Yields:
        A copy of the scheduler, on which the call sets the timesteps. Its attribute `mu` is the argument of dynamic
        shifting that the pipeline has passed, or None.
    """
    scheduler = copy.deepcopy(pipeline.scheduler)
    original_get_timesteps: Any = getattr(pipeline, "get_timesteps", None)  # image-to-image, inpainting

    @functools.wraps(scheduler.set_timesteps)  # pipelines inspect its signature
    def set_timesteps(*args, **kwargs):
        type(scheduler).set_timesteps(scheduler, *args, **kwargs)
        scheduler.mu = kwargs.get("mu")
        if original_get_timesteps is None:
            raise StopPipeline

    def get_timesteps(*args, **kwargs):
        scheduler.timesteps, _ = original_get_timesteps(*args, **kwargs)
        raise StopPipeline

    scheduler.set_timesteps = set_timesteps
    with suppress(StopPipeline), use_scheduler(pipeline, scheduler, get_timesteps):
        yield scheduler


# -- recording the steps of sampling -----------------------------------------------------------------------------------


class StepLog:
    """The steps that a scheduler has taken inside `record_steps`."""

    latents: torch.Tensor
    """The result of the latest step, [B, ...]."""

    def __init__(self) -> None:
        self.mean_squares: list[torch.Tensor] = []
        """The mean square of the predicted velocity in each step, float32 [B]."""

    def prediction_norms(self) -> list[float]:
        """Return the root mean square of each row's predicted velocities over all steps."""
        return torch.stack(self.mean_squares).mean(0).sqrt().tolist()


@contextmanager
def record_steps(scheduler: SchedulerMixin, recorder: TrajectoryRecorder | None) -> Iterator[StepLog]:
    """Record the calls of `scheduler.step` inside the context. A `recorder` takes the steps in its place.

    Yields:
        The log, which is updated in each step.
    """
    log = StepLog()
    original_step = scheduler.step
    take_step = original_step if recorder is None else recorder.step

    @functools.wraps(original_step)  # pipelines inspect its signature to see whether it takes a generator
    def step(model_output, *args, **kwargs):
        log.mean_squares.append(mean_square(convert_to_v(scheduler, model_output, *args, **kwargs)))
        output = take_step(model_output, *args, **kwargs)
        log.latents = _get_prev_sample(output)
        return output

    with patch_attribute(scheduler, "step", step):
        yield log


class TrajectoryRecorder:
    """A replacement for `scheduler.step` that takes the Gaussian steps of `NoiseSchedule.step` and records them.

    Args:
        schedule: the model's noise schedule.
        scheduler: the pipeline's scheduler, which provides the timesteps.
        noise_level: the level of the noise in each step.
        sampler: how flow-matching models add noise.
        generators: a CPU generator for each row, from which the noise of its steps is drawn.
    """

    def __init__(
        self,
        schedule: NoiseSchedule,
        scheduler: SchedulerMixin,
        noise_level: float,
        sampler: TrajectorySampler,
        generators: Sequence[torch.Generator],
    ):
        self._schedule = schedule
        self._scheduler = scheduler
        self._noise_level = noise_level
        self._sampler = sampler
        self._generators = generators
        self._states: list[torch.Tensor] = []
        self._log_probs: list[torch.Tensor] = []
        self._times: list[float] = []

    def step(self, model_output: torch.Tensor, timestep: torch.Tensor, sample: torch.Tensor, *_, **__) -> StepOutput:
        """Sample the next latents in fp32, and record them with their log-density. See `DDIMScheduler.step`."""
        if not self._times:
            times = self._scheduler.timesteps.tolist()
            first = times.index(float(timestep))  # image-to-image pipelines skip the first timesteps
            final_time = 0.0 if self._schedule.is_flow_matching else -1.0
            self._times = [*times[first:], final_time]
            self._states.append(sample.float())
        index = len(self._log_probs)
        time, next_time = self._times[index : index + 2]
        dtype = self._scheduler.timesteps.dtype
        t_B = torch.full((len(sample),), time, device=sample.device).to(dtype)
        next_B = torch.full((len(sample),), next_time, device=sample.device).to(dtype)

        mean, std = self._schedule.step(
            model_output, self._states[index], t_B, next_B, self._noise_level, self._sampler
        )
        noise = torch.stack([torch.randn(mean.shape[1:], generator=generator) for generator in self._generators])
        x_next = mean + std * noise.to(mean.device)
        self._states.append(x_next)
        self._log_probs.append(gaussian_log_prob(x_next, mean, std))
        return StepOutput(x_next.to(sample.dtype), x_next.to(sample.dtype))

    def get_trajectories(self, guidance_scale: float) -> list[Trajectory]:
        """Return the trajectory of each row, on the CPU."""
        states_BT = torch.stack(self._states, 1).cpu()
        log_prob_BT = torch.stack(self._log_probs, 1).cpu()
        return [
            Trajectory(
                states=states_T,
                times=torch.tensor(self._times),
                log_prob_T=log_prob_T,
                noise_level=self._noise_level,
                guidance_scale=guidance_scale,
            )
            for states_T, log_prob_T in zip(states_BT, log_prob_BT, strict=True)
        ]


def get_trajectory(sample: Sample) -> Trajectory:
    """Return the trajectory of a sample.

    Raises:
        DataError: it has no trajectory.
    """
    if sample.trajectory is None:
        raise DataError(f"sample {sample.id} has no trajectory; it was generated without a noise level")
    return sample.trajectory


def redraw_step_noise(sample: Sample, step: int) -> torch.Tensor:
    """Draw the noise that `TrajectoryRecorder` added in a step again, from the sample's seed.

    Args:
        sample: a sample with a trajectory.
        step: the index of the step, from 0.

    Returns:
        Standard normal noise in the shape of the sample's latents, float32, on the CPU.
    """
    generator = torch.Generator().manual_seed(sample.seed)
    shape = get_trajectory(sample).states.shape[1:]
    for _ in range(1 + step):  # skip the initial latents and the earlier steps
        torch.randn(shape, generator=generator)
    return torch.randn(shape, generator=generator)


# -- backpropagation through the last steps ----------------------------------------------------------------------------


class DenoiserCall(NamedTuple):
    """The inputs and the output of one denoiser call, for one row or for a batch."""

    x_t: torch.Tensor
    """The latents, scaled as the denoiser receives them."""
    t: torch.Tensor
    """The timestep."""
    prediction: torch.Tensor
    """The model output that the pipeline passes to its scheduler."""


class TruncatedBackprop:
    """An interceptor that enables gradients in the last steps of sampling, and records the first of these in each row.

    It switches PyTorch's grad mode between steps, so call the pipeline inside `torch.no_grad()`, which restores it.

    Args:
        scheduler: the pipeline's scheduler. The attribute `scheduler` is a patched copy.
        steps: the number of sampling steps. For schedulers that call the model twice in a step, the same fraction of
            the calls has gradients.
        num_grad_steps_B: the number of steps with gradients for each row, from 1 to `steps`, [B].
        record_only: record the calls at which gradients would start, but never enable them.
        stop_early: raise `StopPipeline` once that call is recorded for every row.
    """

    def __init__(
        self,
        scheduler: SchedulerMixin,
        steps: int,
        num_grad_steps_B: torch.Tensor,
        *,
        record_only: bool = False,
        stop_early: bool = False,
    ):
        self.scheduler = copy.deepcopy(scheduler)
        self.latents = torch.empty(0)
        """The result of the latest step, [B, ...]."""
        self.is_multistep = not stop_early and int(num_grad_steps_B.max()) > 1
        """Whether the gradient of a row may pass through more than one step."""
        self._grad_fraction_B = num_grad_steps_B / steps
        self._record_only = record_only
        self._stop_early = stop_early
        self._first_calls: dict[int, DenoiserCall] = {}  # by row
        self._original_set_timesteps = self.scheduler.set_timesteps
        self._original_step = self.scheduler.step
        self.scheduler.set_timesteps = _with_signature(self._original_set_timesteps, self._set_timesteps)
        self.scheduler.step = _with_signature(self._original_step, self._step)

    @property
    def first_call(self) -> DenoiserCall:
        """The denoiser call at which the gradients of each row start, stacked to [B, ...]."""
        calls = [self._first_calls[row] for row in range(len(self._grad_fraction_B))]
        return DenoiserCall(
            x_t=torch.stack([call.x_t for call in calls]),
            t=torch.stack([call.t for call in calls]),
            prediction=torch.stack([call.prediction for call in calls]),
        )

    def patch_pipeline(self, pipeline: DiffusionPipeline) -> AbstractContextManager[None]:
        """Make a pipeline sample with the patched scheduler inside the context.

        Args:
            pipeline: the pipeline to patch. If it skips the first steps, gradients start no earlier than it does.
        """
        original_get_timesteps: Any = getattr(pipeline, "get_timesteps", None)  # image-to-image, inpainting

        def get_timesteps(*args: object, **kwargs: object) -> object:
            output = original_get_timesteps(*args, **kwargs)
            self._step_index = len(self.scheduler.timesteps) - len(output[0])
            self._first_index_B.clamp_(min=self._step_index)
            self._update_grad_mode()
            return output

        return use_scheduler(pipeline, self.scheduler, get_timesteps)

    def _set_timesteps(self, *args: object, **kwargs: object) -> None:
        self._original_set_timesteps(*args, **kwargs)
        num_calls = len(self.scheduler.timesteps)
        num_grad_calls_B = (self._grad_fraction_B * num_calls).round().clamp(min=1).long()
        self._first_index_B = num_calls - num_grad_calls_B
        self._step_index = 0
        self._update_grad_mode()

    def _update_grad_mode(self) -> None:
        """Enable gradients if any row needs them in the next step."""
        torch.set_grad_enabled(not self._record_only and self._step_index >= int(self._first_index_B.min()))

    def _step(
        self, prediction: torch.Tensor, timestep: object, sample: torch.Tensor, *args: object, **kwargs: object
    ) -> object:
        # The scheduler would pass the dtype of autocast on to the latents, and from there to the VAE.
        prediction = prediction.to(sample.dtype)
        model_input = scale_model_input(self.scheduler, sample, timestep)
        starting_rows = (self._first_index_B == self._step_index).nonzero().flatten().tolist()
        for row in starting_rows:
            t = torch.as_tensor(timestep, device=sample.device)
            self._first_calls[row] = DenoiserCall(model_input[row].detach(), t, prediction[row])
        if self._stop_early and len(self._first_calls) == len(self._first_index_B):
            raise StopPipeline

        # Detach the prediction rather than the result, because multistep schedulers keep predictions for later steps.
        started_B = self._first_index_B <= self._step_index
        if torch.is_grad_enabled() and not started_B.all():
            started = append_dims(started_B.to(sample.device), prediction)
            prediction = torch.where(started, prediction, prediction.detach())
        output = self._original_step(prediction, timestep, sample, *args, **kwargs)
        self.latents = _get_prev_sample(output)
        self._step_index += 1
        self._update_grad_mode()
        return output
