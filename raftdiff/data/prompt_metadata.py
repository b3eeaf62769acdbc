"""The prompt of an image that AUTOMATIC1111's web UI or ComfyUI has generated, from the metadata in its file."""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Iterator, Mapping

from PIL import Image

from .webui_syntax import strip_emphasis

EXIF_SECTION = 0x8769
USER_COMMENT = 0x9286
PROMPT_INPUTS = ("text", "t5xxl", "text_g", "clip_l", "text_l", "prompt", "string", "value")
"""Inputs of ComfyUI's nodes that hold a prompt, the longest form first."""
MAX_NODES = 1000  # visited in one search of a graph

Graph = Mapping[str, Mapping[str, object]]
"""The inputs of each node. A link to another node is a list that begins with its name."""

_SETTINGS = re.compile(r"^(Negative prompt|Steps): ", re.MULTILINE)


def extract_prompt(image: Image.Image) -> str | None:
    """Return the prompt that an image was generated from, or None if its metadata have none.

    The web UI (and its forks) writes "parameters" to PNG files, and a comment to the EXIF data of others. ComfyUI
    writes the graph of its nodes to "prompt". LoRA tags are removed, and of weights such as `(red:1.2)` and `((red))`
    the text is kept. Brackets stay escaped, as in a caption file.
    """
    parameters = image.info.get("parameters")
    if not isinstance(parameters, str) and image.format in ("JPEG", "WEBP"):
        parameters = _read_exif_comment(image)
    prompt = parse_webui_prompt(parameters) if isinstance(parameters, str) else None
    graph = image.info.get("prompt")
    if prompt is None and isinstance(graph, str):
        prompt = strip_emphasis(_find_comfyui_prompt(graph) or "")
    return prompt or None


def parse_webui_prompt(parameters: str) -> str | None:
    """Extract the prompt from the web UI's generation parameters.

    Returns:
        The prompt without emphasis, or None if the text is not in the web UI's format.
    """
    settings = _SETTINGS.search(parameters)
    return strip_emphasis(parameters[: settings.start()]) if settings else None


def _read_exif_comment(image: Image.Image) -> str | None:
    comment = image.getexif().get_ifd(EXIF_SECTION).get(USER_COMMENT)
    if isinstance(comment, bytes) and comment.startswith(b"UNICODE\0"):
        return comment[8:].decode("utf-16-be", errors="replace")
    return None


def _find_comfyui_prompt(text: str) -> str | None:
    """Follow the links of a graph from the saved image back to the first positive prompt."""
    try:
        nodes = json.loads(text)
        graph = {name: dict(node.get("inputs", {})) for name, node in nodes.items()}
        save_nodes = [name for name, node in nodes.items() if "SaveImage" in str(node.get("class_type"))]
    except (ValueError, RecursionError, AttributeError, TypeError):  # not written by ComfyUI
        return None
    for inputs in _iter_upstream(graph, save_nodes or list(graph)):
        link = inputs.get("positive", inputs.get("conditioning"))
        if not isinstance(link, list) or not link:
            continue
        for source in _iter_upstream(graph, [str(link[0])], skip_inputs=("negative", "clip", "model", "vae")):
            for name in PROMPT_INPUTS:
                prompt = source.get(name)
                if isinstance(prompt, str) and prompt.strip():
                    return prompt
    return None


def _iter_upstream(graph: Graph, start: list[str], skip_inputs: tuple[str, ...] = ()) -> Iterator[Mapping[str, object]]:
    """Yield the inputs of the `start` nodes and their ancestors, breadth first."""
    queue = deque(start)
    seen = set(start)
    while queue:
        inputs = graph.get(queue.popleft(), {})
        yield inputs
        for name, value in inputs.items():
            if name in skip_inputs or not isinstance(value, list) or not value:
                continue
            node = str(value[0])
            if node and node not in seen and len(seen) < MAX_NODES:
                seen.add(node)
                queue.append(node)
