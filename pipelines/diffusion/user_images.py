"""The user's own images as training samples."""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from diffusers import DiffusionPipeline

from raftdiff.config.sections import DataConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.images import Size, make_aspect_ratio_buckets
from raftdiff.data.user_data import IndexFilter, InputImageColumns, load_images
from raftdiff.pipelines.pipeline_utils import get_sample_size, is_video_pipeline
from raftdiff.runtime.batches import AdaptiveBatcher, group_indices
from raftdiff.runtime.sharding import is_sharded

from .patches import SingleStepScheduler, StepOutput, StopPipeline, can_overflow, patch_attribute, use_scheduler
from .replay import PipelineRunner


class UserImageEncoder:
    """Reads the user's images in the size that a pipeline makes, and encodes them as the latents that it denoises."""

    def __init__(self, runner: PipelineRunner, sizes: Sequence[Size] = ()):
        """`sizes` are those that the pipeline is asked for. If empty, there is only its own."""
        self._replayed, self._pipeline, self._sizes = runner, runner.pipeline, sizes
        self._of_pixels = getattr(self._pipeline, "vae", None) is None
        self._layouts: dict[Size | None, LatentLayout] = {}

    def read(self, data: DataConfig, *, pairs: bool, wanted: IndexFilter, pictures: Path) -> Iterator[tuple[Any, ...]]:
        """Read rows as `load_images` does, with images in the sizes that the pipeline makes, or in buckets around the
        first one."""
        if is_video_pipeline(self._pipeline):
            raise ConfigError(
                f"data.path: {type(self._pipeline).__name__} generates videos, and your own data has images"
            )
        sizes = make_aspect_ratio_buckets(self.sizes[0]) if data.aspect_ratio_buckets else self.sizes
        if is_sharded(self._replayed.denoiser) and not self._of_pixels:
            # Finding a layout calls the denoiser, in all processes or in none.
            for size in sizes:
                self._layout(size)
        taken = self._replayed.input_images
        needed = [name for name in taken.needed if name not in self._replayed.call_kwargs]
        inputs = InputImageColumns(taken.names, needed, pictures)
        return load_images(data, pairs=pairs, sizes=sizes, wanted=wanted, inputs=inputs)

    @functools.cached_property
    def sizes(self) -> Sequence[Size]:
        """The sizes of the images that the pipeline makes."""
        if self._sizes:
            return self._sizes
        if self._of_pixels:
            return [self._replayed.size or get_sample_size(self._replayed.denoiser)]
        vae = self._pipeline.vae
        latents = torch.zeros(1, *self._layout().decoded_shape, device=self._replayed.device, dtype=vae.dtype)
        with torch.no_grad():
            height, width = vae.decode(latents, return_dict=False)[0].shape[-2:]
        return [(height, width)]

    def encode(self, prompts: Sequence[Prompt], images: Sequence[torch.Tensor], batch_size: int) -> list[Sample]:
        """Encode images, each uint8 [3, H, W], as training samples.

        Their latents are the mean of the VAE's posterior, in the layout that the family denoises. Without a VAE, they
        are the pixels from -1 to 1.

        Raises:
            ConfigError: the pipeline makes images of another size, or does not decode its latents value by value.
        """
        remedy = "set model.vae_tiling, or model.dtype: bf16"
        batches = AdaptiveBatcher(batch_size, "images encoded at once (sampling.batch_size)", remedy)
        latents: dict[int, torch.Tensor] = {}
        for rows in group_indices(image.shape for image in images):
            encode = functools.partial(self._encode, torch.stack([images[i] for i in rows]))
            latents |= zip(rows, batches.run(len(rows), encode), strict=True)
        return [
            Sample(id=_image_id(prompt, image), prompt=prompt, seed=0, image=image, latents=latents[i])
            for i, (prompt, image) in enumerate(zip(prompts, images, strict=True))
        ]

    @torch.no_grad()
    def _encode(self, images: torch.Tensor, rows: slice) -> list[torch.Tensor]:
        """The latents of some rows of `images`, uint8 [B, 3, H, W]."""
        height, width = images.shape[-2:]
        if self._of_pixels:
            if (height, width) not in self.sizes:
                raise _refusal((height, width), "it has one size")
            pixels = images[rows].div(127.5).sub(1)
            return [*(pixels.mean(1, keepdim=True) if self._replayed.denoiser.config.in_channels == 1 else pixels)]
        vae, layout = self._pipeline.vae, self._layout((height, width))
        dtype = vae.dtype
        finest = torch.float32 if can_overflow(vae) else layout.dtype
        pixels = images[rows].to(self._replayed.device, finest).div(127.5).sub(1)
        if vae.config.get("in_channels") == 4:  # the last one is opacity
            pixels = torch.cat([pixels, torch.ones_like(pixels[:, :1])], 1)
        if len(layout.decoded_shape) == 4:  # a VAE of videos
            pixels = pixels[:, :, None]
        if finest != dtype:  # some families decode, and so encode, in a finer precision than they keep
            vae.to(finest)
        encoded = vae.encode(pixels)
        if finest != dtype:
            vae.to(dtype)
        means = encoded.latent_dist.mean if hasattr(encoded, "latent_dist") else encoded[0]
        if means.shape[1:] != layout.decoded_shape:
            raise _refusal((height, width), "its latents have another size")
        return [layout.denoised(mean) for mean in means]

    def _layout(self, size: Size | None = None) -> LatentLayout:
        """The layout of the latents of images of this size, or of the size that the pipeline makes."""
        if size not in self._layouts:
            try:
                shape, decoded = self._probe_layout(size)
            except ValueError as error:
                raise _refusal(size, " ".join(str(error).split())) from error
            self._layouts[size] = LatentLayout(shape, decoded)  # its errors have nothing to do with the size
        return self._layouts[size]

    def _probe_layout(self, size: Size | None) -> tuple[torch.Size, torch.Tensor]:
        """Return the shape of the denoised latents, and what the VAE receives for numbered ones."""
        numbering = IndexScheduler(self._pipeline.scheduler, torch.ones(1))
        with (
            torch.no_grad(),
            self._replayed.use_size(size or ()),
            self._replayed.pause_counting(),
            self._replayed.replay_prompts(),
            decoding(self._pipeline, numbering) as given,
        ):
            self._pipeline(
                num_inference_steps=1,
                generator=torch.Generator(),  # torch's own is left as it is
                **self._replayed.arguments(self._replayed.make_empty_prompts(LatentLayout.ROWS), 1.0),
            )
        return numbering.shape, given[0]


