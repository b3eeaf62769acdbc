"""Measure how far a round has moved a model.

For an image model, the drift is the squared change of the guided prediction since the start of the round, divided by
the base model's squared error at the same input. For a language model, it is the KL divergence per token since the
start of the round. Neither depends on the algorithm, the parameterization of the model, or the rank, alpha and
layers of the LoRA, so one target serves models whose best learning rates differ tenfold (docs/recipe.md). The total
drift of an image model is the same measure since the reference model.

In 16 bits, any change of the weights also changes the rounding errors, which can be as large as the drift of a whole
round. Each input is then computed twice, with a small jitter. The true change is the same for both, but their
rounding errors are independent, and cancel in the product of the changes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import cast

import torch
from accelerate import Accelerator

from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import FP32_ROUNDING, ImagePolicy, Policy, TextPolicy
from raftdiff.core.types import Sample, TrainingNoise
from raftdiff.functional.losses import kl_estimate, mean_square
from raftdiff.runtime.devices.batches import AdaptiveBatcher, group_indices
from raftdiff.runtime.processes.reductions import all_reduce_mean
from raftdiff.storage.sample_shards import read_tensors

from .step_size import NUM_NOISE_BANDS
from .weights import TrainedWeights

NUM_PROBE_SAMPLES = {"image": 4, "text": 16}  # on which the drift is measured
JITTER = 0.05  # the standard deviation of the difference between the two noises of an image
EMBEDDING_JITTER = 0.02  # relative; a few rounding steps of bf16
NUM_LIKELY_TOKENS = 1024  # whose probabilities are kept at each position; all others count as one token
MIN_LOG_PROB = -50.0  # for tokens that a model excludes


class DriftMeter:
    """Measures the drift of each round. All processes get the same values despite rounding, and so take the same steps.

    Args:
        policy: the model that is trained.
        weights: its trained weights.
        base_samples: samples of the base model, of which a few are read at the first `start_round`.
        timesteps: the `training.timesteps`.
        batcher: splits the samples into forward passes.
        accelerator: connects the processes.
    """

    def __init__(
        self,
        policy: Policy,
        weights: TrainedWeights,
        base_samples: Iterable[Sample],
        timesteps: str,
        *,
        batcher: AdaptiveBatcher,
        accelerator: Accelerator,
    ):
        self._policy = policy
        self._weights = weights
        self._base_samples = base_samples
        self._timesteps = timesteps
        self._batcher = batcher
        self._accelerator = accelerator
        self._probe: ImageDriftProbe | TextDriftProbe | None = None
        self._measured_update: int | None = None  # the `num_updates` of the weights that the probe has seen last

    @cached_property
    def _samples(self) -> list[Sample]:
        """Evenly spaced ones among the valid base samples. Raises ConfigError if there are none."""
        valid = [sample for sample in self._base_samples if sample.invalid_reason is None]
        if not valid:
            raise ConfigError("the drift is measured on valid samples of the base model: pass `base_samples`")
        count = NUM_PROBE_SAMPLES[self._policy.modality]
        return [valid[row * len(valid) // count] for row in range(count)]

    def _make_probe(self) -> ImageDriftProbe | TextDriftProbe:
        if isinstance(self._policy, TextPolicy):
            return TextDriftProbe(self._policy, self._samples)
        # In the highest band, a model that predicts noise has almost no error, so one sample would set the drift.
        max_quantile = 1 - 1 / NUM_NOISE_BANDS if self._timesteps == "balanced" else 1.0
        return ImageDriftProbe(cast(ImagePolicy, self._policy), self._samples, self._batcher, max_quantile)

    def start_round(self) -> None:
        """Compare with the start of the round from now on. The last measurement is reused if it is of these weights."""
        if self._probe is not None and self._measured_update == self._weights.num_updates:
            self._probe.restart()
            return
        with self._weights.use_old():
            self._probe = self._make_probe()
        self._measured_update = self._weights.num_updates if self._weights.old is None else None

    def measure(self) -> float:
        """Return the drift since `start_round`: 0 or more, or NaN if the policy outputs NaN."""
        assert self._probe is not None
        self._measured_update = self._weights.num_updates
        return all_reduce_mean(self._accelerator, self._probe.measure())

    def get_total(self) -> float:
        """Return the total drift of an image model, as of the last `start_round` or `measure`."""
        return all_reduce_mean(self._accelerator, cast(ImageDriftProbe, self._probe).get_total())

    def reset(self) -> None:
        """Forget the last measurement, after other weights were loaded."""
        self._probe = None


class ImageDriftProbe:
    """The predictions of a policy for some noised samples.

    Args:
        policy: the policy, with the weights to compare with.
        samples: N valid samples with latents. Their timesteps are spread evenly over the distribution of training.
        batcher: splits the samples into forward passes.
        max_quantile: the part of that distribution to cover, from its lowest noise level.
    """

    @torch.no_grad()
    def __init__(
        self, policy: ImagePolicy, samples: Sequence[Sample], batcher: AdaptiveBatcher, max_quantile: float = 1.0
    ):
        self._policy = policy
        self._batcher = batcher
        self._batches: list[_ProbeBatch] = []
        generator = torch.Generator().manual_seed(0)
        quantile_N = max_quantile * (torch.arange(len(samples)) + 0.5) / len(samples)
        for indices in group_indices([sample.size for sample in samples]):
            batch = read_tensors([samples[index] for index in indices], images=False)
            eps = torch.stack(list(policy.draw_noise(batch, generator).eps))
            jitter = torch.randn(eps.shape, generator=generator)
            none_dropped_B = torch.zeros(len(batch), dtype=torch.bool)
            noises = [
                TrainingNoise(eps=eps + scale * jitter, quantile_B=quantile_N[indices], dropped_B=none_dropped_B)
                for scale in _list_jitters(policy, JITTER)
            ]
            with policy.reference():
                error_B = self._run_batched(partial(_compute_error, policy), batch, noises[0])
            self._batches.append(_ProbeBatch(batch, noises, error_B))
        self._start = self._predict()
        self._latest = self._start

    @torch.no_grad()
    def measure(self) -> float:
        """Return the drift of the samples under the policy's current weights."""
        self._latest = self._predict()
        return self._compare_with(self._start)

    def get_total(self) -> float:
        """Return the drift of the last measurement since the reference model."""
        return self._compare_with(self._reference)

    @cached_property
    def _reference(self) -> list[torch.Tensor]:
        with torch.no_grad(), self._policy.reference():
            return self._predict()

    def _compare_with(self, predictions: Sequence[torch.Tensor]) -> float:
        drifts = []
        for batch, start, latest in zip(self._batches, predictions, self._latest, strict=True):
            change = latest - start
            drifts.append((change[0] * change[-1]).flatten(1).mean(1) / batch.error_B)
        drift_N = torch.cat(drifts)
        # The mean of the roots needs fewer samples than the median.
        root_N = drift_N.sign() * drift_N.abs().sqrt()
        return float(root_N.nanmean().clamp(min=0).square())

    def restart(self) -> None:
        """Compare with the weights of the last measurement from now on."""
        self._start = self._latest

    def _predict(self) -> list[torch.Tensor]:
        """Return the predictions of each batch, [jitters, B, ...]."""
        return [
            torch.stack([self._run_batched(self._policy.predict, batch.samples, noise) for noise in batch.noises])
            for batch in self._batches
        ]

    def _run_batched(
        self,
        compute: Callable[[Sequence[Sample], TrainingNoise], torch.Tensor],
        samples: Sequence[Sample],
        noise: TrainingNoise,
    ) -> torch.Tensor:
        """Return `compute(samples, noise)`, [B, ...], from batches that fit into memory."""
        return torch.stack(self._batcher.run(len(samples), lambda rows: list(compute(samples[rows], noise.rows(rows)))))


