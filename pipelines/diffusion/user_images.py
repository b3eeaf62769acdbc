"""Encoding user-supplied images as training samples."""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from raftdiff.config.schema import DataConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import USER_DATA_PREFIX, Prompt, Sample
from raftdiff.data.images import CroppedImage, Size, make_aspect_ratio_buckets
from raftdiff.data.user_data import IndexFilter, InputImageColumns, load_images
from raftdiff.pipelines.lora.hashing import hash_model_state
from raftdiff.pipelines.output_encoder import OutputEncoder
from raftdiff.runtime.devices.batches import AdaptiveBatcher, group_indices
from raftdiff.runtime.processes.sharding import is_sharded

from .introspection import get_sample_size
from .patches import StopPipeline, can_overflow
from .sampler import DiffusionSampler
from .scheduler_patches import ConstantScheduler, use_scheduler

ENCODING_VERSION = 2
"""Part of the cache key of encoded images. Increase it when `UserImageEncoder.encode` returns other samples."""


class UserImageEncoder(OutputEncoder):
    """Reads the user's images and encodes them to the latents that a pipeline denoises.

    Args:
        sampler: the sampler of the pipeline.
        sizes: the heights and widths that the pipeline is called with. If empty, it has only its configured size.
    """

    def __init__(self, sampler: DiffusionSampler, sizes: Sequence[Size] = ()):
        self._sampler = sampler
        self._runner = sampler.runner
        self._pipeline = sampler.pipeline
        self._sizes = sizes
        self._is_pixel_space = getattr(self._pipeline, "vae", None) is None  # DDPM, for example
        self._layouts: dict[Size | None, LatentLayout] = {}

    def read(
        self, data: DataConfig, *, pairs: bool, wanted: IndexFilter, input_image_folder: Path
    ) -> Iterator[tuple[Any, ...]]:
        """Read a dataset, with images resized to `sizes` or to aspect ratio buckets around the first size."""
        is_automatic = data.aspect_ratio_buckets is None
        has_fixed_sizes = bool(self._sizes) or self._is_pixel_space
        has_buckets = not has_fixed_sizes if is_automatic else data.aspect_ratio_buckets
        sizes = make_aspect_ratio_buckets(self.sizes[0]) if has_buckets else self.sizes

        @functools.cache
        def is_supported(size: Size) -> bool:
            return not is_automatic or size in self.sizes or self._can_generate(size)

        if is_sharded(self._runner.denoiser) and not self._is_pixel_space:
            # Probing a layout calls the denoiser, which all processes must do together.
            for size in filter(is_supported, sizes):
                self._get_layout(size)
        columns = InputImageColumns(self._sampler.image_arguments, self._sampler.required_images, input_image_folder)
        return load_images(data, pairs=pairs, sizes=sizes, wanted=wanted, inputs=columns, is_supported=is_supported)

    def _can_generate(self, size: Size) -> bool:
        """Measure whether the pipeline takes a size. Some reject it, and others choose another one themselves."""
        try:
            latent_size = self._get_layout(size).vae_shape[-2:]
        except torch.OutOfMemoryError:
            raise
        except (ConfigError, RuntimeError):  # for example, from position embeddings of a fixed size
            return False
        factor = self.sizes[0][0] // self._get_layout().vae_shape[-2]
        return tuple(factor * side for side in latent_size) == size

    def compute_hash(self) -> str:
        """Hash the pipeline class, the VAE and the image sizes. See `OutputEncoder.compute_hash`."""
        if self._is_pixel_space:
            encoder = self._runner.denoiser.config.in_channels
        else:
            vae = self._pipeline.vae
            encoder = f"{hash_model_state(vae)} {dict(vae.config)}"
        key = f"{type(self._pipeline).__name__} {encoder} {self.sizes} {ENCODING_VERSION}"
        return hashlib.sha256(key.encode()).hexdigest()

    def probe(self) -> torch.Tensor:
        """Encode an image of fixed noise, in the first of `sizes`.

        Returns:
            Its latents as from `encode`, but in the dtype of the VAE.

        Raises:
            ConfigError: as in `encode`.
        """
        generator = torch.Generator().manual_seed(0)
        image = torch.randint(256, (3, *self.sizes[0]), generator=generator, dtype=torch.uint8)
        [sample] = self.encode([Prompt(text="")], [image])
        assert sample.latents is not None
        return sample.latents if self._is_pixel_space else sample.latents.to(self._pipeline.vae.dtype)

    @functools.cached_property
    def sizes(self) -> Sequence[Size]:
        """The heights and widths of the images that the pipeline generates, in pixels."""
        if self._sizes:
            return self._sizes
        if self._is_pixel_space:
            return [self._runner.size or get_sample_size(self._runner.denoiser)]
        vae = self._pipeline.vae
        latents = torch.zeros(1, *self._get_layout().vae_shape, device=self._runner.device, dtype=vae.dtype)
        with torch.no_grad():
            images = vae.decode(latents, return_dict=False)[0]
        height, width = images.shape[-2:]
        return [(height, width)]

    def encode(self, prompts: Sequence[Prompt], images: Sequence[torch.Tensor | CroppedImage]) -> list[Sample]:
        """Encode images as training samples.

        Args:
            prompts: the prompt of each image.
            images: images from `read`, or uint8 [3, H, W] for those that were neither scaled nor cropped.

        Returns:
            One sample for each image. Its latents are the mean of the VAE's posterior, in the layout that the family
            denoises. Without a VAE, they are the pixels in [-1, 1].

        Raises:
            ConfigError: the pipeline does not support the size of an image, or its latent layout cannot be inverted.
        """
        remedy = "set model.vae_tiling, or a 16-bit model.dtype"
        batcher = AdaptiveBatcher(self._sampler.batch_size, "images encoded at once (sampling.batch_size)", remedy)
        pixels = [image.pixels if isinstance(image, CroppedImage) else image for image in images]
        latents: dict[int, torch.Tensor] = {}
        for rows in group_indices(image.shape for image in pixels):
            group = torch.stack([pixels[row] for row in rows])
            group_latents = batcher.run(len(rows), functools.partial(self._encode_batch, group))
            latents.update(zip(rows, group_latents, strict=True))
        return [
            Sample(
                id=_make_sample_id(prompt, pixels[row]),
                prompt=prompt,
                seed=0,
                image=pixels[row],
                latents=latents[row],
                original_size=image.original_size if isinstance(image, CroppedImage) else None,
            )
            for row, (prompt, image) in enumerate(zip(prompts, images, strict=True))
        ]

    @torch.no_grad()
    def _encode_batch(self, images: torch.Tensor, batch: slice) -> list[torch.Tensor]:
        """Return the latents of a slice of `images`, which are uint8 [N, 3, H, W]."""
        if self._is_pixel_space:
            return self._normalize_pixels(images[batch])
        return self._encode_with_vae(images[batch])

    def _normalize_pixels(self, images: torch.Tensor) -> list[torch.Tensor]:
        height, width = images.shape[-2:]
        if (height, width) not in self.sizes:
            raise _make_size_error((height, width), "it has one size")
        pixels = images.div(127.5).sub(1)
        if self._runner.denoiser.config.in_channels == 1:  # a grayscale model
            pixels = pixels.mean(1, keepdim=True)
        return list(pixels)

    def _encode_with_vae(self, images: torch.Tensor) -> list[torch.Tensor]:
        height, width = images.shape[-2:]
        vae = self._pipeline.vae
        layout = self._get_layout((height, width))
        # Some families (SDXL) decode in a higher precision than they store the VAE in. Encode in that precision too.
        storage_dtype = vae.dtype
        compute_dtype = torch.float32 if can_overflow(vae) else layout.dtype
        pixels = images.to(self._runner.device, compute_dtype).div(127.5).sub(1)
        if vae.config.get("in_channels") == 4:  # an alpha channel (Qwen-Image 2.1)
            pixels = torch.cat([pixels, torch.ones_like(pixels[:, :1])], 1)
        if len(layout.vae_shape) == 4:  # a video VAE (Qwen-Image) needs a time axis
            pixels = pixels[:, :, None]
        if compute_dtype != storage_dtype:
            torch.nn.Module.to(vae, compute_dtype)  # diffusers' override logs a warning for every cast
        try:
            output = vae.encode(pixels)
        finally:  # the caller retries if the device runs out of memory
            if compute_dtype != storage_dtype:
                torch.nn.Module.to(vae, storage_dtype)
        # The autoencoders of Sana and Kandinsky 3 return latents instead of a distribution.
        means = output.latent_dist.mean if hasattr(output, "latent_dist") else output[0]
        if means.shape[1:] != layout.vae_shape:
            raise _make_size_error((height, width), "its latents have another size")
        return [layout.to_denoiser_latents(mean) for mean in means]

    def _get_layout(self, size: Size | None = None) -> LatentLayout:
        """Return the latent layout for images of this size, or of the configured size. It is probed once."""
        if size not in self._layouts:
            try:
                shape, vae_input = self._probe_layout(size)
            except ValueError as error:
                raise _make_size_error(size, " ".join(str(error).split())) from error
            # Outside the `try`, because its errors are not about the size.
            self._layouts[size] = LatentLayout(shape, vae_input)
        return self._layouts[size]

    def _probe_layout(self, size: Size | None) -> tuple[torch.Size, torch.Tensor]:
        """Return the shape of the denoiser's latents, and what the VAE receives for the probe latents."""
        scheduler = ConstantScheduler(self._pipeline.scheduler, LatentLayout.make_probe_latents)
        prompts = self._runner.make_empty_prompts(LatentLayout.NUM_PROBES)
        vae_dtype = self._pipeline.vae.dtype
        vae_inputs: list[torch.Tensor] = []

        def capture_input(latents: torch.Tensor, *_, **__) -> None:
            vae_inputs.append(latents)
            raise StopPipeline

        with torch.no_grad(), self._runner.use_size(size or ()), self._runner.pause_counting():
            arguments = self._runner.arguments(prompts, 1.0)
            try:
                with use_scheduler(self._pipeline, scheduler, scheduler.get_timesteps), suppress(StopPipeline):
                    self._runner.call(arguments, steps=1, decode=capture_input)
            finally:
                # Undo an upcast, as the pipeline would have done after decoding.
                torch.nn.Module.to(self._pipeline.vae, vae_dtype)
        return scheduler.latent_shape, vae_inputs[0]


