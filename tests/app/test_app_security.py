"""Requests that the app rejects: from other sites, to other paths, too large, or with reused or invented tokens."""

from __future__ import annotations

import asyncio
import base64
import gc
import http.client
import io
import json
import os
import re
import select
import shutil
import signal
import socket
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import quote, urljoin, urlsplit

import gradio as gr
import pytest
from gradio.state_holder import SessionState
from gradio_client import Client
from gradio_client.exceptions import AppError
from PIL import Image
from safetensors.torch import load
from starlette.responses import PlainTextResponse

from raftdiff.app import server
from raftdiff.app.downloads import Downloads
from raftdiff.app.gradio_patches import Page
from raftdiff.app.runs import RunIndex
from raftdiff.app.security import (
    DOWNLOAD,
    FAILED_LOGIN_DELAY_S,
    MAX_PENDING_LOGINS,
    MAX_REQUEST_BYTES,
    SIGN_OUT,
    UPLOADS,
    SecurityMiddleware,
    is_allowed_route,
    list_allowed_hosts,
    make_login_check,
    read_credentials,
)
from raftdiff.app.server import AppConfig, serve
from raftdiff.app.tabs.compare_form import MAX_SLIDERS
from raftdiff.app.training.templates import ConfigTemplates
from raftdiff.app.voting import Voting
from raftdiff.app.workspace import Workspace
from raftdiff.core.errors import ConfigError, StorageError
from raftdiff.runtime.processes.interrupts import Interrupted
from support.proxy import serve_proxy
from support.timeouts import HANG_TIMEOUT_S
from support.tiny_app import find_free_port, make_run, read_votes, save_model, serve_app

pytestmark = pytest.mark.integration

OTHER = "http://evil.example"


