"""Which method aligns a few-step model without blurring it: RAFT, RAFT with a training adapter, or ReFL?

The toy model is first distilled to three steps without guidance. A training adapter is then fitted to the student's
own images, as the published ones are. Every stage resumes from the files in `--output`.

    python -m benchmarks.few_steps
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import mean
from typing import Any

import torch
from diffusers import DiffusionPipeline
from diffusers.utils import make_image_grid
from safetensors.torch import load_file, save
from torchvision.transforms.functional import to_pil_image

import raftdiff
from raftdiff.assembly.build import build
from raftdiff.config.comparison import merge_settings
from raftdiff.core.types import Evaluation
from raftdiff.data.prompts import load_prompts
from raftdiff.reporting.outcomes import RunOutcome, group_by_method
from raftdiff.stages.evaluate import evaluate
from raftdiff.storage.files import write_file
from raftdiff.storage.manifests import publish_folder
from raftdiff.storage.sample_shards import read_tensors
from tools.shapes.fit import fit

from .common import (
    TUNED_SETTINGS,
    compare_runs,
    compute_gain,
    configure_preset,
    console,
    format_interval,
    parse_args,
    print_table,
    run_or_resume,
)

STUDENT_STEPS = 3
TEACHER_STEPS = 12
TEACHER_GUIDANCE = 2.0
DISTILLATION_PROMPTS = "shapes:open/144/11"
TRAJECTORIES_PER_PROMPT = 14
DISTILLATION_UPDATES = 600
DISTILLATION_BATCH_SIZE = 32

SEEDS_PER_PROMPT = 2
METRIC_DIGITS = {"reward": 2, "shapes-oracle": 3, "shapes-rating": 2, "sharpness": 0, "diversity": 3}
HELD_OUT_REWARDS = [
    {"name": "shapes-oracle"},
    {"name": "shapes-rating"},
    {"name": "image-stats", "label": "sharpness", "options": {"metric": "sharpness"}},
]


def load_teacher() -> DiffusionPipeline:
    """Load the toy model with a first-order solver (DDIM), whose steps depend only on the current latents."""
    pipeline = DiffusionPipeline.from_pretrained(raftdiff.model_path("shapes", "pipeline"))
    pipeline.scheduler = type(pipeline.scheduler).from_config(pipeline.scheduler.config, solver_order=1)
    pipeline.set_progress_bar_config(disable=True)
    return pipeline


def sample_trajectories(teacher: DiffusionPipeline, prompts: list[str], seed: int) -> torch.Tensor:
    """Return the teacher's latents at the student's timesteps and at the end, [P, STUDENT_STEPS + 1, C, H, W]."""
    unet = teacher.unet.config
    shape = (len(prompts), unet.in_channels, unet.sample_size, unet.sample_size)
    states = [torch.randn(shape, generator=torch.Generator().manual_seed(seed))]

    def record(pipeline: DiffusionPipeline, step: int, timestep: int, tensors: dict) -> dict:
        states.append(tensors["latents"])
        return tensors

    teacher(
        prompts,
        latents=states[0],
        num_inference_steps=TEACHER_STEPS,
        guidance_scale=TEACHER_GUIDANCE,
        output_type="latent",
        callback_on_step_end=record,
    )
    return torch.stack(states[:: TEACHER_STEPS // STUDENT_STEPS], dim=1)


def distill(folder: Path) -> DiffusionPipeline:
    """Train a student whose DDIM step lands where four guided steps of the teacher do.

    This is one stage of progressive distillation (Salimans and Ho, arXiv 2202.00512), on the teacher's own
    trajectories, and with its guidance distilled as well (Meng et al., arXiv 2210.03142).
    """
    pipeline = load_teacher()
    prompts = [prompt.text for prompt in load_prompts(DISTILLATION_PROMPTS)]
    batches = []
    for seed in range(TRAJECTORIES_PER_PROMPT):
        path = folder / f"trajectories-{seed}.safetensors"
        if not path.exists():
            write_file(path, save({"states": sample_trajectories(pipeline, prompts, seed)}))
        batches.append(load_file(path)["states"])
    states_NT = torch.cat(batches)
    with torch.no_grad():
        embeddings_P, _ = pipeline.encode_prompt(prompts, "cpu", 1, do_classifier_free_guidance=False)

    # With the angle atan(sigma / alpha), a DDIM step is a rotation: x' = cos(delta) x - sin(delta) v (appendix D).
    pipeline.scheduler.set_timesteps(STUDENT_STEPS)
    timesteps_T = pipeline.scheduler.timesteps
    delta_T = -pipeline.scheduler.sigmas.atan().diff()

    def loss_at(update: int, generator: torch.Generator) -> torch.Tensor:
        row_B = torch.randint(len(states_NT), (DISTILLATION_BATCH_SIZE,), generator=generator)
        # Half of the rows train the first step, which has the most to learn.
        step_B = torch.randint(-1, STUDENT_STEPS, (DISTILLATION_BATCH_SIZE,), generator=generator).clamp(min=0)
        x_t = states_NT[row_B, step_B]
        delta = delta_T[step_B].view(-1, 1, 1, 1)
        target = (delta.cos() * x_t - states_NT[row_B, step_B + 1]) / delta.sin()
        prediction = pipeline.unet(x_t, timesteps_T[step_B], embeddings_P[row_B % len(prompts)]).sample
        return (prediction - target).square().mean()

    fit("student", pipeline.unet, loss_at, folder=folder, steps=DISTILLATION_UPDATES, learning_rate=7e-4, seed=0)
    return pipeline


def find_student(folder: Path) -> Path:
    """Return the folder of the student inside `folder`, after distilling it if it is not there yet."""
    student = folder / "student"
    if not student.exists():
        pipeline = distill(folder / "distillation")
        with publish_folder(student) as staging:
            pipeline.save_pretrained(staging)
    return student


def evaluate_model(folder: Path, model: str, steps: int, guidance_scale: float) -> Evaluation:
    """Evaluate a model without a LoRA on the held-out prompts."""
    settings = {
        "model.path": model,
        "sampling.num_inference_steps": steps,
        "sampling.guidance_scale": guidance_scale,
        "evaluation.seeds_per_prompt": SEEDS_PER_PROMPT,
        "evaluation.held_out_rewards": HELD_OUT_REWARDS,
    }
    config = configure_preset("shapes-aesthetic", str(folder), f"{Path(model).name}-{steps}-steps", settings)
    run = build(config, trains=False)
    [evaluation] = evaluate(
        run.policy,
        run.rewards,
        run.held_out,
        run.config,
        held_out_rewards=run.held_out_rewards,
        round=0,
        folder=config.folder,
    ).base
    return evaluation


def print_distillation(folder: Path, student: Path) -> None:
    """Print the student's scores, and how far the teacher is from them with as few steps and with its own."""
    metrics = {"clip": 1, "shapes-oracle": 3, "sharpness": 0, "diversity": 3}
    distilled = evaluate_model(folder, str(student), STUDENT_STEPS, 1.0)
    rows = [["student", *(f"{distilled.metrics[name].mean:.{digits}f}" for name, digits in metrics.items())]]
    for steps, scale in ((STUDENT_STEPS, 1.0), (STUDENT_STEPS, TEACHER_GUIDANCE), (TEACHER_STEPS, TEACHER_GUIDANCE)):
        teacher = evaluate_model(folder, "shapes", steps, scale)
        row = [f"teacher, {steps} steps, guidance {scale:g}"]
        for name, digits in metrics.items():
            row.append(format_interval(compare_runs([teacher], [distilled], name, SEEDS_PER_PROMPT), digits))
        rows.append(row)
    print_table("\nThe student, and the teacher minus the student (95% interval)", ["model", *metrics], rows)


