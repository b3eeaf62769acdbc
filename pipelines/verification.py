"""Measure what training assumes about a model, whichever libraries have patched it.

Each check takes a few passes, leaves the weights as they were, and passes its result to `report_check`, which warns if
a difference could be rounding, and raises a `ConfigError` for a larger one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import torch

from raftdiff.core.errors import truncate
from raftdiff.core.policy import Policy
from raftdiff.core.types import Sample
from raftdiff.runtime.checks import Check, Outcome, compute_rounding_limit, grade_difference, report_check
from raftdiff.runtime.devices.batches import is_out_of_memory
from raftdiff.runtime.processes.sharding import swap_parameters
from raftdiff.storage.file_errors import wrap_os_errors

from .lora.adapter import Adapter
from .lora.lora import OutputMismatchError, compute_relative_error

PERTURBATION_STD = 0.01  # of each value of a LoRA; this changes the weights of a large model by about a tenth
LARGE_PERTURBATION_STDS = (0.1, 1.0)  # a loss averages most of a change away; the second may overflow in fp16
MIN_RELATIVE_CHANGE = 1e-5  # smaller changes of an output are rounding, even in fp32
NOISE_FACTOR = 5  # a change counts if it is this many times the rounding, or the spread of identical passes
LOSS_SCALE = 1024  # so that gradients do not underflow in fp16
PREDICTED_CHANGES = (1e-2, 2e-3, 4e-4)  # of the loss, relative to its value: one for each step size that is tried
LARGE_PREDICTED_CHANGE = 0.25  # in bf16, the output of a layer may round those steps away
MAX_SLOPE_RATIO = 2  # between the measured and the predicted change of the loss, either way
MAX_SLOPE_SPREAD = 0.2  # of the measured slopes, relative to the largest; more is rounding or curvature
MAX_ROUNDED_SLOPE_RATIO = 4  # 16 bits may round a part of each step away
SAMPLING_GROWTH = 3  # of rounding errors over the steps of sampling


@dataclass(frozen=True, kw_only=True)
class Verifier:
    """The measurements on one policy."""

    policy: Policy
    adapter: Adapter
    probe: Callable[[], torch.Tensor]
    """Returns the model's output for a fixed input."""
    machine_epsilon: float
    """Of the coarsest dtype that the model computes in."""

    def check_reproducible(self, sample: Sample, steps: int) -> None:
        """Check that the prompt and the seed of a sample give the same image twice, in this many denoising steps."""

        def generate() -> torch.Tensor:
            with self.policy.use_size(sample.size):
                [repeated] = self.policy.sample_in_steps([sample.prompt], [sample.seed], steps)
            assert repeated.image is not None
            return repeated.image

        image = generate()
        error = 0.0
        if sample.image is None or not torch.equal(image, sample.image):
            error = compute_relative_error(generate(), image)  # the sample may be a teacher's, or that of a trajectory
        check = grade_difference(
            "a seed fixes the image",
            error,
            # The kernels of a GPU may add in any order, and one level of a pixel is 0.4%.
            tolerance=max(math.sqrt(self.machine_epsilon), 1 / 255),
            limit=SAMPLING_GROWTH * compute_rounding_limit(self.machine_epsilon),
            problem=(
                f"the same prompt and seed gave two images that differ by {error:.1%}, so evaluations would report "
                "noise as a gain: usually a scheduler or a patch draws from torch's global generator, or keeps state "
                "between calls; choose another model.scheduler, or remove the patch"
            ),
        )
        report_check(check)

    @torch.no_grad()
    def check_base_unchanged(self, original_output: torch.Tensor) -> None:
        """Check that the model without its adapter gives `original_output`, which `probe` gave before it had one."""
        with self.adapter.disabled():
            output = self.probe()
            error = compute_relative_error(output, original_output)
            tolerance = _measure_tolerance(error, output, self.probe)
        check = grade_difference(
            "the base model is unchanged",
            error,
            tolerance=tolerance,
            limit=compute_rounding_limit(self.machine_epsilon),
            problem=(
                f"adding a LoRA changed the output of this model by {error:.2%} even while it is disabled, so the "
                "run would not start from your model: usually another adapter or a patch was switched off; merge "
                "that into the weights, or remove it"
            ),
        )
        report_check(check)

    @torch.no_grad()
    def check_adapter_takes_effect(self) -> None:
        """Check that a change of the LoRA changes the output, and that sampling and the export give that output."""
        name = "the LoRA takes effect"
        output = self.probe()
        with _perturb(self.adapter.parameters(), PERTURBATION_STD):
            changed_output = self.probe()
            effect = compute_relative_error(output, changed_output)
            if not math.isfinite(effect):
                report_check(Check(name=name, outcome="warning", message="the model's output is not finite"))
                return
            advice = (
                "usually the model is traced or caches its outputs, or does not use these layers; pass it without "
                "that optimization, or choose other adapter.targets"
            )
            if effect <= MIN_RELATIVE_CHANGE:
                message = f"changing the LoRA does not change the model's output, so it cannot learn: {advice}"
                report_check(Check(name=name, outcome="failed", value=effect, message=message))
            elif effect <= _measure_tolerance(effect, changed_output, self.probe):
                message = (
                    f"changing the LoRA changes the model's output by {effect:.2%}, hardly more than repeating a pass "
                    f"does. If training has no effect, {advice}"
                )
                report_check(Check(name=name, outcome="warning", value=effect, message=message))
            else:
                report_check(Check(name=name, outcome="passed", value=effect))

            with self.adapter.merge_for_sampling():
                error = compute_relative_error(self.probe(), changed_output)
            if error > effect / 2 + 2 * math.sqrt(self.machine_epsilon):
                self.adapter.can_merge = False  # only a speed-up, which a patched layer may not see

            report_check(self._compare_export())

    def _compare_export(self) -> Check:
        """Save the LoRA, load it again, and compare the two."""
        name = "the export reproduces the LoRA"

        def describe(difference: object) -> str:
            return (
                f"a LoRA of this model does not reproduce it when it is saved and loaded again ({difference}): usually "
                "diffusers or peft cannot load these layers; update them, or choose other adapter.targets"
            )

        with TemporaryDirectory() as scratch:
            with wrap_os_errors(Path(scratch)):
                self.policy.save(Path(scratch), {})
            try:
                self.adapter.check(Path(scratch), self.probe)
            except OutputMismatchError as error:  # the weights are the same
                limit = compute_rounding_limit(self.machine_epsilon)
                return grade_difference(name, error.difference, tolerance=0.0, limit=limit, problem=describe(error))
            except Exception as error:  # diffusers, peft and safetensors each raise their own types
                if is_out_of_memory(error):
                    raise
                return Check(name=name, outcome="failed", message=describe(truncate(str(error)) or repr(error)))
        return Check(name=name, outcome="passed")

    def check_gradient_predicts_loss(self, sample: Sample) -> None:
        """Compare the gradient of a sample's loss with finite differences, in the first and in the last layers."""
        noise = self.policy.draw_noise([sample], torch.Generator().manual_seed(0))
        noise = replace(noise, dropped_B=torch.zeros_like(noise.dropped_B))
        parameters = self.adapter.parameters()

        @torch.no_grad()
        def measure_loss() -> torch.Tensor:
            return self.policy.per_sample_loss([sample], noise)

        try:
            # Merging would also reach layers whose weights the model reads directly, as Hunyuan-DiT's pooler does.
            with self.adapter.without_dropout(), self.adapter.without_merging():
                loss_B = self.policy.per_sample_loss([sample], noise)
                if loss_B.requires_grad:
                    self.policy.backward(LOSS_SCALE * loss_B.sum())
                loss = float(loss_B.detach())
                norms = {parameter: _compute_gradient_norm(parameter) for parameter in parameters}
                if not loss or not math.isfinite(loss + sum(norms.values())):
                    return
                untrained = [parameter for parameter in parameters if not norms[parameter]]
                _check_without_gradient(untrained, measure_loss, self.machine_epsilon)
                trained = [parameter for parameter in parameters if norms[parameter]]
                middle = len(trained) // 2
                for position, group in (("first", trained[:middle]), ("last", trained[middle:])):
                    if group:
                        _check_slope(position, group, loss, measure_loss, self.machine_epsilon)
        finally:
            for parameter in self.policy.parameters():
                parameter.grad = None


