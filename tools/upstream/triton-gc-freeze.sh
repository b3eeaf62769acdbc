#!/usr/bin/env bash
# After gc.freeze(), a program that has imported triton ends with dozens of lines about leaked types and functions.
#
# triton's extension lists at exit which of its Python objects are still alive. Python's last collection skips what was
# frozen, so all of them are. Nothing leaks: with gc.unfreeze() before the end, nothing is printed. torch imports triton
# on Linux with CUDA, so this also happens where a program freezes its objects before it forks workers.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check triton==3.9.0

run() { "$folder/venv/bin/python" -c "import gc; import triton._C.libtriton; $1" 2>&1; }
plain=$(run "pass")
frozen=$(run "gc.freeze()")
unfrozen=$(run "gc.freeze(); gc.unfreeze()")

"$folder/venv/bin/python" --version
"$folder/venv/bin/pip" list --disable-pip-version-check 2>/dev/null | grep '^triton '
echo "without gc.freeze(): ${plain:-nothing is printed}"
echo "after gc.freeze():"
grep '^nanobind: leaked' <<< "$frozen"
echo "after gc.unfreeze(): ${unfrozen:-nothing is printed}"
[[ -z "$plain" && -z "$unfrozen" ]] && grep -q '^nanobind: leaked .* types' <<< "$frozen" \
  || { echo "This behavior has changed."; exit 1; }
