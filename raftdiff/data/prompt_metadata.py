"""The prompt of an image that AUTOMATIC1111's web UI or ComfyUI has generated, from the metadata in its file."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping

from PIL import Image

from .webui_syntax import strip_emphasis

EXIF_SECTION, USER_COMMENT = 0x8769, 0x9286
TEXTS = ("text", "t5xxl", "text_g", "clip_l", "text_l", "prompt", "string", "value")
"""Inputs of ComfyUI's nodes that hold a prompt, the longest form first."""
MAX_NODES = 1000  # that are followed

Graph = Mapping[str, Mapping[str, object]]
"""The inputs of each node. A link to another node is a list that begins with its name."""

_SETTINGS = re.compile(r"^(Negative prompt|Steps): ", re.MULTILINE)


def extract_prompt(image: Image.Image) -> str | None:
    """Return the prompt that an image was generated from, or None if its metadata have none.

    The web UI (and its forks) writes "parameters" to PNG files, and a comment to the EXIF data of others. ComfyUI
    writes the graph of its nodes to "prompt". LoRA tags are removed, and of weights such as `(red:1.2)` and `((red))`
    the text is kept. Brackets stay escaped, as in a caption file.
    """
    parameters, graph = image.info.get("parameters"), image.info.get("prompt")
    if not isinstance(parameters, str) and image.format in ("JPEG", "WEBP"):
        parameters = _comment(image)
    if isinstance(parameters, str) and (prompt := parse_webui_prompt(parameters)) is not None:
        return prompt or None
    text = _prompt_of_graph(graph) if isinstance(graph, str) else None
    return strip_emphasis(text) or None if text else None


def parse_webui_prompt(parameters: str) -> str | None:
    """Return the prompt in the parameters that the web UI writes to images, or to text files beside them. None if the
    text is something else."""
    settings = _SETTINGS.search(parameters)
    return strip_emphasis(parameters[: settings.start()]) if settings else None


def _comment(image: Image.Image) -> str | None:
    comment = image.getexif().get_ifd(EXIF_SECTION).get(USER_COMMENT)
    if isinstance(comment, bytes) and comment.startswith(b"UNICODE\0"):
        return comment[8:].decode("utf-16-be", errors="replace")
    return None


def _prompt_of_graph(text: str) -> str | None:
    """Follow the links of a graph from the saved image back to the first positive prompt."""
    try:
        nodes = json.loads(text)
        graph = {name: dict(node.get("inputs", {})) for name, node in nodes.items()}
        savers = [name for name, node in nodes.items() if "SaveImage" in str(node.get("class_type"))]
    except (ValueError, RecursionError, AttributeError, TypeError):  # of another program
        return None
    for inputs in _upstream(graph, savers or list(graph)):
        link = inputs.get("positive", inputs.get("conditioning"))
        if isinstance(link, list) and link:
            for source in _upstream(graph, [str(link[0])], without=("negative", "clip", "model", "vae")):
                for name in TEXTS:
                    if isinstance(found := source.get(name), str) and found.strip():
                        return found
    return None


def _upstream(graph: Graph, waiting: list[str], without: tuple[str, ...] = ()) -> Iterator[Mapping[str, object]]:
    """Yield the inputs of nodes and of those that they are linked to, the nearest first. Inputs in `without` are not
    followed."""
    for node in waiting:  # which grows
        inputs = graph.get(node, {})
        yield inputs
        for name, value in inputs.items():
            link = str(value[0]) if isinstance(value, list) and value else None
            if link and link not in waiting and name not in without and len(waiting) < MAX_NODES:
                waiting.append(link)
