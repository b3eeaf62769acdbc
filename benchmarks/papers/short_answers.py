"""RAFT's experiment on language models (arXiv 2304.06767): SmolLM2-135M-Instruct learns to answer and stop.

    pip install trl
    python -m benchmarks.papers.short_answers

The reward is 0 for a wrong answer, and for a correct one 1 minus 0.03 for each word. RAFT, PPO and trl's GRPO get
the same budget of tokens, and are evaluated in the same way. The judge is a model that ranks answers by their relevance
to a question.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import fmean

import trl
from datasets import Dataset
from peft import LoraConfig
from transformers import PrinterCallback, TrainerCallback, TrainerControl, TrainerState

from raftdiff import CompareConfig, RunConfig, Sample, SampleReward, build, compare_methods, create_display, evaluate
from raftdiff.config.comparison import MAX_ROUNDS
from raftdiff.config.overrides import override_config
from raftdiff.reporting.comparison import MethodResult, write_results
from raftdiff.reporting.outcomes import group_by_method

from .experiment import console, print_results, run_experiment

# Question templates, each with pairs of a subject and its answer. Every third question is held out.
FACTS = {
    "Which city is the capital of {}, and why?": "France Paris, Italy Rome, Japan Tokyo, Spain Madrid, Germany Berlin, "
    "Egypt Cairo, Russia Moscow, China Beijing, Greece Athens, Portugal Lisbon, Ireland Dublin, Austria Vienna",
    "Tell me which language people speak in {}.": "Brazil Portuguese, Mexico Spanish, Austria German, Egypt Arabic, "
    "France French, Japan Japanese, Italy Italian, Australia English, Russia Russian, Argentina Spanish, Korea Korean, "
    "Poland Polish",
    "I wonder what color {} usually have.": "bananas yellow, strawberries red, carrots orange, lemons yellow, "
    "cucumbers green, crows black, swans white, elephants gray, flamingos pink, tomatoes red, peas green, rubies red",
    "Can you help me find the continent of {}?": "Kenya Africa, India Asia, Norway Europe, Nigeria Africa, "
    "Vietnam Asia, Belgium Europe, Ghana Africa, Thailand Asia, Hungary Europe, Ethiopia Africa, Nepal Asia, "
    "Sweden Europe",
}
BUDGET = 32_000  # in tokens through the model
SAMPLING_COST = 1  # per token
TRAINING_COST = 3  # per token, for the forward and the backward pass
PROMPTS_PER_ROUND = 2  # for GRPO and PPO
SAMPLES_PER_PROMPT = 8
MAX_NEW_TOKENS = 24
LORA_RANK = 16
LEARNING_RATE = 1e-3  # as for trl. Searching for it would take much of this small budget
WORD_PENALTY = 0.03


def is_correct(text: str, answer: str) -> bool:
    """Return True if the text contains the answer as a whole word, ignoring case."""
    return bool(re.search(rf"\b{answer}\b", text, re.IGNORECASE))


def score_answer(text: str, answer: str) -> float:
    """Return 0 for a wrong answer, and otherwise 1 minus a penalty for each word."""
    if not is_correct(text, answer):
        return 0.0
    return 1 - WORD_PENALTY * len(text.split())


class AnswerReward(SampleReward):
    """A reward that compares a completion with the answer in its prompt's metadata.

    Args:
        name: the name of the reward.
        score_fn: takes the completion and the correct answer, and returns the score.
    """

    def __init__(self, name: str, score_fn: Callable[[str, str], float]) -> None:
        self.name = name
        self._score_fn = score_fn

    def score_sample(self, sample: Sample) -> float:
        """Score one completion."""
        return self._score_fn(sample.text, sample.prompt.metadata["answer"])


REWARDS = {
    "short-and-correct": AnswerReward("short-and-correct", score_answer),
    "correct": AnswerReward("correct", is_correct),
}


def build_questions(*, held_out: bool) -> list[dict[str, str]]:
    """Build one split of the questions.

    Args:
        held_out: whether to return the held-out questions instead of the training ones.

    Returns:
        Rows with the keys `prompt` and `answer`.
    """
    rows = []
    for template, facts in FACTS.items():
        for fact in facts.split(", "):
            subject, answer = fact.split()
            rows.append({"prompt": template.format(subject), "answer": answer})
    if held_out:
        return rows[2::3]
    del rows[2::3]
    return rows


def _write_jsonl(path: Path, rows: Sequence[Mapping[str, str]]) -> None:
    path.write_text("\n".join(json.dumps(row) for row in rows), encoding="utf-8")


def build_config(output: str, seeds: Sequence[int]) -> CompareConfig:
    """Write the prompt files, and configure RAFT and PPO.

    Args:
        output: the parent folder of the experiment.
        seeds: the training seeds.

    Returns:
        The configuration of the comparison.
    """
    folder = Path(output) / "short-answers"
    folder.mkdir(parents=True, exist_ok=True)
    _write_jsonl(folder / "train.jsonl", build_questions(held_out=False))
    _write_jsonl(folder / "held-out.jsonl", build_questions(held_out=True))

    relevance = {"model": "cross-encoder/ms-marco-MiniLM-L6-v2"}
    base = {
        "model": {"modality": "text", "path": "HuggingFaceTB/SmolLM2-135M-Instruct", "dtype": "fp32"},
        "adapter": {"rank": LORA_RANK, "targets": "linear"},
        "prompts": {"source": str(folder / "train.jsonl"), "per_round": PROMPTS_PER_ROUND},
        "rewards": ["short-and-correct", {"name": "correct", "weight": 0}],
        "combine": "sum",
        "sampling": {"samples_per_prompt": SAMPLES_PER_PROMPT, "batch_size": 64, "max_new_tokens": MAX_NEW_TOKENS},
        "training": {
            "learning_rate": LEARNING_RATE,
            "batch_size": PROMPTS_PER_ROUND * SAMPLES_PER_PROMPT,
            "precision": "fp32",
        },
        "evaluation": {
            "prompts": str(folder / "held-out.jsonl"),
            "seeds_per_prompt": 4,
            "every": MAX_ROUNDS,
            "held_out_rewards": [{"name": "reward-model", "label": "relevance", "options": relevance}, "length"],
        },
        "tracker": "none",
    }
    methods = {
        "raft": {
            "combine": "standardized",  # the default, and the unit of its KL penalty
            "prompts": {"per_round": 2 * PROMPTS_PER_ROUND},
            "training": {"batch_size": 2, "epochs": 1},  # at this rate, a second epoch garbled the answers
        },
        "ppo": {"algorithm": {"name": "ppo", "options": {"scale_rewards": True, "keep_ties": True}}},
    }
    return CompareConfig(name=folder.name, output=output, budget=BUDGET, seeds=seeds, base=base, methods=methods)


def count_tokens(state: TrainerState) -> int:
    """Count trl's tokens in the units of the budget: it samples each token and trains on it once."""
    return (SAMPLING_COST + TRAINING_COST) * state.num_input_tokens_seen


