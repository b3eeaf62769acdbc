"""Generate blind pairs of images to vote on.

Pairs from a single model provide on-policy preference data. Pairs from two models rank them on the leaderboard.
"""

from __future__ import annotations

import math
import secrets
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import combinations, cycle

from raftdiff.app.comparison import make_progress_callback
from raftdiff.app.device import Cancelled, StatusFn, ignore_status
from raftdiff.app.models import BASE, ImageSettings, ModelManager, ModelVariant
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Prompt
from raftdiff.functional.intervals import MIN_COUNT
from raftdiff.functional.preferences import choose_held_out_prompts
from raftdiff.functional.spellings import label_spellings

from .blind_votes import MAX_MISSING_VOTES, Tally, estimate_missing_votes, tally_votes
from .leaderboard import compute_information_gain
from .votes import MAX_OPEN_PAIRS, Pair, PairSide, Vote, VoteStore

NUM_PREFETCHED = 2  # pairs
SHARED_PAIR_PROBABILITY = 1 / 3  # that a named rater gets a pair that others have voted on
TWO_MODEL_PROBABILITY = 1 / 3  # that a pair compares two models, if a LoRA is available
HELD_OUT_FRACTION = 0.2  # of the prompts; runs on the votes do not sample them
NUM_BLIND_VOTES = 20  # on a new LoRA against its predecessor, before any other pair


