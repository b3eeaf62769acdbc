"""Real runs that take a moment each, with a tiny diffusers pipeline or a policy of three weights."""

from __future__ import annotations

import copy
import os
import shutil
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Literal

import torch
from accelerate import Accelerator
from safetensors.torch import save_file

from raftdiff.assembly.build import build
from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.schema import AlgorithmConfig, RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import WeightsError
from raftdiff.core.policy import DenoiserOutput, Policy
from raftdiff.core.reward import DifferentiableReward, WeightedReward
from raftdiff.core.types import Example, Prompt, Sample, TrainingNoise
from raftdiff.loop.run import Run
from raftdiff.reporting.tracking import Tracker
from raftdiff.reward_models.function import FunctionReward
from raftdiff.runtime.processes.interrupts import Interrupted
from raftdiff.stages.context import Display, LoggingDisplay
from support.tiny_models import make_stable_diffusion

PROMPTS = ["a red circle", "a blue square", "a green triangle", "a yellow star"]
ADAPTER_FILE = "pytorch_lora_weights.safetensors"


POLICY_GRADIENT: dict[str, Any] = {
    "algorithm": {"name": "policy-gradient", "options": {"clip": 1e-2, "kl_weight": 0.01, "steps_per_sample": 2}},
    "sampling": {"num_inference_steps": 2, "rollout_steps": 3, "guidance_scale": 3.0},
    "training": {"steps": None, "epochs": 1, "batch_size": 4, "learning_rate": 1e-3, "save_every_steps": 2},
}


def redness(images: Sequence[Any], prompts: Sequence[str]) -> list[float]:
    """The mean red minus the mean blue of each image, where each channel has 0 to 255."""
    means = [image.resize((1, 1), 4).getpixel((0, 0)) for image in images]
    return [float(red - blue) for red, _, blue in means]


class Redness(FunctionReward, DifferentiableReward):
    """`redness` as a reward, which also has gradients."""

    def __init__(self) -> None:
        super().__init__(redness, "redness")

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        return 255 * (images[:, 0] - images[:, 2]).mean((1, 2))


class PointPolicy:
    """A model with one parameter, its mean. The error of a sample is the mean squared distance from its latents."""

    def __init__(self) -> None:
        self.mean = torch.nn.Parameter(torch.tensor(1.0))

    def per_sample_loss(self, samples: Sequence[Sample], noise: TrainingNoise) -> torch.Tensor:
        latents = torch.stack([s.latents for s in samples if s.latents is not None]) + noise.eps
        return (latents - self.mean).square().flatten(1).mean(1)


class ThreeWeights(Policy):
    """A complete policy with three weights. An image is noise plus a color, and the color is trained."""

    modality: Literal["image"] = "image"

    def __init__(self, base: float = 0.0, invalid: Sequence[str] = ()) -> None:
        """`base` is the number of the base model. Images of the prompts in `invalid` are black."""
        self.color = torch.nn.Parameter(torch.zeros(3))
        self.passes = 0
        self._base = base
        self._invalid_prompts = set(invalid)

    def sample(
        self,
        prompts: Sequence[Prompt],
        seeds: Sequence[int],
        *,
        guidance_scale: float | None = None,
        noise_level: float | None = None,
    ) -> list[Sample]:
        self.passes += len(prompts)
        return [self._one(prompt, seed) for prompt, seed in zip(prompts, seeds, strict=True)]

    def _one(self, prompt: Prompt, seed: int) -> Sample:
        noise = torch.randn(3, 2, 2, generator=torch.Generator().manual_seed(seed))
        latents = self._base + noise + self.color.detach()[:, None, None]
        image = (torch.sigmoid(latents) * 255).to(torch.uint8).repeat_interleave(4, 1).repeat_interleave(4, 2)
        invalid_reason = "black image" if prompt.text in self._invalid_prompts else None
        return Sample(id="", prompt=prompt, seed=seed, image=image, latents=latents, invalid_reason=invalid_reason)

    def draw_noise(self, samples: Sequence[Sample], generator: torch.Generator) -> TrainingNoise:
        return TrainingNoise(
            eps=torch.randn(len(samples), 3, 2, 2, generator=generator),
            quantile_B=torch.rand(len(samples), generator=generator),
            dropped_B=torch.zeros(len(samples), dtype=torch.bool),
        )

    def per_sample_loss(self, samples: Sequence[Sample], noise: TrainingNoise) -> torch.Tensor:
        self.passes += len(samples) * (3 if torch.is_grad_enabled() else 1)
        x_0 = torch.stack([s.latents for s in samples if s.latents is not None])
        x_t = x_0 + noise.quantile_B[:, None, None, None] * noise.eps
        return (x_t - self._base - self.color[:, None, None]).square().mean((1, 2, 3))

    def parameters(self) -> list[torch.nn.Parameter]:
        return [self.color]

    @contextmanager
    def reference(self) -> Iterator[None]:
        color, self.color.data = self.color.data, torch.zeros(3)
        try:
            yield
        finally:
            self.color.data = color

    def adapter_state(self) -> dict[str, torch.Tensor]:
        return {"color": self.color.detach().clone()}

    def load_adapter(self, state: Mapping[str, torch.Tensor]) -> None:
        if state.keys() != {"color"}:
            raise WeightsError("not this adapter")
        with torch.no_grad():
            self.color.copy_(state["color"])

    def export(self, path: Path, metadata: Mapping[str, str] | None = None) -> None:
        save_file(self.adapter_state(), path / ADAPTER_FILE)

    def fingerprint(self) -> str:
        return f"three-{self._base}"


