"""The pictures of prompts, as arguments for a call of the pipeline."""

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
from raftdiff.pipelines.diffusion.patches import StopPipeline, patch_attribute
from raftdiff.pipelines.pipeline_utils import get_denoiser, get_encode_method_name, get_size_multiple

from .encodings import LruCache
from .ragged import check_shapes

Pictures = Mapping[str, tuple[InputImage, ...]]
OPTIONAL_IMAGE_PIPELINES = {
    f"{name}Pipeline"
    for name in (
        "Flux2",
        "Flux2Klein",
        "FluxKontext",
        "GlmImage",
        "Helios",
        "HeliosPyramid",
        "QwenImage21",
        "ZImageOmni",
    )
}
"""Pipelines whose `image` is optional. The table of `AutoPipelineForText2Image` has them too, but it imports all
pipelines, and fails if one of them does."""
AUTO_ADJUST_ARGUMENTS = ("use_resolution_binning", "enable_prompt_rewrite", "use_pe")
"""Arguments of pipelines that otherwise denoise another size than they are asked for, or let a language model rewrite
the prompt. Training would repeat that in each step."""
UNLIMITED = 1_000_000  # tokens; transformers writes 1e30 for a tokenizer without a limit
MIN_SIDE = 64  # pixels; some pipelines refuse smaller pictures
MAX_DECODED_BYTES = 64 << 20  # bytes of decoded pictures that stay in memory


@dataclass(frozen=True, kw_only=True)
class UnconditionalPrompt(Prompt):
    """The unconditional side of guidance: the pictures of a prompt without its text."""

    text: str = ""


EMPTY_PROMPT = Prompt(text="")


# ---------------------------------------------------------------------------------------------- what a pipeline takes


def get_token_limit(pipeline: DiffusionPipeline, call: Mapping[str, object]) -> tuple[int, PreTrainedTokenizerBase]:
    """The number of tokens that a pipeline reads of a prompt, with those that mark its start and end, and their
    tokenizer. If it has several text encoders, the one that reads most counts. Chat templates around the prompt are not
    counted.

    Args:
        call: arguments for the pipeline's `__call__`, of which `max_sequence_length` matters. CLIP does not heed it.
    """
    argument = inspect.signature(type(pipeline).__call__).parameters.get("max_sequence_length")
    asked = call.get("max_sequence_length") or getattr(argument, "default", None)
    readers: list[tuple[int, PreTrainedTokenizerBase]] = []
    for name, part in pipeline.components.items():
        encoder = getattr(pipeline, name.replace("tokenizer", "text_encoder"), None)
        tokenizer = part if hasattr(part, "model_max_length") else getattr(part, "tokenizer", None)  # of a processor
        if name.startswith("tokenizer") and encoder is not None and tokenizer is not None:
            heeds = "CLIP" not in type(encoder).__name__
            readers.append((asked if heeds and isinstance(asked, int) else tokenizer.model_max_length, tokenizer))
    return max(readers, key=lambda reader: reader[0], default=(UNLIMITED, None))


def list_image_arguments(pipeline: type) -> list[str]:
    """The arguments by which a pipeline takes pictures, such as `image` and `mask_image`."""
    parameters = inspect.signature(pipeline.__call__).parameters
    return [name for name in parameters if name.endswith(("image", "images", "image_reference"))]


def list_required_images(pipeline: DiffusionPipeline) -> list[str]:
    """The pictures that a pipeline, or a class of pipelines, makes no image without."""
    kind = pipeline if isinstance(pipeline, type) else type(pipeline)
    needed = [name for name in list_image_arguments(kind) if name in EDIT_IMAGE_ARGUMENTS]
    if kind.__name__ in OPTIONAL_IMAGE_PIPELINES:
        needed = []
    return needed + ["ip_adapter_image"] * bool(ip_adapters(pipeline))


