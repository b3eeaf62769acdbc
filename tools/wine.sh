#!/usr/bin/env bash
# Run a Windows Python with this checkout installed, under Wine: tools/wine.sh -m raftdiff doctor
# The first call installs Wine with apt-get, and Python and the libraries (3 GB) into .cache/wine with micromamba and uv.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
home=$root/.cache/wine
python=$home/python

# Wine 8 lacks crealf (NumPy) and GetNumaNodeProcessorMaskEx (torch), so Python's own ucrtbase and no affinity are used.
export WINEPREFIX=$home/prefix WINEDEBUG=-all KMP_AFFINITY=disabled
export WINEDLLOVERRIDES="mscoree,mshtml,winedbg.exe=;ucrtbase=n,b"

install() {
  "$root/.venv/bin/python" -m uv pip install --quiet --python-platform x86_64-pc-windows-msvc --python-version 3.11 \
    --target "$python/Lib/site-packages" --constraint "$root/constraints.txt" "$@"
}

if ! command -v wine >/dev/null || ! command -v x86_64-w64-mingw32-ld >/dev/null; then
  { apt-get update && apt-get install -y --no-install-recommends wine wine64 binutils-mingw-w64-x86-64; } >/dev/null 2>&1 \
    || { echo "this needs wine and binutils-mingw-w64-x86-64, which apt-get could not install (it takes root)" >&2; exit 1; }
fi

if [[ ! $home/installed -nt $root/constraints.txt ]]; then
  command -v micromamba >/dev/null || { echo "this needs micromamba, which fetches Python for Windows" >&2; exit 1; }
  rm -rf "$home"
  mkdir -p "$home"
  micromamba create --quiet --yes --prefix "$python" --platform win-64 --override-channels --channel conda-forge python=3.11
  rm -rf "${python:?}/lib"  # differs from Lib only in case
  "$root/.venv/bin/python" -m pip install --quiet --disable-pip-version-check uv
  install "$root[app]" pytest hypothesis pandas
  wine winecfg -v win10 >/dev/null 2>&1
  # Wine 8 has no bcryptprimitives.dll, from which libraries that are written in Rust take their random numbers.
  printf 'EXPORTS\nProcessPrng = advapi32.SystemFunction036\n' >"$home/shim.def"
  x86_64-w64-mingw32-ld --shared -e 0 -o "$python/bcryptprimitives.dll" "$home/shim.def"
  touch "$home/installed"
fi
install --no-deps --reinstall "$root"

trap 'wineserver --kill || true' EXIT
# -P keeps the checkout off the path: its pipelines/ and app/ are inside the package only once it is installed.
# Wine's console needs pipes.
wine "$python/python.exe" -P "$@" </dev/null 2>&1 | cat