class Denoiser(ThreeWeights):
    """A policy of three weights that takes any noised latents for its color."""

    def denoise(self, samples: Sequence[Sample], noise: TrainingNoise) -> DenoiserOutput:
        x0 = torch.stack([s.latents for s in samples if s.latents is not None])
        color = self.color[:, None, None].expand_as(x0)
        loss_B = (color - x0).square().mean((1, 2, 3))
        return DenoiserOutput(
            x0=x0, predicted_x0=color, prediction=color, target=x0, time_B=noise.quantile_B, loss_B=loss_B
        )


@cache
def _build_pipeline() -> Any:
    with torch.random.fork_rng(devices=[]):
        # Attention in the middle alone: the time of so small a model is that of its number of layers.
        return make_stable_diffusion(
            block_out_channels=(16,), down_block_types=("DownBlock2D",), up_block_types=("UpBlock2D",)
        )


def make_tiny_pipeline() -> Any:
    """A StableDiffusionPipeline with 8x8 latents and 16x16 images, always with the same weights."""
    return copy.deepcopy(_build_pipeline())


class SlowWeights(ThreeWeights):
    """Takes a second for each sample that it generates or trains on."""

    seconds = 0.0

    def sample(self, prompts, seeds, **options):
        self.seconds += len(prompts)
        return super().sample(prompts, seeds, **options)

    def per_sample_loss(self, samples, noise):
        self.seconds += len(samples)
        return super().per_sample_loss(samples, noise)


def make_tiny_config(output: Path, **settings: Any) -> RunConfig:
    """Configure two rounds of 4 prompts x 2 samples in batches of 4, and 3 steps each. `settings` are merged in."""
    plain: dict[str, Any] = {
        "name": "run",
        "output": str(output),
        "rounds": 2,
        "adapter": {"rank": 2},
        "prompts": {"source": PROMPTS, "per_round": 32},
        "rewards": [{"name": "redness"}],
        "sampling": {"samples_per_prompt": 2, "batch_size": 4, "num_inference_steps": 2, "guidance_scale": 1.0},
        "training": {"learning_rate": 0.1, "batch_size": 2, "steps": 3},
        "evaluation": {"every": 1, "num_interim_prompts": None, "seeds_per_prompt": 1, "other_prompts": []},
        "tracker": "none",
    }
    for name, value in settings.items():
        plain[name] = plain.get(name, {}) | value if isinstance(value, dict) else value
    algorithm = AlgorithmConfig.model_validate(plain.get("algorithm", {}))
    if algorithm.name in ("raft", "rest"):
        # The papers' form: the baseline needs a denoiser, which `ThreeWeights` is not, and `redness` has chance ties.
        options = {"baseline": False, "keep_ties": True} | algorithm.options
        plain["algorithm"] = algorithm.model_copy(update={"options": options})
    return RunConfig.model_validate(plain)


