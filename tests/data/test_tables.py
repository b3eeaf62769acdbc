"""A table gives the same rows however it is saved and whatever it is for, or an error names the line."""

from __future__ import annotations

import csv
import io
import json
import logging
import time
import unicodedata
from collections.abc import Callable
from pathlib import Path

import pytest
from PIL import Image

from raftdiff.assembly.prompts import load_model_prompts
from raftdiff.config.schema import DataConfig, ModelConfig
from raftdiff.core.errors import DataError
from raftdiff.core.types import Sample
from raftdiff.data.captions import TrainingData
from raftdiff.data.prompts import load_prompts
from raftdiff.data.references import iter_reference_rows
from raftdiff.data.user_data import count_images, load_images, load_texts
from raftdiff.reward_models.function import FunctionReward
from raftdiff.reward_models.outputs import get_references
from support.cli import run_cli
from support.data import read_image_folder

Table = list[list[str]]
TEXTS = ["a red circle, shaded", 'a café; "open"']


def write(path: Path, content: str | bytes) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


def write_images(folder: Path, *names: str) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (4, 4)).save(folder / name)


def to_csv(table: Table, **options: object) -> str:
    file = io.StringIO()
    csv.writer(file, **options).writerows(table)
    return file.getvalue()


def read_prompts(path: Path) -> list[str]:
    return [prompt.text for prompt in load_prompts(path)]


def read_captions(path: Path, *, pairs: bool = False) -> list[str]:
    return [prompt.text for prompt, *_ in load_images(DataConfig(path=str(path)), sizes=[(4, 4)], pairs=pairs)]


def read_texts(path: Path, *, pairs: bool = False) -> list[str]:
    return [prompt.text for prompt, *_ in load_texts(DataConfig(path=str(path)), pairs=pairs)]


