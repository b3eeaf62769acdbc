"""Check raftdiff on this GPU in at most 20 minutes, and write gpu-check.json, which you can attach to an issue.

    make gpu-check
    make gpu-check EXPERIMENT=1                  # instead, the experiment with real weights
    python -m benchmarks.gpu_check --tiny        # the same code on tiny models, also without a GPU

The tests that need a GPU run first. Then the toy models learn in the GPU's data type, after the measurements of the
trial step. Last, each large model samples and trains, with random weights and a LoRA. The file puts the measured time
and memory beside the simulated memory and the estimates of `raftdiff plan`. The tests and each model have their own
process and time limit, and the file is rewritten after each, so a crash loses no earlier result.

The experiment downloads the models of the preset sd15-aesthetic. It trains at three step sizes and with random
selection, in about an hour of an RTX 4090, and writes gpu-experiment.zip. The same command resumes it.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from importlib.metadata import version
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, TypeVar

import psutil
import torch

import raftdiff
from raftdiff.assembly.build import build_policy
from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.devices import get_default_device
from raftdiff.config.schema import ModelConfig
from raftdiff.core.errors import truncate
from raftdiff.planning.estimate import estimate_resources
from raftdiff.planning.gpus import detect_local_gpu
from raftdiff.planning.host import HostCosts
from raftdiff.runtime.devices.memory import list_modules
from raftdiff.runtime.devices.precision import DTYPES, resolve_dtype
from raftdiff.runtime.processes.programs import configure_logging, run_program

from . import throughput, throughput_text
from .architectures import PATHS
from .common import HelpFormatter, console, print_table
from .gpu_learning import configure_experiment, run_experiment, train_short_case
from .measure import HAS_GPU, clock, measure_matmul_rate
from .recipe import TOY_MODELS
from .throughput import count_flops, measure_peak_memory

Item = TypeVar("Item")

ROOT = Path(__file__).resolve().parents[1]
TESTS = ROOT / "tests"
SIMULATED_PEAKS = ROOT / "docs" / "results" / "gpu-check-simulated.json"  # written by simulate_gpu_check.py
EXPERIMENT_ARCHIVE = Path("gpu-experiment.zip")
TESTS_S = 180
MODEL_S = 135
CASE_S = 150
TINY_CASE_S = 900  # a simulated GPU on a busy machine is slow
LIBRARIES = ("torch", "diffusers", "transformers", "peft", "accelerate")
IS_SIMULATED = HAS_GPU and "SIMULATED_GPU_COUNT" in os.environ
DTYPE = resolve_dtype("auto", "cuda" if HAS_GPU else "cpu")

# Small batches and gradient checkpointing, so that all but Flux fit a GPU with 16 GB.
MODEL_SETTINGS = ModelConfig(gradient_checkpointing=True)
ONE_IMAGE = throughput.Workload(side=1024, prompts=1, candidates=1, steps=4, training_rows=1, dtype=DTYPE)
WORKLOADS = {
    "sd15": replace(ONE_IMAGE, side=512, candidates=4, training_rows=4),
    "sdxl": ONE_IMAGE,
    "sd35-medium": ONE_IMAGE,
    "flux-dev": ONE_IMAGE,
}
TEXT_WORKLOAD = throughput_text.LLAMA_8B
MODELS = [*WORKLOADS, "llama8b"]
TINY = throughput.Workload(side=16, prompts=2, candidates=2, steps=2, training_rows=2, dtype=DTYPE)
TINY_FAMILIES = {"sd15": "sd-eps", "sdxl": "sdxl", "sd35-medium": "sd3", "flux-dev": "flux"}
TINY_SHAPE = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
TINY_TEXT = throughput_text.Workload(
    shape=TINY_SHAPE | {"vocab_size": 1536}, rows=4, prompt=8, written=4, training_rows=2
)


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """The figures of one sampling call or one training step, by their origin. Those that do not exist are left out."""

    model: str
    stage: str
    batch_size: int
    measured: dict[str, float]
    """`seconds` and the allocator's `peak_gb`, the same for plain code, and the `utilization` of the matmul rate."""
    simulated: dict[str, float]
    """`peak_gb` on the simulated GPU."""
    computed: dict[str, float]
    """`seconds` and `peak_gb` by the formulas of `raftdiff plan`."""


