"""GRPO and DPO of a public language model, by raftdiff and by trl.

    python -m benchmarks.against_trl

Both train the same LoRA on the same prompts at the same learning rate, in fp32 on one thread and without gradient
checkpointing. They take turns, each run in a new process. A step is the processor time from one update to the next, so
it includes sampling, scoring and raftdiff's checkpoint. Memory is the peak of the whole process.
"""

from __future__ import annotations

import json
import multiprocessing
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise, product
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
import trl
from datasets import Dataset, disable_progress_bars
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedModel, PrinterCallback, TrainerCallback

from raftdiff.assembly.build import build
from raftdiff.config.loading import parse_config
from raftdiff.functional.intervals import seeds_interval
from raftdiff.loop.rounds import run_rounds
from raftdiff.reward_models.function import FunctionReward
from raftdiff.runtime.processes.programs import configure_logging
from raftdiff.stages.context import Display

from .common import format_interval, print_table
from .measure import get_memory_usage

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PROMPTS, ANSWERS, TOKENS, PAIRS = 2, 8, 24, 4  # of a step
RANK, LEARNING_RATE, BETA = 16, 5e-4, 0.1
HELD_OUT, HELD_OUT_ANSWERS = 8, 4
THINGS = ("a lighthouse", "a market", "a glacier", "a library", "an orchard", "a harbor", "a desert", "a bridge")
READERS = ("a visitor", "a student", "a painter", "an engineer", "a reporter")
FILLER = " Take your time, and think of what can be seen and heard there on an ordinary day."
CHOSEN = "It is a big old place, and you can see a lot of it in a day if you get up with the sun."
REJECTED = (
    "Considering its remarkable history, countless travelers regard this destination as extraordinary, and return."
)


@dataclass(frozen=True, kw_only=True)
class Task:
    """What both sides train."""

    name: str
    steps: int
    """The first one is not timed."""
    seeds: int = 2
    """Runs of each side."""
    prompt_tokens: int = 0
    """Prompts are filled up to about this length."""
    pairs: bool = False
    judged: bool = False
    """Whether the held-out reward is measured afterwards."""


TASKS = (
    Task(name=f"GRPO, {PROMPTS} prompts x {ANSWERS} answers of {TOKENS} tokens", steps=6, seeds=3, judged=True),
    Task(name="GRPO, the same with prompts of 256 tokens", steps=2, prompt_tokens=256),
    Task(name=f"DPO, {PAIRS} pairs", steps=4, pairs=True),
)


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """Of one run."""

    seconds: float
    """Of a step, the median."""
    peak_bytes: float
    reward_N: Sequence[float]
    """Of the held-out answers, prompt by prompt."""


Train = Callable[[Task, Sequence[str], int, Path, Callable[[], None]], PreTrainedModel]
"""Trains on prompts with a seed in a folder, and calls a function after each update."""


