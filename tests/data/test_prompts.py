"""Prompt files as people have them load, those that cannot be read report where, and every round gets its prompts."""

from __future__ import annotations

import datetime
import logging
import random
from decimal import Decimal
from itertools import islice
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image
from pyarrow import parquet

from raftdiff.assembly.prompt_columns import describe_unused_settings
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.prompts import load_prompts
from raftdiff.functional.seeds import choose_round_prompts, derive_sample_seed, iter_round_prompts
from raftdiff.shapes.captions import parse_caption
from raftdiff.storage.samples import SampleStore


def load_prompt_texts(source, **options) -> list[str]:
    return [prompt.text for prompt in load_prompts(source, **options)]


def write(path: Path, content: bytes | str) -> Path:
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


@pytest.mark.parametrize(
    "content",
    [
        b"a cat\na dog\n",
        b"a cat\na dog",
        b"\xef\xbb\xbfa cat\r\na dog\r\n",
        b"\r\n\n  a cat \n \t\n\na dog\n\n",
        b"a cat\ra dog\r",
        b"\xef\xbb\xbfa cat\n\xef\xbb\xbfa dog\n",
    ],
    ids=["plain", "no-last-newline", "bom-crlf", "empty-lines", "cr", "two-boms"],
)
def test_text_file_accepts_any_line_ending(tmp_path: Path, content: bytes):
    for name in ("prompts.txt", "prompts.list", "prompts"):
        assert load_prompt_texts(write(tmp_path / name, content)) == ["a cat", "a dog"]


def test_unicode_is_preserved(tmp_path: Path):
    lines = [
        "\u05d7\u05ea\u05d5\u05dc \u05d0\u05d3\u05d5\u05dd",
        "\u200f\u0642\u0637\u0629\u200f",
        "\u732b",
        "\U0001f431 cat",
    ]
    assert load_prompt_texts(write(tmp_path / "p.txt", "\n".join(lines))) == lines


def test_duplicates_are_dropped_once_and_counted(tmp_path: Path, caplog: pytest.LogCaptureFixture):
    path = write(tmp_path / "p.txt", "a cat\na dog\na cat \na cat\n")
    with caplog.at_level(logging.WARNING):
        assert load_prompt_texts(path) == ["a cat", "a dog"]
    assert f"{path}: 2 duplicate prompts removed, 2 distinct prompts kept" in caplog.text


def test_comments_options_and_weights_are_stripped(tmp_path: Path):
    lines = [
        *("# a portrait", "a cat, -- red --n low quality, blurry --w 768 --d 1 ", "", "a (red:1.2) ((dog)) <lora:x:1>"),
        *("a-b (c) --", "a bird --ar 16:9"),
    ]
    path = write(tmp_path / "p.txt", "\n".join(lines))
    prompts = load_prompts(path)
    assert [(prompt.text, dict(prompt.metadata)) for prompt in prompts] == [
        ("a cat, -- red", {"--n": "low quality, blurry", "--w": "768", "--d": "1"}),
        ("a red dog", {"weights": "a (red:1.2) ((dog)) <lora:x:1>"}),
        ("a-b (c) --", {}),
        ("a bird", {"--ar": "16:9"}),
    ]
    assert describe_unused_settings(prompts) == "--ar, --d, --n, --w, weights (in 3 of 4 prompts)"
    assert load_prompt_texts(path, verbatim=True) == [line.strip() for line in lines if line]


def test_list_is_accepted_as_source():
    assert load_prompt_texts(["a cat", " ", "a dog "]) == ["a cat", "a dog"]
    with pytest.raises(DataError, match="prompt 2 of the list"):
        load_prompts(["a cat", "a\0dog"])
    with pytest.raises(DataError, match="prompt 1 of the list: prompt is 3, not text"):
        load_prompts([3])  # type: ignore[list-item]
    with pytest.raises(DataError, match="contains no prompts"):
        load_prompts([])


@pytest.mark.parametrize("column", ["prompt", "caption", "text"])
def test_extra_columns_become_metadata(tmp_path: Path, column: str):
    expected = [Prompt(text="a cat, red", metadata={"tag": "x"}), Prompt(text="a dog", metadata={"tag": "y"})]
    jsonl = f'{{"tag": "x", "{column}": "a cat, red"}}\r\n\n{{"{column}": "a dog", "tag": "y"}}'
    assert load_prompts(write(tmp_path / "p.jsonl", "\ufeff" + jsonl)) == expected
    assert load_prompts(write(tmp_path / "p.csv", f'\ufefftag,{column}\r\nx,"a cat, red"\r\ny,a dog\r\n')) == expected
    parquet.write_table(
        pa.table({column: ["a cat, red", None, "a dog"], "tag": ["x", "-", "y"], "jpg_0": [b"1", b"2", b"3"]}),
        tmp_path / "p.parquet",
    )
    assert load_prompts(tmp_path / "p.parquet") == expected


