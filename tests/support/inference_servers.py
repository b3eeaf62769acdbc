"""Start real inference servers on 127.0.0.1: llama.cpp's `llama-server`, Ollama and `transformers serve`."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx2
import pytest

from .processes import find_free_port

HOST = "127.0.0.1"
MAX_STARTUP_S = 600  # only reached if a server hangs
CONVERTERS = Path(__file__).resolve().parents[2] / ".cache" / "llama.cpp-converters"


@contextmanager
def run_llama_server(model_file: Path, log_file: Path, lora_file: Path | None = None) -> Iterator[str]:
    """Context manager that serves a GGUF file on one core, and yields the base URL."""
    assert shutil.which("llama-server"), "llama-server is not on PATH: run `make test-servers`"
    port = find_free_port()
    command = ["llama-server", "--model", str(model_file), "--host", HOST, "--port", str(port)]
    command += ["--threads", "1", "--parallel", "1", "--ctx-size", "2048", "--no-warmup", "--fit", "off"]
    if lora_file is not None:
        command += ["--lora", str(lora_file)]
    with _run_server(command, f"http://{HOST}:{port}/health", log_file):
        yield f"http://{HOST}:{port}/v1"


@contextmanager
def run_transformers_serve(model_folder: Path, log_file: Path) -> Iterator[str]:
    """Context manager that serves a model under the name of its folder, and yields the base URL."""
    port = find_free_port()
    command = [sys.executable, "-m", "transformers.cli.transformers", "serve", str(model_folder)]
    command += ["--device", "cpu", "--dtype", "float32", "--host", HOST, "--port", str(port)]
    with _run_server(command, f"http://{HOST}:{port}/health", log_file):
        yield f"http://{HOST}:{port}/v1"


@contextmanager
def run_ollama(name: str, modelfile: str, folder: Path) -> Iterator[str]:
    """Context manager that creates and serves a model on one core, and yields the base URL.

    Args:
        name: the model's name.
        modelfile: the text of its Modelfile.
        folder: where the Modelfile and the log are written. Paths in the Modelfile are relative to it.
    """
    assert shutil.which("ollama"), "ollama is not on PATH: run `make test-servers`"
    (folder / "Modelfile").write_text(f"{modelfile}\nPARAMETER num_thread 1\n", encoding="utf-8")
    url = f"http://{HOST}:{find_free_port()}"
    with TemporaryDirectory() as home:
        environment = os.environ | {"HOME": home, "OLLAMA_MODELS": home, "OLLAMA_HOST": url, "OLLAMA_NO_CLOUD": "1"}
        with _run_server(["ollama", "serve"], url, folder / "ollama.log", environment):
            _run(["ollama", "create", name, "--file", str(folder / "Modelfile")], environment)
            yield f"{url}/v1"


def convert_to_gguf(script: str, source: Path, target: Path, *options: str) -> Path:
    """Write `target` in fp32 with one of llama.cpp's converters, and the version of transformers that it pins."""
    assert CONVERTERS.is_dir(), "llama.cpp's converters are not installed: run `make test-servers`"
    command = [sys.executable, str(CONVERTERS / script), str(source), "--outfile", str(target), "--outtype", "f32"]
    _run([*command, *options], os.environ | {"PYTHONPATH": str(CONVERTERS / "site-packages")})
    return target


def _run(command: Sequence[str], environment: Mapping[str, str]) -> None:
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-2000:]


@contextmanager
def _run_server(
    command: Sequence[str], health_url: str, log_file: Path, environment: Mapping[str, str] | None = None
) -> Iterator[None]:
    with open(log_file, "wb") as log:
        process = subprocess.Popen(command, env=environment, stdout=log, stderr=log, start_new_session=True)
    try:
        if not _wait_until_healthy(process, health_url):
            pytest.fail(f"{' '.join(command)} did not start:\n{log_file.read_text()[-2000:]}")
        yield
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # `transformers serve` and Ollama run the model in a child process
        process.wait()


def _wait_until_healthy(process: subprocess.Popen, url: str) -> bool:
    deadline = time.monotonic() + MAX_STARTUP_S
    with httpx2.Client(trust_env=False) as client:
        while process.poll() is None and time.monotonic() < deadline:
            with suppress(httpx2.TransportError):
                if client.get(url).is_success:
                    return True
            time.sleep(0.2)
    return False
