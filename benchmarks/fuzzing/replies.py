"""Replies of judges and of served teachers over real HTTP: mutated, hostile, without end, or with the key in them."""

from __future__ import annotations

import gzip
import json
import logging
import math
import os
import random
import socket
import sqlite3
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest import mock

from raftdiff.config.schema import ServerConfig
from raftdiff.core.errors import RaftdiffError, escape_control_characters
from raftdiff.core.types import Prompt, Sample
from raftdiff.pipelines.language.served import parse_completion
from raftdiff.principles import Principle
from raftdiff.reward_models.judges.endpoint import PROBE_MESSAGES, EndpointJudge
from raftdiff.runtime.endpoint import Endpoint, RequestError

from .harness import HOSTILE_TEXTS, HOSTILE_VALUES, Attempt, WrongResultError, mutate_bytes, mutate_tree

KEY = "sk-a-key-that-nobody-may-see"
PATIENCE = {"timeout_s": 5.0, "deadline_s": 10.0, "retries": 0}
QUALITY = Principle(name="quality", modality="text", direction="more", wording="quality")
SAMPLE = Sample(id="0", prompt=Prompt(text="How are you?"), seed=0, text="Fine.")
GRADES = "123456789"
NUMBERS = ("NaN", "-Infinity", "Infinity", "-9999.0", "-1e999", "800", "1e-9", "-800", "-0.0", f"-{'9' * 400}", "null")
CODINGS = ("gzip", "deflate", "br", "zstd", "identity", "x-" + "a" * 200, KEY)
CHARSETS = ("utf-8", "utf-16", "utf-32", "idna", "zlib", "rot13", "punycode", "none", "\xe9")
PROBE_CHOICE = {"message": {"content": "Paris"}, "logprobs": {"content": [{"top_logprobs": [{"token": "Paris"}]}]}}
PROBE_RESPONSE = b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n" + json.dumps({"choices": [PROBE_CHOICE]}).encode()


def prepare_judge(folder: Path) -> Attempt:
    """A judge that is asked for one grade."""

    def attempt(rng: random.Random, work: Path) -> None:
        body = _grade(rng)
        right, (response, whole), endless = _grade_of(body), _response(rng, body), rng.random() < 0.02
        with _watched() as said, _served(response, endless=endless) as address:
            judge = EndpointJudge("m", base_url=address, cache=work / "cache.sqlite", **PATIENCE)
            (grade,) = judge.grade([SAMPLE], QUALITY)
            usage = judge.usage
        with closing(sqlite3.connect(work / "cache.sqlite")) as cache:
            kept = cache.execute("select count(*) from answers").fetchone()[0]
        if (math.isnan(grade), usage.missing, kept) not in ((True, 1, 0), (False, 0, 1)):
            raise WrongResultError(f"the grade {grade}, {usage.missing} missing, {kept} kept")
        if math.isnan(grade) and not said:
            raise WrongResultError("a missing answer without a warning")
        expected = right if whole else _grade_of(response.partition(b"\r\n\r\n")[2])
        if not _same(grade, expected, may_be_missing=endless or not whole):
            raise WrongResultError(f"the grade {grade} where the reply says {expected}")
        if not math.isnan(grade) and rng.random() < 0.2:
            _damaged_cache(rng, work)

    return attempt


def prepare_teacher(folder: Path) -> Attempt:
    """A served model that is asked for one text."""

    def attempt(rng: random.Random, work: Path) -> None:
        body = {
            "choices": [{"message": {"content": rng.choice((" good", KEY, "é", ""))}, "finish_reason": "stop"}],
            "usage": _usage(rng),
        }
        (response, whole), endless = _response(rng, json.dumps(body).encode()), rng.random() < 0.02
        with _watched(), _served(response, endless=endless) as address:
            settings = ServerConfig(model="m", concurrency=1, backoff_s=1e-6, **PATIENCE)
            server = Endpoint(address, "chat/completions", settings, server_name="teacher", setting="algorithm.teacher")
            (found,) = server.ask([{"model": "m"}], lambda _, choice: parse_completion(choice, chat=True))
        if isinstance(found, RequestError):
            if whole and not endless:
                raise WrongResultError(f"a whole reply is refused: {found}")
            _check_shown(str(found))
            return
        reply, reason = found
        f"{reply.text}{reason}".encode()
        if KEY in reply.text:
            raise WrongResultError("the key is in a text")

    return attempt


