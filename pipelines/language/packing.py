"""Completions behind one copy of their prompt.

The completions of a prompt are trained in one row of the batch: the prompt, then each completion as if it stood alone
after it, by its positions and by an attention mask. So the model computes the prompt once.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import PreTrainedModel

from raftdiff.runtime.memory import to_device

MASKED = ("sdpa", "eager")  # attention that takes a mask of pairs
REACH = ("max_position_embeddings", "sliding_window", "attention_chunk_size", "window_size")  # in a configuration
PROMPT, PADDING = 0, -1  # owners of tokens; completions are counted from 1


@dataclass(frozen=True, kw_only=True)
class PackingLimits:
    """How much fits behind one prompt."""

    tokens: int = 0
    """The longest row. 0 gives each completion a row of its own."""
    token_cost: int = 0
    """What a token costs in a model's linear layers, in pairs of tokens that attend to each other."""


def get_packing_limits(model: PreTrainedModel) -> PackingLimits:
    """How much fits behind one prompt for a model."""
    config = model.config.get_text_config()
    if config._attn_implementation not in MASKED:
        return PackingLimits()
    longest = [getattr(config, name, None) or sys.maxsize for name in REACH]
    return PackingLimits(
        tokens=min(longest), token_cost=6 * config.hidden_size
    )  # 12 D^2 weights in a layer, 2 D for a pair


class PackedRow:
    """A prompt and the completions behind it."""

    def __init__(self, prompt: Sequence[int]):
        self.prompt = torch.tensor(prompt)
        self.completions: list[torch.Tensor] = []
        self.length = len(prompt)

    def has_room(self, length: int, limits: PackingLimits) -> bool:
        """Whether so many tokens of another completion are computed faster in this row than with a prompt of their own.

        Kernels compute the attention to all earlier tokens of a row, also to those that the mask hides.
        """
        prompt = len(self.prompt)
        hidden, saved = 2 * length * (self.length - prompt), prompt * (prompt + limits.token_cost)
        return self.length + length <= limits.tokens and hidden <= saved

    def add(self, completion: torch.Tensor) -> torch.Tensor:
        """Append a completion without its last token, after which nothing is predicted. Returns the place before each
        of its tokens, int64 [T]."""
        before = torch.arange(self.length - 1, self.length + len(completion) - 1)
        before[:1] = len(self.prompt) - 1
        self.completions.append(completion[:-1])
        self.length += len(completion[:-1])
        return before

    @property
    def ids(self) -> torch.Tensor:
        """The tokens of the row, int64 [L]."""
        return torch.cat([self.prompt, *self.completions])

    @property
    def positions(self) -> torch.Tensor:
        """The position of each token in its own text, int64 [L]."""
        prompt = len(self.prompt)
        return torch.cat([torch.arange(prompt), *(prompt + torch.arange(len(c)) for c in self.completions)])

    @property
    def owners(self) -> torch.Tensor:
        """The completion that each token belongs to, from 1, or PROMPT, int64 [L]."""
        lengths = torch.tensor([len(self.prompt), *map(len, self.completions)])
        return torch.arange(len(lengths)).repeat_interleave(lengths)


@dataclass(frozen=True, kw_only=True)
class PackedBatch:
    """Rows of a batch, padded on the right."""

    ids: torch.Tensor
    """Int64 [R, L]."""
    positions: torch.Tensor
    """Int64 [R, L]."""
    owners: torch.Tensor
    """Int64 [R, L], see `PackedRow.owners`; PADDING beyond the end."""
    before_N: torch.Tensor
    """Where the token before each token of the completions is in the flattened rows, in the order of the samples."""
    shared: bool
    """Whether a row has several completions."""

    def attention_mask(self, dtype: torch.dtype) -> torch.Tensor:
        """The mask of the tokens, int64 [R, L], or if completions share a prompt what is added to the attention of each
        pair of tokens, [R, 1, L, L]."""
        if not self.shared:
            return (self.owners != PADDING).long()
        asking, asked = self.owners[:, None, :, None], self.owners[:, None, None, :]
        visible = ((asked == PROMPT) | (asked == asking)).tril()
        return torch.zeros_like(visible, dtype=dtype).masked_fill(~visible, torch.finfo(dtype).min)


def pack(
    prompts: Sequence[Sequence[int]],
    completions: Sequence[torch.Tensor],
    limits: PackingLimits,
    *,
    padding: int,
    device: torch.device,
) -> PackedBatch:
    """Put completions, int64 [T], behind their prompts.

    Args:
        padding: the token that fills short rows.
        device: of the tensors in the result.
    """
    rows: list[PackedRow] = []
    latest: dict[tuple[int, ...], int] = {}  # the last row of each prompt
    places = []
    for prompt, completion in zip(prompts, completions, strict=True):
        number = latest.get(tuple(prompt))
        if number is None or not rows[number].has_room(len(completion) - 1, limits):
            number = latest[tuple(prompt)] = len(rows)
            rows.append(PackedRow(prompt))
        places.append((number, rows[number].add(completion)))
    length = max(row.length for row in rows)

    def padded(values: Sequence[torch.Tensor], fill: int) -> torch.Tensor:
        return to_device(pad_sequence(list(values), batch_first=True, padding_value=fill), device)

    return PackedBatch(
        ids=padded([row.ids for row in rows], padding),
        positions=padded([row.positions for row in rows], 0),
        owners=padded([row.owners for row in rows], PADDING),
        before_N=to_device(torch.cat([number * length + before_T for number, before_T in places]), device),
        shared=len(rows) < len(completions),
    )
