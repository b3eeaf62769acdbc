"""Turn the fields of the start page into settings by dotted key. An empty field keeps the value of the template.

The browser names rewards, and sends numbers, texts and images. It cannot supply files to read, or code.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Mapping

from pydantic import TypeAdapter, ValidationError

from raftdiff.app.runs import get_by_name
from raftdiff.config.schema import NonNegativeFloat, RewardConfig, RunConfig, check_folder_name
from raftdiff.core.errors import ConfigError

SETTINGS = {  # the labels of the fields for numbers
    "rounds": "Rounds",
    "prompts.per_round": "Prompts per round",
    "sampling.samples_per_prompt": "Samples per prompt",
    "sampling.num_inference_steps": "Inference steps",
    "sampling.guidance_scale": "Guidance scale",
    "training.steps": "Training steps per round",
    "training.epochs": "Epochs per round",
    "training.batch_size": "Batch size",
    "training.learning_rate": "Learning rate",
    "training.target_drift": "Target drift",
    "algorithm.options.kl_weight": "KL weight",
    "adapter.rank": "LoRA rank",
    "evaluation.seeds_per_prompt": "Evaluation seeds",
    "seed": "Seed",
}
KL_WEIGHT = "algorithm.options.kl_weight"
MAX_NAME_BYTES = 150  # file systems allow 255, and the files of a run add to its name
DROPPED_FROM_NAMES = re.compile("['\u2019\u20e3\ufe00-\ufe0f]")  # apostrophes, and the marks that belong to emoji
DECIMAL_COMMA = re.compile(r"(=\s*[-+]?\d+),(\d+)(?![\w-])")
NO_TRIGGER = "(no trigger)"  # an empty field leaves the trigger open
RECOMMENDED = "recommended"  # the rewards of the template
JUDGE = "vqa-score"
REWARDS_WITHOUT_GRADIENT = ("ocr", JUDGE)
JUDGE_MODEL = "Qwen/Qwen2.5-VL-3B-Instruct"
JUDGE_QUESTION = 'This image was made for "{{prompt}}". Is this true of it: {principle}? Please answer yes or no.'


def split_lines(text: str) -> list[str]:
    """Return the lines of a text box that are not blank."""
    return [line.strip() for line in text.splitlines() if line.strip()]


def make_run_name(text: str) -> str:
    """Turn any name into that of a run's folder.

    Example:
        >>> [make_run_name(text) for text in ("Anna's dog", "cats/dogs: v1.5!", "con", "?")]
        ['Annas-dog', 'cats-dogs-v1.5', 'lora-con', 'lora']
    """
    text = DROPPED_FROM_NAMES.sub("", unicodedata.normalize("NFC", text))
    # Marks are the vowels and tones of Thai, Hindi and other scripts.
    letters = [char if re.match(r"[\w.]", char) or unicodedata.category(char)[0] == "M" else " " for char in text]
    name = "-".join("".join(letters).split()).encode()[:MAX_NAME_BYTES].decode(errors="ignore").strip(".-")
    try:
        check_folder_name("name", name)
    except ConfigError:  # it is empty, or Windows reserves it
        return f"lora-{name}".rstrip("-")
    return name


def read_captions(text: str) -> dict[str, str]:
    """Parse the edited captions, which app.js keeps as JSON. Raises ConfigError if they are malformed."""
    try:
        return TypeAdapter(dict[str, str]).validate_json(text or "{}")
    except ValidationError:
        raise ConfigError("the edited captions cannot be read; reload the page") from None


def read_numbers(texts: Mapping[str, str]) -> dict[str, object]:
    """Return the settings for the fields of `SETTINGS` that are not empty."""
    settings: dict[str, object] = {key: text.strip() for key, text in texts.items() if text.strip()}
    if KL_WEIGHT in settings:  # the schema does not convert the options of an algorithm
        try:
            settings[KL_WEIGHT] = TypeAdapter(NonNegativeFloat).validate_python(settings[KL_WEIGHT])
        except ValidationError:
            raise ConfigError(f"{SETTINGS[KL_WEIGHT]}: enter a number of 0 or more") from None
    return settings


def read_prompts(prompts: str, held_out: str) -> dict[str, object]:
    """Return the settings for typed prompts. The template's held-out prompts go only with its own."""
    settings: dict[str, object] = {}
    if prompts.strip():
        settings = {"prompts.source": split_lines(prompts), "evaluation.prompts": None}
    if held_out.strip():
        settings["evaluation.prompts"] = split_lines(held_out)
    return settings


def read_rewards(
    template: RunConfig, available: Mapping[str, RewardConfig], choice: str, principle: str, weights: str
) -> dict[str, object]:
    """Return the settings for the chosen rewards.

    Args:
        template: the configuration that the run starts from.
        available: the result of `ConfigTemplates.list_rewards`.
        choice: `RECOMMENDED`, or the name of a reward.
        principle: what `JUDGE` checks, if it is the choice.
        weights: further rewards or other weights, such as `clip=2, jpeg`. A weight may have a decimal comma.

    Raises:
        ConfigError: a reward is unknown, or the principle is missing.
    """
    chosen = template.rewards if choice == RECOMMENDED else [get_by_name("reward", choice, available)]
    rewards = {reward.reported_name: reward.model_dump() for reward in chosen}
    if choice == JUDGE:
        if not principle.strip():
            raise ConfigError("Type the principle that the judge should check.")
        question = JUDGE_QUESTION.format(principle=principle.strip().rstrip(".?"))
        rewards[JUDGE]["options"] = {"model": JUDGE_MODEL, **rewards[JUDGE]["options"], "question": question}
    for item in split_lines(DECIMAL_COMMA.sub(r"\1.\2", weights).replace(",", "\n")):
        name, _, weight = (part.strip() for part in item.partition("="))
        reward = rewards.get(name) or get_by_name("reward", name, available).model_dump()
        rewards[name] = reward | {"weight": weight or reward["weight"]}
    judges = [judge for judge in template.evaluation.held_out_rewards if judge.reported_name not in rewards]
    return {"rewards": list(rewards.values()), "evaluation.held_out_rewards": judges}


def read_algorithm(template: RunConfig, choice: str, reward: str) -> dict[str, object]:
    """Return the settings for an algorithm. `RECOMMENDED` is the template's, or RAFT if that cannot use the reward."""
    if choice == RECOMMENDED:
        lacks_gradient = template.algorithm.name == "reward-gradient" and reward in REWARDS_WITHOUT_GRADIENT
        choice = "raft" if lacks_gradient else template.algorithm.name
    return {} if choice == template.algorithm.name else {"algorithm": {"name": choice, "options": {}}}


def read_photos(template: RunConfig, folders: Mapping[str, str | None], trigger: str) -> dict[str, object]:
    """Return the settings for the result of `ExampleUploads.make_folders`, and a trigger or `NO_TRIGGER`."""
    if not folders and not template.references:
        raise ConfigError("Add your photos first.")
    settings: dict[str, object] = {f"references.{key}": folder for key, folder in folders.items()}
    if template.data and template.has_only_example_images:
        settings["data.path"] = ""  # so that it follows the dropped images
    if trigger == NO_TRIGGER:
        settings |= {"references.trigger": None, "adapter.triggers": []}
    elif trigger:
        settings |= {"references.trigger": trigger, "adapter.triggers": template.adapter.triggers or None}
    return settings
