"""A policy that samples on a vLLM server and trains in this process.

The server runs the same base model. Whenever the LoRA changes, it is saved to disk and loaded on the server under a new
name, with `load_lora_adapter` (https://docs.vllm.ai/en/latest/features/lora.html).
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

import torch

from raftdiff.config.schema import RunConfig, VllmConfig
from raftdiff.core.errors import ConfigError, EndpointError
from raftdiff.core.types import Completion, Prompt, Sample, pad_rows
from raftdiff.pipelines.lora.hashing import hash_lora_weights
from raftdiff.pipelines.lora.lora import Lora
from raftdiff.runtime.network.endpoint import Endpoint, NotFoundError
from raftdiff.storage.files import remove
from raftdiff.storage.manifests import publish_folder

from .policy import LanguagePolicy, update_completions
from .served import NEUTRAL_SAMPLING_PARAMS, STOP_REASONS, CompletionClient

logger = logging.getLogger(__name__)

URL_SETTING = "sampling.vllm.base_url"
SETUP_ADVICE = "; start vLLM with --enable-lora and VLLM_ALLOW_RUNTIME_LORA_UPDATING=True, and let it read {folder}"
NUM_COMPARED_SAMPLES = 8  # whose log-probabilities are compared with the server's
MAX_LOG_PROB_GAP = 0.2  # mean nats per token; 16-bit rounding causes a few hundredths


class ServedPolicy(LanguagePolicy):
    """A language model that is trained locally and sampled on the vLLM server at `config.sampling.vllm`.

    The log-probabilities of its samples are recomputed locally, because the server rounds differently.
    """

    adapter: Lora
    _client: CompletionClient
    _adapters: ServedAdapters
    _base_model_name: str
    """The name of the base model on the server."""
    _verified_model_name: str
    """The model on the server whose log-probabilities were last compared with the local ones."""

    @classmethod
    def from_config(cls, config: RunConfig, *args: Any, **options: Any) -> Self:
        """Wrap a language model, and set up the client of the server. See `LanguagePolicy.from_config`.

        Raises:
            ConfigError: the model is an encoder-decoder, or the API key would be sent unencrypted.
        """
        policy = super().from_config(config, *args, **options)
        server = config.sampling.vllm
        assert server is not None
        if policy.model.config.is_encoder_decoder:
            raise ConfigError("sampling.vllm is for causal language models, and this is an encoder-decoder; remove it")
        stop_token_ids = list(policy.sampler.eos_token_ids)
        for token_id, content in policy.sampler.stop_tokens.items():  # vLLM's text has no special tokens to stop at
            if content in config.sampling.stop:
                stop_token_ids.append(token_id)
            else:
                logger.warning("sampling.stop: vLLM stops at %s only if that is a stop string by itself", content)
        token_fields = {"logprobs": 0, "return_token_ids": True, "stop_token_ids": stop_token_ids}
        client_config = server.model_copy(update={"extra": NEUTRAL_SAMPLING_PARAMS | token_fields | server.extra})
        policy._client = CompletionClient(
            config, client_config, server.base_url, server_name="sampling server", setting=URL_SETTING
        )
        policy._adapters = ServedAdapters(server, Path(server.adapter_folder).resolve() / config.name)
        policy._base_model_name = server.model
        policy._verified_model_name = ""
        # Log-probabilities are computed in batches of this size, and a training batch is known to fit into memory.
        train_batch_size = config.training.micro_batch_size or config.training.max_batch_size
        policy.sampler.batch_size = min(policy.sampler.batch_size, train_batch_size)
        return policy

    @torch.no_grad()
    def sample(self, prompts: Sequence[Prompt], seeds: Sequence[int], **options: Any) -> list[Sample]:
        """Request one completion for each prompt and seed, with the current LoRA. See `CompletionClient.sample`.

        A server may return different texts for the same seed.
        """
        with self.adapter.cast_for_sampling(self.sampler.precision):
            adapter_name = self._adapters.update(self.adapter)
            model_name = adapter_name if self.adapter.is_enabled else self._base_model_name
            requests = [{"model": model_name, "prompt": self.sampler.prompt_tokens(prompt)} for prompt in prompts]
            try:
                samples = self._client.sample(prompts, seeds, requests, self._build_completion)
            except NotFoundError:
                if model_name != adapter_name:
                    raise
                logger.warning("the sampling server has lost the LoRA %s; loading it again", adapter_name)
                self._adapters.update(self.adapter, force=True)
                self._verified_model_name = ""  # it may have been restarted with another base model
                samples = self._client.sample(prompts, seeds, requests, self._build_completion)
            if model_name != self._verified_model_name:
                valid_samples = [sample for sample in samples if sample.invalid_reason is None]
                self._check_server_log_probs(valid_samples[:NUM_COMPARED_SAMPLES])
                self._verified_model_name = model_name
            return self.sampler.run_batched(len(samples), lambda rows: self._recompute_log_probs(samples[rows]))

    def _build_completion(self, prompt: Prompt, text: str, choice: Mapping[str, Any]) -> Completion:
        try:
            pairs = list(zip(choice["token_ids"], choice["logprobs"]["token_logprobs"], strict=True))
            tokens_T, log_prob_T = torch.tensor(pairs, dtype=torch.float64).T
        except (KeyError, TypeError, ValueError):
            raise EndpointError(
                "the sampling server does not return the tokens of its texts (token_ids, logprobs); it must be vLLM "
                "0.10.2 or newer"
            ) from None
        finished = choice["finish_reason"] in STOP_REASONS
        return Completion(
            tokens_T=tokens_T.long(),
            log_prob_T=log_prob_T.float(),
            temperature=self.sampler.temperature,
            finished=finished,
        )

    def _check_server_log_probs(self, samples: Sequence[Sample]) -> None:
        """Raise ConfigError if the server's log-probabilities, at temperature 1, differ from the local model's."""
        if not samples:
            return
        server_BT, mask_BT = pad_rows([sample.log_prob_T(None) for sample in samples])
        local_BT = self.token_log_prob(samples).cpu()
        gap = float((local_BT - server_BT)[mask_BT].abs().mean())
        if not gap <= MAX_LOG_PROB_GAP:  # also if it is NaN
            raise ConfigError(
                f"the sampling server runs a different base model: its log-probabilities differ by {gap:.2g} on "
                f"average from those of model.path; serve that model as {self._base_model_name!r} (sampling.vllm.model)"
            )

    def _recompute_log_probs(self, samples: Sequence[Sample]) -> list[Sample]:
        """Return the samples with local log-probabilities, and with values if there is a value head."""
        log_prob_BT = self.log_prob(samples, [None] * len(samples)).cpu()
        updated = update_completions(samples, log_prob_T=log_prob_BT)
        return updated if self._value_head is None else self._add_values(updated)


class ServedAdapters:
    """The LoRAs of a run on a vLLM server. The newest one is loaded, and older ones are unloaded.

    Args:
        server: the server's URL and connection settings.
        folder: a folder that the server can read. It gets a subfolder for each loaded LoRA.
    """

    def __init__(self, server: VllmConfig, folder: Path) -> None:
        # Retry only once: vLLM reports a LoRA that does not fit as a server error.
        server = server.model_copy(update={"retries": 1})
        advice = SETUP_ADVICE.format(folder=folder)

        def build_endpoint(path: str) -> Endpoint:
            return Endpoint(
                server.base_url, path, server, server_name="sampling server", setting=URL_SETTING, advice=advice
            )

        self._load_endpoint = build_endpoint("load_lora_adapter")
        self._unload_endpoint = build_endpoint("unload_lora_adapter")
        self._folder = folder
        self._loaded_name = ""

    def update(self, adapter: Lora, *, force: bool = False) -> str:
        """Load a LoRA on the server unless it is already loaded.

        Args:
            adapter: the LoRA being trained.
            force: whether to load it even if it was loaded before, because the server has lost it.

        Returns:
            Its name on the server.

        Raises:
            ConfigError: the server cannot load this LoRA, or does not support loading LoRAs.
            EndpointError: the server is unreachable.
        """
        state = adapter.state()
        key = f"{self._folder} {hash_lora_weights(state)}"  # with the folder, so that names differ between runs
        digest = hashlib.sha256(key.encode()).hexdigest()[:12]
        name = f"{self._folder.name}-{digest}"
        if name == self._loaded_name and not force:
            return name
        path = self._folder / name
        if not path.exists():
            dtype = next(iter(state.values())).dtype
            with publish_folder(path) as staging:
                adapter.save(staging, {}, format="diffusers", dtype=dtype)
        error = self._load_endpoint.post({"lora_name": name, "lora_path": str(path)})
        # It may already have been loaded by another process, or before this run was resumed.
        if error and "already" not in str(error):
            raise ConfigError(f"the sampling server cannot load the LoRA in {path}: {error}")
        self._loaded_name = name
        for old_path in self._folder.glob(f"{self._folder.name}-*"):
            if old_path != path:
                with suppress(ConfigError):  # not loaded, because the server was restarted
                    self._unload_endpoint.post({"lora_name": old_path.name})
                with suppress(FileNotFoundError):  # another process has removed it
                    remove(old_path)
        return name