def train_adapter(folder: Path, student: Path) -> Path:
    """Undo the distillation in a LoRA, with the denoising loss on unselected images of the student."""
    settings = {
        "rounds": 1,
        "seed": 100,  # not one of the comparison
        "model.path": str(student),
        "prompts.per_round": 96,
        "sampling": {"samples_per_prompt": 6, "num_inference_steps": STUDENT_STEPS, "guidance_scale": 1.0},
        "sampling.batch_size": 64,
        "algorithm": {"options": {"selection": "random", "keep": 6}},
        "training": {"learning_rate": 1e-3, "batch_size": 16, "steps": 200, "ema_decay": 0.98},
        "training.timesteps": "high-noise",
        "training.caption_dropout": 0.0,
        "evaluation.seeds_per_prompt": SEEDS_PER_PROMPT,
        "evaluation.held_out_rewards": HELD_OUT_REWARDS,
    }
    return run_or_resume(configure_preset("shapes-aesthetic", str(folder), "adapter", settings)).lora_path


def configure_comparison(folder: Path, student: Path, adapter: Path, seeds: Sequence[int]) -> raftdiff.CompareConfig:
    """Give every method 48 updates with the rewards, the LoRA and the learning rate of the tuned preset."""
    base: dict[str, Any] = {
        "rounds": 2,
        "model": {"path": str(student)},
        "sampling": {"num_inference_steps": STUDENT_STEPS, "guidance_scale": 1.0},
        "training": {"batch_size": 16, "timesteps": "sampler", "caption_dropout": 0.0},
        "evaluation": {"seeds_per_prompt": SEEDS_PER_PROMPT, "held_out_rewards": HELD_OUT_REWARDS},
        "tracker": "none",
    }
    base = merge_settings(TUNED_SETTINGS["shapes-aesthetic"], base, {"evaluation": {"early_stopping": False}})
    methods: dict[str, Any] = {
        "raft": {"algorithm": {"options": {"baseline": False}}},
        "raft-adapter": {"algorithm": {"options": {"baseline": False}}, "model": {"training_adapter": str(adapter)}},
    }
    for name, last_steps in (("refl", STUDENT_STEPS), ("refl-last-step", 1)):
        options = {"variant": "refl", "last_steps": last_steps, "reward_cap": None}
        methods[name] = {
            "algorithm": {"name": "reward-gradient", "options": options, "replay": 0.0},
            "training": {"batch_size": 8},  # a row costs more than in RAFT
        }
    return raftdiff.CompareConfig(
        output=str(folder), preset="shapes-aesthetic", base=base, methods=methods, seeds=tuple(seeds), budget=None
    )


