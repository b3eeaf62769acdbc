"""HTTP responses of judges and served teachers: malformed, endless, or with the API key in them."""

from __future__ import annotations

import gzip
import json
import logging
import math
import os
import socket
import sqlite3
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from http.client import parse_headers
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import event, given
from hypothesis import strategies as st

from raftdiff import Prompt, RaftdiffError, Sample
from raftdiff.config.schema import ServerConfig
from raftdiff.core.errors import escape_control_characters
from raftdiff.pipelines.language.served import parse_completion
from raftdiff.principles import Principle
from raftdiff.reward_models.judges.endpoint import PROBE_MESSAGES, EndpointJudge
from raftdiff.runtime.network.endpoint import Endpoint, RequestError
from support.fuzzing import TEXTS, allow_clear_error, corrupted, json_files, rarely, splices, temporary_folder
from support.timeouts import HANG_TIMEOUT_S

pytestmark = pytest.mark.slow

API_KEY = "sk-a-key-that-nobody-may-see"
CLIENT_SETTINGS = {"timeout_s": HANG_TIMEOUT_S, "deadline_s": HANG_TIMEOUT_S, "retries": 0}
QUALITY = Principle(name="quality", modality="text", direction="more", wording="quality")
SAMPLE = Sample(id="0", prompt=Prompt(text="How are you?"), seed=0, text="Fine.")
GRADES = list("123456789")

# ------------------------------------------------------------------------------------------------ responses

ODD_LOGPROBS = [None, math.nan, -math.inf, math.inf, -9999.0, 800, 1e-9, -800, -0.0, -(10**400)]
STATUSES = [201, 204, 302, 400, 401, 403, 404, 408, 429, 500, 503, 999]
ERROR_BODIES = [API_KEY.encode(), f"{' ' * 5000}{API_KEY}\x1b[2J".encode(), b"\xff\xfe" * 99]
ENCODINGS = ["gzip", "deflate", "br", "zstd", "identity", "x-" + "a" * 200, API_KEY]
CHARSETS = ["utf-8", "utf-16", "utf-32", "idna", "zlib", "rot13", "punycode", "none", "\xe9"]
USAGES = st.none() | st.fixed_dictionaries({"prompt_tokens": st.integers(0, 9999), "completion_tokens": st.just(1)})


@dataclass(frozen=True, kw_only=True)
class Response:
    head: bytes = b"HTTP/1.1 200 OK\r\nconnection: close"
    body: bytes
    padding: bytes = b" "
    padding_count: int = 0
    is_endless: bool = False
    is_valid: bool = True

    def to_bytes(self) -> bytes:
        return self.head + b"\r\n\r\n" + self.body + self.padding * self.padding_count


def build_reply(text: str, top_logprobs: list[dict] | None = None) -> dict:
    """Build a chat completion. Its first token is the first of `top_logprobs`."""
    choice: dict = {"message": {"role": "assistant", "content": text}, "finish_reason": "stop"}
    if top_logprobs:
        choice["logprobs"] = {"content": [top_logprobs[0] | {"top_logprobs": top_logprobs}]}
    return {"choices": [choice]}


@st.composite
def grade_replies(draw: st.DrawFn) -> dict:
    """Generate a grade with log-probabilities that are valid, invalid, missing, or those of another token."""
    grade = draw(st.sampled_from(GRADES))
    top_logprobs = [{"token": grade, "logprob": -draw(st.floats(0, 1))}]
    for token in draw(st.lists(st.sampled_from([*GRADES, "The"]), max_size=4, unique=True)):
        prefix = draw(st.sampled_from(["", " "]))
        top_logprobs.append({"token": prefix + token, "logprob": -draw(st.floats(1, 12))})
    if draw(rarely(4)):
        index = draw(st.integers(0, len(top_logprobs) - 1))
        top_logprobs[index]["logprob"] = draw(st.sampled_from(ODD_LOGPROBS))
    if draw(rarely(6)):
        top_logprobs.insert(0, {"token": draw(st.sampled_from(["\n", "<think>", "The"])), "logprob": -0.01})
    return build_reply(grade, None if draw(rarely(10)) else top_logprobs)


