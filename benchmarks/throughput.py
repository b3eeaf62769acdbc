"""How fast models are aligned, against the bare libraries on the same machine.

    python -m benchmarks.throughput            # on a CPU the toy model and SD 1.5 at 256 pixels, in fp32
    python -m benchmarks.throughput --models sd15 sdxl sd35-medium flux-dev --attention sdpa xformers --compile off on

The models but the toy one are full-size architectures with random weights (benchmarks/architectures.py); on a GPU
everything is in bf16 at 512 or 1024 pixels. What is compared is run in turn, several times, after a time that is not
measured; ratios are of medians. On a CPU seconds are those of computing, which other processes change less than those
of the clock: set OMP_NUM_THREADS=1.
"""

from __future__ import annotations

import itertools
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.flop_counter import FlopCounterMode

from raftdiff.assembly.build import build_policy
from raftdiff.assembly.devices import get_default_device
from raftdiff.config.loading import parse_config
from raftdiff.config.schema import Dtype, ModelConfig, RunConfig
from raftdiff.core.errors import RaftdiffError
from raftdiff.core.types import Prompt, Sample
from raftdiff.pipelines.diffusion.loading import load_pipeline
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.pipelines.diffusion.prompts.arguments import UnconditionalPrompt
from raftdiff.runtime.devices.precision import DTYPES
from raftdiff.storage.samples import SampleStore

from .architectures import ARCHITECTURES, init_on_device
from .common import configure_preset, parse_args, run_or_resume
from .measure import (
    HAS_GPU,
    Figure,
    get_memory_usage,
    make_optimizer_step,
    measure_matmul_rate,
    print_figures,
    reset_peak_memory,
    save_figures,
    time_interleaved,
)


@dataclass(frozen=True, kw_only=True)
class Workload:
    """What one model is given to do."""

    side: int
    """Of the images, in pixels."""
    prompts: int
    candidates: int
    """Of each prompt: the rows of one call where the plain pipeline is called prompt by prompt."""
    steps: int
    """Of denoising."""
    training_rows: int
    """Of one optimizer step."""
    dtype: Dtype = "bf16"


SHAPES = Workload(  # as in the demo
    side=32, prompts=8, candidates=8, steps=10, training_rows=32, dtype="bf16" if HAS_GPU else "fp32"
)
ON_CPU = Workload(side=256, prompts=2, candidates=1, steps=2, training_rows=2, dtype="fp32")
GPU_WORKLOADS = {
    "sd15": Workload(side=512, prompts=4, candidates=8, steps=10, training_rows=16),
    "sdxl": Workload(side=1024, prompts=4, candidates=2, steps=10, training_rows=4),
    "sd35-medium": Workload(side=1024, prompts=4, candidates=2, steps=10, training_rows=4),
    "flux-dev": Workload(side=1024, prompts=2, candidates=2, steps=10, training_rows=1),
}


GUIDANCE = 1.5
STOCHASTIC = {"shapes": "DDIMScheduler", "sd15": "DDIMScheduler", "sdxl": "DDIMScheduler"}  # for policy gradients


def main() -> None:
    options = parse_args(
        __doc__ or "",
        models=["shapes", "sd15"],
        attention=["sdpa"],
        compile=["off"],
        side=0,
        steps=0,
        repeats=3,
        json="",
    )
    figures: list[Figure] = []
    for name in options.models:
        load = SHAPES if name == "shapes" else GPU_WORKLOADS[name] if HAS_GPU else ON_CPU
        changes = {"side": options.side, "steps": options.steps}
        load = Workload(**asdict(load) | {key: value for key, value in changes.items() if value and name != "shapes"})
        rate = measure_matmul_rate(load.dtype)
        figures.append(
            Figure(model=name, what=f"{load.dtype} matrix product, the best", value=rate / 1e12, unit="TFLOP/s")
        )
        counted: dict[str, float] = {}
        for attention, compiled in itertools.product(options.attention, options.compile):
            model = ModelConfig(attention=attention, compile=compiled == "on")
            title = f"{name}, {load.side} px, {attention}" + (", compiled" if model.compile else "")
            try:
                figures += measure_model(title, name, model, load, rate, counted, options.repeats)
            except (RaftdiffError, torch.OutOfMemoryError) as error:
                print(f"{title}: {' '.join(str(error).split())[:300]}")
            save_figures(figures, options.json)
        if name == "shapes":
            cost = overhead(tempfile.mkdtemp())
            figures.append(
                Figure(
                    model="shapes", what="a run's overhead over its stages", value=100 * cost, unit="%", wanted="< 5"
                )
            )
    figures += measure_image_overhead(options.repeats)
    print_figures(figures)
    save_figures(figures, options.json)


