"""A sampler for any diffusers text-to-image pipeline, with no code per model family."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from typing import Any, Literal, Self

import torch
from diffusers import DiffusionPipeline

from raftdiff.config.schema import RunConfig, TrajectorySampler
from raftdiff.core.errors import ConfigError, short_repr
from raftdiff.core.policy import Kwargs
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.values import validate_text
from raftdiff.data.webui_syntax import has_emphasis, strip_webui_syntax
from raftdiff.pipelines.pipeline_utils import get_device
from raftdiff.pipelines.sampler import PipelineSampler, SamplingContext, warn_truncated
from raftdiff.runtime.devices.batches import AdaptiveBatcher
from raftdiff.runtime.devices.memory import list_modules
from raftdiff.runtime.devices.precision import DTYPES, resolve_dtype
from raftdiff.runtime.patching import patch_attribute
from raftdiff.storage.cache import Cache
from raftdiff.storage.cache_probes import open_verified

from .configuration import configure_pipeline
from .introspection import check_pipeline
from .label_pipelines import LabelPipeline, add_prompt_interface
from .optimization import optimize_pipeline
from .prompts.arguments import UNLIMITED, get_token_limit
from .prompts.encodings import hash_encoders
from .prompts.ragged import run_by_shape
from .runner import PipelineRunner
from .sampler_checks import check_sampler
from .scheduler_patches import TrajectoryRecorder

logger = logging.getLogger(__name__)

_PROMPT_ARGUMENT = re.compile(r"(negative_)?(prior_)?prompt(_\d)?")  # `prompt_2` is for the second text encoder


class DiffusionSampler(PipelineSampler):
    """A sampler that generates images with a diffusers pipeline's own `__call__`, through a `PipelineRunner`.

    Args:
        pipeline: any pipeline with `encode_prompt`, a `unet` or a `transformer`, and a `scheduler`, or one that
            `add_prompt_interface` accepts. It may have LoRAs loaded.
        num_inference_steps: the number of denoising steps.
        rollout_steps: the number of denoising steps when trajectories are recorded or images have gradients.
            Defaults to `num_inference_steps`.
        trajectory_sampler: how flow-matching models add noise in the steps of a trajectory.
        guidance_scale: g in u + g (c - u), for the conditional and unconditional predictions c and u, so 1 is no
            guidance. Defaults to the pipeline's default.
        batch_size: the number of images generated at once.
        call_kwargs: extra arguments for the pipeline's `__call__` (height, width, negative_prompt, ...). Those that
            are prompts lose their web UI syntax, as all prompts do.
        precision: the compute dtype of trajectories and of training.
        sampling_context: see `PipelineSampler`.
        **runner_options: the other keyword arguments of `PipelineRunner`.

    Raises:
        ConfigError: the pipeline is not text-to-image, or does not support a setting.
    """

    modality: Literal["image"] = "image"
    batch_size_label = "images at once (sampling.batch_size)"
    memory_advice = (
        "set a 16-bit model.dtype, model.offload: components, model.vae_tiling or a smaller model.height and width"
    )

    def __init__(
        self,
        pipeline: DiffusionPipeline,
        *,
        num_inference_steps: int = 25,
        rollout_steps: int | None = None,
        trajectory_sampler: TrajectorySampler = "sde",
        guidance_scale: float | None = None,
        batch_size: int = 8,
        call_kwargs: Kwargs | None = None,
        precision: Literal["fp32", "bf16", "fp16"] = "fp32",
        sampling_context: SamplingContext | None = None,
        **runner_options: Any,
    ):
        super().__init__(sampling_context)
        call_kwargs = dict(call_kwargs or {})
        self._given_texts = {
            name: text
            for name, text in call_kwargs.items()
            if _PROMPT_ARGUMENT.fullmatch(name) and isinstance(text, str)
        }
        for name, text in self._given_texts.items():
            call_kwargs[name] = strip_webui_syntax(validate_text(text, name))
        self.precision = DTYPES[precision]
        self.pipeline = add_prompt_interface(pipeline)
        self.runner = PipelineRunner(self.pipeline, call_kwargs, self.precision, **runner_options)
        self.denoiser = self.runner.denoiser
        self.num_inference_steps = num_inference_steps
        self.rollout_steps = rollout_steps or num_inference_steps
        self.trajectory_sampler = trajectory_sampler
        self.batch_size = batch_size

        custom_timesteps = call_kwargs.get("timesteps")
        if custom_timesteps is not None:
            count = len(custom_timesteps)
            if self.num_inference_steps != count or self.rollout_steps != count:
                raise ConfigError(
                    f"model.call_kwargs names {count} timesteps, and the pipeline would ignore another number of "
                    f"steps: take {count} steps, or remove the timesteps"
                )
        guidance = self.runner.guidance
        self.guidance_scale = float(guidance.default if guidance_scale is None else guidance_scale)
        guidance.check_scale(self.guidance_scale)

        self.pipeline.set_progress_bar_config(disable=True)
        for module in list_modules(self.pipeline):
            module.eval()

    @classmethod
    def from_config(cls, config: RunConfig, pipeline: DiffusionPipeline, *, device: torch.device | None = None) -> Self:
        """Configure a loaded pipeline with the settings of a run, and wrap it.

        Raises:
            ConfigError: the pipeline does not support a setting, or cannot sample with its scheduler.
        """
        pipeline = prepare_pipeline(config, pipeline, device)
        sampler = cls(pipeline, **get_sampler_options(config, device or get_device(pipeline)))
        check_sampler(sampler.runner, config, device)
        optimize_pipeline(pipeline, config.model)
        return sampler

    def open_prompt_cache(self, cache: Cache, about: str) -> None:
        """Use the entry of the cache that these encoders have filled. See `PipelineSampler.open_prompt_cache`."""
        runner = self.runner
        if runner.trains_encoders or isinstance(self.pipeline, LabelPipeline):
            return
        encoder_hash = hash_encoders(self.pipeline, input_images=runner.input_images.encodes)
        batcher = AdaptiveBatcher(1, self.batch_size_label, self.memory_advice)  # for its error if memory runs out
        [probe] = batcher.run(1, lambda _: [runner.probe_encoders(self.num_inference_steps)])
        runner.prompts.reset(open_verified(cache, f"prompts-{encoder_hash}", about, probe))

    # -- checks ---------------------------------------------------------------------------------------------------

    def check_prompts(self, prompts: Sequence[Prompt]) -> None:
        """Reject unknown class labels, and warn about truncated prompts. See `PipelineSampler.check_prompts`."""
        unique_prompts = list({prompt.id: prompt for prompt in prompts}.values())
        if isinstance(self.pipeline, LabelPipeline):
            self.pipeline.encode_prompt([prompt.text for prompt in unique_prompts])
        num_truncated, max_tokens = self.count_truncated(unique_prompts)
        warn_truncated("prompts", num_truncated, len(unique_prompts), max_tokens)
        self._check_shared_texts()

    def _check_shared_texts(self) -> None:
        """Warn about what the model does not read of the negative prompt, and of other prompts in `call_kwargs`."""
        for name, given_text in self._given_texts.items():
            text = self.runner.call_kwargs[name]
            if has_emphasis(given_text):
                logger.warning("%s: weights are not used; it is read as %s", name, short_repr(text))
            num_truncated, max_tokens = self.count_truncated([Prompt(text=text)])
            if num_truncated:
                logger.warning(
                    "%s is longer than the %d tokens that the model reads: it ignores the rest", name, max_tokens
                )
            if text and name.startswith("negative_") and self.guidance_scale == 1:
                logger.warning("%s has no effect without guidance; raise sampling.guidance_scale above 1", name)

    def count_truncated(self, prompts: Sequence[Prompt]) -> tuple[int, int]:
        """Count the prompts that exceed the text encoders' token limit. See `PipelineSampler.count_truncated`."""
        max_tokens, tokenizer = get_token_limit(self.pipeline, self.runner.call_kwargs)
        if not prompts or max_tokens >= UNLIMITED:
            return 0, max_tokens
        input_ids = tokenizer([prompt.text for prompt in prompts], verbose=False).input_ids
        return sum(len(ids) > max_tokens for ids in input_ids), max_tokens

    def check_trajectories(self) -> None:
        """Check that trajectories can be recorded.

        Raises:
            ConfigError: the steps of the pipeline's scheduler cannot be replaced with Gaussian steps.
        """
        self.runner.schedule.check_steps(self.pipeline, self.trajectory_sampler)

    # -- sampling -------------------------------------------------------------------------------------------------

    def use_size(self, size: Sequence[int]) -> AbstractContextManager[None]:
        """Set the height and width of the images inside the context. See `Sampler.use_size`."""
        return self.runner.use_size(size)

    @contextmanager
    def prepare_sampling(self, noise_level: float | None = None) -> Iterator[None]:
        """Merge or cast the LoRA once for all batches inside the context. See `Sampler.prepare_sampling`."""
        with (
            self._speed_up_sampling(records_log_probs=noise_level is not None),
            patch_attribute(self, "_is_prepared", True),
        ):
            yield

    def encode(self, prompts: Sequence[Prompt]) -> None:
        """Encode new prompts together on a GPU, so that text encoders can then be offloaded. See `Sampler.encode`."""
        if self.device.type != "cpu" and not self.runner.trains_encoders:
            self.runner.encode(prompts, self.num_inference_steps, self.guidance_scale)

    def sample_in_steps(self, prompts: Sequence[Prompt], seeds: Sequence[int], steps: int) -> list[Sample]:
        """Sample with another number of steps. See `Sampler.sample_in_steps`."""
        with patch_attribute(self, "num_inference_steps", steps):
            return self.sample(prompts, seeds)

    def _sample_batch(
        self, prompts: Sequence[Prompt], seeds: Sequence[int], guidance_scale: float, noise_level: float | None
    ) -> list[Sample]:
        def sample_same_shape(rows: list[int]) -> list[Sample]:
            row_prompts = [prompts[row] for row in rows]
            row_seeds = [seeds[row] for row in rows]
            if noise_level is not None:
                return self._sample_trajectories(row_prompts, row_seeds, guidance_scale, noise_level)
            generators = make_generators(row_seeds)
            return self.runner.sample(row_prompts, row_seeds, generators, self.num_inference_steps, guidance_scale)

        return run_by_shape(self.denoiser, sample_same_shape, range(len(prompts)))

    def _sample_trajectories(
        self, prompts: Sequence[Prompt], seeds: Sequence[int], guidance_scale: float, noise_level: float
    ) -> list[Sample]:
        """Sample with Gaussian steps, and keep them in each sample for policy gradients."""
        self.check_trajectories()
        generators = make_generators(seeds)
        recorder = TrajectoryRecorder(
            self.runner.schedule, self.pipeline.scheduler, noise_level, self.trajectory_sampler, generators
        )
        samples = self.runner.sample(prompts, seeds, generators, self.rollout_steps, guidance_scale, recorder)
        trajectories = recorder.get_trajectories(guidance_scale)
        return [
            replace(sample, trajectory=trajectory) for sample, trajectory in zip(samples, trajectories, strict=True)
        ]

    # -- the model ------------------------------------------------------------------------------------------------

    @property
    def passes(self) -> int:  # type: ignore[override]
        """The number of denoiser passes so far. See `Sampler.passes`."""
        return self.runner.passes

    @property
    def decodes(self) -> int:  # type: ignore[override]
        """The number of images decoded so far."""
        return self.runner.decodes

    @property
    def image_arguments(self) -> Sequence[str]:  # type: ignore[override]
        """The image arguments of the pipeline."""
        return self.runner.input_images.names

    @property
    def required_images(self) -> Sequence[str]:  # type: ignore[override]
        """The images that the pipeline needs, and that `model.call_kwargs` does not provide."""
        return [name for name in self.runner.input_images.needed if name not in self.runner.call_kwargs]

    def other_modules(self) -> list[torch.nn.Module]:
        """Return all modules of the pipeline except the denoiser. See `Sampler.other_modules`."""
        return [module for module in list_modules(self.pipeline) if module is not self.denoiser]


