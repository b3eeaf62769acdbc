"""The gradient of a batch, for any loss and any optimizer.

A batch depends only on (run seed, round, index). Its rows, noise and timesteps are sampled for the whole batch on the
CPU, and the rows are then split across processes. So the gradients are the same for any number of processes, and for a
run that is interrupted and resumed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

import torch
from accelerate import Accelerator
from torch.distributed.tensor import DTensor

from raftdiff.config.schema import TrainingConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.policy import Policy
from raftdiff.core.types import Batch, Example, TrainingNoise
from raftdiff.runtime.devices.batches import group_indices, halve_batch_size, is_out_of_memory
from raftdiff.runtime.devices.memory import to_device
from raftdiff.runtime.isolation import seed_torch_rngs
from raftdiff.runtime.processes.reductions import all_reduce_gradients, all_reduce_mean, all_reduce_metrics, any_process
from raftdiff.runtime.processes.sharding import should_shard
from raftdiff.storage.sample_shards import read_examples

from .batches import RoundBatches, make_generator
from .weights import TrainedWeights

ImageRewardFn = Callable[[torch.Tensor, Sequence[str]], torch.Tensor]
LossFn = Callable[[Any, Batch], tuple[torch.Tensor, dict[str, torch.Tensor]]]
"""See `Algorithm.loss`."""
NUM_ROUNDING_EXAMPLES = 32  # passed to `Algorithm.measure_rounding`


class GradientComputer:
    """Leaves the gradient of a batch in the `grad` of the trained weights. All processes must make the same calls.

    Attributes:
        micro_batch_size: the rows of one pass. It is halved if memory runs out.
        rounding: passed to the loss as `Batch.rounding`.
        reward: passed to the loss as `Batch.reward`.
    """

    def __init__(
        self,
        policy: Policy,
        algorithm: Algorithm,
        config: TrainingConfig,
        weights: TrainedWeights,
        *,
        seed: int,
        accelerator: Accelerator,
    ):
        self.policy = policy
        self.algorithm = algorithm
        self.config = config
        self.seed = seed
        self.accelerator = accelerator
        self._weights = weights
        # Gradients also underflow in fp16 layers outside of autocast, such as the VAE on the way back from a reward.
        denoiser_weights = () if policy.denoiser is None else policy.denoiser.parameters()
        uses_fp16 = config.precision == "fp16" or any(weight.dtype == torch.float16 for weight in denoiser_weights)
        self.scaler = torch.amp.GradScaler(policy.device.type, enabled=uses_fp16)
        self._scaled = torch.optim.Optimizer(weights.parameters, {})  # `GradScaler` takes parameters only in this form
        self.micro_batch_size = config.micro_batch_size or config.max_batch_size
        self.rounding = 0.0
        self.reward: ImageRewardFn | None = None

    def start_round(self, batches: RoundBatches, reward: ImageRewardFn | None, *, resumes: bool) -> None:
        """Measure the rounding of the loss, and let the policy cache the reference for samples that repeat."""
        self.reward = reward
        if not resumes and len(batches) > 1 and not self.rounding:
            # All processes take the same rows, since sharded weights need the same passes in each.
            loaded = (read_examples([example])[0] for example in batches.shuffle(0)[:NUM_ROUNDING_EXAMPLES])
            with torch.no_grad():
                self.rounding = all_reduce_mean(self.accelerator, self.algorithm.measure_rounding(self.policy, loaded))
        samples = []
        if batches.size.num_rows > len(batches.examples) * self.accelerator.num_processes:
            samples = list({sample.id: sample for example in batches.examples for sample in example.samples}.values())
        size = self.micro_batch_size
        self.policy.cache_reference(samples[start : start + size] for start in range(0, len(samples), size))

    def compute_batch(
        self, rows: Sequence[Example], round: int, index: int, *, band: tuple[float, float], updates: int
    ) -> dict[str, float]:
        """Compute the gradient of the algorithm's loss. See `compute`.

        Args:
            rows: the examples.
            round: the round number.
            index: the position of the batch in its round, from 0.
            band: the range of the timestep quantiles, with `training.timesteps: balanced`.
            updates: passed to the loss as `Batch.updates`.
        """
        with self.seed_dropout(round, index, "dropout"):
            generator = make_generator(self.seed, round, index, "draw")
            noise = self.policy.draw_noise([row.sample for row in rows], generator)
            if self.config.timesteps == "balanced":
                low, high = band
                noise = replace(noise, quantile_B=low + (high - low) * noise.quantile_B)
            return self.compute(rows, noise, self.algorithm.loss, updates=updates)

    def seed_dropout(self, round: int, index: int, purpose: str) -> AbstractContextManager[None]:
        """Return a context manager that seeds the global generators, because dropout takes none of its own."""
        seed = make_generator(self.seed, round, index, f"{purpose}/{self.accelerator.process_index}").initial_seed()
        return seed_torch_rngs(self.policy.device, seed)

    def backpropagate(self, example: Example) -> None:
        """Compute the gradient of one example in each process, as a trial. Raises ConfigError if memory runs out.

        Its prompt is never dropped, so that gradients also reach the text encoders.
        """
        rows = [example] * self.accelerator.num_processes
        noise = self.policy.draw_noise([row.sample for row in rows], make_generator(self.seed, 0, 0, "draw"))
        noise = replace(noise, dropped_B=torch.zeros_like(noise.dropped_B))
        if self._accumulate_gradients(rows, noise, self.algorithm.loss, updates=0) is None:
            self._halve_micro_batch_size(len(rows))  # raises ConfigError

    def zero_grad(self) -> None:
        """Release the gradients."""
        for parameter in self._weights.parameters:
            parameter.grad = None

    def compute(
        self,
        rows: Sequence[Example],
        noise: TrainingNoise,
        loss: LossFn,
        *,
        updates: int = 0,
        on_retry: Callable[[], None] = lambda: None,
    ) -> dict[str, float]:
        """Compute the unscaled and clipped gradient of a batch over all processes, and return its metrics.

        `on_retry` is called before the batch is repeated, after an overflow in fp16 or after memory has run out.

        Raises:
            ConfigError: the device ran out of memory at micro-batch size 1, or with sharded weights.
        """
        initial_scale = self.scaler.get_scale()  # 1 without fp16
        scale = initial_scale
        while True:
            partial_sums = self._accumulate_gradients(rows, noise, loss, updates=updates)
            # If any process ran out of memory, all retry, so that they agree on the micro-batch size.
            if any_process(self.accelerator, partial_sums is None):
                self.zero_grad()
                self._halve_micro_batch_size(len(rows))
                self.policy.cache_reference(())  # its batches may be too large as well
            else:
                assert partial_sums is not None
                metrics = self._reduce(partial_sums, len(rows))
                has_overflowed = scale > 1 and math.isfinite(metrics["loss"]) and not is_finite(metrics)
                if not has_overflowed:
                    break
                # Skipping the batch, as is usual, would lose whole rounds, which may have only a few.
                self.zero_grad()
                scale /= 2
                self.scaler.update(scale)
            on_retry()
        self.scaler.update(None if is_finite(metrics) else initial_scale)  # otherwise the scale was not the cause
        return metrics

    def _reduce(self, partial_sums: Sequence[tuple[str, torch.Tensor]], num_rows: int) -> dict[str, float]:
        """Add up the gradients and the metrics of all processes, and unscale and clip the gradients."""
        parameters = [parameter for parameter in self._weights.parameters if parameter.requires_grad]
        all_reduce_gradients(self.accelerator, parameters)
        self.scaler.unscale_(self._scaled)
        norm = torch.nn.utils.clip_grad_norm_(parameters, self.config.max_grad_norm)
        if isinstance(norm, DTensor):
            norm = norm.full_tensor()

        # The CPU waits for the device only here, once in a batch.
        gradient_norm, *values = torch.stack([norm] + [value for _, value in partial_sums]).tolist()
        sums = {"loss": 0.0}
        for (name, _), value in zip(partial_sums, values, strict=True):
            sums[name] = sums.get(name, 0.0) + value
        metrics = {name: total / num_rows for name, total in all_reduce_metrics(self.accelerator, sums).items()}
        return metrics | {"gradient_norm": gradient_norm}

    def _halve_micro_batch_size(self, num_rows: int) -> None:
        """Halve the micro-batch size, or the number of rows per process if that is smaller."""
        rows_per_process = math.ceil(num_rows / self.accelerator.num_processes)
        self.micro_batch_size = halve_batch_size(
            min(self.micro_batch_size, rows_per_process),
            "samples at once (training.micro_batch_size)",
            "set a 16-bit model.dtype or model.gradient_checkpointing, or use smaller images or shorter texts",
            fixed=should_shard(self.accelerator),
        )

    def _accumulate_gradients(
        self, rows: Sequence[Example], noise: TrainingNoise, loss: LossFn, *, updates: int
    ) -> list[tuple[str, torch.Tensor]] | None:
        """Accumulate the gradients of this process's rows in micro-batches.

        Returns:
            The name and sum of the loss and of each metric for each micro-batch, as float32 scalars on the device.
            None if the device ran out of memory.
        """
        device = self.policy.device
        partial_sums: list[tuple[str, torch.Tensor]] = []
        try:
            for micro_batch in self._micro_batches([row.sample.size for row in rows]):
                # Under FSDP every rank must run the same passes, so short ranks repeat the last row and drop its loss.
                indices = [min(index, len(rows) - 1) for index in micro_batch]
                num_real_rows = sum(index < len(rows) for index in micro_batch)
                examples = [rows[index] for index in indices]
                batch = Batch(
                    examples=read_examples(examples),
                    weight_B=to_device(torch.tensor([example.weight for example in examples]).float(), device),
                    noise=noise.rows(indices),
                    updates=updates,
                    rounding=self.rounding,
                    use_ema=self._weights.use_ema,
                    use_old_policy=self._weights.use_old,
                    reward=self.reward,
                )
                loss_B, metrics = loss(self.policy, batch)
                self.policy.backward(self.scaler.scale(loss_B[:num_real_rows].sum() / len(rows)))
                # With a `device_map`, a reward is on the device of the VAE.
                for name, value_B in {"loss": loss_B, **metrics}.items():
                    partial_sums.append((name, value_B.detach()[:num_real_rows].sum().float().to(device)))
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            if should_shard(self.accelerator):  # the other processes are waiting in the middle of their pass
                self._halve_micro_batch_size(len(rows))  # raises ConfigError
            return None
        return partial_sums

    def _micro_batches(self, sizes: Sequence[tuple[int, ...]]) -> list[list[int]]:
        """Return the indices of this process's rows in each micro-batch. The images of a micro-batch have one size.

        The batch is cut into blocks of one row per process. With sharded weights, all processes need the same passes,
        so they group the blocks in the same way, and a process without a row in the last block gets an index beyond the
        end.
        """
        rank = self.accelerator.process_index
        num_processes = self.accelerator.num_processes
        block_starts = list(range(0, len(sizes), num_processes))
        if should_shard(self.accelerator):
            padded_sizes = list(sizes) + list(sizes[-1:]) * num_processes
            keys: list[Hashable] = [tuple(padded_sizes[start : start + num_processes]) for start in block_starts]
        else:
            block_starts = [start for start in block_starts if start + rank < len(sizes)]
            keys = [sizes[start + rank] for start in block_starts]
        groups = group_indices(keys, self.micro_batch_size)
        return [[block_starts[block] + rank for block in blocks] for blocks in groups]

    def state(self) -> dict[str, float]:
        """Return the numbers that a checkpoint saves."""
        return {"loss_scale": self.scaler.get_scale(), f"rounding.{self.config.precision}": self.rounding}

    def load_state(self, state: Mapping[str, float]) -> None:
        """Restore a `state`. After a change of the precision, the rounding is measured again."""
        self.rounding = state.get(f"rounding.{self.config.precision}", 0.0)
        if self.scaler.is_enabled():
            self.scaler.load_state_dict(self.scaler.state_dict() | {"scale": state["loss_scale"]})


def is_finite(metrics: Mapping[str, float]) -> bool:
    """Return whether the loss and the gradient of a batch are finite."""
    return math.isfinite(metrics["loss"]) and math.isfinite(metrics["gradient_norm"])
