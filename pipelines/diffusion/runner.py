"""Running a diffusers pipeline for single predictions as well as for whole images, with no code per model family.

Every text-to-image pipeline encodes the prompt, then repeats two lines until the image is denoised:

    model_output = <whatever this family does>(latents, t, conditioning)
    latents = self.scheduler.step(model_output, t, latents)[0]

So raftdiff always runs the pipeline's own `__call__`, and patches some of its components:

* The results of `encode_prompt` are recorded for each prompt, and replayed from then on. No prompt is encoded twice,
  and nothing here needs to know how a family conditions its denoiser.
* In sampling, the last `scheduler.step` returns x_0 in the layout that the family denoises. Training needs exactly
  this, so it needs no VAE encoding.
* In training, `Predictor` runs the loop for a single step.
"""

from __future__ import annotations

import functools
import inspect
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext

import torch
from diffusers import DiffusionPipeline, ModularPipeline, SchedulerMixin
from diffusers.utils import BaseOutput

from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Kwargs
from raftdiff.core.types import Prompt, Sample
from raftdiff.functional.image_statistics import find_invalid_reason
from raftdiff.pipelines.pipeline_utils import get_device, get_offload_device
from raftdiff.runtime.devices.batches import AdaptiveBatcher
from raftdiff.runtime.devices.torch_state import allow_cudnn_attention
from raftdiff.runtime.patching import patch_attribute

from .configuration import unwrap_compiled
from .families import get_family
from .guidance import GuidanceArgument
from .introspection import check_pipeline, get_encode_method_name
from .patches import autocast_denoiser, can_overflow, cast_inputs, make_safe_decode, pin_execution_device
from .prompts.arguments import (
    EMPTY_PROMPT,
    ImageArguments,
    UnconditionalPrompt,
    capture_denoiser_input,
    get_denoiser_input,
    repeat_timesteps,
)
from .prompts.image_encodings import cache_image_encodings
from .prompts.ragged import run_by_shape
from .prompts.record import PromptCache
from .schedule import NoiseSchedule
from .scheduler_patches import TrajectoryRecorder, capture_timesteps, pass_generators, record_steps

logger = logging.getLogger(__name__)

PROBE_PROMPT = "a red circle left of a blue square"
RESERVED_ARGUMENTS = {
    "prompt": "prompts.source",
    "num_inference_steps": "sampling.num_inference_steps",
    "num_images_per_prompt": "sampling.samples_per_prompt",
    "generator": "seed",
    "latents": "seed",
    "output_type": None,
    "return_dict": None,
}
"""The pipeline arguments that raftdiff controls, each with the setting to use instead, if there is one."""

ProgressContext = Callable[[int], AbstractContextManager[object]]


