"""The model of `benchmarks.recipe --cases student`: the toy UNet, distilled to three steps without guidance."""

from __future__ import annotations

from pathlib import Path

import torch
from diffusers import DiffusionPipeline
from safetensors.torch import load_file, save

import raftdiff
from raftdiff.data.prompts import load_prompts
from raftdiff.storage.files import write_file
from raftdiff.storage.manifests import publish_folder
from tools.shapes.fit import fit

STUDENT_STEPS = 3
TEACHER_STEPS = 12
TEACHER_GUIDANCE = 2.0
DISTILLATION_PROMPTS = "shapes:open/144/11"
TRAJECTORIES_PER_PROMPT = 14
DISTILLATION_UPDATES = 600
DISTILLATION_BATCH_SIZE = 32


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