def main() -> None:
    """Run each task on both sides, and print its table. Takes half an hour."""
    sides = train_with_raftdiff, train_with_trl
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["benchmarks.against_trl"])  # slow to import
    with context.Pool(1, maxtasksperchild=1) as pool:
        for task in TASKS:
            turns = [pool.apply(run, (side, task, seed)) for seed in range(task.seeds) for side in sides]
            rows = [
                _row("processor seconds a step", [turn.seconds for turn in turns]),
                _row("peak memory, GB", [turn.peak_bytes / 1e9 for turn in turns]),
            ]
            if task.judged:
                ours_SN, theirs_SN = (np.array([turn.reward_N for turn in turns[side::2]]) for side in (0, 1))
                prompts = [str(i // HELD_OUT_ANSWERS) for i in range(ours_SN.shape[1])]
                base = fmean(pool.apply(base_reward, (task.seeds,)))
                means = (f"{side.mean():.3f}" for side in (ours_SN, theirs_SN))
                difference = format_interval(seeds_interval(ours_SN - theirs_SN, prompts))
                rows.append([f"held-out reward after {task.steps} steps, from {base:.3f}", *means, difference])
            print_table(
                f"\n{task.name}", ["", "raftdiff", f"trl {trl.__version__}", "ratio (range), or difference"], rows
            )


def _row(what: str, turns: Sequence[float]) -> list[str]:
    """The medians of both sides, which alternate in `turns`, and their ratios turn by turn."""
    ours, theirs = turns[::2], turns[1::2]
    ratios = [one / other for one, other in zip(ours, theirs, strict=True)]
    ratio = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    return [what, f"{median(ours):.1f}", f"{median(theirs):.1f}", ratio]


def run(train: Train, task: Task, seed: int) -> Outcome:
    configure_logging()
    torch.set_num_threads(1)
    times: list[float] = []
    prompts = questions(task.prompt_tokens)[HELD_OUT:][: task.steps * (PAIRS if task.pairs else PROMPTS)]
    with TemporaryDirectory() as folder:
        model = train(task, prompts, seed, Path(folder), lambda: times.append(time.process_time()))
    assert len(times) == task.steps
    return Outcome(
        seconds=median(after - before for before, after in pairwise(times)),
        peak_bytes=get_memory_usage(peak=True),
        reward_N=held_out_reward(model, seed) if task.judged else [],
    )


# -- the task ---------------------------------------------------------------------------------------------------------


def questions(tokens: int = 0) -> list[str]:
    """Different prompts. With `tokens`, each has so many in the chat template."""
    texts = [f"Describe {thing} to {reader}, in several paragraphs." for thing, reader in product(THINGS, READERS)]
    np.random.default_rng(0).shuffle(texts)
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    filler = tokenizer(FILLER * tokens, verbose=False).input_ids
    lengths = [len(tokenizer.apply_chat_template(chat(text), add_generation_prompt=True).input_ids) for text in texts]
    return [text + tokenizer.decode(filler[: max(0, tokens - n)]) for text, n in zip(texts, lengths, strict=True)]


def chat(text: str, role: str = "user") -> list[dict[str, str]]:
    return [{"role": role, "content": text}]


def short_words(texts: Sequence[str]) -> list[float]:
    """The reward: the fraction of each text's words that have at most three letters."""
    return [fmean([len(word) <= 3 for word in text.split()] or [0]) for text in texts]


@torch.no_grad()
def held_out_reward(model: PreTrainedModel, seed: int) -> list[float]:
    """The rewards of answers to prompts that were not trained on, sampled by transformers itself."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL, padding_side="left")
    asked = [chat(text) for text in questions()[:HELD_OUT] for _ in range(HELD_OUT_ANSWERS)]
    inputs = tokenizer.apply_chat_template(asked, add_generation_prompt=True, padding=True, return_tensors="pt")
    torch.manual_seed(seed)
    output = model.eval().generate(**inputs, do_sample=True, top_k=0, max_new_tokens=TOKENS, use_cache=True)
    return short_words(tokenizer.batch_decode(output[:, inputs.input_ids.shape[1] :], skip_special_tokens=True))


def base_model() -> PreTrainedModel:
    return AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)


def base_reward(seeds: int) -> list[float]:
    configure_logging()
    model = base_model()
    return [reward for seed in range(seeds) for reward in held_out_reward(model, seed)]


# -- the two sides ----------------------------------------------------------------------------------------------------


def train_with_raftdiff(
    task: Task, prompts: Sequence[str], seed: int, folder: Path, updated: Callable[[], None]
) -> PreTrainedModel:
    class Updates(Display):
        def advance(self, count: int = 1, metrics: Mapping[str, float] | None = None) -> None:
            if metrics:
                updated()

        def log(self, message: str) -> None:
            return None

    settings: dict[str, Any] = {
        "output": str(folder),
        "seed": seed,
        "rounds": task.steps,
        "model": {"path": MODEL, "modality": "text", "dtype": "fp32", "device": "cpu"},
        "adapter": {"rank": RANK, "targets": "linear"},
        "prompts": {"source": prompts, "per_round": PROMPTS},
        "rewards": "short-words",
        "algorithm": {"name": "grpo"},
        "sampling": {"samples_per_prompt": ANSWERS, "batch_size": PROMPTS * ANSWERS, "max_new_tokens": TOKENS},
        "training": {"learning_rate": LEARNING_RATE, "weight_decay": 0, "batch_size": PROMPTS * ANSWERS},
        "evaluation": {"every": task.steps, "prompts": questions()[:1], "seeds_per_prompt": 1},
        "tracker": "none",
    }
    if task.pairs:
        rows = [json.dumps({"prompt": prompt, "chosen": CHOSEN, "rejected": REJECTED}) for prompt in prompts]
        (folder / "pairs.jsonl").write_text("\n".join(rows))
        settings["algorithm"] = {"name": "dpo", "options": {"source": "offline", "beta": BETA, "nll_weight": 0}}
        settings["training"] |= {"batch_size": PAIRS, "epochs": 1}
        settings |= {"rounds": 1, "data": str(folder / "pairs.jsonl")}
    reward = FunctionReward(lambda texts, prompts: short_words(texts), "short-words")
    built = build(parse_config(settings, where="benchmark"), rewards={reward.name: reward}, display=Updates())
    run_rounds(built)
    return built.policy.denoiser


def train_with_trl(
    task: Task, prompts: Sequence[str], seed: int, folder: Path, updated: Callable[[], None]
) -> PreTrainedModel:
    class Updates(TrainerCallback):
        def on_step_end(self, *_: object, **__: object) -> None:
            updated()

    def reward(completions: Sequence[Sequence[Mapping[str, str]]], **_: object) -> list[float]:
        return short_words([answer["content"] for [answer] in completions])

    settings = {
        "output_dir": str(folder),
        "seed": seed,
        "max_steps": task.steps,
        "learning_rate": LEARNING_RATE,
        "lr_scheduler_type": "constant",
        "use_cpu": True,
        "bf16": False,
        "activation_checkpointing": False,
        "save_strategy": "no",
        "report_to": "none",
        "disable_tqdm": True,
    }
    lora = LoraConfig(
        r=RANK, lora_alpha=RANK, target_modules="all-linear", init_lora_weights="gaussian", task_type="CAUSAL_LM"
    )
    disable_progress_bars()
    answers = {"chosen": chat(CHOSEN, "assistant"), "rejected": chat(REJECTED, "assistant")} if task.pairs else {}
    data = Dataset.from_list([{"prompt": chat(prompt), **answers} for prompt in prompts])
    trainer_kwargs = {"model": base_model(), "train_dataset": data, "peft_config": lora, "callbacks": [Updates()]}
    if task.pairs:
        trainer = trl.DPOTrainer(
            args=trl.DPOConfig(**settings, per_device_train_batch_size=PAIRS, beta=BETA), **trainer_kwargs
        )
    else:
        group = {"num_generations": ANSWERS, "max_completion_length": TOKENS, "loss_type": "grpo"}
        config = trl.GRPOConfig(**settings, **group, per_device_train_batch_size=PROMPTS * ANSWERS)
        trainer = trl.GRPOTrainer(args=config, reward_funcs=reward, **trainer_kwargs)
    trainer.remove_callback(PrinterCallback)
    trainer.train()
    return trainer.model


if __name__ == "__main__":
    main()