def prepare_pipeline(config: RunConfig, pipeline: DiffusionPipeline, device: torch.device | None) -> DiffusionPipeline:
    """Give a pipeline the scheduler and the memory settings of a run. Returns it, or a wrapper that takes prompts."""
    pipeline = add_prompt_interface(pipeline)
    check_pipeline(pipeline)
    configure_pipeline(pipeline, config.model, device, config.sampling.sizes, config.sampling.num_inference_steps)
    return pipeline


def get_sampler_options(config: RunConfig, device: torch.device) -> Kwargs:
    """Return the keyword arguments of `DiffusionSampler` for a run that computes on a device."""
    sampling = config.sampling
    return {
        "num_inference_steps": sampling.num_inference_steps,
        "rollout_steps": sampling.rollout_steps,
        "trajectory_sampler": sampling.trajectory_sampler,
        "guidance_scale": sampling.guidance_scale,
        "batch_size": sampling.batch_size,
        "call_kwargs": build_call_kwargs(config),
        "precision": resolve_dtype(config.training.precision, device),
        "trains_encoders": config.adapter.text_encoders,
    }


def build_call_kwargs(config: RunConfig) -> Kwargs:
    """Return the pipeline arguments that the settings of a run give, with the first of its image sizes."""
    model = config.model
    size = config.sampling.sizes[0] if config.sampling.sizes else model
    overrides = {"height": size.height, "width": size.width, "negative_prompt": model.negative_prompt}
    return model.call_kwargs | {name: value for name, value in overrides.items() if value is not None}


def make_generators(seeds: Sequence[int]) -> list[torch.Generator]:
    """Return a CPU generator for each seed, so that a seed gives the same noise on every device."""
    return [torch.Generator().manual_seed(seed) for seed in seeds]
