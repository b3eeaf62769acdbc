"""The noise schedule that a model was trained on: noised latents, training targets, timesteps, weights, and the
Gaussian steps by which policy gradients sample."""

from __future__ import annotations

import math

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

from raftdiff.config.sections import TrajectorySampler
from raftdiff.core.errors import ConfigError
from raftdiff.pipelines.pipeline_utils import get_denoiser
from raftdiff.runtime.memory import to_device

MODE_SCALE = 1.29  # that of the SD 3 paper and of diffusers' trainer


def is_distilled(pipeline: DiffusionPipeline, schedule: NoiseSchedule) -> bool:
    """Whether a model was distilled to a few steps.

    The pipeline's configuration says so, or its scheduler: only such models are sampled from the very end of a schedule
    that leaves some signal there.
    """
    scheduler = pipeline.scheduler
    from_the_end = scheduler.config.get("timestep_spacing") == "trailing" and not schedule.flow
    return bool(
        type(scheduler).__name__ in ("LCMScheduler", "TCDScheduler")
        or pipeline.config.get("is_distilled")
        or get_denoiser(pipeline).config.get("time_cond_proj_dim")
        or (from_the_end and schedule.forward.alphas_cumprod[-1] > 1e-3)
    )


class NoiseSchedule:
    """x_t and the training target from x_0, by the noise schedule that the model was trained on."""

    def __init__(self, scheduler: SchedulerMixin):
        config = scheduler.config
        self.steps = config.get("num_train_timesteps", 1000)
        self.prediction = config.get("prediction_type", "epsilon")
        self.flow = type(scheduler).__name__.startswith("FlowMatch") or self.prediction == "flow_prediction"
        if self.flow and (most := config.get("sigma_max") or 1.0) > 1:
            raise ConfigError(
                f"its scheduler adds up to {most:g} times as much noise as there is image (EDM), and raftdiff trains "
                "flows that end in noise alone; choose another model"
            )
        # A shift that depends on the image size is for sampling only: diffusers' trainers of such models have none.
        dynamic = config.get("use_dynamic_shifting", False)
        self.shift = 1.0 if dynamic else config.get("shift", config.get("flow_shift")) or 1.0
        if not self.flow:
            if self.prediction not in ("epsilon", "v_prediction", "sample"):
                raise ConfigError(f"{type(scheduler).__name__}: prediction type {self.prediction!r} cannot be trained")
            self.forward = DDPMScheduler.from_config({k: v for k, v in config.items() if k != "snr_shift_scale"})
            if "snr_shift_scale" in config:  # of CogVideoX; only its own schedulers know it
                self.forward.alphas_cumprod = scheduler.alphas_cumprod.float()
            self.last_alpha_bar = 1.0 if config.get("set_alpha_to_one", True) else float(self.forward.alphas_cumprod[0])

    def timesteps(self, quantile_B: torch.Tensor, distribution: str) -> torch.Tensor:
        """Map quantiles in [0, 1), [B], to timesteps: integers for discrete schedules, in (0, steps] for flow matching.

        `logit-normal` is eq. 19 of arXiv 2403.03206 with mean 0 and std 1, `mode` its eq. 20 with s = 1.29. In
        flow matching both are then shifted as the scheduler shifts the steps of sampling, t' = s t / (1 + (s - 1) t),
        as in diffusers' trainer of SD 3. The density of `high-noise` is proportional to t (arXiv 2605.10759), and
        that of `highest-noise` to t^3.
        """
        if distribution == "high-noise":
            quantile_B = quantile_B.sqrt()
        elif distribution == "highest-noise":
            quantile_B = quantile_B.sqrt().sqrt()
        elif distribution == "logit-normal":
            quantile_B = torch.sigmoid(torch.special.ndtri(quantile_B.double().clamp(1e-6, 1 - 1e-6))).float()
        elif distribution == "mode":  # rising in the quantile; the distribution is the same seen from either end
            quantile_B = quantile_B + MODE_SCALE * ((math.pi / 2 * quantile_B).cos().square() - 1 + quantile_B)
        if self.flow and distribution in ("logit-normal", "mode"):
            quantile_B = self.shift * quantile_B / (1 + (self.shift - 1) * quantile_B)
        if self.flow:
            return quantile_B.clamp(1e-3, 1.0) * self.steps
        return (quantile_B * self.steps).long().clamp(max=self.steps - 1)

    def sampler_timesteps(self, quantile_B: torch.Tensor, timesteps: torch.Tensor) -> torch.Tensor:
        """Map quantiles in [0, 1), [B], to the timesteps that a sampler visits, in rising order and equally likely."""
        grid = timesteps.unique()
        t_B = grid[(quantile_B * len(grid)).long().clamp(max=len(grid) - 1)]
        return t_B if self.flow else t_B.round().long()

    def diffuse(self, x0, noise, t_B) -> tuple[torch.Tensor, torch.Tensor]:
        """x_t and the training target, both in the shape of x_0, [B, ...]."""
        if self.flow:
            t = _like(t_B / self.steps, x0)
            return (1 - t) * x0 + t * noise, noise - x0
        x_t = self.forward.add_noise(x0, noise, t_B)
        if self.prediction == "v_prediction":
            return x_t, self.forward.get_velocity(x0, noise, t_B)
        return x_t, noise if self.prediction == "epsilon" else x0

    def optimal_prediction(self, x_t: torch.Tensor, t_B: torch.Tensor) -> torch.Tensor:
        """What a perfect model predicts from x_t if the data are distributed as N(0, I). All [B, ...].

        The means of x_0 and of the noise, given x_t, are alpha x_t / (alpha^2 + sigma^2) and sigma x_t / (alpha^2 +
        sigma^2). The training target is linear in both, so its mean is the target of these means.
        """
        one, zero = torch.ones_like(x_t), torch.zeros_like(x_t)
        signal, spread = self.diffuse(one, zero, t_B)[0], self.diffuse(zero, one, t_B)[0]
        share = x_t / (signal.square() + spread.square())
        return self.diffuse(signal * share, spread * share, t_B)[1]

    def measure_output_std(self, scheduler: SchedulerMixin) -> float:
        """Run a scheduler with the optimal denoiser for N(0, I) data, and return the std of its output.

        Args:
            scheduler: A scheduler whose timesteps are set, on any device. Its tensors are moved to the CPU.

        Returns:
            The standard deviation, which should be 1.
        """
        if type(scheduler).__name__ == "CogVideoXDPMScheduler":  # whose steps have other arguments
            return 1.0
        rescaled = getattr(scheduler, "scale_model_input", lambda x, t: x)
        for name, value in list(vars(scheduler).items()):  # timesteps, and in some schedulers sigmas or other tables
            if isinstance(value, torch.Tensor):
                setattr(scheduler, name, value.cpu())
        with torch.random.fork_rng(devices=[]):  # some schedulers add noise
            torch.default_generator.manual_seed(0)  # torch.manual_seed would also seed the GPUs
            x = torch.randn(1, 3, 64, 64) / rescaled(torch.ones(()), scheduler.timesteps[0])
            for t in scheduler.timesteps:
                prediction = self.optimal_prediction(rescaled(x, t), t.view(1) if self.flow else t.view(1).long())
                x = scheduler.step(prediction, t, x)[0]
        return float(x.std())

    def weight(self, t_B, snr_gamma: float | None) -> torch.Tensor | float:
        """Min-SNR weight of the error, [B] (arXiv 2303.09556, eq. 5); 1 without a gamma."""
        if snr_gamma is None:
            return 1.0
        snr_B = compute_snr(self.forward, t_B).float()
        capped_B = snr_B.clamp(max=snr_gamma)
        return capped_B / {"epsilon": snr_B, "v_prediction": snr_B + 1, "sample": 1.0}[self.prediction]

    def x0(self, prediction: torch.Tensor, x_t: torch.Tensor, t_B: torch.Tensor) -> torch.Tensor:
        """The clean latents that a prediction implies. All [B, ...]."""
        if self.flow:
            return x_t - _like(t_B / self.steps, x_t) * prediction
        if self.prediction == "sample":
            return prediction
        signal, spread = self._signal_and_spread(t_B, x_t)
        if self.prediction == "v_prediction":
            return signal * x_t - spread * prediction
        return (x_t - spread * prediction) / signal

    def noise_weight(self, t_B: torch.Tensor) -> torch.Tensor:
        """The factor that turns a squared error of the prediction into one of the implied noise, [B].

        1 for eps, alpha_t^2 for v, (alpha_t / sigma_t)^2 for x_0, (1 - t)^2 for flow matching.
        """
        if self.flow:
            return (1 - t_B / self.steps).float().square()
        alpha_bar_B = self._alpha_bar(t_B)
        return {
            "epsilon": torch.ones_like(alpha_bar_B),
            "v_prediction": alpha_bar_B,
            "sample": alpha_bar_B / (1 - alpha_bar_B),
        }[self.prediction]

    def check_steps(self, pipeline: DiffusionPipeline, sampler: TrajectorySampler) -> None:
        """Raise ConfigError unless `step` can replace the steps of the pipeline's scheduler."""
        if sampler == "cps" and not self.flow:
            raise ConfigError(
                f"sampling.trajectory_sampler: cps is for flow matching, and {type(pipeline).__name__} has DDIM's "
                "steps, which preserve the coefficients already: leave it out"
            )
        wanted: tuple[type, ...] = (DDIMScheduler, DDPMScheduler)
        if self.flow:
            wanted = (FlowMatchEulerDiscreteScheduler,)
        elif "snr_shift_scale" in pipeline.scheduler.config:
            wanted = (CogVideoXDDIMScheduler,)
        if not isinstance(pipeline.scheduler, wanted):
            raise ConfigError(
                f"{type(pipeline.scheduler).__name__} has no stochastic step with a known density, which policy "
                f"gradients need: set model.scheduler to {wanted[0].__name__}"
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
        """Mean [B, ...] and std [B, 1, ...] of the Gaussian step from the timesteps t_B to next_B, in fp32.

        With a noise level of 0 the step is deterministic, and its std is 0.

        eps- and v-prediction: DDIM (arXiv 2010.02502, eq. 12 and 16) with eta = `noise_level`. A negative next
        timestep is the schedule's own last one. Flow matching: the SDE of Flow-GRPO (arXiv 2505.05470) with a =
        `noise_level`, from sigma = t / 1000 to sigma' < sigma:

            s = a sqrt(sigma / (1 - sigma)), with sigma' for sigma where sigma is 1, in the denominator alone
            mean = x (1 + s^2 / (2 sigma) dt) + v (1 + s^2 (1 - sigma) / (2 sigma)) dt,   dt = sigma' - sigma
            std = s sqrt(-dt)

        or, with the sampler `cps`, coefficients-preserving sampling (arXiv 2509.05952), which splits the noise that x
        has at sigma' into the predicted and new noise and so leaves no more of it than the schedule has there:

            std = sigma' sin(a pi / 2)
            mean = (1 - sigma') (x - sigma v) + sqrt(sigma'^2 - std^2) (x + (1 - sigma) v)
        """
        prediction, x_t = prediction.float(), x_t.float()
        if self.flow:
            sigma, after = _like(t_B / self.steps, x_t).float(), _like(next_B / self.steps, x_t).float()
            if sampler == "cps":
                angle = noise_level * math.pi / 2
                x0, noise = x_t - sigma * prediction, x_t + (1 - sigma) * prediction
                return (1 - after) * x0 + after * math.cos(angle) * noise, after * math.sin(angle)
            dt = after - sigma
            rate = noise_level * (sigma / (1 - torch.where(sigma >= 1, after, sigma))).sqrt()
            drift = rate.square() / (2 * sigma) * dt
            mean = x_t * (1 + drift) + prediction * (dt + drift * (1 - sigma))
            return mean, rate * (-dt).sqrt()
        now, after = _like(self._alpha_bar(t_B), x_t), _like(self._alpha_bar(next_B), x_t)
        x0 = self.x0(prediction, x_t, t_B)
        noise = (x_t - now.sqrt() * x0) / (1 - now).sqrt()
        if self.forward.config.thresholding:
            x0 = self.forward._threshold_sample(x0)
        elif self.forward.config.clip_sample:
            x0 = x0.clamp(-self.forward.config.clip_sample_range, self.forward.config.clip_sample_range)
        std = noise_level * ((1 - after) / (1 - now) * (1 - now / after)).clamp(min=0).sqrt()
        return after.sqrt() * x0 + (1 - after - std.square()).clamp(min=0).sqrt() * noise, std

    def _alpha_bar(self, t_B: torch.Tensor) -> torch.Tensor:
        """The cumulative product of alpha at timesteps, [B]. A negative timestep is the end of sampling."""
        table = to_device(self.forward.alphas_cumprod, t_B.device)
        return torch.where(t_B < 0, self.last_alpha_bar, table[t_B.long().clamp(min=0)])

    def _signal_and_spread(self, t_B: torch.Tensor, x: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        alpha_bar = _like(self._alpha_bar(t_B), x)
        return alpha_bar.sqrt(), (1 - alpha_bar).sqrt()


def gaussian_log_prob(x: torch.Tensor, mean: torch.Tensor, std: torch.Tensor) -> torch.Tensor:
    """Log-density of x, averaged over the latent dimensions, float32 [B]. NaN if the std is 0.

    The authors of DDPO and Flow-GRPO average too, and their clip ranges depend on it.
    """
    log_prob = -((x.float() - mean) / std).square() / 2 - std.log() - math.log(2 * math.pi) / 2
    return log_prob.flatten(1).mean(1)


def _like(value_B: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
    """Reshape [B] to [B, 1, ...], to broadcast with x."""
    return value_B.view(-1, *[1] * (x.dim() - 1))
