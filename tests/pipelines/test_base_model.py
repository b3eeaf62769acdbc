"""Base models from what people have: single files, other parts, LoRAs and textual inversions."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import httpx
import pytest
import torch
from diffusers import DiffusionPipeline, DPMSolverMultistepScheduler
from huggingface_hub.errors import GatedRepoError, HfHubHTTPError
from safetensors.torch import save_file
from test_read_lora import write_lora

from raftdiff.assembly.build import build
from raftdiff.config.schema import AdapterConfig, ModelConfig
from raftdiff.core.errors import ConfigError, RaftdiffError, WeightsError
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.configuration import configure_pipeline
from raftdiff.pipelines.diffusion.loading import build_empty_components, load_empty_pipeline, load_pipeline
from raftdiff.pipelines.diffusion.loading.single_file import infer_config_repo
from raftdiff.pipelines.diffusion.prompts.encodings import hash_encoders
from raftdiff.pipelines.lora.apply import load_lora
from raftdiff.pipelines.quantization import get_quantized_format
from raftdiff.reward_models.function import FunctionReward
from raftdiff.workflows.export import export_merged
from support import tiny_models
from support.families import PROMPTS, assert_trains, generate_reference, make_pipeline, make_policy
from support.original_format import has_same_weights, write_checkpoint, write_configuration
from support.rounding import assert_different, assert_same
from support.tiny_runs import make_tiny_config, redness
from support.tiny_text import make_tiny_language_model

PARTS = ("unet", "vae", "text_encoder")


@pytest.fixture(scope="module")
def files(tmp_path_factory) -> Path:
    """A folder with a pipeline, its configuration alone, and single files of the same weights."""
    folder = tmp_path_factory.mktemp("files")
    pipeline = make_pipeline("sd-eps")
    pipeline.save_pretrained(folder / "model")
    write_configuration(make_pipeline("sd-eps"), folder / "configuration")
    write_checkpoint(pipeline, folder / "whole.safetensors")
    write_checkpoint(pipeline, folder / "denoiser.safetensors", parts=("unet",))
    write_lora(make_pipeline("sd-eps"), folder / "style" / "style.safetensors")
    return folder


def raises_one_line(line: str, kind: type[RaftdiffError] = WeightsError) -> Any:
    return pytest.raises(kind, match=rf"\A{line}\Z")  # `.` stops at the end of a line


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        (401, "HTTP 401.*HF_TOKEN"),
        (403, "HTTP 403.*proxy"),
        (429, "HTTP 429.*rate limit"),
        (503, "HTTP 503.*later"),
        (404, "model.path"),
    ],
)
def test_http_error_of_hub_names_remedy(monkeypatch, status, expected):
    response = httpx.Response(status, request=httpx.Request("GET", "https://huggingface.co"))

    def reject(*_: object, **__: object) -> None:
        raise OSError("the model is not fully cached locally") from HfHubHTTPError("rejected", response=response)

    for name in ("from_pretrained", "load_config"):
        monkeypatch.setattr(DiffusionPipeline, name, reject)
    with raises_one_line(f".*{expected}.*"):
        load_pipeline(ModelConfig(path="someone/model"))


def test_gated_model_error_explains_login(monkeypatch):
    request = httpx.Request("GET", "https://huggingface.co")

    def reject(*_: object, **__: object) -> None:
        try:
            raise GatedRepoError("403", response=httpx.Response(403, request=request))
        except GatedRepoError as error:
            raise OSError("this is not a valid model identifier") from error  # as diffusers does

    for name in ("from_pretrained", "load_config"):
        monkeypatch.setattr(DiffusionPipeline, name, reject)
    model = ModelConfig(path="black-forest-labs/FLUX.1-dev")
    for load in (load_pipeline, load_empty_pipeline):
        with raises_one_line(
            r".*: accept its license at https://huggingface.co/black-forest-labs/FLUX.1-dev, then run `hf .*"
        ):
            load(model)


def test_unknown_pipeline_class_is_rejected(tmp_path: Path):
    (tmp_path / "model_index.json").write_text('{"_class_name": "NextYearsPipeline"}')
    with raises_one_line(
        r"diffusers .* cannot import NextYearsPipeline: .*; it needs another version of diffusers or torch"
    ):
        load_empty_pipeline(ModelConfig(path=str(tmp_path)))


def test_llm_as_pipeline_is_rejected_by_config(tmp_path: Path):
    make_tiny_language_model().save_pretrained(tmp_path)
    (tmp_path / "model.safetensors").unlink()
    line = r"model.path .* is a causal language model \(LlamaForCausalLM\), but .*; .* set model.modality to text"
    with raises_one_line(line):
        load_pipeline(ModelConfig(path=str(tmp_path)))


# -- single files ------------------------------------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.parametrize(("file", "config"), [("whole", "configuration"), ("denoiser", "model")])
def test_single_file_weights_match_source_pipeline(files: Path, file: str, config: str):
    pipeline = load_pipeline(ModelConfig(path=str(files / f"{file}.safetensors"), config=str(files / config)))
    assert all(has_same_weights(getattr(pipeline, part), getattr(make_pipeline("sd-eps"), part)) for part in PARTS)


def test_single_file_family_is_detected_from_keys(tmp_path: Path):
    unet, transformer = "model.diffusion_model.", "double_blocks.0.img_attn.norm.key_norm.scale"
    cross_attention = f"{unet}input_blocks.2.1.transformer_blocks.0.attn2.to_k.weight"
    known = {
        "stable-diffusion-v1-5/stable-diffusion-v1-5": {f"{unet}output_blocks.11.0.skip_connection.weight": [1]},
        "stabilityai/stable-diffusion-2-1": {cross_attention: [1, 1024]},
        "stabilityai/stable-diffusion-xl-base-1.0": {
            "conditioner.embedders.1.model.transformer.resblocks.9.mlp.c_proj.bias": [1]
        },
        "stabilityai/stable-diffusion-3-medium-diffusers": {
            f"{unet}joint_blocks.0.context_block.adaLN_modulation.1.bias": [9216],
            f"{unet}pos_embed": [1, 36864, 1],
        },
        "black-forest-labs/FLUX.1-schnell": {transformer: [1]},
        "black-forest-labs/FLUX.1-dev": {transformer: [1], "guidance_in.in_layer.bias": [1], "img_in.weight": [1, 64]},
    }
    file = tmp_path / "model.safetensors"
    for repository, shapes in known.items():
        save_file({name: torch.zeros(shape) for name, shape in shapes.items()}, file)
        assert infer_config_repo(str(file)) == repository
    with raises_one_line(
        r".*architecture of black-forest-labs/FLUX\.1-dev, whose configuration is not on .*model\.config"
    ):
        load_pipeline(ModelConfig(path=str(file)))


def test_unloadable_single_file_is_rejected(files: Path, tmp_path: Path):
    def load(path: object, **settings: Any) -> None:
        load_pipeline(ModelConfig(path=str(path), **settings))

    with raises_one_line(r"model\.path '.*' is a pickle, .*; convert it once: `python -c .*`"):
        load("model.ckpt")
    with raises_one_line(r"model\.path 'model\.safetensors': there is no such file"):
        load("model.safetensors")
    with raises_one_line(r"model\.vae '\./nothing': there is no such folder"):
        load("shapes", vae="./nothing")
    with raises_one_line(r"model\.path .* is a LoRA, not a model: .* in model\.loras"):
        load(files / "style" / "style.safetensors")
    with raises_one_line(
        r"model\.path .* has an architecture that diffusers does not recognize by its \d+ weights; .*"
    ):
        load(files / "whole.safetensors")  # which is smaller than any published model
    with raises_one_line(r"model\.path .* FluxTransformer2DModel .*model\.config"):
        load(files / "whole.safetensors", config=write_configuration(make_pipeline("flux"), tmp_path / "flux"))
    save_file({"model.diffusion_model.time_embed.0.weight": torch.ones(32, 8)}, tmp_path / "part.safetensors")
    with raises_one_line(r"model\.path .* UNet2DConditionModel.*model\.config"):
        load(tmp_path / "part.safetensors", config=str(files / "configuration"))
    with raises_one_line(r"model\.config is for a single file, .*; remove it", ConfigError):
        load(files / "model", config=str(files / "configuration"))


def test_pickle_error_gives_working_conversion(files: Path, tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.save({"state_dict": {"a": torch.ones(2)}, "epoch": 3}, "model.ckpt")
    with pytest.raises(WeightsError) as message:
        load_pipeline(ModelConfig(path="model.ckpt"))
    [code] = re.findall(r'python -c "(.*)"`', str(message.value))
    exec(code)
    with raises_one_line(r".* architecture that diffusers does not recognize by its 1 weights; .*"):
        load_pipeline(ModelConfig(path="model.safetensors"))


@pytest.mark.integration
def test_gguf_transformer_trains_and_approximates_unquantized(tmp_path: Path):
    gguf = pytest.importorskip("gguf")
    pipeline = make_pipeline("flux")
    pipeline.save_pretrained(tmp_path / "model")
    writer = gguf.GGUFWriter(tmp_path / "model.gguf", "flux")
    q8 = gguf.GGMLQuantizationType.Q8_0
    for name, tensor in pipeline.transformer.state_dict().items():
        if tensor.ndim == 2 and tensor.shape[1] % 32 == 0 and "embed" not in name:
            writer.add_tensor(name, gguf.quantize(tensor.numpy(), q8), raw_dtype=q8)
        else:
            writer.add_tensor(name, tensor.numpy())
    for write in (writer.write_header_to_file, writer.write_kv_data_to_file, writer.write_tensors_to_file):
        write()
    writer.close()
    model = {"path": str(tmp_path / "model.gguf"), "config": str(tmp_path / "model")}
    loaded = load_pipeline(ModelConfig(**model))
    assert get_quantized_format(loaded.transformer) == "Q8_0"
    apart = (generate_reference(loaded, "flux") - generate_reference(pipeline, "flux")).abs()
    assert 0 < apart.max() < 0.02
    policy = make_policy("flux", loaded, adapter=AdapterConfig(rank=2, targets="linear"), check_base=True)
    policy.verify(policy.sample(PROMPTS[:1], [0])[0])
    assert_trains("flux", policy)


# -- other parts -------------------------------------------------------------------------------------------------------


@pytest.mark.integration
def test_vae_override(files: Path, tmp_path: Path):
    other = make_pipeline("sd-eps")
    other.vae.decoder.conv_out.bias.data += 1
    other.vae.save_pretrained(tmp_path / "vae")
    write_checkpoint(other, tmp_path / "vae.safetensors", parts=("vae",))
    for path in (tmp_path / "vae", tmp_path / "vae.safetensors"):
        loaded = load_pipeline(ModelConfig(path=str(files / "model"), vae=str(path)))
        assert has_same_weights(loaded.vae, other.vae) and has_same_weights(loaded.unet, other.unet)
    tiny_models.AutoencoderKL(latent_channels=16, norm_num_groups=4, block_out_channels=(8,)).save_pretrained(
        tmp_path / "wide"
    )
    with raises_one_line(r"model\.vae .* 16 latent channels.* 4; .*", ConfigError):
        load_pipeline(ModelConfig(path=str(files / "model"), vae=str(tmp_path / "wide")))


@pytest.mark.integration
def test_text_encoder_override(files: Path, tmp_path: Path):
    other = make_pipeline("sd-eps")
    other.text_encoder.get_input_embeddings().weight.data += 1
    other.text_encoder.save_pretrained(tmp_path / "encoder")
    state = other.text_encoder.state_dict()
    save_file({f"text_model.{name}": tensor for name, tensor in state.items()}, tmp_path / "clip_l.safetensors")

    def load(**encoders: object) -> Any:
        names = {name: str(path) for name, path in encoders.items()}
        return load_pipeline(ModelConfig(path=str(files / "model"), text_encoders=names))

    for path in (tmp_path / "encoder", tmp_path / "clip_l.safetensors"):
        assert has_same_weights(load(text_encoder=path).text_encoder, other.text_encoder)
    with raises_one_line(
        r"model\.text_encoders: there is no 'text_encoder_2' in this model, only text_encoder", ConfigError
    ):
        load(text_encoder_2=tmp_path / "encoder")
    with raises_one_line(r"model\.text_encoders\.text_encoder .* CLIPTextModel.* lacks \d+ weights, .*"):
        load(text_encoder=files / "style" / "style.safetensors")


@pytest.mark.integration
def test_scheduler_from_folder_keeps_config(files: Path, tmp_path: Path):
    DPMSolverMultistepScheduler(solver_order=3, beta_schedule="scaled_linear").save_pretrained(tmp_path)
    model, pipeline = ModelConfig(path=str(files / "model"), scheduler=str(tmp_path)), make_pipeline("sd-eps")
    configure_pipeline(pipeline, model)
    for scheduler in (pipeline.scheduler, load_empty_pipeline(model).scheduler):
        assert isinstance(scheduler, DPMSolverMultistepScheduler) and scheduler.config.solver_order == 3
    with raises_one_line(r"model\.scheduler: './nowhere' has no scheduler_config\.json .*", ConfigError):
        configure_pipeline(pipeline, ModelConfig(scheduler="./nowhere"))


@pytest.mark.integration
def test_textual_inversion_adds_token(files: Path, tmp_path: Path):
    file = tmp_path / "dotted.safetensors"
    keys = []
    for value in (1.0, 2.0):
        save_file({"emb_params": torch.full((2, tiny_models.WIDTH), value)}, file)
        loaded = load_pipeline(ModelConfig(path=str(files / "model"), embeddings=[{"path": str(file)}]))
        keys.append(hash_encoders(loaded, input_images=False))
    assert keys[0] != keys[1]  # encodings in the cache are not those of other vectors
    ids = loaded.tokenizer(loaded.maybe_convert_prompt("a dotted circle", loaded.tokenizer)).input_ids
    vectors = loaded.text_encoder.get_input_embeddings().weight[ids]
    assert (vectors == 2).all(dim=1).sum() == 2
    save_file({"emb_params": torch.ones(2, 3)}, file)
    with raises_one_line(r"model\.embeddings .* dimension 3, .* 16; .*"):
        load_pipeline(ModelConfig(path=str(files / "model"), embeddings=[{"path": str(file)}]))


def test_corrupt_embedding_and_missing_text_encoder_name_their_settings(files: Path, tmp_path: Path):
    file = tmp_path / "corrupt.safetensors"
    file.write_bytes(b"not safetensors")
    with raises_one_line(r"model\.embeddings: .*corrupt\.safetensors cannot be read .*"):
        load_pipeline(ModelConfig(path=str(files / "model"), embeddings=[{"path": str(file)}]))
    with raises_one_line(r"model\.text_encoders\.text_encoder .* no such folder"):
        load_pipeline(ModelConfig(path=str(files / "model"), text_encoders={"text_encoder": str(tmp_path / "none")}))


# -- LoRAs in the base -------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_trained_lora_stacks_on_base_lora(files: Path, tmp_path: Path):
    style = files / "style" / "style.safetensors"
    model = {"path": str(files / "model"), "loras": [{"path": str(style), "weight": 0.5}]}
    config = make_tiny_config(tmp_path, model=model, rounds=1)
    run = build(config, rewards={"redness": FunctionReward(redness, "redness")})
    result = run_rounds(run)
    trained, plain, beside = (
        generate_reference(run.policy.pipeline, "sd-eps"),
        make_pipeline("sd-eps"),
        make_pipeline("sd-eps"),
    )
    load_lora(beside, str(style), 0.5)
    styled = generate_reference(beside, "sd-eps")
    beside.load_lora_weights(str(result.lora_path))
    assert_same(generate_reference(beside, "sd-eps"), trained)
    assert_different(styled, trained)
    # The line that the run prints, and the merged model.
    exec(result.load_snippet, {"pipe": plain})
    assert_same(generate_reference(plain, "sd-eps"), trained)
    assert_same(generate_reference(load_pipeline(ModelConfig(path=str(export_merged(config)))), "sd-eps"), trained)
    assert "merged before training" in (result.lora_path / "README.md").read_text(encoding="utf-8")


def test_mismatched_lora_is_rejected_before_weights_load(files: Path, tmp_path: Path):
    flux = make_pipeline("flux")
    flux.save_pretrained(tmp_path / "flux")
    for file in (tmp_path / "flux").rglob("*.safetensors"):
        file.write_bytes(b"")  # nothing can be loaded from here
    with raises_one_line(r".* does not fit FluxPipeline: 4 of 6 layers are not in it, .*"):
        load_pipeline(ModelConfig(path=str(tmp_path / "flux"), loras=[{"path": str(files / "style")}]))
    with raises_one_line(r"nowhere: there is no such file or folder; .*"):
        load_pipeline(ModelConfig(path=str(files / "model"), loras=[{"path": "nowhere"}]))


@pytest.mark.integration
def test_vae_override_does_not_break_later_loads(files: Path):
    model = ModelConfig(path=str(files / "model"), vae=str(files / "model"))
    first, second = load_pipeline(model), load_pipeline(model)
    assert has_same_weights(first.vae, second.vae) and build_empty_components(model).keys() == set(PARTS)
