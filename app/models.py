"""The models of the app: one pipeline, loaded once, and the LoRAs that are switched and mixed on it."""

from __future__ import annotations

import hashlib
import io
import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from diffusers.utils import set_adapter_layers, set_weights_and_activate_adapters
from PIL import Image

from raftdiff.config.schema import ModelConfig
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Prompt, Sample
from raftdiff.loop.run import load_export_adapter
from raftdiff.loop.scoring import score_in_batches
from raftdiff.pipelines.diffusion.configuration import configure_pipeline
from raftdiff.pipelines.diffusion.guidance import GuidanceArgument
from raftdiff.pipelines.diffusion.introspection import check_pipeline, get_size_multiple
from raftdiff.pipelines.diffusion.label_pipelines import add_prompt_interface, is_unconditional
from raftdiff.pipelines.diffusion.loading import load_pipeline
from raftdiff.pipelines.diffusion.sampler import DiffusionSampler
from raftdiff.pipelines.lora.apply import attach_lora
from raftdiff.pipelines.lora.files import base_differs, hash_base_weights, list_weight_files
from raftdiff.pipelines.lora.lora import list_adapters
from raftdiff.pipelines.pipeline_utils import get_denoiser
from raftdiff.reporting.images import make_frame_strip
from raftdiff.runtime.memory import list_modules
from raftdiff.storage.checkpoints import Checkpoint, CheckpointManager

from .device import DeviceQueue

BASE = "base"
KEPT_PIXELS = 160 << 20  # in the cache of generated images: 480 MiB
PREVIEWED = 0.4  # share of the denoising steps after which previews choose the best candidate

ProgressFn = Callable[[int, int], None]
"""Called with the denoising steps done and in total. May raise `Cancelled`."""


@dataclass(frozen=True, kw_only=True)
class LoraFile:
    """A LoRA, and the name that the app shows for it.

    LoraFile(name="demo", path=Path("runs/demo/lora"))
    """

    name: str
    path: Path
    checkpoint: Checkpoint | None = None
    """Replaces the weights by those of another round."""


@dataclass(frozen=True, kw_only=True)
class ModelVariant:
    """A model that takes part in a comparison: the base model, a LoRA, or a weighted mix of LoRAs.

    ModelVariant(name="mix", weights=(("aesthetic", 0.7), ("clip", 0.5)))
    """

    name: str
    weights: tuple[tuple[str, float], ...] = ()


@dataclass(frozen=True, kw_only=True)
class ImageSettings:
    """Settings for generating an image. None stands for the pipeline's default."""

    steps: int = 25
    guidance: float | None = None
    height: int | None = None
    width: int | None = None


@dataclass(frozen=True, kw_only=True)
class GeneratedImage:
    """An image with its scores. Rewards that failed on it are absent."""

    sample: Sample
    scores: Mapping[str, float] = field(default_factory=dict)
    tried: frozenset[str] = frozenset()
    """The rewards that have scored it or failed."""

    @property
    def image(self) -> Image.Image:
        return Image.fromarray(make_frame_strip(self.sample).permute(1, 2, 0).numpy())

    @property
    def png(self) -> bytes:
        data = io.BytesIO()
        self.image.save(data, "PNG")
        return data.getvalue()


