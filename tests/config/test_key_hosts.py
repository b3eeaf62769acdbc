"""Which hosts may receive a secret. No request is sent."""

from __future__ import annotations

import pytest

from raftdiff.config.key_hosts import is_key_for


@pytest.mark.parametrize(
    ("name", "url", "expected"),
    [
        ("OPENAI_API_KEY", "https://api.openai.com/v1", True),
        ("OPENAI_API_KEY", "https://api.openai.com.example.com/v1", False),
        ("OPENAI_API_KEY", "https://api.openai.com@example.com/v1", False),
        ("OPENAI_API_KEY", "https://example.com/v1", False),
        ("OPENAI_API_KEY", "http://127.0.0.1:8000/v1", False),
        ("MY_KEY", "https://api.openai.com/v1", False),
        ("MY_KEY", "https://me@EXAMPLE.com/v1", True),
        ("MY_KEY", "https://example.com:8443/v1", False),
        ("MY_KEY", "http://127.0.0.1:8000/v1", False),
        ("OTHER_KEY", "http://127.0.0.1:8000/v1", True),
    ],
)
def test_key_is_for_its_own_hosts_only(monkeypatch, name, url, expected):
    monkeypatch.delenv("OPENAI_BASE_URL", raising=False)
    monkeypatch.setenv("RAFTDIFF_KEY_HOSTS", "MY_KEY=example.com, OTHER_KEY=127.0.0.1:8000")
    assert is_key_for(name, url) is expected


def test_openai_key_follows_base_url_of_environment(monkeypatch):
    monkeypatch.setenv("OPENAI_BASE_URL", "https://example.com/v1")
    assert is_key_for("OPENAI_API_KEY", "https://example.com/api/v1")
    assert not is_key_for("OPENAI_API_KEY", "https://api.openai.com/v1")
