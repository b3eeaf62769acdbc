"""Prompts, completions and preference pairs in trl's conversational formats."""

from __future__ import annotations

import json
from pathlib import Path

import pyarrow as pa
import pytest
from pyarrow import parquet

from raftdiff.assembly.prompts import load_model_prompts
from raftdiff.cli.sample import write_texts
from raftdiff.config.schema import DataConfig, ModelConfig
from raftdiff.core.errors import DataError
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.prompts import load_prompts, serialize_source
from raftdiff.data.user_data import load_texts
from raftdiff.reward_models.remote.reward import SamplePayload, from_payload, to_json
from support.cli import run_cli

SYSTEM = {"role": "system", "content": "Be brief."}
USER = {"role": "user", "content": "The sky?"}
BLUE = {"role": "assistant", "content": "Blue."}
GREEN = {"role": "assistant", "content": "Green."}


def write_row(folder: Path, row: dict) -> Path:
    path = folder / "data.jsonl"
    path.write_text(json.dumps(row))
    return path


def read_examples(path: Path, *, pairs: bool = False) -> list[tuple]:
    return [(prompt.content, *texts) for prompt, *texts in load_texts(DataConfig(path=str(path)), pairs=pairs)]


@pytest.mark.parametrize(
    "row",
    [
        [SYSTEM, USER],
        {"prompt": [SYSTEM, USER]},
        {"prompt": [SYSTEM, {"role": "user", "content": [{"type": "text", "text": "The sky?"}]}]},
        {"messages": [SYSTEM, USER, BLUE]},
        {"chosen": [SYSTEM, USER, BLUE], "rejected": [SYSTEM, USER, GREEN]},
    ],
)
def test_prompts_keep_their_messages(row):
    [prompt] = load_prompts([row], verbatim=True)
    assert prompt.messages == (SYSTEM, USER)
    assert prompt.text == "system: Be brief.\n\nuser: The sky?"


def test_prompt_id_depends_on_roles():
    assert Prompt.from_messages([USER]).id == Prompt(text="The sky?").id
    assert Prompt.from_messages([USER]).id != Prompt.from_messages([USER | {"role": "system"}]).id


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": [SYSTEM, USER], "chosen": [BLUE], "rejected": [GREEN]},
        {"prompt": [SYSTEM, USER], "chosen": "Blue.", "rejected": "Green."},
        {"chosen": [SYSTEM, USER, BLUE], "rejected": [SYSTEM, USER, GREEN]},
        {"prompt": "The sky?", "chosen": [SYSTEM, USER, BLUE], "rejected": [SYSTEM, USER, GREEN]},
    ],
    ids=["explicit prompt", "plain answers", "implicit prompt", "UltraFeedback"],
)
def test_preference_pairs_are_split_into_prompt_and_answers(tmp_path, row):
    assert read_examples(write_row(tmp_path, row), pairs=True) == [([SYSTEM, USER], "Blue.", "Green.")]


def test_each_answer_of_conversation_is_example(tmp_path):
    named = USER | {"name": "Ann"}  # parquet gives the other messages a null `name`
    path = tmp_path / "data.parquet"
    parquet.write_table(pa.table({"messages": [[USER, GREEN, named, BLUE]]}), path)
    assert read_examples(path) == [([USER], "Green."), ([USER, GREEN, named], "Blue.")]


@pytest.mark.parametrize(
    ("row", "words"),
    [
        ({"chosen": [USER, BLUE], "rejected": [SYSTEM, USER, GREEN]}, "differ before"),
        ({"prompt": "The sea?", "chosen": [USER, BLUE], "rejected": [USER, GREEN]}, "does not match"),
        ({"prompt": [USER], "completion": [BLUE, USER, GREEN]}, "does not match"),
        ({"prompt": [USER], "completion": [USER]}, "must end with"),
        ({"prompt": [USER, BLUE], "completion": [GREEN]}, "ends with an assistant"),
        ({"messages": [USER]}, "no answer"),
        ({"messages": [{"speaker": "human", "value": "Hi"}]}, "`role` and `content`"),
        ({"messages": [USER, BLUE | {"reasoning_content": "Hm."}]}, "reasoning_content"),
        ({"messages": [USER | {"content": [{"type": "image"}]}, BLUE]}, "only text"),
        ({"messages": [USER, BLUE], "tools": [{"type": "function"}]}, "`tools`"),
    ],
)
def test_conversations_that_would_lose_content_are_rejected(tmp_path, row, words):
    with pytest.raises(DataError, match=f"line 1.*{words}"):
        read_examples(write_row(tmp_path, row), pairs="chosen" in row)


def test_image_models_reject_conversations():
    with pytest.raises(DataError, match="model.modality"):
        load_model_prompts([{"prompt": [USER]}], ModelConfig())


def test_data_command_shows_answers_of_conversations(tmp_path):
    path = write_row(tmp_path, {"messages": [USER, BLUE]})
    run_cli("data", path, "--contact-sheet", tmp_path / "sheet.html")
    assert "Blue." in (tmp_path / "sheet.html").read_text()


def test_written_samples_keep_their_messages(tmp_path):
    sample = Sample(id="0", prompt=Prompt.from_messages([SYSTEM, USER]), seed=0, text="Blue.")
    assert read_examples(write_texts(tmp_path, [sample], [{}])) == [([SYSTEM, USER], "Blue.")]


def test_remote_rewards_receive_messages(tmp_path):
    sample = Sample(id="0", prompt=Prompt.from_messages([SYSTEM, USER]), seed=0, text="Blue.")
    assert from_payload(SamplePayload(**to_json(sample)), tmp_path) == sample


@pytest.mark.parametrize("prompt", ["The sky?", [USER], [SYSTEM, USER]])
def test_system_column_is_first_message(prompt, tmp_path: Path):
    path = write_row(tmp_path, {"system": "Be brief.", "prompt": prompt, "completion": "Blue."})
    assert read_examples(path) == [([SYSTEM, USER], "Blue.")]
    [loaded] = load_model_prompts(path, ModelConfig(modality="text"))
    assert loaded.content == [SYSTEM, USER]
    assert "system" not in loaded.metadata


def test_system_column_is_metadata_of_image_prompts():
    source = serialize_source([{"prompt": "a red circle", "system": "solar"}])
    assert load_model_prompts(source, ModelConfig()) == [Prompt(text="a red circle", metadata={"system": "solar"})]


def test_system_column_must_agree_with_system_message(tmp_path: Path):
    path = write_row(tmp_path, {"system": "Be verbose.", "messages": [SYSTEM, USER, BLUE]})
    with pytest.raises(DataError, match="`system`"):
        read_examples(path)
