"""The private names of other libraries: all still exist, and only `_compat.py` uses them."""

from __future__ import annotations

import ast
import inspect
import pkgutil
import re
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest

from raftdiff.runtime import _compat

ROOT = Path(__file__).resolve().parents[2]
COMPAT = ROOT / "raftdiff" / "runtime" / "_compat.py"

# A name that only instances have follows a method that sets or reads it.
PRIVATE_NAMES = [
    "accelerate.hooks.add_hook_to_module._hf_hook",
    "diffusers.DDIMScheduler._threshold_sample",
    "diffusers.DDPMScheduler._threshold_sample",
    "diffusers.DiffusionPipeline._execution_device",
    "diffusers.DiffusionPipeline.enable_model_cpu_offload._all_hooks",
    "diffusers.KandinskyPipeline._encode_prompt",
    "diffusers.ModelMixin._keep_in_fp32_modules",
    "diffusers.ModelMixin._no_split_modules",
    "diffusers.ModelMixin._repeated_blocks",
    "diffusers.ModelMixin._supports_gradient_checkpointing",
    "diffusers.ModularPipeline.load_components._pretrained_model_name_or_path",
    "diffusers.StableDiffusionPipeline.do_classifier_free_guidance.fget._guidance_scale",
    "diffusers.hooks.HookRegistry.check_if_exists_or_initialize.__func__._diffusers_hook",
    "diffusers.hooks.group_offloading._GROUP_OFFLOADING",
    "diffusers.hooks.group_offloading._is_group_offload_enabled",
    "diffusers.hooks.group_offloading._maybe_remove_and_reapply_group_offloading",
    "diffusers.loaders.PeftAdapterMixin._hf_peft_config_loaded",
    "diffusers.models.attention_dispatch._AttentionBackendRegistry._backends",
    "diffusers.models.transformers.transformer_flux.FluxAttnProcessor._attention_backend",
    "huggingface_hub.utils._http.default_client_factory",
    "peft.tuners.tuners_utils.BaseTunerLayer._disable_adapters",
    "torch.Tensor._base",
    "torch._dynamo.config.recompile_limit",
    "torch.cpu._is_avx512_bf16_supported",
    "torch.nn.Conv2d._conv_forward",
    "torch.nn.Module._call_impl",
    "torch.nn.Module._compiled_call_impl",
    "torch._subclasses.fake_tensor.FakeTensorMode",
    "torch.nn.Module.add_module._modules",
    "torch.nn.Module.register_parameter._parameters",
    "torch.ops.aten._scaled_dot_product_flash_attention",
    "torch.ops.aten.add_.Tensor._schema.is_mutable",
    "torch.ops.mkldnn._is_mkldnn_bf16_supported",
    "torch.utils._python_dispatch.TorchDispatchMode",
    "torch.utils._pytree.tree_leaves",
    "torch.utils._pytree.tree_map",
    "transformers.AutoModelForCausalLM._model_mapping",
    "transformers.CompileConfig._compile_all_devices",
    "transformers.PreTrainedConfig._attn_implementation",
    "transformers.PreTrainedModel._can_compile_fullgraph",
    "transformers.PreTrainedModel._hf_peft_config_loaded",
    "transformers.PreTrainedModel._keep_in_fp32_modules",
    "transformers.PreTrainedModel._no_split_modules",
    "xformers.ops.fmha.common._built_with_cuda",
    f"{_compat.KERNELS_LOGGER}.logger",
]

PUBLIC_NAMES = {
    "_class_name",  # keys in the configuration files of diffusers
    "_blocks_class_name",
    "_type",  # a key in the metadata of datasets
    "_controls",  # folders in the user's data
    "_masks",
    "_replace",  # a method of named tuples
    "_T",  # an axis suffix
}
"""Names that only look private."""


def find_private_names(source: str) -> Iterator[tuple[int, str]]:
    """Yield the line and the name of each private import, attribute, and dotted name in a string."""
    tree = ast.parse(source)
    fragments = {part for node in ast.walk(tree) if isinstance(node, ast.JoinedStr) for part in node.values}
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            path = node.attr
        elif isinstance(node, ast.alias):
            path = node.name
        elif isinstance(node, ast.ImportFrom):
            path = node.module or ""
        elif isinstance(node, ast.Constant) and node not in fragments and re.fullmatch(r"[\w.]+", str(node.value)):
            path = str(node.value)
        else:
            continue
        for name in path.split("."):
            if re.match("_[A-Za-z]", name):
                yield node.lineno, name


def find_defined_names(source: str) -> Iterator[str]:
    """Yield the names of functions, classes, variables and attributes of `self` that a module defines."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self":
            yield node.attr


@pytest.mark.parametrize("path", PRIVATE_NAMES)
def test_private_name_exists(path: str):
    library = path.partition(".")[0]
    if find_spec(library) is None:
        pytest.skip(f"{library} is optional, and not installed")
    owner_path, _, name = path.rpartition(".")
    owner = pkgutil.resolve_name(owner_path)
    message = f"{owner_path} no longer has {name}: update {COMPAT.relative_to(ROOT)}"
    if inspect.isfunction(owner):
        assert name in inspect.unwrap(owner).__code__.co_names, message
    else:
        assert hasattr(owner, name), message


def test_every_private_name_of_compat_is_tested():
    used = {name for _, name in find_private_names(COMPAT.read_text(encoding="utf-8"))}
    tested = {name for path in PRIVATE_NAMES for name in path.split(".") if re.match("_[A-Za-z]", name)}
    assert used == tested


@pytest.mark.integration
def test_only_compat_uses_private_names_of_other_libraries():
    sources = {}
    for folder in ("raftdiff", "pipelines", "reward_models", "app"):
        for path in (ROOT / folder).rglob("*.py"):
            sources[path] = path.read_text(encoding="utf-8")
    del sources[COMPAT]
    allowed = PUBLIC_NAMES | {COMPAT.stem}
    for source in sources.values():
        allowed.update(find_defined_names(source))

    violations = []
    for path, source in sources.items():
        for line, name in find_private_names(source):
            if name not in allowed:
                violations.append(f"{path.relative_to(ROOT)}:{line}: {name}")
    assert not violations, "\n".join([f"use a public name, or add an accessor to {COMPAT.name}:", *violations])


@pytest.mark.parametrize(
    "source",
    [
        "import torch._private",
        "from torch._private.module import name",
        "from torch import _private",
        "model._private = True",
        "self._private()",
        "getattr(model, '_private', None)",
        "logging.getLogger('torch._private')",
    ],
)
def test_every_form_of_private_access_is_found(source: str):
    assert list(find_private_names(source)) == [(1, "_private")]
