"""The messages of exceptions are safe to print."""

import pytest

from raftdiff.core.errors import ConfigError, StorageError


@pytest.mark.parametrize("error_class", [ConfigError, StorageError])
def test_message_escapes_control_characters(error_class):
    assert str(error_class("no table \x02answers in é.sqlite")) == r"no table \x02answers in é.sqlite"
