"""HPSv3, a model of human preferences for images (Ma et al. 2025, arXiv:2508.03789).

The model is a Qwen2-VL with a head on the hidden state of a special token that follows an instruction. This module
builds it from transformers' Qwen2-VL and loads the published checkpoint. The instruction is read from the authors'
package, because the scores depend on its exact text.
"""

from __future__ import annotations

import ast
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from accelerate import init_empty_weights
from torch import nn
from transformers import AutoConfig, AutoProcessor, Qwen2VLImageProcessorPil, Qwen2VLModel

from raftdiff.config.schema import Dtype, PositiveInt
from raftdiff.core.errors import MissingExtraError, WeightsError
from raftdiff.core.reward import ModelSize, Reward
from raftdiff.core.types import Modality, Sample

from . import outputs
from .pretrained import (
    describe_source,
    filter_by_prefix,
    find_weights_file,
    format_error,
    load_pretrained,
    parse_dtype,
    read_tensors,
)

REWARD_TOKEN = "<|Reward|>"
NUM_PIXELS = 256 * 28 * 28  # every image is resized to about this area


class HpsV3Reward(Reward):
    """Human preference for the image given the prompt, predicted by HPSv3, a Qwen2-VL trained on comparisons."""

    name = "hpsv3"
    modality: Modality = "image"

    def __init__(
        self,
        checkpoint: str | Path = "MizzenAI/HPSv3",
        *,
        base: str | Path = "Qwen/Qwen2-VL-7B-Instruct",
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "bf16",
        batch_size: PositiveInt = 8,
    ) -> None:
        """Load the checkpoint.

        Args:
            checkpoint: the published file `HPSv3.safetensors`, a folder that contains it, or a Hub ID.
            base: Hub ID or folder of the Qwen2-VL that was fine-tuned. Only its configuration and processor are read.
            revision: branch, tag or commit, if `checkpoint` is a Hub ID.
            device: device of the model.
            dtype: dtype of the Qwen2-VL's weights. The head is always float32.
            batch_size: maximum number of samples in a forward pass.

        Raises:
            ConfigError: the dtype is unknown.
            MissingExtraError: the authors' package is not installed.
            WeightsError: the checkpoint or the processor is missing or belongs to another model.
        """
        self._instruction = _read_instruction()
        path = find_weights_file(checkpoint, "HPSv3.safetensors", revision)
        self.weights_from = describe_source(checkpoint, path)

        self._processor = load_pretrained(AutoProcessor, str(base))
        # The authors resize images with Pillow.
        self._processor.image_processor = load_pretrained(Qwen2VLImageProcessorPil, str(base))
        tokenizer = self._processor.tokenizer
        tokenizer.padding_side = "right"
        tokenizer.add_special_tokens({"additional_special_tokens": [REWARD_TOKEN]})
        self._reward_token_id = tokenizer.convert_tokens_to_ids(REWARD_TOKEN)

        config = load_pretrained(AutoConfig, str(base))
        config.text_config.vocab_size = len(tokenizer)
        state = read_tensors(path)
        vision_state = {name: tensor for name, tensor in state.items() if name.startswith("visual.")}
        text_state = {f"language_model.{name}": tensor for name, tensor in filter_by_prefix("model.", state).items()}
        try:
            with init_empty_weights(include_buffers=False):
                self._model = Qwen2VLModel(config)
                self._head = nn.Sequential(
                    nn.Linear(config.text_config.hidden_size, 1024),
                    nn.ReLU(),
                    nn.Dropout(),
                    nn.Linear(1024, 16),
                    nn.ReLU(),
                    nn.Linear(16, 2),  # the mean and the log standard deviation of the reward
                )
            self._model.load_state_dict(text_state | vision_state, assign=True)
            self._head.load_state_dict(filter_by_prefix("rm_head.", state), assign=True)
        except (RuntimeError, AttributeError) as error:
            raise WeightsError(f"{path} is not an HPSv3 checkpoint of {base}: {format_error(error)}") from error
        # This also rounds the rotary frequencies to the dtype, as in the authors' code.
        self._model.to(device, parse_dtype(dtype)).eval().requires_grad_(False)
        self._head.to(device, torch.float32).eval().requires_grad_(False)
        self.models = [self._model]
        self._device = torch.device(device)
        self._batch_size = batch_size

    @classmethod
    def list_model_sizes(cls, options: Mapping[str, Any]) -> list[ModelSize]:
        """Describe its Qwen2-VL-7B. See `Reward.list_model_sizes`."""
        return [ModelSize(name=str(options["checkpoint"]), parameters=8.3e9, published_bytes=2, loading_bytes=2)]

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, from about -5 to 15. See `Reward.score`."""
        batches = [samples[i : i + self._batch_size] for i in range(0, len(samples), self._batch_size)]
        return torch.cat([self._score_batch(batch) for batch in batches])

    @torch.no_grad()
    def _score_batch(self, samples: Sequence[Sample]) -> torch.Tensor:
        conversations = []
        for sample in samples:
            prompt = sample.prompt.text.replace(REWARD_TOKEN, "")
            text = self._instruction.replace("{text_prompt}", prompt)
            content = [{"type": "image"}, {"type": "text", "text": text}]
            conversations.append([{"role": "user", "content": content}])
        inputs = self._processor(
            text=self._processor.apply_chat_template(conversations, add_generation_prompt=True, tokenize=False),
            images=[outputs.to_pil(sample) for sample in samples],
            size={"shortest_edge": NUM_PIXELS, "longest_edge": NUM_PIXELS},
            padding=True,
            return_tensors="pt",
        ).to(self._device)
        # The model was trained with the index of each token as its position, for image tokens too.
        position_BT = torch.arange(inputs.input_ids.shape[1], device=self._device).expand(inputs.input_ids.shape)
        output = self._model(**inputs, position_ids=position_BT.expand(3, -1, -1), use_cache=False)
        hidden_BD = output.last_hidden_state[inputs.input_ids == self._reward_token_id]
        mean_B, _ = self._head(hidden_BD.float()).unbind(dim=1)
        return mean_B.cpu()


def _read_instruction() -> str:
    """Parse the instruction from the source of the authors' package, so that its dependencies are not needed."""
    package = find_spec("hpsv3")
    if package is None or package.origin is None:
        raise MissingExtraError(
            "the reward hpsv3 needs the instruction text of its authors' package: pip install --no-deps hpsv3"
        )
    path = Path(package.origin).parent / "dataset" / "data_collator_qwen.py"
    constants = {}
    for statement in ast.parse(path.read_text(encoding="utf-8")).body:
        if isinstance(statement, ast.Assign) and isinstance(statement.value, ast.Constant):
            name = ast.unparse(statement.targets[0])
            constants[name] = ast.literal_eval(statement.value)
    return f"{constants['INSTRUCTION']}{constants['prompt_with_special_token']}"
