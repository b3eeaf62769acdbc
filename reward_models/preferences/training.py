"""Train preference models on pairs with the Bradley-Terry loss, and measure their accuracy on held-out prompts."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import save_file
from transformers import AutoModelForSequenceClassification
from transformers.pytorch_utils import Conv1D

from raftdiff.config.schema import Dtype
from raftdiff.core.errors import TrainingError
from raftdiff.core.types import Interval, Json, Sample
from raftdiff.functional.losses import bradley_terry_loss
from raftdiff.functional.preferences import Preference, fit_calibration, pairwise_accuracy, split_by_prompt
from raftdiff.principles import Principle
from raftdiff.reward_models.encoders import load_clip_encoder
from raftdiff.reward_models.pretrained import load_pretrained, load_tokenizer, parse_dtype
from raftdiff.reward_models.scoring import make_batcher
from raftdiff.reward_models.text.reward_model import RewardModel
from raftdiff.runtime.devices.batches import AdaptiveBatcher
from raftdiff.storage.manifests import publish_folder

from .config import PreferenceTrainingConfig
from .manifest import PREFERENCE_FORMAT
from .reward import HEAD_FILE, PreferenceHead, ScoreFn, compute_features

OPENAI_CLIP: dict[str, Json] = {"model": "ViT-L-14-quickgelu", "pretrained": "openai"}
DEFAULT_CONFIG = PreferenceTrainingConfig()


@dataclass(frozen=True, kw_only=True)
class PreferenceModelReport:
    """The result of training a preference model."""

    principle: Principle
    """The principle whose labels the model was trained on."""
    pairs: int
    """Number of training pairs."""
    accuracy: Interval
    """Accuracy on the held-out pairs, with its confidence interval over prompts."""


@dataclass(frozen=True, kw_only=True)
class _TrainedModel:
    """A preference model that is not yet calibrated or saved."""

    score: ScoreFn
    save: Callable[[Path], None]
    """Writes the model to a folder."""
    meta: dict[str, Json]
    """Entries of the manifest that are specific to the modality."""


def train_preference_model(
    preferences: Sequence[Preference],
    principle: Principle,
    folder: Path,
    config: PreferenceTrainingConfig = DEFAULT_CONFIG,
    *,
    device: str = "cpu",
    origin: Mapping[str, Json] | None = None,
) -> PreferenceModelReport:
    """Train a preference model, calibrate it on the held-out pairs, and save it for `PreferenceReward`.

    A text model is saved in transformers format, so the `reward-model` reward can load it too.

    Args:
        preferences: the labeled pairs. The fraction `config.held_out` of their prompts is held out.
        principle: the principle that the pairs were labeled for.
        folder: the folder to write the model to.
        config: the training settings.
        device: device of the CLIP or language model.
        origin: a description of where the labels come from, which is stored in the manifest.

    Raises:
        ConfigError: the principle is for texts and `config.model` is not set.
        DataError: the preferences cover fewer than two prompts.
        WeightsError: the pretrained model cannot be loaded.
        TrainingError: the loss is not finite.
    """
    config = config.resolve_defaults(principle.modality)
    train, held_out = split_by_prompt(preferences, config.held_out, config.seed)
    if principle.modality == "image":
        model = _train_image_model(preferences, train, config, device)
    else:
        model = _train_text_model(train, config, device)

    difference_N = compute_score_differences(model.score, held_out)
    with torch.no_grad():
        mean_score = model.score(_list_unique_samples(train)).mean().item()
    accuracy = pairwise_accuracy(difference_N, [pair.winner.prompt.id for pair in held_out])
    meta = model.meta | {
        "format": PREFERENCE_FORMAT,
        "principle": principle.model_dump(),
        "scale": fit_calibration(difference_N),  # converts differences of raw scores to log-odds
        "mean": mean_score,
        "pairs": len(train),
        "held_out": asdict(accuracy),
        "fit": config.model_dump(),
        "labels": dict(origin or {}),
    }
    with publish_folder(folder, meta=meta) as staging:
        model.save(staging)
    return PreferenceModelReport(principle=principle, pairs=len(train), accuracy=accuracy)


def _train_image_model(
    preferences: Sequence[Preference], train: Sequence[Preference], config: PreferenceTrainingConfig, device: str
) -> _TrainedModel:
    """Train a `PreferenceHead` on `train`. CLIP features are computed once, for all `preferences`."""
    encoder_options = OPENAI_CLIP
    if config.model:
        encoder_options = {"model": config.model, "pretrained": config.pretrained}
    encoder = load_clip_encoder(**encoder_options, device=device)
    all_samples = _list_unique_samples(preferences)
    sample_ids = [sample.id for sample in all_samples]
    features_by_id = dict(zip(sample_ids, compute_features(encoder, all_samples), strict=True))

    def stack_features(samples: Sequence[Sample]) -> torch.Tensor:
        return torch.stack([features_by_id[sample.id] for sample in samples])

    train_feature_ND = stack_features(_list_unique_samples(train))
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(config.seed)
        head = PreferenceHead(2 * encoder.width, config.hidden)
    head.fit_statistics(train_feature_ND)

    def score(samples: Sequence[Sample]) -> torch.Tensor:
        return head(stack_features(samples))

    def save(folder: Path) -> None:
        save_file(head.state_dict(), folder / HEAD_FILE)

    optimize(score, list(head.parameters()), train, config)
    return _TrainedModel(score=score, save=save, meta={"encoder": encoder_options})


class _UntrainedRewardModel(RewardModel):
    """A trainable language model with a scalar head, which is initialized randomly if the checkpoint has none."""

    def _load_model(self, source: str, revision: str | None, device: str, dtype: Dtype) -> Any:
        model = load_pretrained(
            AutoModelForSequenceClassification, source, revision=revision, num_labels=1, dtype=parse_dtype(dtype)
        )
        return model.to(device).eval()


def _train_text_model(train: Sequence[Preference], config: PreferenceTrainingConfig, device: str) -> _TrainedModel:
    """Fine-tune a language model with a scalar head."""
    assert config.model is not None and config.batch_size is not None
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(config.seed)  # for the initial weights of the head and the LoRA
        reward = _UntrainedRewardModel(config.model, device=device, batch_size=config.batch_size)
        tokenizer = load_tokenizer(config.model, vocab_size=reward.model.config.get_text_config().vocab_size)
        if config.lora_rank:
            has_conv1d = any(isinstance(module, Conv1D) for module in reward.model.modules())  # as in GPT-2
            lora_config = LoraConfig(
                task_type="SEQ_CLS",
                r=config.lora_rank,
                lora_alpha=config.lora_rank,
                target_modules="all-linear",
                fan_in_fan_out=has_conv1d,
            )
            reward.model = get_peft_model(reward.model, lora_config)
        parameters = [parameter for parameter in reward.model.parameters() if parameter.requires_grad]
        optimize(reward.compute_scores, parameters, train, config)
        if config.lora_rank:
            reward.model = reward.model.merge_and_unload()

    batcher = make_batcher(reward, config.batch_size)

    def score(samples: Sequence[Sample]) -> torch.Tensor:
        return torch.stack(batcher.map(lambda batch: list(reward.score(batch)), samples))

    def save(folder: Path) -> None:
        reward.model.save_pretrained(folder)
        tokenizer.save_pretrained(folder)

    return _TrainedModel(score=score, save=save, meta={})


def optimize(
    score: ScoreFn,
    parameters: list[torch.nn.Parameter],
    preferences: Sequence[Preference],
    config: PreferenceTrainingConfig,
) -> None:
    """Minimize the Bradley-Terry loss with AdamW and a cosine schedule.

    Args:
        score: a function from samples to their scores, [B], with gradients to `parameters`.
        parameters: the parameters to update in place.
        preferences: the training pairs.
        config: the training settings, after `resolve_defaults`.

    Raises:
        TrainingError: the loss is not finite.
    """
    assert config.epochs and config.learning_rate and config.batch_size
    optimizer = torch.optim.AdamW(parameters, lr=config.learning_rate, weight_decay=config.weight_decay)
    generator = torch.Generator().manual_seed(config.seed)
    batches = []
    for _ in range(config.epochs):
        permutation = torch.randperm(len(preferences), generator=generator)
        for indices in permutation.split(config.batch_size):
            batches.append([preferences[index] for index in indices.tolist()])
    lr_scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, max(1, len(batches)))

    batcher = AdaptiveBatcher(config.batch_size, "pairs at once (--batch-size)", "set --lora-rank or a smaller --model")

    def add_gradients(num_pairs: int, pairs: Sequence[Preference]) -> Sequence[Preference]:
        winner_B, loser_B = _score_pairs(score, pairs)
        margins = [pair.margin if config.margins else 0.0 for pair in pairs]
        margin_B = torch.tensor(margins, device=winner_B.device)
        loss_B, _ = bradley_terry_loss(winner_B, loser_B, margin_B)
        loss = loss_B.sum() / num_pairs
        if not loss.isfinite():
            raise TrainingError("the loss of a preference model is not finite; lower --learning-rate")
        # Unlike `backward`, this leaves no partial gradients if memory runs out.
        gradients = torch.autograd.grad(loss, parameters, allow_unused=True)
        for parameter, gradient in zip(parameters, gradients, strict=True):
            if gradient is not None:
                parameter.grad = gradient if parameter.grad is None else parameter.grad + gradient
        return pairs

    for batch in batches:
        optimizer.zero_grad()
        batcher.map(partial(add_gradients, len(batch)), batch)
        optimizer.step()
        lr_scheduler.step()


def compute_score_differences(score: ScoreFn, preferences: Sequence[Preference]) -> np.ndarray:
    """Compute the score of each pair's winner minus that of its loser.

    Args:
        score: a function from samples to their scores, [B].
        preferences: N pairs.

    Returns:
        float64 [N].
    """
    with torch.no_grad():
        winner_N, loser_N = _score_pairs(score, preferences)
    return (winner_N.double().cpu() - loser_N.double().cpu()).numpy()


def _score_pairs(score: ScoreFn, preferences: Sequence[Preference]) -> tuple[torch.Tensor, ...]:
    """Return the scores of the winners and those of the losers, computed in one call."""
    winners = [pair.winner for pair in preferences]
    losers = [pair.loser for pair in preferences]
    return score(winners + losers).chunk(2)


def _list_unique_samples(preferences: Sequence[Preference]) -> list[Sample]:
    """List the samples of the pairs without duplicates, in order of first appearance."""
    samples_by_id = {}
    for pair in preferences:
        samples_by_id[pair.winner.id] = pair.winner
        samples_by_id[pair.loser.id] = pair.loser
    return list(samples_by_id.values())