def make_pipeline_run(config: RunConfig, *, display: Display | None = None, pipeline: Any = None) -> Run:
    """Build a run that trains the tiny pipeline to generate red images."""
    live = {"redness": Redness()}
    return build(config, pipeline=pipeline or make_tiny_pipeline(), rewards=live, display=display)


def make_three_weights_run(
    config: RunConfig,
    *,
    reward: Callable = redness,
    held_out_rewards: Sequence[Any] = (),
    policy: ThreeWeights | None = None,
    algorithm: Algorithm | None = None,
    display: Display | None = None,
    data: Sequence[Example] = (),
    teacher: ThreeWeights | None = None,
) -> Run:
    """Build a run that trains `ThreeWeights` to generate red images."""
    prompts = [Prompt(text=text) for text in config.prompts.source]
    weight = config.rewards[0].weight if config.rewards else 1.0
    return Run(
        config=config,
        policy=policy or ThreeWeights(),
        algorithm=algorithm or build_algorithm(config),
        rewards=[WeightedReward(reward=FunctionReward(reward, "redness"), weight=weight)],
        held_out_rewards=[WeightedReward(reward=reward) for reward in held_out_rewards],
        prompts=prompts,
        held_out=prompts,
        data=data,
        teacher=teacher,
        accelerator=Accelerator(),
        display=display or LoggingDisplay(),
    )


class CallbackTracker(Tracker):
    """A tracker that passes each round to a function."""

    def __init__(self, callback: Callable[..., object]) -> None:
        self._callback = callback

    def log(self, *arguments: Any) -> None:
        self._callback(*arguments)


class RecordingDisplay(LoggingDisplay):
    """A display that records its messages, and calls `at` at the start of each stage."""

    def __init__(self, at: Callable[[int, str], None] = lambda round, stage: None) -> None:
        self.messages: list[str] = []
        self._at = at
        self._where = (0, "")

    def stage(self, round: int, name: str, total: int) -> None:
        self._where = (round, name)
        self._at(round, name)

    def log(self, message: str) -> None:
        self.messages.append(message)

    @property
    def text(self) -> str:
        return "\n".join(self.messages)


def copy_run(finished: RunConfig, output: Path, *, until: int | None = None, **changes: Any) -> RunConfig:
    """Copy the folder of a finished run into `output`, which takes less time than another run.

    Args:
        until: the last round in the copy, after which the run can be resumed. By default, all are.

    Returns:
        Its configuration there, with `changes`.
    """
    config = finished.model_copy(update={"output": str(output), **changes})
    shutil.copytree(finished.folder, config.folder)
    if until is not None:
        for path in [*config.folder.rglob("round-*")]:
            if path.name.partition(".")[0] > f"round-{until:04d}-step-00000":
                shutil.rmtree(path) if path.is_dir() else path.unlink()
    return config


def read_exported_adapter(folder: Path) -> bytes:
    """Read the adapter file that a run exported."""
    return (folder / "lora" / ADAPTER_FILE).read_bytes()


def run_forked(
    function: Callable[[], Any], *, on_write: Callable[[], None] | None = None, of: Path | None = None
) -> int:
    """Call a function in a forked process, which needs no imports. Return its exit code, negative for a signal.

    Args:
        on_write: called before anything in the folder `of` is opened for writing, created, renamed or removed.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            if on_write is not None:
                assert of is not None
                sys.addaudithook(_make_write_hook(str(of), on_write))
            function()
            code = 0
        except Interrupted as interrupted:
            code = interrupted.exit_code
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def _make_write_hook(folder: str, on_write: Callable[[], None]) -> Callable[[str, tuple], None]:
    changing = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC

    def hook(event: str, arguments: tuple) -> None:
        writes = event in ("os.rename", "os.remove", "os.rmdir", "os.mkdir", "os.truncate")
        if event == "open" and isinstance(arguments[2], int):
            writes = bool(arguments[2] & changing)
        if writes and str(arguments[0]).startswith(folder):
            on_write()

    return hook