def _image_id(prompt: Prompt, image: torch.Tensor) -> str:
    return f"data-{hashlib.sha256(image.numpy().tobytes() + prompt.id.encode()).hexdigest()[:16]}"


def _refusal(size: Size | None, reason: str) -> ConfigError:
    what = "images" if size is None else f"images of {size[1]}x{size[0]} pixels"
    return ConfigError(
        f"the pipeline cannot generate {what} ({reason}): change model.width and model.height, or sampling.sizes, or "
        "remove data.aspect_ratio_buckets"
    )


# -- how a pipeline lays out its latents -------------------------------------------------------------------------------


class LatentLayout:
    """Where each denoised value goes in the latents that the VAE decodes, and how it is scaled and shifted.

    Families pack their latents, standardize them by channel, or add a time axis. The pipeline reveals its layout by
    decoding numbered latents: zeros, a constant, and the digits of each value's position.
    """

    # Scaling and shifting in bf16 round twice, by up to 1/256 each, and so does the measurement of the scale. A digit
    # below 16 is then off by at most 1/4. Six digits number 16 million positions.
    BASE = 16
    DIGITS = 6
    ROWS = 2 + DIGITS

    @classmethod
    def numbered(cls, shape: torch.Size) -> torch.Tensor:
        """Zeros, `BASE` and the digits of each position, [ROWS, *shape]."""
        positions = torch.arange(shape.numel())
        digits = [positions // cls.BASE**i % cls.BASE for i in range(cls.DIGITS)]
        # With ones, the rounding of the shift would be a large part of the measured scale.
        constant = torch.full_like(positions, cls.BASE)
        return torch.stack([torch.zeros_like(positions), constant, *digits]).float().view(-1, *shape)

    def __init__(self, shape: torch.Size, decoded: torch.Tensor):
        """`decoded` are the latents that reach the VAE, [ROWS, ...], for numbered latents of `shape`."""
        zeros, constant, *digits = decoded.float().cpu()
        self.shape, self.decoded_shape = shape, zeros.shape
        self.dtype = decoded.dtype
        """The dtype that the pipeline decodes in. Some VAEs overflow in fp16."""
        self._shift = zeros
        self._scale = (constant - zeros) / self.BASE
        self._positions = sum(
            (((row - self._shift) / self._scale).round().long() * self.BASE**i for i, row in enumerate(digits)),
            start=torch.zeros(zeros.shape, dtype=torch.long),
        ).flatten()
        if not torch.equal(self._positions.sort().values, torch.arange(shape.numel())):
            raise ConfigError(
                "your own images cannot be used: this pipeline does not decode its latents value by value"
            )

    def denoised(self, encoded: torch.Tensor) -> torch.Tensor:
        """Turn the VAE's encoding of an image into the latents that the family denoises, float32 on the CPU."""
        latents = torch.empty(self.shape.numel())
        latents[self._positions] = ((encoded.float().cpu() - self._shift) / self._scale).flatten()
        return latents.view(self.shape)


class IndexScheduler(SingleStepScheduler):
    """A scheduler whose one step returns numbered latents, whatever the model predicts."""

    def step(self, model_output, timestep, sample, **_):
        self.shape = sample.shape[1:]
        numbered = LatentLayout.numbered(self.shape).to(sample)
        return StepOutput(numbered, numbered)


@contextmanager
def decoding(pipeline: DiffusionPipeline, scheduler: SingleStepScheduler) -> Iterator[list[torch.Tensor]]:
    """While open, a call of the pipeline denoises with `scheduler` and ends at the VAE. The latents to decode are then
    in the list that this yields."""
    given: list[torch.Tensor] = []
    dtype = pipeline.vae.dtype

    def decode(latents: torch.Tensor, *_, **__) -> None:
        given.append(latents)
        raise StopPipeline

    try:
        with use_scheduler(pipeline, scheduler), patch_attribute(pipeline.vae, "decode", decode):
            yield given
    except StopPipeline:
        pass
    finally:
        pipeline.vae.to(dtype)  # as the pipeline does after decoding