def main() -> None:
    configure_logging()
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=HelpFormatter)
    parser.add_argument("--models", nargs="*", choices=MODELS, default=MODELS, help="the models to measure")
    parser.add_argument(
        "--cases", nargs="*", choices=TOY_MODELS, default=list(TOY_MODELS), help="the toy models to train"
    )
    parser.add_argument("--json", type=Path, default=Path("gpu-check.json"), help="the file to write")
    parser.add_argument("--tiny", action="store_true", help="use tiny models, and skip the tests")
    parser.add_argument("--experiment", action="store_true", help="run only the experiment with real weights")
    parser.add_argument("--output", type=Path, default=Path("runs"), help="where the runs of the experiment are kept")
    args = parser.parse_args()
    if not args.tiny and (IS_SIMULATED or not HAS_GPU):
        raise SystemExit("torch sees no real GPU here; `raftdiff doctor` may say why, and --tiny runs without one")
    if args.experiment:
        config = configure_experiment(args.output, tiny=args.tiny)
        raise SystemExit(run_program(partial(run_experiment, config, describe_machine(), EXPERIMENT_ARCHIVE)))

    report: dict[str, Any] = {
        "finished": False,
        "tiny_models": args.tiny,
        "machine": describe_machine(),
        "tests": None,
        "learns": None,
        "learning": {},
        "results": [],
        "failures": {},
    }

    def save_report() -> None:
        args.json.write_text(json.dumps(report, indent=1) + "\n", encoding="utf-8")

    def add_failure(name: str, reason: str) -> None:
        console.print(f"{name} failed: {reason}")
        # Only the type of an exception is saved. Its message may contain paths and user names.
        report["failures"][name] = reason.partition(":")[0]

    save_report()
    if not args.tiny:
        console.print(f"running tests for up to {TESTS_S} s")
        report["tests"] = check_correctness()
        save_report()
    case_s = TINY_CASE_S if args.tiny else CASE_S
    for case in args.cases:
        console.print(f"training the toy {case} in {DTYPE}")
        for summary in iterate_in_subprocess(partial(train_short_case, case, DTYPE, args.tiny), case_s):
            if isinstance(summary, str):
                add_failure(case, summary)
            else:
                report["learning"][case] = summary
            save_report()
    if not args.tiny:
        report["learns"] = judge_learning(args.cases, report["learning"])
    comparisons = []
    for model in args.models:
        console.print(f"running {model}")
        for result in measure_in_subprocess(model, args.tiny, MODEL_S):
            if isinstance(result, Comparison):
                comparisons.append(result)
                report["results"].append(asdict(result))
            else:
                add_failure(model, result)
            save_report()
    report["finished"] = True
    save_report()

    print_comparisons(comparisons, title=f"\n{report['machine']['gpu'] or 'CPU'}, {DTYPE}")
    print_learning(report["learning"], report["learns"])
    console.print(f"\nwrote {args.json}")
    if not args.tiny:
        console.print("Please attach it to an issue. It contains no paths, user names or host names.")


def describe_machine() -> dict[str, Any]:
    """Describe the hardware and the versions, without anything that identifies the user."""
    machine: dict[str, Any] = {"gpu": None, "gpu_is_simulated": IS_SIMULATED}
    if HAS_GPU:
        properties = torch.cuda.get_device_properties()
        machine["gpu"] = properties.name
        machine["gpu_memory_gb"] = round(properties.total_memory / 1e9, 1)
        machine["compute_capability"] = f"{properties.major}.{properties.minor}"
    versions = {"raftdiff": raftdiff.__version__, "python": platform.python_version(), "cuda": torch.version.cuda}
    return machine | {
        "dtype": DTYPE,
        "system": "WSL" if "microsoft" in platform.release().lower() else platform.system(),
        "cpu_cores": os.cpu_count(),
        "host_memory_gb": round(psutil.virtual_memory().total / 1e9, 1),
        "versions": versions | {name: version(name) for name in LIBRARIES},
    }


def print_comparisons(comparisons: list[Comparison], title: str) -> None:
    """Print the time and the memory of each comparison as a table."""
    columns = ["measured s", "computed s", "plain code s", "measured GB", "simulated GB", "computed GB"]
    rows = []
    for comparison in comparisons:
        values = [
            comparison.measured.get("seconds"),
            comparison.computed.get("seconds"),
            comparison.measured.get("plain_seconds"),
            comparison.measured.get("peak_gb"),
            comparison.simulated.get("peak_gb"),
            comparison.computed.get("peak_gb"),
        ]
        cells = [f"{value:.3g}" if value else "" for value in values]
        rows.append([comparison.model, comparison.stage, *cells])
    print_table(title, ["model", "stage", *columns], rows)


# -- correctness ------------------------------------------------------------------------------------------------------


