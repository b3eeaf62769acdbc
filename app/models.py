"""The app's models: one pipeline, loaded once, on which LoRAs are swapped and mixed."""

from __future__ import annotations

import hashlib
import io
import math
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from diffusers.utils import set_adapter_layers, set_weights_and_activate_adapters
from PIL import Image

from raftdiff.assembly.triggers import combine_triggers, read_base_triggers, read_lora_triggers
from raftdiff.config.schema import ModelConfig
from raftdiff.core.errors import ConfigError, RaftdiffError, WeightsError
from raftdiff.core.layout import RunPaths
from raftdiff.core.reward import Reward
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.triggers import add_trigger, remove_triggers
from raftdiff.pipelines.diffusion.configuration import configure_pipeline
from raftdiff.pipelines.diffusion.guidance import GuidanceArgument
from raftdiff.pipelines.diffusion.introspection import check_pipeline, get_size_multiple
from raftdiff.pipelines.diffusion.label_pipelines import add_prompt_interface, is_unconditional
from raftdiff.pipelines.diffusion.loading import load_pipeline
from raftdiff.pipelines.diffusion.sampler import DiffusionSampler
from raftdiff.pipelines.lora.apply import AttachedLokr, attach_lora
from raftdiff.pipelines.lora.files import find_lora_file, list_weight_files, read_tensors
from raftdiff.pipelines.lora.hashing import base_differs, hash_base_weights, hash_lora_weights
from raftdiff.pipelines.lora.lokr import is_lokr, read_lokr
from raftdiff.pipelines.lora.lora import inject_frozen_lora, list_adapters
from raftdiff.pipelines.lora.names import MAGNITUDE
from raftdiff.pipelines.lora.read import read_lora
from raftdiff.pipelines.pipeline_utils import get_denoiser
from raftdiff.reporting.usage import get_public_name
from raftdiff.reward_models.outputs import to_pil
from raftdiff.reward_models.scoring import score_in_batches
from raftdiff.runtime.devices.gpu_memory import prevent_spilling
from raftdiff.runtime.devices.memory import list_modules
from raftdiff.workflows.runs import find_enclosing_run, resolve_run_config
from raftdiff.workflows.saved_run import SavedRun

from .device import BUILD_LOCK, DeviceQueue
from .runs import get_mtime

BASE = "base"
INITIAL_BATCH_SIZE = 4  # it is reduced if the device runs out of memory
MAX_CACHED_PIXELS = 160 << 20  # in the cache of generated images: 480 MiB

ProgressFn = Callable[[int, int], None]
"""Called with the number of completed and total denoising steps. May raise `Cancelled`."""


@dataclass(frozen=True, kw_only=True)
class LoraFile:
    """A LoRA folder or safetensors file, and its display name."""

    name: str
    path: Path


@dataclass(frozen=True, kw_only=True)
class ModelVariant:
    """A model to compare: the base model, a LoRA, or a weighted mix of LoRAs.

    Attributes:
        name: the display name.
        weights: the name and scale of each LoRA, such as `(("aesthetic", 0.7),)`. Empty for the base model.
    """

    name: str
    weights: tuple[tuple[str, float], ...] = ()


@dataclass(frozen=True, kw_only=True)
class ImageSettings:
    """Settings for generating an image. None selects the pipeline's default."""

    steps: int = 25
    guidance: float | None = None
    height: int | None = None
    width: int | None = None


@dataclass(frozen=True, kw_only=True)
class GeneratedImage:
    """An image with its scores. Rewards that failed on it are absent."""

    sample: Sample
    scores: Mapping[str, float] = field(default_factory=dict)
    attempted_rewards: frozenset[str] = frozenset()
    """The names of the rewards that were run on the image, including those that failed."""

    @property
    def image(self) -> Image.Image:
        """The image in PIL format."""
        return to_pil(self.sample)

    @property
    def png(self) -> bytes:
        """The image encoded as PNG."""
        buffer = io.BytesIO()
        self.image.save(buffer, "PNG")
        return buffer.getvalue()


