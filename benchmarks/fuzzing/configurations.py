"""Configurations of runs and comparisons, and weights for `rescore`: files, and options of the command line."""

from __future__ import annotations

import random
from pathlib import Path

import yaml

from raftdiff.config.loading import dump_config, list_presets, load_config, load_preset
from raftdiff.config.yaml_io import parse_yaml
from raftdiff.workflows.compare import load_compare_config
from raftdiff.workflows.rescore import read_weights

from .harness import HOSTILE_TEXTS, HOSTILE_VALUES, Attempt, WrongResultError, mutate_bytes, mutate_tree

COMPARISON = {
    "name": "both",
    "budget": 100,
    "seeds": [0, 1],
    "base": {"model": {"path": "shapes"}, "sampling": {"num_inference_steps": 2}},
    "methods": {"raft": {}, "dpo": {"algorithm": {"name": "dpo", "options": {"beta": 10}}}},
}
WEIGHTS = {"rewards": [{"name": "clip", "weight": 0.5}, {"name": "jpeg", "weight": -1.0, "label": "size"}]}
SNIPPETS = (
    *("a: &a [*a]\n", "<<: *x\n", "&x a: {<<: *x}\n", "rounds: 2024-99-99\n", "name: 2024-01-31\n", "seed: 0x\n"),
    *("? [a]\n: b\n", "!!binary aGk=\n", "name: !!python/name:os.system\n", "%YAML 3.0\n---\n", "---\na: 1\n---\n"),
    *(
        'name: "\\ud83d"\n',
        'name: "\\U00110000"\n',
        "seed: 1:1:1:1:1\n",
        "name: |\n  a\n b\n",
        "\t- a\n",
        "rounds: 1\n",
    ),
    *(
        "model: {call_kwargs: " + "[" * 99 + "]" * 99 + "}\n",
        "seed: " + "9" * 5000 + "\n",
        "{" * 3000,
        "- " * 3000 + "a\n",
    ),
    "".join(f"{new}: &{new} [{','.join([f'*{old}'] * 9)}]\n" for old, new in zip("abcdefgh", "bcdefghi", strict=True)),
)


def prepare(folder: Path) -> Attempt:
    """The presets that ship, a comparison, and a file of weights."""
    runs = [load_preset(name).model_dump(mode="json") for name in list_presets()]

    def attempt(rng: random.Random, work: Path) -> None:
        file = work / "file.yaml"
        kind = rng.choice(("run", "run", "run", "comparison", "weights", "value"))
        if kind == "value":
            parse_yaml(rng.choice(HOSTILE_TEXTS) + rng.choice(SNIPPETS), where="--option")
        elif kind == "comparison":
            _write(rng, file, COMPARISON)
            load_compare_config(file).runs()
        elif kind == "weights":
            _write(rng, file, WEIGHTS)
            read_weights([str(file)])
        else:
            _write(rng, file, rng.choice(runs))
            config = load_config(file)
            again = work / "again.yaml"
            again.write_text(dump_config(config), encoding="utf-8")
            if dump_config(load_config(again)) != dump_config(config):
                raise WrongResultError("the configuration that is written is another")

    return attempt


def _write(rng: random.Random, file: Path, tree: dict) -> None:
    for _ in range(rng.choice((1, 1, 3))):
        tree = mutate_tree(rng, tree) if tree else rng.choice(HOSTILE_VALUES)
        if not isinstance(tree, dict):
            break
    data = yaml.safe_dump(tree, sort_keys=False, allow_unicode=rng.random() < 0.5)
    content = data.encode("utf-8", "surrogatepass")
    how = rng.choice(("tree", "bytes", "snippet"))
    if how == "bytes":
        content = mutate_bytes(rng, content)
    elif how == "snippet":
        lines = content.split(b"\n")
        lines.insert(rng.randrange(len(lines)), rng.choice(SNIPPETS).encode())
        content = b"\n".join(lines)
    file.write_bytes(content)
