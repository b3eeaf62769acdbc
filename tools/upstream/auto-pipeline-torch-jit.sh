#!/usr/bin/env bash
# With torch 2.16, installing sentencepiece makes every AutoPipeline of diffusers fail to import.
#
# torch 2.16 has no `torch.jit.script`, which decorates one function in the text encoder of Kolors. The module of the
# AutoPipelines imports Kolors if sentencepiece is installed, as it is for Flux and SD 3. Pipelines that are imported by
# their own names still work.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
install() { "$folder/venv/bin/pip" install --quiet --disable-pip-version-check "$@"; }
cat >"$folder/imports.py" <<'PYTHON'
import sys

import diffusers
import torch

print(f"diffusers {diffusers.__version__}, torch {torch.__version__}")
failed = []
for name in ("StableDiffusionXLPipeline", "AutoPipelineForText2Image"):
    try:
        getattr(diffusers, name)
        print(f"  {name} imports")
    except RuntimeError as error:
        print(f"  {name}: RuntimeError: {str(error).splitlines()[-1]}")
        failed.append(name)
if failed != sys.argv[1:]:
    sys.exit(f"CHANGED: {failed} fail, not {sys.argv[1:]}.")
PYTHON
install torch==2.16.0 numpy==2.4.1 transformers==5.27.1 diffusers==0.43.0
echo "Without sentencepiece:"
"$folder/venv/bin/python" -W ignore "$folder/imports.py"
install sentencepiece==0.2.3
echo "With sentencepiece:"
"$folder/venv/bin/python" -W ignore "$folder/imports.py" AutoPipelineForText2Image
