"""The public HTTP API: five endpoints for `gradio_client`. All other events of the page are private."""

from __future__ import annotations

from collections.abc import Callable

import gradio as gr

from raftdiff.app.arena.agreement import compute_agreements
from raftdiff.app.arena.arena import Arena
from raftdiff.app.arena.leaderboard import compute_standings
from raftdiff.app.training.votes import save_blind_test
from raftdiff.config.loading import validate_settings

from .archive import iter_image_metadata, to_data_url
from .comparison import generate_comparison
from .models import BASE, ModelVariant
from .security import ENDPOINTS
from .settings import ComparisonSettings, fill_image_settings
from .voting import Voting
from .workspace import Workspace


def add_endpoints(workspace: Workspace, voting: Voting) -> None:
    """Register the public endpoints, which use the selected model and its last project. Call it inside `gr.Blocks`."""

    def get_arena() -> Arena:
        return voting.get_arena(voting.find_latest(), ranks_loras=True)  # which fills the leaderboard

    def list_models() -> dict:
        """List the base model, the LoRAs and the rewards."""
        models = workspace.refresh()
        return {"base": models.name, "loras": list(models.loras), "rewards": models.reward_names}

    def compare(settings: dict) -> list:
        """Generate a comparison. The settings are the fields of `raftdiff.app.settings.ComparisonSettings`."""
        validated = validate_settings(ComparisonSettings, settings, where="settings")
        models = workspace.refresh()
        filled = fill_image_settings(validated, models, workspace.defaults.image_settings)
        *_, rows = generate_comparison(filled, models)
        return [{**record, "image": to_data_url(image.png)} for record, image in iter_image_metadata(rows)]

    def pair() -> dict:
        """Return a blind pair of images, and the token to vote on it."""
        arena = get_arena()
        issued = arena.next_pair() or arena.generate_pair()
        images = {"left": to_data_url(issued.left.png), "right": to_data_url(issued.right.png)}
        return {"token": issued.token, "prompt": issued.prompt, **images}

    def vote(token: str, choice: str) -> dict:
        """Vote `left`, `right`, `tie` or `bad` on a pair. Returns the model and the scores of each side."""
        arena = get_arena()
        recorded = arena.votes.record(token, choice)
        save_blind_test(arena)
        return {
            "counted": recorded.choice,
            "left": {"model": recorded.left, "scores": recorded.left_scores},
            "right": {"model": recorded.right, "scores": recorded.right_scores},
        }

    def leaderboard() -> dict:
        """Return the standings of the models, and how often each reward agrees with the votes."""
        arena = get_arena()
        votes = arena.votes.all()
        standings = compute_standings(votes, arena.models.compute_id(ModelVariant(name=BASE)))
        agreements = compute_agreements(votes, arena.models.penalties)
        return {
            "standings": [vars(standing) for standing in standings],
            "agreements": [vars(agreement) | {"share": agreement.rate} for agreement in agreements],
        }

    functions: tuple[Callable[..., object], ...] = (list_models, compare, pair, vote, leaderboard)
    for name, function in zip(ENDPOINTS, functions, strict=True):
        gr.api(function, api_name=name, concurrency_limit=None)
