"""The optimizer loop, for any algorithm and any model.

A step depends only on (run seed, round, step). Its rows, noise and timesteps are sampled for the whole batch on the
CPU, and each process takes its share of the rows. So the steps are the same for any number of processes, and for a run
that is interrupted and resumed.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import lru_cache, partial

import torch
from accelerate import Accelerator
from accelerate.utils import gather_object
from torch.distributed.tensor import DTensor

from raftdiff.config.sections import TrainingConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import TrainingError, WeightsError
from raftdiff.core.policy import Policy
from raftdiff.core.types import Batch, Example, Sample, TrainingNoise
from raftdiff.runtime.batches import group_indices, halve_batch_size, is_out_of_memory
from raftdiff.runtime.memory import to_device
from raftdiff.runtime.optimizer import build_optimizer, get_optimizer_tensors, load_optimizer_tensors
from raftdiff.runtime.sharding import should_shard, swap_parameters
from raftdiff.storage.sample_shards import read_examples

ImageReward = Callable[[torch.Tensor, Sequence[str]], torch.Tensor]
SKIPS = 3  # the run stops after this many steps in a row without a finite gradient
ROUNDING_ROWS = 32  # examples that `Algorithm.measure_rounding` gets


class Trainer:
    """Trains the policy. It keeps the optimizer for the whole run; `train` takes the steps of one round.

    Args:
        rounds: number of rounds in the run, for the learning rate schedule.
    """

    def __init__(
        self,
        policy: Policy,
        algorithm: Algorithm,
        config: TrainingConfig,
        *,
        seed: int,
        rounds: int,
        accelerator: Accelerator,
    ):
        self.policy, self.algorithm, self.config = policy, algorithm, config
        self.seed, self.rounds, self.accelerator = seed, rounds, accelerator
        self.parameters = policy.parameters()
        encoders = policy.text_encoder_parameters()
        groups = [self.parameters[: len(self.parameters) - len(encoders)], encoders]
        self.optimizer = build_optimizer([group for group in groups if group], config)
        self.scaler = torch.amp.GradScaler(self.device.type, enabled=config.precision == "fp16")
        self.ema = self._copy_parameters() if config.ema_decay else None
        self.micro_batch_size = config.micro_batch_size or config.batch_size
        self.steps_done = 0
        self.rounding = 0.0
        self._tally: dict[str, float] = {}  # this round's steps, skipped steps, and sums of metrics

    @property
    def device(self) -> torch.device:
        """The device that the policy trains on."""
        return self.policy.device

    def _copy_parameters(self) -> list[torch.Tensor]:
        return [p.detach().to(self.device, copy=True) for p in self.parameters]

    # -- one round ------------------------------------------------------------------------------------------------

    def train(
        self,
        examples: Sequence[Example],
        *,
        round: int,
        learning_rate: float = 1.0,
        first_step: int = 0,
        after_step: Callable[[int, Mapping[str, float]], None] = lambda step, metrics: None,
        reward: ImageReward | None = None,
    ) -> dict[str, float]:
        """Take the optimizer steps of one round.

        Args:
            learning_rate: factor for the configured learning rate.
            first_step: the step to continue from, after `load_state`.
            after_step: called with the number of steps taken and the metrics of the last one.
            reward: for the batches, see `Batch.reward`.

        Returns:
            The mean of each metric over the whole round, including the steps before `first_step`, and the numbers of
            steps and of skipped steps.

        Raises:
            TrainingError: several steps in a row produced values that are not finite.
            ConfigError: the device ran out of memory with one sample.
        """
        steps, _ = count_steps_and_rows(self.config, len(examples))
        self._reward = reward
        order = lru_cache(maxsize=2)(partial(self._order, examples, round))  # a step can reach into the next epoch
        if first_step == 0 and steps > 1 and not self.rounding:
            self._measure_rounding([examples[i] for i in order(0)[:ROUNDING_ROWS]])
        self.policy.cache_reference(self._repeated(examples))
        if first_step == 0:
            self._tally = {"steps": 0.0, "skipped_steps": 0.0}
        in_a_row = 0
        for step in range(first_step, steps):
            self._set_learning_rate(round, step / steps, learning_rate)
            metrics = self._step([examples[i] for i in self._rows(order, len(examples), step)], round, step)
            finite = math.isfinite(metrics["loss"]) and math.isfinite(metrics["gradient_norm"])
            for name, value in (metrics | {"steps": 1.0} if finite else {"skipped_steps": 1.0}).items():
                self._tally[name] = self._tally.get(name, 0.0) + value
            in_a_row = 0 if finite else in_a_row + 1
            if in_a_row >= SKIPS:
                raise TrainingError(
                    f"round {round}, step {step}: the gradient was not finite {SKIPS} times in a row; lower "
                    "training.learning_rate, or train in bf16 or fp32. The last checkpoint is intact"
                )
            after_step(step + 1, metrics)
        counts = {name: self._tally[name] for name in ("steps", "skipped_steps")}
        return {name: total / counts["steps"] for name, total in self._tally.items() if name not in counts} | counts

    @torch.no_grad()
    def _measure_rounding(self, examples: Sequence[Example]) -> None:
        # All processes take the same rows, since sharded weights need the same passes in each.
        loaded = (read_examples([example])[0] for example in examples)
        rounding = self.algorithm.measure_rounding(self.policy, loaded)
        self.rounding = self.total(rounding) / self.accelerator.num_processes

    def _repeated(self, examples: Sequence[Example]) -> Iterator[list[Sample]]:
        """The samples of the examples in batches, if each process trains on them more than once."""
        if count_steps_and_rows(self.config, len(examples))[1] > len(examples) * self.accelerator.num_processes:
            samples = [*{sample.id: sample for example in examples for sample in example.samples}.values()]
            for start in range(0, len(samples), self.micro_batch_size):
                yield samples[start : start + self.micro_batch_size]

    def _step(self, examples: Sequence[Example], round: int, step: int) -> dict[str, float]:
        # In the order of their sizes, so that as few passes as possible are cut short where the size changes.
        rows = sorted(examples, key=lambda example: example.sample.size)
        noise = self.policy.draw_noise([row.sample for row in rows], _generator(self.seed, round, step, "draw"))
        initial_scale = self.scaler.get_scale()  # 1 unless the precision is fp16
        scale = initial_scale
        metrics = self._compute_gradients(rows, noise, step)
        # Scaled gradients overflow until the loss scale is low enough. To skip these steps, as is usual, would lose
        # whole rounds, which may have only a few.
        while scale > 1 and math.isfinite(metrics["loss"]) and not math.isfinite(metrics["gradient_norm"]):
            scale /= 2
            self.scaler.update(scale)
            self.optimizer.zero_grad(set_to_none=True)
            metrics = self._compute_gradients(rows, noise, step)

        if math.isfinite(metrics["gradient_norm"]) and math.isfinite(metrics["loss"]):
            self.scaler.step(self.optimizer)
            self.scaler.update()
            self.steps_done += 1
            self._update_average()
        else:
            self.scaler.update(initial_scale)  # the scale was not the cause
        self.optimizer.zero_grad(set_to_none=True)
        return metrics

    def _compute_gradients(self, rows: Sequence[Example], noise: TrainingNoise, step: int) -> dict[str, float]:
        """Compute the unscaled and clipped gradients of a batch over all processes, and return its metrics."""
        while True:
            found = self._accumulate(rows, noise, step)
            if not self.total(float(found is None)):  # all processes agree on the size
                break
            self.optimizer.zero_grad(set_to_none=True)
            self._shrink(len(rows))
            self.policy.cache_reference(())  # its batches may be too large as well
        assert found is not None
        self._sum_gradients()
        self.scaler.unscale_(self.optimizer)
        norm = torch.nn.utils.clip_grad_norm_(self.parameters, self.config.max_grad_norm)
        norm = norm.full_tensor() if isinstance(norm, DTensor) else norm
        # The CPU waits for the device only here, once in a step.
        gradient_norm, *values = torch.stack([norm, *(value for _, value in found)]).tolist()
        sums = {"loss": 0.0}
        for (name, _), value in zip(found, values, strict=True):
            sums[name] = sums.get(name, 0.0) + value
        metrics = {name: total / len(rows) for name, total in self._sum_over_processes(sums).items()}
        metrics["gradient_norm"] = gradient_norm
        metrics["learning_rate"] = self.optimizer.param_groups[0]["lr"]
        return metrics

    def _shrink(self, rows: int) -> None:
        """Halve the micro-batch size, or a process's share of the batch's `rows` if that is smaller."""
        self.micro_batch_size = halve_batch_size(
            min(self.micro_batch_size, math.ceil(rows / self.accelerator.num_processes)),
            "samples at once (training.micro_batch_size)",
            "set model.dtype: bf16 or model.gradient_checkpointing, or use smaller images or shorter texts",
            fixed=should_shard(self.accelerator),
        )

    def _accumulate(
        self, rows: Sequence[Example], noise: TrainingNoise, step: int
    ) -> list[tuple[str, torch.Tensor]] | None:
        """Accumulate the gradients of this process's share of the rows in micro-batches.

        Returns:
            The sums of the loss and of each metric over each micro-batch, float32 scalars on the device. None if the
            device ran out of memory.
        """
        found: list[tuple[str, torch.Tensor]] = []
        try:
            for turns in self._micro_batches([row.sample.size for row in rows]):
                part, own = [min(i, len(rows) - 1) for i in turns], slice(sum(i < len(rows) for i in turns))
                batch = Batch(
                    examples=read_examples([rows[i] for i in part]),
                    weight_B=to_device(torch.tensor([rows[i].weight for i in part]), self.device),
                    noise=noise.rows(part),
                    updates=step,
                    rounding=self.rounding,
                    use_ema=self.use_ema,
                    reward=self._reward,
                )
                loss_B, metrics = self.algorithm.loss(self.policy, batch)
                self.scaler.scale(loss_B[own].sum() / len(rows)).backward()
                for name, value_B in {"loss": loss_B, **metrics}.items():
                    found.append((name, value_B.detach()[own].sum().float()))
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            if should_shard(self.accelerator):  # the other processes are waiting in the middle of their pass
                self._shrink(len(rows))  # raises ConfigError
            return None
        return found

    def _micro_batches(self, sizes: Sequence[tuple[int, ...]]) -> list[list[int]]:
        """The indices of this process's rows in each pass. The images of a pass have one size.

        With split weights, all processes need the same passes. The last turn then has indices beyond the end, for
        processes that have no row left.
        """
        process, processes = self.accelerator.process_index, self.accelerator.num_processes
        starts = range(0, len(sizes), processes)
        if should_shard(self.accelerator):
            padded = [*sizes, *sizes[-1:] * processes]
            keys: list[Hashable] = [tuple(padded[start : start + processes]) for start in starts]
        else:
            starts = starts[: len(sizes[process::processes])]
            keys = [sizes[start + process] for start in starts]
        return [[starts[i] + process for i in rows] for rows in group_indices(keys, self.micro_batch_size)]

    def _sum_over_processes(self, sums: Mapping[str, float]) -> dict[str, float]:
        """Add up the loss and metrics of all processes. A process without rows in a small batch has only the loss."""
        if self.accelerator.num_processes == 1:
            return dict(sums)
        gathered = gather_object([dict(sums)])
        names = sorted({name for own_sums in gathered for name in own_sums})
        return {name: math.fsum(own_sums.get(name, 0.0) for own_sums in gathered) for name in names}

    def _rows(self, order: Callable[[int], Sequence[int]], examples: int, step: int) -> list[int]:
        """Return the indices of a step's examples, given the order of each epoch. Only the round's last batch may be
        smaller."""
        size, total = self.config.batch_size, count_steps_and_rows(self.config, examples)[1]
        places = [divmod(position, examples) for position in range(step * size, min((step + 1) * size, total))]
        return [order(epoch)[place] for epoch, place in places]

    def _order(self, examples: Sequence[Example], round: int, epoch: int) -> list[int]:
        """The indices of all examples in the order of an epoch."""
        order = torch.randperm(len(examples), generator=_generator(self.seed, round, epoch, "order")).tolist()
        if not self.policy.shares_prompts:
            return order
        return [order[i] for rows in group_indices(examples[i].sample.prompt.id for i in order) for i in rows]

    def _set_learning_rate(self, round: int, progress_in_round: float, share: float) -> None:
        progress = (round - 1 + progress_in_round) / self.rounds
        factor = {"constant": 1.0, "linear": 1 - progress, "cosine": 0.5 * (1 + math.cos(math.pi * progress))}
        warm = min(1.0, (self.steps_done + 1) / (self.config.warmup_steps + 1))
        peaks = self.config.learning_rate, self.config.text_encoder_learning_rate or self.config.learning_rate
        for group, peak in zip(self.optimizer.param_groups, peaks, strict=False):
            group["lr"] = peak * factor[self.config.schedule] * warm * share

    def _update_average(self) -> None:
        """Update the moving average. Its decay warms up as (1 + n) / (10 + n) to the configured value."""
        if self.ema is not None:
            decay = min(self.config.ema_decay, (1 + self.steps_done) / (10 + self.steps_done))
            torch._foreach_lerp_(self.ema, [p.detach() for p in self.parameters], 1 - decay)

    def use_ema(self) -> AbstractContextManager[None]:
        """Context in which the policy uses the moving average of its weights, if it has one."""
        return nullcontext() if self.ema is None else swap_parameters(self.parameters, self.ema)

    # -- processes ------------------------------------------------------------------------------------------------

    def total(self, value: float) -> float:
        """The sum of `value` over the processes."""
        if self.accelerator.num_processes == 1:
            return value
        values = torch.tensor(value, dtype=torch.float64, device=self.accelerator.device)
        return self.accelerator.reduce(values, "sum").item()

    def _sum_gradients(self) -> None:
        """Add up the gradients of all processes in one exchange.

        DistributedDataParallel would do this too, but it wraps the denoiser, and the pipeline needs the original.
        """
        for p in self.parameters:
            if p.grad is None:
                p.grad = torch.zeros_like(p)
        kept_whole = [p for p in self.parameters if not isinstance(p, DTensor)]  # FSDP2 has summed the others
        if self.accelerator.num_processes == 1 or not kept_whole:
            return
        flat = torch.cat([p.grad.flatten() for p in kept_whole])  # type: ignore[union-attr]
        flat = self.accelerator.reduce(flat, "sum")
        for p, grad in zip(kept_whole, flat.split([p.numel() for p in kept_whole]), strict=True):
            p.grad = grad.view_as(p)

    # -- state ----------------------------------------------------------------------------------------------------

    def state(self) -> dict[str, dict[str, torch.Tensor]]:
        """Return the state for a checkpoint: adapter, optimizer, counters, and the moving average if there is one.

        The tensors are not copied: they stay on their devices, may be sharded, and change with the next step.
        """
        counters = {"steps_done": torch.tensor(self.steps_done), "loss_scale": torch.tensor(self.scaler.get_scale())}
        counters |= {f"tally.{name}": torch.tensor(value, dtype=torch.float64) for name, value in self._tally.items()}
        counters[f"rounding.{self.config.precision}"] = torch.tensor(self.rounding, dtype=torch.float64)
        parts = {"adapter": self.policy.adapter_tensors(), "optimizer": get_optimizer_tensors(self.optimizer)}
        parts["counters"] = counters
        if self.ema is not None:
            with self.use_ema():
                parts["ema"] = self.policy.adapter_tensors()
                for name, tensor in parts["ema"].items():
                    if isinstance(tensor, DTensor):  # leaving the context overwrites shards in place
                        parts["ema"][name] = tensor.clone()
        return parts

    def load_state(self, parts: Mapping[str, Mapping[str, torch.Tensor]]) -> None:
        """Restore what `state` returned."""
        if self.ema is not None:
            if "ema" not in parts:
                raise WeightsError("the checkpoint has no moving average; set training.ema_decay to 0 to resume")
            self.policy.load_adapter(parts["ema"])
            self.ema = self._copy_parameters()
        self.policy.load_adapter(parts["adapter"])
        load_optimizer_tensors(self.optimizer, parts["optimizer"], self.device)
        counters = parts["counters"]
        self.steps_done = int(counters["steps_done"])
        self.rounding = float(counters.get(f"rounding.{self.config.precision}", 0.0))  # 0 means to measure it again
        tally = {name.removeprefix("tally."): value for name, value in counters.items() if name.startswith("tally.")}
        self._tally = {name: float(value) for name, value in tally.items()}
        if self.scaler.is_enabled():
            self.scaler.load_state_dict(self.scaler.state_dict() | {"scale": float(counters["loss_scale"])})


def count_steps_and_rows(config: TrainingConfig, examples: int) -> tuple[int, int]:
    """Return the number of optimizer steps in a round with this many examples, and the total rows of their batches."""
    ends = [config.steps * config.batch_size] if config.steps else []
    if config.epochs or not ends:
        ends.append((config.epochs or 1) * examples)
    rows = min(ends) if examples else 0
    return math.ceil(rows / config.batch_size), rows


def _generator(seed: int, round: int, step: int, purpose: str) -> torch.Generator:
    digest = hashlib.sha256(f"{seed}/{round}/{step}/{purpose}".encode()).digest()
    return torch.Generator().manual_seed(int.from_bytes(digest[:8], "little") >> 1)
