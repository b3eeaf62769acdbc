#!/usr/bin/env bash
# gradio keeps one more copy of a component for each call that reads it and leaves it unchanged with `gr.skip()`.
#
# Every update, even an empty one, replaces the component of the page by a copy with a new id. The next call that reads
# it stores it under that id too, until the page's session ends. So a page with a timer grows for as long as it is open.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check gradio==6.34.0
export GRADIO_ANALYTICS_ENABLED=False HF_HUB_OFFLINE=1
cat > "$folder/copies.py" <<'PYTHON'
import gc
import os

import gradio as gr
from gradio_client import Client

with gr.Blocks() as demo:
    menu = gr.Dropdown(["a", "b"])
    gr.Button().click(lambda choice: choice, menu, menu, api_name="value")
    gr.Button().click(lambda choice: gr.skip(), menu, menu, api_name="skip")
_, address, _ = demo.launch(prevent_thread_lock=True, quiet=True)


def menus():
    gc.collect()
    return sum(type(thing) is gr.Dropdown for thing in gc.get_objects())


for name in ("value", "skip"):
    client = Client(address, verbose=False)
    client.predict("a", api_name=f"/{name}")
    before = menus()
    for _ in range(20):
        client.predict("a", api_name=f"/{name}")
    print(f"more menus after 20 calls that return a {name}: {menus() - before}", flush=True)
os._exit(0)  # without waiting for the threads of server and clients
PYTHON
"$folder/venv/bin/pip" list --disable-pip-version-check 2>/dev/null | grep -E '^gradio '
found=$("$folder/venv/bin/python" "$folder/copies.py" 2>/dev/null)
echo "$found"
[ "$found" = "more menus after 20 calls that return a value: 0
more menus after 20 calls that return a skip: 20" ] || { echo "CHANGED: gradio keeps another number of copies."; exit 1; }