def print_methods(runs: Mapping[str, Sequence[RunOutcome]]) -> None:
    """Print each method's gains over the student, and the differences between methods."""
    pairs: list[tuple[str, str | None]] = [(method, None) for method in runs]
    pairs += [("raft-adapter", "raft"), ("refl", "raft-adapter"), ("refl", "refl-last-step")]
    student_row = ["student"]
    for name, digits in METRIC_DIGITS.items():
        student_row.append(f"{mean(run.base.metrics[name].mean for run in runs['raft']):.{digits}f}")
    rows = [student_row]
    for method, baseline in pairs:
        row = [f"{method} - {baseline or 'student'}"]
        for name, digits in METRIC_DIGITS.items():
            row.append(format_interval(compute_gain(runs[method], name, runs[baseline] if baseline else None), digits))
        if baseline is None:
            row.append(f"{mean(run.sum_costs()['passes'] for run in runs[method]):,.0f}")
        rows.append(row)
    print_table(f"\nHeld-out prompts at {STUDENT_STEPS} steps (95% interval)", ["", *METRIC_DIGITS, "passes"], rows)


def save_images(runs: Mapping[str, Sequence[RunOutcome]], path: Path, columns: int = 16) -> None:
    """Save the first held-out prompts of the first seed: a row for the student, then one for each method."""
    rows = [runs["raft"][0].before, *(outcomes[0].after for outcomes in runs.values())]
    images = []
    for samples in rows:
        for sample in read_tensors(samples[::SEEDS_PER_PROMPT][:columns]):
            images.append(to_pil_image(sample.image))
    make_image_grid(images, len(rows), columns).save(path, optimize=True)


def main() -> None:
    args = parse_args(__doc__ or "", seeds=[0, 1, 2])
    folder = Path(args.output) / "few-steps"
    student = find_student(folder)
    print_distillation(folder, student)
    adapter = train_adapter(folder, student)
    config = configure_comparison(folder, student, adapter, args.seeds)
    comparison = raftdiff.compare_methods(config, make_display=raftdiff.create_display)
    runs = group_by_method(comparison.outcomes)
    print_methods(runs)
    save_images(runs, folder / "few-steps.png")
    console.print(f"The images are in {folder / 'few-steps.png'} and {comparison.report_path}")


if __name__ == "__main__":
    main()