def _compute_gradient_norm(parameter: torch.nn.Parameter) -> float:
    return 0.0 if parameter.grad is None else float(parameter.grad.norm()) / LOSS_SCALE


def _check_without_gradient(
    parameters: Sequence[torch.nn.Parameter], measure_loss: Callable[[], torch.Tensor], epsilon: float
) -> None:
    """Check that the loss does not depend on the parameters that have no gradient."""
    if not parameters:
        return
    loss_B = measure_loss()
    changes = []
    for std in LARGE_PERTURBATION_STDS:
        with _perturb(parameters, std):
            changes.append(compute_relative_error(measure_loss(), loss_B))
    change = max(filter(math.isfinite, changes), default=math.nan)
    check = grade_difference(
        "all layers that matter get gradients",
        change,
        # A change that has no effect in exact arithmetic may still change how the model rounds.
        tolerance=max(NOISE_FACTOR * epsilon, _measure_tolerance(change, loss_B, measure_loss)),
        limit=math.sqrt(epsilon),  # a loss averages the rounding errors of the output
        problem=(
            f"some trained layers get no gradient, although changing them changes the loss by {change:.2%}, so "
            "they would never learn: usually a quantization library computes under torch.no_grad(); call the "
            "model's dequantize(), or load it without that library, for example with model.quantization"
        ),
    )
    report_check(check)


