"""The API for programs: five endpoints for gradio_client. All other calls of the page are private."""

from __future__ import annotations

from collections.abc import Callable

import gradio as gr

from raftdiff.app.arena.arena import Arena
from raftdiff.app.arena.leaderboard import compute_agreements, compute_standings
from raftdiff.config.loading import validate_settings

from .comparison import ComparisonSettings, generate_comparison, iter_image_records, to_data_url
from .models import BASE, ModelManager, ModelVariant
from .security import ENDPOINTS


def add_endpoints(models: ModelManager, arena: Arena) -> None:
    """Add the endpoints to the page that is being built."""

    def list_models() -> dict:
        """List the base model, the LoRAs and the rewards."""
        return {"base": models.model.path, "loras": list(models.loras), "rewards": models.reward_names}

    def compare(settings: dict) -> list:
        """Generate a comparison. The settings are the fields of `raftdiff.app.comparison.ComparisonSettings`."""
        *_, rows = generate_comparison(validate_settings(ComparisonSettings, settings, where="settings"), models)
        return [{**about, "image": to_data_url(image.png)} for about, image in iter_image_records(rows)]

    def pair() -> dict:
        """Return a blind pair of images, and the token to vote on it."""
        issued = arena.take() or arena.draw()
        images = {"left": to_data_url(issued.left.png), "right": to_data_url(issued.right.png)}
        return {"token": issued.token, "prompt": issued.prompt, **images}

    def vote(token: str, choice: str) -> dict:
        """Vote `left`, `right`, `tie` or `bad` on a pair. Returns the model and the scores of each side."""
        counted = arena.votes.record(token, choice)
        sides = {
            side: {"model": getattr(counted, side), "scores": getattr(counted, f"{side}_scores")}
            for side in ("left", "right")
        }
        return {"counted": counted.choice, **sides}

    def leaderboard() -> dict:
        """Return the standings of the models, and how often each reward agrees with the votes."""
        votes = arena.votes.all()
        ranked = compute_standings(votes, models.identity(ModelVariant(name=BASE)))
        return {
            "standings": [vars(s) for s in ranked],
            "agreements": [vars(a) | {"share": a.share} for a in compute_agreements(votes)],
        }

    functions: tuple[Callable[..., object], ...] = (list_models, compare, pair, vote, leaderboard)
    for name, function in zip(ENDPOINTS, functions, strict=True):
        gr.api(function, api_name=name, concurrency_limit=None)
