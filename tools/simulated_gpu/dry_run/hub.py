"""Write a cache of the Hugging Face Hub with the presets' models: their files, names and sizes, with weights of zero.

The files are sparse, so that 100 GB take a few MB of disk.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import diffusers
import open_clip
import torch
import transformers
from diffusers.pipelines.stable_diffusion import StableDiffusionSafetyChecker

from raftdiff.planning.architecture import build_component, get_known_architecture

COMMIT = "0" * 40
MAX_SHARD_BYTES = 10e9

SD_BETAS = {"beta_start": 0.00085, "beta_end": 0.012, "beta_schedule": "scaled_linear", "steps_offset": 1}
FLOW_MATCHING = {"_class_name": "FlowMatchEulerDiscreteScheduler"}
CLIP_PREPROCESSOR = {"crop_size": 224, "size": 224, "resample": 3, "feature_extractor_type": "CLIPFeatureExtractor"}
CLIP_VIT_H: dict[str, Any] = {
    "projection_dim": 1024,
    "text_config": {
        "hidden_size": 1024,
        "intermediate_size": 4096,
        "num_hidden_layers": 24,
        "num_attention_heads": 16,
        "hidden_act": "gelu",
    },
    "vision_config": {
        "hidden_size": 1280,
        "intermediate_size": 5120,
        "num_hidden_layers": 32,
        "num_attention_heads": 16,
        "patch_size": 14,
        "hidden_act": "gelu",
    },
}
CHAT_TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}<|im_start|>assistant\n"
)
LEGACY_VAE_ATTENTION = {"to_q": "query", "to_k": "key", "to_v": "value", "to_out.0": "proj_attn"}


@dataclass(frozen=True, kw_only=True)
class Pipeline:
    """How a pipeline is published, apart from the architectures that `raftdiff plan` knows."""

    class_name: str
    blocks_class_name: str | None = None  # of a modular pipeline
    scheduler: Mapping[str, Any]
    dtype: torch.dtype
    component_dtypes: Mapping[str, torch.dtype] = field(default_factory=dict)
    config: Mapping[str, Any] = field(default_factory=dict)
    variant: str = ""
    has_legacy_vae_names: bool = False


PIPELINES = {
    "stable-diffusion-v1-5/stable-diffusion-v1-5": Pipeline(
        class_name="StableDiffusionPipeline",
        scheduler={"_class_name": "PNDMScheduler", **SD_BETAS, "skip_prk_steps": True, "set_alpha_to_one": False},
        dtype=torch.float32,
        variant="fp16",
        has_legacy_vae_names=True,
    ),
    "stabilityai/stable-diffusion-xl-base-1.0": Pipeline(
        class_name="StableDiffusionXLPipeline",
        scheduler={"_class_name": "EulerDiscreteScheduler", **SD_BETAS, "timestep_spacing": "leading"},
        dtype=torch.float32,
        variant="fp16",
    ),
    "stabilityai/stable-diffusion-3.5-medium": Pipeline(
        class_name="StableDiffusion3Pipeline",
        scheduler={**FLOW_MATCHING, "shift": 3.0},
        dtype=torch.float16,
        component_dtypes={"transformer": torch.bfloat16, "vae": torch.bfloat16},
    ),
    "black-forest-labs/FLUX.1-dev": Pipeline(
        class_name="FluxPipeline",
        scheduler={**FLOW_MATCHING, "shift": 3.0, "use_dynamic_shifting": True},
        dtype=torch.bfloat16,
    ),
    "Tongyi-MAI/Z-Image": Pipeline(
        class_name="ZImagePipeline",
        scheduler={**FLOW_MATCHING, "shift": 6.0},
        dtype=torch.bfloat16,
    ),
    "Tongyi-MAI/Z-Image-Turbo": Pipeline(
        class_name="ZImagePipeline",
        scheduler={**FLOW_MATCHING, "shift": 3.0},
        dtype=torch.bfloat16,
        component_dtypes={"transformer": torch.float32},
    ),
    "black-forest-labs/FLUX.2-klein-4B": Pipeline(
        class_name="Flux2KleinPipeline",
        scheduler={**FLOW_MATCHING, "shift": 3.0, "use_dynamic_shifting": True},
        dtype=torch.bfloat16,
        config={"is_distilled": True},
    ),
    "circlestone-labs/Anima-Base-v1.0-Diffusers": Pipeline(
        class_name="AnimaModularPipeline",
        blocks_class_name="AnimaAutoBlocks",
        scheduler={**FLOW_MATCHING, "shift": 3.0},
        dtype=torch.bfloat16,
    ),
    "krea/Krea-2-Raw": Pipeline(
        class_name="Krea2Pipeline",
        scheduler={**FLOW_MATCHING, "use_dynamic_shifting": True},
        dtype=torch.bfloat16,
    ),
    "Qwen/Qwen-Image": Pipeline(
        class_name="QwenImagePipeline",
        scheduler={**FLOW_MATCHING, "use_dynamic_shifting": True},
        dtype=torch.bfloat16,
    ),
}


def write_hub(hub: Path, repo_ids: Sequence[str] = ()) -> None:
    """Write those of these repositories, or of all, that are missing in the cache folder `hub`."""
    writers = dict.fromkeys(PIPELINES, _write_pipeline) | REWARD_WRITERS
    for repo_id in repo_ids or writers:
        snapshot = get_snapshot(hub, repo_id)
        main_ref = snapshot.parents[1] / "refs" / "main"
        if main_ref.exists():
            continue
        snapshot.mkdir(parents=True, exist_ok=True)
        with torch.device("meta"):
            writers[repo_id](repo_id, snapshot)
        main_ref.parent.mkdir(exist_ok=True)
        main_ref.write_text(COMMIT)


def get_snapshot(hub: Path, repo_id: str) -> Path:
    """Return the folder in which `write_hub` puts the files of a repository."""
    return hub / f"models--{repo_id.replace('/', '--')}" / "snapshots" / COMMIT


def _write_pipeline(repo_id: str, folder: Path) -> None:
    pipeline = PIPELINES[repo_id]
    index = {
        "_class_name": pipeline.class_name,
        "_diffusers_version": "0.30.0",
        "scheduler": ["diffusers", pipeline.scheduler["_class_name"]],
        **pipeline.config,
    }
    _write_json(folder / "scheduler" / "scheduler_config.json", pipeline.scheduler)

    architecture = get_known_architecture(repo_id)
    assert architecture is not None
    for name, config in architecture.items():
        class_name = config["class_name"]
        if name == "safety_checker":
            vision_config = {key: value for key, value in config.items() if key != "class_name"}
            clip_config = transformers.CLIPConfig(vision_config=vision_config, projection_dim=768)
            model = StableDiffusionSafetyChecker(clip_config)
            index[name] = ["stable_diffusion", "StableDiffusionSafetyChecker"]
            index["feature_extractor"] = ["transformers", "CLIPImageProcessor"]
            _write_json(folder / "feature_extractor" / "preprocessor_config.json", CLIP_PREPROCESSOR)
        else:
            model = build_component(**config)
            index[name] = ["diffusers" if hasattr(diffusers, class_name) else "transformers", class_name]

        if name.startswith(("text_encoder", "text_conditioner")):
            tokenizer = _build_tokenizer(class_name)
            tokenizer_name = "t5_tokenizer" if name == "text_conditioner" else name.replace("text_encoder", "tokenizer")
            tokenizer.save_pretrained(folder / tokenizer_name)
            index[tokenizer_name] = ["transformers", type(tokenizer).__name__]

        weights = {_published_key(pipeline, model, key): tensor for key, tensor in model.state_dict().items()}
        _write_model(folder / name, model, weights, pipeline.component_dtypes.get(name, pipeline.dtype))
        if pipeline.variant:
            _write_model(folder / name, model, weights, torch.float16, suffix=f".{pipeline.variant}")
    if pipeline.blocks_class_name is None:
        _write_json(folder / "model_index.json", index)
        return

    for name, entry in index.items():
        if isinstance(entry, list):
            entry.append({"pretrained_model_name_or_path": repo_id, "subfolder": name, "type_hint": list(entry)})
    _write_json(folder / "modular_model_index.json", index | {"_blocks_class_name": pipeline.blocks_class_name})


def _published_key(pipeline: Pipeline, model: torch.nn.Module, key: str) -> str:
    """Return the name that a weight had when its file was published. The libraries have to convert it."""
    class_name = type(model).__name__
    if class_name == "CLIPTextModel":
        return "text_model." + key.removeprefix("text_model.")
    if class_name == "StableDiffusionSafetyChecker" and key.startswith("vision_model."):
        return "vision_model.vision_model." + key.replace("vision_model.", "")
    if class_name == "Qwen3Model":
        return "model." + key
    if class_name == "AutoencoderKL" and pipeline.has_legacy_vae_names:
        for new, old in LEGACY_VAE_ATTENTION.items():
            key = key.replace(f".{new}.", f".{old}.")
    return key


def _build_tokenizer(encoder_class: str) -> Any:
    """Build CLIP's published tokenizer, or a substitute that gives about as many tokens as the published one."""
    if encoder_class.startswith(("T5", "AnimaTextConditioner")):
        return transformers.T5Tokenizer(model_max_length=512)  # pipelines pad to a fixed length
    bpe = open_clip.SimpleTokenizer()
    renamed = {"<start_of_text>": "<|startoftext|>", "<end_of_text>": "<|endoftext|>"}
    vocabulary = {renamed.get(token, token): index for token, index in bpe.encoder.items()}
    if encoder_class.startswith("CLIP"):
        return transformers.CLIPTokenizer(vocab=vocabulary, merges=list(bpe.bpe_ranks), model_max_length=77)
    return transformers.CLIPTokenizer(
        vocab=vocabulary,
        merges=list(bpe.bpe_ranks),
        chat_template=CHAT_TEMPLATE,
        extra_special_tokens=["<|im_start|>", "<|im_end|>"],
    )


