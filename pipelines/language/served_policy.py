"""A policy whose texts a vLLM server writes, while this process trains.

The server has the same base model. It gets the LoRA as files whenever the LoRA has changed, under a new name, by
`load_lora_adapter` (https://docs.vllm.ai/en/latest/features/lora.html).
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

import torch

from raftdiff.config.schema import RunConfig
from raftdiff.config.sections import VllmConfig
from raftdiff.core.errors import ConfigError, EndpointError
from raftdiff.core.types import Completion, NoiseLevel, Prompt, Sample, pad_rows
from raftdiff.pipelines.lora.files import hash_lora_weights
from raftdiff.pipelines.lora.lora import Lora
from raftdiff.runtime.endpoint import Endpoint
from raftdiff.storage.files import publish_folder, remove

from .policy import LanguagePolicy
from .served import STOP_REASONS, CompletionClient

SETTING = "sampling.vllm.base_url"
ADVICE = "; start vLLM with --enable-lora and VLLM_ALLOW_RUNTIME_LORA_UPDATING=True, and let it read {folder}"
PLAIN = {"top_k": -1, "min_p": 0.0, "repetition_penalty": 1.0}
"""Sampling from the model's own distribution. Without these, vLLM uses the `generation_config` of the base."""
COMPARED = 8  # samples whose log-probabilities are compared with those of the server
MAX_LOG_PROB_GAP = 0.2  # nats a token, on average; rounding to 16 bits causes some hundredths


class ServedPolicy(LanguagePolicy):
    """A language model that is trained here and sampled on the vLLM server at `config.sampling.vllm`.

    The log-probabilities of its samples are computed here, because those of the server are rounded differently.
    """

    adapter: Lora
    _server: CompletionClient
    _adapters: ServedAdapters
    _base: str
    """The name of the base model on the server."""
    _compared: str
    """The last model on the server that was compared with this one."""

    @classmethod
    def from_config(cls, config: RunConfig, *args: Any, **options: Any) -> Self:
        """As for `LanguagePolicy`. Also raises ConfigError if the server's key would travel unencrypted."""
        policy, server = super().from_config(config, *args, **options), config.sampling.vllm
        assert server is not None
        if policy.model.config.is_encoder_decoder:
            raise ConfigError("sampling.vllm is for causal language models, and this is an encoder-decoder; remove it")
        extra = PLAIN | {"logprobs": 0, "return_token_ids": True, "stop_token_ids": policy._ends} | server.extra
        asked = server.model_copy(update={"extra": extra})
        policy._server = CompletionClient(config, asked, server.base_url, what="sampling server", setting=SETTING)
        policy._adapters = ServedAdapters(server, Path(server.adapter_folder).resolve() / config.name)
        policy._base, policy._compared = server.model, ""
        rows = config.training.micro_batch_size or config.training.batch_size
        policy.batch_size = min(policy.batch_size, rows)  # what can be trained at once fits into memory
        return policy

    @torch.no_grad()
    def sample(
        self,
        prompts: Sequence[Prompt],
        seeds: Sequence[int],
        *,
        guidance_scale: float | None = None,
        noise_level: NoiseLevel | None = None,
    ) -> list[Sample]:
        """Generate one completion for each prompt and seed. Raises as `CompletionClient.sample` does.

        Servers may write another text for the same seed.
        """
        with self.adapter.sampling(self.precision):
            adapter = self._adapters.update(self.adapter)
            model = adapter if self.adapter.is_enabled else self._base
            requests = [{"model": model, "prompt": self.prompt_tokens(prompt)} for prompt in prompts]
            samples = self._server.sample(prompts, seeds, requests, self._completion)
            if model != self._compared:
                self._compare([sample for sample in samples if sample.invalid_reason is None][:COMPARED])
                self._compared = model
            return self.run_batched(len(samples), lambda rows: self._with_log_prob(samples[rows]))

    def _completion(self, prompt: Prompt, choice: Mapping[str, Any]) -> Completion:
        try:
            pairs = zip(choice["token_ids"], choice["logprobs"]["token_logprobs"], strict=True)
            tokens_T, log_prob_T = torch.tensor([*pairs], dtype=torch.float64).T
        except (KeyError, TypeError, ValueError):
            raise EndpointError(
                "the sampling server does not return the tokens of its texts (token_ids, logprobs); it must be vLLM "
                "0.10.2 or newer"
            ) from None
        finished = choice["finish_reason"] in STOP_REASONS
        return Completion(
            tokens_T=tokens_T.long(), log_prob_T=log_prob_T.float(), temperature=self.temperature, finished=finished
        )

    def _compare(self, samples: Sequence[Sample]) -> None:
        """Raise ConfigError if the server's log-probabilities, at temperature 1, are not those of this model."""
        if not samples:
            return
        served_BT, mask_BT = pad_rows([sample.log_prob_T(None) for sample in samples])
        apart = float((self.token_log_prob(samples).cpu() - served_BT)[mask_BT].abs().mean())
        if not apart <= MAX_LOG_PROB_GAP:
            raise ConfigError(
                f"the sampling server has another base: the log-probabilities of its tokens differ by {apart:.2g} on "
                f"average from those of model.path; serve that model there, as {self._base!r} (sampling.vllm.model)"
            )

    def _with_log_prob(self, samples: Sequence[Sample]) -> list[Sample]:
        log_prob_BT = self.log_prob(samples, [None] * len(samples)).cpu()
        known = []
        for sample, log_prob_T in zip(samples, log_prob_BT, strict=True):
            assert sample.completion is not None
            own_T = log_prob_T[: len(sample.completion.tokens_T)].clone()
            known.append(replace(sample, completion=replace(sample.completion, log_prob_T=own_T)))
        return known if self._value_head is None else self._with_values(known)