def _make_sample_id(prompt: Prompt, image: torch.Tensor) -> str:
    digest = hashlib.sha256(image.numpy().tobytes() + prompt.id.encode()).hexdigest()
    return f"{USER_DATA_PREFIX}{digest[:16]}"


def _make_size_error(size: Size | None, reason: str) -> ConfigError:
    images = "images" if size is None else f"images of {size[1]}x{size[0]} pixels"
    return ConfigError(
        f"the pipeline cannot generate {images} ({reason}): change model.width and model.height, or sampling.sizes, or "
        "remove data.aspect_ratio_buckets"
    )


class LatentLayout:
    """The mapping between the latents that a family denoises and those that its VAE decodes.

    Families pack their latents, standardize them by channel, or add a time axis. Each of these permutes, scales or
    shifts the values. The mapping is measured by letting the pipeline decode the latents of `make_probe_latents`.

    Args:
        shape: the shape of the denoiser's latents, without the batch axis.
        vae_input: what the VAE receives for the probe latents, [NUM_PROBES, ...].

    Raises:
        ConfigError: the mapping is not a permutation with a scale and a shift for each value.
    """

    # Scaling and shifting in bf16 round twice, by up to 1/256 each, and so does the measurement of the scale. A digit
    # below 16 is then off by at most 1/4. Six digits can index 16 million positions.
    BASE = 16
    DIGITS = 6
    NUM_PROBES = 2 + DIGITS

    @classmethod
    def make_probe_latents(cls, shape: torch.Size) -> torch.Tensor:
        """Create the latents that reveal a layout.

        Args:
            shape: the shape of the denoiser's latents, without the batch axis.

        Returns:
            Float32 [NUM_PROBES, *shape]: zeros for the shift, a constant for the scale, and then each digit of the
            flat index of every value, in base `BASE`.
        """
        positions = torch.arange(shape.numel())
        zeros = torch.zeros_like(positions)
        # With ones, the rounding of the shift would be a large part of the measured scale.
        constant = torch.full_like(positions, cls.BASE)
        digits = [positions // cls.BASE**power % cls.BASE for power in range(cls.DIGITS)]
        return torch.stack([zeros, constant, *digits]).float().view(-1, *shape)

    def __init__(self, shape: torch.Size, vae_input: torch.Tensor):
        zeros, constant, *digits = vae_input.float().cpu()
        self.shape = shape
        self.vae_shape = zeros.shape
        """The shape of the VAE's latents, without the batch axis."""
        self.dtype = vae_input.dtype
        """The dtype that the pipeline decodes in. Some VAEs overflow in fp16."""
        self._shift = zeros
        self._scale = (constant - zeros) / self.BASE
        positions = torch.zeros(zeros.shape, dtype=torch.long)
        for power, scaled_digit in enumerate(digits):
            digit = ((scaled_digit - self._shift) / self._scale).round().long()
            positions += digit * self.BASE**power
        self._positions = positions.flatten()
        if not torch.equal(self._positions.sort().values, torch.arange(shape.numel())):
            raise ConfigError(
                "your own images cannot be used: this pipeline does not decode its latents value by value"
            )

    def to_denoiser_latents(self, vae_latents: torch.Tensor) -> torch.Tensor:
        """Convert the VAE's encoding of one image to the latents that the family denoises.

        Args:
            vae_latents: the encoding, in the shape `vae_shape`.

        Returns:
            The latents in the shape `shape`, float32, on the CPU.
        """
        values = (vae_latents.float().cpu() - self._shift) / self._scale
        latents = torch.empty(self.shape.numel())
        latents[self._positions] = values.flatten()
        return latents.view(self.shape)