def check_correctness() -> dict[str, Any]:
    """Run the tests marked `gpu` until the time limit, and print the outcome.

    They run in one process, because some measure and limit the GPU's memory, and each process takes over 1 GB of RAM.

    Returns:
        The number of tests that `passed`, the names of those that `failed`, and how pytest `ended`.
    """
    files = [path for path in sorted(TESTS.rglob("test_*.py")) if re.search(r"needs_gpu|NEEDS_GPU", path.read_text())]
    command = [sys.executable, "-m", "pytest", "-v", "-m", "gpu", "--tb=no", "--color=no", "-p", "no:cacheprovider"]
    with TemporaryFile("w+", errors="replace") as output:
        process = subprocess.Popen([*command, *files], stdout=output, stderr=output, start_new_session=True)
        try:
            ended = f"exit code {process.wait(TESTS_S)}"
        except subprocess.TimeoutExpired:
            ended = f"not finished after {TESTS_S} s"
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)  # tests start processes too
                process.wait()
        output.seek(0)
        # Parameters are left out of the names, because they may contain paths.
        outcomes = re.findall(r"::(\w+).* (PASSED|FAILED|ERROR) ", output.read())
    failed = [test for test, outcome in outcomes if outcome != "PASSED"]
    num_passed = len(outcomes) - len(failed)
    console.print(f"{num_passed} tests passed, {len(failed)} failed ({ended})", *failed, sep="\n  ")
    return {"passed": num_passed, "failed": failed, "ended": ended}


# -- learning ---------------------------------------------------------------------------------------------------------


def judge_learning(cases: Sequence[str], summaries: Mapping[str, Mapping[str, Any]]) -> bool | None:
    """Return whether all cases ended `healthy`. None if none did otherwise, but some have no result."""
    if any(summary["verdict"] != "healthy" for summary in summaries.values()):
        return False
    return True if cases and len(summaries) == len(cases) else None


def print_learning(summaries: Mapping[str, Mapping[str, Any]], learns: bool | None) -> None:
    """Print the verdict of each short case with the checks that it did not pass, and the conclusion."""
    rows = []
    for case, summary in summaries.items():
        gain = summary["gains"]["reward"]["mean"]
        unpassed = [
            f"{check['name']} ({check['outcome']})" for check in summary["checks"] if check["outcome"] != "passed"
        ]
        rows.append([case, summary["verdict"], "" if gain is None else f"{gain:+.2f}", ", ".join(unpassed) or "none"])
    print_table(f"\nLearning in {DTYPE}", ["toy model", "verdict", "gain", "checks not passed"], rows)
    answers = {True: "yes", False: "no", None: "not measured"}
    console.print(f"\nraftdiff learns on this GPU: {answers[learns]}")


# -- speed ------------------------------------------------------------------------------------------------------------


def measure_in_subprocess(model: str, tiny: bool, seconds: float) -> Iterator[Comparison | str]:
    """Measure a model in a subprocess. Yields comparisons, and reasons for those that are missing."""
    return iterate_in_subprocess(partial(compare, model, tiny), seconds)


def iterate_in_subprocess(generate: Callable[[], Iterator[Item]], seconds: float) -> Iterator[Item | str]:
    """Yield the items of a generator that runs in a subprocess, and the reason if it does not reach its end."""
    context = get_context("spawn" if HAS_GPU else "fork")  # a process that has used a GPU cannot fork
    reader, writer = context.Pipe(duplex=False)
    process = context.Process(target=_send_items, args=(writer, generate))
    process.start()
    writer.close()
    end = time.monotonic() + seconds
    try:
        while reader.poll(max(0.0, end - time.monotonic())):
            yield reader.recv()
        yield f"not finished after {seconds:.0f} s"
    except EOFError:
        process.join()
        if process.exitcode:
            yield f"its process ended with code {process.exitcode}"
    finally:
        process.kill()
        process.join()


def _send_items(writer: Connection, generate: Callable[[], Iterator[object]]) -> None:
    torch.backends.cudnn.benchmark = True  # as in a run
    try:
        for item in generate():
            writer.send(item)
    except Exception as error:  # any library may fail here
        writer.send(truncate(f"{type(error).__name__}: {error}", 200))


