"""A reverse proxy that serves an app under a path prefix, as those of rented GPUs do."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, IncompleteRead
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


@contextmanager
def serve_proxy(port: int, target: str, prefix: str, *, strips_prefix: bool) -> Iterator[str]:
    """Forward the requests under `prefix` to `target` (host:port), answer all others with 404, and yield the URL."""

    class Handler(BaseHTTPRequestHandler):
        def forward(self) -> None:
            if not self.path.startswith(f"{prefix}/"):
                self.send_error(404)
                return
            path = self.path.removeprefix(prefix) if strips_prefix else self.path
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            headers = dict(self.headers) | {"Host": target, "X-Forwarded-Host": self.headers["Host"]}
            with closing(HTTPConnection(target)) as connection, suppress(ConnectionError, IncompleteRead):
                connection.request(self.command, path, body, headers)
                response = connection.getresponse()
                self.send_response_only(response.status)
                for name, value in response.getheaders():
                    if name.lower() != "transfer-encoding":  # in HTTP/1.0, the body ends with the connection
                        self.send_header(name, value)
                self.end_headers()
                while chunk := response.read1(1 << 16):
                    self.wfile.write(chunk)

        do_GET = do_POST = forward

    class Server(ThreadingHTTPServer):
        request_queue_size = 128  # a page asks for its scripts all at once

    with Server(("127.0.0.1", port), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{port}{prefix}/"
        finally:
            server.shutdown()