def _write_pickscore(repo_id: str, folder: Path) -> None:
    model = transformers.CLIPModel(transformers.CLIPConfig(**CLIP_VIT_H))
    _write_model(folder, model, model.state_dict(), torch.float32)


def _write_pickscore_processor(repo_id: str, folder: Path) -> None:
    transformers.CLIPConfig(**CLIP_VIT_H).save_pretrained(folder)
    _build_tokenizer("CLIP").save_pretrained(folder)
    _write_json(folder / "preprocessor_config.json", CLIP_PREPROCESSOR)


def _write_dinov2(repo_id: str, folder: Path) -> None:
    model = transformers.Dinov2Model(transformers.Dinov2Config(hidden_size=384, num_attention_heads=6, image_size=518))
    _write_model(folder, model, model.state_dict(), torch.float32)
    transformers.BitImageProcessor(size={"shortest_edge": 256}).save_pretrained(folder)


def _write_siglip(repo_id: str, folder: Path) -> None:
    model = transformers.SiglipModel(transformers.SiglipConfig())
    _write_model(folder, model, model.state_dict(), torch.float32)
    transformers.SiglipImageProcessor().save_pretrained(folder)
    # A substitute of the right size, because presets embed only images with this model.
    pieces = [(f"piece{index}", 0.0) for index in range(model.config.text_config.vocab_size - 3)]
    vocabulary = [("<pad>", 0.0), ("</s>", 0.0), ("<unk>", 0.0), *pieces]
    transformers.T5Tokenizer(vocab=vocabulary, extra_ids=0).save_pretrained(folder)


