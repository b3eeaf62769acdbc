"""The client for a reward that `raftdiff serve-reward` serves from another process, environment or machine.

Client and server exchange JSON, with images as base64-encoded PNG:

    POST /v1/score  {"version": 3, "model": "clip", "samples": [{"id": "...", "prompt": "...", "image": "iVBORw0..."}]}
    ->              {"choices": [{"version": 3, "modality": "image", "weights_from": "...", "scores": [27.1]}]}

The envelope is that of OpenAI's completions API, so requests have the same retries, limits and errors as those to a
judge. The score is null for a sample that could not be scored. A request without samples returns only the reward's
metadata. If that has a `requirement`, the client sends `prompts`, and the reply has `applies`: a boolean for each.
"""

from __future__ import annotations

import base64
import json
import math
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Any

import torch
from pydantic import Base64Bytes, BaseModel

from raftdiff.config.loading import validate_settings
from raftdiff.config.schema import PositiveInt, ServerConfig
from raftdiff.core.errors import ConfigError, DataError, ScoringError, truncate
from raftdiff.core.reward import PromptRequirement, Reward
from raftdiff.core.types import InputImage, Json, Message, Prompt, Sample
from raftdiff.data.images import decode_image, to_tensor
from raftdiff.data.input_images import store_input_image
from raftdiff.reward_models import outputs
from raftdiff.runtime.network.endpoint import Endpoint, RequestError
from raftdiff.storage.images import read_image_bytes, to_png

PROTOCOL_VERSION = 3
"""Incremented whenever an older client or server would misread a message."""
SCORE_PATH = "score"
MAX_PROMPTS_PER_REQUEST = 256
SERVER_DEFAULTS = {
    "api_key_env": "RAFTDIFF_KEY",
    "timeout_s": 300.0,
    "deadline_s": 900.0,
    "retries": 5,
    "backoff_s": 1.0,
    "concurrency": 2,  # the server scores one request while the next is in transit
}


class SamplePayload(BaseModel):
    """A sample in a request: an image or a text, with its prompt."""

    id: str
    prompt: str
    messages: tuple[Message, ...] = ()
    metadata: dict[str, Json] = {}
    text: str | None = None
    image: Base64Bytes | None = None
    """The generated image as PNG."""
    pictures: dict[str, list[Base64Bytes]] = {}
    """The contents of the files in `Prompt.input_images`, by pipeline argument."""


class PromptPayload(BaseModel):
    """A prompt in a request, to check against the reward's requirement."""

    text: str
    messages: tuple[Message, ...] = ()
    metadata: dict[str, Json] = {}
    input_images: dict[str, list[tuple[str, tuple[int, int]]]] = {}
    """The hash and the size of each input image, without its content."""

    def to_prompt(self) -> Prompt:
        """Deserialize the prompt. Its input images cannot be read."""
        input_images = {}
        for argument, images in self.input_images.items():
            input_images[argument] = tuple(InputImage(file=Path(), sha256=sha256, size=size) for sha256, size in images)
        return Prompt(text=self.text, messages=self.messages, metadata=self.metadata, input_images=input_images)


def _serialize_prompt(prompt: Prompt) -> str:
    """Return a `PromptPayload` as JSON."""
    input_images = {}
    for argument, images in prompt.input_images.items():
        input_images[argument] = [(image.sha256, image.size) for image in images]
    payload = {"text": prompt.text, "messages": prompt.messages, "metadata": dict(prompt.metadata)}
    return json.dumps(payload | {"input_images": input_images})


class ScoreRequest(BaseModel):
    """The body of a request. `model` is the name of the reward on the server."""

    version: int
    model: str
    samples: list[SamplePayload]
    prompts: list[PromptPayload] = []


def to_json(sample: Sample) -> dict[str, Json]:
    """Serialize a sample for a request."""
    prompt = sample.prompt
    input_images = {}
    for argument, images in prompt.input_images.items():
        input_images[argument] = [_encode_base64(read_image_bytes(image)) for image in images]
    payload: dict[str, Json] = {
        "id": sample.id,
        "prompt": prompt.text,
        "metadata": dict(prompt.metadata),
        "pictures": input_images,
    }
    if prompt.messages:
        payload["messages"] = prompt.to_messages()
    if sample.text is not None:
        payload["text"] = sample.text
    else:
        payload["image"] = _encode_base64(to_png(outputs.get_pixels(sample)))
    return payload


def _encode_base64(content: bytes) -> str:
    return base64.b64encode(content).decode()


def from_payload(payload: SamplePayload, folder: Path) -> Sample:
    """Deserialize a sample of a request.

    Returns:
        The sample. Its seed is not transmitted, and is set to 0.

    Raises:
        DataError: the payload does not have exactly one of a text and an image, or an image is corrupt.
    """
    if (payload.text is None) == (payload.image is None):
        raise DataError("a sample needs either a text or an image")
    image = None
    if payload.image is not None:
        image = to_tensor(decode_image("an image", payload.image))
    input_images = {}
    for argument, contents in payload.pictures.items():
        input_images[argument] = tuple(store_input_image(content, folder) for content in contents)
    prompt = Prompt(
        text=payload.prompt, metadata=payload.metadata, input_images=input_images, messages=payload.messages
    )
    return Sample(id=payload.id, prompt=prompt, seed=0, text=payload.text, image=image)


