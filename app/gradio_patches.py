"""Everything that depends on the internals of Gradio. Check this file after an upgrade."""

from __future__ import annotations

from collections.abc import Callable
from html import escape

import gradio as gr
from fastapi import Depends, FastAPI, HTTPException
from fastapi.exceptions import RequestValidationError
from gradio.block_function import BlockFunction
from gradio.blocks import Block
from gradio.routes import App
from gradio.state_holder import SessionState
from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response

from raftdiff.app.tabs.widgets import Value
from raftdiff.core.errors import ConfigError, RaftdiffError
from raftdiff.data.values import is_valid_text

from .messages import format_error
from .security import SIGN_OUT, SecurityMiddleware


class Page(gr.Blocks):
    """`gr.Blocks` with stricter input validation, readable errors and bounded session state."""

    async def process_api(self, block_fn: BlockFunction | int, *args: Value, **kwargs: Value) -> dict[str, Value]:
        """Run an event handler, and report its errors to the client. Only unexpected errors print a traceback."""
        function = self.fns[block_fn] if isinstance(block_fn, int) else block_fn
        if not function.fn:  # it runs in the browser
            raise gr.Error("there is no such function", print_exception=False)
        try:
            return await super().process_api(function, *args, **kwargs)
        except gr.Error:
            raise
        except Exception as error:
            text = format_error(error)
            if function.api_visibility == "private":  # the page shows it as HTML
                text = escape(text)
            raise gr.Error(text, duration=None, print_exception=not isinstance(error, RaftdiffError)) from error

    async def preprocess_data(self, block_fn: BlockFunction, *args: Value, **kwargs: Value) -> list[Value]:
        """Convert and validate the inputs of an event handler, raising `ConfigError` if one is invalid."""
        try:
            values = await super().preprocess_data(block_fn, *args, **kwargs)
            return [_validate_input(component, value) for component, value in zip(block_fn.inputs, values, strict=True)]
        except Exception as error:
            reason = error.message if isinstance(error, gr.Error) else "the function does not take these inputs"
            raise ConfigError(reason) from None

    async def postprocess_data(self, block_fn: BlockFunction, predictions: Value, state: SessionState | None) -> Value:
        """Convert the outputs of an event handler, and free the component copies that Gradio leaks."""
        outputs = await super().postprocess_data(block_fn, predictions, state)
        # Gradio copies a component for each update, and keeps each copy (tools/upstream/gradio-update-copies.sh).
        for components in (state.blocks_config.blocks, state.config_values) if state else ():
            for copy_id in components.keys() - self.blocks.keys():
                del components[copy_id]
        return outputs


def _validate_input(component: Block, value: Value) -> Value:
    """Reject invalid values that Gradio lets through, and replace None by "" in text boxes and dropdowns."""
    if isinstance(component, gr.Checkbox) and not isinstance(value, bool):
        raise TypeError
    if isinstance(component, gr.Dropdown) and not isinstance(value, str | None):
        raise TypeError
    is_text = isinstance(component, (gr.Textbox, gr.Dropdown))
    if is_text and value and not is_valid_text(value):
        raise gr.Error("a text has a NUL character or half of a surrogate pair; type it again")
    return "" if value is None and is_text else value


async def _handle_invalid_request(request: Request, error: Exception) -> PlainTextResponse:
    """Respond to an invalid request body.

    FastAPI's default response echoes the body, which fails for NaN, and Gradio does not handle an unknown `fn_index`.
    """
    return PlainTextResponse("this request cannot be read", 422)


def add_download_route(app: App, path: str, endpoint: Callable[..., Response]) -> None:
    """Serve a path to clients that have Gradio's login cookie, or to all if the app has no login."""

    def check_login(request: Request) -> None:
        if app.auth is not None and not any(token in app.tokens for token in _list_tokens(app, request)):
            raise HTTPException(401, "log in first")

    app.add_api_route(path, endpoint, dependencies=[Depends(check_login)])


def add_sign_out_route(app: App) -> None:
    """End the login of one browser. Gradio's route ends those of all, or over plain HTTP leaves the token valid."""

    def sign_out(request: Request) -> Response:
        for token in _list_tokens(app, request):
            app.tokens.pop(token, None)
        return RedirectResponse("./", 302)  # relative, because a proxy may serve the page under a prefix

    app.add_api_route(SIGN_OUT, sign_out)


def _list_tokens(app: App, request: Request) -> list[str]:
    return [request.cookies.get(f"{name}-{app.cookie_id}", "") for name in ("access-token", "access-token-unsecure")]


def harden_routes(app: FastAPI) -> None:
    """Answer invalid requests in one line, and check each request before Gradio's own middleware sees it."""
    app.add_exception_handler(RequestValidationError, _handle_invalid_request)
    app.add_exception_handler(KeyError, _handle_invalid_request)
    # Gradio's middleware would answer preflight requests from any site.
    app.user_middleware.sort(key=lambda middleware: middleware.cls is not SecurityMiddleware)
    app.middleware_stack = app.build_middleware_stack()  # which also activates the handlers