def _write_openai_clip(repo_id: str, folder: Path) -> None:
    _write_sparse_safetensors(folder / "open_clip_model.safetensors", _open_clip_weights("ViT-L-14"), torch.float32)


def _write_hps(repo_id: str, folder: Path) -> None:
    shapes = {key: tensor.shape for key, tensor in _open_clip_weights("ViT-H-14").items()}
    weights = {key: torch.empty(shape, dtype=torch.float16, device="cpu") for key, shape in shapes.items()}
    with torch.serialization.skip_data():
        torch.save({"state_dict": weights}, folder / "HPS_v2.1_compressed.pt")


def _open_clip_weights(architecture: str) -> dict[str, torch.Tensor]:
    return open_clip.CLIP(**open_clip.get_model_config(architecture)).state_dict()


def _write_aesthetic_head(repo_id: str, folder: Path) -> None:
    """Write LAION's MLP with random weights: it runs on the CPU, with real arithmetic."""
    shapes = {0: (1024, 768), 2: (128, 1024), 4: (64, 128), 6: (16, 64), 7: (1, 16)}
    weights = {}
    for layer, (rows, columns) in shapes.items():
        weights[f"layers.{layer}.weight"] = torch.randn(rows, columns, device="cpu") / math.sqrt(columns)
        weights[f"layers.{layer}.bias"] = torch.zeros(rows, device="cpu")
    torch.save(weights, folder / "aesthetic-model.pth")