def _list_jitters(policy: ImagePolicy | TextPolicy, jitter: float) -> tuple[float, ...]:
    """Return the jitter of each pass over an input. In fp32, one pass is enough."""
    return (0.0,) if policy.log_prob_rounding <= FP32_ROUNDING else (0.0, jitter)


def _compute_error(policy: ImagePolicy, samples: Sequence[Sample], noise: TrainingNoise) -> torch.Tensor:
    output = policy.denoise(samples, noise)
    return mean_square(output.prediction - output.target)


@dataclass(frozen=True)
class _ProbeBatch:
    samples: Sequence[Sample]
    noises: Sequence[TrainingNoise]
    error_B: torch.Tensor
    """The squared error of the reference model."""


class TextDriftProbe:
    """The next-token distributions of a policy along some texts.

    Args:
        policy: the policy, with the weights to compare with.
        samples: valid samples with completions. They run one at a time, because their logits are large.
    """

    def __init__(self, policy: TextPolicy, samples: Sequence[Sample]):
        self._policy = policy
        self._samples = read_tensors(samples)
        self.restart()

    @torch.no_grad()
    def restart(self) -> None:
        """Compare with the present weights from now on. Other tokens may now be the likely ones."""
        jitters = _list_jitters(self._policy, EMBEDDING_JITTER)
        self._texts: list[_ProbeText] = []
        for sample in self._samples:
            distributions = [self._policy.next_token_log_prob(sample, jitter=jitter) for jitter in jitters]
            num_likely = min(NUM_LIKELY_TOKENS, distributions[0].shape[1] - 1)
            token_TK = distributions[0].topk(num_likely).indices
            log_probs = [_merge_unlikely_tokens(log_prob_TV, token_TK) for log_prob_TV in distributions]
            self._texts.append(_ProbeText(sample, token_TK.cpu(), dict(zip(jitters, log_probs, strict=True))))

    @torch.no_grad()
    def measure(self) -> float:
        """Return KL(old policy || current policy) in nats, as a mean over all tokens."""
        divergences = []
        for text in self._texts:
            changes = []
            for jitter, old_TK in text.log_probs.items():
                new_TK = _merge_unlikely_tokens(
                    self._policy.next_token_log_prob(text.sample, jitter=jitter), text.token_TK
                )
                term_TK = old_TK.exp() * kl_estimate(old_TK, new_TK)  # not negative, and their sum is the divergence
                changes.append((new_TK - old_TK).sign() * term_TK.clamp(min=0).sqrt())
            divergences.append((changes[0] * changes[-1]).sum(1))
        return float(torch.cat(divergences).mean().clamp(min=0))


@dataclass(frozen=True)
class _ProbeText:
    sample: Sample
    token_TK: torch.Tensor
    """The most likely tokens at each position."""
    log_probs: dict[float, torch.Tensor]
    """The result of `_merge_unlikely_tokens` for each jitter."""


def _merge_unlikely_tokens(log_prob_TV: torch.Tensor, token_TK: torch.Tensor) -> torch.Tensor:
    """Return the log-probabilities of these tokens, then that of all others together, [T, K + 1] on the CPU."""
    token_TK = token_TK.to(log_prob_TV.device)
    others_T1 = log_prob_TV.scatter(1, token_TK, -math.inf).logsumexp(1, keepdim=True)
    return torch.cat([log_prob_TV.gather(1, token_TK), others_T1], 1).clamp(min=MIN_LOG_PROB).cpu()
