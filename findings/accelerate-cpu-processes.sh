#!/usr/bin/env bash
# `accelerate launch --cpu --num_processes 2` starts one process.
#
# The script runs once, as process 0 of 1, without a warning about the number. torchrun starts two processes, and
# ACCELERATE_USE_CPU=1 lets accelerate take part in them.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
  torch==2.13.0 numpy==2.4.1 accelerate==1.16.0
export OMP_NUM_THREADS=1
cat > "$folder/who.py" <<'PYTHON'
from accelerate import Accelerator

state = Accelerator().state
print(f"process {state.process_index} of {state.num_processes}", flush=True)
PYTHON
cd "$folder/venv/bin"
./pip list --disable-pip-version-check 2>/dev/null | grep -E '^(accelerate|torch) '

echo "accelerate launch --cpu --num_processes 2:"
launched=$(./accelerate launch --cpu --num_processes 2 "$folder/who.py" 2>/dev/null)
echo "$launched"
echo "ACCELERATE_USE_CPU=1 torchrun --nproc-per-node 2:"
ACCELERATE_USE_CPU=1 ./torchrun --nproc-per-node 2 "$folder/who.py" 2>/dev/null

[ "$launched" = "process 0 of 1" ] || { echo "CHANGED: accelerate starts other processes."; exit 1; }
