"""raftdiff aligns generative models with rewards: sample, score, keep the best, fine-tune a LoRA on them, repeat.

    import raftdiff

    result = raftdiff.align(pipeline, prompts, reward="clip")
    pipeline.load_lora_weights(result.lora_path)

`__init__.pyi` lists the public names. Each loads on first use, so that `import raftdiff` stays fast.
"""

from pathlib import Path

import lazy_loader

from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.runtime.processes.import_warnings import suppress_import_warnings

__version__ = "0.10.0"
_import_name, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)


def __getattr__(name: str) -> object:
    if name not in __all__:
        return _import_name(name)  # raises AttributeError
    # Most public names import bitsandbytes, which fetches a kernel on import.
    with suppress_import_warnings(), block_hub_kernels():
        value = _import_name(name)
    globals()[name] = value
    return value


# In a checkout, pipelines/, reward_models/ and app/ are next to this folder; in a wheel they are inside it.
_folder = Path(__file__).resolve().parent
if not (_folder / "pipelines").is_dir() and (_folder.parent / "pyproject.toml").is_file():
    __path__.append(str(_folder.parent))
