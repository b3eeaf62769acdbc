"""Read what trainers and LoRA browsers save beside a LoRA's weights: its trigger and its chat template."""

from __future__ import annotations

import json
import logging
from pathlib import Path
from typing import Any

from peft.utils import CONFIG_NAME

from raftdiff.core.errors import WeightsError, truncate

logger = logging.getLogger(__name__)

CHAT_TEMPLATE_FILE = "chat_template.jinja"
TOKENIZER_CONFIG_FILE = "tokenizer_config.json"  # has the template in older versions of transformers
TRIGGER_SUFFIXES = (".json", ".civitai.info")


def list_companions(file: Path) -> list[Path]:
    """List the files beside a LoRA's weights that raftdiff reads."""
    paths = [file.with_name(name) for name in (CONFIG_NAME, CHAT_TEMPLATE_FILE, TOKENIZER_CONFIG_FILE)]
    paths += [file.with_suffix(suffix) for suffix in TRIGGER_SUFFIXES]
    return [path for path in paths if path.is_file()]


def read_companion_trigger(file: Path) -> str:
    """Return the trigger in the `NAME.json` of the web UIs, or in Civitai's description. Empty if there is none."""
    for suffix in TRIGGER_SUFFIXES:
        try:
            values = _read_object(file.with_suffix(suffix))
        except WeightsError as error:
            logger.warning("%s; if it has the trigger, put that in your prompts", error)
            continue
        trigger = values.get("activation text") or values.get("trainedWords")
        phrases = trigger if isinstance(trigger, list) else [trigger]
        if text := ", ".join(phrase.strip(", ") for phrase in phrases if isinstance(phrase, str)).strip(", "):
            return text
    return ""


def read_chat_template(file: Path) -> str | None:
    """Return the chat template that was saved with a LoRA's weights, if any. Raises WeightsError if it is corrupt."""
    path = file.with_name(CHAT_TEMPLATE_FILE)
    if path.is_file():
        return path.read_text(encoding="utf-8", errors="replace")
    template = _read_object(file.with_name(TOKENIZER_CONFIG_FILE)).get("chat_template")
    return template if isinstance(template, str) else None


def _read_object(path: Path) -> dict[str, Any]:
    """Read a JSON object. It is empty if the file is missing or has another value."""
    try:
        values = json.loads(path.read_bytes()) if path.is_file() else {}
    except (OSError, ValueError, RecursionError) as error:
        raise WeightsError(f"{path} cannot be read ({truncate(str(error), 200)})") from error
    return values if isinstance(values, dict) else {}


def use_chat_template(tokenizer: Any, file: Path) -> None:
    """Give a language model's tokenizer the chat template that was saved with the weights of a LoRA, if any."""
    template = read_chat_template(file)
    if template and template != tokenizer.chat_template:
        logger.info("using the chat template in %s, with and without the LoRA", file.parent)
        tokenizer.chat_template = template
