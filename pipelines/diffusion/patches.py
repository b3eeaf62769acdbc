"""Stand-ins for parts of a pipeline, which are in place while it is called."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import NamedTuple

import torch
from accelerate.utils import recursively_apply
from accelerate.utils.memory import clear_device_cache
from diffusers import AutoencoderKL, DiffusionPipeline, SchedulerMixin
from diffusers.models.autoencoders.vae import DecoderOutput

from raftdiff.config.sections import TrajectorySampler
from raftdiff.core.errors import DataError
from raftdiff.core.policy import Kwargs
from raftdiff.core.types import NoiseLevel, Sample, Trajectory
from raftdiff.functional.losses import mean_square
from raftdiff.pipelines.pipeline_utils import get_denoiser
from raftdiff.runtime.batches import is_out_of_memory

from .schedule import NoiseSchedule, gaussian_log_prob


class StepOutput(NamedTuple):
    """The result of a scheduler's `step`, as a tuple and with the attributes that pipelines read."""

    prev_sample: torch.Tensor
    denoised: torch.Tensor


class SingleStepScheduler:
    """A scheduler with one step, at a timestep for each row, that keeps the model output."""

    order = 1
    init_noise_sigma = 1.0
    num_inference_steps = 1

    def __init__(self, scheduler, t_B: torch.Tensor):
        self._scheduler, self._t_B, self.config = scheduler, t_B, scheduler.config
        self.model_output: torch.Tensor | None = None

    def set_timesteps(self, num_inference_steps=None, device=None, timesteps=None, sigmas=None, mu=None, **_):
        # The pipeline's loop runs once: with a whole batch of timesteps, or with one as any scheduler gives it.
        t_B = self._t_B.to(device)
        self.timesteps = t_B[None] if len(t_B) > 1 else t_B
        self.sigmas = torch.ones(2)

    def get_timesteps(self, *_, **__):
        """Take the place of the pipeline's `get_timesteps`, which would skip the only step if `strength` is below 1."""
        return (_OneTimestep(self.timesteps) if self.timesteps.dim() > 1 else self.timesteps), 1

    def set_begin_index(self, *_):
        pass

    def add_noise(self, sample, noise=None, timestep=None):  # the result is replaced by noised latents
        return sample

    scale_noise = add_noise

    def scale_model_input(self, sample, timestep=None):
        return sample

    def step(self, model_output, timestep, sample, **_):
        self.model_output = model_output
        return StepOutput(sample, sample)

    def __getattr__(self, name):
        return getattr(self._scheduler, name)


class _OneTimestep(list):
    """The only timestep of a loop, which has a value for each row. A slice has the value of the first row, because
    pipelines repeat the first timestep for all rows when they noise a picture."""

    def __getitem__(self, index):
        return super().__getitem__(0)[:1] if isinstance(index, slice) else super().__getitem__(index)


class StopPipeline(Exception):
    """Ends a call of the pipeline that has done its part."""


@contextmanager
def patch_attribute(owner: object, name: str, value: object) -> Iterator[None]:
    """While open, `owner.name` is `value`. Afterwards the owner's own attribute is back, if it had one."""
    own = vars(owner)
    before = {name: own[name]} if name in own else {}
    setattr(owner, name, value)
    try:
        yield
    finally:
        own.pop(name, None)
        own |= before


@contextmanager
def use_scheduler(pipeline: DiffusionPipeline, scheduler: SchedulerMixin) -> Iterator[None]:
    """While open, the pipeline has this scheduler."""
    own, pipeline.scheduler = pipeline.scheduler, scheduler
    starts_from_picture = isinstance(scheduler, SingleStepScheduler) and hasattr(pipeline, "get_timesteps")
    try:
        with (
            patch_attribute(pipeline, "get_timesteps", scheduler.get_timesteps)
            if starts_from_picture
            else nullcontext()
        ):
            yield
    finally:
        pipeline.scheduler = own


class StepLog:
    """The steps of a scheduler so far."""

    latents: torch.Tensor
    """What the latest one returned, [B, ...]."""

    def __init__(self) -> None:
        self.squares: list[torch.Tensor] = []

    def prediction_norms(self) -> list[float]:
        """The root mean square of each row's predictions."""
        return torch.stack(self.squares).mean(0).sqrt().tolist()


@contextmanager
def record_steps(scheduler: SchedulerMixin, recorder: TrajectoryRecorder | None) -> Iterator[StepLog]:
    """While open, the result knows what `scheduler.step` took and returned. A recorder takes the steps."""
    watched, own = StepLog(), scheduler.step

    @functools.wraps(own)  # pipelines read its signature to see whether it takes a generator
    def step(model_output, *args, **kwargs):
        watched.squares.append(mean_square(model_output.float()))
        output = (recorder.step if recorder else own)(model_output, *args, **kwargs)
        watched.latents = output[0] if isinstance(output, tuple) else output.prev_sample
        return output

    with patch_attribute(scheduler, "step", step):
        yield watched


