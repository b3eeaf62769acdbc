"""The commands that a new user pastes. `make docs-check` runs those of raftdiff itself."""

from __future__ import annotations

import ast
import re
import shlex
from pathlib import Path

from accelerate.commands.launch import launch_command_parser

from raftdiff.assembly.prompts import resolve_with_prompts
from raftdiff.assembly.resolve import resolve
from raftdiff.cli.main import parse_args
from raftdiff.config.loading import diff_configs, load_preset, parse_config

ROOT = Path(__file__).resolve().parents[2]


def read_commands(page: Path) -> list[str]:
    blocks = re.findall(r"^```bash\n(.*?)^```", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    return "".join(blocks).splitlines()


def test_accelerate_passes_options_of_readme_to_raftdiff():
    (command,) = [line for line in read_commands(ROOT / "README.md") if line.startswith("accelerate launch ")]
    launch = launch_command_parser().parse_args(shlex.split(command)[2:])
    assert launch.module
    assert launch.training_script == "raftdiff.train"
    config = parse_args(["train", *launch.training_script_args]).config
    assert config.name == "sdxl-launched"


def test_python_example_has_the_recipe_of_the_preset():
    (code,) = re.findall(r"```python\n([^`]*)```", (ROOT / "README.md").read_text(encoding="utf-8"))
    call = next(node for node in ast.walk(ast.parse(code)) if isinstance(node, ast.Call) and len(node.keywords) > 1)
    settings = {keyword.arg: ast.literal_eval(keyword.value) for keyword in call.keywords}
    assert settings.keys() == {"reward", "held_out"}
    prompts = ast.literal_eval(call.args[1])
    values = {"prompts": prompts, "rewards": settings["reward"], "evaluation": {"prompts": settings["held_out"]}}
    config, _, _ = resolve_with_prompts(parse_config(values, where="README"))
    differences = diff_configs(config, resolve(load_preset("sdxl-taste")))
    # The pipeline brings its own settings, and its default guidance scale is the preset's.
    others = {key for key in differences if not key.startswith("model.")}
    assert others == {"name", "sampling.guidance_scale", "evaluation.held_out_rewards"}