def compare(model: str, tiny: bool) -> Iterator[Comparison]:
    """Measure sampling, then training, and add the simulated and the computed figures."""
    matmul_rate = measure_matmul_rate(DTYPE, 256) if tiny else measure_matmul_rate(DTYPE)
    policy = make_policy(model, tiny)
    simulated = {}
    computed = {}
    if model in WORKLOADS and not tiny:
        simulated = json.loads(SIMULATED_PEAKS.read_text(encoding="utf-8"))[DTYPE].get(model, {})
        computed = compute_estimates(model, policy)
    for stage, batch_size, functions in prepare_stages(model, policy, tiny):
        measured = {}
        if IS_SIMULATED:  # its time is that of the CPU
            _, peak_gb = measure_call(functions["ours"])
            simulated[stage] = {"peak_gb": peak_gb}
        else:
            measured["seconds"], measured["peak_gb"] = measure_call(functions["ours"])
            measured["plain_seconds"], measured["plain_peak_gb"] = measure_call(functions["plain"])
            measured["utilization"] = count_flops(functions["ours"]) / measured["seconds"] / matmul_rate
        yield Comparison(
            model=model,
            stage=stage,
            batch_size=batch_size,
            measured=measured,
            simulated=simulated.get(stage, {}),
            computed=computed.get(stage, {}),
        )


def make_policy(model: str, tiny: bool) -> Any:
    """Build a model with random weights and a LoRA."""
    if model not in WORKLOADS:
        return throughput_text.make_policy(TINY_TEXT if tiny else TEXT_WORKLOAD, DTYPE)
    if tiny:
        return tiny_policy(model)
    return throughput.make_policy(model, MODEL_SETTINGS, WORKLOADS[model])


def prepare_stages(model: str, policy: Any, tiny: bool) -> Iterator[tuple[str, int, Mapping[str, Callable[[], Any]]]]:
    """Yield the name of each stage, its batch size, and the functions `ours` and `plain` that run it."""
    if model in WORKLOADS:
        workload = TINY if tiny else WORKLOADS[model]
        num_samples = workload.prompts * workload.candidates
        sampling = throughput.make_samplers(policy, workload)
        training = throughput.make_training_steps(policy, workload.training_rows)
    else:
        workload = TINY_TEXT if tiny else TEXT_WORKLOAD
        num_samples = workload.rows
        sampling = throughput_text.make_samplers(policy, workload)
        training = throughput_text.make_training_steps(policy, workload)
    # Plain code has the LoRA in the precision of the model too.
    with policy.adapter.cast_for_sampling(policy.denoiser.dtype):
        yield "sampling", num_samples, sampling
    yield "training", workload.training_rows, training


def measure_call(function: Callable[[], Any]) -> tuple[float, float]:
    """Return the seconds of a call and the allocator's peak in GB, which is 0 without a GPU."""
    function()  # in the first call, cuDNN tries algorithms with large workspaces
    start = clock()
    _, peak_bytes = measure_peak_memory(function)
    return clock() - start, peak_bytes / 1e9


def compute_estimates(model: str, policy: Any) -> dict[str, dict[str, float]]:
    """Compute `seconds` and `peak_gb` by stage as `raftdiff plan` does, for the weights that are on the GPU."""
    workload = WORKLOADS[model]
    config = throughput.make_config(model, MODEL_SETTINGS.model_copy(update={"path": PATHS[model]}), workload)
    algorithm = build_algorithm(config)
    estimate = estimate_resources(config, algorithm)
    gpu = detect_local_gpu("auto")
    assert estimate is not None
    assert gpu is not None
    estimate = replace(estimate, host=HostCosts(write=0, store=0))  # the workload stores no images
    seconds = estimate.seconds(gpu, {"sample": workload.steps, "train": algorithm.passes(1), "evaluate": 0})
    weights = sum(weight.nbytes for component in list_modules(policy.pipeline) for weight in component.parameters())
    num_samples = workload.prompts * workload.candidates
    sampling_bytes = weights + num_samples * max(estimate.activations["denoise"], estimate.activations["decode"])
    optimizer_bytes = 12 * estimate.parameters  # gradients and AdamW's moments in fp32
    training_bytes = weights + optimizer_bytes + workload.training_rows * estimate.activations["train"]
    return {
        "sampling": {"seconds": num_samples * seconds["sample"], "peak_gb": sampling_bytes / 1e9},
        "training": {"seconds": workload.training_rows * seconds["train"], "peak_gb": training_bytes / 1e9},
    }


def tiny_policy(model: str) -> Any:
    """A policy with a tiny model of the same family, which the tests have."""
    sys.path.append(str(TESTS))
    from support.tiny_models import FAMILIES

    pipeline = FAMILIES[TINY_FAMILIES[model]]().to(get_default_device(), DTYPES[DTYPE])
    return build_policy(throughput.make_config(model, MODEL_SETTINGS, TINY), pipeline)


if __name__ == "__main__":
    main()