class ModelManager:
    """One base model, the LoRAs for it, and the rewards that score its images.

    Args:
        model: the base model, which is loaded immediately.
        loras: each is loaded when it is first used, and stays loaded.
        prompts: known prompts with pictures, for a model that makes images from them.
        batch_size: images of one prompt to generate at once.
        waiting: number of requests that may wait for the device.

    Raises:
        WeightsError: the base model cannot be loaded.
    """

    def __init__(
        self,
        model: ModelConfig,
        loras: Sequence[LoraFile],
        rewards: Sequence[Reward] = (),
        *,
        prompts: Sequence[Prompt] = (),
        device: str = "cpu",
        pipeline: Any = None,
        batch_size: int = 4,
        waiting: int = 8,
    ):
        self.model = model
        self.pipeline = add_prompt_interface(load_pipeline(model, device) if pipeline is None else pipeline)
        check_pipeline(self.pipeline)
        configure_pipeline(self.pipeline, model)
        self.denoiser = get_denoiser(self.pipeline)
        self.is_unconditional = is_unconditional(type(self.pipeline))
        """Whether only rewards read prompts, so that there need be none."""
        for component in self.pipeline.components.values():
            if isinstance(component, torch.nn.Module):
                component.requires_grad_(False).eval()
        self.loras = {lora.name: lora for lora in loras}
        self.rewards = list(rewards)
        self._pictured = {prompt.text: prompt for prompt in prompts if prompt.input_images}
        self.device = DeviceQueue(waiting)
        self.guidance = GuidanceArgument(self.pipeline)
        self.multiple = get_size_multiple(self.pipeline, self.denoiser)
        self.fingerprint = hash_base_weights(self.denoiser)
        self._batch_size = batch_size
        self._adapters: dict[str, str] = {}
        self._rounds: dict[str, LoraFile] = {}
        self._cache: OrderedDict[tuple, GeneratedImage] = OrderedDict()

    # -- names ----------------------------------------------------------------------------------------------------

    @property
    def reward_names(self) -> list[str]:
        return [reward.name for reward in self.rewards]

    def variants(self) -> list[ModelVariant]:
        """The base model, and each LoRA by itself."""
        return [ModelVariant(name=BASE), *(ModelVariant(name=name, weights=((name, 1.0),)) for name in self.loras)]

    def identity(self, contender: ModelVariant) -> str:
        """The name with a hash of the weights, which separates the votes on two LoRAs of the same name."""
        digest = hashlib.sha256(self.fingerprint.encode())
        for name, weight in contender.weights:
            digest.update(f"{weight:g}".encode())
            for file in list_weight_files(self.loras[name].path):
                digest.update(file.read_bytes())
        return f"{contender.name}@{digest.hexdigest()[:8]}"

    def find_mismatched_loras(self) -> list[str]:
        """List the LoRAs that were trained on other base weights, or that cannot be read, with a line for each."""
        lines = []
        for lora in self.loras.values():
            try:
                if base_differs(self.denoiser, lora.path):
                    lines.append(f"{lora.name} was trained on different weights than this base model")
            except WeightsError as error:
                lines.append(str(error))
        return lines

    def add_lora(self, lora: LoraFile) -> None:
        """Offer another LoRA. It is loaded when it is first used.

        Raises:
            WeightsError: the file cannot be read.
        """
        base_differs(self.denoiser, lora.path)
        self.loras[lora.name] = lora

    def get_round_lora(self, name: str, round: int) -> str:
        """Return the name of a LoRA as it was after another round of its run.

        Raises:
            ResumeError: the run has no checkpoint of this round.
        """
        lora, named = self.loras[name], f"{name} round {round}"
        if named not in self._rounds:
            checkpoint = CheckpointManager(lora.path.parent / "checkpoints").load(round)
            self._rounds[named] = LoraFile(name=named, path=lora.path, checkpoint=checkpoint)
        return named

    def add_reward(self, reward: Reward) -> None:
        """Score all images with another reward from now on, also those in the cache."""
        if reward.name not in self.reward_names:
            self.rewards.append(reward)

    # -- images ---------------------------------------------------------------------------------------------------

    def prompt(self, text: str) -> Prompt:
        """The prompt with this text. It brings the pictures of the known prompt with this text, or of the first one."""
        known = self._pictured.get(text) or next(iter(self._pictured.values()), Prompt(text=text))
        return Prompt(text=text, input_images=known.input_images)

    def draw(
        self,
        contender: ModelVariant,
        prompt: str,
        seeds: Sequence[int],
        drawing: ImageSettings,
        *,
        progress: ProgressFn = lambda done, total: None,
        keep: bool = True,
    ) -> list[GeneratedImage]:
        """Generate and score an image for each seed, unless it is still in the cache.

        The caller must hold the device (`DeviceQueue.acquire`).

        Args:
            keep: whether to put the images into the cache. Not if nobody can ask for them again.

        Raises:
            Cancelled: by `progress`, or the app is shutting down.
            ConfigError: the pipeline does not support the size or the guidance scale.
            WeightsError: a LoRA cannot be loaded.
        """
        keys = {seed: (contender.weights, prompt, seed, drawing) for seed in seeds}
        images = {seed: self._cache[key] for seed, key in keys.items() if key in self._cache}
        missing = [seed for seed in dict.fromkeys(seeds) if seed not in images]
        if missing:
            sampler = self._sampler(drawing, progress, images=len(missing))
            with self._use_loras(contender):
                samples = self.device.compute(partial(sampler.sample, [self.prompt(prompt)] * len(missing), missing))
            self._batch_size = sampler.batch_size  # what fits is remembered
            images |= {sample.seed: GeneratedImage(sample=replace(sample, latents=None)) for sample in samples}
        for drawn in self._score(images.values()):
            images[drawn.sample.seed] = drawn
        for seed, key in keys.items() if keep else ():
            self._cache[key] = images[seed]
            self._cache.move_to_end(key)
        while len(self._cache) > 1 and sum(math.prod(kept.sample.size) for kept in self._cache.values()) > KEPT_PIXELS:
            self._cache.popitem(last=False)
        return [images[seed] for seed in seeds]

    def preview(
        self,
        contender: ModelVariant,
        prompt: str,
        seeds: Sequence[int],
        drawing: ImageSettings,
        reward: str,
        *,
        progress: ProgressFn = lambda done, total: None,
    ) -> list[float]:
        """Take the first denoising steps of an image for each seed, and score what the model then expects.

        Returns:
            A value of the reward for each seed, or minus infinity if it has none.

        Raises:
            Cancelled, ConfigError, WeightsError: as in `draw`, or the scheduler has no previews.
        """
        sampler, steps = self._sampler(drawing, progress, images=len(seeds)), round(PREVIEWED * drawing.steps)
        prompts = [self.prompt(prompt)] * len(seeds)
        with self._use_loras(contender):
            samples = self.device.compute(partial(sampler.preview, prompts, seeds, max(1, steps)))
        [scorer] = [one for one in self.rewards if one.name == reward]
        return self._values(samples, scorer).nan_to_num(-math.inf).tolist()

    def _sampler(self, drawing: ImageSettings, progress: ProgressFn, *, images: int) -> _Sampler:
        """What generates so many images, and reports each of their denoising steps."""
        call = dict(self.model.call_kwargs)
        if self.model.negative_prompt is not None:
            call["negative_prompt"] = self.model.negative_prompt
        for name in ("height", "width"):
            size = getattr(drawing, name) or getattr(self.model, name)
            if size is not None and size % self.multiple:
                raise ConfigError(f"{name} {size}: this model needs a multiple of {self.multiple} pixels")
            call |= {} if size is None else {name: size}
        sampler = _Sampler(
            self.pipeline,
            num_inference_steps=drawing.steps,
            guidance_scale=drawing.guidance,
            batch_size=self._batch_size,
            call_kwargs=call,
        )
        sampler.runner.progress_context = partial(
            _Steps(progress, self.device, images=images).progress_context, self.pipeline
        )
        return sampler

    def _score(self, images: Iterable[GeneratedImage]) -> list[GeneratedImage]:
        """Score images with the rewards that have not scored them yet. Returns those that have changed."""
        changed = {drawn.sample.seed: drawn for drawn in images if not drawn.tried.issuperset(self.reward_names)}
        for reward in self.rewards:
            waiting = [drawn for drawn in changed.values() if reward.name not in drawn.tried]
            values = self._values([drawn.sample for drawn in waiting], reward).tolist() if waiting else []
            for drawn, value in zip(waiting, values, strict=True):
                scores = {**drawn.scores, reward.name: value} if value == value else drawn.scores
                changed[drawn.sample.seed] = replace(drawn, scores=scores, tried=drawn.tried | {reward.name})
        return list(changed.values())

    def _values(self, samples: Sequence[Sample], reward: Reward) -> torch.Tensor:
        """The reward of each sample, [B], NaN where it fails."""
        return self.device.compute(partial(score_in_batches, samples, reward, max_failed=1.0))

    # -- adapters -------------------------------------------------------------------------------------------------

    @contextmanager
    def _use_loras(self, contender: ModelVariant) -> Iterator[None]:
        """Apply the contender's LoRAs by their weights while the context is open."""
        active = {self._load_adapter(name): weight for name, weight in contender.weights if weight}
        parts = [part for part in list_modules(self.pipeline) if list_adapters(part)]
        for part in parts:  # diffusers' own methods skip some text encoders
            set_adapter_layers(part, enabled=bool(active))
            if active:
                set_weights_and_activate_adapters(part, list(active), list(active.values()))
        try:
            yield
        finally:
            for part in parts:
                set_adapter_layers(part, enabled=False)

    def _load_adapter(self, name: str) -> str:
        """Return the name of a LoRA's adapter in the pipeline. It is loaded on first use."""
        if name not in self._adapters:
            adapter, lora = f"lora_{len(self._adapters)}", self.loras.get(name) or self._rounds[name]
            weights = dict(load_export_adapter(lora.checkpoint)) if lora.checkpoint else None
            attach_lora(self.pipeline, lora.path, adapter, weights)
            self.denoiser.requires_grad_(False).eval()
            self._adapters[name] = adapter
        return self._adapters[name]


