"""No test waits for a network (but those in `hub/`), and none competes for the cores of a small machine."""

from __future__ import annotations

import gc
import os
import tempfile
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

os.environ |= {"HF_HUB_DISABLE_TELEMETRY": "1", "TOKENIZERS_PARALLELISM": "false"}
os.environ.setdefault("HF_HUB_OFFLINE", "1")  # `make test-hub` sets it to 0
if os.environ["HF_HUB_OFFLINE"] == "1":  # no run finds the model of its prompt check, whatever has been downloaded
    os.environ["HF_HOME"] = os.path.join(tempfile.gettempdir(), "raftdiff-tests-huggingface")

import httpx2
import pytest
import torch

gc.disable()  # until all modules are imported: none of what they create becomes garbage
torch.set_num_threads(1)
os.fsync = lambda descriptor: None  # no test cuts the power, so none has to wait for the disk


def pytest_collection_finish() -> None:
    gc.freeze()  # libraries have a million objects that stay
    gc.enable()


def pytest_runtest_setup(item: pytest.Item) -> None:
    if os.name != "posix" and item.get_closest_marker("posix"):
        pytest.skip("needs a POSIX system")


def pytest_unconfigure() -> None:
    gc.unfreeze()  # some report what is left at the end


@pytest.fixture(scope="module", autouse=True)
def freeze_surviving_objects() -> None:
    """Keep garbage collections short. What outlives a file of tests, such as a lazily imported library, stays."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def temporary_plan_cache(tmp_path_factory) -> Iterator[None]:
    """Keep plans out of the user's cache. Setting XDG_CACHE_HOME would also hide the downloaded models."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftdiff.planning.cache.FOLDER", str(tmp_path_factory.mktemp("plans")))
        yield


@pytest.fixture(scope="session", autouse=True)
def shared_ssl_context() -> Iterator[None]:
    """Load the certificates once, and not for each of the hundreds of judges and teachers."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(httpx2, "create_ssl_context", cache(httpx2.create_ssl_context))
        yield


@pytest.fixture(scope="session", autouse=True)
def verify_model() -> Iterator[Callable]:
    """Skip the measurements of the trial step, which take a third of a tiny run, and leave no trace in it."""
    from raftdiff.loop import trial

    original = trial.verify_model
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(trial, "verify_model", lambda run, sample: None)
        yield original


@pytest.fixture(autouse=True)
def verify_if_marked(request, verify_model) -> Iterator[None]:
    """Take those measurements in the tests with the marker `verifies`."""
    with pytest.MonkeyPatch.context() as patch:
        if request.node.get_closest_marker("verifies"):
            patch.setattr("raftdiff.loop.trial.verify_model", verify_model)
        yield


@pytest.fixture(scope="session")
def published_data() -> Path:
    """The folder of published weights and prompts that are not part of the repository."""
    folder = os.environ.get("PUBLISHED_DATA")
    if not folder:
        pytest.skip("PUBLISHED_DATA is not set (see CONTRIBUTING.md)")
    return Path(folder)
