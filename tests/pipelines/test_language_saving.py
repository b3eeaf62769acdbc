"""Saved language models have the entries that Ollama and llama.cpp read. tests/servers/ runs these programs."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from tokenizers.processors import TemplateProcessing
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from raftdiff.pipelines.language.saving import save_tokenizer, save_transformer
from support.tiny_text import make_tiny_tokenizer

SIZES = {"vocab_size": 8, "hidden_size": 16, "intermediate_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2}
NO_TOKENS = {"bos_token_id": None, "eos_token_id": None, "pad_token_id": None}
LINEAR = {"rope_type": "linear", "rope_theta": 500.0, "factor": 2.0}
NESTED = {"full_attention": LINEAR, "sliding_attention": {"rope_type": "default", "rope_theta": 50.0}}


def read_json(path: Path) -> dict:
    return json.loads(path.read_text(encoding="utf-8"))


@pytest.mark.parametrize(
    ("model_type", "rope", "theta", "factor"),
    [
        ("llama", {"rope_type": "default", "rope_theta": 500.0}, 500.0, None),
        ("llama", LINEAR, 500.0, 2.0),
        ("gpt_neox", LINEAR | {"partial_rotary_factor": 0.5}, 500.0, 2.0),
        ("gemma3_text", NESTED, None, None),
    ],
)
def test_rope_has_old_names_and_loads_unchanged(model_type, rope, theta, factor, tmp_path):
    config = AutoConfig.for_model(model_type, **SIZES, **NO_TOKENS, rope_parameters=rope)
    save_transformer(AutoModelForCausalLM.from_config(config), tmp_path)
    saved = read_json(tmp_path / "config.json")
    assert saved.get("rope_theta") == theta
    assert saved.get("rope_scaling", {}).get("factor") == factor
    assert AutoConfig.from_pretrained(tmp_path).rope_parameters == rope


@pytest.mark.parametrize("adds_bos", [False, True])
def test_tokenizer_has_old_entries_and_loads_unchanged(adds_bos, tmp_path):
    tokenizer = make_tiny_tokenizer(template="{{ messages[0].content }}")
    tokenizer.add_special_tokens({"bos_token": "<s>", "extra_special_tokens": ["<turn>"]})
    if adds_bos:
        bos = [("<s>", tokenizer.bos_token_id)]
        tokenizer.backend_tokenizer.post_processor = TemplateProcessing(single="<s> $A", special_tokens=bos)
    save_tokenizer(tokenizer, tmp_path, revision=None)

    saved = read_json(tmp_path / "tokenizer_config.json")
    assert saved["chat_template"] == tokenizer.chat_template
    assert saved["tokenizer_class"] == "PreTrainedTokenizerFast"
    assert saved["add_bos_token"] == adds_bos
    assert saved["additional_special_tokens"] == ["<turn>"]
    assert "extra_special_tokens" not in saved
    assert saved["added_tokens_decoder"][str(tokenizer.bos_token_id)]["special"]

    loaded = AutoTokenizer.from_pretrained(tmp_path)
    assert loaded("a <turn> b").input_ids == tokenizer("a <turn> b").input_ids
    assert set(loaded.all_special_tokens) == set(tokenizer.all_special_tokens)
    assert loaded.chat_template == tokenizer.chat_template


@pytest.mark.parametrize(
    ("files", "copied"),
    [
        ({"tokenizer.model", "added_tokens.json"}, {"tokenizer.model", "added_tokens.json"}),
        ({"added_tokens.json"}, set()),
    ],
)
def test_only_sentencepiece_files_are_copied(files, copied, tmp_path):
    tokenizer = make_tiny_tokenizer()
    tokenizer.name_or_path = str(tmp_path)
    for name in files:
        (tmp_path / name).write_text(name)
    save_tokenizer(tokenizer, tmp_path / "saved", revision=None)
    saved = {path.name for path in (tmp_path / "saved").iterdir()}
    assert saved == {"tokenizer.json", "tokenizer_config.json", *copied}