def test_dataset_captions_load_as_prompts(tmp_path: Path):
    (tmp_path / "photos").mkdir()
    for name in ("a cat", "a dog"):
        Image.new("RGB", (4, 4)).save(tmp_path / "photos" / f"{name}.png")
        write(tmp_path / "photos" / f"{name}.txt", name)
    assert load_prompts(tmp_path / "photos") == [Prompt(text="a cat"), Prompt(text="a dog")]
    assert load_prompt_texts(write(tmp_path / "p.json", '[{"prompt": "a cat"},\n{"prompt": "a dog"}]')) == [
        "a cat",
        "a dog",
    ]


def test_parquet_image_structs_are_not_metadata(tmp_path: Path):
    image = pa.array([{"bytes": b"1", "path": "1.png"}])
    include = pa.array([[{"class": "cat", "count": 2}]])
    parquet.write_table(pa.table({"prompt": ["two cats"], "image": image, "include": include}), tmp_path / "p.parquet")
    (prompt,) = load_prompts(tmp_path / "p.parquet")
    assert prompt.metadata == {"include": [{"class": "cat", "count": 2}]}


def test_first_known_column_is_prompt(tmp_path: Path):
    path = write(tmp_path / "p.jsonl", '{"text": "t", "caption": "c", "prompt": "p"}')
    assert load_prompts(path) == [Prompt(text="p", metadata={"text": "t", "caption": "c"})]


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("p.txt", b"", "contains no prompts"),
        ("p.txt", b"\xef\xbb\xbf\r\n \n", "contains no prompts"),
        ("p.csv", b"", "contains no prompts"),
        ("p.txt", b"a cat\na \0dog\n", r"p\.txt, line 2: a NUL character"),
        (
            "p.txt",
            b"a cat\n\n" + b"\xea\xf0\xf3\xe3 \xed\xe0 \xf4\xee\xed\xe5 " * 3,
            r"p\.txt, line 3: the byte 0xea, which",
        ),
        ("p.txt", b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR", r"p\.txt, line .+is this a text file"),
        ("p.png", b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR", r"p\.png: unknown format"),
        ("p.txt", b"a" * 17_000_000, r"p\.txt, line 1: longer than"),
        ("p.jsonl", b'{"prompt": "a"}\n{"prompt": \n', r"p\.jsonl, line 2: not JSON"),
        ("p.jsonl", b"[" * 200_000, r"p\.jsonl, line 1: not JSON"),
        ("p.jsonl", b'"a cat"\n', r"p\.jsonl, line 1: not a JSON object"),
        (
            "p.jsonl",
            b'{"prompt": "a"}\n{"promt": "b"}\n',
            r"p\.jsonl, line 2: none of prompt, .+ among promt",
        ),
        ("p.jsonl", b'{"prompt": ["a"]}\n', r"p\.jsonl, line 1: prompt is \['a'\], not text"),
        ("p.jsonl", b'{"prompt": "a \\u0000"}\n', r"p\.jsonl, line 1: a NUL character"),
        ("p.jsonl", b'{"prompt": "a \\ud83d"}\n', r"p\.jsonl, line 1: half of a surrogate pair, U\+D83D"),
        ("p.csv", b"tag,title\nx,a cat\n", r"p\.csv, line 2: none of prompt, caption, text, prompts among tag, title"),
        ("p.csv", b"prompt,n\na cat, a dog,1\n", r"p\.csv, line 2: 3 cells, but the header in line 1 has 2"),
        ("p.csv", b'prompt\na cat\n"a dog\n', r"p\.csv, line 3: not CSV"),
        ("p.csv", b"prompt\na cat\na \x81\n", r"p\.csv, line 3: the byte 0x81"),
        ("p.parquet", b"", "cannot be read: .+; if the file is corrupt, download"),
        ("p.parquet", b"PAR1 and then nothing", "cannot be read: .+; if the file is corrupt, download"),
        ("p.json", b'[["a cat"]]', r"p\.json, line 1: not a JSON object"),
    ],
)
def test_invalid_file_error_names_line(tmp_path: Path, name: str, content: bytes, words: str):
    with pytest.raises(DataError, match=words):
        load_prompts(write(tmp_path / name, content))


