"""CPU-seconds of each command, of its Python call and of the app's actions, on the toy model (not on Windows).

    OMP_NUM_THREADS=1 .venv/bin/python -m benchmarks.commands --only report "preference weights" "app actions"

A command runs in a new process, so its time includes the imports. The Python call runs in this process, after them.
The large input has ten times the prompts, samples, labels and images of the small one. Every measurement gets its own
copy of a finished run, which is trained once and kept in `--output`. A server is timed until it listens.
On the small input, `preference weights` does its work and then fails, because no weight differs significantly from 0.
"""

from __future__ import annotations

import os
import shlex
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, chdir, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from urllib.parse import urlencode

import httpx2
import yaml
from PIL import Image

import raftdiff

from .common import TOY_CLIP, parse_args, print_table

NUM_PROMPTS = {"small": 8, "large": 80}
RUN = "runs/toy"
PRINCIPLES = ["shapes/aesthetic", "shapes/overall"]
APP_ACTIONS = "app actions"
APP_MIXES = "app mixes"
MIX_SIZES = (2, 6)  # LoRAs


class Case(NamedTuple):
    """A command line, and the Python call that does the same, if there is one."""

    command: str
    call: Callable[[], object] | None = None


def load_config(name: str, **changes: object) -> raftdiff.RunConfig:
    return raftdiff.load_config("run.yaml").model_copy(update={"name": name, **changes})


def train(name: str, *, rounds: int = 1, resume: bool = False) -> None:
    raftdiff.run_rounds(raftdiff.build(load_config(name, rounds=rounds)), resume=resume)


def compare() -> None:
    raftdiff.compare_methods(raftdiff.CompareConfig(**yaml.safe_load(Path("compare.yaml").read_text())))


CASES = {
    "list": Case("list"),
    "cache": Case("cache"),
    "doctor": Case("doctor"),
    "show-config": Case("show-config run.yaml", partial(load_config, "new")),
    "data": Case("data images --size 32"),
    "report": Case(f"report {RUN}", partial(raftdiff.rewrite_report, RUN)),
    "export strength": Case(f"export {RUN} --strength 0.5", partial(raftdiff.export_lora, RUN, strength=0.5)),
    "export kohya": Case(f"export {RUN} --format kohya", partial(raftdiff.export_lora, RUN, format="kohya")),
    "export merged": Case(f"export {RUN} --merged", partial(raftdiff.export_merged, RUN)),
    "feedback": Case(
        f"feedback {RUN} --judge oracle --name new --principles {' '.join(PRINCIPLES)}",
        partial(raftdiff.label_run, RUN, "oracle", PRINCIPLES, name="new"),
    ),
    "preference train": Case(f"preference train {RUN}", partial(raftdiff.train_preference_models, RUN)),
    "preference weights": Case(f"preference weights {RUN}", partial(raftdiff.fit_principle_weights, RUN)),
    "score": Case("score images --reward clip --option clip.model=shapes"),
    "sample": Case(f"sample --lora {RUN} --prompts prompts.txt --seeds 1 --output new"),
    "evaluate": Case(f"evaluate {RUN} --seeds 2", partial(raftdiff.evaluate_lora, RUN, seeds_per_prompt=2)),
    "plan": Case("plan run.yaml", lambda: raftdiff.plan_run(load_config("new"))),
    "train": Case("train run.yaml --name new", partial(train, "new")),
    "resume": Case(f"resume {RUN} --rounds 2", partial(train, "toy", rounds=2, resume=True)),
    "compare": Case("compare compare.yaml", compare),
    "demo": Case("demo"),
    "serve-reward": Case("serve-reward clip --option clip.model=shapes --port {port}"),
    "app": Case("app --port {port}"),
}
for size in MIX_SIZES:
    runs, strengths = [RUN] * size, [0.5] * size
    CASES[f"evaluate {size}"] = Case(f"evaluate {' '.join(runs)}", partial(raftdiff.evaluate_lora, runs))
    CASES[f"export {size}"] = Case(
        f"export {' '.join(runs)} --strength {' '.join(map(str, strengths))}",
        partial(raftdiff.export_lora, runs, strength=strengths),
    )


