"""The interface through which a policy reads the user's own images or texts."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch

from raftdiff.config.schema import DataConfig
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.user_data import IndexFilter


class OutputEncoder(ABC):
    """Turns the outputs in the user's dataset into samples that a model can train on."""

    @abstractmethod
    def read(
        self, data: DataConfig, *, pairs: bool, wanted: IndexFilter, input_image_folder: Path
    ) -> Iterator[tuple[Any, ...]]:
        """Read the user's dataset row by row.

        Args:
            data: the location and settings of the dataset.
            pairs: whether the rows are preference pairs.
            wanted: a predicate on the zero-based row index. Other rows are skipped.
            input_image_folder: the folder in which to store the input images of the prompts.

        Returns:
            An iterator of `(prompt, output)`, or of `(prompt, chosen, rejected)` with `pairs`.
        """

    @abstractmethod
    def encode(self, prompts: Sequence[Prompt], outputs: Sequence[Any]) -> list[Sample]:
        """Encode user-supplied outputs as training samples."""

    @abstractmethod
    def compute_hash(self) -> str:
        """Return a hash of everything that `encode` depends on."""

    @abstractmethod
    def probe(self) -> torch.Tensor:
        """Encode a fixed output, to check cached results of `encode`. All processes must call this.

        Returns:
            The encoding on the CPU, in the dtype that it was computed in.
        """
