"""Convert the input images of prompts to arguments of a pipeline call."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import NamedTuple

import torch
from diffusers import DiffusionPipeline
from PIL import Image, ImageOps
from transformers import PreTrainedTokenizerBase

from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Kwargs
from raftdiff.core.types import InputImage, Prompt
from raftdiff.data.images import Size
from raftdiff.data.input_images import EDIT_IMAGE_ARGUMENTS, open_input_image
from raftdiff.pipelines.diffusion.families import get_family
from raftdiff.pipelines.diffusion.introspection import get_default_side, get_encode_method_name, get_size_multiple
from raftdiff.pipelines.diffusion.patches import StopPipeline
from raftdiff.pipelines.pipeline_utils import get_denoiser

from .encodings import LruCache
from .ragged import check_shapes

UNLIMITED = 1_000_000  # tokens; transformers reports 1e30 for a tokenizer without a limit
MIN_SIDE = 64  # pixels; some pipelines reject smaller input images
MAX_DECODED_BYTES = 64 * 2**20  # size of the in-memory cache of decoded input images
# `image_reference` is for the inpainting pipelines of FLUX.1 Kontext and FLUX.2.
IMAGE_ARGUMENT_SUFFIXES = ("image", "images", "image_reference")


@dataclass(frozen=True, kw_only=True)
class UnconditionalPrompt(Prompt):
    """The unconditional branch of classifier-free guidance: a prompt's input images without its text."""

    text: str = ""


EMPTY_PROMPT = Prompt(text="")


def get_token_limit(
    pipeline: DiffusionPipeline, call_kwargs: Mapping[str, object]
) -> tuple[int, PreTrainedTokenizerBase]:
    """Find the length at which a pipeline truncates prompts.

    With several text encoders, the highest limit counts. The limit includes the start and end tokens. A chat template
    around the prompt is not taken into account.

    Args:
        pipeline: the pipeline.
        call_kwargs: arguments for the pipeline's `__call__`. Only `max_sequence_length` is read.

    Returns:
        The limit in tokens and the tokenizer that it applies to, or `(UNLIMITED, None)` without a text encoder.
    """
    parameter = inspect.signature(type(pipeline).__call__).parameters.get("max_sequence_length")
    max_sequence_length = call_kwargs.get("max_sequence_length") or getattr(parameter, "default", None)
    limits: list[tuple[int, PreTrainedTokenizerBase]] = []
    for name, component in pipeline.components.items():
        if not name.startswith("tokenizer"):
            continue
        encoder = getattr(pipeline, name.replace("tokenizer", "text_encoder"), None)
        # FLUX.2 and Kandinsky 5 register a processor, which holds the tokenizer.
        tokenizer = component if hasattr(component, "model_max_length") else getattr(component, "tokenizer", None)
        if encoder is None or tokenizer is None:
            continue
        is_clip = "CLIP" in type(encoder).__name__  # SD3, FLUX.1: `max_sequence_length` does not apply to CLIP
        if isinstance(max_sequence_length, int) and not is_clip:
            limits.append((max_sequence_length, tokenizer))
        else:
            limits.append((tokenizer.model_max_length, tokenizer))
    return max(limits, key=lambda limit: limit[0], default=(UNLIMITED, None))


def list_image_arguments(pipeline_class: type) -> list[str]:
    """List the arguments through which a pipeline takes input images.

    Returns:
        Parameter names of its `__call__`, such as `image` and `mask_image`.
    """
    parameters = inspect.signature(pipeline_class.__call__).parameters
    return [name for name in parameters if name.endswith(IMAGE_ARGUMENT_SUFFIXES)]


def list_required_images(pipeline: DiffusionPipeline) -> list[str]:
    """List the image arguments that a pipeline or a pipeline class cannot run without.

    Returns:
        Parameter names of its `__call__`. They include `ip_adapter_image` if an IP-Adapter is loaded.
    """
    pipeline_class = pipeline if isinstance(pipeline, type) else type(pipeline)
    required = [name for name in list_image_arguments(pipeline_class) if name in EDIT_IMAGE_ARGUMENTS]
    if get_family(pipeline_class).is_image_optional:
        required = []
    if _count_ip_adapters(pipeline):
        required.append("ip_adapter_image")
    return required


