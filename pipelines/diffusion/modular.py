"""Modular pipelines with the interface of standard pipelines, with no code per model family.

A `ModularPipeline` is a list of blocks that read and write a shared state. Their declared inputs, outputs and
components show which of them encode the prompt, prepare the latents, denoise and decode. `wrap_modular` offers these
stages as `encode_prompt`, `prepare_latents` and `__call__`, so that `PipelineRunner` can record and replay them.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
from diffusers import ImagePipelineOutput, ModularPipeline
from diffusers.modular_pipelines import (
    BlockState,
    InputParam,
    LoopSequentialPipelineBlocks,
    ModularPipelineBlocks,
    OutputParam,
    PipelineState,
    SequentialPipelineBlocks,
)
from diffusers.modular_pipelines.components_manager import CustomOffloadHook
from diffusers.utils.logging import tqdm

from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Kwargs
from raftdiff.pipelines.pipeline_utils import get_device
from raftdiff.runtime import _compat
from raftdiff.runtime.patching import patch_attribute

from .guidance import copy_guider
from .prompts.arguments import IMAGE_ARGUMENT_SUFFIXES
from .prompts.record import collate_rows

SUPPLIED_INPUTS = ("prompt", "height", "width", "num_inference_steps", "generator", "output_type")
"""The inputs that raftdiff passes to the blocks."""
OPTIONAL_COMPONENT_PREFIXES = ("text_encoder_", "tokenizer_")  # SD3 runs without its third text encoder


@dataclass(frozen=True, kw_only=True)
class Workflow:
    """The blocks that a modular pipeline runs for a prompt alone, by stage."""

    encode: Sequence[ModularPipelineBlocks]
    """The blocks up to the last one that uses a text model. Their results are cached for each prompt."""
    prepare: Sequence[ModularPipelineBlocks]
    """The remaining blocks before the loop, which set the timesteps and draw the noise."""
    loop: LoopSequentialPipelineBlocks
    decode: Sequence[ModularPipelineBlocks]
    inputs: Sequence[InputParam]
    """The arguments of a call."""
    encoder_inputs: Sequence[InputParam]
    """Those of `inputs` that `encode` reads."""
    encoder_outputs: Sequence[OutputParam]
    """The results of `encode` that later blocks may read."""
    component_names: Sequence[str]
    skips_rewriter: bool
    """Whether a block that rewrites the prompt is left out, as with `AUTO_ADJUST_ARGUMENTS` in standard pipelines."""


def split_workflow(pipeline: ModularPipeline) -> Workflow:
    """Select the text-to-image blocks of a modular pipeline, and split them into stages.

    Args:
        pipeline: the pipeline. Its components need not be loaded.

    Raises:
        ConfigError: the blocks do not make an image from a prompt with one denoiser in one loop.
    """

    def reject(reason: str) -> NoReturn:
        raise ConfigError(
            f"the blocks of this {type(pipeline).__name__} {reason}: give a model.path or a pipeline whose blocks make "
            "an image from a prompt in one denoising loop"
        )

    all_blocks = SequentialPipelineBlocks.from_blocks_dict({"pipeline": pipeline.blocks})
    try:
        selected = all_blocks.get_execution_blocks(prompt=True)
    except ValueError:  # a conditional block has no branch for these inputs
        reject("cannot run with a prompt alone")
    rewriters = [name for name, block in selected.sub_blocks.items() if _rewrites_prompt(block)]
    for name in rewriters:
        selected.sub_blocks.pop(name)
    blocks = list(selected.sub_blocks.values())
    loop_indices = [index for index, block in enumerate(blocks) if isinstance(block, LoopSequentialPipelineBlocks)]
    if len(loop_indices) != 1:
        reject(f"have {len(loop_indices)} denoising loops")
    [loop_index] = loop_indices
    loop = blocks[loop_index]
    if reason := _find_unsupported_reason(selected, loop):
        reject(reason)

    num_encode_blocks = 0
    for index, block in enumerate(blocks[:loop_index]):
        if any(name.startswith("text_") for name in block.component_names):  # also Anima's `text_conditioner`
            num_encode_blocks = index + 1
    encode = blocks[:num_encode_blocks]
    encoder_outputs = _list_final_outputs(encode, blocks[num_encode_blocks:])
    if not encode or any(output.name in ("latents", "timesteps") for output in encoder_outputs):
        reject("do not start by encoding the prompt")

    inputs = [param for param in selected.inputs if param.name and not param.name.endswith(IMAGE_ARGUMENT_SUFFIXES)]
    encoder_input_names = _get_input_names(encode)
    return Workflow(
        encode=encode,
        prepare=blocks[num_encode_blocks:loop_index],
        loop=loop,
        decode=blocks[loop_index + 1 :],
        inputs=inputs,
        encoder_inputs=[param for param in inputs if param.name in encoder_input_names],
        encoder_outputs=encoder_outputs,
        component_names=list(dict.fromkeys(selected.component_names)),
        skips_rewriter=bool(rewriters),
    )


def _rewrites_prompt(block: ModularPipelineBlocks) -> bool:
    """Return True if a block has a model write another prompt. One that only applies a template has no component."""
    return "prompt" in block.intermediate_output_names and bool(block.component_names)


def _find_unsupported_reason(blocks: SequentialPipelineBlocks, loop: LoopSequentialPipelineBlocks) -> str | None:
    """Return what is wrong with the declared outputs, inputs or components of a workflow, or None."""
    if "images" not in blocks.intermediate_output_names:
        has_videos = "videos" in blocks.intermediate_output_names
        return "generate videos, which are not supported" if has_videos else "return no images"
    for name in SUPPLIED_INPUTS:
        if name not in blocks.input_names:
            return f"take no `{name}`"
    for param in blocks.inputs:
        if param.required and param.default is None and param.name not in (*SUPPLIED_INPUTS, None):
            return f"also need `{param.name}`"
    denoisers = sorted({name for name in loop.component_names if "transformer" in name or "unet" in name})
    if denoisers not in (["transformer"], ["unet"]):
        return f"denoise with {' and '.join(denoisers) or 'neither a transformer nor a unet'}"
    if "scheduler" not in loop.component_names or "latents" not in loop.input_names:
        return "do not update `latents` with a scheduler"
    return None


def _get_input_names(blocks: Iterable[ModularPipelineBlocks]) -> set[str]:
    names = set()
    for block in blocks:
        names.update(block.input_names)
    return names


def _list_final_outputs(
    blocks: Sequence[ModularPipelineBlocks], later_blocks: Sequence[ModularPipelineBlocks]
) -> list[OutputParam]:
    """List the outputs of `blocks`, except those that they only pass to each other."""
    needed_later = _get_input_names(later_blocks)
    outputs: dict[str, OutputParam] = {}
    for block in blocks:
        for name in set(block.input_names) - needed_later:
            outputs.pop(name, None)
        for output in block.intermediate_outputs:
            outputs[output.name] = output
    return list(outputs.values())


class ModularWrapper(ModularPipeline):
    """The methods that `wrap_modular` adds to the class of a modular pipeline."""

    workflow: Workflow

    def __call__(self, **inputs: Any) -> ImagePipelineOutput:
        """Generate one image per prompt.

        Args:
            **inputs: the inputs of the blocks. `prompt` and `negative_prompt` are lists of B texts.

        Returns:
            The images or, with `output_type="latent"`, x_0 in the layout that the family denoises.
        """
        workflow = self.workflow
        guider = self.components.get("guider")
        encodings = self.encode_prompt(
            do_classifier_free_guidance=guider is not None and guider.num_conditions > 1,
            **{param.name: inputs[param.name] for param in workflow.encoder_inputs},
        )
        if not isinstance(encodings, tuple):  # `PromptCache` unpacks a single output
            encodings = (encodings,)
        state = self._make_state(inputs)
        for output, value in zip(workflow.encoder_outputs, encodings, strict=True):
            state.set(output.name, value, output.kwargs_type)
        state.set("latents", self.prepare_latents(state))

        def loop_step(_: object, block_state: BlockState, i: int, t: torch.Tensor) -> tuple[object, BlockState]:
            return self, self.run_loop_step(block_state, i, t)

        with (
            patch_attribute(workflow.loop, "loop_step", loop_step),
            patch_attribute(workflow.loop, "progress_bar", self.progress_bar),
        ):
            if len(self.scheduler.timesteps) > 0:  # a call without steps only decodes, and some loops fail then
                self._run_blocks([workflow.loop], state)
        if inputs["output_type"] == "latent":  # the blocks of some families would ignore or reject it
            return ImagePipelineOutput(images=state.get("latents"))
        self._run_blocks(workflow.decode, state)
        return ImagePipelineOutput(images=state.get("images"))

    def encode_prompt(self, *, do_classifier_free_guidance: bool, **inputs: Any) -> tuple:
        """Run the blocks that encode prompts, on one prompt at a time: those of FLUX.3 take no list.

        Args:
            do_classifier_free_guidance: whether to encode the negative prompts too.
            **inputs: the inputs of these blocks. `prompt` and `negative_prompt` are lists of B texts.

        Returns:
            A batch for each of `Workflow.encoder_outputs`. Without guidance, those of the negative prompt are None.

        Raises:
            RaggedBatchError: the encodings have different lengths.
        """
        guider = self.components.get("guider")
        if guider is not None:  # the blocks ask it whether to encode the negative prompt
            guider = copy_guider(guider, 2.0 if do_classifier_free_guidance else 1.0)
        negative_prompts = inputs.get("negative_prompt") if do_classifier_free_guidance else None
        rows = []
        with nullcontext() if guider is None else patch_attribute(self, "guider", guider):
            for row, prompt in enumerate(inputs["prompt"]):
                negative_prompt = negative_prompts[row] if negative_prompts else None
                outputs = self._encode_row(inputs, prompt, negative_prompt)
                has_negative = any(value is not None for name, value in outputs.items() if name.startswith("negative"))
                # Without a negative prompt, SDXL guides away from zeros, but SD3 would not guide at all.
                if do_classifier_free_guidance and negative_prompt is None and not has_negative:
                    outputs = self._encode_row(inputs, prompt, "")
                rows.append(tuple(outputs.values()))
        return collate_rows(rows)

    def prepare_latents(self, state: PipelineState) -> torch.Tensor:
        """Run the blocks between the text encoders and the loop.

        Args:
            state: the inputs and the encoded prompts. It is updated in place.

        Returns:
            The initial noise in the layout that the family denoises, [B, ...].
        """
        self._run_blocks(self.workflow.prepare, state)
        return state.get("latents")

    def run_loop_step(self, state: BlockState, index: int, timestep: torch.Tensor) -> BlockState:
        """Run the blocks of one denoising step.

        Args:
            state: the state of the loop.
            index: the position of the step in `state.timesteps`.
            timestep: its timestep, a scalar or [B].
        """
        return self._run_blocks(self.workflow.loop.sub_blocks.values(), state, i=index, t=timestep)

    def progress_bar(self, iterable: Iterable[object] | None = None, total: int | None = None) -> Any:
        """Return a hidden progress bar for the loop. See `DiffusionPipeline.progress_bar`."""
        return tqdm(iterable, total=total, disable=True)

    def set_progress_bar_config(self, **_: object) -> None:
        """Leave the blocks of the original pipeline unchanged. See `ModularPipeline.set_progress_bar_config`."""

    def check_components(self) -> None:
        """Check that the components are ready for sampling and training.

        Raises:
            ConfigError: one is not loaded, is offloaded by a `ComponentsManager`, or is a guider without a scale.
        """
        for name in self.workflow.component_names:
            component = self.components[name]
            subject = f"the {name} of this {type(self).__name__}"
            if component is None and not name.startswith(OPTIONAL_COMPONENT_PREFIXES):
                raise ConfigError(f"{subject} is not loaded: call pipe.load_components() first")
            if isinstance(_compat.get_accelerate_hook(component), CustomOffloadHook):
                raise ConfigError(
                    f"{subject} is offloaded by a ComponentsManager, which could move weights that the backward pass "
                    "needs: call its disable_auto_cpu_offload(), and set model.offload: components"
                )
            if name == "guider" and not hasattr(component, "guidance_scale"):
                raise ConfigError(f"{subject} has no single guidance_scale: replace it with a ClassifierFreeGuidance")

    def _encode_row(self, inputs: Kwargs, prompt: str, negative_prompt: str | None) -> Kwargs:
        state = self._make_state(inputs | {"prompt": prompt, "negative_prompt": negative_prompt})
        self._run_blocks(self.workflow.encode, state)
        return {output.name: state.get(output.name) for output in self.workflow.encoder_outputs}

    def _make_state(self, inputs: Kwargs) -> PipelineState:
        state = PipelineState()
        for param in self.workflow.inputs:
            if inputs.get(param.name) is not None:  # otherwise each block applies its own default
                state.set(param.name, inputs[param.name], param.kwargs_type)
        return state

    def _run_blocks(self, blocks: Iterable[ModularPipelineBlocks], state: Any, **kwargs: object) -> Any:
        """Call blocks without their `@torch.no_grad`, and without a container, which would log `StopPipeline`."""
        for block in blocks:
            undecorated_call = inspect.unwrap(type(block).__call__)
            _, state = undecorated_call(block, self, state, **kwargs)
        return state


def wrap_modular(pipeline: ModularPipeline) -> ModularWrapper:
    """Create a proxy of a modular pipeline that is called like a standard text-to-image pipeline.

    Args:
        pipeline: the original pipeline. Its components need not be loaded.

    Returns:
        An instance of a subclass that shares all attributes with `pipeline`. The signatures of its `__call__` and
        `encode_prompt` list the inputs of the blocks.

    Raises:
        ConfigError: the blocks do not fit. See `split_workflow`.
    """
    workflow = split_workflow(pipeline)
    encoder_inputs = [*workflow.encoder_inputs, InputParam("do_classifier_free_guidance", default=False)]
    members = {
        "workflow": workflow,
        "__call__": torch.no_grad()(_declare_inputs(ModularWrapper.__call__, workflow.inputs)),
        "encode_prompt": _declare_inputs(ModularWrapper.encode_prompt, encoder_inputs),
        # The original is the device of the first component, which is a text encoder and may be offloaded.
        _compat.EXECUTION_DEVICE_PROPERTY: property(get_device),
    }
    wrapper_class = type(type(pipeline).__name__, (ModularWrapper, type(pipeline)), members)
    wrapper: ModularWrapper = object.__new__(wrapper_class)
    wrapper.__dict__ = pipeline.__dict__
    return wrapper


def _declare_inputs(method: Callable[..., Any], inputs: Sequence[InputParam]) -> Callable[..., Any]:
    """Wrap a method that takes `**inputs` in one that has exactly these keyword arguments, with their defaults."""
    parameters = [inspect.Parameter("self", inspect.Parameter.POSITIONAL_ONLY)]
    for param in inputs:
        parameters.append(inspect.Parameter(param.name, inspect.Parameter.KEYWORD_ONLY, default=param.default))
    signature = inspect.Signature(parameters)

    def declared(self: ModularWrapper, **kwargs: object) -> object:
        arguments = signature.bind(self, **kwargs)
        arguments.apply_defaults()
        return method(self, **arguments.kwargs)

    declared.__signature__ = signature  # type: ignore[attr-defined]
    return declared
