"""The HTTP server for `RemoteReward`. The protocol is described in `raftdiff.reward_models.remote.reward`."""

from __future__ import annotations

import hmac
import math
import threading
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from raftdiff.core.errors import truncate
from raftdiff.core.reward import Reward, convert_scores
from raftdiff.core.types import Json
from raftdiff.reward_models.requirements import find_inapplicable

from .reward import PROTOCOL_VERSION, SCORE_PATH, ScoreRequest, from_payload

MAX_REQUEST_BYTES = 256 * 2**20


def create_app(rewards: Mapping[str, Reward], *, key: str = "") -> Starlette:
    """Build the web application that serves rewards.

    Args:
        rewards: the rewards, by the name that clients request.
        key: the API key that requests must send as a bearer token. If empty, requests are not authenticated.
    """
    scoring_lock = threading.Lock()  # rewards are not thread-safe, and the threads would share one GPU

    def score(request: ScoreRequest) -> dict[str, Json]:
        if request.version != PROTOCOL_VERSION:
            raise HTTPException(
                400, f"unsupported protocol version {request.version}; this server uses version {PROTOCOL_VERSION}"
            )
        if request.model not in rewards:
            raise HTTPException(404, f"unknown reward {request.model!r}; this server has {', '.join(rewards)}")
        reward = rewards[request.model]
        try:
            with TemporaryDirectory() as folder:
                samples = [from_payload(payload, Path(folder)) for payload in request.samples]
                with scoring_lock:
                    result = reward.score(samples) if samples else ()
            scores = convert_scores(result, len(samples), reward.name).tolist()
            inapplicable_N = find_inapplicable(reward.requirement, [payload.to_prompt() for payload in request.prompts])
        except Exception as error:  # rewards can raise anything, and a retry of the same request would fail again
            raise HTTPException(400, f"{type(error).__name__}: {error}") from error
        return {
            "version": PROTOCOL_VERSION,
            "modality": reward.modality,
            "is_statistic": reward.is_statistic,
            "weights_from": reward.weights_from,
            "requirement": reward.requirement and reward.requirement.description,
            "applies": (~inapplicable_N).tolist(),
            "scores": [value if math.isfinite(value) else None for value in scores],
        }

    async def handle_request(request: Request) -> JSONResponse:
        token = request.headers.get("authorization", "").removeprefix("Bearer ")
        if key and not hmac.compare_digest(token.encode(), key.encode()):
            raise HTTPException(401, "invalid API key")
        body = await _read_body(request)
        try:
            score_request = ScoreRequest.model_validate_json(body)
        except ValueError as error:
            raise HTTPException(400, f"the request does not follow the protocol: {truncate(str(error))}") from None
        result = await run_in_threadpool(score, score_request)
        return JSONResponse({"choices": [result]})

    return Starlette(routes=[Route(f"/v1/{SCORE_PATH}", handle_request, methods=["POST"])])


async def _read_body(request: Request) -> bytes:
    """Read the body of a request, and reject it as soon as it exceeds `MAX_REQUEST_BYTES`."""
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > MAX_REQUEST_BYTES:
            max_mib = MAX_REQUEST_BYTES >> 20
            raise HTTPException(413, f"the request is larger than {max_mib} MiB; lower the client's batch_size")
    return bytes(body)