class BudgetCallback(TrainerCallback):
    """Stop trl's training after the step that reaches the budget."""

    def on_step_end(self, args: object, state: TrainerState, control: TrainerControl, **_: object) -> None:
        """Print the progress and check the budget."""
        num_tokens = count_tokens(state)
        print(f"step {state.global_step} · {num_tokens:,} of {BUDGET:,} tokens")
        if num_tokens >= BUDGET:
            control.should_training_stop = True
            # Resuming from a checkpoint of this step would train one step too many.
            control.should_save = False


def score_completions(
    completions: Sequence[Sequence[Mapping[str, str]]], answer: Sequence[str], **_: object
) -> list[float]:
    """Apply `score_answer` to a batch, as a trl reward function.

    Args:
        completions: one list with a single assistant message for each sample.
        answer: the dataset column with the correct answers.

    Returns:
        One reward per completion.
    """
    return [score_answer(message["content"], expected) for [message], expected in zip(completions, answer, strict=True)]


def _build_grpo_trainer(config: RunConfig, folder: Path) -> trl.GRPOTrainer:
    args = trl.GRPOConfig(
        output_dir=str(folder),
        seed=config.seed,
        max_steps=config.rounds,
        learning_rate=LEARNING_RATE,
        lr_scheduler_type="constant",
        num_generations=SAMPLES_PER_PROMPT,
        per_device_train_batch_size=PROMPTS_PER_ROUND * SAMPLES_PER_PROMPT,
        max_completion_length=MAX_NEW_TOKENS,
        model_init_kwargs={"dtype": "float32"},
        bf16=False,
        activation_checkpointing=False,
        dataloader_pin_memory=False,
        save_steps=1,
        save_total_limit=1,
        report_to="none",
        disable_tqdm=True,
    )
    rows = build_questions(held_out=False)
    chat_rows = [row | {"prompt": [{"role": "user", "content": row["prompt"]}]} for row in rows]
    dataset = Dataset.from_list(chat_rows)
    lora_config = LoraConfig(
        r=LORA_RANK, lora_alpha=LORA_RANK, target_modules="all-linear", init_lora_weights="gaussian"
    )
    trainer = trl.GRPOTrainer(config.model.path, score_completions, args, dataset, peft_config=lora_config)
    trainer.remove_callback(PrinterCallback)
    trainer.add_callback(BudgetCallback)
    return trainer


