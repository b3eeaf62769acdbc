"""HTTP requests to the web app: malformed, from other sites, for private files, and calls with any values."""

from __future__ import annotations

import io
import json
import logging
import socket
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, suppress
from pathlib import Path
from unittest import mock
from urllib.parse import quote, urlsplit

import pytest
from hypothesis import event, given, note
from hypothesis import strategies as st

from raftdiff import RewardConfig
from raftdiff.app.security import API
from raftdiff.app.server import AppConfig, start
from support.fuzzing import ENCODABLE_TEXTS, VALUES, corrupted, json_files, rarely
from support.timeouts import HANG_TIMEOUT_S

pytestmark = [
    pytest.mark.slow,
    # Gradio's queue calls `random.shuffle` in the server's thread, and Hypothesis blames the strategy that is drawing.
    pytest.mark.filterwarnings("ignore:Do not use the `random` module inside strategies"),
]

SECRET = b"the content of a private file"
FOREIGN_HOST = "evil.example"
FOREIGN_HEADERS = [
    {"host": FOREIGN_HOST},
    {"x-forwarded-host": FOREIGN_HOST},
    {"origin": f"https://{FOREIGN_HOST}"},
    {"origin": "null"},
    {"sec-fetch-site": "cross-site"},
]
PAGES = ["/", "/config", "/theme.css", f"{API}info", f"{API}startup-events", "/assets/index.js"]
CALLS = {
    "models": [],
    "leaderboard": [],
    "vote": ["a-token-that-was-never-issued", "left"],
    "compare": [{"prompts": ["a red circle"], "seeds": [0], "steps": 1, "guidance": 1.0}],
}
CALL_NAMES = st.shared(st.sampled_from(list(CALLS)), key="call")
VALID_REQUESTS = st.sampled_from(
    [("GET", page, b"") for page in PAGES]
    + [("POST", f"{API}call/{name}", json.dumps({"data": values}).encode()) for name, values in CALLS.items()]
)


class RunningApp:
    """The app on the toy model, and a client on raw sockets, because HTTP libraries send no malformed requests."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.secret_file = folder / "secret.txt"
        self.secret_file.write_bytes(SECRET)
        config = AppConfig(runs=folder / "runs", base="shapes", rewards=[RewardConfig(name="jpeg")])
        page, url = start(config, stack, log=lambda text: None)
        self.functions = list(page.fns.values())
        self._url = urlsplit(url)

    def build_head(self, method: str, path: str, body: bytes, headers: dict[str, str] | None = None) -> bytes:
        all_headers = {
            "host": self._url.netloc,
            "connection": "close",
            "content-type": "application/json",
            "content-length": len(body),
            **(headers or {}),
        }
        lines = [f"{name}: {value}\r\n" for name, value in all_headers.items()]
        return f"{method} {path} HTTP/1.1\r\n{''.join(lines)}\r\n".encode()

    def send(self, request: bytes, *, half_close: bool = False) -> tuple[int | None, bytes]:
        """Send a request, check that the response is no server error and no leak, and return its status and body.

        With `half_close`, the server does not wait for the rest of a truncated request, and may send no response.
        """
        response = b""
        url = (self._url.hostname, self._url.port)
        with socket.create_connection(url, timeout=HANG_TIMEOUT_S) as connection, suppress(ConnectionError):
            connection.sendall(request)
            if half_close:
                connection.shutdown(socket.SHUT_WR)
            while chunk := connection.recv(2**16):
                response += chunk
        if half_close and not response:
            return None, b""
        assert response
        assert SECRET not in response
        status = int(response.split(maxsplit=2)[1])
        event("status", status)
        assert status < 500
        return status, response.partition(b"\r\n\r\n")[2]

    def request(
        self, method: str, path: str, body: bytes = b"", headers: dict[str, str] | None = None
    ) -> tuple[int | None, bytes]:
        return self.send(self.build_head(method, path, body, headers) + body)


@pytest.fixture(scope="module")
def app(tmp_path_factory) -> Iterator[RunningApp]:
    with ExitStack() as stack:
        yield RunningApp(tmp_path_factory.mktemp("app"), stack)


@contextmanager
def assert_no_traceback() -> Iterator[None]:
    """Context manager that fails if uvicorn logs a traceback, or gradio prints one."""
    log = io.StringIO()
    handlers = [logging.StreamHandler(log)]
    with mock.patch.object(logging.getLogger("uvicorn"), "handlers", handlers), redirect_stderr(log):
        try:
            yield
        finally:
            note(log.getvalue()[-2000:])
    assert "Traceback" not in log.getvalue()


@given(valid_request=VALID_REQUESTS)
def test_app_answers_valid_request(app, valid_request):
    with assert_no_traceback():
        app.request(*valid_request)


@given(valid_request=VALID_REQUESTS, headers=st.sampled_from(FOREIGN_HEADERS))
def test_app_rejects_cross_site_request(app, valid_request, headers):
    with assert_no_traceback():
        status, body = app.request(*valid_request, headers)
    assert status >= 400
    advice = f"restart it with --allow-host {FOREIGN_HOST} added"  # for the user of a proxy, in plain text
    assert FOREIGN_HOST.encode() not in body.removesuffix(advice.encode())


@given(route=st.sampled_from([f"{API}file=", "/static/", "/"]), data=st.data())
def test_app_serves_no_private_file(app, route, data):
    secret_paths = st.sampled_from([str(app.secret_file), f"../{app.secret_file.name}"])
    path = data.draw(secret_paths | ENCODABLE_TEXTS, label="path")
    with assert_no_traceback():
        app.request("GET", route + quote(path[:2000]))


@given(valid_request=VALID_REQUESTS, data=st.data())
def test_app_handles_malformed_headers(app, valid_request, data):
    method, path, body = valid_request
    head = data.draw(corrupted(app.build_head(method, path, body)))
    with assert_no_traceback():
        app.send(head + body, half_close=True)


@given(name=CALL_NAMES, body=CALL_NAMES.flatmap(lambda name: json_files({"data": CALLS[name]})))
def test_app_handles_api_call_with_any_body(app, name, body):
    with assert_no_traceback():
        status, response = app.request("POST", f"{API}call/{name}", body)
        if status == 200:
            app.request("GET", f"{API}call/{name}/{json.loads(response)['event_id']}")


@given(data=st.data(), event_data=VALUES)
def test_app_handles_page_event_with_any_values(app, data, event_data):
    index = data.draw(st.integers(0, len(app.functions)), label="function")
    if index == len(app.functions) or data.draw(rarely(5), label="any number of inputs"):
        num_inputs = data.draw(st.integers(0, 9))
    else:
        num_inputs = len(app.functions[index].inputs)
    values = data.draw(st.lists(VALUES, min_size=num_inputs, max_size=num_inputs), label="inputs")
    session = uuid.uuid4().hex  # no input sees the state that another has left
    body = {"fn_index": index, "session_hash": session, "data": values, "event_data": event_data}
    with assert_no_traceback():
        status, _ = app.request("POST", f"{API}queue/join", json.dumps(body).encode())
        if status == 200:
            app.request("GET", f"{API}queue/data?session_hash={session}")
