"""Optimizer steps, for any algorithm and any model.

A step depends only on (run seed, round, step). Its rows, noise and timesteps are sampled for the whole batch on the
CPU, and the rows are then split across processes. So the steps are the same for any number of processes, and for a run
that is interrupted and resumed.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any

import torch
from accelerate import Accelerator
from torch.distributed.tensor import DTensor
from torch.optim.swa_utils import get_ema_multi_avg_fn

from raftdiff.config.schema import TrainingConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import TrainingError, WeightsError
from raftdiff.core.policy import Policy
from raftdiff.core.types import Batch, Example, Sample, TrainingNoise
from raftdiff.runtime.devices.batches import group_indices, halve_batch_size, is_out_of_memory
from raftdiff.runtime.devices.memory import to_device
from raftdiff.runtime.devices.optimizer import build_optimizer, get_optimizer_tensors, load_optimizer_tensors
from raftdiff.runtime.isolation import seed_torch_rngs
from raftdiff.runtime.processes.distributed import (
    all_reduce_gradients,
    all_reduce_mean,
    all_reduce_metrics,
    any_process,
)
from raftdiff.runtime.processes.sharding import gather_to_cpu, should_shard, swap_parameters
from raftdiff.storage.sample_shards import read_examples
from raftdiff.verdict.advice import format_settings, scale_step_size

from .round_size import RoundSize
from .step_size import NUM_NOISE_BANDS

ImageRewardFn = Callable[[torch.Tensor, Sequence[str]], torch.Tensor]
LossFn = Callable[[Any, Batch], tuple[torch.Tensor, dict[str, torch.Tensor]]]
"""See `Algorithm.loss`."""
MAX_CONSECUTIVE_SKIPS = 3  # the run stops after this many steps in a row without a finite loss and gradient
NUM_ROUNDING_EXAMPLES = 32  # passed to `Algorithm.measure_rounding`


class Trainer:
    """The optimizer of a policy, and the copies of its trained weights. `Learner` decides which steps it takes.

    Attributes:
        ema: the average of the weights, with `training.ema_decay`.
        old: the weights from the start of the round while it trains, after `keep_old_weights`.
    """

    def __init__(
        self, policy: Policy, algorithm: Algorithm, config: TrainingConfig, *, seed: int, accelerator: Accelerator
    ):
        self.policy = policy
        self.algorithm = algorithm
        self.config = config
        self.seed = seed
        self.accelerator = accelerator

        self.parameters = policy.parameters()
        encoder_parameters = policy.text_encoder_parameters()  # the last of `self.parameters`
        model_parameters = self.parameters[: len(self.parameters) - len(encoder_parameters)]
        groups = [group for group in (model_parameters, encoder_parameters) if group]
        self.optimizer = build_optimizer(groups, config)
        # Gradients also underflow in fp16 layers outside of autocast, such as the VAE on the way back from a reward.
        weights = () if policy.denoiser is None else policy.denoiser.parameters()
        has_fp16_weights = any(weight.dtype == torch.float16 for weight in weights)
        self.scaler = torch.amp.GradScaler(self.device.type, enabled=config.precision == "fp16" or has_fp16_weights)
        self.ema = self._copy_parameters() if config.ema_decay else None
        self.old: list[torch.Tensor] | None = None
        self.micro_batch_size = config.micro_batch_size or config.max_batch_size
        self.steps_done = 0
        self.rounding = 0.0
        self._round_totals: dict[str, float] = {}  # this round's steps, skipped steps, and sums of metrics
        self._consecutive_skips = 0
        self._reward: ImageRewardFn | None = None

    @property
    def device(self) -> torch.device:
        """The device that the policy trains on."""
        return self.policy.device

    def _copy_parameters(self) -> list[torch.Tensor]:
        return [parameter.detach().to(self.device, copy=True) for parameter in self.parameters]

    # -- one round ------------------------------------------------------------------------------------------------

    def prepare_round(
        self, examples: Sequence[Example], round: int, size: RoundSize, *, first_step: int
    ) -> Callable[[int], list[Example]]:
        """Prepare a new round, or one that resumes at `first_step`. Return a function that gives a step's examples."""
        # Two epochs are cached, because a batch can reach into the next one.
        epoch_order = lru_cache(maxsize=2)(partial(self._shuffle, examples, round))
        if first_step == 0:
            self._round_totals = {"steps": 0.0, "skipped_steps": 0.0}
            if size.num_steps > 1 and not self.rounding:
                self._measure_rounding([examples[index] for index in epoch_order(0)[:NUM_ROUNDING_EXAMPLES]])
        self.policy.cache_reference(self._iter_reference_batches(examples, size.num_rows))
        self._consecutive_skips = 0
        return lambda step: [examples[index] for index in _get_batch_indices(epoch_order, len(examples), size, step)]

    def step(
        self,
        examples: Sequence[Example],
        rates: Sequence[float],
        *,
        round: int,
        step: int,
        reward: ImageRewardFn | None = None,
    ) -> dict[str, float]:
        """Take one optimizer step, at the rates of the model and its text encoders, and return its metrics.

        Raises:
            TrainingError: the loss or gradient was not finite in `MAX_CONSECUTIVE_SKIPS` steps in a row.
            ConfigError: the device ran out of memory at micro-batch size 1, or with sharded weights.
        """
        self._reward = reward
        for group, rate in zip(self.optimizer.param_groups, rates, strict=False):
            group["lr"] = rate
        with self._seed_dropout(round, step, "dropout"):
            metrics = self._step(examples, round, step)
        if is_finite(metrics):
            self._add_to_totals({**metrics, "steps": 1.0})
            self._consecutive_skips = 0
        else:
            self._add_to_totals({"skipped_steps": 1.0})
            self._consecutive_skips += 1
        if self._consecutive_skips >= MAX_CONSECUTIVE_SKIPS:
            smaller_steps = format_settings(scale_step_size(self.config, self.policy.modality))
            raise TrainingError(
                f"round {round}, step {step}: the gradient was not finite {MAX_CONSECUTIVE_SKIPS} times in a row; "
                f"set {smaller_steps}, or train in bf16 or fp32. The last checkpoint is intact"
            )
        return metrics

    def keep_old_weights(self) -> None:
        """Copy the present weights to `old`, until the round ends."""
        self.old = self._copy_parameters()

    def end_round(self) -> dict[str, float]:
        """Release `old`, and return the means and counts of the round's steps."""
        self.old = None
        counts = {name: self._round_totals[name] for name in ("steps", "skipped_steps")}
        means = {name: total / counts["steps"] for name, total in self._round_totals.items() if name not in counts}
        return means | counts

    @torch.no_grad()
    def rescale_round(self, scale: float, num_steps: int) -> None:
        """Multiply what the last `num_steps` steps, a whole round, have added to the weights and to their EMA."""
        assert self.old is not None
        ema_fraction = self._compute_ema_fraction(num_steps)
        for index, (parameter, old) in enumerate(zip(self.parameters, self.old, strict=True)):
            correction = (scale - 1) * (parameter - old)
            parameter.add_(correction)
            if self.ema is not None:
                self.ema[index].add_(correction, alpha=ema_fraction)

    def use_old_policy(self) -> AbstractContextManager[None]:
        """Return a context manager that swaps in the weights from the start of the round, if they are kept."""
        if self.old is None:
            return nullcontext()
        return swap_parameters(self.parameters, self.old)

    def _add_to_totals(self, values: Mapping[str, float]) -> None:
        for name, value in values.items():
            self._round_totals[name] = self._round_totals.get(name, 0.0) + value

    @torch.no_grad()
    def _measure_rounding(self, examples: Sequence[Example]) -> None:
        # All processes take the same rows, since sharded weights need the same passes in each.
        loaded = (read_examples([example])[0] for example in examples)
        rounding = self.algorithm.measure_rounding(self.policy, loaded)
        self.rounding = all_reduce_mean(self.accelerator, rounding)

    def _iter_reference_batches(self, examples: Sequence[Example], num_rows: int) -> Iterator[list[Sample]]:
        """Yield the distinct samples in micro-batches, but only if each process trains on them more than once."""
        if num_rows <= len(examples) * self.accelerator.num_processes:
            return
        samples_by_id = {}
        for example in examples:
            for sample in example.samples:
                samples_by_id[sample.id] = sample
        samples = list(samples_by_id.values())
        for start in range(0, len(samples), self.micro_batch_size):
            yield samples[start : start + self.micro_batch_size]

    def _shuffle(self, examples: Sequence[Example], round: int, epoch: int) -> list[int]:
        """Return the indices of all examples in the order of an epoch."""
        generator = make_generator(self.seed, round, epoch, "order")
        order = torch.randperm(len(examples), generator=generator).tolist()
        if not self.policy.shares_prompts:
            return order
        # Keep the examples of a prompt together, so that the policy can compute the prompt once for all of them.
        grouped_order = []
        for positions in group_indices(examples[index].sample.prompt.id for index in order):
            grouped_order += [order[position] for position in positions]
        return grouped_order

    # -- one step -------------------------------------------------------------------------------------------------

    @contextmanager
    def _seed_dropout(self, round: int, step: int, purpose: str) -> Iterator[None]:
        """Seed the global generators for one step, because dropout takes no generator of its own."""
        seed = make_generator(self.seed, round, step, f"{purpose}/{self.accelerator.process_index}").initial_seed()
        with seed_torch_rngs(self.device, seed):
            yield

    def backpropagate(self, example: Example, reward: ImageRewardFn | None = None) -> None:
        """Compute the gradients of one example in each process, without an optimizer step. All must call this.

        Args:
            example: the example. Its prompt is never dropped, so that gradients also reach the text encoders.
            reward: passed to the loss as `Batch.reward`.

        Raises:
            ConfigError: the device ran out of memory.
        """
        self._reward = reward
        rows = [example] * self.accelerator.num_processes
        noise = self.policy.draw_noise([row.sample for row in rows], make_generator(self.seed, 0, 0, "draw"))
        noise = replace(noise, dropped_B=torch.zeros_like(noise.dropped_B))
        if self._accumulate_gradients(rows, noise, self.algorithm.loss, updates=0) is None:
            self._halve_micro_batch_size(len(rows))  # raises ConfigError

    def _step(self, examples: Sequence[Example], round: int, step: int) -> dict[str, float]:
        """Take one optimizer step, or skip it if the loss or gradient is not finite. Return its metrics."""
        # Sorted by size, so that as few micro-batches as possible end early because the size changes.
        rows = sorted(examples, key=lambda example: example.sample.size)
        noise = self.policy.draw_noise([row.sample for row in rows], make_generator(self.seed, round, step, "draw"))
        if self.config.timesteps == "balanced":
            noise = replace(noise, quantile_B=self._move_into_band(noise.quantile_B, step))
        metrics = self._compute_gradients(rows, noise, self.algorithm.loss, updates=self._count_updates(step))
        if is_finite(metrics):
            self._apply_gradients(rows, metrics["gradient_norm"])
        self.zero_grad()
        return metrics

    def _move_into_band(self, quantile_B: torch.Tensor, step: int) -> torch.Tensor:
        """Map quantiles, [B], into the band of noise levels whose turn it is."""
        return (self.steps_done % NUM_NOISE_BANDS + quantile_B) / NUM_NOISE_BANDS

    def _count_updates(self, step: int) -> int:
        """Count the changes of the weights in the round before this step."""
        return step

    def _apply_gradients(self, rows: Sequence[Example], norm: float) -> None:
        if self.config.timesteps == "balanced":
            self._normalize_gradients(norm)
        self.optimizer.step()
        self._count_step()

    def _count_step(self) -> None:
        self.steps_done += 1
        self._update_ema()

    def zero_grad(self) -> None:
        """Release the gradients."""
        for parameter in self.parameters:
            parameter.grad = None

    def _compute_gradients(
        self, rows: Sequence[Example], noise: TrainingNoise, loss: LossFn, *, updates: int
    ) -> dict[str, float]:
        """Compute the unscaled and clipped gradients of a batch over all processes, and return its metrics."""
        initial_scale = self.scaler.get_scale()  # 1 without fp16
        scale = initial_scale
        metrics = self._compute_at_loss_scale(rows, noise, loss, updates=updates)
        # Scaled gradients overflow until the loss scale is low enough. Skipping these steps, as is usual, would lose
        # whole rounds, which may have only a few steps. So the step is repeated with a lower scale.
        while scale > 1 and math.isfinite(metrics["loss"]) and not math.isfinite(metrics["gradient_norm"]):
            scale /= 2
            self.scaler.update(scale)
            self.zero_grad()
            metrics = self._compute_at_loss_scale(rows, noise, loss, updates=updates)
        self.scaler.update(None if is_finite(metrics) else initial_scale)  # otherwise the scale was not the cause
        return metrics

    def _compute_at_loss_scale(
        self, rows: Sequence[Example], noise: TrainingNoise, loss: LossFn, *, updates: int
    ) -> dict[str, float]:
        while True:
            partial_sums = self._accumulate_gradients(rows, noise, loss, updates=updates)
            # If any process ran out of memory, all retry, so that they agree on the micro-batch size.
            if not any_process(self.accelerator, partial_sums is None):
                break
            self.zero_grad()
            self._halve_micro_batch_size(len(rows))
            self.policy.cache_reference(())  # its batches may be too large as well
        assert partial_sums is not None

        all_reduce_gradients(self.accelerator, self.parameters)
        self.scaler.unscale_(self.optimizer)
        norm = torch.nn.utils.clip_grad_norm_(self.parameters, self.config.max_grad_norm)
        if isinstance(norm, DTensor):
            norm = norm.full_tensor()

        # The CPU waits for the device only here, once in a step.
        scalars = [norm] + [value for _, value in partial_sums]
        gradient_norm, *values = torch.stack(scalars).tolist()
        sums = {"loss": 0.0}
        for (name, _), value in zip(partial_sums, values, strict=True):
            sums[name] = sums.get(name, 0.0) + value
        metrics = {name: total / len(rows) for name, total in all_reduce_metrics(self.accelerator, sums).items()}
        metrics["gradient_norm"] = gradient_norm
        metrics["learning_rate"] = self.optimizer.param_groups[0]["lr"]
        return metrics

    def _normalize_gradients(self, norm: float) -> None:
        """Scale gradients that were not clipped up to `max_grad_norm`, so that every band of noise counts the same."""
        if not 0 < norm < self.config.max_grad_norm:
            return
        for parameter in self.parameters:
            if parameter.grad is not None:
                parameter.grad.mul_(self.config.max_grad_norm / norm)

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
        partial_sums: list[tuple[str, torch.Tensor]] = []
        try:
            for micro_batch in self._micro_batches([row.sample.size for row in rows]):
                # Under FSDP every rank must run the same passes, so short ranks repeat the last row and drop its loss.
                indices = [min(index, len(rows) - 1) for index in micro_batch]
                num_real_rows = sum(index < len(rows) for index in micro_batch)
                examples = [rows[index] for index in indices]
                batch = Batch(
                    examples=read_examples(examples),
                    weight_B=to_device(torch.tensor([example.weight for example in examples]), self.device),
                    noise=noise.rows(indices),
                    updates=updates,
                    rounding=self.rounding,
                    use_ema=self.use_ema,
                    use_old_policy=self.use_old_policy,
                    reward=self._reward,
                )
                loss_B, metrics = loss(self.policy, batch)
                self.policy.backward(self.scaler.scale(loss_B[:num_real_rows].sum() / len(rows)))
                # With a `device_map`, a reward is on the device of the VAE.
                for name, value_B in {"loss": loss_B, **metrics}.items():
                    partial_sums.append((name, value_B.detach()[:num_real_rows].sum().float().to(self.device)))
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
        micro_batches = []
        for blocks in group_indices(keys, self.micro_batch_size):
            micro_batches.append([block_starts[block] + rank for block in blocks])
        return micro_batches

    # -- EMA ------------------------------------------------------------------------------------------------------

    def _update_ema(self) -> None:
        if self.ema is not None:
            update = get_ema_multi_avg_fn(self._get_ema_decay(self.steps_done))
            update(self.ema, [parameter.detach() for parameter in self.parameters], None)

    def _get_ema_decay(self, steps_done: int) -> float:
        """Return the decay, which warms up to the configured value."""
        return min(self.config.ema_decay or 0.0, (1 + steps_done) / (10 + steps_done))

    def _compute_ema_fraction(self, num_steps: int) -> float:
        """Return the fraction of a steady change over the last `num_steps` steps that the EMA has taken over."""
        fraction = 0.0
        for step in range(1, num_steps + 1):
            decay = self._get_ema_decay(max(0, self.steps_done - num_steps + step))
            fraction = decay * fraction + (1 - decay) * step / num_steps
        return fraction

    def use_ema(self) -> AbstractContextManager[None]:
        """Return a context manager that swaps in the EMA weights, or does nothing if there are none."""
        if self.ema is None:
            return nullcontext()
        return swap_parameters(self.parameters, self.ema)

    # -- state ----------------------------------------------------------------------------------------------------

    def state(self) -> dict[str, dict[str, torch.Tensor]]:
        """Copy the weights, the optimizer and the counters to the CPU. See `Learner.state`."""
        counters = {"steps_done": torch.tensor(self.steps_done), "loss_scale": torch.tensor(self.scaler.get_scale())}
        for name, total in self._round_totals.items():
            counters[f"tally.{name}"] = torch.tensor(total, dtype=torch.float64)
        counters[f"rounding.{self.config.precision}"] = torch.tensor(self.rounding, dtype=torch.float64)
        state = {
            "adapter": self.policy.adapter_state(),
            "optimizer": {name: gather_to_cpu(tensor) for name, tensor in self._get_optimizer_tensors().items()},
            "counters": counters,
        }
        for part, weights in (("ema", self.ema), ("old", self.old)):
            if weights is not None:
                with swap_parameters(self.parameters, weights):
                    state[part] = self.policy.adapter_state()
        return state

    def load_state(self, state: Mapping[str, Mapping[str, torch.Tensor]]) -> None:
        """Restore a `state`. See `Learner.load_state`."""
        if self.ema is not None:
            if "ema" not in state:
                raise WeightsError("the checkpoint has no EMA weights; set training.ema_decay to 0 to resume")
            self.policy.load_adapter(state["ema"])
            self.ema = self._copy_parameters()
        self.old = None
        if "old" in state:
            self.policy.load_adapter(state["old"])
            self.old = self._copy_parameters()
        self.policy.load_adapter(state["adapter"])
        self._load_optimizer_tensors(state["optimizer"])

        counters = state["counters"]
        self.steps_done = int(counters["steps_done"])
        self.rounding = float(counters.get(f"rounding.{self.config.precision}", 0.0))  # 0 means to measure it again
        self._round_totals = read_counters(counters, "tally.")
        if self.scaler.is_enabled():
            scaler_state = self.scaler.state_dict()
            scaler_state["scale"] = float(counters["loss_scale"])
            self.scaler.load_state_dict(scaler_state)

    def _get_optimizer_tensors(self) -> dict[str, torch.Tensor]:
        return get_optimizer_tensors(self.optimizer)

    def _load_optimizer_tensors(self, tensors: Mapping[str, torch.Tensor]) -> None:
        load_optimizer_tensors(self.optimizer, tensors, self.device)


