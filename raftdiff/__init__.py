"""raftdiff aligns generative models with rewards: sample, score, keep the best, fine-tune a LoRA on them, repeat.

    import raftdiff

    result = raftdiff.align(pipeline, prompts, reward="clip")
    pipeline.load_lora_weights(result.lora_path)

`__init__.pyi` lists the public names. Each loads on first use, so that `import raftdiff` stays fast.
"""

import logging
from pathlib import Path

import lazy_loader

from raftdiff.runtime.hub_kernels import block_hub_kernels

__version__ = "0.1.0"
_import_name, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)


def __getattr__(name: str) -> object:
    if name not in __all__:
        return _import_name(name)  # raises AttributeError
    # Most public names import bitsandbytes, which fetches a kernel on import.
    with block_hub_kernels():
        value = _import_name(name)
    globals()[name] = value
    return value


# On import, these warn about parts of torchao, bitsandbytes and xformers that raftdiff does not use.
for _name in (
    "torch.utils._pytree",
    "torchao",
    "diffusers.quantizers.torchao.torchao_quantizer",
    "bitsandbytes.backends.cpu.ops",
    "xformers",  # about its C extension, see runtime/xformers_setup.py
):
    logging.getLogger(_name).setLevel("ERROR")
# On processors with bf16, bitsandbytes looks for a kernel of its own on import. Warnings about other kernels stay.
logging.getLogger("kernels._internals.hf_hub").addFilter(
    lambda record: "quantization-bitsandbytes' because Hugging Face Hub is in offline mode" not in record.getMessage()
)

# In a checkout, pipelines/, reward_models/ and app/ stand beside this folder; in a wheel they are inside it.
_folder = Path(__file__).resolve().parent
if not (_folder / "pipelines").is_dir() and (_folder.parent / "pyproject.toml").is_file():
    __path__.append(str(_folder.parent))