@st.composite
def responses(draw: st.DrawFn, reply: dict) -> Response:
    """Generate an HTTP response with this reply, and at most one fault in its head or body."""
    reply = reply | {"usage": draw(USAGES)}
    status = "200 OK"
    headers = {"content-type": "application/json", "connection": "close"}
    body = json.dumps(reply).encode()
    padding = b" "
    padding_count = 0

    fault = draw(st.sampled_from([None, "json", "json", "text", "head", "status", "charset", "gzip", "deep", "large"]))
    if fault == "json":
        body = draw(json_files(reply))
    elif fault == "text":
        text = draw(TEXTS | st.integers(0, 100).map(lambda offset: "x" * offset + API_KEY))
        body = json.dumps({"choices": [{"message": {"content": text}, "finish_reason": text}]}).encode()
    elif fault == "status":
        status = f"{draw(st.sampled_from(STATUSES))} {API_KEY}"
        headers["retry-after"] = draw(st.sampled_from(["0", "-1", "soon", "\xb2", "9" * 400]))
        headers["location"] = "http://[::"
        body = draw(st.sampled_from([body, *ERROR_BODIES]))
    elif fault == "charset":
        headers["content-type"] += f"; charset={draw(st.sampled_from(CHARSETS))}"
        if draw(st.booleans()):
            status = "500 Error"
            body = b"\xff\xfe\x00" + body
    elif fault == "gzip":
        headers["content-encoding"] = draw(st.sampled_from(ENCODINGS))
        body = gzip.compress(b" " * 2**24 if draw(rarely(4)) else body, mtime=0)
    elif fault == "deep":
        bracket = draw(st.sampled_from([b"[", b'{"a":']))
        body = body.replace(b'"stop"', bracket * draw(st.sampled_from([400, 900, 100_000])))
    elif fault == "large":
        padding = draw(st.sampled_from([b" ", b"[],", b"9"]))
        padding_count = 2 ** draw(st.integers(20, 23))

    if draw(st.booleans()):
        headers["content-length"] = str(len(body) + len(padding) * padding_count)
    lines = [f"HTTP/1.1 {status}"] + [f"{name}: {value}" for name, value in headers.items()]
    head = "\r\n".join(lines).encode("latin-1")
    if fault == "head":
        head = draw(corrupted(head))
    is_endless = draw(rarely(30))
    is_valid = fault in (None, "charset") and status == "200 OK" and not is_endless
    return Response(
        head=head, body=body, padding=padding, padding_count=padding_count, is_endless=is_endless, is_valid=is_valid
    )


@contextmanager
def serve(response: Response) -> Iterator[str]:
    """Context manager for the URL of a server that sends this response to all requests except the judge's probes."""
    probe_response = Response(body=json.dumps(build_reply("Paris", [{"token": "Paris"}])).encode())
    stopped = threading.Event()

    def respond(connection: socket.socket) -> None:
        with connection.makefile("rb") as request:
            request.readline()
            body = request.read(int(parse_headers(request)["content-length"]))
        if PROBE_MESSAGES[0]["content"].encode() in body:
            connection.sendall(probe_response.to_bytes())
            return
        connection.sendall(response.to_bytes())
        while response.is_endless and not stopped.is_set():
            connection.sendall(b" " * 2**16)

    def accept_connections(listener: socket.socket) -> None:
        while not stopped.is_set():
            with suppress(OSError), listener.accept()[0] as connection:
                respond(connection)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=accept_connections, args=[listener], daemon=True)
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/v1"
        finally:
            stopped.set()
            listener.shutdown(socket.SHUT_RDWR)
            thread.join(HANG_TIMEOUT_S)


# ------------------------------------------------------------------------------------------------ checks


def assert_safe_to_print(message: str) -> None:
    assert API_KEY[:12] not in message
    assert API_KEY[-12:] not in message
    assert escape_control_characters(message) == message
    assert len(message) <= 1000


@contextmanager
def check_messages(url: str) -> Iterator[list[str]]:
    """Context manager that sets the API key, collects warnings, and checks that they and errors are safe to print."""
    warnings: list[str] = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: warnings.append(record.getMessage())
    with (
        mock.patch.dict(os.environ, OPENAI_API_KEY=API_KEY, OPENAI_BASE_URL=url),
        mock.patch.multiple(logging.getLogger("raftdiff"), level=logging.WARNING, propagate=False, handlers=[handler]),
    ):
        try:
            yield warnings
        except RaftdiffError as error:
            assert_safe_to_print(str(error))
            raise
        finally:
            for warning in warnings:
                assert_safe_to_print(warning)


def is_logprob(value: object) -> bool:
    if type(value) is int:
        return -sys.float_info.max <= value <= 0
    return type(value) is float and value <= 0