@contextmanager
def override_latents(x_t: torch.Tensor | None, pipeline: DiffusionPipeline) -> Iterator[dict[str, torch.Tensor]]:
    """While open, the pipeline denoises `x_t` in place of the noise that it prepares, in that noise's dtype. Its
    argument `latents` would not do: some families lay it out differently from what they denoise. Yields the call
    arguments for pipelines that prepare nothing. Without `x_t`, the noise stays."""
    prepare = getattr(pipeline, "prepare_latents", None)
    if x_t is None:
        yield {}
        return
    if prepare is None:
        yield {"latents": x_t.to(get_denoiser(pipeline).dtype)}
        return

    def prepared(*args, **kwargs):
        latents = prepare(*args, **kwargs)
        if isinstance(latents, tuple):
            return (x_t.to(latents[0].dtype), *latents[1:])
        return x_t.to(latents.dtype)

    with patch_attribute(pipeline, "prepare_latents", prepared):
        yield {}


def autocast_denoiser(
    denoiser: torch.nn.Module, device: torch.device, precision: torch.dtype
) -> AbstractContextManager[None]:
    """While open, the denoiser's arithmetic is autocast to `precision`, and that of the other parts is not."""
    if precision == torch.float32:
        return nullcontext()
    return patch_attribute(denoiser, "forward", torch.autocast(device.type, precision)(denoiser.forward))


def can_overflow(vae: AutoencoderKL | None) -> bool:
    """Whether a VAE is kept in fp16, whose range its activations can leave. The image is then black."""
    return vae is not None and vae.dtype == torch.float16 and vae.config.get("force_upcast", True)


def make_safe_decode(vae: AutoencoderKL) -> Callable[..., DecoderOutput]:
    """The `decode` of a VAE, in fp32 if it could overflow, and in halves if a batch does not fit into memory.

    Only some pipelines see to the first. Without the second, a batch whose decoding failed would be denoised again.
    """
    own = vae.decode

    @functools.wraps(own)
    def decode(latents: torch.Tensor, *args: object, **kwargs: object) -> DecoderOutput:
        in_fp32 = can_overflow(vae)
        try:
            if in_fp32:
                vae.to(torch.float32)
            return own(latents.float() if in_fp32 else latents, *args, **kwargs)
        except RuntimeError as error:
            if len(latents) == 1 or not is_out_of_memory(error):
                raise
        finally:
            if in_fp32:
                vae.to(torch.float16)
        clear_device_cache(garbage_collection=True)  # after the exception, which keeps the tensors of the attempt
        halves = [decode(half, *args, **kwargs) for half in latents.chunk(2)]
        images = torch.cat([half[0] for half in halves])
        return (images,) if isinstance(halves[0], tuple) else type(halves[0])(sample=images)

    return decode


@contextmanager
def cast_inputs(pipeline: DiffusionPipeline, denoiser: torch.nn.Module) -> Iterator[None]:
    """While open, the denoiser, a ControlNet and the VAE get their inputs in their own dtype.

    Pipelines rely on all parts having the same, but a fully trained denoiser has fp32 in a pipeline of 16 bits.
    """
    dtype = next(denoiser.parameters()).dtype
    vae = getattr(pipeline, "vae", None)  # some models denoise pixels

    def cast(module: torch.nn.Module, args: tuple, kwargs: Kwargs) -> tuple:
        own = next(module.parameters()).dtype
        return recursively_apply(_cast, args, own), recursively_apply(_cast, kwargs, own)

    def decoding(vae: AutoencoderKL) -> AbstractContextManager[None]:
        decode = vae.decode

        @functools.wraps(decode)
        def decoded(latents: torch.Tensor, *args: object, **kwargs: object) -> DecoderOutput:
            # Other dtypes are the pipeline's own choice: some let the VAE decode in fp32.
            return decode(latents.to(vae.dtype) if latents.dtype == dtype else latents, *args, **kwargs)

        return patch_attribute(vae, "decode", decoded)

    modules = [denoiser, *([pipeline.controlnet] if hasattr(pipeline, "controlnet") else [])]
    hooks = [module.register_forward_pre_hook(cast, with_kwargs=True) for module in modules]
    try:
        with nullcontext() if vae is None else decoding(vae):
            yield
    finally:
        for hook in hooks:
            hook.remove()


