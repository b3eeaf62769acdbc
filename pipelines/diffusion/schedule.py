"""The noise schedule that a model was trained on.

It defines noised latents, training targets, timestep distributions and loss weights, and the Gaussian sampling steps of
policy gradients. Throughout, x_t = alpha_t x_0 + sigma_t eps. `conversions` defines v and the velocity.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from diffusers import (
    CogVideoXDDIMScheduler,
    DDIMScheduler,
    DDPMScheduler,
    DiffusionPipeline,
    FlowMatchEulerDiscreteScheduler,
    SchedulerMixin,
)
from diffusers.training_utils import compute_snr

from raftdiff.config.schema import TrajectorySampler
from raftdiff.core.errors import ConfigError
from raftdiff.pipelines.pipeline_utils import get_denoiser
from raftdiff.runtime import _compat
from raftdiff.runtime.devices.memory import to_device

from .conversions import eps_to_v, eps_to_x0, v_to_x0, velocity_to_eps, velocity_to_x0, x0_to_eps, x0_to_v

SHIFTED_DISTRIBUTIONS = ("logit-normal", "mode")
NOISE_LEVEL_DISTRIBUTIONS = ("high-noise", "highest-noise", "balanced")
BAND_EDGES = (0.2, 0.7, 0.93, 0.98, 1.0)  # the noise levels at the quartiles of `balanced`
MODE_SCALE = 1.29  # as in the SD 3 paper and in diffusers' training script
# Of alpha^2 and sigma^2 where a velocity divides by them. Stable Diffusion ends at an alpha^2 of 0.0047, but DDPM's
# schedule at 0.00004, which would magnify the model's smallest errors 25,000 times.
MIN_VARIANCE = 0.004


def is_edm(scheduler: SchedulerMixin) -> bool:
    """Return whether a scheduler is for models with the preconditioning of EDM (arXiv 2206.00364, table 1).

    Args:
        scheduler: the scheduler. Its class decides, because a configuration can hold keys that the class ignores.
    """
    parameters = inspect.signature(type(scheduler)).parameters
    return "sigma_data" in parameters and "sigma_max" in parameters


def is_marked_distilled(pipeline: DiffusionPipeline, schedule: NoiseSchedule) -> bool:
    """Return whether a pipeline's configuration or scheduler shows that it is distilled. Many do not."""
    is_stated = states_distillation(pipeline.scheduler, pipeline.config, get_denoiser(pipeline).config)
    return is_stated or has_turbo_schedule(pipeline.scheduler, schedule)


def states_distillation(
    scheduler: object, pipeline_config: Mapping[str, Any], denoiser_config: Mapping[str, Any]
) -> bool:
    """Return whether the parts of a pipeline have a mark that only distilled models have."""
    return bool(
        type(scheduler).__name__ in ("LCMScheduler", "TCDScheduler")
        or pipeline_config.get("is_distilled")  # Flux 2 Klein, Krea 2
        or denoiser_config.get("time_cond_proj_dim")  # the guidance embedding of LCM
        or denoiser_config.get("flow_map")  # FLUX.3
    )


def has_turbo_schedule(scheduler: SchedulerMixin, schedule: NoiseSchedule) -> bool:
    """Return whether sampling starts at the last timestep despite a nonzero terminal SNR, as in SD and SDXL Turbo."""
    starts_at_last_timestep = scheduler.config.get("timestep_spacing") == "trailing" and not schedule.is_flow_matching
    return bool(starts_at_last_timestep and schedule.forward.alphas_cumprod[-1] > 1e-3)


def _compute_noise_level(alpha_bar: torch.Tensor) -> torch.Tensor:
    """Return sigma / (alpha + sigma)."""
    sigma = (1 - alpha_bar).sqrt()
    return sigma / (alpha_bar.sqrt() + sigma)


