"""The training texts of the toy language model, its training, and the model that ships."""

from __future__ import annotations

import json

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from raftdiff.data.prompts import load_prompts
from raftdiff.shapes import WEIGHTS_DIR, texts
from raftdiff.shapes.captions import parse_caption, try_parse
from raftdiff.shapes.reviews import polarity
from tools.shapes import fit as training
from tools.shapes import gates as shapes_gates
from tools.shapes import language as shapes_text
from tools.shapes.__main__ import main


@pytest.mark.parametrize(
    ("command", "options"),
    [
        ("train", ["--work", "--output", "--stage", "--compile"]),
        ("check", ["--stage", "--count"]),
        ("texts", ["task", "--count", "--seed", "--clean", "--output"]),
    ],
)
def test_command_help_lists_options(command, options, capsys):
    with pytest.raises(SystemExit) as end:
        main([command, "--help"])
    assert end.value.code == 0
    printed = capsys.readouterr().out
    assert [option for option in options if option not in printed] == []


def test_command_writes_prompts_and_completions(tmp_path, capsys):
    path = tmp_path / "d.jsonl"
    assert main(["texts", "translation", "--count", "5", "--seed", "3", "--clean", "--output", str(path)]) == 0
    rows = [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]
    expected = texts.generate_corpus("translation", 5, 3, noisy=False)
    assert rows == [{"prompt": text.prompt, "completion": text.completion} for text in expected]
    assert [prompt.text for prompt in load_prompts(path)] == [text.prompt for text in expected]
    assert main(["texts", "caption", "--count", "0", "--output", str(path)]) == 2
    assert "--count is 0" in capsys.readouterr().err


@pytest.fixture(scope="module")
def tokenizer():
    return shapes_text.build_tokenizer(count=2000)


@pytest.mark.integration
def test_prompt_and_completion_tokenize_independently(tokenizer):
    rng = np.random.default_rng(4)
    for text in (shapes_text.corpus_text(rng) for _ in range(50)):
        prompt = tokenizer(text.prompt).input_ids
        completion = tokenizer(text.completion, add_special_tokens=False).input_ids
        assert tokenizer(f"{text.prompt} {text.completion}").input_ids == prompt + completion
        assert prompt[0] == tokenizer.bos_token_id
        assert tokenizer.decode(completion) == text.completion
        assert tokenizer.decode(prompt, skip_special_tokens=True) == text.prompt


@pytest.mark.parametrize("text", ["Ça coûte 5 € à Lyon", "日本", "two\nlines  and spaces", "</ s>"])
def test_tokenizer_round_trips_any_text(tokenizer, text):
    assert tokenizer.decode(tokenizer(text).input_ids, skip_special_tokens=True) == text


def test_loss_covers_only_completion_and_eos(tokenizer):
    rows = [
        texts.TextExample(prompt="Words: red. Caption:", completion=c)
        for c in ("a red circle", "a red cross on the left")
    ]
    inputs = shapes_text.encode(tokenizer, rows)
    pad, end = tokenizer.pad_token_id, tokenizer.eos_token_id
    for ids, mask, labels, row in zip(*inputs.values(), rows, strict=True):
        learned = labels[labels != shapes_text.IGNORE_INDEX]
        assert tokenizer.decode(learned[:-1]) == row.completion and learned[-1] == end
        assert torch.equal(ids[labels != shapes_text.IGNORE_INDEX], learned)
        assert torch.equal(mask.bool(), ids != pad)


@pytest.mark.integration
def test_training_resumes(tmp_path, monkeypatch, tokenizer):
    monkeypatch.setattr(training, "SAVE_EVERY_S", -1.0)  # after every step
    monkeypatch.setattr(shapes_text, "build_tokenizer", lambda: tokenizer)
    whole, _ = shapes_text.train_text(tmp_path / "whole", steps=4, batch=2)
    encode, left = shapes_text.encode, iter([1, 2])

    def broken_off(*arguments):
        if next(left, None) is None:
            raise KeyboardInterrupt
        return encode(*arguments)

    with monkeypatch.context() as patched:
        patched.setattr(shapes_text, "encode", broken_off)
        with pytest.raises(KeyboardInterrupt):
            shapes_text.train_text(tmp_path / "parts", steps=4, batch=2)
    parts, _ = shapes_text.train_text(tmp_path / "parts", steps=4, batch=2)
    for name, tensor in whole.state_dict().items():
        assert torch.equal(tensor, parts.state_dict()[name]), name


@pytest.fixture(scope="module")
def shipped_model():
    folder = WEIGHTS_DIR / "text"
    return AutoModelForCausalLM.from_pretrained(folder).eval(), AutoTokenizer.from_pretrained(folder)


@pytest.mark.integration
def test_shipped_model_is_small_fp32_llama(shipped_model):
    model, tokenizer = shipped_model
    assert type(model).__name__ == "LlamaForCausalLM" and model.dtype == torch.float32
    assert 1e6 < sum(p.numel() for p in model.parameters()) < 1.2e6
    assert sum(path.stat().st_size for path in (WEIGHTS_DIR / "text").iterdir()) < 4e6
    assert tokenizer.get_vocab() == shapes_text.build_tokenizer().get_vocab()
    assert tokenizer.padding_side == "left"
    bfloat16 = AutoModelForCausalLM.from_pretrained(WEIGHTS_DIR / "text", dtype=torch.bfloat16)
    assert bfloat16.dtype == torch.bfloat16


@pytest.mark.integration
def test_shipped_model_translates_unseen_captions(shipped_model):
    rng = np.random.default_rng(9)
    captions = [texts.random_translation_caption(rng, unseen=True) for _ in range(40)]
    rows = shapes_gates.complete(
        *shipped_model, [texts.TASKS["translation"].format(texts.to_french(caption)) for caption in captions], 8, seed=1
    )
    strict = shapes_gates.translation_scores(rows, captions, strict=True)
    assert 0.35 < strict.mean() < 0.75 and strict.any(1).mean() > 0.85


@pytest.mark.integration
def test_shipped_model_captions_use_requested_words(shipped_model):
    rows = shapes_gates.complete(*shipped_model, ["Words: circle, blue. Caption:", "Words: two. Caption:"], 16, seed=0)
    for row, words in zip(rows, (("circle", "blue"), ("two",)), strict=True):
        assert sum(try_parse(parse_caption, text) is not None for text in row) >= 14
        assert sum(all(word in text for word in words) for text in row) >= 9
        assert len(set(row)) >= 4


@pytest.mark.integration
def test_shipped_model_writes_both_sentiments(shipped_model):
    (reviews,) = shapes_gates.complete(*shipped_model, ["Review: This old painting by the window"], 64, seed=1)
    meant = np.sign([polarity(text) for text in reviews])
    assert 13 <= (meant > 0).sum() <= 40 and 13 <= (meant < 0).sum() <= 40
    assert len(set(reviews)) > 50