class _Sampler(DiffusionSampler):
    batch_size_label = "images at once"
    memory_advice = "generate smaller images, or restart the app with a 16-bit --base"


class _Steps:
    """Replaces the pipeline's progress bar: reports every denoising step, and stops the pipeline when asked to."""

    def __init__(self, progress: ProgressFn, device: DeviceQueue, *, images: int):
        self._progress, self._device, self._images = progress, device, images
        self._before, self._rows, self._done, self._total = 0, 0, 0, 1

    @contextmanager
    def progress_context(self, pipeline: Any, rows: int) -> Iterator[None]:
        """Watch the pipeline while the context is open. It generates `rows` images at once."""
        self._rows = rows
        pipeline.progress_bar = self._begin
        try:
            yield
        finally:
            del pipeline.progress_bar
        self._before += rows

    def _begin(self, iterable: Any = None, total: int | None = None) -> _Steps:
        self._iterable, self._done = iterable, 0
        self._total = total or len(iterable)
        self.update(0)
        return self

    def update(self, n: int = 1) -> None:
        self._device.check()
        self._done += n
        self._progress(self._before * self._total + self._done * self._rows, self._images * self._total)

    def __enter__(self) -> _Steps:
        return self

    def __exit__(self, *error: object) -> None:
        return None

    def __iter__(self) -> Iterator[Any]:
        for item in self._iterable:
            yield item
            self.update()