class PipelineRunner:
    """A wrapper that calls a pipeline, caches its prompt encodings and counts its denoiser passes.

    Args:
        pipeline: any pipeline with `encode_prompt`, a `unet` or a `transformer`, and a `scheduler`.
        call_kwargs: extra arguments for each pipeline call, such as `height` and `negative_prompt`.
        precision: the compute dtype of predictions and of recorded trajectories.
        mixed_dtypes: whether the denoiser's dtype may differ from that of the other components, as in full fine-tuning.
        trains_encoders: see `PromptCache`.
        progress_context: takes the number of images, and returns a context manager that `sample` enters around the
            pipeline call.

    Raises:
        ConfigError: the pipeline is not text-to-image, `call_kwargs` has an argument that raftdiff sets, or its
            negative prompt is not a string.
    """

    def __init__(
        self,
        pipeline: DiffusionPipeline,
        call_kwargs: Kwargs,
        precision: torch.dtype,
        *,
        mixed_dtypes: bool = False,
        trains_encoders: bool = False,
        progress_context: ProgressContext = nullcontext,
    ):
        check_pipeline(pipeline)
        self.pipeline = pipeline
        self.denoiser_name = "unet" if getattr(pipeline, "unet", None) is not None else "transformer"
        unwrap_compiled(pipeline)
        self.denoiser = getattr(pipeline, self.denoiser_name)
        self.precision = precision
        self.guidance = GuidanceArgument(pipeline)
        _check_call_kwargs(call_kwargs, self.guidance)
        self.family = get_family(pipeline)
        self.call_kwargs: Kwargs = {**self.family.call_kwargs, **call_kwargs}
        self.trains_encoders = trains_encoders
        self._mixed_dtypes = mixed_dtypes
        self._progress_context = progress_context
        self._schedules: dict[tuple, tuple[torch.Tensor, float | None]] = {}  # by image size and number of steps

        self.passes = 0
        """The number of denoiser passes, as `Sampler.passes` counts them."""
        self.decodes = 0
        """The number of images that `sample` has decoded."""

        if self.family.vae_alias:
            pipeline.vae = getattr(pipeline, self.family.vae_alias)
        self._encode_method_name = get_encode_method_name(pipeline) or ""
        self.input_images = ImageArguments(pipeline, self._probe_input_shape)
        self._encode_signature = inspect.signature(getattr(pipeline, self._encode_method_name))
        is_batched = not isinstance(pipeline, ModularPipeline)
        self.prompts = PromptCache(self._encode_signature, batched=is_batched, trains_encoders=trains_encoders)
        if can_overflow(getattr(pipeline, "vae", None)):
            logger.info("the VAE is in fp16, where it can overflow: it decodes in fp32")

    @functools.cached_property
    def schedule(self) -> NoiseSchedule:
        """The noise schedule that the model was trained on."""
        return NoiseSchedule(self.pipeline.scheduler)

    @property
    def device(self) -> torch.device:
        """The device that the denoiser computes on."""
        return get_device(self.pipeline)  # diffusers' `device` searches every module for hooks on each access

    @property
    def size(self) -> tuple[int, int] | None:
        """The height and width of the images in pixels, or None unless both are set."""
        if "height" in self.call_kwargs and "width" in self.call_kwargs:
            return self.call_kwargs["height"], self.call_kwargs["width"]
        return None

    @contextmanager
    def use_size(self, size: Sequence[int]) -> Iterator[None]:
        """Set the image size of all pipeline calls inside the context.

        Args:
            size: the height and width in pixels. If empty, the configured size is kept.
        """
        size_kwargs = dict(zip(("height", "width"), size, strict=False))
        with patch_attribute(self, "call_kwargs", self.call_kwargs | size_kwargs):
            yield

    def arguments(self, prompts: Sequence[Prompt], guidance_scale: float) -> Kwargs:
        """Return the keyword arguments of a pipeline call: prompts, input images, guidance and `call_kwargs`.

        Raises:
            ConfigError: the model does not support the scale.
            RaggedBatchError: the input images of the prompts cannot share a call.
        """
        texts = [None if isinstance(prompt, UnconditionalPrompt) else prompt.text for prompt in prompts]
        arguments = self._text_arguments(texts, guidance_scale)
        if self.input_images.needed or any(prompt.input_images for prompt in prompts):
            arguments = self.input_images.arguments(prompts, self.size) | arguments
        return arguments

    def _text_arguments(self, texts: Sequence[str | None], guidance_scale: float = 1.0) -> Kwargs:
        """Return the arguments of a pipeline call, except for input images."""
        arguments: Kwargs = {"prompt": list(texts), **self.guidance.arguments(guidance_scale), **self.call_kwargs}
        negative_prompt = arguments.get("negative_prompt")
        if isinstance(negative_prompt, str):  # pipelines expect one for each row
            arguments["negative_prompt"] = [negative_prompt] * len(texts)
        if self.family.takes_max_area and "height" in arguments and "width" in arguments:
            # Otherwise the pipeline rescales the size to its default area.
            arguments["max_area"] = arguments["height"] * arguments["width"]
        if self.input_images.sets_size:
            arguments.pop("height", None)
            arguments.pop("width", None)
        return arguments

    def make_empty_prompts(self, count: int) -> list[Prompt]:
        """Return empty prompts for a pipeline call that only decodes latents.

        Args:
            count: the number of latents. Pipelines that take one prompt per call get only one.
        """
        if self.input_images.one_prompt:
            return [EMPTY_PROMPT]
        return [EMPTY_PROMPT] * count

    # -- the pipeline call ------------------------------------------------------------------------------------------

    def call(
        self,
        arguments: Kwargs,
        *,
        steps: int,
        guidance_scale: float = 1.0,
        differentiable: bool = False,
        decode: Callable[..., object] | None = None,
    ) -> BaseOutput:
        """Call the pipeline. Sampling, training and all probes go through this method.

        Args:
            arguments: the result of `arguments`, and optionally `generator` and `output_type`.
            steps: the number of denoising steps.
            guidance_scale: the scale that `arguments` were built for.
            differentiable: bypass the pipeline's `@torch.no_grad` decorator and its safety checker.
            decode: replaces `vae.decode`, and receives the latents in the dtype that the pipeline passes.
        """
        # The default generator leaves the global one untouched.
        arguments = {"num_inference_steps": steps, "generator": torch.Generator()} | arguments
        run_pipeline = self.pipeline
        with self._patch_pipeline(guidance_scale), ExitStack() as stack:
            if decode is not None:
                stack.enter_context(patch_attribute(self.pipeline.vae, "decode", decode))
            if differentiable:
                undecorated_call = inspect.unwrap(type(self.pipeline).__call__)
                run_pipeline = functools.partial(undecorated_call, self._pinned_pipeline)
            if differentiable and self.family.has_safety_checker:  # it cannot take images with gradients
                stack.enter_context(patch_attribute(self.pipeline, "run_safety_checker", lambda x, *_: (x, None)))
            return run_pipeline(**arguments)

    @contextmanager
    def _patch_pipeline(self, guidance_scale: float) -> Iterator[None]:
        """Apply the patches that every pipeline call needs, inside the context.

        Prompts and input images are encoded through the cache, denoiser passes are counted, timesteps are
        repeated to the denoiser's batch size, and with `mixed_dtypes` each component gets inputs in its own dtype.
        Images get no watermark, which would change their rewards and block their gradients.
        """
        encode_prompt = getattr(self.pipeline, self._encode_method_name)
        cached_encode_prompt = functools.partial(self.prompts.replay, encode_prompt, self.device)
        with ExitStack() as stack:
            for hook in (self._count_passes, repeat_timesteps):
                stack.enter_context(self.denoiser.register_forward_pre_hook(hook, with_kwargs=True))
            stack.enter_context(patch_attribute(self.pipeline, self._encode_method_name, cached_encode_prompt))
            stack.enter_context(self.guidance.patch_guiders(guidance_scale))
            if self.family.has_watermark:
                stack.enter_context(patch_attribute(self.pipeline, "watermark", None))
            if self._mixed_dtypes:
                stack.enter_context(cast_inputs(self.pipeline, self.denoiser))
            if self.input_images.names:
                stack.enter_context(cache_image_encodings(self.pipeline, self.prompts.encodings))
            yield

    @functools.cached_property
    def _pinned_pipeline(self) -> DiffusionPipeline:
        return pin_execution_device(self.pipeline)

    def _count_passes(self, module: torch.nn.Module, args: tuple, kwargs: Kwargs) -> None:
        """Forward pre-hook that adds the rows of a denoiser call to `passes`."""
        passes_per_row = 3 if torch.is_grad_enabled() else 1  # a backward pass costs about two forward passes
        self.passes += len(get_denoiser_input(args, kwargs)) * passes_per_row

    @contextmanager
    def pause_counting(self) -> Iterator[None]:
        """Leave the calls inside the context out of `passes` and `decodes`, because checks are not work of the run."""
        with patch_attribute(self, "passes", self.passes), patch_attribute(self, "decodes", self.decodes):
            yield

    # -- sampling -------------------------------------------------------------------------------------------------

    def sample(
        self,
        prompts: Sequence[Prompt],
        seeds: Sequence[int],
        generators: Sequence[torch.Generator],
        steps: int,
        guidance_scale: float,
        recorder: TrajectoryRecorder | None = None,
    ) -> list[Sample]:
        """Generate an image for each prompt, in one pipeline call.

        Args:
            prompts: one for each row.
            seeds: the seed of each row, which is stored in its sample.
            generators: the generator of each row, from which its noise is drawn.
            steps: the number of denoising steps.
            guidance_scale: the guidance scale; 1 for none.
            recorder: takes the steps instead of the scheduler, if given.

        Returns:
            The samples, with uint8 images and float32 latents on the CPU.

        Raises:
            ConfigError: the pipeline modifies the latents between the steps of `recorder`.
            RaggedBatchError: the prompts cannot share a call.
        """
        if get_offload_device(self.denoiser) is not None:  # training leaves the denoiser on its execution device
            self.pipeline.maybe_free_model_hooks()
        # Trajectories use the dtype and the kernels of training: rounding alone could exceed the clip range of a ratio.
        kernels = autocast_denoiser(self.denoiser, self.device, self.precision) if recorder else allow_cudnn_attention()
        vae = getattr(self.pipeline, "vae", None)  # pixel-space models (DDPM) have none
        safe_decode = nullcontext() if vae is None else patch_attribute(vae, "decode", make_safe_decode(vae))
        arguments = self.arguments(prompts, guidance_scale) | {"generator": list(generators), "output_type": "pt"}
        step_end_tensors: dict[str, torch.Tensor] = {}

        def keep_step_end_tensors(pipeline: object, step: int, timestep: object, tensors: Kwargs) -> Kwargs:
            step_end_tensors.update(tensors)
            return {}

        if "mask_image" in arguments:  # some inpainting pipelines modify the latents after `scheduler.step`
            arguments["callback_on_step_end"] = keep_step_end_tensors
        with (
            safe_decode,
            record_steps(self.pipeline.scheduler, recorder) as step_log,
            pass_generators(self.pipeline.scheduler, generators),
            kernels,
            self._progress_context(len(prompts)),
        ):
            output = self.call(arguments, steps=steps, guidance_scale=guidance_scale)

        if vae is not None:
            self.decodes += len(prompts)
        x0 = step_end_tensors.get("latents", step_log.latents)
        is_modified = x0 is not step_log.latents and not torch.equal(x0, step_log.latents.to(x0.dtype))
        if recorder is not None and is_modified:
            raise ConfigError(
                f"{type(self.pipeline).__name__} restores the unmasked part of the input image after each step, so its "
                "steps have no density for policy gradients: use a model trained for inpainting, which takes the "
                "mask as an input"
            )
        return self._make_samples(prompts, seeds, output, x0, step_log.prediction_norms())

    def _make_samples(
        self, prompts: Sequence[Prompt], seeds: Sequence[int], output: BaseOutput, x0: torch.Tensor, norms: list[float]
    ) -> list[Sample]:
        """Split a pipeline's output, its final latents and its prediction norms into samples on the CPU."""
        pixels = self.normalize_images(output).float()
        finite_B = pixels.isfinite().flatten(1).all(1).tolist()
        # The device transposes a channels-last decoder's images far faster than the host would.
        images = (pixels * 255).round().clamp(0, 255).to(torch.uint8).contiguous().cpu()
        # Only pipelines with a safety checker (SD 1, LCM, HunyuanDiT) report this.
        unsafe_B = getattr(output, "nsfw_content_detected", None) or [False] * len(prompts)
        rows = zip(prompts, seeds, images, x0.float().contiguous().cpu(), norms, unsafe_B, finite_B, strict=True)
        return [
            Sample(
                id=f"{prompt.id}-{seed:016x}",
                prompt=prompt,
                seed=seed,
                image=image,
                latents=latents,
                prediction_norm=norm,
                invalid_reason=find_invalid_reason(image, latents, unsafe=bool(unsafe), finite_pixels=finite),
            )
            for prompt, seed, image, latents, norm, unsafe, finite in rows
        ]

    def normalize_images(self, output: BaseOutput) -> torch.Tensor:
        """Extract the images of a pipeline call with `output_type="pt"`, as RGB in [0, 1].

        Some pipelines return values in [-1, 1] (Kandinsky 3), or an alpha channel (Qwen-Image 2.1).

        Returns:
            The pixels, [B, 3, H, W].
        """
        images = output[0][:, :3]
        if self.family.needs_denormalizing:
            return images / 2 + 0.5
        return images

    # -- calls that end before the first step -----------------------------------------------------------------------

    def encode(self, prompts: Sequence[Prompt], steps: int, guidance_scale: float) -> None:
        """Encode and cache new prompts, so that sampling does not need the text encoders."""

        def encode_rows(rows: list[int]) -> list[int]:
            self.prepare_scheduler([prompts[row] for row in rows], steps, guidance_scale)
            return rows

        def encode_batch(batch: slice) -> list[int]:
            return run_by_shape(self.denoiser, encode_rows, range(len(prompts))[batch])

        remedy = "set a 16-bit model.dtype or model.offload: components"
        batcher = AdaptiveBatcher(len(prompts), "prompts encoded at once (sampling.batch_size)", remedy)
        batcher.run(len(prompts), encode_batch)

    def get_timesteps(self, steps: int) -> torch.Tensor:
        """Return the timesteps of sampling, on the CPU. In some families they depend on the image size."""
        return self._measure_schedule(steps)[0]

    def get_dynamic_shift(self, steps: int) -> float | None:
        """Return the shift s in t' = s t / (1 + (s - 1) t) that the pipeline computes for the image size, if any.

        Args:
            steps: the number of denoising steps, on which the shift of Flux 2 also depends.
        """
        mu = self._measure_schedule(steps)[1]
        if mu is None:
            return None
        return float(mu) if self.family.has_linear_shift else math.exp(mu)

    def _measure_schedule(self, steps: int) -> tuple[torch.Tensor, float | None]:
        """Return the timesteps and the `mu` that the pipeline sets. It is called once for each image size."""
        key = (self.size, steps)
        if key not in self._schedules:
            scheduler = self.prepare_scheduler([EMPTY_PROMPT], steps, 1.0)
            self._schedules[key] = (scheduler.timesteps.cpu(), scheduler.mu)
        return self._schedules[key]

    @torch.no_grad()
    def prepare_scheduler(self, prompts: Sequence[Prompt], steps: int, guidance_scale: float) -> SchedulerMixin:
        """Run the pipeline until it has set its timesteps, by which time it has also encoded the prompts.

        Returns:
            A copy of the pipeline's scheduler with the timesteps set.
        """
        arguments = self.arguments(prompts, guidance_scale)
        with capture_timesteps(self.pipeline) as scheduler:
            self.call(arguments, steps=steps, guidance_scale=guidance_scale)
        return scheduler

    @torch.no_grad()
    def probe_encoders(self, steps: int) -> list[torch.Tensor]:
        """Encode a fixed prompt and blank input images as a pipeline call does, without using cached encodings.

        Returns:
            The tensors that the call would have added to the cache, on the CPU.
        """
        arguments = self.input_images.make_probe_arguments(self.size) | self._text_arguments([PROBE_PROMPT])
        probe_cache = PromptCache(self._encode_signature)
        with (
            patch_attribute(self, "prompts", probe_cache),
            self.pause_counting(),
            capture_denoiser_input(self.denoiser),
        ):
            self.call(arguments, steps=steps)
        return probe_cache.encodings.list_tensors()

    def _probe_input_shape(self, num_prompts: int, image_arguments: Kwargs) -> torch.Size:
        """Return the shape of one row of the denoiser's input, in a call with these input images."""
        arguments = self._text_arguments([""] * num_prompts) | image_arguments
        with torch.no_grad(), self.pause_counting(), capture_denoiser_input(self.denoiser) as inputs:
            self.call(arguments, steps=2)
        return inputs[0].shape[1:]


def _check_call_kwargs(call_kwargs: Kwargs, guidance: GuidanceArgument) -> None:
    """Raise ConfigError for an argument that raftdiff controls, or a negative prompt that is not a string."""
    reserved = dict(RESERVED_ARGUMENTS)
    if guidance.exists and guidance.name:
        reserved[guidance.name] = "sampling.guidance_scale"
    for name in call_kwargs:
        if name in reserved:
            advice = f"set {reserved[name]} instead" if reserved[name] else "remove it"
            raise ConfigError(f"model.call_kwargs: raftdiff sets {name} itself; {advice}")
    if not isinstance(call_kwargs.get("negative_prompt"), str | None):  # a list would not fit every batch size
        raise ConfigError("model.call_kwargs: negative_prompt must be one text, which all prompts share")
