"""Single predictions of a diffusers pipeline, for training.

`SingleStepScheduler` replaces the scheduler. The pipeline's loop runs once, with a timestep for each row, from the
noised latents instead of fresh noise, and the model output is kept with its autograd graph. Timestep scaling, packed
latents, learned variance, position ids and guidance embeddings are left to the pipeline.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Literal

import torch
from diffusers.utils import BaseOutput

from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Kwargs
from raftdiff.core.types import Prompt
from raftdiff.runtime.checks import grade_difference, report_check
from raftdiff.runtime.devices.batches import is_out_of_memory
from raftdiff.runtime.devices.memory import to_device
from raftdiff.runtime.isolation import fork_global_rngs

from .patches import autocast_denoiser, override_latents
from .prompts.arguments import EMPTY_PROMPT, UnconditionalPrompt, get_denoiser_input
from .prompts.ragged import RaggedBatchError, run_by_shape
from .runner import PipelineRunner
from .scheduler_patches import SingleStepScheduler, use_next_timesteps, use_scheduler
from .size_conditioning import condition_on_crops

logger = logging.getLogger(__name__)

TIMESTEP_TOLERANCE = 0.01  # above the rounding error of a timestep up to 1000 in fp32


class Predictor:
    """Runs one step of a pipeline from given latents, or only its decoding.

    Two properties of the pipeline are probed once: whether it takes a timestep for each row, and its guidance formula.
    The probes use a row of the first batch that needs them, because an input of their own would have to be encoded,
    and the models may not be on their device before then.

    Args:
        runner: calls the pipeline.
        num_inference_steps: the number of sampling steps, which determines where each step of a flow map ends.
    """

    def __init__(self, runner: PipelineRunner, num_inference_steps: int):
        self._runner = runner
        self._pipeline = runner.pipeline
        self._num_inference_steps = num_inference_steps
        self.row_by_row: bool | None = None
        """Whether the pipeline accepts only one timestep for a whole batch, or None before the probe."""
        self._checked_scales: set[float] = set()

    def predict(
        self, x_t: torch.Tensor, t_B: torch.Tensor, prompts: Sequence[Prompt], crops: torch.Tensor | None = None
    ) -> torch.Tensor:
        """Compute the model output that the pipeline would pass to its scheduler, without guidance.

        Args:
            x_t: the noised latents, [B, ...].
            t_B: the timesteps, [B].
            prompts: one for each row. `UnconditionalPrompt` selects the unconditional branch of guidance: the negative
                prompt, or whatever the pipeline uses for no prompt.
            crops: the size conditioning from `get_crops`, [B, 4]. Defaults to the pipeline's own.

        Returns:
            The model output in the shape of `x_t`, with gradients if they are enabled.
        """
        if self._runner.prompts.negative_by_second_call:
            prompts = [self._replace_unconditional(prompt) for prompt in prompts]
        if self.row_by_row is None:
            self.row_by_row = self._needs_scalar_timestep(x_t[:1], t_B[:1], prompts[0])

        def predict_rows(rows: list[int]) -> torch.Tensor:
            row_crops = None if crops is None else crops[rows]
            return self._predict_batch(x_t[rows], t_B[rows], [prompts[row] for row in rows], row_crops)

        try:
            return self._predict_batch(x_t, t_B, prompts, crops)
        except RaggedBatchError:
            return torch.stack(run_by_shape(self._runner.denoiser, predict_rows, range(len(prompts))))

    def _replace_unconditional(self, prompt: Prompt) -> Prompt:
        """Turn an `UnconditionalPrompt` into the negative prompt, and leave other prompts unchanged."""
        if not isinstance(prompt, UnconditionalPrompt):
            return prompt
        return Prompt(text=self._runner.call_kwargs.get("negative_prompt") or "", input_images=prompt.input_images)

    def predict_guided(
        self, x_t: torch.Tensor, t_B: torch.Tensor, prompts: Sequence[Prompt], scale: float, *, check: bool = True
    ) -> torch.Tensor:
        """Compute the model output with classifier-free guidance, u + scale (c - u).

        Args:
            x_t: the noised latents, [B, ...].
            t_B: the timesteps, [B].
            prompts: one for each row.
            scale: the guidance scale; 1 or less for none.
            check: whether the pipeline itself must use this formula.

        Returns:
            The model output in the shape of `x_t`, with gradients through both branches if they are enabled.

        Raises:
            ConfigError: the pipeline uses another formula for guidance.
        """
        if scale <= 1:
            return self.predict(x_t, t_B, prompts)
        if check and scale not in self._checked_scales:
            self.check_guidance(scale, x_t, t_B, prompts[0])
            self._checked_scales.add(scale)
        # Both branches have gradients, so one pass takes no more memory than two.
        unconditional_prompts = [UnconditionalPrompt(input_images=prompt.input_images) for prompt in prompts]
        both = self.predict(torch.cat([x_t, x_t]), torch.cat([t_B, t_B]), [*prompts, *unconditional_prompts])
        conditional, unconditional = both.chunk(2)
        return unconditional + scale * (conditional - unconditional)

    def _predict_batch(
        self, x_t: torch.Tensor, t_B: torch.Tensor, prompts: Sequence[Prompt], crops: torch.Tensor | None
    ) -> torch.Tensor:
        """Predict all rows at once, or one by one if the pipeline needs a scalar timestep."""
        if not self.row_by_row:
            with condition_on_crops(self._pipeline, crops):
                return self._run_single_step(x_t, t_B, prompts, 1.0)
        predictions = []
        for index in range(len(prompts)):
            row = slice(index, index + 1)
            with condition_on_crops(self._pipeline, None if crops is None else crops[row]):
                predictions.append(self._run_single_step(x_t[row], t_B[row], prompts[row], 1.0))
        return torch.cat(predictions)

    def _run_single_step(
        self, x_t: torch.Tensor, t_B: torch.Tensor, prompts: Sequence[Prompt], guidance_scale: float
    ) -> torch.Tensor:
        """Return the model output that the pipeline passes to its scheduler in one step from `x_t`."""
        scheduler = SingleStepScheduler(self._pipeline.scheduler, t_B)
        next_timesteps: AbstractContextManager[None] = nullcontext()
        if self._runner.family.is_flow_map:
            next_B = self._find_next_timesteps(t_B.to(x_t.device))
            next_timesteps = use_next_timesteps(self._pipeline, next_B)
        with autocast_denoiser(self._runner.denoiser, x_t.device, self._runner.precision), next_timesteps:
            self._call_from_latents(x_t, scheduler, prompts, guidance_scale, "latent")
        assert scheduler.model_output is not None
        return scheduler.model_output

    def _find_next_timesteps(self, t_B: torch.Tensor) -> torch.Tensor:
        """Return the first timestep of sampling below each given one, or 0 after the last, [B]."""
        timesteps_T = to_device(self._runner.get_timesteps(self._num_inference_steps), t_B.device)
        is_later_BT = timesteps_T < t_B[:, None] - TIMESTEP_TOLERANCE
        return (timesteps_T * is_later_BT).amax(1)

    def decode(self, latents: torch.Tensor) -> torch.Tensor:
        """Decode latents as the pipeline does after its last step.

        Args:
            latents: x_0 in the layout that the family denoises, [B, ...].

        Returns:
            Images in [0, 1], [B, 3, H, W], with gradients if they are enabled.

        Raises:
            ConfigError: the pipeline cannot decode without taking a step.
        """
        scheduler_without_steps = SingleStepScheduler(self._pipeline.scheduler, torch.empty(0))
        prompts = self._runner.make_empty_prompts(len(latents))
        try:
            output = self._call_from_latents(latents, scheduler_without_steps, prompts, 1.0, "pt")
        except UnboundLocalError as error:  # LCM decodes a variable that only its loop assigns
            name = type(self._pipeline).__name__
            raise ConfigError(f"{name} decodes only finished images: use a method that finishes them") from error
        return self._runner.normalize_images(output)

    def _call_from_latents(
        self,
        latents: torch.Tensor,
        scheduler: SingleStepScheduler,
        prompts: Sequence[Prompt],
        guidance_scale: float,
        output_type: str,
    ) -> BaseOutput:
        """Call the pipeline from `latents`, with a scheduler that has one step or none."""
        arguments = self._runner.arguments(prompts, guidance_scale)
        arguments |= {"generator": torch.Generator(self._runner.device), "output_type": output_type}
        with (
            use_scheduler(self._pipeline, scheduler, scheduler.get_timesteps),
            override_latents(latents, self._pipeline) as extra_kwargs,
            self._reject_other_guidance(len(prompts)) if guidance_scale == 1 else nullcontext(),
        ):
            return self._runner.call(
                arguments | extra_kwargs, steps=1, guidance_scale=guidance_scale, differentiable=True
            )

    @contextmanager
    def _reject_other_guidance(self, num_rows: int) -> Iterator[None]:
        """Context manager that raises ConfigError if one unguided step passes more rows than these to the denoiser."""
        num_seen = 0

        def count_rows(module: torch.nn.Module, args: tuple, kwargs: Kwargs) -> None:
            nonlocal num_seen
            num_seen += len(get_denoiser_input(args, kwargs))
            if num_seen > num_rows:
                raise ConfigError(
                    f"{type(self._pipeline).__name__} guides its predictions even without classifier-free guidance, as "
                    "PAG does, and training needs them unguided: switch that off (model.call_kwargs: {pag_scale: 0}), "
                    "or align the plain pipeline and load the LoRA into this one"
                )

        with self._runner.denoiser.register_forward_pre_hook(count_rows, with_kwargs=True):
            yield

    # -- probes -----------------------------------------------------------------------------------------------------

    def probe(self, t_B: torch.Tensor) -> torch.Tensor:
        """Return the model output for the empty prompt and noise of a fixed seed, [1, ...].

        Args:
            t_B: the timestep, [1].
        """
        scheduler = SingleStepScheduler(self._pipeline.scheduler, t_B)
        arguments = self._runner.arguments([EMPTY_PROMPT], 1.0)
        arguments["generator"] = torch.Generator().manual_seed(0)
        arguments["output_type"] = "latent"
        with (
            use_scheduler(self._pipeline, scheduler, scheduler.get_timesteps),
            self._runner.pause_counting(),
            self._reject_other_guidance(1),
        ):
            self._runner.call(arguments, steps=1)
        assert scheduler.model_output is not None
        return scheduler.model_output

    @torch.no_grad()
    def _needs_scalar_timestep(self, x_t: torch.Tensor, t_B: torch.Tensor, prompt: Prompt) -> bool:
        """Return whether two copies of a row fail with a timestep for each, and succeed with one for both.

        If they do not fit into memory, rows must run one by one as well.
        """
        with_two_timesteps = self._try_two_rows(x_t, torch.cat([t_B, t_B]), prompt)
        if with_two_timesteps == "accepted":
            return False
        with_one_timestep = self._try_two_rows(x_t, t_B, prompt)
        if "out of memory" in (with_two_timesteps, with_one_timestep):
            logger.warning("out of memory with 2 predictions at once; training runs row by row")
            return True
        if with_one_timestep == "rejected":  # for another reason, which recurs in the prediction
            return False
        logger.info("%s takes one timestep at a time: training runs row by row", type(self._pipeline).__name__)
        return True

    def _try_two_rows(
        self, x_t: torch.Tensor, timesteps: torch.Tensor, prompt: Prompt
    ) -> Literal["accepted", "rejected", "out of memory"]:
        """Predict for two copies of a row, with one timestep for each or one for both."""
        # A resumed run measures in another step than an uninterrupted one, so this must not advance dropout.
        with (
            self._runner.pause_counting(),
            fork_global_rngs(self._runner.device),
            torch.compiler.set_stance("force_eager"),
        ):
            try:
                self._run_single_step(torch.cat([x_t, x_t]), timesteps, [prompt, prompt], 1.0)
            except (RuntimeError, TypeError, ValueError, RaggedBatchError) as error:
                return "out of memory" if is_out_of_memory(error) else "rejected"
        return "accepted"

    @torch.no_grad()
    def check_guidance(self, scale: float, x_t: torch.Tensor, t_B: torch.Tensor, prompt: Prompt) -> None:
        """Check on one row that the pipeline's guidance is u + g (c - u).

        Args:
            scale: the guidance scale g, above 1.
            x_t: noised latents, [B, ...], of which the first row is used.
            t_B: their timesteps, [B].
            prompt: the prompt of the first row.

        Raises:
            ConfigError: the pipeline uses another formula.
        """
        x_t = x_t[:1]
        t_B = t_B[:1]
        with self._runner.pause_counting():
            conditional = self.predict(x_t, t_B, [prompt]).float()
            unconditional = self.predict(x_t, t_B, [UnconditionalPrompt(input_images=prompt.input_images)]).float()
            expected = unconditional + scale * (conditional - unconditional)
            actual = self._run_single_step(x_t, t_B, [prompt], scale).float()
        error = float((actual - expected).norm() / expected.norm())
        problem = (
            f"{type(self._pipeline).__name__} does more to its guided predictions than u + g (c - u), which differs "
            f"by {error:.1%}: where it can, switch that off (model.call_kwargs: {{cfg_normalization: false}}, "
            "{guidance_rescale: 0}), else set sampling.guidance_scale to 1, or choose an algorithm with a denoising "
            "loss"
        )
        if not self._runner.guidance.is_linear:
            raise ConfigError(problem)
        is_fp32 = self._runner.denoiser.dtype == torch.float32 and self._runner.precision == torch.float32
        tolerance = 0.01 if is_fp32 else 0.1
        limit = tolerance if is_fp32 else 2 * tolerance  # guidance multiplies the rounding errors of both branches
        report_check(grade_difference("guidance is linear", error, tolerance=tolerance, limit=limit, problem=problem))