def prepare(folder: Path, num_prompts: int) -> None:
    """Write the inputs of all commands to a folder, unless it has them."""
    if (folder / "images" / "metadata.csv").exists():  # it is written last
        return
    shutil.rmtree(folder, ignore_errors=True)
    (folder / "images").mkdir(parents=True)
    settings = {
        "rounds": 1,
        "model": {"path": "shapes"},
        "rewards": [TOY_CLIP],
        "prompts": {"source": f"shapes:all/{num_prompts}/1", "per_round": None},
        "sampling": {"samples_per_prompt": 4, "batch_size": 32, "num_inference_steps": 4, "guidance_scale": 1.0},
        "evaluation": {
            "prompts": f"shapes:all/{num_prompts // 2}/2",
            "num_interim_prompts": None,
            "seeds_per_prompt": 1,
            "max_final_seeds": 0,
            "other_prompts": [],
        },
    }
    comparison = {"budget": None, "seeds": [0], "base": settings, "methods": {"raft": {}, "dpo": {"algorithm": "dpo"}}}
    with chdir(folder):
        Path("run.yaml").write_text(yaml.safe_dump(settings))
        Path("compare.yaml").write_text(yaml.safe_dump(comparison))
        train("toy")
        raftdiff.label_run(RUN, "oracle", PRINCIPLES, pairs_per_prompt=6)
        raftdiff.train_preference_models(RUN, held_out=0.5)
        samples = raftdiff.SampleStore(Path(RUN)).read_samples(1)
        Path("prompts.txt").write_text("\n".join(dict.fromkeys(sample.prompt.text for sample in samples)))
        rows = ["file_name,text"]
        for index, sample in enumerate(samples):
            assert sample.image is not None
            Image.fromarray(sample.image.permute(1, 2, 0).numpy()).save(f"images/{index}.png")
            rows.append(f'{index}.png,"{sample.prompt.text}"')
        Path("images/metadata.csv").write_text("\n".join(rows))


@contextmanager
def work_in_copy(folder: Path) -> Iterator[None]:
    with TemporaryDirectory() as parent, chdir(shutil.copytree(folder, Path(parent, "copy"))):
        yield