def test_missing_parquet_prompt_column_lists_columns(tmp_path: Path):
    parquet.write_table(pa.table({"title": ["a"]}), tmp_path / "p.parquet")
    with pytest.raises(DataError, match="row 1: none of prompt, caption, text, prompts among title"):
        load_prompts(tmp_path / "p.parquet")


def test_parquet_dates_and_decimals_round_trip_as_strings(tmp_path: Path):
    moment = datetime.datetime(2024, 1, 31, 12, 30, tzinfo=datetime.UTC)
    columns = {
        "prompt": ["a cat"],
        "day": [moment.date()],
        "at": pa.array([moment], pa.timestamp("us", "UTC")),
        "exact": pa.array([moment], pa.timestamp("ns")),
        "clock": [moment.time()],
        "long": [datetime.timedelta(hours=1)],
        "price": [Decimal("3.50")],
        "nested": [[{"day": moment.date(), "n": 1.5}]],
        "map": pa.array([[("a", 1)]], pa.map_(pa.string(), pa.int64())),
        "kind": pa.array(["x"]).dictionary_encode(),
        "bytes": pa.array([b"x"]).dictionary_encode(),
        "view": pa.array([b"x"], pa.binary_view()),
        "none": [None],
    }
    parquet.write_table(pa.table(columns), tmp_path / "p.parquet")
    (prompt,) = load_prompts(tmp_path / "p.parquet")
    assert prompt.metadata == {
        "day": "2024-01-31",
        "at": "2024-01-31 12:30:00+00:00",
        "exact": "2024-01-31 12:30:00",
        "clock": "12:30:00",
        "long": "1:00:00",
        "price": "3.50",
        "nested": [{"day": "2024-01-31", "n": 1.5}],
        "map": [["a", 1]],
        "kind": "x",
        "none": None,
    }
    store = SampleStore(tmp_path / "run")
    store.write_samples(1, 0, [Sample(id="a", prompt=prompt, seed=0, text="x", completion=None)])
    assert store.read_samples(1)[0].prompt == prompt


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (r'{"prompt": "a", "tag": "\ud83d"}', r"p\.jsonl, line 1: tag: half of a surrogate pair, U\+D83D"),
        (r'{"prompt": "a", "tag": [{"x": "\udc00"}]}', r"p\.jsonl, line 1: tag: half of a surrogate pair"),
        (r'{"prompt": "a", "\ud83d": 1}', r"p\.jsonl, line 1: half of a surrogate pair"),
        (r'{"prompt": "a", "tag": {"\ud83d": 1}}', r"p\.jsonl, line 1: tag: half of a surrogate pair"),
        (
            '{"prompt": "a", "tag": ' + "[" * 200 + "]" * 200 + "}",
            r"p\.jsonl, line 1: tag: lists and objects are nested more than 100 levels",
        ),
        ('{"prompt": "a", "tag": %s}' % ("9" * 5000), r"p\.jsonl, line 1: not JSON \(Exceeds the limit"),
        ('{"%s": 1}' % ("x" * 100_000), r"p\.jsonl, line 1: none of prompt, caption, text, prompts among xxx"),
        (f'{{"prompt": {[1] * 100_000}}}', r"p\.jsonl, line 1: prompt is \[1, 1, 1, 1, 1, 1, \.\.\.\]"),
    ],
    ids=["text", "nested", "name", "nested name", "deep", "digits", "long name", "long value"],
)
def test_unserializable_metadata_is_rejected(tmp_path: Path, line: str, words: str):
    with pytest.raises(DataError, match=words) as exc_info:
        load_prompts(write(tmp_path / "p.jsonl", line))
    assert "\n" not in str(exc_info.value) and len(str(exc_info.value)) < 700


@pytest.mark.parametrize(
    "column",
    [
        pa.array([2**62], pa.timestamp("ms")),  # OverflowError or ValueError of datetime
        pa.array([2**30], pa.date32()),
        pa.array([2**62], pa.duration("s")),
    ],
    ids=["timestamp", "date", "duration"],
)
def test_unrepresentable_parquet_values_are_rejected(tmp_path: Path, column: pa.Array):
    parquet.write_table(pa.table({"prompt": ["a cat"], "when": column}), tmp_path / "p.parquet")
    with pytest.raises(
        DataError, match=r"p\.parquet: cannot be read: .+; if the file is corrupt, download"
    ) as exc_info:
        load_prompts(tmp_path / "p.parquet")
    assert "\n" not in str(exc_info.value)


def test_invalid_utf8_in_parquet_is_rejected(tmp_path: Path):
    broken = pa.Array.from_buffers(pa.string(), 1, pa.array([b"a \xff"]).buffers())
    parquet.write_table(pa.table({"prompt": broken}), tmp_path / "p.parquet")
    with pytest.raises(DataError, match="cannot be read: .+; if the file is corrupt, download"):
        load_prompts(tmp_path / "p.parquet")