class Arena:
    """Generates pairs and issues them for voting.

    Args:
        models: the app's models.
        votes: stores the pairs and votes.
        prompts: the prompts, which are sampled uniformly.
        settings: the sampling settings of all images.
        current_model: the name of the model whose images are voted on. A LoRA begins with a blind test.
        predecessor: the name of the model from which that LoRA was trained.
        ranks_loras: whether some pairs compare any LoRAs of `models`, while `current_model` is the base model.
    """

    def __init__(
        self,
        models: ModelManager,
        votes: VoteStore,
        prompts: Sequence[Prompt],
        settings: ImageSettings,
        *,
        current_model: str = BASE,
        predecessor: str = BASE,
        ranks_loras: bool = True,
    ):
        self.models = models
        self.votes = votes
        self.settings = settings
        self.ranks_loras = ranks_loras
        variants = {variant.name: variant for variant in models.variants()}
        self.current_model = variants[current_model]
        self.predecessor = variants[predecessor]
        prompts = list({prompt.text: prompt for prompt in prompts}.values())  # the app has one input image for a text
        self.prompts = [prompt.text for prompt in prompts]
        self._has_input_images = any(prompt.input_images for prompt in prompts)
        self.held_out_prompts = self.prompts
        labels = label_spellings(prompts)
        if len(set(labels)) > 1:
            held_out_ids = choose_held_out_prompts(labels, HELD_OUT_FRACTION)
            held_out = [text for text, label in zip(self.prompts, labels, strict=True) if label in held_out_ids]
            self.held_out_prompts = held_out or self.prompts
        # The test is over prompts, so each of its first votes gets another. Ids are hashes, and mix the topics.
        others = [prompt.text for prompt in sorted(prompts, key=lambda prompt: prompt.id)]
        num_compared = max(len(self.held_out_prompts), NUM_BLIND_VOTES)
        self.comparison_prompts = list(dict.fromkeys([*self.held_out_prompts, *others]))[:num_compared]
        """The prompts on which two models are compared: the held-out ones, and others if those are too few to tell."""
        self.issued_tokens: deque[str] = deque(maxlen=MAX_OPEN_PAIRS)
        self._prefetched: deque[Pair] = deque()
        self._rng = secrets.SystemRandom()
        # In turns, because a comparison is as certain as the number of its prompts allows.
        self._comparison_order = cycle(self._rng.sample(self.comparison_prompts, len(self.comparison_prompts)))

    def build_prompt(self, text: str) -> Prompt:
        """Build a prompt, which has input images only if the arena's prompts do."""
        return self.models.build_prompt(text) if self._has_input_images else Prompt(text=text)

    @property
    def is_blind_test(self) -> bool:
        """Whether every pair compares `current_model` with its predecessor, because they have too few votes."""
        if self.current_model.name == BASE:
            return False
        tally = self.compare_with_predecessor()
        min_prompts = min(MIN_COUNT, len(self.comparison_prompts))
        return tally.votes < NUM_BLIND_VOTES or tally.prompts < min_prompts

    @property
    def needs_blind_votes(self) -> bool:
        """Whether the blind test is under way, or so nearly decided that it continues."""
        return self.is_blind_test or (self.count_missing_votes() or math.inf) <= NUM_BLIND_VOTES

    def count_missing_votes(self) -> int | None:
        """Estimate the votes that an open blind test lacks. None if there is none, or no decision is in sight."""
        if self.current_model.name == BASE:
            return None
        tally = self.compare_with_predecessor()
        num_prompts = tally.prompts + MAX_MISSING_VOTES if len(self.prompts) == 1 else len(self.comparison_prompts)
        return estimate_missing_votes(tally, num_prompts) if tally.outcome == "open" else None

    def list_new_votes(self) -> list[Vote]:
        """Return the votes with a winner that `current_model` has not learned."""
        return [vote for vote in self.votes.all() if vote.has_winner and self.is_new(vote)]

    def is_new(self, vote: Vote) -> bool:
        """Return whether a vote is from after the training of `current_model`: for a LoRA, on one of its images."""
        return self.current_model.name == BASE or self.models.compute_id(self.current_model) in (vote.left, vote.right)

    def compare_with_predecessor(self) -> Tally:
        """Count and test the votes between `current_model`, which must be a LoRA, and its predecessor."""
        previous = self.models.compute_id(self.predecessor)
        current = self.models.compute_id(self.current_model)
        votes = [vote for vote in self.votes.all() if {vote.left, vote.right} == {previous, current}]
        if len(self.prompts) == 1:  # seeds then take the place of prompts, as in a run's evaluation
            votes = [replace(vote, prompt=vote.token) for vote in votes]
        return tally_votes(votes, current)

    def next_pair(self, rater: str = "", browser: str | None = None) -> Pair | None:
        """Get a pair without generating images.

        Args:
            rater: the rater's name. Named raters sometimes get a pair that others have voted on, to measure
                inter-rater agreement. A blind test needs new pairs instead.
            browser: the id of the rater's browser.

        Returns:
            A shared or prefetched pair, or None if none is available.
        """
        if rater and self._rng.random() < SHARED_PAIR_PROBABILITY and not self.needs_blind_votes:
            pair = self.votes.next_unrated_pair(rater, browser)
            if pair is not None:
                return pair
        with suppress(IndexError):
            return self._prefetched.popleft()
        return None

    def prefetch(self) -> None:
        """Generate a pair in advance, unless enough are ready or the device is busy."""
        if len(self._prefetched) < NUM_PREFETCHED and not self.models.device_queue.busy:
            with suppress(ConfigError, Cancelled):  # the next request fails too, and shows why
                self._prefetched.append(self.generate_pair())

    def generate_pair(self, on_status: StatusFn = ignore_status) -> Pair:
        """Generate a pair for a random prompt.

        Returns:
            Two images from `current_model` with different seeds, or from two models with the same seed. Two models
            are only compared on `comparison_prompts`. The prompt has the triggers of both.

        Raises:
            RaftdiffError: see `generate_comparison`.
        """
        seeds = [self._rng.randrange(2**31) for _ in range(2)]
        can_compare = self.current_model.name != BASE or (self.ranks_loras and bool(self.models.loras))
        if self.needs_blind_votes or (can_compare and self._rng.random() < TWO_MODEL_PROBABILITY):
            prompt = next(self._comparison_order)
            tasks = [(model, seeds[:1]) for model in self._choose_models()]
        else:
            prompt = self._rng.choice(self.prompts)
            tasks = [(self.current_model, seeds)]
        loras = [name for model, _ in tasks for name, _ in model.weights]
        prompt = self.models.add_triggers(prompt, sorted(loras), self.prompts.index(prompt))
        generate = partial(self.models.generate, cache=False, with_input_images=self._has_input_images)
        sides = []
        with self.models.device_queue.acquire(on_status):
            for index, (model, model_seeds) in enumerate(tasks):
                progress = make_progress_callback(on_status, "the next pair", index, len(tasks))
                images = generate(model, prompt, model_seeds, self.settings, progress=progress)
                model_id = self.models.compute_id(model)
                for image in images:
                    sides.append(PairSide(model=model_id, seed=image.sample.seed, scores=image.scores, png=image.png))
        left, right = self._rng.sample(sides, 2)
        pair = self.votes.issue(prompt, left, right, vars(self.settings))
        self.issued_tokens.append(pair.token)
        return pair

    def _choose_models(self) -> tuple[ModelVariant, ModelVariant]:
        """Choose the current LoRA and its predecessor, or else the models with the highest information gain."""
        if self.current_model.name != BASE:
            return self.predecessor, self.current_model
        variants = self.models.variants()
        model_ids = [self.models.compute_id(variant) for variant in variants]
        gain_MM = compute_information_gain(self.votes.all(), model_ids)
        matches = list(combinations(range(len(variants)), 2))
        self._rng.shuffle(matches)  # break ties randomly
        i, j = max(matches, key=lambda match: gain_MM[match])
        return variants[i], variants[j]
