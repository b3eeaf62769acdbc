"""Prompt sets are read as they are published, and no unknown container is taken for a list of prompts."""

from __future__ import annotations

import io
import json

import pandas as pd
import pytest
from datasets import Dataset, DatasetDict
from PIL import Image, PngImagePlugin

from raftdiff.config.schema import DataConfig
from raftdiff.core.errors import DataError
from raftdiff.core.types import Prompt
from raftdiff.data.prompts import load_prompts, serialize_source
from raftdiff.data.user_data import load_images
from support.align import align
from support.tiny_text import goodness, make_tiny_language_model

COLUMNS = {"prompt": ["a b", "one red"]}


@pytest.mark.parametrize(
    ("name", "content", "text", "metadata"),
    [
        ("parti.tsv", "Prompt\tCategory\tNote\na cat, red\tPets\t\n", "a cat, red", {"Category": "Pets", "Note": ""}),
        ("unquoted.tsv", 'Prompt\n"OPEN" on a sign\n', '"OPEN" on a sign', {}),
        ("pandas.tsv", 'prompt\n"""OPEN"" on\na sign"\n', '"OPEN" on\na sign', {}),
        ("drawbench.csv", "Prompts,Category\nA red car.,Colors\n", "A red car.", {"Category": "Colors"}),
        ("hpd.json", '[\n  "#1 cat --n"\n]', "#1 cat --n", {}),
        ("rows.ndjson", '{"prompt": "a cat"}\n', "a cat", {}),
    ],
)
def test_published_formats_give_their_prompt_column(tmp_path, name, content, text, metadata):
    (tmp_path / name).write_text(content)
    assert load_prompts(tmp_path / name) == [Prompt(text=text, metadata=metadata)]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("prompts.yaml", "prompts:\n- a cat\n"),
        ("prompts.jsonl.bak", '{"prompt": "a cat"}\n'),
        ("rows.txt", '{"prompt": "a cat"}\n'),
        ("list.txt", '[\n"a cat"\n]\n'),
        ("table", "Prompt,Category\na cat,Pets\n"),
    ],
)
def test_other_formats_are_not_read_as_lines(tmp_path, name, content):
    (tmp_path / name).write_text(content)
    with pytest.raises(DataError, match=r"\.jsonl"):
        load_prompts(tmp_path / name)


@pytest.mark.parametrize(
    ("container", "remedy"),
    [
        (DatasetDict(train=Dataset.from_dict(COLUMNS), test=Dataset.from_dict(COLUMNS)), "train, test"),
        (COLUMNS, "split or column"),
        (pd.DataFrame(COLUMNS), "to_dict"),
        (io.StringIO("Prompt\tNote\na b\tc\n"), "its path"),
        ({"a b", "one red"}, "sorted"),
        (["train.txt", "more/train.jsonl"], "not in a list"),
    ],
    ids=["DatasetDict", "dict", "DataFrame", "open file", "set", "file names"],
)
def test_align_rejects_containers_that_do_not_list_prompts(tmp_path, container, remedy):
    model = make_tiny_language_model()
    settings = {"rounds": 1, "output": str(tmp_path), "sampling": {"max_new_tokens": 3}}
    with pytest.raises(DataError, match=remedy):
        align(model.transformer, container, goodness, tokenizer=model.tokenizer, **settings)


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        (r"name \(series\), \[x\]", "name (series), [x]"),
        (r"a (red:1.2) (name \(series\):.9), <lora:x:1>", "a red name (series)"),
        ("((best)), (a (red: 1.1) cat:2), (blur:-1), (year 2020:1.2)", "best, a red cat, blur, year 2020"),
        ("((best)) cat", "best cat"),
        ("a red hat BREAK a blue coat, BREAK, (rain:1.1) BREAK", "a red hat, a blue coat, rain"),
        ('a sign with COFFEE BREAK, one with BREAK GLASS, one with "BREAK", a break', None),
        (r"\(red:1.2\)", "(red:1.2)"),
        ("a clock (at 10:30), wide (16:9), (rating: 4.5), f((x)) [sic] :),", None),
    ],
)
def test_webui_syntax_is_read_alike_from_every_source(tmp_path, written, expected):
    Image.new("RGB", (4, 4)).save(tmp_path / "1.png")
    (tmp_path / "1.txt").write_text(written)
    (tmp_path / "rows.jsonl").write_text(json.dumps({"prompt": written}))
    sources = {
        "text file": tmp_path / "1.txt",
        "table": tmp_path / "rows.jsonl",
        "folder": tmp_path,
        "list": [written],
        "rows given to align": serialize_source([{"prompt": written}]),
    }
    found = {name: load_prompts(source)[0].text for name, source in sources.items()}
    [(caption, _)] = load_images(DataConfig(path=str(tmp_path)), sizes=[(4, 4)])
    found["caption"] = caption.text
    assert found == dict.fromkeys(found, expected or written)
    assert load_prompts(sources["rows given to align"], verbatim=True)[0].text == written


def test_prompt_in_image_metadata_is_parsed_once(tmp_path):
    info = PngImagePlugin.PngInfo()
    info.add_text("parameters", "(best), \\(v:1.2\\)\nSteps: 20")
    Image.new("RGB", (4, 4)).save(tmp_path / "1.png", pnginfo=info)
    assert load_prompts(tmp_path)[0].text == "best, (v:1.2)"


@pytest.mark.parametrize("chunk", [3, 1000])
@pytest.mark.parametrize("content", ['["a [cat]", "a dog"]', '[{"prompt": "a cat", "n": [1]},\n{"prompt": "a dog"}\n]'])
def test_json_list_is_rejected_wherever_it_is_truncated(tmp_path, monkeypatch, content, chunk):
    monkeypatch.setattr("raftdiff.data.readers.CHUNK", chunk)
    file = tmp_path / "prompts.json"
    for length in range(1, len(content)):
        file.write_text(content[:length])
        with pytest.raises(DataError, match="prompts.json, line"):
            load_prompts(file)
    file.write_text(content + "\n" * 5)
    assert len(load_prompts(file)) == 2
