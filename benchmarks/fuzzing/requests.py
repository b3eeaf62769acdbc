"""Requests to the app over real HTTP: mutated, from other sites, for files, and calls with any values."""

from __future__ import annotations

import io
import json
import logging
import random
import socket
from collections.abc import Mapping
from contextlib import ExitStack, redirect_stderr, suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

from benchmarks.fuzzing.harness import HOSTILE_TEXTS, HOSTILE_VALUES, WrongResultError, mutate_bytes, mutate_tree
from raftdiff.app.security import API
from raftdiff.app.server import AppConfig, start
from raftdiff.config.schema import RewardConfig

SECRET = b"what stands beside the runs"
ELSEWHERE = "evil.example"
FOREIGN = (
    {"host": ELSEWHERE},
    {"x-forwarded-host": ELSEWHERE},
    {"origin": f"https://{ELSEWHERE}"},
    {"origin": "null"},
    {"sec-fetch-site": "cross-site"},
)
PAGES = ("/", "/config", "/theme.css", f"{API}info", f"{API}startup-events", "/assets/index.js")
CALLS: dict[str, list[Any]] = {
    "models": [],
    "leaderboard": [],
    "vote": ["a-token-that-was-never-issued", "left"],
    "compare": [{"prompts": ["a red circle"], "seeds": [0], "steps": 1, "guidance": 1.0}],
}


def prepare(folder: Path) -> App:
    """The app on the embedded model, and a file beside its runs that nobody may read."""
    (folder / "secret.txt").write_bytes(SECRET)
    return App(folder)


class App:
    """The app while it runs; a call sends it a request, and reads the result where the request starts a function."""

    def __init__(self, folder: Path) -> None:
        self._stack, self._secret, self._said = ExitStack(), folder / "secret.txt", io.StringIO()
        config = AppConfig(runs=folder / "runs", base="shapes", rewards=[RewardConfig(name="jpeg")])
        page, url = start(config, self._stack, log=lambda text: None)
        self._inputs = [len(function.inputs) for function in page.fns.values()]
        self._address = urlsplit(url)
        logging.getLogger("uvicorn").handlers = [logging.StreamHandler(self._said)]

    def close(self) -> None:
        self._stack.close()

    def __call__(self, rng: random.Random, work: Path) -> None:
        self._said.seek(0)
        self._said.truncate()
        kind = rng.choice(("page", "path", "foreign", "call", "call", "function", "function", "head"))
        method, path, body = self._request(rng, kind)
        headers = rng.choice(FOREIGN) if kind == "foreign" else {}
        head = self._head(method, path, body, headers)
        with redirect_stderr(self._said):  # where gradio prints tracebacks
            answer = self._ask(mutate_bytes(rng, head), body, cut=True) if kind == "head" else self._ask(head, body)
            status = _status(answer)
            if status == 200 and kind in ("call", "function"):
                answer += self._ask(self._head("GET", _result(path, body, answer)))
        said = self._said.getvalue()
        if "Traceback" in said or status >= 500 or (status == 0 and kind != "head"):
            raise WrongResultError(f"{status} to {method} {path} {body[:200]!r}: {said[-300:]!r}")
        if kind == "foreign" and not 400 <= status < 500:
            raise WrongResultError(f"{status} to {method} {path} with {headers}")
        if SECRET in answer or ELSEWHERE.encode() in answer:
            raise WrongResultError(f"{method} {path} with {headers} is answered with what nobody may see")

    def _request(self, rng: random.Random, kind: str) -> tuple[str, str, bytes]:
        """Method, path and body."""
        if kind == "function":  # as the page itself calls them
            number = rng.randrange(len(self._inputs) + 1)
            inputs = self._inputs[number] if number < len(self._inputs) and rng.random() < 0.8 else rng.randrange(10)
            values = [rng.choice(HOSTILE_VALUES) for _ in range(inputs)]
            event = {
                "fn_index": number,
                "session_hash": f"{rng.getrandbits(64):x}",
                "data": values,
                "event_data": rng.choice(HOSTILE_VALUES),
            }
            return "POST", f"{API}queue/join", json.dumps(event).encode()
        name = rng.choice(list(CALLS))
        if kind == "call":
            return "POST", f"{API}call/{name}", _mutated(rng, CALLS[name])
        if kind == "path":
            outside = (str(self._secret), f"../{self._secret.name}", *(t for t in HOSTILE_TEXTS if "\ud800" not in t))
            return "GET", rng.choice((f"{API}file=", "/static/", "/")) + quote(rng.choice(outside)[:2000]), b""
        if rng.random() < 0.5:
            return "POST", f"{API}call/{name}", json.dumps({"data": CALLS[name]}).encode()
        return "GET", rng.choice(PAGES), b""

    def _head(self, method: str, path: str, body: bytes = b"", headers: Mapping[str, str] | None = None) -> bytes:
        own = {"host": self._address.netloc, "connection": "close", "content-type": "application/json"}
        lines = [f"{name}: {value}" for name, value in {**own, "content-length": len(body), **(headers or {})}.items()]
        return "\r\n".join([f"{method} {path} HTTP/1.1", *lines]).encode() + b"\r\n\r\n"

    def _ask(self, head: bytes, body: bytes = b"", *, cut: bool = False) -> bytes:
        """The whole answer. With `cut` nothing more is said to come, so that the server waits for nothing: it may then
        close the connection without an answer."""
        answer = b""
        address = (self._address.hostname, self._address.port)
        with socket.create_connection(address, timeout=60.0) as connection, suppress(ConnectionError):
            connection.sendall(head + body)
            if cut:
                connection.shutdown(socket.SHUT_WR)
            while part := connection.recv(1 << 16):
                answer += part
        return answer


def _result(path: str, body: bytes, answer: bytes) -> str:
    """Where the result of a function is read that a request has started."""
    if path.endswith("queue/join"):
        return f"{API}queue/data?session_hash={json.loads(body)['session_hash']}"
    event = json.loads(answer.partition(b"\r\n\r\n")[2])
    return f"{path}/{event['event_id']}"


def _mutated(rng: random.Random, data: list[Any]) -> bytes:
    """The body of a call, with any values in it."""
    how = rng.choice(("tree", "tree", "value", "bytes"))
    if how == "value":
        return json.dumps(rng.choice(HOSTILE_VALUES)).encode()
    body = json.dumps(mutate_tree(rng, {"data": data})).encode()
    return mutate_bytes(rng, body) if how == "bytes" else body


def _status(answer: bytes) -> int:
    """0 where there is no answer."""
    first = answer.partition(b"\r\n")[0].split()
    return int(first[1]) if len(first) > 1 else 0
