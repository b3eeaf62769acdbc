#!/usr/bin/env bash
# transformers 4.57, which llama.cpp's converter pins, cannot load a tokenizer that transformers 5 has saved.
#
# transformers 5 writes the list `additional_special_tokens` as `extra_special_tokens`. In transformers 4 that name
# exists too, but is a dictionary, so loading ends in an AttributeError that names neither the entry nor the file.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
for version in 5.27.1 4.57.6; do
  python3 -m venv "$version"
  "$version/bin/pip" install --quiet --disable-pip-version-check "transformers==$version" protobuf==4.25.8
done
5.27.1/bin/python - <<'PYTHON'
import transformers

transformers.AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct").save_pretrained("saved")
print(f"saved with transformers {transformers.__version__}")
PYTHON
4.57.6/bin/python - <<'PYTHON'
import json
import sys
from pathlib import Path

import transformers

try:
    transformers.AutoTokenizer.from_pretrained("saved")
except AttributeError as error:
    print(f"transformers {transformers.__version__} raises {error!r}")
else:
    sys.exit("CHANGED: the tokenizer loads.")

file = Path("saved/tokenizer_config.json")
config = json.loads(file.read_text())
config["additional_special_tokens"] = config.pop("extra_special_tokens")
file.write_text(json.dumps(config))
tokenizer = transformers.AutoTokenizer.from_pretrained("saved")
print("With the entry under its old name, it loads:", tokenizer.additional_special_tokens)
PYTHON