def train_with_trl(config: RunConfig, folder: Path) -> dict[str, float]:
    """Train a LoRA with trl's GRPO. An interrupted run is resumed, and a finished one is skipped.

    Args:
        config: the run whose model, seed and maximum number of rounds to use.
        folder: where to save the LoRA.

    Returns:
        The costs: `passes` in tokens, `seconds` since the last restart, and `rounds` in optimizer steps.
    """
    costs_path = folder / "costs.json"
    if costs_path.exists():
        return json.loads(costs_path.read_text(encoding="utf-8"))

    trainer = _build_grpo_trainer(config, folder)
    start_time = time.monotonic()
    # trainer_state.json is written last, so it marks a complete checkpoint.
    checkpoints = [str(path.parent) for path in folder.glob("checkpoint-*/trainer_state.json")]
    trainer.train(resume_from_checkpoint=max(checkpoints, default=None))
    trainer.model.save_pretrained(folder)
    seconds = time.monotonic() - start_time

    costs = {"passes": count_tokens(trainer.state), "seconds": seconds, "rounds": trainer.state.global_step}
    costs_path.write_text(json.dumps(costs), encoding="utf-8")
    return costs


def main(output: str, seeds: Sequence[int]) -> None:
    """Run the experiment under `output`, once for each training seed, and print the results."""
    config = build_config(output, seeds)
    comparison = compare_methods(config, rewards=REWARDS, make_display=create_display)

    costs = []
    base_values = []
    aligned_values = []
    for run in group_by_method(comparison.outcomes)["ppo"]:
        folder = config.folder / f"trl-grpo-{run.config.seed}"
        console.print(f"{folder.name}:")
        costs.append(train_with_trl(run.config, folder))
        eval_config = override_config(
            run.config,
            algorithm={"name": "raft", "options": {}},
            adapter={"init_from": str(folder), "reference": "base"},
        )
        built = build(eval_config, rewards=REWARDS)
        result = evaluate(
            built.policy, built.rewards, built.held_out, built.config, held_out_rewards=built.held_out_rewards
        )
        base_values.append(result.base[0].per_sample)
        aligned_values.append(result.aligned[0].per_sample)

    num_prompts = len(build_questions(held_out=True))
    mean_costs = {name: fmean(cost[name] for cost in costs) for name in costs[0]}
    grpo_result = MethodResult.from_values(
        "trl-grpo", base_values, aligned_values, prompts=num_prompts, costs=mean_costs
    )
    methods = [*comparison.methods, grpo_result]
    write_results(config.folder, methods)
    print_results(methods, comparison.report_path)


if __name__ == "__main__":
    run_experiment(main, __doc__)
