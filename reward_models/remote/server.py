"""A server for rewards, which `RemoteReward` asks."""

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
from raftdiff.core.reward import Reward
from raftdiff.core.types import Json

from .reward import PROTOCOL_VERSION, SCORE_PATH, ScoreRequest, from_payload

MAX_REQUEST_BYTES = 256 << 20  # bytes


def create_app(rewards: Mapping[str, Reward], *, key: str = "") -> Starlette:
    """Build the web application that serves rewards by name.

    Args:
        key: what requests must send as bearer token. Empty for no check.
    """
    turn = threading.Lock()  # a reward is not made for several threads, and they would share one GPU

    def score(asked: ScoreRequest) -> dict[str, Json]:
        if asked.version != PROTOCOL_VERSION:
            raise HTTPException(400, f"version {asked.version}; this server speaks version {PROTOCOL_VERSION}")
        if asked.model not in rewards:
            raise HTTPException(404, f"no reward {asked.model!r} here; there is {', '.join(rewards)}")
        reward = rewards[asked.model]
        try:
            with TemporaryDirectory() as folder:
                samples = [from_payload(row, Path(folder)) for row in asked.samples]
                with turn:
                    values = reward.score(samples).tolist() if samples else []
        except Exception as error:  # rewards can raise anything, and the same request would fail again
            raise HTTPException(400, f"{type(error).__name__}: {error}") from error
        return {
            "version": PROTOCOL_VERSION,
            "modality": reward.modality,
            "is_statistic": reward.is_statistic,
            "weights_from": reward.weights_from,
            "scores": [value if math.isfinite(value) else None for value in values],
        }

    async def answer(request: Request) -> JSONResponse:
        given = request.headers.get("authorization", "").removeprefix("Bearer ")
        if key and not hmac.compare_digest(given.encode(), key.encode()):
            raise HTTPException(401, "the key is wrong")
        body = bytearray()
        async for part in request.stream():
            body += part
            if len(body) > MAX_REQUEST_BYTES:
                most = f"{MAX_REQUEST_BYTES >> 20} MiB"
                raise HTTPException(413, f"a request can have up to {most}; lower the client's batch_size")
        try:
            asked = ScoreRequest.model_validate_json(bytes(body))
        except ValueError as error:
            raise HTTPException(400, f"the request is not as the protocol has it: {truncate(str(error))}") from None
        return JSONResponse({"choices": [await run_in_threadpool(score, asked)]})

    return Starlette(routes=[Route(f"/v1/{SCORE_PATH}", answer, methods=["POST"])])
