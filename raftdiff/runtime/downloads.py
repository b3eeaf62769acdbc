"""Why a model did not come from the Hugging Face Hub."""

from __future__ import annotations

import logging

from raftdiff.core.errors import DISK_FULL_ERRNOS, WeightsError

logger = logging.getLogger(__name__)

# By the names of errors, because versions of huggingface_hub take httpx from different packages. The first match wins.
REASONS = {
    "GatedRepoError": "needs a login: accept its license at https://huggingface.co/{name}, then run `hf auth login` or "
    "set HF_TOKEN",
    "RepositoryNotFoundError": "is no folder, and the Hub has no such model: check its name, run `hf auth login` if it "
    "is private, or set HF_HUB_OFFLINE=1 to use a copy that you downloaded before",
    "RevisionNotFoundError": "has no such revision on the Hub: give a branch, tag or commit that it has",
    "TransportError": "cannot be downloaded, the connection to the Hub failed: check the network and run the command "
    "again",
}


def check_download(error: BaseException, name: str, advice: str = "") -> None:
    """Raise WeightsError if the Hub, the network or a full disk caused `error` in loading the model `name`.

    diffusers and transformers wrap these causes in advice that misleads, such as to look for pytorch_model.bin after a
    download that broke off.

    Args:
        advice: the end of the message.
    """
    kinds: set[str] = set()
    cause: BaseException | None = error
    while cause is not None:
        kinds |= {kind.__name__ for kind in type(cause).__mro__}
        name = getattr(cause, "repo_id", None) or name  # a part of the model may come from another repository
        if isinstance(cause, OSError) and cause.errno in DISK_FULL_ERRNOS:
            raise WeightsError(
                f"the model {name!r} cannot be downloaded, the disk is full: make room, or set HF_HOME to a folder on "
                "another disk"
            ) from error
        cause = cause.__cause__ or cause.__context__
    if reason := next((reason for kind, reason in REASONS.items() if kind in kinds), None):
        raise WeightsError(f"the model {name!r} {reason.format(name=name)}{advice}") from error


def warn_once_on_retries() -> None:
    """Warn once in place of each retry of huggingface_hub.

    Without a network it also waits for the optional files that a model does not have, about 20 seconds for each.
    """
    told = False

    def shown(record: logging.LogRecord) -> bool:
        nonlocal told
        if not told and record.getMessage().startswith("Retrying in"):
            told = True
            logger.warning(
                "the Hub does not answer, and retries can take minutes; set HF_HUB_OFFLINE=1 to use downloaded models "
                "at once"
            )
        return record.levelno > logging.WARNING

    requests = logging.getLogger("huggingface_hub.utils._http")
    requests.setLevel(logging.WARNING)
    requests.filters = [shown]