def _layout(pictures: Pictures, *, one_each: bool) -> Hashable:
    """What has to be equal for the prompts of one call: the sizes of their pictures or, if the call takes one list for
    all prompts, the pictures themselves."""
    if one_each:
        return tuple(sorted((name, of[0].size) for name, of in pictures.items()))
    return tuple(sorted((name, tuple(picture.sha256 for picture in of)) for name, of in pictures.items()))


@contextmanager
def capture_denoiser_input(denoiser: torch.nn.Module) -> Iterator[list[torch.Tensor]]:
    """While open, a call of the pipeline ends at the denoiser. Its input is then in the list that this yields."""
    seen: list[torch.Tensor] = []

    def look(*args: torch.Tensor, **kwargs: torch.Tensor) -> None:
        seen.append(args[0] if args else kwargs["hidden_states" if "hidden_states" in kwargs else "sample"])
        raise StopPipeline

    with suppress(StopPipeline), patch_attribute(denoiser, "forward", look):
        yield seen


def ip_adapters(pipeline: DiffusionPipeline) -> int:
    """The number of IP-Adapters that a pipeline has loaded, each of which needs a picture."""
    projection = getattr(get_denoiser(pipeline), "encoder_hid_proj", None)
    return len(getattr(projection, "image_projection_layers", ()))