def _damaged_cache(rng: random.Random, work: Path) -> None:
    """The server is gone, and the file that keeps the answer is damaged."""
    file = work / "cache.sqlite"
    file.write_bytes(mutate_bytes(rng, file.read_bytes()))
    with _watched():
        judge = EndpointJudge("m", base_url="http://127.0.0.1:9/v1", cache=file, **PATIENCE)
        (grade,) = judge.grade([SAMPLE], QUALITY)
    if not 1 <= grade <= 9:
        raise WrongResultError(f"the grade {grade} out of a damaged cache")


def _same(grade: float, expected: float | None, *, may_be_missing: bool) -> bool:
    if math.isnan(grade):
        return expected is None or may_be_missing
    return expected is not None and math.isclose(grade, expected, abs_tol=1e-6)


def _grade_of(body: bytes) -> float | None:
    """What a reply says by the rules of docs/ai-feedback.md, read as simply as can be; None where it says nothing."""
    try:
        choice = json.loads(body)["choices"][0]
        said = choice["message"]["content"].strip()
        first = choice["logprobs"]["content"][0]
        first_token = first["token"].strip()
        entries = [(entry["token"].strip(), entry["logprob"]) for entry in first["top_logprobs"]]
    except Exception:
        return None
    if not said or not first_token.startswith(said):
        return None
    if not all(type(p) in (int, float) and p <= 0 and _fits_a_float(p) for _, p in entries):
        return None
    known = [(token, math.exp(p)) for token, p in entries if p > -9999]
    listed = {token for token, _ in entries} & set(GRADES)
    if not listed or not listed <= {token for token, _ in known}:
        return None
    weights = {grade: min(1.0, sum(p for token, p in known if token == grade)) for grade in listed}
    if unlisted := set(GRADES) - listed:
        remainder = max(1 - sum(p for _, p in known), 1e-6)
        bound = min(remainder / len(unlisted), *(p for _, p in known))
        if bound * len(unlisted) >= 0.1 * sum(weights.values()):
            return None
        weights |= dict.fromkeys(unlisted, bound)
    return sum(int(grade) * weight for grade, weight in weights.items()) / sum(weights.values())


def _fits_a_float(number: float) -> bool:
    return isinstance(number, float) or abs(number) <= sys.float_info.max


# ------------------------------------------------------------------------------------------------ replies


def _grade(rng: random.Random) -> bytes:
    """A right reply to a question for a grade, or one with log-probabilities that may not be those of the answer."""
    said = rng.choice(GRADES)
    tokens = {said: -rng.uniform(0, 1), **{token: -rng.uniform(1, 12) for token in rng.sample([*GRADES, "The"], 4)}}
    top = [{"token": rng.choice(("", " ")) + token, "logprob": p} for token, p in tokens.items()]
    first = {"token": said, "logprob": top[0]["logprob"], "top_logprobs": top}
    choice: dict[str, Any] = {"message": {"role": "assistant", "content": said}, "finish_reason": "stop"}
    if rng.random() < 0.9:
        choice["logprobs"] = {"content": [first]}
    if rng.random() < 0.2:
        first |= {"token": rng.choice(("\n", "<think>", "The"))}
        first["top_logprobs"] = [{"token": first["token"], "logprob": -0.01}, *rng.choice(([], top))]
    body = json.dumps({"choices": [choice], "usage": _usage(rng)})
    if rng.random() < 0.3:
        body = body.replace(str(rng.choice(top)["logprob"]), rng.choice(NUMBERS))
    return body.encode()


def _usage(rng: random.Random) -> Any:
    return {"prompt_tokens": rng.randrange(9999), "completion_tokens": 1} if rng.random() < 0.9 else None


