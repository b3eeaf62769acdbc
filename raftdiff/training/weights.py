"""The trained weights of a policy, and the copies that training keeps of them."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext

import torch
from torch.optim.swa_utils import get_ema_multi_avg_fn

from raftdiff.config.schema import TrainingConfig
from raftdiff.core.errors import WeightsError
from raftdiff.core.policy import Policy
from raftdiff.runtime.processes.sharding import swap_parameters

NUM_UNAVERAGED_UPDATES = 4  # at the start of a run, when the weights are still on their way


class TrainedWeights:
    """The parameters of a policy, their average, and their values at the start of the round.

    Attributes:
        num_updates: how often the optimizer has changed the parameters.
        average: see `TrainingConfig.keeps_average`.
        old: the weights from the start of the round while it trains, after `keep_old`.
    """

    def __init__(self, policy: Policy, config: TrainingConfig):
        self._policy = policy
        self._ema_decay = config.ema_decay
        self.parameters = policy.parameters()
        self.num_updates = 0
        self.average = self._copy() if config.keeps_average else None
        self.old: list[torch.Tensor] | None = None

    def _copy(self) -> list[torch.Tensor]:
        return [parameter.detach().to(self._policy.device, copy=True) for parameter in self.parameters]

    def _use(self, values: list[torch.Tensor] | None) -> AbstractContextManager[None]:
        return nullcontext() if values is None else swap_parameters(self.parameters, values)

    def use_average(self) -> AbstractContextManager[None]:
        """Return a context manager that swaps in the average, if there is one."""
        return self._use(self.average)

    def use_ema(self) -> AbstractContextManager[None]:
        """Return a context manager that swaps in the average, if it is that of `training.ema_decay`."""
        return self._use(self.average if self._ema_decay else None)

    def use_old(self) -> AbstractContextManager[None]:
        """Return a context manager that swaps in the weights from the start of the round, if they are kept."""
        return self._use(self.old)

    def keep_old(self) -> None:
        """Copy the present weights to `old`."""
        self.old = self._copy()

    def update_average(self) -> None:
        """Add the present weights to the average, after `num_updates` has counted them."""
        if self.average is not None:
            update = get_ema_multi_avg_fn(self._get_decay(self.num_updates))
            update(self.average, [parameter.detach().to(self._policy.device) for parameter in self.parameters], None)

    def _get_decay(self, num_updates: int) -> float:
        if self._ema_decay:
            return min(self._ema_decay, (1 + num_updates) / (10 + num_updates))  # it warms up
        count = max(1, num_updates - NUM_UNAVERAGED_UPDATES)
        return (count - 1) / (count + 1)  # weights the averaged updates by 1, 2, 3, ... (arXiv 1212.2002)

    @torch.no_grad()
    def rescale_round(self, num_updates: int, start: float, end: float) -> None:
        """Take what a round of `num_updates` has added to the weights and their average from one scale to another."""
        assert self.old is not None
        averaged_fraction = 0.0  # of a steady change
        for update in range(1, num_updates + 1):
            decay = self._get_decay(max(0, self.num_updates - num_updates + update))
            averaged_fraction = decay * averaged_fraction + (1 - decay) * update / num_updates
        for index, (parameter, old) in enumerate(zip(self.parameters, self.old, strict=True)):
            correction = (end / start - 1) * (parameter - old)
            parameter.add_(correction)
            if self.average is not None:
                self.average[index].add_(correction, alpha=averaged_fraction)

    def state(self) -> dict[str, dict[str, torch.Tensor]]:
        """Copy the weights to the CPU, as the parts `adapter`, `ema` and `old` of `Learner.state`."""
        state = {"adapter": self._policy.adapter_state()}
        for part, values in (("ema", self.average), ("old", self.old)):
            if values is not None:
                with self._use(values):
                    state[part] = self._policy.adapter_state()
        return state

    def load_state(self, state: Mapping[str, Mapping[str, torch.Tensor]]) -> None:
        """Restore a `state`. Raises WeightsError if it does not fit the policy, or lacks the average."""
        if self.average is not None:
            if "ema" not in state:
                raise WeightsError("the checkpoint has no EMA weights; set training.ema_decay to 0 to resume")
            self._policy.load_adapter(state["ema"])
            self.average = self._copy()
        self.old = None
        if "old" in state:
            self._policy.load_adapter(state["old"])
            self.keep_old()
        self._policy.load_adapter(state["adapter"])
