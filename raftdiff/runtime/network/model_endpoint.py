"""The client of judges and teachers, which finds out in which form a model accepts a request."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from .endpoint import Endpoint, RejectedProbeError, Request

if TYPE_CHECKING:
    from raftdiff.config.schema import ServerConfig
    from raftdiff.core.types import Json

logger = logging.getLogger(__name__)
T = TypeVar("T")

LIMIT = "max_tokens"
REASONING_LIMIT = "max_completion_tokens"  # its name for OpenAI's reasoning models
MAX_PROBE_TOKENS = 512  # enough to see the end of a model's thinking about a probe
OPTIONAL_FIELDS = ("temperature", "top_p", "seed")  # in the order in which they are kept
DISABLE_THINKING = {"chat_template_kwargs": {"enable_thinking": False}, "reasoning_effort": "none"}
"""The first is for vLLM, SGLang, llama.cpp and transformers, and the second for Ollama and hosted APIs."""


class ModelEndpoint(Endpoint):
    """An endpoint that generates text. See `Endpoint` for the arguments.

    Callers write every request with `max_tokens` and any of `OPTIONAL_FIELDS`. After `adapt_fields`, they are sent in
    the form that the model accepts. A field that is None in `server.extra` is never sent.
    """

    def __init__(
        self, base_url: str, path: str, server: ServerConfig, *, server_name: str, setting: str, advice: str = ""
    ) -> None:
        super().__init__(base_url, path, server, server_name=server_name, setting=setting, advice=advice)
        self._omitted = {name for name, value in server.extra.items() if value is None}
        self._limit_name = REASONING_LIMIT if server.extra.get(REASONING_LIMIT) else LIMIT

    @property
    def is_reasoning_model(self) -> bool:
        """Whether the model takes its limit as `max_completion_tokens`, which includes thinking that it hides."""
        return self._limit_name == REASONING_LIMIT

    def adapt_fields(self, request: Request) -> None:
        """Find the name of the model's limit, and the optional fields that it rejects. One probe tells if all work.

        Args:
            request: a cheap JSON body with the values of the later requests. Fields of `server.extra` are kept.

        Raises:
            ConfigError: the server rejects the other fields or the key, or does not know the model or the URL.
            EndpointError: the server is unreachable, or gives no valid response.
        """
        if self._accepts(request):
            return
        optional = [name for name in OPTIONAL_FIELDS if name in request and name not in self._server.extra]
        accepted = {name: value for name, value in request.items() if name not in optional}
        try:
            self.probe(accepted, lambda choice: None)
        except RejectedProbeError:
            self._limit_name = REASONING_LIMIT
            if not self._accepts(accepted):
                self._limit_name = LIMIT
                raise
        for name in optional:  # one after the other, because Claude takes temperature or top_p, but not both
            if self._accepts(accepted | {name: request[name]}):
                accepted[name] = request[name]
                continue
            self._omitted.add(name)
            if name != "seed" and request[name] != 1:
                logger.warning("the %s rejects %s: %s, and uses its default", self._server_name, name, request[name])

    def select_accepted_fields(self, request: Request, fields: Request) -> dict[str, object]:
        """Find out which extensions of OpenAI's API can be sent. Some servers ignore unknown ones, others reject them.

        Args:
            request: a cheap JSON body, which is sent once with each field.
            fields: the fields to try. Those that `request` already has are skipped.

        Raises:
            ConfigError: the server rejects the key, or does not know the model or the URL.
            EndpointError: the server is unreachable, or gives no valid response.
        """
        new_fields = {name: value for name, value in fields.items() if name not in request}
        return {name: value for name, value in new_fields.items() if self._accepts({**request, name: value})}

    def select_fields_against_thinking(self, request: Request) -> dict[str, object]:
        """Return the accepted fields of `DISABLE_THINKING`, or none if `server.extra` has one of them."""
        if DISABLE_THINKING.keys() & self._server.extra.keys():
            return {}
        return self.select_accepted_fields(request, DISABLE_THINKING)

    def probe(self, request: Request, read: Callable[[Json], T]) -> T:
        """Send a test request that must succeed. See `Endpoint.probe`."""
        if self.is_reasoning_model and LIMIT in request:  # it may answer HTTP 400 if it cannot finish thinking
            request = {**request, LIMIT: MAX_PROBE_TOKENS}
        return super().probe(request, read)

    def _accepts(self, request: Request) -> bool:
        try:
            self.probe(request, lambda choice: None)
        except RejectedProbeError:
            return False
        return True

    def _build_body(self, request: Request) -> Request:
        body = {name: value for name, value in request.items() if name not in self._omitted}
        if LIMIT in body:
            limit = body.pop(LIMIT)
            body.setdefault(self._limit_name, limit)  # a `max_completion_tokens` of `server.extra` stays
        return body