def test_corrupt_parquet_is_read_or_rejected(tmp_path: Path):
    rng = random.Random(0)
    table = pa.table({"prompt": [f"prompt {i}" for i in range(50)], "tag": [{"n": i, "x": ["a"]} for i in range(50)]})
    parquet.write_table(table, tmp_path / "whole.parquet")
    whole = (tmp_path / "whole.parquet").read_bytes()
    for _ in range(200):
        corrupted = bytearray(whole)
        for _ in range(rng.randint(1, 4)):
            corrupted[rng.randrange(len(corrupted))] = rng.randrange(256)
        try:
            load_prompts(write(tmp_path / "p.parquet", bytes(corrupted)))
        except DataError as exc_info:
            assert "\n" not in str(exc_info)


def test_overlong_or_forbidden_path_is_rejected(tmp_path: Path):
    with pytest.raises(DataError, match=r"aaa\.\.\.: cannot be read: File name too long; a single prompt"):
        load_prompts("a" * 5000)
    with pytest.raises(DataError, match="there is no such file"):
        load_prompts(str(tmp_path / "a\0b"))


def test_missing_file_suggests_nearest_name(tmp_path: Path):
    write(tmp_path / "animals.txt", "a cat")
    with pytest.raises(DataError, match=r"animal\.txt: there is no such file or folder; did you mean .*animals\.txt\?"):
        load_prompts(tmp_path / "animal.txt")
    with pytest.raises(DataError, match=r"animals\.txt: there is no such file or folder; give a folder"):
        load_prompts(str(tmp_path / "nowhere" / "animals.txt"))
    with pytest.raises(DataError, match="contains no prompts or examples"):
        load_prompts(tmp_path)


@pytest.mark.slow
def test_long_file_is_streamed(tmp_path: Path):
    path = tmp_path / "long.txt"
    with path.open("wb") as file:
        file.writelines(b"a photograph of object number %d, at dusk, in the rain\n" % i for i in range(200_000))
        file.write(b"\0\n")
    assert len(load_prompts(path, limit=1000)) == 1000  # the bad line is never reached
    with pytest.raises(DataError, match=r"long\.txt, line 200001: a NUL"):
        load_prompts(path)


def test_limit_counts_distinct_prompts(tmp_path: Path):
    path = write(tmp_path / "p.txt", "a\na\nb\nc\n")
    assert load_prompt_texts(path, limit=2) == ["a", "b"]
    assert load_prompt_texts(path, limit=9) == ["a", "b", "c"]
    with pytest.raises(ConfigError, match="limit of prompts is 0"):
        load_prompts(path, limit=0)


def test_published_prompt_files_load_whole(published_data: Path):
    animals = load_prompts(published_data / "prompts" / "simple_animals.txt")
    assert len(animals) == 45 and animals[0].text == "cat"
    geneval = load_prompts(published_data / "prompts" / "geneval_test.jsonl")
    assert len(geneval) == 553  # GenEval's own count: the file's 2,212 lines say each four times
    assert geneval[0].text == "a photo of two wine glasses"
    assert geneval[0].metadata["tag"] == "counting"
    assert geneval[0].metadata["include"] == [{"class": "wine glass", "count": 2}]


@pytest.mark.parametrize("kind", ["single", "count", "relation", "all"])
def test_generated_captions_are_distinct_and_deterministic(kind: str):
    prompts = load_prompts(f"shapes:{kind}/100/1")
    captions = [parse_caption(prompt.text) for prompt in prompts]
    assert len(set(captions)) == 100
    assert [prompt.metadata["kind"] for prompt in prompts] == [caption.kind for caption in captions]
    assert {caption.kind for caption in captions} == ({"single", "count", "relation"} if kind == "all" else {kind})
    assert prompts == load_prompts(f"shapes:{kind}/100/1") != load_prompts(f"shapes:{kind}/100/2")
    assert prompts[:10] == load_prompts(f"shapes:{kind}/10/1")


