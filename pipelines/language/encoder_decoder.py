"""Inputs for encoder-decoder models, such as T5, BART and Marian.

The encoder gets the prompt and the decoder gets the completion. Identical prompts in a batch are encoded once.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from transformers import PreTrainedModel
from transformers.modeling_outputs import BaseModelOutput

from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Kwargs
from raftdiff.core.types import pad_rows
from raftdiff.runtime.devices.memory import to_device
from raftdiff.runtime.processes.sharding import is_sharded


class EncoderDecoderInputs:
    """Builds the inputs of an encoder-decoder's `generate` and `forward`.

    Attributes:
        start_token_ids: the tokens before each completion. In multilingual models, the second selects the language.

    Raises:
        ConfigError: the model's generation config has no `decoder_start_token_id`.
    """

    def __init__(self, model: PreTrainedModel, pad_token_id: int):
        self._model = model
        self._pad_token_id = pad_token_id
        generation_config = model.generation_config
        if generation_config.decoder_start_token_id is None:
            raise ConfigError(
                f"this {type(model).__name__} has no decoder start token: set decoder_start_token_id in its "
                "generation_config.json"
            )
        self.start_token_ids = [generation_config.decoder_start_token_id]
        if generation_config.forced_bos_token_id is not None:
            self.start_token_ids.append(generation_config.forced_bos_token_id)

    def prepare(self, prompts: Sequence[Sequence[int]], completions: Sequence[torch.Tensor] = ()) -> Kwargs:
        """Build the model's inputs for a batch, and run the encoder once for each distinct prompt.

        Prompts and completions are padded on the right, because many encoders count positions from the first token
        even if it is padding.

        Args:
            prompts: the token ids of each prompt.
            completions: the token ids of each completion, int64 [T], for teacher forcing. Empty for generation.

        Returns:
            `attention_mask`, `decoder_input_ids` and `encoder_outputs`. A sharded model gets `input_ids` instead of
            `encoder_outputs`.
        """
        device = next(self._model.parameters()).device
        input_ids, mask = pad_rows([torch.tensor(prompt) for prompt in prompts])
        input_ids = to_device(input_ids, device)
        mask = to_device(mask, device)
        input_ids = input_ids.masked_fill(~mask, self._pad_token_id)

        start_ids = torch.tensor(self.start_token_ids)
        decoder_rows = [torch.cat([start_ids, tokens_T[:-1]]) for tokens_T in completions]
        if not decoder_rows:
            decoder_rows = [start_ids] * len(prompts)
        decoder_input_ids, _ = pad_rows(decoder_rows)
        inputs = {"attention_mask": mask.long(), "decoder_input_ids": to_device(decoder_input_ids, device)}
        if is_sharded(self._model):  # FSDP gathers the weights in a call of the whole model
            return inputs | {"input_ids": input_ids}

        unique_rows, inverse_B = torch.cat([input_ids, mask], 1).unique(dim=0, return_inverse=True)
        unique_ids, unique_mask = unique_rows.chunk(2, 1)
        encoded = self._model.get_encoder()(input_ids=unique_ids.contiguous(), attention_mask=unique_mask)
        return inputs | {"encoder_outputs": BaseModelOutput(last_hidden_state=encoded.last_hidden_state[inverse_B])}

    def get_logit_indices(self, completions: Sequence[torch.Tensor]) -> torch.Tensor:
        """Find the decoder positions whose logits predict the completion tokens.

        Args:
            completions: the token ids of each completion, int64 [T].

        Returns:
            For each token, the index of the preceding token in the flattened `decoder_input_ids`, int64 [N].
        """
        _, mask_BT = pad_rows(completions)
        shifted_mask = torch.nn.functional.pad(mask_BT, (len(self.start_token_ids) - 1, 0))
        return shifted_mask.flatten().nonzero()[:, 0]