class ServedAdapters:
    """The LoRAs of a run on a vLLM server: the newest one is loaded, and older ones are unloaded.

    Args:
        folder: where the files of the LoRA are handed over. It has a folder for each LoRA that is loaded.
    """

    def __init__(self, server: VllmConfig, folder: Path) -> None:
        server = server.model_copy(
            update={"retries": 1}
        )  # for a LoRA that does not fit, vLLM reports an error of its own
        self._load, self._unload = (
            Endpoint(
                server.base_url,
                path,
                server,
                what="sampling server",
                setting=SETTING,
                advice=ADVICE.format(folder=folder),
            )
            for path in ("load_lora_adapter", "unload_lora_adapter")
        )
        self._folder, self._loaded = folder, ""

    def update(self, adapter: Lora) -> str:
        """Load a LoRA unless the server has it already. Returns its name there.

        Raises:
            ConfigError: the server cannot load this LoRA, or none at all.
            EndpointError: nothing answers at the address.
        """
        state = adapter.state()
        mark = hashlib.sha256(f"{self._folder} {hash_lora_weights(state)}".encode()).hexdigest()[
            :12
        ]  # another one for each run
        name = f"{self._folder.name}-{mark}"
        if name == self._loaded:
            return name
        path = self._folder / name
        if not path.exists():
            with publish_folder(path) as staging:
                adapter.save(staging, {}, format="diffusers", dtype=next(iter(state.values())).dtype)
        fault = self._load.post({"lora_name": name, "lora_path": str(path)})
        if fault and "already" not in str(fault):  # by another process, or before this run was resumed
            raise ConfigError(f"the sampling server cannot load the LoRA in {path}: {fault}")
        self._loaded = name
        for old in self._folder.glob(f"{self._folder.name}-*"):
            if old != path:
                with suppress(ConfigError):  # it is not there: the server was restarted
                    self._unload.post({"lora_name": old.name})
                with suppress(FileNotFoundError):  # another process has removed it
                    remove(old)
        return name