def _check_slope(
    position: str,
    parameters: Sequence[torch.nn.Parameter],
    loss: float,
    measure_loss: Callable[[], torch.Tensor],
    epsilon: float,
) -> None:
    """Check that steps along the gradient of some parameters change the loss as predicted, by central differences."""
    squared_norm = sum(_compute_gradient_norm(parameter) ** 2 for parameter in parameters)

    def measure_after_step(step_size: float) -> float:
        values = [p.detach().add(p.grad, alpha=step_size / LOSS_SCALE) for p in parameters if p.grad is not None]
        with swap_parameters(parameters, values):
            return float(measure_loss())

    def measure_ratio(relative_change: float) -> float:
        predicted = relative_change * abs(loss)
        step_size = predicted / squared_norm
        return (measure_after_step(step_size) - measure_after_step(-step_size)) / (2 * predicted)

    name = f"the gradient of the {position} layers predicts the loss"
    is_coarse = epsilon >= torch.finfo(torch.float16).eps
    ratios = []
    for relative_change in PREDICTED_CHANGES:
        ratio = measure_ratio(relative_change)
        if not math.isfinite(ratio):
            report_check(Check(name=name, outcome="warning", message="the loss is not finite after a step"))
            return
        ratios.append(ratio)
        if is_coarse:  # a small step is so noisy that it may match a wrong gradient by chance
            ratio = median(ratios)
        if 1 / MAX_SLOPE_RATIO <= ratio <= MAX_SLOPE_RATIO:
            report_check(Check(name=name, outcome="passed", value=ratio))
            return

    steps_agree = max(ratios) - min(ratios) < MAX_SLOPE_SPREAD * max(map(abs, ratios))
    if is_coarse and not steps_agree:  # otherwise, the curvature over a large step could hide a wrong gradient
        ratio = measure_ratio(LARGE_PREDICTED_CHANGE)
        if 1 / MAX_SLOPE_RATIO <= ratio <= MAX_SLOPE_RATIO:
            report_check(Check(name=name, outcome="passed", value=ratio))
            return

    ratio = median(ratios)
    could_be_rounding = is_coarse and 1 / MAX_ROUNDED_SLOPE_RATIO <= ratio <= MAX_ROUNDED_SLOPE_RATIO
    outcome: Outcome = "failed" if steps_agree and not could_be_rounding else "warning"
    message = (
        f"in the {position} half of the trained layers, the loss changes by {ratio:.2g} times what its gradient "
        "predicts: usually a custom kernel or a quantization library has a wrong backward pass; call the model's "
        "dequantize(), or load it without that library"
    )
    if outcome == "warning":
        message = f"unless it is rounding or curvature, {message}"
    report_check(Check(name=name, outcome=outcome, value=ratio, message=message))


def _perturb(parameters: Sequence[torch.nn.Parameter], std: float) -> AbstractContextManager[None]:
    """Return a context manager that adds fixed noise to parameters."""
    generator = torch.Generator().manual_seed(0)
    values = []
    for parameter in parameters:
        noise = torch.randn(parameter.shape, generator=generator).to(parameter)
        values.append(parameter.detach() + std * noise)
    return swap_parameters(parameters, values)


def _measure_tolerance(change: float, output: torch.Tensor, repeat: Callable[[], torch.Tensor]) -> float:
    """Return the relative change of `output` that is not clearly larger than that in a repetition of it."""
    if change <= MIN_RELATIVE_CHANGE:  # no need for another pass
        return MIN_RELATIVE_CHANGE
    return max(MIN_RELATIVE_CHANGE, NOISE_FACTOR * compute_relative_error(repeat(), output))