def measure_image_overhead(repeats: int, side: int = 1024) -> Iterator[Figure]:
    """What is done with each image besides generating and scoring it."""
    row = torch.linspace(0, 1, side)
    image = (row * row[:, None] * torch.tensor([255.0, 200.0, 90.0])[:, None, None]).byte()
    image = (image + torch.randint(0, 8, image.shape, generator=torch.Generator().manual_seed(0))).byte()
    sample = Sample(
        id="0001-0-0", prompt=Prompt(text="a sunset"), seed=0, image=image, latents=torch.randn(4, side // 8, side // 8)
    )
    with tempfile.TemporaryDirectory() as folder:
        store = SampleStore(Path(folder))
        seconds = time_interleaved(
            {
                "writing an image, during sampling": lambda: store.write_samples(1, 0, [sample]),
            },
            repeats,
        )
    for what, value in seconds.items():
        yield Figure(model=f"any, {side} px", what=what, value=1000 * value, unit="ms")


def measure_model(
    title: str, name: str, model: ModelConfig, load: Workload, rate: float, counted: dict[str, float], repeats: int
) -> Iterator[Figure]:
    """The figures of one model with one setting. `counted` keeps its operations a row between settings."""
    policy = make_policy(name, model, load)
    rows = load.prompts * load.candidates
    with policy.reference():  # the bare pipeline has no adapter either
        sampling, sampling_peak = measure_peak_memory(lambda: time_interleaved(make_samplers(policy, load), repeats))
    adapted = time_interleaved(with_and_without_lora(policy, load), repeats)
    steps, bare = make_training_steps(policy, load.training_rows)
    replay = time_interleaved(runner(bare), repeats)
    if not counted and model.attention == "sdpa":  # the kernels of others are not counted
        counted |= operations(bare.row())
    trained, training_peak = measure_peak_memory(lambda: time_interleaved(steps, repeats))
    guided = time_interleaved(guided_training(policy, load.training_rows), repeats)

    def figure(what: str, value: float, unit: str, wanted: str = "") -> Figure:
        return Figure(model=title, what=what, value=value, unit=unit, wanted=wanted)

    yield figure("sampling", rows / sampling["ours"], "images/s")
    wanted = ">= 1.5" if name == "shapes" else ""
    yield figure("... against the pipeline prompt by prompt", sampling["plain"] / sampling["ours"], "x", wanted)
    yield figure("... against the pipeline batched by hand", sampling["batched"] / sampling["ours"], "x", ">= 0.95")
    yield figure("... with a LoRA, against none", adapted["without"] / adapted["with"], "x")
    if counted:
        work = counted["forward"] * rows * load.steps
        yield figure("... fraction of the matrix product", 100 * work / sampling["ours"] / rate, "%")
    yield figure("training", load.training_rows / trained["ours"], "samples/s")
    yield figure("... against a LoRA step by hand", trained["hand"] / trained["ours"], "x", ">= 1")
    if counted:
        work = counted["step"] * load.training_rows
        yield figure("... fraction of the matrix product", 100 * work / trained["ours"] / rate, "%")
    yield figure("... of guided policy gradients, against a step by hand", guided["hand"] / guided["ours"], "x", ">= 1")
    yield figure("replay, on top of the denoiser", 1000 * (replay["ours"] - replay["bare"]), "ms/call")
    yield figure("... as a fraction of it", 100 * (replay["ours"] / replay["bare"] - 1), "%")
    if HAS_GPU:
        yield figure("peak of memory, sampling", sampling_peak / 1e9, "GB")
        yield figure("peak of memory, training", training_peak / 1e9, "GB")


# -- what is timed ----------------------------------------------------------------------------------------------------


def make_policy(name: str, model: ModelConfig, load: Workload) -> DiffusionPolicy:
    """The policy as a run would have it."""
    device, config = get_default_device(), make_config(name, model, load)
    if name == "shapes":
        return build_policy(config, load_pipeline(config.model, device))
    with init_on_device(device, DTYPES[load.dtype]):
        pipeline = ARCHITECTURES[name]()
    return build_policy(config, pipeline)


def make_config(name: str, model: ModelConfig, load: Workload) -> RunConfig:
    """The settings of a run that gives a model this load."""
    sizes = {} if name == "shapes" else {"height": load.side, "width": load.side}
    return parse_config(
        {
            "model": model.model_dump() | {"dtype": load.dtype, "scheduler": STOCHASTIC.get(name)} | sizes,
            "adapter": {"rank": 8, "targets": "attention"},
            "sampling": {
                "num_inference_steps": load.steps,
                "guidance_scale": 1.0,
                "batch_size": load.prompts * load.candidates,
            },
            "training": {"precision": load.dtype, "batch_size": load.training_rows, "caption_dropout": 0.0},
        },
        where="benchmark",
    )


def make_samplers(policy: DiffusionPolicy, load: Workload) -> dict[str, Callable[[], Any]]:
    """The same images by the policy, by the pipeline prompt by prompt, and by the pipeline in one call. Each call has
    prompts that were never encoded before."""
    pipeline = policy.pipeline
    seeds = list(range(load.prompts * load.candidates))

    def rows() -> list[Prompt]:
        return [prompt for prompt in fresh_prompts(load.prompts) for _ in range(load.candidates)]

    def bare(batch: int) -> Callable[[], None]:
        def call() -> None:
            prompts = rows()
            for start in range(0, len(prompts), batch):
                pipeline(
                    num_inference_steps=policy.sampler.num_inference_steps,
                    generator=[torch.Generator().manual_seed(s) for s in seeds[start : start + batch]],
                    output_type="pt",
                    **policy.runner.arguments(prompts[start : start + batch], 1.0),
                )

        return call

    return {
        "ours": lambda: policy.sample(rows(), seeds),
        "plain": bare(load.candidates),
        "batched": bare(len(seeds)),
    }


def with_and_without_lora(policy: DiffusionPolicy, load: Workload) -> dict[str, Callable[[], Any]]:
    def without() -> None:
        with policy.reference():
            ours()

    ours = make_samplers(policy, load)["ours"]
    return {"with": ours, "without": without}


def make_training_steps(policy: DiffusionPolicy, rows: int) -> tuple[dict[str, Callable[[], Any]], BareDenoiser]:
    """A step of the policy, and the LoRA step as one writes it by hand, with the same LoRA, latents and prompts."""
    samples = policy.sample(fresh_prompts(1) * rows, list(range(rows)))
    step, device = make_optimizer_step(policy.parameters()), policy.denoiser.device
    x0 = torch.stack([s.latents for s in samples if s.latents is not None]).to(device)
    bare = BareDenoiser(policy, x0, torch.full((rows,), 500, device=device), [s.prompt for s in samples])

    def ours() -> None:
        noise = policy.draw_noise(samples, torch.Generator().manual_seed(0))
        step(policy.per_sample_loss(samples, noise).mean())

    def hand() -> None:
        step(bare.loss(x0))

    return {"ours": ours, "hand": hand}, bare


def guided_training(policy: DiffusionPolicy, rows: int) -> dict[str, Callable[[], Any]]:
    """A step of policy gradients with guidance, and one by hand that predicts with and without the prompt at once."""
    prompts, seeds = fresh_prompts(1) * rows, list(range(rows))
    samples = policy.sample(prompts, seeds, guidance_scale=GUIDANCE, noise_level=1.0)
    step, device = make_optimizer_step(policy.parameters()), policy.denoiser.device
    states = torch.stack([s.trajectory.states for s in samples if s.trajectory is not None]).to(device)
    x_t, after = states[:, 0], states[:, 1]
    both = [*prompts, *[UnconditionalPrompt()] * rows]
    bare = BareDenoiser(policy, torch.cat([x_t, x_t]), torch.full((2 * rows,), 500, device=device), both)

    def hand() -> None:
        with_prompt, without = bare(bare.x, bare.t_B).float().chunk(2)
        step((after - without - GUIDANCE * (with_prompt - without)).square().mean())

    return {"ours": lambda: step(-policy.log_prob(samples, [0] * rows).mean()), "hand": hand}


def runner(bare: BareDenoiser) -> dict[str, Callable[[], Any]]:
    """One prediction through the pipeline, and by the denoiser alone."""

    @torch.no_grad()
    def ours() -> None:
        bare.policy.predictor.predict(bare.x, bare.t_B, bare.prompts)

    @torch.no_grad()
    def denoiser() -> None:
        bare(bare.x, bare.t_B)

    return {"ours": ours, "bare": denoiser}


class BareDenoiser:
    """The denoiser called with what the pipeline gives it, without the pipeline: the arguments of one call, kept."""

    def __init__(self, policy: DiffusionPolicy, x: torch.Tensor, t_B: torch.Tensor, prompts: Sequence[Prompt]):
        self.policy, self.denoiser = policy, policy.denoiser
        self.x, self.t_B, self.prompts = x, t_B, prompts
        calls: list[tuple[tuple, dict[str, Any]]] = []
        hook = self.denoiser.register_forward_pre_hook(
            lambda module, args, kwargs: calls.append((args, kwargs)), with_kwargs=True
        )
        with torch.no_grad():
            policy.predictor.predict(x, t_B, prompts)
        hook.remove()
        self.args, self.kwargs = calls[-1]  # the first prediction also tests how the pipeline takes timesteps
        given = self.args[1] if self.args else self.kwargs["timestep"]
        self.scale = float(given.flatten()[0] / t_B[0])

    def __call__(self, x: torch.Tensor, t_B: torch.Tensor) -> torch.Tensor:
        precision = self.policy.sampler.precision
        x = x.to(self.denoiser.dtype)
        t_B = t_B if self.scale == 1 else t_B * self.scale
        with torch.autocast(x.device.type, precision, enabled=precision != torch.float32):
            if self.args:
                return self.denoiser(x, t_B, *self.args[2:], **self.kwargs)[0]
            return self.denoiser(**self.kwargs | {"hidden_states": x, "timestep": t_B})[0]

    def loss(self, x0: torch.Tensor) -> torch.Tensor:
        """Compute the denoising loss at random timesteps. The noise schedule does not affect the timing."""
        generator = torch.Generator().manual_seed(0)
        noise = torch.randn(x0.shape, generator=generator).to(x0.device)
        t_B = torch.randint(0, 1000, (len(x0),), generator=generator).to(x0.device)
        sigma = (t_B / 1000).view(-1, *[1] * (x0.dim() - 1))
        self.denoiser.train()
        prediction = self((1 - sigma) * x0 + sigma * noise, t_B)
        self.denoiser.eval()
        return (prediction.float() - (noise - x0)).square().mean()

    def row(self) -> BareDenoiser:
        """The same for a single row."""
        return BareDenoiser(self.policy, self.x[:1], self.t_B[:1], self.prompts[:1])


_numbers = itertools.count()


def fresh_prompts(count: int) -> list[Prompt]:
    """Prompts that no call had before."""
    return [Prompt(text=f"a red circle on a cyan background {next(_numbers)}") for _ in range(count)]


# -- measuring --------------------------------------------------------------------------------------------------------


def measure_peak_memory(work: Callable[[], dict[str, float]]) -> tuple[dict[str, float], float]:
    """What `work` returns, and the most bytes that the GPU held meanwhile; 0 without a GPU."""
    if not HAS_GPU:
        return work(), 0
    reset_peak_memory()
    return work(), get_memory_usage(peak=True)


def operations(row: BareDenoiser) -> dict[str, float]:
    """Floating-point operations of the denoiser on one row: of a forward pass, and of a training step."""
    with torch.no_grad():
        forward = count_flops(lambda: row(row.x, row.t_B))
    return {"forward": forward, "step": count_flops(lambda: row.loss(row.x).backward())}


def count_flops(function: Callable[[], Any]) -> int:
    # The counter does not know the CPU's fused attention, nor what is inside compiled code.
    kernels = nullcontext() if HAS_GPU else sdpa_kernel(SDPBackend.MATH)
    with FlopCounterMode(display=False) as counter, kernels, torch.compiler.set_stance("force_eager"):
        function()
    return counter.get_total_flops()


def overhead(output: str) -> float:
    """Seconds of a whole round over the sum of its stages, minus one."""
    config = configure_preset(
        "shapes-aesthetic", output, "throughput-round", {"rounds": 1, "evaluation.seeds_per_prompt": 1}
    )
    began = time.perf_counter()
    result = run_or_resume(config)
    whole = time.perf_counter() - began
    loading = time.perf_counter()
    load_pipeline(ModelConfig(path="shapes"))
    loading = time.perf_counter() - loading
    stages = sum(cost.seconds for report in result.reports for cost in report.costs)
    return max(0.0, whole - loading - stages) / stages


if __name__ == "__main__":
    main()