def test_generated_captions_support_every_count():
    assert len(load_prompt_texts("shapes:count/288")) == 288
    open_ = load_prompt_texts("shapes:open/144")
    assert len(set(open_)) == 144 and "a red circle on a cyan background" in open_ and "a red circle" in open_
    bare = load_prompt_texts("shapes:bare")
    assert len(set(bare)) == 24 and set(bare) == set(load_prompt_texts("shapes:bare/24/5"))
    assert {"a red circle", "an orange cross"} <= set(bare) and all(len(text.split()) == 3 for text in bare)
    assert len(load_prompt_texts("shapes:single")) == 64


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("shapes:singel", "unknown kind 'singel'; did you mean 'single'"),
        ("shapes:bare/25", "there are 1 to 24 prompts of the kind bare, not 25"),
        ("shapes:count/289", "1 to 288"),
        ("shapes:single/0", "not 0"),
        ("shapes:single/-1", "whole numbers"),
        ("shapes:single/8/1/2", "whole numbers"),
        ("shapes:single/", "whole numbers"),
    ],
)
def test_invalid_caption_request_is_rejected(source: str, words: str):
    with pytest.raises(ConfigError, match=words):
        load_prompts(source)


def make_numbered_prompts(count: int) -> list[Prompt]:
    return [Prompt(text=str(i)) for i in range(count)]


@pytest.mark.parametrize(("count", "per_round"), [(12, 4), (10, 4), (10, 7), (10, 9), (7, 1), (45, 32)])
def test_rounds_exhaust_prompts_before_repeating(count: int, per_round: int):
    prompts = make_numbered_prompts(count)
    rounds = [choose_round_prompts(prompts, round=r, per_round=per_round, seed=3) for r in range(40)]
    assert all(len({prompt.id for prompt in chosen}) == per_round for chosen in rounds)
    walk = [prompt.text for chosen in rounds for prompt in chosen]
    for start in range(0, len(walk), count):
        epoch = walk[start : start + count]
        assert len(set(epoch)) == len(epoch)


def test_round_prompts_depend_only_on_round_and_seed():
    prompts = make_numbered_prompts(10)
    late = choose_round_prompts(prompts, round=11, per_round=4, seed=3)
    for r in range(11):
        choose_round_prompts(prompts, round=r, per_round=4, seed=3)
    assert choose_round_prompts(prompts, round=11, per_round=4, seed=3) == late
    assert choose_round_prompts(prompts, round=11, per_round=4, seed=4) != late
    epochs = [choose_round_prompts(make_numbered_prompts(12), round=r, per_round=11, seed=0) for r in (0, 12)]
    assert epochs[0] != epochs[1]


def test_tied_prompt_skips_three_turns():
    prompts = make_numbered_prompts(5)
    [tied] = choose_round_prompts(prompts, round=0, per_round=1, seed=3)
    rounds = iter_round_prompts(prompts, per_round=1, seed=3, tied_ids=[[tied.id]])
    walk = [prompt for [prompt] in islice(rounds, 5 + 3 * 4 + 5)]
    assert walk[0] == tied
    assert tied not in walk[1:-5]
    assert walk[-5:].count(tied) == 1


@pytest.mark.parametrize("num_tied", [5, 9, 10])
def test_rounds_are_full_however_many_prompts_tie(num_tied: int):
    prompts = make_numbered_prompts(10)
    tied_ids = [[prompt.id for prompt in prompts[:num_tied]]] * 20
    for chosen in islice(iter_round_prompts(prompts, per_round=7, seed=3, tied_ids=tied_ids), 20):
        assert len({prompt.id for prompt in chosen}) == len(chosen) == 7


def test_round_of_all_prompts_keeps_their_order():
    prompts = make_numbered_prompts(5)
    for per_round in (None, 5, 6):
        assert choose_round_prompts(prompts, round=2, per_round=per_round, seed=1) == prompts


def test_sample_seeds_never_change_between_versions():
    assert derive_sample_seed(0, 0, "92d5b0dc8f6a", 0) == 1931343363114623722


def test_sample_seeds_are_distinct_63_bit_numbers():
    ids = [Prompt(text=str(i)).id for i in range(20)]
    seeds = {derive_sample_seed(s, r, p, k) for s in range(3) for r in range(11) for p in ids for k in range(11)}
    assert len(seeds) == 3 * 11 * 20 * 11
    assert all(0 <= seed < 2**63 for seed in seeds)
    assert max(seeds) > 2**62 and np.int64(max(seeds)) == max(seeds)


@pytest.mark.parametrize(
    ("texts", "verbatim"),
    [(["2+2", "2*2", "2-2"], True), (["3", "3!"], True), (["a sign with C++", "a sign with C#"], False)],
)
def test_prompts_differing_in_symbols_are_not_duplicates(texts, verbatim):
    assert [prompt.text for prompt in load_prompts(texts, verbatim=verbatim, require_variety=True)] == texts
    with pytest.raises(DataError, match="all 2 prompts are alike"):
        load_prompts([texts[0]] * 2, verbatim=verbatim, require_variety=True)