def _cast(tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    return tensor.to(dtype) if tensor.is_floating_point() else tensor


def pin_execution_device(pipeline: DiffusionPipeline) -> DiffusionPipeline:
    """The same pipeline with its execution device looked up once, which leaves its parts there after a call.

    Its own property searches every module of every part for offloading hooks, at each call, which takes a good part of
    a small model's step. And a backward pass needs the weights where the forward pass has left them.
    """
    kind = type(pipeline)
    changed: Kwargs = {"_execution_device": pipeline._execution_device}
    if getattr(pipeline, "_all_hooks", None):  # of enable_model_cpu_offload
        changed["maybe_free_model_hooks"] = lambda self: None
    same: DiffusionPipeline = object.__new__(type(kind.__name__, (kind,), changed))
    same.__dict__ = pipeline.__dict__
    return same


@contextmanager
def capture_timesteps(pipeline: DiffusionPipeline) -> Iterator[SchedulerMixin]:
    """While open, a call of the pipeline ends once it has set the timesteps of sampling. It sets them on a copy of the
    scheduler, which this yields."""
    scheduler = pipeline.scheduler
    pipeline.scheduler = stand_in = copy.deepcopy(scheduler)
    choose = getattr(pipeline, "get_timesteps", None)  # of pipelines that begin from a picture, in the middle

    @functools.wraps(stand_in.set_timesteps)  # pipelines read its signature
    def set_timesteps(*args, **kwargs):
        type(stand_in).set_timesteps(stand_in, *args, **kwargs)
        if choose is None:
            raise StopPipeline

    def get_timesteps(*args, **kwargs):
        assert choose is not None
        stand_in.timesteps, _ = choose(*args, **kwargs)
        raise StopPipeline

    stand_in.set_timesteps = set_timesteps
    try:
        with patch_attribute(pipeline, "get_timesteps", get_timesteps) if choose else nullcontext():
            yield stand_in
    except StopPipeline:
        pass
    finally:
        pipeline.scheduler = scheduler


class TrajectoryRecorder:
    """Takes the steps of sampling in place of the scheduler, and records them.

    Each step is Gaussian, as `NoiseSchedule.step` says. Its noise comes from the generator of each row.
    """

    def __init__(
        self,
        schedule: NoiseSchedule,
        scheduler: SchedulerMixin,
        noise_level: NoiseLevel,
        sampler: TrajectorySampler,
        generators: Sequence[torch.Generator],
    ):
        self._schedule, self._scheduler, self._sampler = schedule, scheduler, sampler
        self._noise_level, self._generators = noise_level, generators
        self._states: list[torch.Tensor] = []
        self._log_probs: list[torch.Tensor] = []
        self._times: list[float] = []

    def step(self, model_output: torch.Tensor, timestep: torch.Tensor, sample: torch.Tensor, *_, **__) -> StepOutput:
        if not self._times:
            times = self._scheduler.timesteps.tolist()
            first = times.index(float(timestep))  # pipelines that begin from a picture skip some
            self._times = [*times[first:], 0.0 if self._schedule.flow else -1.0]
            self._states.append(sample.float())
        i = len(self._log_probs)
        t_B, next_B = (
            torch.full((len(sample),), time, device=sample.device).to(self._scheduler.timesteps.dtype)
            for time in self._times[i : i + 2]
        )
        level = self._noise_level if isinstance(self._noise_level, float | int) else self._noise_level[i]
        mean, std = self._schedule.step(model_output, self._states[i], t_B, next_B, level, self._sampler)
        noise = torch.stack([torch.randn(mean.shape[1:], generator=g) for g in self._generators]).to(mean.device)
        after = mean + std * noise
        self._states.append(after)
        self._log_probs.append(gaussian_log_prob(after, mean, std))
        return StepOutput(after.to(sample.dtype), after.to(sample.dtype))

    def trajectories(self, guidance_scale: float) -> list[Trajectory]:
        """The trajectory of each row."""
        level = self._noise_level
        states, log_probs = torch.stack(self._states, 1).cpu(), torch.stack(self._log_probs, 1).cpu()
        return [
            Trajectory(
                states=states_T,
                times=torch.tensor(self._times),
                log_prob_T=log_prob_T,
                noise_level=level if isinstance(level, float | int) else max(level),
                guidance_scale=guidance_scale,
            )
            for states_T, log_prob_T in zip(states, log_probs, strict=True)
        ]


def get_trajectory(sample: Sample) -> Trajectory:
    if sample.trajectory is None:
        raise DataError(f"sample {sample.id} has no trajectory; it was drawn without a noise level")
    return sample.trajectory


def redraw_step_noise(sample: Sample, step: int) -> torch.Tensor:
    """The noise that `TrajectoryRecorder` added in a step, float32 [...], drawn again from the sample's seed.

    Before the steps, the generator gave the latents that sampling began with.
    """
    generator, shape = torch.Generator().manual_seed(sample.seed), get_trajectory(sample).states.shape[1:]
    return [torch.randn(shape, generator=generator) for _ in range(step + 2)][-1]
