#!/usr/bin/env bash
# peft's get_peft_model_state_dict takes time in proportion to the square of the number of LoRA layers.
#
# It compares each key of the model with the prefix of each LoRA layer, even if there is only one adapter. With the 560
# attention projections of SDXL, collecting the tensors for a checkpoint takes seconds, although nothing is copied.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check torch==2.13.0 transformers==5.27.1 peft==0.22.0
"$folder/venv/bin/python" -W ignore - <<'PYTHON'
import sys
import time

import peft
import torch

print(f"peft {peft.__version__}, torch {torch.__version__}")
print("CPU time of get_peft_model_state_dict, with one adapter on layers of 2 x 2 weights:")
seconds = []
for count in (140, 560):
    model = torch.nn.Sequential(*(torch.nn.Linear(2, 2) for _ in range(count)))
    peft.inject_adapter_in_model(peft.LoraConfig(r=1, target_modules=[str(i) for i in range(count)]), model)
    start = time.process_time()
    peft.get_peft_model_state_dict(model, save_embedding_layers=False)
    seconds.append(time.process_time() - start)
    print(f"  {count} layers: {seconds[-1]:.2f} s")
print(f"4 times the layers take {seconds[1] / seconds[0]:.0f} times as long.")
if seconds[1] < 8 * seconds[0]:
    sys.exit("CHANGED: the time no longer grows with the square.")
PYTHON
