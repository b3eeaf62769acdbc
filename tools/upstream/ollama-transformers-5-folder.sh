#!/usr/bin/env bash
# Ollama imports a model that transformers 5 has saved without its RoPE base and chat template, and reports success.
#
# transformers 5 moves `rope_theta` into `rope_parameters`, and the chat template into chat_template.jinja. Ollama reads
# neither. The weights here are the published ones: only the configuration and the tokenizer are loaded and saved.
set -euo pipefail
folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check transformers==5.27.1 ollama==0.6.1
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
import transformers
from huggingface_hub import snapshot_download

shutil.copytree(snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=["*.json", "*.safetensors"]), "published")
transformers.AutoConfig.from_pretrained("published").save_pretrained("saved")
transformers.AutoTokenizer.from_pretrained("published").save_pretrained("saved")
shutil.copy("published/model.safetensors", "saved")

print(f"transformers {transformers.__version__}")
imported = {}
for name in ("published", "saved"):
    Path("Modelfile").write_text(f"FROM ./{name}")
    subprocess.run(["ollama", "create", name], check=True, capture_output=True)
    model = ollama.show(name)
    imported[name] = model.modelinfo.get("llama.rope.freq_base"), "<|im_start|>" in model.template
    question = [{"role": "user", "content": "What is the capital of France?"}]
    answer = ollama.chat(name, question, options={"temperature": 0, "num_predict": 10, "num_thread": 1}).message.content
    print(f"{name}: RoPE base {imported[name][0]}, template {model.template[:40]!r}, answer {answer!r}")
lost = imported == {"published": (100000, True), "saved": (None, False)}
print("Saving the model again has lost both." if lost else "CHANGED: the imports are not as described.")
sys.exit(not lost)
PYTHON