def compute_reference_grade(response: Response) -> float:
    """Compute the grade by the rules of docs/ai-feedback.md, or NaN if the response has none."""
    try:
        choice = json.loads(response.to_bytes().partition(b"\r\n\r\n")[2])["choices"][0]
        text = choice["message"]["content"].strip()
        first = choice["logprobs"]["content"][0]
        first_token = first["token"].strip()
        entries = [(entry["token"].strip(), entry["logprob"]) for entry in first["top_logprobs"]]
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return math.nan
    if not text or not first_token.startswith(text):
        return math.nan
    if not all(is_logprob(logprob) for _, logprob in entries):
        return math.nan

    known = [(token, math.exp(logprob)) for token, logprob in entries if logprob > -9999]
    weights: dict[str, float] = {}
    for token, probability in known:
        if token in GRADES:
            weights[token] = min(1.0, weights.get(token, 0.0) + probability)
    listed = {token for token, _ in entries if token in GRADES}
    if not weights:
        return math.nan
    weights |= dict.fromkeys(listed - set(weights), min(probability for _, probability in known) * math.exp(-14))

    if unlisted := set(GRADES) - listed:
        probabilities = [probability for _, probability in known]
        remainder = max(1 - sum(probabilities), 1e-6)
        bound = min(remainder / len(unlisted), *probabilities)
        if bound * len(unlisted) >= 0.1 * sum(weights.values()):
            return math.nan
        weights |= dict.fromkeys(unlisted, bound)
    return sum(int(grade) * weight for grade, weight in weights.items()) / sum(weights.values())


def count_cached_answers(file: Path) -> int:
    with closing(sqlite3.connect(file)) as cache:
        return cache.execute("select count(*) from answers").fetchone()[0]


# ------------------------------------------------------------------------------------------------ tests


@given(response=grade_replies().flatmap(responses))
def test_judge_returns_right_grade_or_warns(response):
    with temporary_folder() as folder, serve(response) as url, allow_clear_error(), check_messages(url) as warnings:
        judge = EndpointJudge("m", base_url=url, cache=folder / "cache.sqlite", **CLIENT_SETTINGS)
        (grade,) = judge.grade([SAMPLE], QUALITY)
        is_missing = math.isnan(grade)
        event("grade is missing", str(is_missing))
        assert judge.usage.missing == int(is_missing)
        assert count_cached_answers(folder / "cache.sqlite") == int(not is_missing)
        if is_missing:
            assert warnings
        if response.is_valid or not is_missing:
            assert grade == pytest.approx(compute_reference_grade(response), abs=1e-6, nan_ok=True)


@pytest.fixture(scope="module")
def judge_cache(tmp_path_factory) -> Iterator[tuple[str, Path]]:
    """The URL of a judge, which is part of the cache key, and a cache file with its grade of `SAMPLE`."""
    file = tmp_path_factory.mktemp("judge") / "cache.sqlite"
    reply = build_reply("7", [{"token": "7", "logprob": 0.0}])
    with serve(Response(body=json.dumps(reply).encode())) as url:
        EndpointJudge("m", base_url=url, cache=file, **CLIENT_SETTINGS).grade([SAMPLE], QUALITY)
        assert count_cached_answers(file) == 1
        yield url, file  # its bytes would be too long for the report of a failure


@given(data=st.data())
def test_corrupt_judge_cache_gives_valid_grade_or_is_rejected(judge_cache, data):
    url, original = judge_cache
    content = original.read_bytes()
    with temporary_folder() as folder, allow_clear_error(), check_messages(url):
        file = folder / "cache.sqlite"
        file.write_bytes(data.draw(splices(content)).apply(content))
        judge = EndpointJudge("m", base_url=url, cache=file, **CLIENT_SETTINGS)
        (grade,) = judge.grade([SAMPLE], QUALITY)
        assert 1 <= grade <= 9


@given(response=st.sampled_from([" good", "", "é", API_KEY]).map(build_reply).flatmap(responses))
def test_teacher_returns_safe_text_or_error(response):
    with serve(response) as url, allow_clear_error(), check_messages(url):
        config = ServerConfig(model="m", concurrency=1, backoff_s=1e-6, **CLIENT_SETTINGS)
        teacher = Endpoint(url, "chat/completions", config, server_name="teacher", setting="algorithm.teacher")
        (result,) = teacher.post_batch([{"model": "m"}], lambda _, choice: parse_completion(choice, chat=True))
        if isinstance(result, RequestError):
            assert not response.is_valid
            assert_safe_to_print(str(result))
        else:
            reply, finish_reason = result
            f"{reply.text}{finish_reason}".encode()  # raises for a lone surrogate, which cannot be stored
            assert API_KEY not in reply.text