REWARD_WRITERS: dict[str, Callable[[str, Path], None]] = {
    "yuvalkirstain/PickScore_v1": _write_pickscore,
    "laion/CLIP-ViT-H-14-laion2B-s32B-b79K": _write_pickscore_processor,
    "timm/vit_large_patch14_clip_224.openai": _write_openai_clip,
    "facebook/dinov2-small": _write_dinov2,
    "google/siglip-base-patch16-224": _write_siglip,
    "xswu/HPSv2": _write_hps,
    "trl-lib/ddpo-aesthetic-predictor": _write_aesthetic_head,
}


def _write_model(
    folder: Path, model: Any, weights: Mapping[str, torch.Tensor], dtype: torch.dtype, suffix: str = ""
) -> None:
    """Write a model's configuration and its weights, in shards if they are large."""
    if isinstance(model, diffusers.ModelMixin):
        model.save_config(folder)
        stem = "diffusion_pytorch_model"
    else:
        model.config.save_pretrained(folder)
        stem = "model"

    shards: list[dict[str, torch.Tensor]] = [{}]
    total_bytes = 0
    for key, tensor in weights.items():
        if key in getattr(model, "all_tied_weights_keys", ()):
            continue
        total_bytes += tensor.numel() * dtype.itemsize
        if total_bytes > MAX_SHARD_BYTES * len(shards):
            shards.append({})
        shards[-1][key] = tensor
    if len(shards) == 1:
        _write_sparse_safetensors(folder / f"{stem}{suffix}.safetensors", shards[0], dtype)
        return

    weight_map = {}
    for number, shard in enumerate(shards, start=1):
        file_name = f"{stem}-{number:05d}-of-{len(shards):05d}.safetensors"
        _write_sparse_safetensors(folder / file_name, shard, dtype)
        weight_map.update(dict.fromkeys(shard, file_name))
    index = {"metadata": {"total_size": total_bytes}, "weight_map": weight_map}
    _write_json(folder / f"{stem}.safetensors.index.json", index)


def _write_sparse_safetensors(path: Path, weights: Mapping[str, torch.Tensor], dtype: torch.dtype) -> None:
    """Write the header of a safetensors file, followed by a hole in place of the data."""
    dtype_name = {torch.float32: "F32", torch.float16: "F16", torch.bfloat16: "BF16"}[dtype]
    header: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    offset = 0
    for key, tensor in weights.items():
        end = offset + tensor.numel() * dtype.itemsize
        header[key] = {"dtype": dtype_name, "shape": list(tensor.shape), "data_offsets": [offset, end]}
        offset = end
    encoded = json.dumps(header).encode()
    encoded = encoded.ljust(8 * math.ceil(len(encoded) / 8))
    with path.open("wb") as file:
        file.write(len(encoded).to_bytes(8, "little") + encoded)
        file.truncate(8 + len(encoded) + offset)


def _write_json(path: Path, values: Mapping[str, Any]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(values, indent=2))