def _count_ip_adapters(pipeline: DiffusionPipeline) -> int:
    """Return the number of loaded IP-Adapters, each of which needs an image."""
    # The UNets of SD and SDXL and the transformer of FLUX.1 keep one projection layer per IP-Adapter here.
    projection = getattr(get_denoiser(pipeline), "encoder_hid_proj", None)
    return len(getattr(projection, "image_projection_layers", ()))


def _get_batch_key(prompt: Prompt, *, one_per_prompt: bool) -> Hashable:
    """Return a key that is equal for prompts that can be batched in one call.

    This is the size of their input images or, if the call takes one list for all prompts, the images themselves.
    """
    key: list[tuple[str, Hashable]] = []
    for name, images in sorted(prompt.input_images.items()):
        if one_per_prompt:
            key.append((name, images[0].size))
        else:
            key.append((name, tuple(image.sha256 for image in images)))
    return tuple(key)


def get_denoiser_input(args: tuple, kwargs: Kwargs) -> torch.Tensor:
    """Return the latents of a denoiser call.

    Returns:
        The latents, [B, ...]. Those of Z-Image are a list of B tensors.
    """
    if args:
        return args[0]
    if "hidden_states" in kwargs:  # diffusion transformers
        return kwargs["hidden_states"]
    if "x" in kwargs:  # Z-Image
        return kwargs["x"]
    return kwargs["sample"]  # UNets


@contextmanager
def capture_denoiser_input(denoiser: torch.nn.Module) -> Iterator[list[torch.Tensor]]:
    """Context manager that stops a pipeline call at the first forward pass of the denoiser.

    Yields:
        A list to which the latent input of that pass is appended.
    """
    captured: list[torch.Tensor] = []

    def capture(module: torch.nn.Module, args: tuple, kwargs: Kwargs) -> None:
        captured.append(get_denoiser_input(args, kwargs))
        raise StopPipeline

    # Before all other hooks: that of FSDP would gather the weights, and nothing would shard them again.
    with suppress(StopPipeline), denoiser.register_forward_pre_hook(capture, with_kwargs=True, prepend=True):
        yield captured