def _get_batch_indices(
    epoch_order: Callable[[int], Sequence[int]], num_examples: int, size: RoundSize, step: int
) -> list[int]:
    """Return the indices of a step's examples."""
    start = math.floor(step * size.batch_size)
    end = min(math.floor((step + 1) * size.batch_size), size.num_rows)
    indices = []
    for row in range(start, end):
        epoch, position = divmod(row, num_examples)
        indices.append(epoch_order(epoch)[position])
    return indices


def read_counters(counters: Mapping[str, torch.Tensor], prefix: str) -> dict[str, float]:
    """Return the counters whose names have a prefix, without it."""
    return {name.removeprefix(prefix): float(value) for name, value in counters.items() if name.startswith(prefix)}


def is_finite(metrics: Mapping[str, float]) -> bool:
    """Return whether the loss and the gradient of a batch are finite."""
    return math.isfinite(metrics["loss"]) and math.isfinite(metrics["gradient_norm"])


def make_generator(seed: int, round: int, step: int, purpose: str) -> torch.Generator:
    """Return a generator that depends on these arguments alone."""
    digest = hashlib.sha256(f"{seed}/{round}/{step}/{purpose}".encode()).digest()
    return torch.Generator().manual_seed(int.from_bytes(digest[:8], "little") >> 1)
