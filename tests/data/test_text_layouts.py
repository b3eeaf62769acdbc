"""Preference and chat data are read in their published layouts, and labels are obeyed."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from raftdiff.config.schema import DataConfig
from raftdiff.core.errors import DataError
from raftdiff.data.prompts import load_prompts
from raftdiff.data.user_data import load_texts
from raftdiff.workflows.inspect_data import TextSummary, inspect_data

QUESTION = "Name a color."
USER = {"role": "user", "content": QUESTION}
BLUE = {"role": "assistant", "content": "Blue."}
HUMAN = {"from": "human", "value": QUESTION}
GPT = {"from": "gpt", "value": "Blue."}
DIALOG = f"\n\nHuman: {QUESTION}\n\nAssistant:"
UNPAIRED = {"prompt": QUESTION, "completion": "Blue."}


def write_rows(folder: Path, *rows: dict) -> DataConfig:
    path = folder / "data.jsonl"
    path.write_text("\n".join(map(json.dumps, rows)))
    return DataConfig(path=str(path))


def read_examples(data: DataConfig, *, pairs: bool = False) -> list[tuple]:
    return [(prompt.content, *texts) for prompt, *texts in load_texts(data, pairs=pairs)]


LAYOUTS = {
    "HH-RLHF": ({"chosen": f"{DIALOG} Blue.", "rejected": f"{DIALOG} Tuesday."}, (DIALOG, " Blue.", " Tuesday.")),
    "HH-RLHF, similar words": ({"chosen": f"{DIALOG} Blue.", "rejected": f"{DIALOG} Bl."}, (DIALOG, " Blue.", " Bl.")),
    "HH-RLHF, no answer": ({"chosen": f"{DIALOG} Blue.", "rejected": f"{DIALOG} "}, (DIALOG, " Blue.", " ")),
    "ShareGPT": ({"conversations": [HUMAN, GPT]}, ([USER], "Blue.")),
    "ShareGPT in a cell": ({"Conversations": json.dumps([HUMAN, GPT])}, ([USER], "Blue.")),
    "ShareGPT pairs": (
        {"conversations": [HUMAN], "chosen": GPT, "rejected": GPT | {"value": "No."}},
        ([USER], "Blue.", "No."),
    ),
    "Alpaca": ({"instruction": QUESTION, "input": "", "output": "Blue.", "text": "Below is"}, (QUESTION, "Blue.")),
    "Alpaca with input": ({"instruction": "Add.", "input": "1, 2", "output": "3"}, ("Add.\n\n1, 2", "3")),
    "Alpaca with history": (
        {"instruction": QUESTION, "output": "Red.", "history": [[QUESTION, "Blue."]]},
        ([USER, BLUE, USER], "Red."),
    ),
    "steps": ({"prompt": QUESTION, "completions": ["Hm.", "Blue."], "labels": [True, True]}, (QUESTION, "Hm.\nBlue.")),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_published_layouts_give_examples_and_prompts(tmp_path, layout):
    row, expected = LAYOUTS[layout]
    data = write_rows(tmp_path, row)
    assert read_examples(data, pairs="chosen" in row) == [expected]
    assert [prompt.content for prompt in load_prompts(data.path, verbatim=True)] == [expected[0]]
    assert isinstance(inspect_data(data, []), TextSummary)


@pytest.mark.parametrize(
    "gap",
    [
        {"instruction": "Draw a cat.", "input": "", "output": ""},
        {"conversations": []},
        {"conversations": [HUMAN]},
        {"conversations": [HUMAN, GPT | {"value": ""}]},
        {"conversations": [HUMAN, GPT, GPT]},
    ],
)
def test_published_row_without_an_answer_is_skipped_and_named(tmp_path, caplog, gap):
    assert read_examples(write_rows(tmp_path, UNPAIRED, gap)) == [(QUESTION, "Blue.")]
    assert "data.jsonl, line 2" in caplog.text
    assert isinstance(inspect_data(write_rows(tmp_path, gap, UNPAIRED), []), TextSummary)
    with pytest.raises(DataError, match="line 1.*nothing to learn"):
        read_examples(write_rows(tmp_path, gap))


def test_empty_conversation_gives_no_prompt(tmp_path):
    data = write_rows(tmp_path, {"conversations": []}, {"conversations": [HUMAN, GPT]})
    assert [prompt.content for prompt in load_prompts(data.path, verbatim=True)] == [[USER]]


def test_plain_text_is_learned_after_its_first_word_and_scored_whole(tmp_path):
    data = write_rows(tmp_path, {"text": "The sky is blue."})
    assert read_examples(data) == [("The", " sky is blue.")]
    assert [text for _, text in load_texts(data, is_scored=True)] == ["The sky is blue."]


@pytest.mark.parametrize(
    "unwanted",
    [
        {"prompt": QUESTION, "completion": "Tuesday.", "label": False},
        {"prompt": QUESTION, "completion": "Tuesday.", "Label": "0"},
        {"prompt": QUESTION, "completions": ["Hm.", "Tuesday."], "labels": [True, False]},
        {"messages": [USER, {"role": "assistant", "content": "Tuesday.", "weight": 0}]},
    ],
)
def test_answers_that_are_marked_as_wrong_are_not_learned(tmp_path, unwanted):
    assert read_examples(write_rows(tmp_path, UNPAIRED | {"label": True}, unwanted)) == [(QUESTION, "Blue.")]
    with pytest.raises(DataError, match="nothing to learn"):
        read_examples(write_rows(tmp_path, unwanted))


@pytest.mark.parametrize(
    ("row", "words"),
    [
        (UNPAIRED | {"label": "positive"}, "label is 'positive'"),
        (UNPAIRED | {"label": None}, "label is None"),
        ({"prompt": QUESTION, "chosen": "Blue.", "rejected": "No.", "label": "tie"}, "`label`"),
        (UNPAIRED | {"weight": 0.2}, "`weight`"),
        ({"prompt": QUESTION, "chosen": "Blue.", "rejected": "No.", "label": 0}, "`label`"),
        ({"chosen": "Blue.", "rejected": "Black."}, "no text in `prompt`"),
        ({"conversations": [HUMAN, {"from": "function_call", "value": "{}"}]}, "function_call"),
    ],
)
def test_columns_whose_meaning_would_be_lost_are_rejected(tmp_path, row, words):
    with pytest.raises(DataError, match=f"line 1.*{words}"):
        read_examples(write_rows(tmp_path, row), pairs="chosen" in row)
