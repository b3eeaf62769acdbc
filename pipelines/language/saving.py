"""Save a language model so that Ollama and llama.cpp's converter read the same model as transformers does.

These programs expect the files of transformers 4, the format of most published models. Where transformers 5 has moved
or dropped an entry, they fall back to a default, mostly without a warning. transformers 5 reads both formats.
See tools/upstream/ollama-transformers-5-folder.sh and tools/upstream/tokenizer-transformers-5-to-4.sh.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from transformers import PreTrainedModel, PreTrainedTokenizerBase
from transformers.utils import cached_file

from raftdiff.core.types import JsonObject

# For a SentencePiece tokenizer, these programs read the following instead of tokenizer.json.
SENTENCEPIECE_FILES = ("tokenizer.model", "added_tokens.json", "special_tokens_map.json")


def save_transformer(model: PreTrainedModel, folder: Path) -> None:
    """Save a model, with its RoPE parameters also under the names of transformers 4."""
    model.save_pretrained(folder)
    with _edit_json(folder / "config.json") as config:
        rope = config.get("rope_parameters") or {}
        # Parameters that are nested by layer type, as in Gemma 3, have no common form in transformers 4.
        if "rope_theta" not in rope:
            return
        config |= {name: rope[name] for name in ("rope_theta", "partial_rotary_factor") if name in rope}
        if rope.get("rope_type", "default") != "default":
            config["rope_scaling"] = rope  # all of them, because transformers 5 prefers this to `rope_parameters`


def save_tokenizer(tokenizer: PreTrainedTokenizerBase, folder: Path, revision: str | None) -> None:
    """Save a tokenizer in the format of transformers 4. `revision` is that of the Hub repository that it came from."""
    tokenizer.save_pretrained(folder, save_jinja_files=False)  # Ollama ignores chat_template.jinja
    with _edit_json(folder / "tokenizer_config.json") as config:
        if isinstance(config.get("extra_special_tokens"), list):
            config["additional_special_tokens"] = config.pop("extra_special_tokens")
        if config["tokenizer_class"] == "TokenizersBackend":
            config["tokenizer_class"] = "PreTrainedTokenizerFast"
        # The attribute `add_bos_token` is False if it is the post-processor in tokenizer.json that adds the token.
        config["add_bos_token"] = tokenizer("a").input_ids[:1] == [tokenizer.bos_token_id]
        added_tokens = tokenizer.added_tokens_decoder
        config["added_tokens_decoder"] = {index: token.__getstate__() for index, token in added_tokens.items()}
    if tokenizer.name_or_path:
        _copy_sentencepiece_files(tokenizer.name_or_path, revision, folder)


def _copy_sentencepiece_files(source: str, revision: str | None, folder: Path) -> None:
    """Copy the files of a SentencePiece tokenizer from a folder or Hub repository, if it has one."""
    for name in SENTENCEPIECE_FILES:
        try:
            file = cached_file(source, name, revision=revision)
        except OSError:
            file = None
        if file is not None:
            shutil.copyfile(file, folder / name)
        elif name == "tokenizer.model":
            return


@contextmanager
def _edit_json(path: Path) -> Iterator[JsonObject]:
    """Context manager that yields the content of a JSON file, and then writes it back."""
    content = json.loads(path.read_text(encoding="utf-8"))
    yield content
    path.write_text(json.dumps(content, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")
