#!/usr/bin/env bash
# A model that Ollama has imported splits contractions into other tokens than its tokenizer does.
#
# Ollama recognizes a few pre-tokenizers by a checksum of their `Split` patterns. SmolLM2's has no such pattern, so it
# gets the default one without a warning, which splits at all punctuation first. The model is the published one.
set -euo pipefail
folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check huggingface-hub==0.36.2 tokenizers==0.22.2 ollama==0.6.1
micromamba create --quiet --yes --prefix "$folder/ollama" --override-channels --channel conda-forge 'ollama=0.24.0=cpu*'
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
export PATH=$folder/ollama/bin:$PATH OLLAMA_HOST=127.0.0.1:$port OLLAMA_MODELS=$folder/models OLLAMA_NO_CLOUD=1
HOME=$folder ollama serve >server.log 2>&1 &
server=$!
until ollama list >/dev/null 2>&1; do kill -0 "$server"; sleep 1; done
ollama --version
venv/bin/python - <<'PYTHON'
import shutil
import subprocess
import sys
from pathlib import Path

import ollama
from huggingface_hub import snapshot_download
from tokenizers import Tokenizer

shutil.copytree(snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=["*.json", "*.safetensors"]), "base")
Path("Modelfile").write_text("FROM ./base")
subprocess.run(["ollama", "create", "base"], check=True, capture_output=True)
print("pre-tokenizer:", ollama.show("base").modelinfo["tokenizer.ggml.pre"])

tokenizer = Tokenizer.from_file("base/tokenizer.json")
extra_tokens = []
for text in ("It is late and we are tired", "It's late and we're tired"):
    expected = len(tokenizer.encode(text).ids)
    actual = ollama.generate("base", text, raw=True, options={"num_predict": 1, "num_thread": 1}).prompt_eval_count
    print(f"{text!r}: {expected} tokens, and {actual} in Ollama")
    extra_tokens.append(actual - expected)
differs = extra_tokens == [0, 2]
print("Each contraction has one token more." if differs else "CHANGED: the counts are not as described.")
sys.exit(not differs)
PYTHON
