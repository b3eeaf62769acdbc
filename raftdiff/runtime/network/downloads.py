"""Explain why a download from the Hugging Face Hub failed."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cache, partial
from http import HTTPStatus
from pathlib import Path
from typing import Any

from raftdiff.core.errors import DISK_FULL_ERRNOS, WeightsError
from raftdiff.runtime import _compat

logger = logging.getLogger(__name__)

MODEL_INDEX_NAMES = ("model_index.json", "modular_model_index.json")

# For HTTP errors without a class of their own. 404 is left to the callers, which know what the missing file means.
HTTP_STATUS_REMEDIES = {
    401: "run `hf auth login` again, or correct HF_TOKEN",
    403: "check that your token may read it (https://huggingface.co/settings/tokens) and that no proxy blocks it",
    429: "wait a few minutes and run the command again; `hf auth login` raises the rate limit",
    **dict.fromkeys(range(500, 600), "run the command again later"),
}


def find_cached_model_index(repo_id: str, revision: str | None) -> Path | None:
    """Find the index of a standard or modular pipeline in the Hub's cache, without contacting the Hub, or None."""
    from huggingface_hub import try_to_load_from_cache

    for name in MODEL_INDEX_NAMES:
        path = try_to_load_from_cache(repo_id, name, revision=revision)
        if isinstance(path, str):
            return Path(path)
    return None


def check_download(error: BaseException, name: str, advice: str = "") -> None:
    """Raise a clearer error if a model failed to load because of the Hub, the network or a full disk.

    diffusers and transformers wrap these causes in misleading advice, such as to look for pytorch_model.bin after an
    interrupted download. For any other cause, this function returns.

    Args:
        error: the exception from loading the model. Its whole chain of causes is inspected.
        name: the Hub id or path of the model.
        advice: appended to the message, except for a full disk.

    Raises:
        WeightsError: the Hub, the network or a full disk caused the error.
    """
    from huggingface_hub.errors import GatedRepoError, HfHubHTTPError, RepositoryNotFoundError, RevisionNotFoundError
    from huggingface_hub.utils import httpx  # its versions take this from different packages

    causes = []
    status = None
    cause: BaseException | None = error
    while cause is not None:
        causes.append(cause)
        name = getattr(cause, "repo_id", None) or name  # a component may come from another repository
        if isinstance(cause, HfHubHTTPError):
            status = cause.response.status_code
        if isinstance(cause, OSError) and cause.errno in DISK_FULL_ERRNOS:
            raise WeightsError(
                f"the model {name!r} cannot be downloaded, the disk is full: free up space, or set HF_HOME to a folder "
                "on another disk"
            ) from error
        cause = cause.__cause__ or cause.__context__
    messages: dict[type[Exception], str] = {  # the first match wins
        GatedRepoError: f"needs a login: accept its license at https://huggingface.co/{name}, then run `hf auth login` "
        "or set HF_TOKEN",
        RepositoryNotFoundError: "is not a folder, and the Hub has no such model: check its name, run `hf auth login` "
        "if it is private, or set HF_HUB_OFFLINE=1 to use a copy that you downloaded before",
        RevisionNotFoundError: "has no such revision on the Hub: give a branch, tag or commit that it has",
        httpx.TransportError: "cannot be downloaded, the connection to the Hub failed: check the network and run the "
        "command again",
    }
    for error_type, message in messages.items():
        if any(isinstance(each, error_type) for each in causes):
            raise WeightsError(f"the model {name!r} {message}{advice}") from error
    if status in HTTP_STATUS_REMEDIES:
        remedy = HTTP_STATUS_REMEDIES[status]
        raise WeightsError(f"the model {name!r} cannot be downloaded (HTTP {status}): {remedy}{advice}") from error


def warn_once_on_hub_outage() -> None:
    """Warn at the first request of the process that the Hub does not answer, or answers with a temporary error.

    Without a network, huggingface_hub retries even the optional files that a model does not have, for about 20 seconds
    each. It has no callback for retries, so this replaces its HTTP client with one that watches the requests.
    """
    from huggingface_hub import set_client_factory
    from huggingface_hub.utils import httpx

    @cache
    def warn_once() -> None:
        logger.warning(
            "the Hub does not respond, and retries can take minutes; set HF_HUB_OFFLINE=1 to use downloaded models "
            "immediately"
        )

    def send_and_warn(send: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        try:
            response = send(*args, **kwargs)
        except httpx.TransportError:
            warn_once()
            raise
        if response.is_server_error or response.status_code == HTTPStatus.TOO_MANY_REQUESTS:
            warn_once()
        return response

    def create_client() -> Any:
        client = _compat.create_hub_client()
        client.send = partial(send_and_warn, client.send)
        return client

    set_client_factory(create_client)
