"""Training of preference models on pairs, with the Bradley-Terry loss and held-out prompts to measure accuracy."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import save_file
from transformers import AutoModelForSequenceClassification
from transformers.pytorch_utils import Conv1D

from raftdiff.core.errors import TrainingError
from raftdiff.core.types import Interval, Json, Sample
from raftdiff.functional.losses import bradley_terry_loss
from raftdiff.functional.preferences import Preference, fit_calibration, pairwise_accuracy, split_by_prompt
from raftdiff.principles import Principle
from raftdiff.reward_models.encoders import load_clip_encoder
from raftdiff.reward_models.pretrained import load_pretrained, load_tokenizer
from raftdiff.reward_models.text.reward_model import RewardModel
from raftdiff.storage.files import publish_folder

from .config import PreferenceTrainingConfig
from .reward import HEAD_FILE, PreferenceHead, ScoreFn, compute_features

OPENAI_CLIP: dict[str, Json] = {"model": "ViT-L-14-quickgelu", "pretrained": "openai"}
Trained = tuple[ScoreFn, Callable[[Path], object], dict[str, Json]]
"""The trained score, a function that writes the model to a folder, and what its manifest says about it."""
DEFAULT_CONFIG = PreferenceTrainingConfig()


@dataclass(frozen=True, kw_only=True)
class PreferenceModelReport:
    """The measurements of a trained preference model.

    PreferenceModelReport(principle=Principle(...), pairs=512, accuracy=Interval(...))
    """

    principle: Principle
    pairs: int
    """Number of pairs in the training data."""
    accuracy: Interval
    """Accuracy on the held-out pairs, with its interval over prompts."""


def train_preference_model(
    preferences: Sequence[Preference],
    principle: Principle,
    folder: Path,
    fit: PreferenceTrainingConfig = DEFAULT_CONFIG,
    *,
    device: str = "cpu",
    origin: Mapping[str, Json] | None = None,
) -> PreferenceModelReport:
    """Train a preference model and write it to `folder`, where `PreferenceReward` can load it.

    That of texts is in transformers format, so `reward-model` can load it too.

    Args:
        origin: where the labels come from, for the manifest.

    Raises:
        ConfigError: there is no language model to start from.
        DataError: the preferences cover fewer than two prompts.
        WeightsError: the pretrained model cannot be loaded.
        TrainingError: the loss is not finite.
    """
    fit = fit.of(principle.modality)
    train, held_out = split_by_prompt(preferences, fit.held_out, fit.seed)
    if principle.modality == "image":
        score, save, about = _train_head(preferences, train, fit, device)
    else:
        score, save, about = _train_text(train, fit, device)
    held_out_N = compute_score_differences(score, held_out)
    with torch.no_grad():
        mean = score(_unique_samples(train)).mean().item()
    measured = pairwise_accuracy(held_out_N, [p.winner.prompt.id for p in held_out])
    meta = about | {
        "principle": principle.model_dump(),
        "scale": fit_calibration(held_out_N),  # turns differences of raw scores into log-odds
        "mean": mean,
        "pairs": len(train),
        "held_out": asdict(measured),
        "fit": fit.model_dump(),
        "labels": dict(origin or {}),
    }
    with publish_folder(folder, meta=meta) as staging:
        save(staging)
    return PreferenceModelReport(principle=principle, pairs=len(train), accuracy=measured)


def _train_head(
    preferences: Sequence[Preference], train: Sequence[Preference], fit: PreferenceTrainingConfig, device: str
) -> Trained:
    """Train a `PreferenceHead` on the embeddings of a CLIP."""
    encoder: dict[str, Json] = {"model": fit.model, "pretrained": fit.pretrained} if fit.model else OPENAI_CLIP
    clip = load_clip_encoder(**encoder, device=device)
    samples = _unique_samples(preferences)
    row_of = dict(zip((s.id for s in samples), compute_features(clip, samples), strict=True))
    feature_BD = torch.stack([row_of[sample.id] for sample in _unique_samples(train)])
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(fit.seed)
        head = PreferenceHead(clip.width, fit.hidden)
    head.mean, head.deviation = feature_BD.mean(dim=0), feature_BD.std(dim=0).clamp(min=1e-6)

    def score(samples: Sequence[Sample]) -> torch.Tensor:
        return head(torch.stack([row_of[sample.id] for sample in samples]))

    optimize(score, list(head.parameters()), train, fit)
    return score, lambda path: save_file(head.state_dict(), path / HEAD_FILE), {"encoder": encoder}


def _train_text(train: Sequence[Preference], fit: PreferenceTrainingConfig, device: str) -> Trained:
    """Train a language model with one output."""
    assert fit.model is not None
    with TemporaryDirectory() as scratch, torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(fit.seed)  # for the weights of the new head and the LoRA
        base = load_pretrained(AutoModelForSequenceClassification, fit.model, num_labels=1, dtype=torch.float32)
        base.save_pretrained(scratch)
        tokenizer = load_tokenizer(fit.model, embeddings=base.config.get_text_config().vocab_size)
        tokenizer.save_pretrained(scratch)
        del base
        scorer = RewardModel(scratch, device=device, batch_size=fit.batch_size)
        scorer.model.requires_grad_(True)
        if fit.lora_rank:
            rank = fit.lora_rank
            has_conv1d = any(isinstance(module, Conv1D) for module in scorer.model.modules())  # GPT-2's layers
            lora = LoraConfig(
                task_type="SEQ_CLS", r=rank, lora_alpha=rank, target_modules="all-linear", fan_in_fan_out=has_conv1d
            )
            scorer.model = get_peft_model(scorer.model, lora)
        optimize(scorer.values, [p for p in scorer.model.parameters() if p.requires_grad], train, fit)
        if fit.lora_rank:
            scorer.model = scorer.model.merge_and_unload()

    def save(path: Path) -> None:
        scorer.model.save_pretrained(path)
        tokenizer.save_pretrained(path)

    return scorer.score, save, {}


def optimize(
    score: ScoreFn,
    parameters: list[torch.nn.Parameter],
    preferences: Sequence[Preference],
    fit: PreferenceTrainingConfig,
) -> None:
    """Minimize the Bradley-Terry loss of `score` over `parameters`, with AdamW and a cosine schedule.

    Raises:
        TrainingError: the loss is not finite.
    """
    optimizer = torch.optim.AdamW(parameters, lr=fit.learning_rate, weight_decay=fit.weight_decay)
    generator = torch.Generator().manual_seed(fit.seed)
    batches = [
        [preferences[i] for i in part.tolist()]
        for _ in range(fit.epochs)
        for part in torch.randperm(len(preferences), generator=generator).split(fit.batch_size)
    ]
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, max(1, len(batches)))
    for batch in batches:
        value_B = score([p.winner for p in batch] + [p.loser for p in batch])
        margin_B = torch.tensor([p.margin if fit.margins else 0.0 for p in batch], device=value_B.device)
        winner_B, loser_B = value_B.chunk(2)
        loss_B, _ = bradley_terry_loss(winner_B, loser_B, margin_B)
        loss = loss_B.mean()
        if not loss.isfinite():
            raise TrainingError("the loss of a preference model is not finite; lower --learning-rate")
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()


def compute_score_differences(score: ScoreFn, preferences: Sequence[Preference]) -> np.ndarray:
    """Return the score of each pair's winner minus that of its loser, [N]."""
    with torch.no_grad():
        value_B = score([p.winner for p in preferences] + [p.loser for p in preferences])
    winner_N, loser_N = value_B.double().cpu().chunk(2)
    return (winner_N - loser_N).numpy()


def _unique_samples(preferences: Sequence[Preference]) -> list[Sample]:
    """List the samples of the pairs, each once."""
    return list({s.id: s for p in preferences for s in (p.winner, p.loser)}.values())