class ModelManager:
    """One base model, the LoRAs for it, and the rewards that score its images.

    Args:
        model: the base model, which is loaded immediately.
        loras: the available LoRAs. Each is loaded on first use, and again after its file has changed.
        rewards: the rewards that score every image.
        penalties: the names of the rewards for which lower is better.
        prompts: prompts with input images, for image-conditioned models.
        device: the device to load the pipeline on.
        pipeline: a loaded pipeline to use instead of `model.path`.
        device_queue: the queue of the device, if it has one already.

    Raises:
        WeightsError: the base model cannot be loaded.
    """

    def __init__(
        self,
        model: ModelConfig,
        loras: Sequence[LoraFile],
        rewards: Sequence[Reward] = (),
        *,
        penalties: Sequence[str] = (),
        prompts: Sequence[Prompt] = (),
        device: str = "cpu",
        pipeline: Any = None,
        device_queue: DeviceQueue | None = None,
    ):
        self.model = model
        prevent_spilling(torch.device(device))
        with BUILD_LOCK:
            self.pipeline = add_prompt_interface(load_pipeline(model, device) if pipeline is None else pipeline)
            check_pipeline(self.pipeline)
            configure_pipeline(self.pipeline, model)
        self.denoiser = get_denoiser(self.pipeline)
        self.is_unconditional = is_unconditional(type(self.pipeline))
        """Whether the model ignores prompts, which may then be empty."""
        for component in self.pipeline.components.values():
            if isinstance(component, torch.nn.Module):
                component.requires_grad_(False).eval()
        self.loras = {lora.name: lora for lora in loras}
        self.rewards = list(rewards)
        self.penalties = penalties
        self._prompts_with_images = {prompt.text: prompt for prompt in prompts if prompt.input_images}
        self.device_queue = device_queue or DeviceQueue()
        self.guidance = GuidanceArgument(self.pipeline)
        self.size_multiple = get_size_multiple(self.pipeline, self.denoiser)
        self.fingerprint = hash_base_weights(self.denoiser)
        self.name = get_public_name(model.path)
        self.id = f"{self.name}@{self._hash_pipeline()}"
        """Its name, and a hash that changes with the images of the base model."""
        self._batch_size = INITIAL_BATCH_SIZE
        self._lora_hashes: dict[tuple[Path, int], str] = {}
        self._adapters: dict[tuple[Path, int], str] = {}
        self._hashes: dict[tuple, str] = {}
        self._dora_strengths: dict[str, float] = {}  # that each DoRA is loaded with
        self._round_loras: dict[str, LoraFile] = {}
        self._cache: OrderedDict[tuple, GeneratedImage] = OrderedDict()

    # -- names ----------------------------------------------------------------------------------------------------

    @property
    def reward_names(self) -> list[str]:
        """The names of the loaded rewards."""
        return [reward.name for reward in self.rewards]

    def variants(self) -> list[ModelVariant]:
        """Return the base model and each LoRA at scale 1."""
        return [ModelVariant(name=BASE), *(ModelVariant(name=name, weights=((name, 1.0),)) for name in self.loras)]

    def add_triggers(self, prompt: str, loras: Sequence[str], index: int = 0) -> str:
        """Add the triggers of some LoRAs and of the base model to a prompt that lacks them. See `add_trigger`."""
        return self._reword(prompt, add_trigger(prompt, self.list_triggers(loras), index))

    def remove_triggers(self, prompt: str, loras: Sequence[str]) -> str:
        """Remove the same triggers from a prompt. See `remove_triggers`."""
        return self._reword(prompt, remove_triggers(prompt, self.list_triggers(loras)))

    def list_triggers(self, loras: Sequence[str]) -> list[str]:
        """Return the triggers that the base model needs with some LoRAs. See `combine_triggers`."""
        if self.is_unconditional:
            return []
        triggers = [read_lora_triggers(self.loras[name].path) for name in loras]
        return combine_triggers([*triggers, read_base_triggers(self.model)])

    def _reword(self, prompt: str, text: str) -> str:
        """Let a new text stand for the input images of a prompt, which its text identifies."""
        if prompt in self._prompts_with_images:
            self._prompts_with_images.setdefault(text, self._prompts_with_images[prompt])
        return text

    def compute_id(self, variant: ModelVariant) -> str:
        """Compute the id under which votes are stored, which distinguishes LoRAs that have the same name.

        Returns:
            Its name and a hash of its weights, such as `demo@92d5b0dc`.
        """
        key = self._get_cache_key(variant)
        if key not in self._hashes:
            digest = hashlib.sha256(self.fingerprint.encode())
            for name, weight in variant.weights:
                digest.update(f"{weight:g}".encode())
                for file in list_weight_files(self.loras[name].path):
                    digest.update(file.read_bytes())
            self._hashes[key] = digest.hexdigest()[:8]
        return f"{variant.name}@{self._hashes[key]}"

    def _hash_pipeline(self) -> str:
        weights = sorted(hash_base_weights(module) for module in list_modules(self.pipeline))
        scheduler = type(getattr(self.pipeline, "scheduler", None)).__name__
        state = (weights, scheduler, self.model.negative_prompt, sorted(self.model.call_kwargs.items()))
        return hashlib.sha256(repr(state).encode()).hexdigest()[:8]

    def hash_lora(self, path: Path) -> str:
        """Hash a LoRA's tensors, which a run's export shares with its round. Raises WeightsError if it has none."""
        key = (path, get_mtime(path))
        if key not in self._lora_hashes:
            tensors = read_tensors(find_lora_file(path))
            self._lora_hashes[key] = hash_lora_weights({name: tensor.flatten() for name, tensor in tensors.items()})
        return self._lora_hashes[key]

    def get_lora(self, name: str) -> LoraFile:
        """Return a registered LoRA, or one of `get_round_lora`."""
        return self.loras.get(name) or self._round_loras[name]

    def find_lora_name(self, path: Path | str) -> str | None:
        """Return the name under which the LoRA at `path` is registered, or None."""
        return next((name for name, lora in self.loras.items() if lora.path.resolve() == Path(path).resolve()), None)

    def _get_version(self, name: str) -> tuple[Path, int]:
        """Return the path of a LoRA and its modification time, because a resumed run replaces its LoRA."""
        lora = self.get_lora(name)
        return lora.path, get_mtime(lora.path)

    def _get_cache_key(self, variant: ModelVariant) -> tuple:
        return tuple((self._get_version(name), weight) for name, weight in variant.weights)

    def find_mismatched_loras(self) -> list[str]:
        """Return a warning for each LoRA that is unreadable or was trained on a different base model."""
        warnings = []
        for lora in self.loras.values():
            try:
                if base_differs(self.denoiser, lora.path):
                    warnings.append(f"{lora.name} was trained on a different base model")
            except WeightsError as error:
                warnings.append(str(error))
        return warnings

    def find_mismatched_runs(self, runs: Sequence[SavedRun]) -> list[str]:
        """Return a warning for each run whose stored sample the base model does not give."""
        warnings = []
        with self._use_loras(ModelVariant(name=BASE)):
            for run in runs:
                try:
                    if mismatch := run.find_mismatch(self.pipeline):
                        warnings.append(mismatch)
                except RaftdiffError as error:
                    warnings.append(f"Cannot compare the model with that of {run.config.name}: {error}")
        return warnings

    def add_lora(self, lora: LoraFile) -> None:
        """Register a LoRA, which is loaded on first use.

        Raises:
            WeightsError: the file cannot be read.
        """
        base_differs(self.denoiser, lora.path)  # raises if the file is unreadable
        self.loras[lora.name] = lora

    def check_lora(self, file: Path) -> None:
        """Raise WeightsError if a file is no LoRA or LoKr for this model."""
        read = read_lokr if is_lokr(file) else read_lora
        with BUILD_LOCK:  # another LoRA must not change the layers meanwhile
            read(file, self.pipeline)

    def get_round_lora(self, name: str, round: int) -> str:
        """Return a name for `ModelVariant.weights`: of the LoRA that the run of another had saved after a round.

        Raises:
            RaftdiffError: the LoRA belongs to no run, or the run has no LoRA of this round.
        """
        run_folder = find_enclosing_run(self.loras[name].path)
        if not RunPaths(run_folder).is_run:
            raise ConfigError(f"{name} is a single file, so it has no training rounds; choose another setting or LoRA")
        path = SavedRun(config=resolve_run_config(run_folder), round=round).find_lora()
        round_name = f"{name} round {round}"
        self._round_loras[round_name] = LoraFile(name=round_name, path=path)
        return round_name

    def add_reward(self, reward: Reward) -> None:
        """Add `reward`, unless its name is taken. Cached images are scored with it when they are next requested."""
        if reward.name not in self.reward_names:
            self.rewards.append(reward)

    # -- images ---------------------------------------------------------------------------------------------------

    def build_prompt(self, text: str) -> Prompt:
        """Build a prompt, with input images if the model is conditioned on them.

        Returns:
            A prompt with the input images of the known prompt that has this text, or else of the first known prompt.
        """
        if not self._prompts_with_images:
            return Prompt(text=text)
        first = next(iter(self._prompts_with_images.values()))
        source = self._prompts_with_images.get(text, first)
        return Prompt(text=text, input_images=source.input_images)

    def generate(
        self,
        variant: ModelVariant,
        prompt: str,
        seeds: Sequence[int],
        settings: ImageSettings,
        *,
        progress: ProgressFn = lambda done, total: None,
        cache: bool = True,
        with_input_images: bool = True,
    ) -> list[GeneratedImage]:
        """Generate and score one image per seed, reusing cached images. The caller must hold `device_queue`.

        New images are only cached with `cache`, and the prompt gets those of `build_prompt` only `with_input_images`.

        Raises:
            Cancelled: `progress` raised it, or `device_queue` is closed.
            ConfigError: the pipeline does not support the size or the guidance scale.
            WeightsError: a LoRA cannot be loaded.
        """
        keys = {seed: (self._get_cache_key(variant), prompt, with_input_images, seed, settings) for seed in seeds}
        images = {seed: self._cache[key] for seed, key in keys.items() if key in self._cache}
        missing = [seed for seed in dict.fromkeys(seeds) if seed not in images]
        if missing:
            sampler = self._build_sampler(settings, progress, num_images=len(missing))
            prompts = [self.build_prompt(prompt) if with_input_images else Prompt(text=prompt)] * len(missing)
            sampler.check_prompts(prompts)
            with self._use_loras(variant):
                samples = self.device_queue.run(partial(sampler.sample, prompts, missing))
            self._batch_size = sampler.batch_size  # smaller after an out-of-memory error
            for sample in samples:
                images[sample.seed] = GeneratedImage(sample=replace(sample, latents=None))
        self._add_missing_scores(images)
        if cache:
            for seed, key in keys.items():
                self._add_to_cache(key, images[seed])
        return [images[seed] for seed in seeds]

    def _build_sampler(self, settings: ImageSettings, progress: ProgressFn, *, num_images: int) -> _Sampler:
        """Build a sampler that reports its progress over `num_images` images."""
        call_kwargs = dict(self.model.call_kwargs)
        if self.model.negative_prompt is not None:
            call_kwargs["negative_prompt"] = self.model.negative_prompt
        for name in ("height", "width"):
            size = getattr(settings, name) or getattr(self.model, name)
            if size is not None and size % self.size_multiple:
                raise ConfigError(f"{name} {size}: this model needs a multiple of {self.size_multiple} pixels")
            if size is not None:
                call_kwargs[name] = size
        progress_bar = _ProgressBar(progress, self.device_queue, num_images=num_images)
        return _Sampler(
            self.pipeline,
            num_inference_steps=settings.steps,
            guidance_scale=settings.guidance,
            batch_size=self._batch_size,
            call_kwargs=call_kwargs,
            progress_context=partial(progress_bar.patch_pipeline, self.pipeline),
        )

    def _add_to_cache(self, key: tuple, image: GeneratedImage) -> None:
        """Cache an image, and evict the least recently used ones beyond `MAX_CACHED_PIXELS`."""
        self._cache[key] = image
        self._cache.move_to_end(key)
        num_pixels = sum(math.prod(cached.sample.size) for cached in self._cache.values())
        while num_pixels > MAX_CACHED_PIXELS and len(self._cache) > 1:
            _, evicted = self._cache.popitem(last=False)
            num_pixels -= math.prod(evicted.sample.size)

    def _add_missing_scores(self, images: dict[int, GeneratedImage]) -> None:
        """Run each reward on the images that it has not seen. Updates `images`, which is keyed by seed."""
        for reward in self.rewards:
            unscored = [image for image in images.values() if reward.name not in image.attempted_rewards]
            if not unscored:
                continue
            samples = [image.sample for image in unscored]
            with BUILD_LOCK:  # a reward may load its model on first use
                scores_B = self.device_queue.run(partial(score_in_batches, samples, reward, max_failed=1.0))
            for image, score in zip(unscored, scores_B.tolist(), strict=True):
                scores = dict(image.scores)
                if not math.isnan(score):
                    scores[reward.name] = score
                attempted = image.attempted_rewards | {reward.name}
                images[image.sample.seed] = replace(image, scores=scores, attempted_rewards=attempted)

    # -- adapters -------------------------------------------------------------------------------------------------

    @contextmanager
    def _use_loras(self, variant: ModelVariant) -> Iterator[None]:
        """Context manager that activates the variant's LoRAs and LoKrs with their scales."""
        active: dict[str, float] = {}
        lokr_updates = []
        for name, weight in variant.weights:
            if not weight:
                continue
            if lokr := next(filter(is_lokr, list_weight_files(self.get_lora(name).path)), None):
                lokr_updates.append(read_lokr(lokr, self.pipeline, weight))
            else:
                with BUILD_LOCK:
                    adapter, scale = self._load_adapter(name, weight)
                active[adapter] = scale
        modules = [module for module in list_modules(self.pipeline) if list_adapters(module)]
        for module in modules:  # diffusers' own methods skip some text encoders
            set_adapter_layers(module, enabled=bool(active))
            if active:
                set_weights_and_activate_adapters(module, list(active), list(active.values()))
        with ExitStack() as stack:
            for module in modules:
                stack.callback(set_adapter_layers, module, enabled=False)
            for updates in lokr_updates:
                stack.callback(AttachedLokr(self.pipeline, updates).remove)
            yield

    def _load_adapter(self, name: str, weight: float) -> tuple[str, float]:
        """Return the name of a LoRA's adapter in the pipeline, and its scale in peft. It is loaded on first use."""
        path, mtime = self._get_version(name)
        if (path, mtime) not in self._adapters:
            adapter = f"lora_{len(self._adapters)}"
            weights = read_lora(path, self.pipeline)
            inject_frozen_lora(self.pipeline, weights, adapter)
            self.denoiser.requires_grad_(False).eval()
            self._adapters[path, mtime] = adapter
            if any(key.endswith(MAGNITUDE) for key in weights):
                self._dora_strengths[adapter] = 1.0
        adapter = self._adapters[path, mtime]
        if adapter not in self._dora_strengths:
            return adapter, weight
        if self._dora_strengths[adapter] != weight:  # peft's scale does not apply to magnitudes
            attach_lora(self.pipeline, path, adapter, weight)
            self._dora_strengths[adapter] = weight
        return adapter, 1.0


