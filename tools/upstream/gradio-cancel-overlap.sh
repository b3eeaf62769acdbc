#!/usr/bin/env bash
# Whether gradio keeps a concurrency limit of 1 after a cancel depends on the version of anyio, which it does not pin.
#
# With anyio 4.16, canceling frees the place in the queue at once, and the next request starts while the canceled one
# still computes. With 4.17, the cancel waits until the function next yields. A model that must not be called twice at
# a time needs a lock of its own.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check gradio==6.34.0
export GRADIO_ANALYTICS_ENABLED=False HF_HUB_OFFLINE=1
cat > "$folder/overlap.py" <<'PYTHON'
import os
import threading
import time

import gradio as gr
from gradio_client import Client

running = most = 0
lock = threading.Lock()
started = threading.Semaphore(0)


def compute():
    """Like a model that yields an image after each of its slow steps."""
    global running, most
    for step in range(2):
        with lock:
            running += 1
            most = max(most, running)
        started.release()
        time.sleep(4)
        with lock:
            running -= 1
        yield step


with gr.Blocks() as demo:
    gr.Button().click(compute, outputs=gr.Number(), api_name="compute", concurrency_limit=1)
_, address, _ = demo.queue().launch(prevent_thread_lock=True, quiet=True)


def two_requests(*, cancel):
    global most
    most = 0
    first = Client(address, verbose=False).submit(api_name="/compute")
    started.acquire()
    second = Client(address, verbose=False).submit(api_name="/compute")
    if cancel:
        first.cancel()
    second.result()
    while started.acquire(blocking=False):
        pass
    return most


print(f"at once without a cancel: {two_requests(cancel=False)}")
print(f"at once after a cancel:   {two_requests(cancel=True)}", flush=True)
os._exit(0)  # without waiting for the threads of server and clients
PYTHON
check() {
  "$folder/venv/bin/pip" install --quiet --disable-pip-version-check "anyio==$1"
  "$folder/venv/bin/pip" list --disable-pip-version-check 2>/dev/null | grep -E '^(gradio|anyio) '
  found=$("$folder/venv/bin/python" "$folder/overlap.py" 2>/dev/null)
  echo "$found"
  [ "$found" = "at once without a cancel: 1
at once after a cancel:   $2" ] || { echo "CHANGED: expected 1 without a cancel, and $2 after one."; exit 1; }
}
check 4.16.0 2
check 4.17.0 1
