#!/usr/bin/env bash
# Ollama's import of a peft LoRA reorders the wrong matrix of the query projection.
#
# GGUF stores the rows of Llama's query and key projections in another order than transformers. For a LoRA, whose update
# is B @ A, the rows of B must be reordered. Ollama leaves B as it is and reorders A, so the update is another one. It
# also does not find peft's file name, adapter_model.safetensors, so the file is named model.safetensors here.
set -euo pipefail
folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check huggingface-hub==0.36.2 safetensors==0.8.0 gguf==0.19.0 ollama==0.6.1
micromamba create --quiet --yes --prefix "$folder/ollama" --override-channels --channel conda-forge 'ollama=0.24.0=cpu*'
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
export PATH=$folder/ollama/bin:$PATH OLLAMA_HOST=127.0.0.1:$port OLLAMA_MODELS=$folder/models OLLAMA_NO_CLOUD=1
HOME=$folder ollama serve >server.log 2>&1 &
server=$!
until ollama list >/dev/null 2>&1; do kill -0 "$server"; sleep 1; done
ollama --version
venv/bin/python - <<'PYTHON'
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import gguf
import numpy as np
import ollama
from huggingface_hub import snapshot_download
from safetensors.numpy import save_file

SIZE, HEADS, RANK = 576, 9, 8
shutil.copytree(snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=["*.json", "*.safetensors"]), "base")
Path("Modelfile").write_text("FROM ./base")
subprocess.run(["ollama", "create", "base"], check=True, capture_output=True)

random = np.random.default_rng(0)
weights = {}
for layer in ("q_proj", "o_proj"):
    prefix = f"base_model.model.model.layers.0.self_attn.{layer}"
    weights[f"{prefix}.lora_A.weight"] = random.normal(size=(RANK, SIZE)).astype("float32")
    weights[f"{prefix}.lora_B.weight"] = random.normal(size=(SIZE, RANK)).astype("float32")
query_a, query_b, output_a, output_b = weights.values()
Path("lora").mkdir()
save_file(weights, "lora/model.safetensors")
config = {"peft_type": "LORA", "r": RANK, "lora_alpha": RANK, "target_modules": ["q_proj", "o_proj"]}
Path("lora/adapter_config.json").write_text(json.dumps(config))
Path("Modelfile").write_text("FROM base\nADAPTER ./lora")
subprocess.run(["ollama", "create", "adapted"], check=True, capture_output=True)

file = re.search(r"^ADAPTER (.+)", ollama.show("adapted").modelfile, re.MULTILINE)[1]
imported = {tensor.name: tensor.data.astype("float32") for tensor in gguf.GGUFReader(file).tensors}
reordered_b = query_b.reshape(HEADS, 2, -1, RANK).swapaxes(1, 2).reshape(SIZE, RANK)
cosines = {}
for layer, expected in (("attn_output", output_b @ output_a), ("attn_q", reordered_b @ query_a)):
    update = imported[f"blk.0.{layer}.weight.lora_b"] @ imported[f"blk.0.{layer}.weight.lora_a"]
    cosines[layer] = (update * expected).sum() / np.linalg.norm(update) / np.linalg.norm(expected)
    print(f"{layer}: cosine between the imported update and the LoRA's: {cosines[layer]:.3f}")
kept_b = np.allclose(imported["blk.0.attn_q.weight.lora_b"], query_b, atol=0.01)
kept_a = np.allclose(imported["blk.0.attn_q.weight.lora_a"], query_a, atol=0.01)
print(f"attn_q: A is unchanged: {kept_a}, B is unchanged: {kept_b}")
scrambled = cosines["attn_output"] > 0.999 and cosines["attn_q"] < 0.2 and kept_b and not kept_a
print("The update of the queries is scrambled." if scrambled else "CHANGED: the import is not as described.")
sys.exit(not scrambled)
PYTHON
