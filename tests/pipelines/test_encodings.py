"""Encoded prompts come back from memory and from disk as they were."""

from __future__ import annotations

import errno
import os

import pytest
import torch

from raftdiff.core.types import Prompt
from raftdiff.pipelines.diffusion.prompts import encodings
from raftdiff.pipelines.diffusion.prompts.arguments import get_token_limit
from raftdiff.pipelines.diffusion.prompts.encodings import EncodingCache, hash_encoders
from raftdiff.pipelines.diffusion.sampler import DiffusionSampler
from support.families import make_pipeline

VALUES = (
    torch.arange(6, dtype=torch.bfloat16).view(1, 3, 2),
    None,
    [torch.tensor([[True, False]]), [torch.zeros(1, 0)]],
    (3, "text", 0.5),
    torch.ones(4, 4)[:, ::2],
)
KEY = ("prompt", ("prompt", "a red circle"), ("max_sequence_length", 77))


def is_equal(a: object, b: object) -> bool:
    if isinstance(a, (tuple, list)):
        return type(a) is type(b) and len(a) == len(b) and all(map(is_equal, a, b))
    if isinstance(a, torch.Tensor):
        return isinstance(b, torch.Tensor) and a.dtype == b.dtype and torch.equal(a, b)
    return a == b


def test_cache_persists_across_processes(tmp_path):
    EncodingCache(tmp_path).add(KEY, VALUES)
    other = EncodingCache(tmp_path)
    assert is_equal(other.get(KEY), VALUES)
    assert other.get((*KEY, 1)) is None


def test_memory_only_cache_is_bounded(monkeypatch):
    monkeypatch.setattr(encodings, "MAX_MEMORY_BYTES", 100)
    memory = EncodingCache()
    for i in range(5):
        memory.add((i,), (torch.zeros(10),))  # 40 bytes
    assert [memory.get((i,)) is None for i in range(5)] == [True, True, True, False, False]


@pytest.mark.parametrize("corrupt", [lambda data: data[:-1], lambda data: b"", lambda data: data[:-1] + b"\xff"])
def test_corrupt_cache_file_is_miss(tmp_path, corrupt):
    EncodingCache(tmp_path).add(KEY, VALUES)
    [file] = tmp_path.iterdir()
    file.write_bytes(corrupt(file.read_bytes()))
    assert EncodingCache(tmp_path).get(KEY) is None


def test_full_disk_warns_once_and_keeps_memory_cache(tmp_path, monkeypatch, caplog):
    def full(*arguments):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "replace", full)
    kept = EncodingCache(tmp_path)
    kept.add(KEY, VALUES)
    kept.add((*KEY, 1), VALUES)
    assert is_equal(kept.get(KEY), VALUES) and is_equal(kept.get((*KEY, 1)), VALUES)
    [message] = caplog.messages
    assert "kept in memory only" in message and "No space left" in message


@pytest.mark.parametrize(
    ("family", "call", "limit"),
    [("sd-eps", {}, 20), ("sd3", {}, 256), ("sd3", {"max_sequence_length": 64}, 64)],
)
def test_prompt_truncation_is_detected_by_last_word(family, call, limit):
    """CLIP reads as many tokens as its tokenizer says, and T5 as many as the pipeline asks for."""
    pipeline = make_pipeline(family)
    most, tokenizer = get_token_limit(pipeline, call)
    marks = len(tokenizer("").input_ids)

    def encoded(words: int, last: str) -> torch.Tensor:
        text = " ".join([*["a"] * (words - 1), last])
        others = {"prompt_2": None, "prompt_3": None} if family == "sd3" else {}
        settings = {"device": "cpu", "num_images_per_prompt": 1, "do_classifier_free_guidance": False}
        return pipeline.encode_prompt(prompt=text, **others, **settings, **call)[0]

    assert most == limit
    fits, too_long = limit - marks, limit - marks + 1
    assert not torch.equal(encoded(fits, "b"), encoded(fits, "c"))
    assert torch.equal(encoded(too_long, "b"), encoded(too_long, "c"))
    prompts = [Prompt(text=" ".join(["a"] * words)) for words in (1, fits, too_long)]
    assert DiffusionSampler(pipeline, call_kwargs=call).count_truncated(prompts) == (1, limit)


def test_encoders_are_hashed_if_an_added_token_has_no_embedding():
    pipeline = make_pipeline("sd-eps")
    before = hash_encoders(pipeline, input_images=False)
    num_embeddings = len(pipeline.text_encoder.get_input_embeddings().weight)
    pipeline.tokenizer.add_tokens([f"<{index}>" for index in range(num_embeddings)])
    assert hash_encoders(pipeline, input_images=False) != before