class _Sampler(DiffusionSampler):
    batch_size_label = "images at once"
    memory_advice = "generate smaller images, or choose a smaller model"


class _ProgressBar:
    """A replacement for the pipeline's tqdm bar that reports each denoising step and allows cancellation."""

    def __init__(self, progress: ProgressFn, device_queue: DeviceQueue, *, num_images: int):
        self._progress = progress
        self._device_queue = device_queue
        self._num_images = num_images
        self._num_finished_images = 0
        self._batch_size = 0
        self._step = 0
        self._num_steps = 1

    @contextmanager
    def patch_pipeline(self, pipeline: Any, batch_size: int) -> Iterator[None]:
        """Context manager that replaces `pipeline.progress_bar` for one batch."""
        self._batch_size = batch_size
        pipeline.progress_bar = self._start
        try:
            yield
        finally:
            del pipeline.progress_bar
        self._num_finished_images += batch_size

    def _start(self, iterable: Any = None, total: int | None = None) -> _ProgressBar:
        self._iterable = iterable
        self._step = 0
        self._num_steps = total or len(iterable)
        self.update(0)
        return self

    def update(self, n: int = 1) -> None:
        self._device_queue.raise_if_closed()
        self._step += n
        done = self._num_finished_images * self._num_steps + self._batch_size * self._step
        self._progress(done, self._num_images * self._num_steps)

    def __enter__(self) -> _ProgressBar:
        return self

    def __exit__(self, *error: object) -> None:
        return None

    def __iter__(self) -> Iterator[Any]:
        for item in self._iterable:
            yield item
            self.update()
