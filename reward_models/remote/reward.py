"""A reward that another process, environment or machine computes, served by `raftdiff serve-reward`.

The server and its clients send each other JSON, with images as PNG:

    POST /v1/score  {"version": 2, "model": "clip", "samples": [{"id": "...", "prompt": "...", "image": "iVBORw0..."}]}
    ->              {"choices": [{"version": 2, "modality": "image", "weights_from": "...", "scores": [27.1]}]}

The frame is that of OpenAI's completions, so requests have the same retries, limits and errors as those to a judge. A
sample that could not be scored has null. A request without samples only asks what the reward is.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Sequence
from pathlib import Path

import torch
from pydantic import Base64Bytes, BaseModel

from raftdiff.config.loading import validate_settings
from raftdiff.config.sections import PositiveInt, ServerConfig
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Json, Prompt, Sample
from raftdiff.data.images import decode_image, to_png, to_tensor
from raftdiff.data.input_images import read_image_bytes, store_input_image
from raftdiff.reward_models import outputs
from raftdiff.runtime.endpoint import Endpoint, RequestError

PROTOCOL_VERSION = 2
"""Changes whenever an older client or server would misread a message."""
SCORE_PATH = "score"
SERVER = {"api_key_env": "RAFTDIFF_KEY", "timeout_s": 300.0, "deadline_s": 900.0, "retries": 5, "backoff_s": 1.0}
SERVER |= {"concurrency": 2}  # the server scores one request at a time, while another is under way


class SamplePayload(BaseModel):
    """What a reward can see of a sample: an image or a text, with its prompt."""

    id: str
    prompt: str
    metadata: dict[str, Json] = {}
    text: str | None = None
    image: Base64Bytes | None = None
    """PNG."""
    pictures: dict[str, list[Base64Bytes]] = {}
    """The content of the files in `Prompt.input_images`."""


def to_json(sample: Sample) -> dict[str, Json]:
    """The row of a sample."""
    prompt = sample.prompt
    pictures = {
        name: [base64.b64encode(read_image_bytes(p)).decode() for p in of] for name, of in prompt.input_images.items()
    }
    row = {"id": sample.id, "prompt": prompt.text, "metadata": dict(prompt.metadata), "pictures": pictures}
    if sample.text is not None:
        return row | {"text": sample.text}
    return row | {"image": base64.b64encode(to_png(outputs.get_pixels(sample))).decode()}


class ScoreRequest(BaseModel):
    """What the server is asked."""

    version: int
    model: str
    samples: list[SamplePayload]


def from_payload(row: SamplePayload, folder: Path) -> Sample:
    """The sample of a row. The pictures of its prompt are written to `folder`.

    Raises:
        DataError: it has no text and no image, or both, or a damaged image.
    """
    if (row.text is None) == (row.image is None):
        raise DataError("a sample needs either a text or an image")
    image = None if row.image is None else to_tensor(decode_image("an image", row.image))
    pictures = {name: tuple(store_input_image(data, folder) for data in of) for name, of in row.pictures.items()}
    prompt = Prompt(text=row.prompt, metadata=row.metadata, input_images=pictures)
    return Sample(id=row.id, prompt=prompt, seed=0, text=row.text, image=image)


class RemoteReward(Reward):
    """Scores samples with a reward that `raftdiff serve-reward` serves.

    Args:
        base_url: the server, such as `http://gpu2:8100/v1`.
        reward: the name of the reward there.
        batch_size: samples in a request.
        server: settings of `ServerConfig` that differ from SERVER.

    Raises:
        ConfigError: the server has no such reward, or another version of raftdiff.
        EndpointError: nothing answers at the address.
    """

    is_remote = True

    def __init__(self, *, base_url: str, reward: str, batch_size: PositiveInt = 8, **server: Json) -> None:
        self.name, self._reward, self._batch_size = reward, reward, batch_size
        settings = validate_settings(ServerConfig, SERVER | server | {"model": reward}, where="rewards: remote")
        self._endpoint = Endpoint(
            base_url, SCORE_PATH, settings, what="reward server", setting="rewards: remote: base_url"
        )
        [about] = self._endpoint.ask([self._request([])], lambda i, reply: reply)
        if isinstance(about, RequestError):
            raise ConfigError(f"rewards: remote: {self._endpoint.url} does not serve {reward!r}: {about}")
        if about.get("version") != PROTOCOL_VERSION:
            raise ConfigError(
                f"rewards: remote: {self._endpoint.url} speaks version {about.get('version')} of the protocol, and this"
                f" raftdiff speaks version {PROTOCOL_VERSION}; install the same version in both environments"
            )
        self.modality = about.get("modality")
        self.is_statistic = about.get("is_statistic") is True
        self.weights_from = f"{about.get('weights_from')} at {self._endpoint.address}"

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """The server's scores, float32 [B]. NaN for a sample without one.

        Raises:
            ConfigError: the server refuses the key.
            EndpointError: nothing answers at the address.
        """
        return torch.tensor(self._scores(samples, self._batch_size), dtype=torch.float32)

    def _scores(self, samples: Sequence[Sample], size: int) -> list[float]:
        """Ask for `size` samples at a time, and for each alone if the reward fails on them together."""
        parts = [samples[start : start + size] for start in range(0, len(samples), size)]

        def read(i: int, reply: Json) -> list[float]:
            scores = reply.get("scores")
            if not isinstance(scores, list) or len(scores) != len(parts[i]):
                raise RequestError(f"the reply does not have {len(parts[i])} scores")
            if not all(score is None or isinstance(score, int | float) for score in scores):
                raise RequestError("a score is not a number")
            return [math.nan if score is None else float(score) for score in scores]

        answers = self._endpoint.ask([self._request(part) for part in parts], read)
        values: list[float] = []
        for part, answer in zip(parts, answers, strict=True):
            if not isinstance(answer, RequestError):
                values += answer
            elif len(part) > 1 and str(answer).startswith("HTTP 400"):
                values += self._scores(part, 1)
            else:
                values += [math.nan] * len(part)
        return values

    def _request(self, samples: Sequence[Sample]) -> dict[str, Json]:
        return {"version": PROTOCOL_VERSION, "model": self._reward, "samples": [to_json(sample) for sample in samples]}
