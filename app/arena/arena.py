"""Blind pairs of images to vote on. The next pair is generated while people look at the current one.

A model learns from votes on two of its own images, and is judged by votes that compare it with another model.
"""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from itertools import combinations

from raftdiff.app.comparison import make_progress_callback
from raftdiff.app.device import StatusFn, ignore_status
from raftdiff.app.models import BASE, GeneratedImage, ImageSettings, ModelManager, ModelVariant
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Prompt
from raftdiff.functional.preferences import choose_held_out_prompts

from .leaderboard import compute_information_gain
from .votes import Pair, PairSide, VoteStore

READY = 2  # pairs to prepare in advance
SHARED = 3  # one in this many pairs comes from other raters
COMPARED = 3  # one in this many pairs compares two models, if there are two
HELD_OUT_FRACTION = 0.2  # share of the prompts whose votes are not trained on

Sides = Sequence[tuple[ModelVariant, GeneratedImage]]
"""Two images, each with its model."""


class Arena:
    """Generates pairs and issues them for voting.

    Args:
        prompts: prompts to choose from, all with the same probability.
        settings: those of all images.
    """

    def __init__(self, models: ModelManager, votes: VoteStore, prompts: Sequence[Prompt], settings: ImageSettings):
        self.models, self.votes, self.settings = models, votes, settings
        self.learner = BASE
        """The name of the model that people vote on two images of."""
        held_out = (
            choose_held_out_prompts([prompt.id for prompt in prompts], HELD_OUT_FRACTION) if len(prompts) > 1 else ()
        )
        self._prompts = [prompt.text for prompt in prompts]
        self.held_out = [prompt.text for prompt in prompts if prompt.id in held_out] or self._prompts
        self._identities: dict[str, str] = {}
        self._ready: deque[Pair] = deque()
        self._chance = secrets.SystemRandom()

    def take(self, rater: str = "") -> Pair | None:
        """Return a pair that exists already, or None: a prepared one that nobody has seen, or for someone with a name,
        every `SHARED`th time, one that others have voted on. That shows how far people agree."""
        if rater and self._chance.randrange(SHARED) == 0 and (pair := self.votes.next_unrated_pair(rater)):
            return pair
        with suppress(IndexError):
            return self._ready.popleft()
        return None

    def prepare(self) -> None:
        """Prepare a pair, unless enough are ready or the device is busy."""
        if len(self._ready) < READY and not self.models.device.busy:
            with suppress(ConfigError):  # the next request fails too, and shows why
                self._ready.append(self.draw())

    def draw(self, on_status: StatusFn = ignore_status) -> Pair:
        """Generate two images for a random prompt: of the learner from two seeds, or of two models from one seed.

        Two models are compared on prompts whose votes are not trained on.

        Raises:
            Busy, Cancelled, ConfigError, WeightsError: as in a comparison.
        """
        seeds = [self._chance.randrange(2**31) for _ in range(2)]
        contenders = {contender.name: contender for contender in self.models.variants()}
        if len(contenders) > 1 and self._chance.randrange(COMPARED) == 0:
            prompt = self._chance.choice(self.held_out)
            parts = [(model, seeds[:1]) for model in self._choose_models(list(contenders.values()))]
        else:
            prompt = self._chance.choice(self._prompts)
            parts = [(contenders[self.learner], seeds)]
        sides: list[tuple[ModelVariant, GeneratedImage]] = []
        with self.models.device.acquire(on_status):
            for part, (model, of_model) in enumerate(parts):
                progress = make_progress_callback(on_status, "the next pair", part, len(parts))
                images = self.models.draw(model, prompt, of_model, self.settings, progress=progress, keep=False)
                sides += [(model, image) for image in images]
        return self._issue(prompt, sides, self.settings)

    def send(self, prompt: str, sides: Sides, settings: ImageSettings) -> None:
        """Let the next person vote on two images that exist already."""
        self._ready.appendleft(self._issue(prompt, sides, settings))

    def _choose_models(self, contenders: Sequence[ModelVariant]) -> tuple[ModelVariant, ModelVariant]:
        """Choose the two models whose strengths the next vote tells most about."""
        gain_MM = compute_information_gain(self.votes.all(), [self._identify(contender) for contender in contenders])
        matches = list(combinations(range(len(contenders)), 2))
        self._chance.shuffle(matches)  # so that chance decides between equals
        i, j = max(matches, key=lambda match: gain_MM[match])
        return contenders[i], contenders[j]

    def _issue(self, prompt: str, sides: Sides, settings: ImageSettings) -> Pair:
        """Make a pair of two images, on random sides."""
        left, right = (
            PairSide(model=self._identify(contender), seed=image.sample.seed, scores=image.scores, png=image.png)
            for contender, image in self._chance.sample(sides, 2)
        )
        return self.votes.issue(prompt, left, right, vars(settings))

    def _identify(self, contender: ModelVariant) -> str:
        if contender.name not in self._identities:  # hashed once: the files may change after they were loaded
            self._identities[contender.name] = self.models.identity(contender)
        return self._identities[contender.name]
