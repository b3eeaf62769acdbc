"""Which hosts may receive a secret or a run. No request is sent."""

from __future__ import annotations

import pytest

from raftdiff.config.comparison import load_compare_config
from raftdiff.config.key_hosts import is_key_for
from raftdiff.config.loading import load_config
from raftdiff.core.errors import ConfigError
from support.cli import run_cli, run_cli_failing


@pytest.mark.parametrize(
    ("name", "url", "expected"),
    [
        ("OPENAI_API_KEY", "https://api.openai.com/v1", True),
        ("OPENAI_API_KEY", "https://api.openai.com.example.com/v1", False),
        ("OPENAI_API_KEY", "https://api.openai.com@example.com/v1", False),
        ("OPENAI_API_KEY", "http://api.openai.com/v1", False),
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


@pytest.mark.parametrize("uri", ["odd://bucket/runs", "odd:///bucket/runs", "file::odd://host", "file://a::odd://host"])
def test_file_alone_does_not_choose_the_place_of_a_backup(tmp_path, monkeypatch, uri):
    file = tmp_path / "run.yaml"
    file.write_text(f"remote_uri: {uri}\noutput: {tmp_path}")
    comparison = tmp_path / "compare.yaml"
    comparison.write_text(f"budget: 1\nmethods: {{a: {{}}, b: {{remote_uri: '{uri}'}}}}")
    monkeypatch.setenv("RAFTDIFF_REMOTE_URI", "odd://another-bucket/runs")
    assert "RAFTDIFF_REMOTE_URI" in run_cli_failing("train", file)
    with pytest.raises(ConfigError, match="RAFTDIFF_REMOTE_URI"):
        load_config(file)
    with pytest.raises(ConfigError, match="RAFTDIFF_REMOTE_URI"):
        load_compare_config(comparison)
    assert run_cli("show-config", file).code == 0
    assert "rounds" in run_cli_failing("train", file, f"--remote-uri={uri}", "--rounds=-1")

    monkeypatch.setenv("RAFTDIFF_REMOTE_URI", f"{uri}/")
    assert load_config(file).remote_uri == uri


def test_file_may_name_a_local_backup(tmp_path):
    (tmp_path / "run.yaml").write_text(f"remote_uri: {tmp_path.as_uri()}")
    assert load_config(tmp_path / "run.yaml").remote_uri == tmp_path.as_uri()