class NoiseSchedule:
    """The forward process of a diffusion or flow-matching model, and the Gaussian steps that reverse it.

    Attributes:
        steps: the number of training timesteps.
        prediction: the scheduler's `prediction_type`.
        is_flow_matching: whether the model is a flow-matching model.
        shift: the constant timestep shift of flow matching; 1 for none.
        has_dynamic_shift: whether the pipeline computes the shift from the image size instead.
        forward: a `DDPMScheduler` with the schedule. Not set for flow matching.
        last_alpha_bar: the cumulative product of alpha at the end of sampling. Not set for flow matching.

    Raises:
        ConfigError: the schedule or the prediction type is not supported for training.
    """

    def __init__(self, scheduler: SchedulerMixin):
        config = scheduler.config
        self.steps = config.get("num_train_timesteps", 1000)
        self.prediction = config.get("prediction_type", "epsilon")
        self.is_flow_matching = type(scheduler).__name__.startswith("FlowMatch") or self.prediction == "flow_prediction"
        sigma_max = config.get("sigma_max") or 1.0
        if self.is_flow_matching and sigma_max > 1:  # Cosmos 2
            raise ConfigError(
                f"its scheduler adds up to {sigma_max:g} times as much noise as there is image (EDM), and raftdiff "
                "trains flows that end in noise alone; choose another model"
            )
        self.has_dynamic_shift = self.is_flow_matching and config.get("use_dynamic_shifting", False)
        self.shift = 1.0
        if not self.has_dynamic_shift:
            self.shift = config.get("shift", config.get("flow_shift")) or 1.0
        if self.is_flow_matching:
            return
        if self.prediction not in ("epsilon", "v_prediction", "sample"):
            raise ConfigError(f"{type(scheduler).__name__}: prediction type {self.prediction!r} cannot be trained")
        ddpm_config = {key: value for key, value in config.items() if key != "snr_shift_scale"}
        self.forward = DDPMScheduler.from_config(ddpm_config)
        if "snr_shift_scale" in config:  # CogView 3; only CogVideoX's schedulers apply it
            self.forward.alphas_cumprod = scheduler.alphas_cumprod.float()
        self.last_alpha_bar = 1.0 if config.get("set_alpha_to_one", True) else float(self.forward.alphas_cumprod[0])

    # -- training -------------------------------------------------------------------------------------------------

    def timesteps(self, quantile_B: torch.Tensor, distribution: str, shift: float | None = None) -> torch.Tensor:
        """Map quantiles to the training timesteps of a distribution.

        `logit-normal` is eq. 19 of arXiv 2403.03206 with mean 0 and std 1, and `mode` is its eq. 20 with s = 1.29. In
        flow matching, both are then shifted like the sampling steps, t' = s t / (1 + (s - 1) t), as in diffusers'
        training script for SD 3. The density of `high-noise` is proportional to the noise level
        sigma / (alpha + sigma) (arXiv 2605.10759), and that of `highest-noise` to its cube. The noise level is t in
        flow matching, and stands for the same signal-to-noise ratio in every schedule. `balanced` draws a quarter of
        its noise levels from each band between the `BAND_EDGES`.

        Args:
            quantile_B: quantiles in [0, 1), [B].
            distribution: `uniform`, `high-noise`, `highest-noise`, `balanced`, `logit-normal` or `mode`.
            shift: the shift s for this image size, if it is dynamic. Defaults to the constant one.

        Returns:
            Timesteps, [B]: integers in [0, steps) for discrete schedules, floats in (0, steps] for flow matching.
        """
        time_B = quantile_B
        if distribution == "high-noise":
            time_B = quantile_B.sqrt()
        elif distribution == "highest-noise":
            time_B = quantile_B.sqrt().sqrt()
        elif distribution == "balanced":
            level_B = np.interp(quantile_B.numpy(), np.linspace(0, 1, len(BAND_EDGES)), BAND_EDGES)
            time_B = torch.from_numpy(level_B).float()
        elif distribution == "logit-normal":
            normal_B = torch.special.ndtri(quantile_B.double().clamp(1e-6, 1 - 1e-6))
            time_B = torch.sigmoid(normal_B).float()
        elif distribution == "mode":  # mirrored, so that it increases with the quantile; the density is symmetric
            time_B = quantile_B + MODE_SCALE * ((math.pi / 2 * quantile_B).cos().square() - 1 + quantile_B)
        if not self.is_flow_matching and distribution in NOISE_LEVEL_DISTRIBUTIONS:
            noise_level_T = _compute_noise_level(self.forward.alphas_cumprod.to(time_B))
            return torch.searchsorted(noise_level_T, time_B * noise_level_T[-1]).clamp(max=self.steps - 1)
        if not self.is_flow_matching:
            return (time_B * self.steps).long().clamp(max=self.steps - 1)
        if distribution in SHIFTED_DISTRIBUTIONS:
            shift = shift or self.shift
            time_B = shift * time_B / (1 + (shift - 1) * time_B)
        return time_B.clamp(1e-3, 1.0) * self.steps

    @property
    def max_stable_quantile(self) -> float:
        """The quantile of `balanced` at which alpha^2 falls to `MIN_VARIANCE`, if the model predicts noise, or 1."""
        if self.is_flow_matching or self.prediction != "epsilon":
            return 1.0
        alpha_bar = torch.tensor([MIN_VARIANCE, float(self.forward.alphas_cumprod[-1])])
        stable_level, top_level = _compute_noise_level(alpha_bar).tolist()
        return float(np.interp(stable_level / top_level, BAND_EDGES, np.linspace(0, 1, len(BAND_EDGES))))

    def sampler_timesteps(self, quantile_B: torch.Tensor, timesteps: torch.Tensor) -> torch.Tensor:
        """Map quantiles to the timesteps of sampling, in ascending order and with equal probability.

        Args:
            quantile_B: quantiles in [0, 1), [B].
            timesteps: the timesteps that sampling visits. Duplicates count once.

        Returns:
            Timesteps, [B]. For discrete schedules they are rounded to integers.
        """
        grid = timesteps.unique()
        index_B = (quantile_B * len(grid)).long().clamp(max=len(grid) - 1)
        t_B = grid[index_B]
        return t_B if self.is_flow_matching else t_B.round().long()

    def diffuse(self, x0, noise, t_B) -> tuple[torch.Tensor, torch.Tensor]:
        """Add noise to clean latents.

        Args:
            x0: the clean latents, [B, ...].
            noise: standard normal noise, [B, ...].
            t_B: the timesteps, [B].

        Returns:
            x_t and the training target, both [B, ...].
        """
        if self.is_flow_matching:
            t = append_dims(t_B / self.steps, x0)
            return (1 - t) * x0 + t * noise, noise - x0
        x_t = self.forward.add_noise(x0, noise, t_B)
        if self.prediction == "v_prediction":
            return x_t, self.forward.get_velocity(x0, noise, t_B)
        if self.prediction == "epsilon":
            return x_t, noise
        return x_t, x0

    def x0(self, prediction: torch.Tensor, x_t: torch.Tensor, t_B: torch.Tensor) -> torch.Tensor:
        """Convert a model output to the clean latents that it implies.

        Args:
            prediction: the model output, [B, ...].
            x_t: the noised latents, [B, ...].
            t_B: the timesteps, [B].

        Returns:
            The predicted x_0, [B, ...].
        """
        if self.is_flow_matching:
            return velocity_to_x0(prediction, x_t, append_dims(t_B / self.steps, x_t))
        if self.prediction == "sample":
            return prediction
        alpha_bar = append_dims(self._alpha_bar(t_B), x_t)
        alpha = alpha_bar.sqrt()
        sigma = (1 - alpha_bar).sqrt()
        if self.prediction == "v_prediction":
            return v_to_x0(prediction, x_t, alpha, sigma)
        return eps_to_x0(prediction, x_t, alpha, sigma)

    def velocity_weight(self, t_B: torch.Tensor) -> torch.Tensor | float:
        """Compute the factor from the squared error of a prediction to that of the velocity eps - x_0 that it implies.

        It is (alpha + sigma)^2 for v, and that divided by alpha^2 for eps or by sigma^2 for x_0 (see `conversions`).
        Denominators are bounded by `MIN_VARIANCE`.

        Args:
            t_B: the timesteps, [B].

        Returns:
            The weights, float32 [B], or 1.0 for flow matching.
        """
        if self.is_flow_matching:
            return 1.0
        alpha_bar_B = self._alpha_bar(t_B)
        v_weight_B = (alpha_bar_B.sqrt() + (1 - alpha_bar_B).sqrt()).square()
        if self.prediction == "v_prediction":
            return v_weight_B
        variance_B = alpha_bar_B if self.prediction == "epsilon" else 1 - alpha_bar_B
        return v_weight_B / variance_B.clamp(min=MIN_VARIANCE)

    def weight(self, t_B, snr_gamma: float | None) -> torch.Tensor | float:
        """Compute the Min-SNR loss weight (arXiv 2303.09556, eq. 5).

        Args:
            t_B: the timesteps, [B].
            snr_gamma: the value at which the SNR is clipped, or None for no weighting. Must be None for flow matching.

        Returns:
            The weights, float32 [B], or 1.0 if `snr_gamma` is None.
        """
        if snr_gamma is None:
            return 1.0
        snr_B = compute_snr(self.forward, t_B).float()
        clipped_snr_B = snr_B.clamp(max=snr_gamma)
        if self.prediction == "epsilon":
            return clipped_snr_B / snr_B
        if self.prediction == "v_prediction":
            return clipped_snr_B / (snr_B + 1)
        return clipped_snr_B

    # -- testing a scheduler --------------------------------------------------------------------------------------

    def optimal_prediction(self, x_t: torch.Tensor, t_B: torch.Tensor) -> torch.Tensor:
        """Compute the output of the optimal denoiser for N(0, I) data.

        Given x_t, the means of x_0 and of the noise are alpha x_t / (alpha^2 + sigma^2) and sigma x_t / (alpha^2 +
        sigma^2). The training target is linear in both, so its mean is the target of these means.

        Args:
            x_t: the noised latents, [B, ...].
            t_B: the timesteps, [B].

        Returns:
            The model output, [B, ...].
        """
        ones = torch.ones_like(x_t)
        zeros = torch.zeros_like(x_t)
        alpha, _ = self.diffuse(ones, zeros, t_B)
        sigma, _ = self.diffuse(zeros, ones, t_B)
        normalized = x_t / (alpha.square() + sigma.square())
        _, target = self.diffuse(alpha * normalized, sigma * normalized, t_B)
        return target

    def measure_output_std(self, scheduler: SchedulerMixin) -> float:
        """Run a scheduler with the optimal denoiser for N(0, I) data, and return the std of its output.

        Args:
            scheduler: a scheduler whose timesteps are set, on any device. Its tensors are moved to the CPU.

        Returns:
            The standard deviation, which should be 1.
        """
        if type(scheduler).__name__ == "CogVideoXDPMScheduler":  # its `step` takes other arguments
            return 1.0
        for name, value in list(vars(scheduler).items()):  # timesteps, and in some schedulers sigmas or other tables
            if isinstance(value, torch.Tensor):
                setattr(scheduler, name, value.cpu())
        if getattr(scheduler, "begin_index", None):  # image-to-image pipelines skip the first steps
            scheduler.set_begin_index(0)
        with torch.random.fork_rng(devices=[]):  # some schedulers add noise
            torch.default_generator.manual_seed(0)  # torch.manual_seed would also seed the GPUs
            x = torch.randn(1, 3, 64, 64) / scale_model_input(scheduler, torch.ones(()), scheduler.timesteps[0])
            for t in scheduler.timesteps:
                t_B = t.view(1) if self.is_flow_matching else t.view(1).long()
                prediction = self.optimal_prediction(scale_model_input(scheduler, x, t), t_B)
                x = scheduler.step(prediction, t, x)[0]
        return float(x.std())

    # -- Gaussian sampling steps ----------------------------------------------------------------------------------

    def check_steps(self, pipeline: DiffusionPipeline, sampler: TrajectorySampler) -> None:
        """Check that `step` can replace the steps of a pipeline's scheduler.

        Raises:
            ConfigError: the scheduler takes other steps, or `sampler` is `cps` without flow matching.
        """
        if sampler == "cps" and not self.is_flow_matching:
            raise ConfigError(
                f"sampling.trajectory_sampler: cps is for flow matching, and {type(pipeline).__name__} uses DDIM "
                "steps, which already preserve the coefficients: leave it out"
            )
        supported: tuple[type, ...] = (DDIMScheduler, DDPMScheduler)
        if self.is_flow_matching:
            supported = (FlowMatchEulerDiscreteScheduler,)
        elif "snr_shift_scale" in pipeline.scheduler.config:  # CogView 3
            supported = (CogVideoXDDIMScheduler,)
        if not isinstance(pipeline.scheduler, supported):
            raise ConfigError(
                f"{type(pipeline.scheduler).__name__} has no stochastic step with a known density, which policy "
                f"gradients need: set model.scheduler to {supported[0].__name__}"
            )

    def step(
        self,
        prediction: torch.Tensor,
        x_t: torch.Tensor,
        t_B: torch.Tensor,
        next_B: torch.Tensor,
        noise_level: float,
        sampler: TrajectorySampler = "sde",
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Compute the Gaussian distribution of the latents after one sampling step.

        Discrete schedules use DDIM (arXiv 2010.02502, eq. 12 and 16) with eta = `noise_level`. Flow matching uses the
        SDE of Flow-GRPO (arXiv 2505.05470) with a = `noise_level`, from sigma = t / 1000 to sigma' < sigma:

            s = a sqrt(sigma / (1 - sigma)), with sigma' for sigma where sigma is 1, in the denominator alone
            mean = x (1 + s^2 / (2 sigma) dt) + v (1 + s^2 (1 - sigma) / (2 sigma)) dt,   dt = sigma' - sigma
            std = s sqrt(-dt)

        The sampler `cps` is coefficients-preserving sampling (arXiv 2509.05952). It splits the noise at sigma' into
        predicted and new noise, so that the total is no more than the schedule has there:

            std = sigma' sin(a pi / 2)
            mean = (1 - sigma') (x - sigma v) + sqrt(sigma'^2 - std^2) (x + (1 - sigma) v)

        Args:
            prediction: the model output, [B, ...].
            x_t: the current latents, [B, ...].
            t_B: the current timesteps, [B].
            next_B: the next timesteps, [B]. In a discrete schedule, a negative one is the end of sampling.
            noise_level: eta or a. At 0 the step is deterministic, and its std is 0.
            sampler: `sde` or `cps`, for flow matching.

        Returns:
            The mean, float32 [B, ...], and the std, float32 [B, 1, ...].
        """
        prediction = prediction.float()
        x_t = x_t.float()
        if not self.is_flow_matching:
            return self._ddim_step(prediction, x_t, t_B, next_B, noise_level)
        sigma = append_dims(t_B / self.steps, x_t).float()
        sigma_next = append_dims(next_B / self.steps, x_t).float()
        if sampler == "cps":
            return _cps_step(prediction, x_t, sigma, sigma_next, noise_level)
        return _sde_step(prediction, x_t, sigma, sigma_next, noise_level)

    def _ddim_step(
        self, prediction: torch.Tensor, x_t: torch.Tensor, t_B: torch.Tensor, next_B: torch.Tensor, eta: float
    ) -> tuple[torch.Tensor, torch.Tensor]:
        alpha_bar = append_dims(self._alpha_bar(t_B), x_t)
        alpha_bar_next = append_dims(self._alpha_bar(next_B), x_t)
        x0 = self.x0(prediction, x_t, t_B)
        eps = x0_to_eps(x0, x_t, alpha_bar.sqrt(), (1 - alpha_bar).sqrt())
        config = self.forward.config
        if config.thresholding:
            x0 = _compat.threshold_sample(self.forward, x0)  # pixel-space models (DDPM)
        elif config.clip_sample:
            x0 = x0.clamp(-config.clip_sample_range, config.clip_sample_range)
        variance = (1 - alpha_bar_next) / (1 - alpha_bar) * (1 - alpha_bar / alpha_bar_next)
        std = eta * variance.clamp(min=0).sqrt()
        eps_coefficient = (1 - alpha_bar_next - std.square()).clamp(min=0).sqrt()
        mean = alpha_bar_next.sqrt() * x0 + eps_coefficient * eps
        return mean, std

    def _alpha_bar(self, t_B: torch.Tensor) -> torch.Tensor:
        """Look up the cumulative product of alpha, [B]. A negative timestep is the end of sampling."""
        alphas_cumprod = to_device(self.forward.alphas_cumprod, t_B.device)
        return torch.where(t_B < 0, self.last_alpha_bar, alphas_cumprod[t_B.long().clamp(min=0)])


def _sde_step(
    velocity: torch.Tensor, x_t: torch.Tensor, sigma: torch.Tensor, sigma_next: torch.Tensor, noise_level: float
) -> tuple[torch.Tensor, torch.Tensor]:
    dt = sigma_next - sigma
    sigma_below_one = torch.where(sigma >= 1, sigma_next, sigma)
    diffusion = noise_level * (sigma / (1 - sigma_below_one)).sqrt()
    drift = diffusion.square() / (2 * sigma) * dt
    mean = x_t * (1 + drift) + velocity * (dt + drift * (1 - sigma))
    std = diffusion * (-dt).sqrt()
    return mean, std


def _cps_step(
    velocity: torch.Tensor, x_t: torch.Tensor, sigma: torch.Tensor, sigma_next: torch.Tensor, noise_level: float
) -> tuple[torch.Tensor, torch.Tensor]:
    angle = noise_level * math.pi / 2
    x0 = velocity_to_x0(velocity, x_t, sigma)
    eps = velocity_to_eps(velocity, x_t, sigma)
    mean = (1 - sigma_next) * x0 + sigma_next * math.cos(angle) * eps
    std = sigma_next * math.sin(angle)
    return mean, std


def gaussian_log_prob(x: torch.Tensor, mean: torch.Tensor, std: torch.Tensor) -> torch.Tensor:
    """Compute the Gaussian log-density, averaged over the latent dimensions.

    DDPO and Flow-GRPO also average, and their clip ranges depend on it.

    Args:
        x: the points to evaluate, [B, ...].
        mean: the means, [B, ...].
        std: the standard deviations, [B, 1, ...].

    Returns:
        The log-densities, float32 [B]. NaN where the std is 0.
    """
    log_prob = -((x.float() - mean) / std).square() / 2 - std.log() - math.log(2 * math.pi) / 2
    return log_prob.flatten(1).mean(1)


def scale_model_input(scheduler: SchedulerMixin, sample: torch.Tensor, timestep: object) -> torch.Tensor:
    """Return the latents as the denoiser receives them.

    Args:
        scheduler: the scheduler, whose timesteps are set.
        sample: the latents in the scheduler's scale.
        timestep: the current timestep.
    """
    if hasattr(scheduler, "scale_model_input"):  # the FlowMatch schedulers (SD 3, Flux and others) have none
        return scheduler.scale_model_input(sample, timestep)
    return sample


def convert_to_v(scheduler: SchedulerMixin, prediction: torch.Tensor, *step_args, **step_kwargs) -> torch.Tensor:
    """Convert a prediction of the noise or of x_0 to v = alpha eps - sigma x_0 (arXiv 2202.00512).

    The norm of predicted noise is about 1 whatever the image becomes, but that of v follows the image.

    Args:
        scheduler: the scheduler, before its step with this prediction.
        prediction: the model output, [B, C, ...]. A learned variance may follow in C more channels.
        *step_args: the other arguments of `scheduler.step`.
        **step_kwargs: its keyword arguments.

    Returns:
        v, float32 [B, C, ...]. The outputs of v-prediction, flow-matching and EDM models are returned as they are.
    """
    prediction = prediction.float()
    prediction_type = scheduler.config.get("prediction_type", "epsilon")
    if prediction_type not in ("epsilon", "sample") or not hasattr(scheduler, "alphas_cumprod"):
        return prediction
    arguments = inspect.signature(type(scheduler).step).bind(scheduler, prediction, *step_args, **step_kwargs).arguments
    x_t = scale_model_input(scheduler, arguments["sample"], arguments["timestep"]).float()
    prediction = prediction[:, : x_t.shape[1]]
    alpha_bar_T = to_device(scheduler.alphas_cumprod, x_t.device)
    t_B = to_device(torch.as_tensor(arguments["timestep"]), x_t.device).view(-1).float().round().long()
    alpha_bar = append_dims(alpha_bar_T[t_B.clamp(0, len(alpha_bar_T) - 1)], x_t)
    alpha = alpha_bar.sqrt()
    sigma = (1 - alpha_bar).sqrt()
    if prediction_type == "sample":
        return x0_to_v(prediction, x_t, alpha, sigma.clamp(min=math.sqrt(MIN_VARIANCE)))
    return eps_to_v(prediction, x_t, alpha.clamp(min=math.sqrt(MIN_VARIANCE)), sigma)


def append_dims(value_B: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
    """Return a view of `value_B` in the shape [B, 1, ...], which broadcasts with `x`.

    Args:
        value_B: one value for each row, [B].
        x: a batch, [B, ...].
    """
    return value_B.view(-1, *[1] * (x.dim() - 1))