def time_command(command: str) -> str:
    """Run a command, or a server until it listens. The time includes that of the processes which it starts."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    arguments = [sys.executable, "-m", "raftdiff", *shlex.split(command.format(port=port))]
    process = subprocess.Popen(arguments, stdout=subprocess.DEVNULL)
    has_listened = False
    while "{port}" in command and not has_listened:
        time.sleep(0.2)
        if os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            break
        with socket.socket() as client:
            has_listened = client.connect_ex(("127.0.0.1", port)) == 0
    if has_listened:
        process.terminate()
    _, process.returncode, usage = os.wait4(process.pid, 0)
    return f"{usage.ru_utime + usage.ru_stime:.1f}{'' if has_listened or not process.returncode else ' (failed)'}"


def time_call(call: Callable[[], object]) -> str:
    start = time.process_time()
    try:
        call()
    except raftdiff.RaftdiffError as error:
        print(error, file=sys.stderr)
        return f"{time.process_time() - start:.2f} (failed)"
    return f"{time.process_time() - start:.2f}"


def time_app_actions(num_prompts: int) -> dict[str, str]:
    """Time the app and its client together, in this process. Each vote is on a new pair."""
    from gradio_client import Client

    from raftdiff.app.runs import RunIndex
    from raftdiff.app.server import start
    from raftdiff.app.state import AppConfig
    from raftdiff.app.tabs.lora import render_details

    def show_run() -> None:
        run = RunIndex(Path("runs")).open("toy")
        render_details(run, run.result, is_training=False)

    with ExitStack() as stack:
        _, url = start(AppConfig(), stack, log=lambda line: None)
        client = Client(url, verbose=False, analytics_enabled=False)
        stack.callback(client.close)
        tokens = []

        def get(path: str) -> None:
            httpx2.get(url + path, timeout=None, trust_env=False).raise_for_status()

        def fetch_pairs() -> None:
            for _ in range(num_prompts // 8):
                tokens.append(client.predict(api_name="/pair")["token"])

        prompts = Path("prompts.txt").read_text().splitlines()[: num_prompts // 8]
        settings = {"prompts": prompts, "loras": ["toy"], "steps": 4}
        actions: dict[str, Callable[[], Any]] = {
            "open the page": partial(get, ""),
            "list the models": partial(client.predict, api_name="/models"),
            "show a run": show_run,
            "compare": partial(client.predict, settings, api_name="/compare"),
            "get pairs": fetch_pairs,
            "vote": lambda: [client.predict(token, "left", api_name="/vote") for token in tokens],
            "leaderboard": partial(client.predict, api_name="/leaderboard"),
            "download the LoRA": partial(get, "runs/download?run=toy"),
            "download the report": partial(get, "runs/download?run=toy&report=true"),
        }
        return {f"app: {name}": time_call(action) for name, action in actions.items()}


def time_app_mixes(num_prompts: int) -> dict[str, str]:
    """Time a comparison of several LoRAs with their mix, and its download."""
    from gradio_client import Client

    from raftdiff.app.server import start
    from raftdiff.app.state import AppConfig

    names = [f"toy-{number}" for number in range(max(MIX_SIZES))]
    for name in names:
        shutil.copytree(RUN, f"runs/{name}")
    prompts = Path("prompts.txt").read_text().splitlines()[: num_prompts // 8]
    times = {}
    with ExitStack() as stack:
        _, url = start(AppConfig(), stack, log=lambda line: None)
        client = Client(url, verbose=False, analytics_enabled=False)
        stack.callback(client.close)
        client.predict(api_name="/models")  # loads the model

        def download(query: str) -> None:
            response = httpx2.get(f"{url}mixes/download", params={"record": query}, timeout=None, trust_env=False)
            response.raise_for_status()

        for size in MIX_SIZES:
            settings = {"prompts": prompts, "mix": dict.fromkeys(names[:size], 0.5), "steps": 4}
            query = urlencode({"prompt": "a", "mix": [f"0.5:{name}" for name in names[:size]]}, doseq=True)
            times[f"app: mix {size}"] = time_call(partial(client.predict, settings, api_name="/compare"))
            times[f"app: download mix {size}"] = time_call(partial(download, query))
    return times


def main() -> None:
    app_timers = {APP_ACTIONS: time_app_actions, APP_MIXES: time_app_mixes}
    args = parse_args(__doc__, only=[*CASES, *app_timers], sizes=list(NUM_PROMPTS), ways=["command", "call"])
    if unknown := set(args.only) - {*CASES, *app_timers}:
        raise SystemExit(f"--only: unknown {sorted(unknown)}; see --help")
    cells: dict[str, dict[str, str]] = {}
    for size in args.sizes:
        folder = Path(args.output, "commands", size).resolve()
        prepare(folder, NUM_PROMPTS[size])
        for name in args.only:
            if name in app_timers:
                with work_in_copy(folder):
                    for action, seconds in app_timers[name](NUM_PROMPTS[size]).items():
                        cells.setdefault(action, {})[f"call, {size}"] = seconds
                continue
            command, call = CASES[name]
            row = cells.setdefault(name, {})
            if "command" in args.ways:
                with work_in_copy(folder):
                    row[f"command, {size}"] = time_command(command)
            if "call" in args.ways and call:
                with work_in_copy(folder):
                    row[f"call, {size}"] = time_call(call)
            print(name, row, file=sys.stderr)
    columns = [f"{way}, {size}" for way in ("command", "call") for size in args.sizes]
    rows = [[name, *(row.get(column, "") for column in columns)] for name, row in cells.items()]
    print_table("CPU-seconds", ["", *columns], rows)


if __name__ == "__main__":
    main()