class RemoteReward(Reward):
    """A reward that is computed by a server, which `raftdiff serve-reward` starts."""

    is_remote = True

    def __init__(self, *, base_url: str, reward: str, batch_size: PositiveInt = 8, **server: Json) -> None:
        """Connect to the server and fetch the reward's metadata.

        Args:
            base_url: URL of the server, such as `http://gpu2:8100/v1`.
            reward: the name of the reward on the server.
            batch_size: maximum number of samples in a request.
            **server: settings of `ServerConfig`, which override `SERVER_DEFAULTS`.

        Raises:
            ConfigError: the server has no such reward, or uses another version of the protocol.
            EndpointError: the server is unreachable.
        """
        self.name = reward
        self._remote_name = reward
        self._batch_size = batch_size
        server_settings = SERVER_DEFAULTS | server | {"model": reward}
        config = validate_settings(ServerConfig, server_settings, where="rewards: remote")
        self._endpoint = Endpoint(
            base_url, SCORE_PATH, config, server_name="reward server", setting="rewards: remote: base_url"
        )
        [metadata] = self._endpoint.post_batch([self._build_request([])], lambda index, reply: reply)
        if isinstance(metadata, RequestError):
            raise ConfigError(f"rewards: remote: {self._endpoint.url} does not serve {reward!r}: {metadata}")
        if metadata.get("version") != PROTOCOL_VERSION:
            raise ConfigError(
                f"rewards: remote: {self._endpoint.url} uses protocol version {metadata.get('version')}, but this"
                f" raftdiff uses version {PROTOCOL_VERSION}; install the same version in both environments"
            )
        self.modality = metadata.get("modality")
        self.is_statistic = metadata.get("is_statistic") is True
        self.weights_from = f"{metadata.get('weights_from')} at {self._endpoint.base_url}"
        self._applies: dict[str, bool] = {}  # by serialized prompt
        if description := metadata.get("requirement"):
            self.requirement = PromptRequirement(description=truncate(str(description)), check=self._check_prompts)

    @classmethod
    def get_requirement(cls, options: Mapping[str, Any]) -> PromptRequirement | None:
        """Ask the server. See `Reward.get_requirement`."""
        return cls(**options).requirement

    def _check_prompts(self, prompts: Sequence[Prompt]) -> list[bool]:
        """Return whether the reward applies to each prompt. The server is asked once for each."""
        payloads = [_serialize_prompt(prompt) for prompt in prompts]
        unknown = [payload for payload in dict.fromkeys(payloads) if payload not in self._applies]
        for start in range(0, len(unknown), MAX_PROMPTS_PER_REQUEST):
            batch = unknown[start : start + MAX_PROMPTS_PER_REQUEST]
            request = self._build_request([]) | {"prompts": [json.loads(payload) for payload in batch]}
            [applies] = self._endpoint.post_batch([request], lambda index, reply: reply.get("applies"))
            if not isinstance(applies, list) or len(applies) != len(batch):
                cause = applies if isinstance(applies, RequestError) else "its reply is incomplete"
                raise ScoringError(f"rewards: remote: {self._endpoint.url} cannot check the prompts: {cause}")
            self._applies.update(zip(batch, map(bool, applies), strict=True))
        return [self._applies[payload] for payload in payloads]

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Request the scores from the server, with NaN for each sample that fails. See `Reward.score`.

        Raises:
            ConfigError: the server rejects the API key.
            EndpointError: the server is unreachable.
        """
        return torch.tensor(self._request_scores(samples, self._batch_size), dtype=torch.float32)

    def _request_scores(self, samples: Sequence[Sample], batch_size: int) -> list[float]:
        """Request scores in batches. If the reward fails on a batch, retry its samples one by one."""
        batches = [samples[start : start + batch_size] for start in range(0, len(samples), batch_size)]

        def parse_reply(index: int, reply: Json) -> list[float]:
            scores = reply.get("scores")
            num_expected = len(batches[index])
            if not isinstance(scores, list) or len(scores) != num_expected:
                raise RequestError(f"the reply does not have {num_expected} scores")
            if not all(score is None or isinstance(score, int | float) for score in scores):
                raise RequestError("a score is not a number")
            return [math.nan if score is None else float(score) for score in scores]

        results = self._endpoint.post_batch([self._build_request(batch) for batch in batches], parse_reply)
        all_scores: list[float] = []
        for batch, result in zip(batches, results, strict=True):
            if not isinstance(result, RequestError):
                all_scores += result
            elif len(batch) > 1 and result.status == HTTPStatus.BAD_REQUEST:
                all_scores += self._request_scores(batch, batch_size=1)
            else:
                all_scores += [math.nan] * len(batch)
        return all_scores

    def _build_request(self, samples: Sequence[Sample]) -> dict[str, Json]:
        payloads = [to_json(sample) for sample in samples]
        return {"version": PROTOCOL_VERSION, "model": self._remote_name, "samples": payloads}