def _response(rng: random.Random, body: bytes) -> tuple[bytes, bool]:
    """The bytes of an HTTP response, and whether it is whole."""
    how = rng.choice(
        ("whole", "tree", "bytes", "value", "head", "status", "packed", "deep", "large", "says", "charset")
    )
    status, headers = "200 OK", {"content-type": "application/json"}
    if how == "tree":
        body = json.dumps(mutate_tree(rng, json.loads(_lenient(body)))).encode()
    elif how == "bytes":
        body = mutate_bytes(rng, body)
    elif how == "value":
        body = json.dumps(rng.choice(HOSTILE_VALUES[:-3])).encode()
    elif how == "status":
        status = f"{rng.choice((201, 204, 302, 400, 401, 403, 404, 408, 429, 500, 503, 999))} {KEY}"
        headers |= {"retry-after": rng.choice(("0", "9" * 400, "-1", "soon", "\xb2")), "location": "http://[::"}
        body = rng.choice((body, KEY.encode(), f"{' ' * 5000}{KEY}\x1b[2J".encode(), b"\xff\xfe" * 99))
    elif how == "packed":
        headers["content-encoding"] = rng.choice(CODINGS)
        body = gzip.compress(rng.choice((body, b" " * (1 << 24))))
    elif how == "deep":
        body = body.replace(b'"stop"', rng.choice((b"[", b'{"a":')) * rng.choice((400, 900, 100_000)))
    elif how == "large":
        body += rng.choice((b" ", b"[],", b"9")) * rng.choice((1 << 20, 1 << 22, 1 << 23))
    elif how == "says":
        said = rng.choice((KEY, f"x{KEY}", "x" * 35 + KEY, *HOSTILE_TEXTS))
        body = json.dumps({"choices": [{"message": {"content": said}, "finish_reason": said}]}).encode()
    elif how == "charset":
        headers["content-type"] = f"application/json; charset={rng.choice(CHARSETS)}"
        status, body = rng.choice((("200 OK", body), ("500 no", b"\xff\xfe\x00" + body)))
    if rng.random() < 0.5:
        headers["content-length"] = str(len(body))
    lines = [f"HTTP/1.1 {status}", *(f"{name}: {value}" for name, value in headers.items()), "connection: close"]
    head = "\r\n".join(lines).encode("latin-1")
    if how == "head":
        head = mutate_bytes(rng, head)
    whole = how == "whole" or (how == "charset" and status == "200 OK")
    return head + b"\r\n\r\n" + body, whole


def _lenient(body: bytes) -> bytes:
    """Without numbers that JSON does not have, so that a copy of it can be written."""
    text = body.decode()
    for number in ("-Infinity", "Infinity", "NaN", "-1e999", f"-{'9' * 400}"):
        text = text.replace(number, "7")
    return text.encode()


@contextmanager
def _served(response: bytes, *, endless: bool) -> Iterator[str]:
    """The address of a server that gives this response to every request but the judge's probes."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        ended = threading.Event()

        def answer() -> None:
            while not ended.is_set():
                with suppress(OSError):
                    connection, _ = listening.accept()
                    with connection:
                        connection.settimeout(5.0)
                        if PROBE_MESSAGES[0]["content"].encode() in _read_request(connection):
                            connection.sendall(PROBE_RESPONSE)
                            continue
                        connection.sendall(response)
                        while endless and not ended.is_set():
                            connection.sendall(b" " * 65536)

        thread = threading.Thread(target=answer, daemon=True)
        thread.start()
        try:
            yield f"http://127.0.0.1:{listening.getsockname()[1]}/v1"
        finally:
            ended.set()
            listening.shutdown(socket.SHUT_RDWR)
            thread.join(10.0)


def _read_request(connection: socket.socket) -> bytes:
    data = b""
    while b"\r\n\r\n" not in data:
        data += connection.recv(65536)
    head, _, body = data.partition(b"\r\n\r\n")
    (length,) = (
        int(line.split(b":")[1]) for line in head.split(b"\r\n") if line.lower().startswith(b"content-length:")
    )
    while len(body) < length:
        body += connection.recv(65536)
    return body


@contextmanager
def _watched() -> Iterator[Sequence[str]]:
    """With a key in the environment; nothing that is said, or raised, may show it or hold a control character."""
    said: list[str] = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: said.append(record.getMessage())  # type: ignore[method-assign]
    logger = logging.getLogger("raftdiff")
    alone = mock.patch.multiple(logger, level=logging.WARNING, propagate=False)
    with mock.patch.dict(os.environ, OPENAI_API_KEY=KEY), alone:
        logger.addHandler(handler)
        try:
            yield said
        except RaftdiffError as error:
            _check_shown(str(error))
            raise
        finally:
            logger.removeHandler(handler)
    for line in said:
        _check_shown(line)


def _check_shown(line: str) -> None:
    if KEY[:12] in line or KEY[-12:] in line or escape_control_characters(line) != line or len(line) > 1000:
        raise WrongResultError(f"said: {line[:200]!r}")
