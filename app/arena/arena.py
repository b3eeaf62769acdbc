"""Generate blind pairs of images to vote on.

Pairs from a single model provide on-policy preference data. Pairs from two models rank them on the leaderboard.
"""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import combinations, cycle

from raftdiff.app.comparison import make_progress_callback
from raftdiff.app.device import StatusFn, ignore_status
from raftdiff.app.models import BASE, GeneratedImage, ImageSettings, ModelManager, ModelVariant
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Prompt
from raftdiff.functional.intervals import MIN_COUNT
from raftdiff.functional.preferences import choose_held_out_prompts

from .leaderboard import Standing, compute_information_gain, compute_standings
from .votes import Pair, PairSide, VoteStore

NUM_PREFETCHED = 2  # pairs
SHARED_PAIR_PROBABILITY = 1 / 3  # that a named rater gets a pair that others have voted on
TWO_MODEL_PROBABILITY = 1 / 3  # that a pair compares two models, if a LoRA is available
HELD_OUT_FRACTION = 0.2  # of the prompts; runs on the votes do not sample them
NUM_BLIND_VOTES = 20  # on a new LoRA against the base model, before any other pair

Sides = Sequence[tuple[ModelVariant, GeneratedImage]]
"""Two images, each with its model."""


class Arena:
    """Generates pairs and issues them for voting.

    Args:
        models: the app's models.
        votes: stores the pairs and votes.
        prompts: the prompts, which are sampled uniformly.
        settings: the sampling settings of all images.
    """

    def __init__(self, models: ModelManager, votes: VoteStore, prompts: Sequence[Prompt], settings: ImageSettings):
        self.models = models
        self.votes = votes
        self.settings = settings
        self.current_model = BASE
        """The name of the model that generates single-model pairs."""
        prompts = list({prompt.text: prompt for prompt in prompts}.values())  # the app has one input image for a text
        self.prompts = [prompt.text for prompt in prompts]
        self.held_out_prompts = self.prompts
        if len(prompts) > 1:
            held_out_ids = choose_held_out_prompts([prompt.id for prompt in prompts], HELD_OUT_FRACTION)
            self.held_out_prompts = [prompt.text for prompt in prompts if prompt.id in held_out_ids] or self.prompts
        self.comparison_prompts = self.held_out_prompts if len(self.held_out_prompts) >= MIN_COUNT else self.prompts
        """The prompts on which two models are compared: the held-out ones, or all if those are too few to tell."""
        self._model_ids: dict[str, str] = {}
        self._prefetched: deque[Pair] = deque()
        self._rng = secrets.SystemRandom()
        # In turns, because a comparison is as certain as the number of its prompts allows.
        self._comparison_order = cycle(self._rng.sample(self.comparison_prompts, len(self.comparison_prompts)))

    def switch_model(self, name: str) -> None:
        """Make a LoRA the `current_model`. Pairs then compare it with the base model, up to `NUM_BLIND_VOTES` votes."""
        if name != self.current_model:
            self.current_model = name
            self._prefetched.clear()

    def compare_with_base(self) -> Standing | None:
        """Rate `current_model` by the votes between it and the base model. Returns None if there are none."""
        variants = {variant.name: variant for variant in self.models.variants()}
        base = self._get_model_id(variants[BASE])
        current = self._get_model_id(variants[self.current_model])
        votes = [vote for vote in self.votes.all() if {vote.left, vote.right} == {base, current}]
        if len(self.prompts) == 1:  # seeds then take the place of prompts, as in a run's evaluation
            votes = [replace(vote, prompt=vote.token) for vote in votes]
        return next((standing for standing in compute_standings(votes, base) if standing.model == current), None)

    def next_pair(self, rater: str = "") -> Pair | None:
        """Get a pair without generating images.

        Args:
            rater: the rater's name. Named raters sometimes get a pair that others have voted on, to measure
                inter-rater agreement.

        Returns:
            A shared or prefetched pair, or None if none is available.
        """
        if rater and self._rng.random() < SHARED_PAIR_PROBABILITY:
            pair = self.votes.next_unrated_pair(rater)
            if pair is not None:
                return pair
        with suppress(IndexError):
            return self._prefetched.popleft()
        return None

    def prefetch(self) -> None:
        """Generate a pair in advance, unless enough are ready or the device is busy."""
        if len(self._prefetched) < NUM_PREFETCHED and not self.models.device_queue.busy:
            with suppress(ConfigError):  # the next request fails too, and shows why
                self._prefetched.append(self.generate_pair())

    def generate_pair(self, on_status: StatusFn = ignore_status) -> Pair:
        """Generate a pair for a random prompt.

        Args:
            on_status: called with the progress.

        Returns:
            Two images from `current_model` with different seeds, or from two models with the same seed. Two models
            are only compared on `comparison_prompts`. The prompt has the triggers of both.

        Raises:
            RaftdiffError: see `generate_comparison`.
        """
        seeds = [self._rng.randrange(2**31) for _ in range(2)]
        variants = {variant.name: variant for variant in self.models.variants()}
        if self._needs_blind_votes():
            prompt = next(self._comparison_order)
            tasks = [(variants[name], seeds[:1]) for name in (BASE, self.current_model)]
        elif len(variants) > 1 and self._rng.random() < TWO_MODEL_PROBABILITY:
            prompt = next(self._comparison_order)
            tasks = [(model, seeds[:1]) for model in self._choose_models(list(variants.values()))]
        else:
            prompt = self._rng.choice(self.prompts)
            tasks = [(variants[self.current_model], seeds)]
        loras = [name for model, _ in tasks for name, _ in model.weights]
        prompt = self.models.add_triggers(prompt, sorted(loras), self.prompts.index(prompt))
        sides: list[tuple[ModelVariant, GeneratedImage]] = []
        with self.models.device_queue.acquire(on_status):
            for index, (model, model_seeds) in enumerate(tasks):
                progress = make_progress_callback(on_status, "the next pair", index, len(tasks))
                images = self.models.generate(model, prompt, model_seeds, self.settings, progress=progress, cache=False)
                sides += [(model, image) for image in images]
        return self._issue(prompt, sides, self.settings)

    def add_pair(self, prompt: str, sides: Sides, settings: ImageSettings) -> None:
        """Queue two existing images as the next pair."""
        self._prefetched.appendleft(self._issue(prompt, sides, settings))

    def _needs_blind_votes(self) -> bool:
        if self.current_model == BASE:
            return False
        standing = self.compare_with_base()
        min_prompts = min(MIN_COUNT, len(self.comparison_prompts))
        return standing is None or standing.votes < NUM_BLIND_VOTES or standing.prompts < min_prompts

    def _choose_models(self, variants: Sequence[ModelVariant]) -> tuple[ModelVariant, ModelVariant]:
        """Choose the two models for which a vote has the highest expected information gain."""
        model_ids = [self._get_model_id(variant) for variant in variants]
        gain_MM = compute_information_gain(self.votes.all(), model_ids)
        matches = list(combinations(range(len(variants)), 2))
        self._rng.shuffle(matches)  # break ties randomly
        i, j = max(matches, key=lambda match: gain_MM[match])
        return variants[i], variants[j]

    def _issue(self, prompt: str, sides: Sides, settings: ImageSettings) -> Pair:
        """Store two images as a pair, in random order."""
        pair_sides = []
        for variant, image in self._rng.sample(sides, 2):
            model_id = self._get_model_id(variant)
            pair_sides.append(PairSide(model=model_id, seed=image.sample.seed, scores=image.scores, png=image.png))
        left, right = pair_sides
        return self.votes.issue(prompt, left, right, vars(settings))

    def _get_model_id(self, variant: ModelVariant) -> str:
        if variant.name not in self._model_ids:  # hashed once: the files may change after they were loaded
            self._model_ids[variant.name] = self.models.compute_id(variant)
        return self._model_ids[variant.name]
