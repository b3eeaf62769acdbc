"""The inputs of encoder-decoders, such as T5, BART and Marian: the prompt for the encoder, the completion for the
decoder. Equal prompts are encoded once."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from transformers import PreTrainedModel
from transformers.modeling_outputs import BaseModelOutput

from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Kwargs
from raftdiff.core.types import pad_rows
from raftdiff.runtime.memory import to_device
from raftdiff.runtime.sharding import is_sharded


class EncoderDecoderInputs:
    """Makes the arguments of an encoder-decoder's `generate` and `forward`.

    Args:
        padding: the token that fills short rows.

    Raises:
        ConfigError: the model does not say which token its decoder begins with.
    """

    def __init__(self, model: PreTrainedModel, padding: int):
        self._model, self._padding = model, padding
        settings = model.generation_config
        if settings.decoder_start_token_id is None:
            raise ConfigError(
                f"this {type(model).__name__} does not say which token its decoder begins with: set "
                "decoder_start_token_id in its generation_config.json"
            )
        first = settings.decoder_start_token_id, settings.forced_bos_token_id
        self.start = [token for token in first if token is not None]
        """The tokens before each completion. In multilingual models, the second one names the language."""

    def inputs(self, prompts: Sequence[Sequence[int]], completions: Sequence[torch.Tensor] = ()) -> Kwargs:
        """The arguments for prompts, and for what precedes each token of their completions, int64 [T], if any.

        Both are padded on the right, because many encoders count positions from the first token, padded or not.
        """
        device = next(self._model.parameters()).device
        ids, mask = (to_device(rows, device) for rows in pad_rows([torch.tensor(prompt) for prompt in prompts]))
        ids, start = ids.masked_fill(~mask, self._padding), torch.tensor(self.start)
        rows = [torch.cat([start, tokens_T[:-1]]) for tokens_T in completions] or [start] * len(prompts)
        arguments = {"attention_mask": mask.long(), "decoder_input_ids": to_device(pad_rows(rows)[0], device)}
        if is_sharded(self._model):  # its weights are gathered in a call of the whole model
            return arguments | {"input_ids": ids}
        different, row_B = torch.cat([ids, mask], 1).unique(dim=0, return_inverse=True)
        ids, mask = different.chunk(2, 1)
        states = self._model.get_encoder()(input_ids=ids.contiguous(), attention_mask=mask).last_hidden_state
        return arguments | {"encoder_outputs": BaseModelOutput(last_hidden_state=states[row_B])}

    def places(self, completions: Sequence[torch.Tensor]) -> torch.Tensor:
        """Where the token before each token of the completions is in the decoder's flattened rows, int64 [N]."""
        mask_BT = pad_rows(completions)[1]
        return torch.nn.functional.pad(mask_BT, (len(self.start) - 1, 0)).flatten().nonzero()[:, 0]
