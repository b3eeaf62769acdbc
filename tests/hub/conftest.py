"""Small public models, downloaded by name as users load them. `make test-hub` runs these tests."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest
from huggingface_hub import snapshot_download
from huggingface_hub.errors import HfHubHTTPError, LocalEntryNotFoundError, RepositoryNotFoundError

TRIES = 3
OTHER_FORMATS = ["*.bin", "*.h5", "*.msgpack", "*.onnx", "*.ot", "onnx/*", "openvino/*", "*.tflite", "coreml/*"]
UNREACHABLE = pytest.StashKey[str]()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if "hub" in item.path.parent.parts:
            item.add_marker(pytest.mark.hub)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if reason := config.stash.get(UNREACHABLE, None):
        terminalreporter.write_line(f"PUBLIC MODELS WERE NOT TESTED: {reason}", red=True, bold=True)


@pytest.fixture(scope="session")
def download(pytestconfig: pytest.Config) -> Callable[[str], str]:
    """Download a public model and return its name, or skip the test if the Hub can't be reached."""

    def by_name(name: str) -> str:
        for attempt in range(TRIES):
            if UNREACHABLE in pytestconfig.stash:  # the other tests need not wait again
                break
            try:
                snapshot_download(name, ignore_patterns=OTHER_FORMATS)
                return name
            except RepositoryNotFoundError:  # the Hub answers, but has no such model any more
                raise
            except (HfHubHTTPError, LocalEntryNotFoundError, OSError) as error:
                if attempt == TRIES - 1:
                    pytestconfig.stash[UNREACHABLE] = f"cannot download {name}: {error}".partition("\n")[0]
                else:
                    time.sleep(5 * (attempt + 1))
        pytest.skip(pytestconfig.stash[UNREACHABLE])

    return by_name