@pytest.fixture(scope="module")
def runs(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("security")
    save_model(folder / "model")
    make_run(folder / "runs", "first", folder / "model")
    return folder / "runs"


@pytest.fixture(scope="module")
def app(runs) -> Any:
    with serve_app(runs, base=str(runs.parent / "model")) as url:
        yield url


@pytest.fixture(scope="module")
def client(app) -> Client:
    return Client(app, verbose=False)


@pytest.fixture
def forbidden_url():
    """The address of a local server. The test fails if anything connects to it."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"http://127.0.0.1:{server.getsockname()[1]}/"
        assert not select.select([server], [], [], 0)[0]


def request(url: str, method: str, path: str, headers: dict[str, str | None] | None = None, body: bytes | None = None):
    """Send a request, and return its status, headers and body. Headers that are None are omitted, even Host."""
    own: dict[str, str | None] = {"Host": urlsplit(url).netloc, **(headers or {})}
    connection = http.client.HTTPConnection("127.0.0.1", urlsplit(url).port or 0, timeout=HANG_TIMEOUT_S)
    try:
        connection.putrequest(method, path, skip_host=True, skip_accept_encoding=True)
        for name, value in own.items():
            if value is not None:
                connection.putheader(name, value)
        if body is not None and "Transfer-Encoding" not in own and "Content-Length" not in own:
            connection.putheader("Content-Length", str(len(body)))
        connection.endheaders()
        if body is not None:
            connection.send(body)
        response = connection.getresponse()
        return response.status, {k.lower(): v for k, v in response.getheaders()}, response.read()
    finally:
        connection.close()


# ------------------------------------------------------------------------------------------------ host and origin


def make_hosts(app: str) -> dict[str, tuple[str | None, bool]]:
    own = urlsplit(app)
    return {
        "own": (own.netloc, True),
        "localhost": (f"localhost:{own.port}", True),
        "upper case": (f"LOCALHOST:{own.port}", True),
        "rebound name": (f"evil.example:{own.port}", False),
        "own address as a subdomain": (f"127.0.0.1.evil.example:{own.port}", False),
        "other port": ("127.0.0.1:1", False),
        "no port": ("127.0.0.1", False),
        "none": (None, False),
    }


def make_origins(app: str) -> dict[str, tuple[str | None, bool]]:
    return {
        "none": (None, True),
        "own": (app.rstrip("/"), True),
        "other": (OTHER, False),
        "null": ("null", False),
        "other port": ("http://127.0.0.1:1", False),
        "own address as a user": (f"http://{urlsplit(app).netloc}@evil.example", False),
        "file": ("file://", False),
    }


@pytest.mark.parametrize("host", make_hosts("http://127.0.0.1:1"))
@pytest.mark.parametrize("origin", make_origins("http://127.0.0.1:1"))
def test_foreign_host_or_origin_is_rejected(app, host, origin):
    (host_value, host_passes), (origin_value, origin_passes) = make_hosts(app)[host], make_origins(app)[origin]
    for method, path, body in (
        ("GET", "/", None),
        ("GET", "/config", None),
        ("POST", "/gradio_api/call/pair", b'{"data": []}'),
    ):
        headers = {"Host": host_value, "Origin": origin_value, "Content-Type": "application/json"}
        # uvicorn rejects requests without a Host itself, and may close the connection without reading the body
        status, _, answer = request(app, method, path, headers, body if host_value else None)
        expected = 200 if host_passes and origin_passes else 421 if not host_passes else 403
        assert status == expected or (host_value is None and status in (400, 421)), (method, path, status, answer[:80])
    assert len(make_origins(app)) * len(make_hosts(app)) == 56


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "gpu.example:8088"},
        {"Host": "localhost:7860", "X-Forwarded-Host": "gpu.example:8088"},
        {"Host": "localhost:7860", "Origin": "http://gpu.example:8088"},
        {"Host": "[2001:db8::1]:8088"},
    ],
)
def test_advice_for_a_proxy_names_an_option_that_works(headers, caplog):
    def get(*extra_hosts: str) -> Any:
        hosts = list_allowed_hosts("127.0.0.1", 7860, extra_hosts)
        middleware = SecurityMiddleware(PlainTextResponse("the page"), hosts=hosts, served="")
        encoded = [(name.lower().encode(), value.encode()) for name, value in headers.items()]
        messages = []

        async def send(message: Any) -> None:
            messages.append(message)

        asyncio.run(middleware({"type": "http", "method": "GET", "path": "/", "headers": encoded}, None, send))
        return messages[-1]["body"].decode()

    [host] = re.findall(r"--allow-host (\S+)", get())
    assert f"--allow-host {host}" in caplog.text
    assert get(host) == "the page"


@pytest.mark.parametrize("origin", ["https://evil.example", "http://localhost:1", "null"])
@pytest.mark.parametrize("host", [None, "evil.example"])
def test_cross_site_preflight_is_rejected(app, host, origin):
    headers = {"Host": host or urlsplit(app).netloc, "Origin": origin, "Access-Control-Request-Method": "POST"}
    status, answer, _ = request(app, "OPTIONS", "/gradio_api/queue/join", headers)
    assert status == (421 if host else 403)
    assert not [name for name in answer if name.lower().startswith("access-control")]


@pytest.mark.parametrize(
    ("header", "value", "expected"),
    [
        ("X-Forwarded-Host", "evil.example", 421),
        ("X-Forwarded-Host", "{own}, evil.example", 421),
        ("X-Forwarded-Host", "{own}", 200),
        ("X-Gradio-Server", "http://evil.example", 200),
    ],
)
def test_headers_cannot_inject_host(app, header, value, expected):
    for path in ("/config", "/"):
        status, _, answer = request(app, "GET", path, {header: value.format(own=urlsplit(app).netloc)})
        assert status == expected
    assert status == 421 or b"evil.example" not in answer  # a rejection is plain text, which names the host


@pytest.mark.parametrize("site", ["cross-site", "same-site"])
def test_cross_site_access_is_limited_to_links(app, site):
    def status(path: str, mode: str) -> int:
        return request(app, "GET", path, {"Sec-Fetch-Site": site, "Sec-Fetch-Mode": mode})[0]

    assert status("/?prompt=a", "navigate") == 200
    assert status("/", "no-cors") == 403 and status("/config", "navigate") == 403
    assert status("/gradio_api/info", "cors") == 403


def test_csp_blocks_external_resources_and_framing(app):
    _, headers, _ = request(app, "GET", "/")
    policy = headers["content-security-policy"]
    assert "default-src 'self'" in policy and "frame-ancestors 'none'" in policy and "http" not in policy
    assert headers["x-content-type-options"] == "nosniff" and headers["referrer-policy"] == "no-referrer"
    assert headers.get("access-control-allow-origin") in (None, app.rstrip("/"))


@pytest.mark.parametrize(
    "options", [{"host": "0.0.0.0"}, {"host": "192.168.1.5"}, {"host": "::"}, {"allow_hosts": ["proxy.example.org"]}]
)
def test_exposed_app_requires_login_and_disables_training(monkeypatch, tmp_path, options):
    monkeypatch.delenv("RAFTDIFF_APP_LOGIN", raising=False)
    config = server.AppConfig(runs=tmp_path, **options)
    assert not config.can_train
    with ExitStack() as stack, pytest.raises(ConfigError, match="needs a login"):
        server.start(config, stack)


def test_login_is_validated(monkeypatch):
    monkeypatch.delenv("RAFTDIFF_APP_LOGIN", raising=False)
    assert read_credentials(is_exposed=False) is None
    for login in ("user", "user:", ":password", "user:short"):
        monkeypatch.setenv("RAFTDIFF_APP_LOGIN", login)
        with pytest.raises(ConfigError, match="must have the form user:password"):
            read_credentials(is_exposed=False)
    monkeypatch.setenv("RAFTDIFF_APP_LOGIN", "user:pass:word")
    login = read_credentials(is_exposed=True)
    assert login == ("user", "pass:word")


def test_failed_logins_are_delayed_and_rate_limited(monkeypatch):
    slept: list[float] = []
    sleeping = 0

    async def sleep(seconds: float, real=asyncio.sleep) -> None:
        nonlocal sleeping
        if threading.current_thread() is not threading.main_thread():  # a server of another test
            return await real(seconds)
        sleeping += 1
        assert sleeping == 1  # one at a time
        await real(0)
        slept.append(seconds)
        sleeping -= 1

    async def attempts() -> tuple[list[bool], bool]:
        check = make_login_check(("user", "pass:word"))
        wrong = [("user", "pass"), ("", ""), ("pass:word", "user"), ("user:pass", "word ")] * 5
        answers = await asyncio.gather(*(check(*given) for given in wrong))
        return answers, await check("user", "pass:word")

    monkeypatch.setattr(asyncio, "sleep", sleep)
    answers, right = asyncio.run(attempts())
    assert answers == [False] * 20 and right
    assert slept == [FAILED_LOGIN_DELAY_S] * MAX_PENDING_LOGINS


def test_wildcard_bind_requires_host_name():
    with pytest.raises(ConfigError, match="add --allow-host"):
        list_allowed_hosts("0.0.0.0", 7860)
    allowed = list_allowed_hosts("0.0.0.0", 7860, ["gpu.example.org", "proxy.example.org:443"])
    assert {"gpu.example.org:7860", "gpu.example.org", "proxy.example.org:443", "localhost:7860"} <= allowed
    assert "0.0.0.0:7860" not in allowed and "[::1]:7860" in allowed


@pytest.mark.parametrize(
    ("host", "port", "extra_hosts", "header"),
    [
        ("0.0.0.0", 7860, ["DESKTOP-AB12"], "desktop-ab12:7860"),
        ("DESKTOP-AB12", 7860, [], "desktop-ab12:7860"),
        ("::", 7860, ["FE80::1"], "[fe80::1]:7860"),
        ("127.0.0.1", 7860, ["Proxy.example.org:443"], "proxy.example.org"),
        ("192.168.1.5", 80, [], "192.168.1.5"),
    ],
)
def test_hosts_are_listed_as_browsers_send_them(host, port, extra_hosts, header):
    assert header in list_allowed_hosts(host, port, extra_hosts)


def test_missing_login_is_reported_before_anything_loads(tmp_path, monkeypatch):
    monkeypatch.delenv("RAFTDIFF_APP_LOGIN", raising=False)
    output: list[str] = []
    with pytest.raises(ConfigError, match="--host .*RAFTDIFF_APP_LOGIN"):
        serve(AppConfig(runs=tmp_path, host="0.0.0.0"), log=output.append)
    assert output == [] and list(tmp_path.iterdir()) == []


def test_content_is_hidden_before_login(runs, monkeypatch):
    monkeypatch.setenv("RAFTDIFF_APP_LOGIN", "someone:long-enough")
    with serve_app(runs, base=str(runs.parent / "model")) as url:
        for method, path in (("GET", "/config"), ("GET", "/gradio_api/info"), ("POST", "/gradio_api/queue/join")):
            assert request(url, method, path, {"Content-Type": "application/json"}, b"{}")[0] == 401
        assert request(url, "GET", f"{DOWNLOAD}?run=first")[0] == 401
        form = {"Content-Type": "application/x-www-form-urlencoded"}
        _, headers, _ = request(url, "POST", "/login", form, b"username=someone&password=long-enough")
        cookie = headers["set-cookie"].partition(";")[0]
        assert request(url, "GET", f"{DOWNLOAD}?run=first", {"Cookie": cookie})[0] == 200
        assert request(url, "GET", f"{DOWNLOAD}?run=first", {"Cookie": cookie + "x"})[0] == 401
        assert b"raftdiff demo" not in request(url, "GET", "/")[2] and b"first" not in request(url, "GET", "/")[2]
        with pytest.raises(Exception, match="(?i)auth|credential|401|login"):
            Client(url, auth=("someone", "wrong"), verbose=False)
        assert Client(url, auth=("someone", "long-enough"), verbose=False).predict(api_name="/models")["loras"] == [
            "first"
        ]


@pytest.mark.parametrize("strips_prefix", [True, False])
def test_login_and_sign_out_stay_under_the_root_path_of_a_proxy(runs, monkeypatch, strips_prefix):
    monkeypatch.setenv("RAFTDIFF_APP_LOGIN", "someone:long-enough")
    monkeypatch.setenv("GRADIO_ROOT_PATH", "/proxy/app")
    port = find_free_port()
    with (
        serve_app(runs, base=str(runs.parent / "model"), allow_hosts=[f"127.0.0.1:{port}"]) as target,
        serve_proxy(port, urlsplit(target).netloc, "/proxy/app", strips_prefix=strips_prefix) as url,
    ):

        def log_in() -> dict[str, str | None]:
            form = {"Content-Type": "application/x-www-form-urlencoded"}
            _, headers, _ = request(url, "POST", "/proxy/app/login", form, b"username=someone&password=long-enough")
            return {"Cookie": headers["set-cookie"].partition(";")[0]}

        def download(cookie: dict[str, str | None]) -> int:
            return request(url, "GET", f"/proxy/app{DOWNLOAD}?run=first", cookie)[0]

        mine, other = log_in(), log_in()
        assert (download({}), download(mine)) == (401, 200)
        _, headers, _ = request(url, "GET", f"/proxy/app{SIGN_OUT}", mine)
        assert urljoin(f"{url}sign-out", headers["location"]) == url
        assert (download(mine), download(other)) == (401, 200)


# ------------------------------------------------------------------------------------------------ paths and files


@pytest.mark.parametrize(
    "path",
    [
        "/gradio_api/file=/etc/passwd",
        "/gradio_api/file=../../../etc/passwd",
        "/gradio_api/file=..%2f..%2fetc%2fpasswd",
        "/gradio_api/file=%2e%2e/%2e%2e/etc/passwd",
        "/gradio_api/file=votes.sqlite",
        "/gradio_api/file=pyproject.toml",
        "/gradio_api/file={url}",
        "/gradio_api/file={runs}/votes.sqlite",
        "/gradio_api/file={runs}/first/config.yaml",
        "/gradio_api/file/etc/passwd",
        "/file=/etc/passwd",
        "/static/../../../../etc/passwd",
        "/static/..%2f..%2f..%2fetc/passwd",
        "/assets/%2e%2e/%2e%2e/%2e%2e/etc/passwd",
        "/assets/..\\..\\etc\\passwd",
        "/gradio_api/proxy={url}",
        "/gradio_api/stream/a/b/c/playlist.m3u8",
        "/gradio_api/vibe-code",
        "/gradio_api/run-history/buckets",
        "/monitoring",
        "/docs",
        "/openapi.json",
        "/gradio_api/call/_generate/x",
    ],
)
def test_files_and_unused_paths_of_gradio_are_rejected(app, runs, forbidden_url, path):
    status, _, answer = request(app, "GET", path.format(runs=runs, url=forbidden_url))
    assert status in (403, 404) and b"root:" not in answer and b"SQLite" not in answer


@pytest.mark.parametrize(
    "path",
    [
        "/gradio_api/call/_generate",
        "/gradio_api/call/_vote",
        "/gradio_api/call/_export",
        "/gradio_api/run/predict",
        "/gradio_api/run/vote",
        "/gradio_api/api/vote",
        "/gradio_api/vibe-edit",
        "/gradio_api/component_server",
        "/gradio_api/process_recording",
    ],
)
def test_private_endpoints_cannot_be_called(app, path):
    assert request(app, "POST", path, {"Content-Type": "application/json"}, b'{"data": []}')[0] == 404


@pytest.mark.parametrize(("method", "path"), UPLOADS.items())
def test_lora_upload_requires_training_permission(method, path):
    scope = {"method": method, "path": path, "headers": [(b"host", b"127.0.0.1")]}
    for uploads, answer in ((True, None), (False, (404, "not found"))):
        assert SecurityMiddleware(None, hosts={"127.0.0.1"}, served="", uploads=uploads)._check_request(scope) == answer


def test_downloads_take_the_name_of_a_run(app, runs):
    for query, file in (("run=first", "first.safetensors"), ("run=first&report=true", "report.html")):
        _, headers, body = request(app, "GET", f"{DOWNLOAD}?{query}")
        assert body == (runs / "first" / file).read_bytes()
        assert headers["content-disposition"].startswith("attachment")
    first, second = (load(request(app, "GET", f"{DOWNLOAD}?run=first&round={round}")[2]) for round in (1, 2))
    assert all(name.startswith("lora_unet_") for name in first)
    assert not all(first[name].equal(second[name]) for name in first)
    for name in (runs / "first", "../runs/first", "first/lora", "first&round=3"):
        assert request(app, "GET", f"{DOWNLOAD}?run={name}")[0] == 404


def test_download_follows_no_link_out_of_its_run(runs, tmp_path):
    folder = shutil.copytree(runs / "first", tmp_path / "first")
    report = folder / "report.html"
    report.symlink_to(report.rename(tmp_path / "outside.html"))
    assert Downloads(RunIndex(tmp_path), tmp_path).respond("first", report=True).status_code == 404


def test_exposed_app_has_no_event_that_trains_or_takes_a_model(runs, tmp_path):
    handlers = {"_start", "_select_model", "_on_click", "_train"}
    for allow_training, expected in ((True, handlers), (False, set())):
        config = AppConfig(
            runs=tmp_path, base=str(runs.parent / "model"), host="0.0.0.0", allow_training=allow_training
        )
        with ExitStack() as stack:
            workspace = Workspace(config, "cpu")
            page = server.build_page(Voting(workspace, ConfigTemplates(config, workspace.model)), tmp_path, stack)
        assert handlers & {function.name for function in page.fns.values()} == expected


def test_other_http_methods_are_rejected(app):
    for method in ("PUT", "DELETE", "PATCH", "OPTIONS", "TRACE"):
        assert request(app, method, "/")[0] in (404, 405)
    assert is_allowed_route("GET", "/gradio_api/file=/srv/own/x.png", "/srv/own")
    assert not is_allowed_route("GET", "/gradio_api/file=/srv/own-not/x.png", "/srv/own")


def test_page_and_api_name_the_model_without_its_path(app, client, runs):
    assert client.predict(api_name="/models")["base"] == "model"
    page = json.dumps(json.loads(request(app, "GET", "/config")[2]), ensure_ascii=False)
    assert "…/model" in page
    assert str(runs.parent) not in page


def test_api_exposes_five_endpoints(client):
    assert set(client.view_api(return_format="dict")["named_endpoints"]) == {
        "/models",
        "/compare",
        "/pair",
        "/vote",
        "/leaderboard",
    }


# ------------------------------------------------------------------------------------------------ sizes


def test_oversized_body_is_rejected(app):
    large = b'{"data": ["' + b"a" * MAX_REQUEST_BYTES + b'"]}'
    kind = {"Content-Type": "application/json"}
    assert request(app, "POST", "/gradio_api/call/compare", kind, large)[0] == 413
    chunked = f"{len(large):x}\r\n".encode() + large + b"\r\n0\r\n\r\n"
    assert request(app, "POST", "/gradio_api/call/compare", {**kind, "Transfer-Encoding": "chunked"}, chunked)[0] == 413


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"prompts": ["a" * 1001]}, "at most 1,000 characters"),
        ({"prompts": [str(i) for i in range(17)]}, "at most 16"),
        ({"prompts": []}, "at least 1"),
        ({"prompts": ["a"], "steps": 10**9}, "150 or less"),
        ({"prompts": ["a"], "height": 10**6}, "2048 or less"),
        ({"prompts": ["a"], "seeds": list(range(17))}, "at most 16"),
        ({"prompts": ["a"], "seeds": [-1]}, "0 or more"),
        ({"prompts": ["a"], "mix": {"first": 1e9}}, "Mix: enter a number of 2"),
        ({"prompts": ["a"], "mix": {"first": "nan"}}, "Mix: enter a number"),
        ({"prompts": ["a"], "loras": ["../../first"]}, "there is no LoRA named"),
        ({"prompts": ["a"], "loras": ["/etc/passwd"]}, "there is no LoRA named"),
        ({"prompts": ["a"], "path": "/etc/passwd"}, "unknown key 'path'"),
        ({"prompts": [{"path": "/etc/passwd"}]}, "Prompts: enter a text"),
    ],
)
def test_out_of_range_settings_are_rejected(client, settings, message):
    with pytest.raises(AppError, match=message):
        client.predict(settings, api_name="/compare")


@pytest.mark.parametrize("path", ["/etc/passwd", "/no/such/file", "{runs}/votes.sqlite", "{url}"])
def test_client_supplied_path_is_never_read(app, runs, forbidden_url, path):
    """Gradio takes any dictionary with such a `meta` for an uploaded file, at any depth."""
    path = path.format(runs=runs, url=forbidden_url)
    file = {"path": path, "url": path, "meta": {"_type": "gradio.FileData"}}
    answers = set()
    for settings in ({"prompts": file}, {"prompts": [file]}, file):
        body = json.dumps({"data": [settings]}).encode()
        status, _, answer = request(app, "POST", "/gradio_api/call/compare", {"Content-Type": "application/json"}, body)
        assert status == 200
        _, _, events = request(app, "GET", f"/gradio_api/call/compare/{json.loads(answer)['event_id']}")
        assert events.startswith(b"event: error") and b"root:" not in events and b"SQLite" not in events
        answers.add(events)
    assert not [a for a in answers if b"exist" in a or b"not found" in a.lower()], answers


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("call/models", b'{"data": NaN}'),
        ("call/models", b'{"\\ud800": []}'),
        ("queue/join", b'{"fn_index": 9999, "session_hash": "a", "data": []}'),
    ],
)
def test_malformed_body_is_no_server_error(app, path, body):
    kind = {"Content-Type": "application/json"}
    status, _, answer = request(app, "POST", f"/gradio_api/{path}", kind, body)
    assert (status, answer) == (422, b"this request cannot be read")


def test_overlong_path_is_not_looked_up(app):
    assert request(app, "GET", f"/static/{'x' * 256}")[0] == 404


def test_text_that_cannot_be_stored_does_not_reach_its_handler():
    received = []
    with Page() as page:
        box = gr.Textbox()
        box.submit(lambda text: received.append(text), box)
    asyncio.run(page.process_api(0, ["Zoë"]))
    with pytest.raises(gr.Error, match="half of a surrogate pair"):
        asyncio.run(page.process_api(0, ["Zo\ud800"]))
    assert received == ["Zoë"]


def test_invalid_event_inputs_are_rejected_without_traceback(app, capfd):
    for data, reason in (
        ([], b"does not take these inputs"),
        ([[], "left"], b"unknown or has expired"),
        (["\ud800", "left"], b"unknown or has expired"),
    ):
        body = json.dumps({"data": data}).encode()
        _, _, answer = request(app, "POST", "/gradio_api/call/vote", {"Content-Type": "application/json"}, body)
        _, _, event = request(app, "GET", f"/gradio_api/call/vote/{json.loads(answer)['event_id']}")
        assert event.startswith(b"event: error") and reason in event
    assert "Traceback" not in capfd.readouterr().err


def start_function(app: str, number: int, data: list[Any], session: str) -> None:
    """Call a function of the page as the page itself does."""
    body = json.dumps({"fn_index": number, "session_hash": session, "data": data}).encode()
    status, _, _ = request(app, "POST", "/gradio_api/queue/join", {"Content-Type": "application/json"}, body)
    assert status == 200


def read_events(app: str, session: str) -> bytes:
    """Wait until all functions that a page has called are finished, and return their events."""
    return request(app, "GET", f"/gradio_api/queue/data?session_hash={session}")[2]


def test_event_handlers_raise_no_traceback(app, capfd):
    functions = json.loads(request(app, "GET", "/config")[2])["dependencies"]
    in_browser = next(function for function in functions if not function["backend_fn"])
    functions = [function for function in functions if function["backend_fn"]] + [in_browser]
    assert len(functions) > 40
    for value in ("[/x]", None, []):
        for function in functions:
            start_function(app, function["id"], [value] * len(function["inputs"]), f"page {value}")
        assert read_events(app, quote(f"page {value}")).count(b"process_completed") == len(functions)
    assert "Traceback" not in capfd.readouterr().err


@pytest.mark.slow
def test_session_state_is_bounded(runs, monkeypatch):
    def states() -> int:
        gc.collect()
        return sum(isinstance(thing, SessionState) for thing in gc.get_objects())

    monkeypatch.setattr(server, "MAX_SESSIONS", 3)
    with serve_app(runs, base=str(runs.parent / "model")) as url:
        before = states()
        for i in range(10):
            start_function(url, 0, [], f"page-{i}")
            assert b"process_completed" in read_events(url, f"page-{i}")
        assert 3 <= states() - before <= 4  # one more while a call runs


def test_open_page_does_not_leak_memory(app):
    def menus() -> int:
        gc.collect()
        return sum(type(thing) is gr.Dropdown for thing in gc.get_objects())

    page = json.loads(request(app, "GET", "/config")[2])
    [refresh] = [function["id"] for function in page["dependencies"] if function["api_name"] == "_open"]
    counts = []
    for _ in range(4):
        start_function(app, refresh, ["?prompt=a", "", None, None, [], *[1] * MAX_SLIDERS], "stays-open")
        assert b'"success":true' in read_events(app, "stays-open")
        counts.append(menus())
    assert counts[-1] <= counts[0]


# ------------------------------------------------------------------------------------------------ the API


def test_comparison_without_steps_and_guidance_has_those_of_the_run(client):
    settings = {"prompts": ["a red circle"], "loras": ["first"]}
    as_trained = client.predict(settings | {"steps": 2, "guidance": 1}, api_name="/compare")
    assert client.predict(settings, api_name="/compare") == as_trained


def test_comparison_returns_images_instead_of_paths(client):
    settings = {"prompts": ["a red circle"], "seeds": [1], "loras": ["first"], "steps": 2, "guidance": 1}
    results = client.predict(settings, api_name="/compare")
    assert [(result["model"], result["seed"]) for result in results] == [("base", 1), ("first", 1)]
    for result in results:
        kind, _, data = result["image"].partition(",")
        assert kind == "data:image/png;base64" and Image.open(io.BytesIO(base64.b64decode(data))).size == (16, 16)
        assert result["scores"].keys() == {"jpeg", "shapes-rating"}
    assert "/tmp" not in json.dumps(results)


def test_vote_requires_single_use_token(client, runs):
    before = len(read_votes(runs, runs.parent / "model"))
    pair = client.predict(api_name="/pair")
    assert pair.keys() == {"token", "prompt", "left", "right"}, "a pair must not reveal its models"
    with pytest.raises(AppError, match="unknown or has expired"):
        client.predict("made-up-token", "left", api_name="/vote")
    with pytest.raises(AppError, match="a vote must be one of"):
        client.predict(pair["token"], "both", api_name="/vote")
    vote = client.predict(pair["token"], "left", api_name="/vote")
    assert {vote["left"]["model"].partition("@")[0], vote["right"]["model"].partition("@")[0]} <= {"base", "first"}
    assert client.predict(pair["token"], "left", api_name="/vote") == vote
    with pytest.raises(AppError, match="already has a vote"):
        client.predict(pair["token"], "right", api_name="/vote")
    assert len(read_votes(runs, runs.parent / "model")) == before + 1
    assert client.predict(api_name="/leaderboard").keys() == {"standings", "agreements"}


@pytest.mark.app
def test_concurrent_clients_lose_no_votes_and_get_distinct_pairs(app, runs):
    before = {vote.token for vote in read_votes(runs, runs.parent / "model")}
    acknowledged: list[str] = []

    def vote() -> None:
        own = Client(app, verbose=False)
        for _ in range(2):
            pair = own.predict(api_name="/pair")
            own.predict(pair["token"], "right", api_name="/vote")
            acknowledged.append(pair["token"])

    threads = [threading.Thread(target=vote) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(HANG_TIMEOUT_S)
    assert len(set(acknowledged)) == 16
    assert {vote.token for vote in read_votes(runs, runs.parent / "model")} - before == set(acknowledged)


def test_port_in_use_is_reported(runs, app):
    with pytest.raises(StorageError, match="choose another --port"):
        serve(AppConfig(runs=runs, base=str(runs.parent / "model"), port=urlsplit(app).port), log=lambda text: None)


def test_sigterm_removes_temporary_folder(runs, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def log(text: str) -> None:
        if text.startswith("open http"):
            assert [path.name for path in tmp_path.glob("raftdiff-app-*")]
            os.kill(os.getpid(), signal.SIGTERM)

    with pytest.raises(Interrupted) as stopped:
        serve(AppConfig(runs=runs, base=str(runs.parent / "model")), log=log)
    assert stopped.value.exit_code == 143
    assert not list(tmp_path.glob("raftdiff-app-*"))
