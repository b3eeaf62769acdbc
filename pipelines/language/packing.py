"""Sequence packing with a shared prompt prefix.

The completions of a prompt are trained in one row of the batch: first the prompt, then the completions one after the
other. Position ids and a 4D attention mask make each completion directly follow the prompt, so the model computes the
prompt only once.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import PreTrainedModel

from raftdiff.runtime import _compat
from raftdiff.runtime.devices.memory import to_device

BACKENDS_WITH_4D_MASK = ("sdpa", "eager")
# Attributes of a transformers config that limit how far a token can attend.
LENGTH_LIMIT_ATTRIBUTES = ("max_position_embeddings", "sliding_window", "attention_chunk_size", "window_size")
# Segment ids. The completions of a row are numbered from 1.
PROMPT_SEGMENT = 0
PADDING_SEGMENT = -1


@dataclass(frozen=True, kw_only=True)
class PackingLimits:
    """Limits on how many completions are packed into one row. The defaults disable packing.

    Attributes:
        max_length: the maximum length of a packed row, in tokens. 0 gives each completion its own row.
        token_cost: the cost of one token in the model's linear layers, as a multiple of the cost of attention for one
            query-key pair.
    """

    max_length: int = 0
    token_cost: int = 0


def get_packing_limits(model: PreTrainedModel) -> PackingLimits:
    """Derive the packing limits from a model's config.

    Returns:
        The limits. They disable packing if the attention backend does not take a 4D mask.
    """
    config = model.config.get_text_config()
    if _compat.get_attention_implementation(config) not in BACKENDS_WITH_4D_MASK:
        return PackingLimits()
    max_length = min(getattr(config, name, None) or sys.maxsize for name in LENGTH_LIMIT_ATTRIBUTES)
    # With hidden size D, a layer has 12 D^2 weights, and a query-key pair costs 2 D.
    return PackingLimits(max_length=max_length, token_cost=6 * config.hidden_size)


class PackedRow:
    """One row of a packed batch: a prompt followed by its completions."""

    def __init__(self, prompt: Sequence[int]):
        self.prompt = torch.tensor(prompt)
        self.completions: list[torch.Tensor] = []
        self.length = len(prompt)

    def has_room(self, num_tokens: int, limits: PackingLimits) -> bool:
        """Return whether another completion fits into this row, and costs no more here than in a new row.

        A new row computes the prompt again. In this row, the kernels also compute the attention to the earlier
        completions, although it is masked.
        """
        prompt_length = len(self.prompt)
        masked_attention_cost = 2 * num_tokens * (self.length - prompt_length)
        prompt_cost = prompt_length * (prompt_length + limits.token_cost)
        return self.length + num_tokens <= limits.max_length and masked_attention_cost <= prompt_cost

    def add(self, completion: torch.Tensor) -> torch.Tensor:
        """Append a completion without its last token, whose logits are not needed.

        Args:
            completion: the token ids, int64 [T].

        Returns:
            For each token, the index in this row whose logits predict it, int64 [T].
        """
        logit_indices_T = torch.arange(self.length - 1, self.length + len(completion) - 1)
        logit_indices_T[:1] = len(self.prompt) - 1  # the first token follows the prompt, not the previous completion
        self.completions.append(completion[:-1])
        self.length += len(completion[:-1])
        return logit_indices_T

    @property
    def input_ids(self) -> torch.Tensor:
        """The token ids of the row, int64 [L]."""
        return torch.cat([self.prompt, *self.completions])

    @property
    def position_ids(self) -> torch.Tensor:
        """The position that each token would have without packing, int64 [L]."""
        prompt_length = len(self.prompt)
        completion_positions = [prompt_length + torch.arange(len(completion)) for completion in self.completions]
        return torch.cat([torch.arange(prompt_length), *completion_positions])

    @property
    def segment_ids(self) -> torch.Tensor:
        """The segment of each token, int64 [L]: `PROMPT_SEGMENT`, or the number of its completion, from 1."""
        lengths = torch.tensor([len(segment) for segment in (self.prompt, *self.completions)])
        return torch.arange(len(lengths)).repeat_interleave(lengths)


@dataclass(frozen=True, kw_only=True)
class PackedBatch:
    """A batch of R packed rows, padded on the right to length L.

    Attributes:
        input_ids: the token ids, int64 [R, L].
        position_ids: see `PackedRow.position_ids`, int64 [R, L].
        segment_ids: see `PackedRow.segment_ids`, int64 [R, L]. Padding has `PADDING_SEGMENT`.
        logit_indices_N: for each completion token, in the order of the samples, the index in the flattened rows whose
            logits predict it, int64 [N].
        has_shared_prompts: whether any row has more than one completion.
    """

    input_ids: torch.Tensor
    position_ids: torch.Tensor
    segment_ids: torch.Tensor
    logit_indices_N: torch.Tensor
    has_shared_prompts: bool

    def attention_mask(self, dtype: torch.dtype) -> torch.Tensor:
        """Build the attention mask.

        Args:
            dtype: the dtype of the 4D mask.

        Returns:
            If completions share a prompt, an additive causal mask, [R, 1, L, L], in which a token attends only to the
            prompt and to its own segment. Otherwise the padding mask, int64 [R, L].
        """
        if not self.has_shared_prompts:
            return (self.segment_ids != PADDING_SEGMENT).long()
        query_segment = self.segment_ids[:, None, :, None]
        key_segment = self.segment_ids[:, None, None, :]
        visible = ((key_segment == PROMPT_SEGMENT) | (key_segment == query_segment)).tril()
        return torch.zeros_like(visible, dtype=dtype).masked_fill(~visible, torch.finfo(dtype).min)


def pack(
    prompts: Sequence[Sequence[int]],
    completions: Sequence[torch.Tensor],
    limits: PackingLimits,
    *,
    pad_token_id: int,
    device: torch.device,
) -> PackedBatch:
    """Pack completions of the same prompt into shared rows.

    Args:
        prompts: the token ids of each sample's prompt.
        completions: the token ids of each sample's completion, int64 [T].
        limits: the model's packing limits.
        pad_token_id: the token that pads short rows.
        device: the device of the returned tensors.
    """
    rows: list[PackedRow] = []
    last_row_of_prompt: dict[tuple[int, ...], int] = {}
    placements = []  # for each completion: its row, and its logit indices within that row
    for prompt, completion in zip(prompts, completions, strict=True):
        row_index = last_row_of_prompt.get(tuple(prompt))
        if row_index is None or not rows[row_index].has_room(len(completion) - 1, limits):
            row_index = len(rows)
            rows.append(PackedRow(prompt))
            last_row_of_prompt[tuple(prompt)] = row_index
        indices_T = rows[row_index].add(completion)
        placements.append((row_index, indices_T))
    row_length = max(row.length for row in rows)
    logit_indices_N = torch.cat([row_index * row_length + indices_T for row_index, indices_T in placements])

    def pad(values: list[torch.Tensor], padding_value: int) -> torch.Tensor:
        return to_device(pad_sequence(values, batch_first=True, padding_value=padding_value), device)

    return PackedBatch(
        input_ids=pad([row.input_ids for row in rows], pad_token_id),
        position_ids=pad([row.position_ids for row in rows], 0),
        segment_ids=pad([row.segment_ids for row in rows], PADDING_SEGMENT),
        logit_indices_N=to_device(logit_indices_N, device),
        has_shared_prompts=len(rows) < len(completions),
    )