PURPOSES: dict[str, tuple[list[str], list[str], Callable[[Path], list[str]]]] = {
    "prompts": (["topic", "prompt"], ["art"], read_prompts),
    "texts": (["completion", "prompt"], ["Blue."], read_texts),
    "text pairs": (["chosen", "rejected", "prompt"], ["Blue.", "No."], lambda path: read_texts(path, pairs=True)),
    "captions": (["file_name", "text"], ["a.png"], lambda path: read_captions(path.parent)),
    "image pairs": (["chosen", "rejected", "text"], ["a.png", "B.PNG"], lambda path: read_captions(path, pairs=True)),
    "score": (["file_name", "text"], ["a.png"], lambda path: [s.prompt.text for s in read_image_folder(path.parent)]),
}
FORMS: dict[str, Callable[[Table], str | bytes]] = {
    "semicolons": lambda table: to_csv(table, delimiter=";"),
    "tabs": lambda table: to_csv(table, delimiter="\t"),
    "all quoted": lambda table: to_csv(table, quoting=csv.QUOTE_ALL),
    "spaces": lambda table: to_csv(table, quoting=csv.QUOTE_ALL).replace('","', '", "'),
    "capitals": lambda table: to_csv([[f"{name.replace('_', ' ').title()} " for name in table[0]], *table[1:]]),
    "title": lambda table: to_csv([["Prompts", ""], ["", ""], *table], delimiter=";"),
    "title in two cells": lambda table: to_csv([["Exported by the shop", "2026-01-01", "v2"], *table]),
    "title that names a column": lambda table: to_csv([["Text"], *table]),
    "sep line": lambda table: "sep=;\n" + to_csv(table, delimiter=";"),
    "empty rows": lambda table: to_csv([[], table[0], ["", ""], table[1], [" "], table[2], ["", "", "", ""]]),
    "empty column": lambda table: to_csv([[*row, ""] for row in table]),
    "appended file": lambda table: to_csv([table[0], table[1], table[0], table[2]]),
    "appended file in capitals": lambda table: to_csv([*table[:2], [name.upper() for name in table[0]], table[2]]),
    "code fence": lambda table: f"```csv\n{to_csv(table)}```\n",
    "PowerShell": lambda table: ("#TYPE System.Object\r\n" + to_csv(table, quoting=csv.QUOTE_ALL)).encode("utf-16"),
    "separate accents": lambda table: unicodedata.normalize("NFD", to_csv(table)),
    "no-break spaces": lambda table: to_csv(table).replace("a ", "a\xa0"),
    "Windows-1252": lambda table: to_csv(table).encode("cp1252"),
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("purpose", PURPOSES)
def test_saved_forms_give_the_rows_of_a_clean_table(tmp_path, purpose, form):
    header, cells, read = PURPOSES[purpose]
    write_images(tmp_path, "a.png", "b.png")
    path = write(tmp_path / "Metadata.CSV", FORMS[form]([header, *([*cells, text] for text in TEXTS)]))
    assert read(path) == TEXTS


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        ("p.csv", 'id, prompt, note\n1, "a red circle, shaded"\n2, "a square"\n', ["a red circle, shaded", "a square"]),
        ("p.csv", "Prompts for the shop;\r\n;\r\nPrompt;Size, in cm\r\na circle, red;1,5\r\n;\r\n", ["a circle, red"]),
        ("p.csv", "prompt\na cat, a dog\n1girl,text\n", ["a cat, a dog", "1girl,text"]),
        ("p.csv", 'prompt,topic\n"a cat, red\nand blue",pets\n', ["a cat, red\nand blue"]),
        ("p.tsv", 'prompt\tx\n"Starry night\tart\na cat\tpets\n12"\tmusic\n', ['"Starry night', "a cat", '12"']),
        ("p.txt", "a red circle\r\na café at night\r\n".encode("utf-16"), ["a red circle", "a café at night"]),
        ("p.txt", "Prompt\tTopic\r\na café\tplaces\r\n".encode("utf-16"), ["a café"]),
        ("p.txt", "My list\t\r\nPrompt\tTopic\r\na café\tplaces\r\n".encode("utf-16"), ["a café"]),
        ("p.csv", "For the shop, version 2\nprompt\na cat\n", ["a cat"]),
        ("p.csv", "| prompt | topic |\n|:---|---|\n| a cat | pets |\n", ["a cat"]),
        ("p.csv", "prompt;weight\na cat;1,00\n", ["a cat"]),
        ("p.jsonl", '{"Prompt": "a café"}\n{}\n'.encode("utf-16"), ["a café"]),
        ("p.txt", "a\xa0cafe\u0301 with 3\xa0cats\n", ["a café with 3 cats"]),
        ("p.json", '```json\n["a cafe\\u0301", "```"]\n```\n', ["a café", "```"]),
        ("p.jsonl", '```\n{"prompt": "a cat"}\n```', ["a cat"]),
        ("p.txt", "a → b\n", ["a → b"]),
        ("p.txt", "a {red|blue} circle\n", ["a red circle", "a blue circle"]),
        ("p.txt", "a {big {cat|dog}|fish}\n", ["a big cat", "a fish", "a big dog"]),
        ("p.txt", "a sign \\{a|b\\} {c}, \\[d|e\\] [at 10:30]\n", ["a sign {a|b} {c}, [d|e] [at 10:30]"]),
    ],
)
def test_prompt_files_give_their_prompts(tmp_path, name, content, expected):
    assert read_prompts(write(tmp_path / name, content)) == expected


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("p.csv", "prompt,Prompt\na,b\n", "line 1: there are two columns 'prompt'"),
        ("p.jsonl", '{"prompt": "a"}\n{"prompt": "a", "prompt": "b"}', "line 2: an object has 'prompt' twice"),
        ("p.csv", 'prompt,topic\n"Starry night,art\na cat,pets\na record 12",music\n', "line 2: a quote"),
        ("p.csv", 'prompt,topic\na dog,pets\n"Starry night,art\na cat,pets\n', "line 3: not CSV"),
        ("p.csv", 'id,prompt,note\n1, "a circle, shaded"\n', "line 2: a quote"),
        ("p.csv", "Title\nprompt,topic\na cat, red,pets\n", "line 3: 3 cells, but the header in line 2 has 2"),
        ("p.csv", "a red circle\na blue square\n", "line 2: .*add a header"),
        ("p.csv", "title,kind\na sign,text\n", "line 2: .*among title, kind"),
        ("p.csv", "prompt,weight\na,1\nb,3\n", "line 3: `weight` is '3'"),
        ("p.csv", "prompt,n\n" + "a" * 131_073 + ",1\n", "line 2: .*more than 131,072 characters"),
        ("p.txt", "a cat\n" + "{a|b} " * 40, "line 2: choices .* 1,000 combinations"),
        ("p.txt", "a __color__ cat", "line 1: '__color__' .* wildcard"),
        ("p.txt", "a {2$$red|blue|green} cat", "line 1: .* a count"),
        ("p.txt", "a [cat:dog:0.5]", "line 1: .* between steps"),
    ],
    ids=lambda value: value[:30],
)
def test_ambiguous_files_are_rejected_with_their_line(tmp_path, name, content, words):
    with pytest.raises(DataError, match=words):
        load_prompts(write(tmp_path / name, content))