class ImageArguments:
    """Builds the image arguments for one call of a pipeline.

    Args:
        pipeline: the pipeline.
        probe_input_shape: takes a number of prompts and image arguments, calls the pipeline with them, and returns
            the shape of the denoiser's input, without the batch axis.
    """

    def __init__(self, pipeline: DiffusionPipeline, probe_input_shape: Callable[[int, Kwargs], torch.Size]):
        pipeline_class = type(pipeline)
        parameters = inspect.signature(pipeline_class.__call__).parameters
        encode_prompt = getattr(pipeline, get_encode_method_name(pipeline) or "", None)

        self.names = list_image_arguments(pipeline_class)
        """All image arguments of the pipeline."""
        self.needed = list_required_images(pipeline)
        """The image arguments that the pipeline cannot run without."""
        self.encodes = bool(self.needed) or any(name in EDIT_IMAGE_ARGUMENTS for name in self.names)
        """Whether the VAE or another component encodes input images."""
        self.sets_size = "height" not in parameters
        """Whether the input image determines the output size (SD and SDXL image-to-image, InstructPix2Pix)."""
        self.one_prompt = encode_prompt is not None and "image" in inspect.signature(encode_prompt).parameters
        """Whether a call takes only one prompt, because the text encoder also sees its images (Qwen-Image-Edit)."""

        self._pipeline_name = pipeline_class.__name__
        self._probe_input_shape = probe_input_shape
        # In image-to-image and inpainting, the output corresponds to the input image pixel by pixel.
        self._is_pixel_aligned = self.sets_size or "strength" in parameters
        self._num_ip_adapters = _count_ip_adapters(pipeline)
        # ControlNet pipelines wrap several ControlNets in a model that lists them in `nets`.
        self._is_multi_controlnet = hasattr(getattr(pipeline, "controlnet", None), "nets")
        self._size_multiple = get_size_multiple(pipeline, get_denoiser(pipeline))
        self._default_side = get_default_side(pipeline) or MIN_SIDE
        self._decoded: LruCache[Image.Image] = LruCache(MAX_DECODED_BYTES, lambda image: 3 * image.width * image.height)

    def arguments(self, prompts: Sequence[Prompt], size: Size | None) -> Kwargs:
        """Build the image arguments for a batch of prompts.

        Required images that are missing are replaced by blank ones, because the pipeline is also called with an empty
        prompt to inspect its components.

        Args:
            prompts: a batch in which some prompt has input images, or any batch if the pipeline requires images.
            size: height and width of the generated images in pixels, or None if they are not set.

        Returns:
            Keyword arguments for the pipeline. If `size` is None, those of an image-to-image or inpainting pipeline
            that takes a `height` and a `width` include the size of the input image.

        Raises:
            ConfigError: a prompt has more input images than the pipeline takes.
            RaggedBatchError: the prompts cannot share a call.
        """
        one_per_prompt = self._check_batch(prompts)
        arguments: Kwargs = {}
        for name in dict.fromkeys([*self.needed, *prompts[0].input_images]):
            if name == "ip_adapter_image":
                arguments[name] = PerPromptImages(self._get_ip_adapter_images(prompt) for prompt in prompts)
                continue
            input_images: Sequence[InputImage] = prompts[0].input_images.get(name, ())
            if input_images and one_per_prompt:
                input_images = [prompt.input_images[name][0] for prompt in prompts]
            if input_images:
                images = [self._load_image(input_image, size) for input_image in input_images]
            else:
                images = self._make_blank_images(len(prompts), size)
            # Pipelines that encode the image with the prompt do not resize images that are in a list.
            arguments[name] = images[0] if self.one_prompt and len(images) == 1 else images
            needs_size = self._is_pixel_aligned and not self.sets_size and size is None
            if needs_size and name == "image" and input_images:
                arguments["width"] = images[0].width
                arguments["height"] = images[0].height
        return arguments

    def make_probe_arguments(self, size: Size | None) -> Kwargs:
        """Build blank images for one prompt, such that every encoder of input images runs.

        Returns:
            Keyword arguments for the pipeline: the required images and, for an editing model, the optional one.
        """
        arguments = self.arguments([EMPTY_PROMPT], size)
        for name in self.names:
            if name in EDIT_IMAGE_ARGUMENTS and name not in arguments:
                arguments[name] = self._make_blank_images(1, size)
        return arguments

    def _check_batch(self, prompts: Sequence[Prompt]) -> bool:
        """Raise unless the prompts can share a call. Return True if each argument then holds one image per prompt."""
        multi_image_counts: dict[str, int] = {}
        for prompt in prompts:
            for name, images in prompt.input_images.items():
                if len(images) > 1 and name in EDIT_IMAGE_ARGUMENTS:
                    multi_image_counts[name] = len(images)
        if multi_image_counts and not self._supports_multiple_images:
            name, count = next(iter(multi_image_counts.items()))
            raise ConfigError(f"{self._pipeline_name} takes one image as `{name}`, but a prompt has {count}")
        if self.one_prompt:
            check_shapes(range(len(prompts)))  # a distinct key for each prompt splits the batch into single prompts
        one_per_prompt = not multi_image_counts and (len(prompts) == 1 or not self._supports_multiple_images)
        check_shapes([_get_batch_key(prompt, one_per_prompt=one_per_prompt) for prompt in prompts])
        return one_per_prompt

    @functools.cached_property
    def _supports_multiple_images(self) -> bool:
        """Whether each prompt is conditioned on all images of a call (FLUX.2) rather than on one of them.

        If so, a second image makes the denoiser's input longer. With several ControlNets, each takes one image.
        """
        if self._is_multi_controlnet:
            return True
        names = [name for name in self.names if name in EDIT_IMAGE_ARGUMENTS]
        if not names:
            return False
        one_image = {name: self._make_blank_images(1, None) for name in names}
        two_images = {name: self._make_blank_images(2, None) for name in names}
        if not self.one_prompt:
            return self._probe_input_shape(1, one_image) != self._probe_input_shape(2, two_images)
        try:
            return self._probe_input_shape(1, one_image) != self._probe_input_shape(1, two_images)
        except (RuntimeError, ValueError, IndexError):  # the pipeline cannot handle a second image
            return False

    def _make_blank_images(self, count: int, size: Size | None) -> list[Image.Image]:
        height, width = size or (self._default_side, self._default_side)
        if not self.sets_size:
            height = max(height, MIN_SIDE)
            width = max(width, MIN_SIDE)
        return [Image.new("RGB", (width, height), "white")] * count

    def _get_ip_adapter_images(self, prompt: Prompt) -> IpAdapterImages:
        input_images = prompt.input_images.get("ip_adapter_image", ())
        return IpAdapterImages(
            sha256=tuple(image.sha256 for image in input_images),
            load=functools.partial(self._load_ip_adapter_images, input_images),
            unconditional=isinstance(prompt, UnconditionalPrompt),
        )

    def _load_ip_adapter_images(
        self, input_images: Sequence[InputImage]
    ) -> list[Image.Image] | list[list[Image.Image]]:
        """Load the images of one prompt: one for each IP-Adapter, or all of them for a single IP-Adapter."""
        num_adapters = self._num_ip_adapters
        images = [self._load_image(input_image, None) for input_image in input_images]
        if not images:
            images = [Image.new("RGB", (64, 64))] * num_adapters
        if num_adapters > 1 and len(images) != num_adapters:
            raise ConfigError(f"a prompt has {len(images)} images for the {num_adapters} IP-Adapters of the model")
        return [images] if num_adapters == 1 else images

    def _load_image(self, input_image: InputImage, size: Size | None) -> Image.Image:
        """Load an input image. For image-to-image and inpainting, resize and crop it to the output size."""
        target_size = None
        if self._is_pixel_aligned:
            height, width = size or input_image.size
            multiple = self._size_multiple
            target_size = (width // multiple * multiple, height // multiple * multiple)  # in PIL's order
        key = (input_image.sha256, target_size)
        image = self._decoded.get(key)
        if image is None:
            image = open_input_image(input_image)
            if target_size is not None:
                image = ImageOps.fit(image, target_size, Image.Resampling.BICUBIC)
            self._decoded.add(key, image)
        return image


class IpAdapterImages(NamedTuple):
    """The IP-Adapter images of one prompt."""

    sha256: tuple[str, ...]
    """The hash of each image file."""
    load: Callable[[], list[Image.Image] | list[list[Image.Image]]]
    """Loads the images in the format of the pipeline's `ip_adapter_image`."""
    unconditional: bool
    """Whether this is the unconditional branch of guidance, which does not see the images either."""


class PerPromptImages(list[IpAdapterImages]):
    """The IP-Adapter images of each prompt in a batch. Pipelines themselves take one set for all prompts of a call."""


def repeat_timesteps(module: torch.nn.Module, args: tuple, kwargs: Kwargs) -> tuple[tuple, Kwargs]:
    """Forward pre-hook that repeats timesteps to one per row. PRX passes only one for each branch of guidance."""
    timestep = kwargs.get("timestep")
    if isinstance(timestep, torch.Tensor) and timestep.dim() == 1:
        batch_size = len(get_denoiser_input(args, kwargs))
        if 1 < len(timestep) < batch_size:
            kwargs["timestep"] = timestep.repeat_interleave(batch_size // len(timestep))
    return args, kwargs
