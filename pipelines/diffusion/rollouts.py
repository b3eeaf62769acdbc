"""Generate images with gradients, for algorithms that backpropagate a reward."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any

import torch
from diffusers import DiffusionPipeline
from diffusers.utils import BaseOutput

from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Sample
from raftdiff.pipelines.pipeline_utils import get_offload_device
from raftdiff.runtime import _compat

from .families import get_family
from .patches import StopPipeline, autocast_denoiser, checkpoint_by_layer, checkpoint_denoiser
from .predictor import Predictor
from .prompts.ragged import run_by_shape
from .sampler import DiffusionSampler, make_generators
from .scheduler_patches import DenoiserCall, TruncatedBackprop, pass_generators
from .tiled_backward import tile_backward_passes

ImagesAndKl = tuple[torch.Tensor, torch.Tensor]
"""Images in [0, 1] and their distances from the base model. See `ImagePolicy.rollout`."""
ImagesAndCall = tuple[torch.Tensor, DenoiserCall]
"""One or several consecutive images for each sample, and the denoiser call at which their gradients start."""


class Rollouts:
    """Runs the denoising loop of a sampler with gradients in its last steps.

    `generate`, `predict_midway` and `predict_renoised` each take a batch of one shape. Call them through `run`.
    """

    def __init__(
        self, sampler: DiffusionSampler, predictor: Predictor, reference: Callable[[], AbstractContextManager[None]]
    ):
        self._sampler = sampler
        self._runner = sampler.runner
        self._predictor = predictor
        self._reference = reference

    def run(
        self,
        method: Callable[..., ImagesAndCall],
        samples: Sequence[Sample],
        num_grad_steps_B: torch.Tensor,
        *,
        with_kl: bool,
    ) -> ImagesAndKl:
        """Call `method` with all rows, or once for each length if their prompt encodings differ in length."""

        def generate_rows(rows: list[int]) -> Iterable[ImagesAndKl]:
            batch = [samples[row] for row in rows]
            images, call = method(batch, num_grad_steps_B[rows])
            repeats = len(images) // len(rows)
            kl_B = self._compute_kl(_repeat_each(batch, repeats), call, with_kl)
            return zip(images.float().split(repeats), kl_B.split(repeats), strict=True)

        vae = getattr(self._sampler.pipeline, "vae", None)  # pixel-space models (DDPM) have none
        if vae is not None and _compat.supports_gradient_checkpointing(vae):
            vae.enable_gradient_checkpointing(checkpoint_by_layer)
        tiling = tile_backward_passes(vae) if getattr(vae, "use_tiling", False) else nullcontext()
        with self._runner.use_size(samples[0].size), tiling:
            results = run_by_shape(self._sampler.denoiser, generate_rows, range(len(samples)))
        images, kl = zip(*results, strict=True)
        return torch.cat(images), torch.cat(kl)

    def generate(self, samples: Sequence[Sample], num_grad_steps_B: torch.Tensor) -> ImagesAndCall:
        """Generate images with gradients through the last steps of sampling. See `ImagePolicy.rollout`."""
        backprop = self._make_backprop(num_grad_steps_B)
        output = self._call_pipeline(samples, make_generators([sample.seed for sample in samples]), backprop, "pt")
        return self._runner.normalize_images(output), backprop.first_call

    def predict_midway(self, samples: Sequence[Sample], num_grad_steps_B: torch.Tensor) -> ImagesAndCall:
        """Stop denoising early, and predict x_0 in one differentiable step (ReFL)."""
        # If all rows stop at the same step, its prediction is computed with gradients and need not be repeated.
        steps_differ = len(num_grad_steps_B.unique()) > 1
        backprop = self._make_backprop(num_grad_steps_B, record_only=steps_differ, stop_early=True)
        with suppress(StopPipeline):
            self._call_pipeline(samples, make_generators([sample.seed for sample in samples]), backprop, "latent")
        x_t, t_B, prediction = backprop.first_call
        t_B = self._to_training_timesteps(t_B)
        if steps_differ:
            prediction = self._predict_guided(samples, x_t, t_B)
        return self._decode_prediction(DenoiserCall(x_t, t_B, prediction))

    def predict_renoised(
        self, samples: Sequence[Sample], num_grad_steps_B: torch.Tensor, noisings: int
    ) -> ImagesAndCall:
        """Finish each image, then `noisings` times add noise and predict x_0 in one differentiable step (DRaFT-LV)."""
        generators = make_generators([sample.seed for sample in samples])
        backprop = self._make_backprop(num_grad_steps_B, record_only=True)
        self._call_pipeline(samples, generators, backprop, "latent")
        t_B = self._to_training_timesteps(backprop.first_call.t).repeat_interleave(noisings)
        x0 = backprop.latents.float().repeat_interleave(noisings, 0)
        noise = [torch.randn(x0.shape[1:], generator=g) for g in _repeat_each(generators, noisings)]
        x_t, _ = self._runner.schedule.diffuse(x0, torch.stack(noise).to(x0.device), t_B)
        prediction = self._predict_guided(_repeat_each(samples, noisings), x_t, t_B)
        return self._decode_prediction(DenoiserCall(x_t, t_B, prediction))

    def _make_backprop(self, num_grad_steps_B: torch.Tensor, **options: bool) -> TruncatedBackprop:
        scheduler = self._sampler.pipeline.scheduler
        return TruncatedBackprop(scheduler, self._sampler.rollout_steps, num_grad_steps_B, **options)

    def _to_training_timesteps(self, t_B: torch.Tensor) -> torch.Tensor:
        """Round the timesteps of a scheduler if the model's noise schedule is discrete."""
        return t_B if self._runner.schedule.is_flow_matching else t_B.round().long()

    def _decode_prediction(self, call: DenoiserCall) -> ImagesAndCall:
        """Return the images of the x_0 that a denoiser call predicts, and that call."""
        predicted_x0 = self._runner.schedule.x0(call.prediction.float(), call.x_t.float(), call.t)
        return self._predictor.decode(predicted_x0), call

    def _call_pipeline(
        self,
        samples: Sequence[Sample],
        generators: Sequence[torch.Generator],
        backprop: TruncatedBackprop,
        output_type: str,
    ) -> BaseOutput:
        """Run the whole denoising loop, with gradients in the steps that `backprop` selects."""
        pipeline = self._sampler.pipeline
        arguments = self._runner.arguments([sample.prompt for sample in samples], self._sampler.guidance_scale)
        arguments |= self._runner.family.gradient_call_kwargs
        arguments |= {"generator": list(generators), "output_type": output_type}
        with (
            torch.no_grad(),  # also restores the grad mode, which `backprop` changes
            backprop.patch_pipeline(pipeline),
            pass_generators(backprop.scheduler, generators),
            autocast_denoiser(self._sampler.denoiser, self._sampler.device, self._sampler.precision),
            checkpoint_denoiser(self._sampler.denoiser) if backprop.is_multistep else nullcontext(),
        ):
            return self._runner.call(
                arguments,
                steps=self._sampler.rollout_steps,
                guidance_scale=self._sampler.guidance_scale,
                differentiable=True,
            )

    def _predict_guided(self, samples: Sequence[Sample], x_t: torch.Tensor, t_B: torch.Tensor) -> torch.Tensor:
        return self._predictor.predict_guided(
            x_t, t_B, [sample.prompt for sample in samples], self._sampler.guidance_scale
        )

    def _compute_kl(self, samples: Sequence[Sample], call: DenoiserCall, with_kl: bool) -> torch.Tensor:
        """Return the mean squared difference from the reference's prediction, [B], or zeros without `with_kl`."""
        if not with_kl:
            return torch.zeros(len(samples), device=call.x_t.device)
        with torch.no_grad(), self._reference():
            reference_prediction = self._predict_guided(samples, call.x_t, call.t)
        return (call.prediction.float() - reference_prediction.float()).square().flatten(1).mean(1)


def check_differentiable(pipeline: DiffusionPipeline, denoiser: torch.nn.Module) -> None:
    """Raise ConfigError if the gradient of a reward cannot reach the denoiser."""
    name = type(pipeline).__name__
    if get_offload_device(denoiser) is not None:
        raise ConfigError(
            f"this {name} is offloaded (enable_model_cpu_offload), but the gradient of a reward needs the denoiser and "
            "the VAE on the device at once: pass it without offloading"
        )
    vae = getattr(pipeline, "vae", None)  # pixel-space models (DDPM) have none
    if vae is None:
        return
    upcasts_temporarily = get_family(pipeline).upcasts_vae
    if vae.dtype == torch.float16 and vae.config.get("force_upcast") and upcasts_temporarily:
        raise ConfigError(
            f"{name} decodes in fp32 and keeps its VAE in fp16, which gradients cannot pass: set model.dtype to bf16 "
            "or fp32"
        )


def _repeat_each(items: Sequence[Any], times: int) -> list[Any]:
    """Repeat each item consecutively, like `torch.repeat_interleave`."""
    return [item for item in items for _ in range(times)]