def test_space_before_a_completion_is_kept(tmp_path):
    path = write(tmp_path / "t.csv", "prompt,completion\nEnglish:, a circle\n")
    assert [text for _, text in load_texts(DataConfig(path=str(path)))] == [" a circle"]


def test_conversation_is_normalized_but_keeps_the_no_break_spaces_of_typography(tmp_path):
    turns = [{"from": "human", "value": "Un\xa0cafe\u0301\xa0?"}, {"from": "gpt", "value": "«\xa0A 10\xa0km\xa0»"}]
    path = write(tmp_path / "t.jsonl", json.dumps({"conversations": turns}))
    [(prompt, text)] = load_texts(DataConfig(path=str(path)))
    assert prompt.content == [{"role": "user", "content": "Un café\xa0?"}]
    assert text == turns[1]["value"]


def test_named_columns_are_found_in_any_spelling_below_a_title(tmp_path):
    path = write(tmp_path / "t.csv", "Our quiz\nQuestion;Best Answer\nWhy?;Because.\n")
    data = DataConfig(path=str(path), columns={"prompt": "question", "completion": "best_answer"})
    assert [(prompt.text, text) for prompt, text in load_texts(data)] == [("Why?", "Because.")]


def test_rewards_find_columns_in_any_spelling(tmp_path):
    [prompt] = load_prompts(write(tmp_path / "p.csv", "Prompt,Right Answer \n1+1,2\n"))
    samples = [Sample(id="0", prompt=prompt, seed=0, text="2")]
    reward = FunctionReward(lambda completions, right_answer: [float(completions == right_answer)])
    assert reward.score(samples).tolist() == [1.0]
    assert get_references(samples[0], "right_answer") == ["2"]


def test_whatever_is_left_out_or_guessed_is_named_once(tmp_path, caplog):
    content = "Our shop\nprompt,completion,topic,\ncafé,Yes.,food,later\n".encode("cp1252")
    path = write(tmp_path / "t.csv", content)
    with caplog.at_level(logging.INFO, "raftdiff"):
        for _ in range(2):
            read_texts(path)
            load_model_prompts(write(tmp_path / "p.csv", "prompt,level\na,1\n,2\n"), ModelConfig(modality="text"))
    for words in ("Our shop", "Windows-1252", "topic, column 4", "reads them: level", "1 rows without a prompt"):
        assert caplog.text.count(words) == 1


def test_score_reads_any_table_of_texts_whatever_their_labels(tmp_path):
    path = write(tmp_path / "t.csv", "Prompt;Completion;Label\nWhy?;Because.;TRUE\nWhy?;No.;FALSE\n")
    run_cli("score", path, "--reward", "length")
    assert len((tmp_path / "t-scores.csv").read_text().splitlines()) == 3


@pytest.mark.parametrize(
    "unit", [" ", "\t ", "(", "{a", "{", "[", ":1", "\\(", "_", "__a", " -", '"', "<lora:", ",", "|", "\u0301\u0316"]
)
def test_time_is_linear_in_the_length_of_a_line(tmp_path, unit):
    path = write(tmp_path / "p.txt", f"a ((cat)) {unit * 100_000} dog\n")
    start = time.process_time()
    assert len(load_prompts(path)) == 1
    assert time.process_time() - start < 5  # a quadratic search takes minutes


# -- captions ----------------------------------------------------------------------------------------------------------