class ImageArguments:
    """Turns the pictures of prompts into arguments for one call of a pipeline.

    Args:
        look: returns the shape of what the denoiser gets for one prompt in a call with some arguments for pictures. The
            first argument is the number of prompts.
    """

    def __init__(self, pipeline: DiffusionPipeline, look: Callable[[int, Kwargs], torch.Size]):
        kind = type(pipeline)
        self.names = list_image_arguments(kind)
        self.needed = list_required_images(pipeline)
        """Those that the pipeline makes no image without."""
        self.encodes = bool(self.needed) or any(name in EDIT_IMAGE_ARGUMENTS for name in self.names)
        """Whether the VAE or another part encodes pictures."""
        self.sets_size = "height" not in inspect.signature(kind.__call__).parameters
        """Whether images get the size of the pictures, because it is no argument of its own."""
        self._in_place = self.sets_size or "strength" in inspect.signature(kind.__call__).parameters
        """Whether the image takes the place of the picture, pixel by pixel: image-to-image and inpainting."""
        self._kind, self._look = kind.__name__, look
        self._adapters = ip_adapters(pipeline)
        self._several_networks = hasattr(getattr(pipeline, "controlnet", None), "nets")
        encode = getattr(pipeline, get_encode_method_name(pipeline) or "", None)
        self.one_prompt = encode is not None and "image" in inspect.signature(encode).parameters
        """Whether a call takes one prompt, because the text encoder sees its pictures."""
        denoiser = get_denoiser(pipeline)
        self._multiple = get_size_multiple(pipeline, denoiser)
        side = denoiser.config.get("sample_size")
        self._side = side * getattr(pipeline, "vae_scale_factor", 1) if isinstance(side, int) else MIN_SIDE
        self._open: LruCache[Image.Image] = LruCache(MAX_DECODED_BYTES, lambda image: 3 * image.width * image.height)

    def arguments(self, prompts: Sequence[Prompt], size: Size | None) -> Kwargs:
        """The arguments for the pictures of these prompts, of which some bring any or the pipeline needs them.

        Args:
            size: height and width of the images, if they are set. Blank pictures of this size replace those that are
                missing, because a pipeline is also called without a prompt, to look at its parts.

        Raises:
            ConfigError: a prompt brings more pictures than the pipeline takes.
            Ragged: one call cannot take the pictures of all rows.
        """
        one_each = self._check(prompts)
        arguments: Kwargs = {}
        for name in dict.fromkeys([*self.needed, *prompts[0].input_images]):
            found = [prompt.input_images.get(name, ()) for prompt in prompts]
            if name == "ip_adapter_image":
                arguments[name] = PerPromptImages(
                    IpAdapterImages(
                        sha256=tuple(picture.sha256 for picture in of),
                        open=functools.partial(self._references, of),
                        unconditional=isinstance(prompt, UnconditionalPrompt),
                    )
                    for prompt, of in zip(prompts, found, strict=True)
                )
                continue
            pictures = [of[0] for of in found] if one_each and found[0] else found[0]
            images = [self._image(picture, size) for picture in pictures] or self._blank(len(prompts), size)
            # Pipelines that encode the picture with the prompt resize it only if it is in no list.
            arguments[name] = images[0] if self.one_prompt and len(images) == 1 else images
            if self._in_place and not self.sets_size and size is None and name == "image" and pictures:
                arguments["width"], arguments["height"] = images[0].size
        return arguments

    def _check(self, prompts: Sequence[Prompt]) -> bool:
        """Raise unless one call can take the pictures of these prompts. Returns whether each has one of each kind."""
        several = {
            n: len(of) for p in prompts for n, of in p.input_images.items() if len(of) > 1 and n in EDIT_IMAGE_ARGUMENTS
        }
        if several and not self._takes_several:
            name, count = next(iter(several.items()))
            raise ConfigError(f"{self._kind} takes one picture as `{name}`, and a prompt has {count}")
        if self.one_prompt:
            check_shapes(range(len(prompts)))
        one_each = not several and (len(prompts) == 1 or not self._takes_several)
        check_shapes([_layout(prompt.input_images, one_each=one_each) for prompt in prompts])
        return one_each

    @functools.cached_property
    def _takes_several(self) -> bool:
        """Whether the pipeline shows all pictures of a call to each prompt, and not one to each. Its denoiser then gets
        longer inputs. Several ControlNets take one each."""
        if self._several_networks:
            return True
        one, two = (
            {name: self._blank(count, None) for name in self.names if name in EDIT_IMAGE_ARGUMENTS} for count in (1, 2)
        )
        if not one:
            return False
        if not self.one_prompt:
            return self._look(1, one) != self._look(2, two)
        try:
            return self._look(1, one) != self._look(1, two)
        except (RuntimeError, ValueError, IndexError):  # it has no place for a second one
            return False

    def _blank(self, count: int, size: Size | None) -> list[Image.Image]:
        height, width = size or (self._side, self._side)
        if not self.sets_size:
            height, width = max(height, MIN_SIDE), max(width, MIN_SIDE)
        return [Image.new("RGB", (width, height), "white")] * count

    def _references(self, pictures: Sequence[InputImage]) -> list[Image.Image] | list[list[Image.Image]]:
        """The pictures of one prompt for its IP-Adapters: one for each, or all for the only one."""
        images = [self._image(picture, None) for picture in pictures] or [Image.new("RGB", (64, 64))] * self._adapters
        if self._adapters > 1 and len(images) != self._adapters:
            raise ConfigError(f"a prompt has {len(images)} pictures for the {self._adapters} IP-Adapters of the model")
        return [images] if self._adapters == 1 else images

    def _image(self, picture: InputImage, size: Size | None) -> Image.Image:
        """A picture, scaled and cropped to this height and width if the image takes its place."""
        if self._in_place:
            height, width = (side // self._multiple * self._multiple for side in size or picture.size)
            size = height, width
        else:
            size = None
        key = (picture.sha256, size)
        image = self._open.get(key)
        if image is None:
            image = open_input_image(picture)
            if size is not None:
                image = ImageOps.fit(image, size[::-1], Image.Resampling.BICUBIC)
            self._open.add(key, image)
        return image


class IpAdapterImages(NamedTuple):
    """The pictures of one prompt for the IP-Adapters."""

    sha256: tuple[str, ...]
    open: Callable[[], list[Image.Image] | list[list[Image.Image]]]
    unconditional: bool
    """Whether this is the unconditional side of guidance, which sees no picture either."""


class PerPromptImages(list[IpAdapterImages]):
    """The references of each prompt. Pipelines themselves take pictures for all prompts of a call."""