KOHYA = {"a": {"caption": "a tabby", "tags": "indoors"}, "D:\\set\\dogs\\b.png": {"tags": "a pug"}}
CAPTION_FILES = {
    "metadata": {"Metadata.csv": 'File Name,Text\ncats/a.png,"a tabby, indoors"\ndogs/b.png,a pug\n'},
    "any name": {"list.tsv": "image\tcaption\ncats/a.png\ta tabby, indoors\ndogs/b.png\ta pug\n", "log.csv": "a\n1\n"},
    "in subfolders": {
        "cats/metadata.csv": "file_name;text\na.png;a tabby, indoors\n",
        "dogs/metadata.jsonl": '{"file_name": "b.png", "text": "a pug"}',
    },
    "kohya": {"meta_cap.json": json.dumps(KOHYA)},
    "kohya's last step": {"meta_cap.json": '{"a": {"caption": "old"}}', "meta_lat.json": json.dumps(KOHYA)},
    "mapping": {"captions.json": '{"cats/a.png": "a tabby, indoors", "b.png": "a pug"}'},
    "text files": {
        "cats/A.TXT": "a tabby, indoors".encode("utf-16"),
        "dogs/b.txt": "a pug",
        "meta_cap.json": '{"a": {"caption": "old"}}',
    },
}


@pytest.mark.parametrize("layout", CAPTION_FILES)
def test_captions_are_found_where_trainers_put_them(tmp_path, layout):
    write_images(tmp_path, "cats/a.png", "dogs/b.png")
    for name, content in CAPTION_FILES[layout].items():
        write(tmp_path / name, content)
    assert read_captions(tmp_path) == ["a tabby, indoors", "a pug"]
    examples = iter_reference_rows(TrainingData(path=str(tmp_path), triggers=[]))
    assert [row.caption for row in examples] == ["a tabby, indoors", "a pug"]


@pytest.mark.parametrize("image", ["a.png", "images/a.png"])
def test_caption_files_may_have_a_folder_of_their_own(tmp_path, caplog, image):
    write_images(tmp_path, image)
    write(tmp_path / "Captions" / "a.txt", "a tabby")
    assert read_captions(tmp_path) == ["a tabby"]
    assert count_images(DataConfig(path=str(tmp_path))) == 1
    assert "not read" not in caplog.text


def test_table_with_other_columns_is_named_and_read_once_they_are_mapped(tmp_path, caplog):
    write_images(tmp_path, "a.png")
    write(tmp_path / "list.xlsx", b"PK")
    write(tmp_path / "list.csv", "Photo,Description\na.png,a tabby\n")
    with pytest.raises(DataError, match=r"not read: .*list\.xlsx.*data\.columns"):
        count_images(DataConfig(path=str(tmp_path)))
    assert "list.csv lists images, but is not read" in caplog.text
    data = DataConfig(path=str(tmp_path), columns={"image": "photo", "caption": "description"})
    assert [prompt.text for prompt, _ in load_images(data, sizes=[(4, 4)])] == ["a tabby"]


def test_caption_of_a_missing_example_image_is_reported(tmp_path, caplog):
    write_images(tmp_path, "my cat.png")
    write(tmp_path / "metadata.csv", "file_name,text\nmy\xa0cat.png,a tabby\ndog.png,a pug\n")
    assert [row.caption for row in iter_reference_rows(TrainingData(path=str(tmp_path), triggers=[]))] == ["a tabby"]
    assert "metadata.csv, line 3" in caplog.text


def test_choices_in_a_caption_are_its_alternatives(tmp_path):
    write_images(tmp_path, "a.png")
    write(tmp_path / "a.txt", "a {tabby|kitten}")
    assert read_captions(tmp_path) == ["a tabby", "a kitten"]


@pytest.mark.parametrize(("column", "value"), [("label", "FALSE"), ("label", "bad"), ("Weight", "0.5")])
def test_images_with_labels_or_weights_are_scored_but_not_trained_on(tmp_path, column, value):
    write_images(tmp_path, "a.png")
    write(tmp_path / "metadata.csv", f"file_name,text,{column}\na.png,a cat,{value}\n")
    assert len(read_image_folder(tmp_path)) == 1
    with pytest.raises(DataError, match=f"line 2: `{column.lower()}`"):
        count_images(DataConfig(path=str(tmp_path)))
