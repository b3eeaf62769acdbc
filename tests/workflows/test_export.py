"""What a run leaves for other programs: that it loads in one line, draws the same, and reports where it came from."""

from __future__ import annotations

import base64
import copy
import functools
import io
import json
import logging
import re
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from diffusers import ModelMixin, StableDiffusionPipeline
from PIL import Image
from safetensors.torch import load_file, save_file

import raftdiff
from raftdiff.cli.main import main
from raftdiff.config.overrides import read_run_config
from raftdiff.config.schema import AdapterConfig, RunConfig
from raftdiff.core.errors import ConfigError, ExportMismatchError, StorageError, WeightsError
from raftdiff.core.types import Prompt
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.pipelines.lora.apply import load_lora, remove_policy_lora
from raftdiff.pipelines.lora.files import read_header
from raftdiff.pipelines.lora.read import read_lora
from raftdiff.reporting.usage import PATH_PLACEHOLDER
from raftdiff.storage.manifests import is_intact, publish_folder, read_meta
from raftdiff.workflows.export import convert_for_comfyui, export_lora, export_merged, push_to_hub
from support.cli import run_cli, run_cli_failing
from support.families import CALLS, PROMPTS, SEEDS, generate_reference, make_pipeline, perturb_adapter
from support.rounding import assert_different, assert_same
from support.tiny_models import make_stable_diffusion
from support.tiny_runs import ADAPTER_FILE, make_tiny_config, make_tiny_pipeline
from tools.shapes.pipeline import build_pipeline

pytestmark = pytest.mark.integration

WITHOUT_LORA_METHODS = ["pixart-sigma", "hunyuan-dit"]


def make_trained_policy(family: str, pipeline: Any = None, **adapter: Any) -> DiffusionPolicy:
    """A policy whose LoRA has moved away from the base."""
    adapter = {"rank": 2, "targets": "attention"} | adapter
    pipeline = pipeline or make_pipeline(family)
    policy = DiffusionPolicy(
        pipeline, AdapterConfig(**adapter), num_inference_steps=2, guidance_scale=1.0, call_kwargs=CALLS[family]
    )
    perturb_adapter(policy)
    return policy


# -- formats -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("family", ["sd-eps", "sdxl", "sd3", "flux"])
def test_kohya_file_matches_diffusers_folder(family, tmp_path: Path):
    policy = make_trained_policy(family, alpha=5, targets="all")
    policy.export(tmp_path / "lora")
    policy.export(tmp_path / "kohya.safetensors", format="kohya")
    plain, loaded, other = (make_pipeline(family) for _ in range(3))
    loaded.load_lora_weights(tmp_path / "lora")
    other.load_lora_weights(tmp_path / "kohya.safetensors")
    expected = generate_reference(loaded, family)
    torch.testing.assert_close(generate_reference(other, family), expected, atol=1e-4, rtol=0)
    assert (generate_reference(plain, family) - expected).abs().max() > 0.01


def test_kohya_rejects_unsupported_family(tmp_path: Path):
    policy = make_trained_policy("kolors")
    with pytest.raises(ConfigError, match=r"\Athere is no kohya format for KolorsPipeline, only for .*\Z"):
        policy.export(tmp_path / "kohya.safetensors", format="kohya")


def test_kohya_file_has_all_layers_of_the_toy_model(tmp_path: Path):
    policy = DiffusionPolicy(build_pipeline(), AdapterConfig(rank=2, targets="all"), num_inference_steps=2)
    file = tmp_path / "kohya.safetensors"
    policy.save_for_comfyui(file, {})
    assert read_lora(file, policy.pipeline).keys() == policy.adapter_state().keys()


def test_kohya_skips_unmapped_layers_with_warning(tmp_path: Path, caplog):
    settings = {"num_inference_steps": 2, "guidance_scale": 1.0}
    pipeline = make_stable_diffusion(time_cond_proj_dim=8)  # as in LCM
    base = copy.deepcopy(pipeline)
    policy = DiffusionPolicy(pipeline, AdapterConfig(rank=2, targets=["cond_proj", "conv1"]), **settings)
    perturb_adapter(policy)
    policy.export(tmp_path / "lora")
    policy = DiffusionPolicy(copy.deepcopy(base), AdapterConfig(init_from=tmp_path / "lora"), **settings)  # as `export`
    file, before = tmp_path / "kohya.safetensors", policy.adapter_state()
    policy.export(file, format="kohya")
    [notice] = [line for line in caplog.messages if "no name in its format" in line]
    lost, gained = map(float, re.findall(r"(\d+\.\d) (?:of 255 levels )?from", notice))
    assert "(unet.time_embedding.cond_proj)" in notice
    assert 0 < lost < gained
    prompts = [Prompt(text="")] * 4
    whole = policy.sample(prompts, range(4))
    assert all(torch.equal(tensor, before[name]) for name, tensor in policy.adapter_state().items())
    load_lora(base, str(file))
    partly = DiffusionPolicy(base, AdapterConfig(rank=2, targets="attention"), **settings).sample(prompts, range(4))
    apart = torch.stack([(a.image.float() - b.image.float()).abs().mean() for a, b in zip(whole, partly, strict=True)])
    assert float(apart.mean()) == pytest.approx(lost, abs=0.11)


def test_kohya_without_mapped_layers_is_rejected_early(tmp_path: Path):
    adapter = AdapterConfig(rank=2, targets=["cond_proj"])
    policy = DiffusionPolicy(make_stable_diffusion(time_cond_proj_dim=8), adapter, num_inference_steps=2)
    with pytest.raises(ConfigError, match=r"\Anone of the layers has a kohya name: unet\.time_embedding\.cond_proj; "):
        policy.export(tmp_path / "kohya.safetensors", format="kohya")
    assert not list(tmp_path.iterdir())


@pytest.mark.processor
@pytest.mark.parametrize("family", WITHOUT_LORA_METHODS)
def test_pipeline_without_lora_loader_gets_peft_format(family, tmp_path: Path):
    policy = make_trained_policy(family, alpha=5)
    with policy.reference():
        base = policy.sample(PROMPTS, SEEDS)
    after = policy.sample(PROMPTS, SEEDS)
    assert_different(base[0].latents, after[0].latents)
    policy.export(tmp_path)
    expected = generate_reference(policy.pipeline, family)
    pipe, merged = make_pipeline(family), make_pipeline(family)
    assert_same(torch.stack([s.latents for s in base]), generate_latents(merged, family))
    exec(policy.load_snippet(str(tmp_path)), {"pipe": pipe})
    assert_same(generate_reference(pipe, family), expected)
    raftdiff.load_lora(merged, str(tmp_path))
    torch.testing.assert_close(generate_reference(merged, family), expected, atol=1e-4, rtol=0)
    assert not any("lora" in name for name, _ in merged.transformer.named_parameters())


def generate_latents(pipeline: Any, family: str) -> torch.Tensor:
    """What a pipeline draws alone, by a policy whose LoRA changes nothing yet and comes off again."""
    policy = DiffusionPolicy(
        pipeline,
        AdapterConfig(rank=2, targets="attention"),
        num_inference_steps=2,
        guidance_scale=1.0,
        call_kwargs=CALLS[family],
    )
    samples = policy.sample(PROMPTS, SEEDS)
    assert remove_policy_lora(pipeline)
    return torch.stack([sample.latents for sample in samples])


@pytest.mark.parametrize("format", ["diffusers", "kohya"])
def test_half_precision_halves_size_and_passes_check(format, tmp_path: Path):
    policy = make_trained_policy("sd-eps", alpha=5)
    path = tmp_path / "lora.safetensors" if format == "kohya" else tmp_path
    policy.export(path, format=format, dtype="fp16")
    state = load_file(path if format == "kohya" else path / ADAPTER_FILE)
    assert {t.dtype for name, t in state.items() if not name.endswith(".alpha")} == {torch.float16}
    assert {t.item() for name, t in state.items() if name.endswith(".alpha")} == ({2.0} if format == "kohya" else set())


def test_bf16_base_passes_check_and_records_dtype(tmp_path: Path):
    policy = make_trained_policy("flux", make_pipeline("flux").to(torch.bfloat16), alpha=5)
    policy.export(tmp_path)
    assert read_header(tmp_path / ADAPTER_FILE)["raftdiff.base_dtype"] == "bfloat16"


# -- the check ---------------------------------------------------------------------------------------------------------


def make_faulty_saver(*, scale: float = 1.0, without: str | None = None) -> Any:
    """A `write_lora_layers` that multiplies what it writes, or leaves a layer out."""

    def save(state: dict[str, torch.Tensor], path: Path, **options: Any) -> None:
        state = {name: tensor * scale for name, tensor in state.items() if not without or without not in name}
        StableDiffusionPipeline.write_lora_layers(state, path, **options)

    return save


@pytest.mark.parametrize(
    "save",
    [make_faulty_saver(scale=1.1), make_faulty_saver(without="mid_block"), make_faulty_saver(scale=float("nan"))],
)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_mismatching_export_is_kept_and_reported(save, dtype, tmp_path: Path):
    policy = make_trained_policy("sd-eps", make_pipeline("sd-eps").to(dtype))
    policy.pipeline.write_lora_layers = save
    with pytest.raises(ExportMismatchError, match=r"its .* differs|weights match|hold NaN"):
        policy.export(tmp_path)
    assert (tmp_path / ADAPTER_FILE).is_file()


def test_unloadable_export_is_kept_and_reported(tmp_path: Path):
    policy = make_trained_policy("sd-eps")
    policy.pipeline.load_lora_weights = functools.partial(raise_value_error, "no such key")
    with pytest.raises(ExportMismatchError) as raised:
        policy.export(tmp_path)
    assert raised.value.difference == "no such key"
    assert list(policy.denoiser.peft_config) == ["raftdiff"] and (tmp_path / ADAPTER_FILE).is_file()


def raise_value_error(reason: str, *args: Any, **kwargs: Any) -> None:
    raise ValueError(reason)


@pytest.mark.parametrize("family", ["sd-eps", "sd3", *WITHOUT_LORA_METHODS])
def test_check_leaves_policy_unchanged(family, tmp_path: Path, recwarn, caplog):
    policy = make_trained_policy(family)
    before = policy.adapter_state()
    names = {name: (p.requires_grad, p.dtype) for name, p in policy.denoiser.named_parameters()}
    expected, chance = policy.sample(PROMPTS, SEEDS), torch.get_rng_state()
    passes = policy.passes
    logging.getLogger("diffusers").addHandler(caplog.handler)
    try:
        policy.export(tmp_path)
    finally:
        logging.getLogger("diffusers").removeHandler(caplog.handler)
    assert (
        policy.passes == passes
        and policy.sampler.num_inference_steps == 2
        and torch.equal(chance, torch.get_rng_state())
    )
    assert names == {name: (p.requires_grad, p.dtype) for name, p in policy.denoiser.named_parameters()}
    assert all(torch.equal(tensor, before[name]) for name, tensor in policy.adapter_state().items())
    for one, other in zip(policy.sample(PROMPTS, SEEDS), expected, strict=True):
        assert_same(one.latents, other.latents)
    assert not [line for line in caplog.messages if "LoRA" in line]
    assert not [warning for warning in recwarn if "peft_config" in str(warning.message)]


def test_full_fine_tuning_is_checked_weight_by_weight(tmp_path: Path):
    policy = make_trained_policy("sd-eps", method="full")
    policy.export(tmp_path / "whole")
    save = policy.adapter.save

    def save_and_corrupt(path: Path, *args: Any, **kwargs: Any) -> list[str]:
        missing = save(path, *args, **kwargs)
        [file] = path.rglob("*.safetensors")
        state = {name: tensor.clone() for name, tensor in load_file(file).items()}
        state["conv_in.weight"][0] += 1e-6
        save_file(state, file)
        return missing

    policy.adapter.save = save_and_corrupt
    with pytest.raises(ExportMismatchError, match=r"its conv_in\.weight differs"):
        policy.export(tmp_path / "other")


# -- where it came from ------------------------------------------------------------------------------------------------


@pytest.mark.processor
def test_header_records_provenance_and_stays_loadable(tmp_path: Path):
    policy = make_trained_policy("sd-eps", alpha=5)
    policy.export(tmp_path, {"base_model": "me/model", "rewards": '{"clip": 1.0}'})
    header = read_header(tmp_path / ADAPTER_FILE)
    assert header["raftdiff.base_model"] == "me/model" and header["raftdiff.rewards"] == '{"clip": 1.0}'
    assert header["raftdiff.base_fingerprint"] == policy.fingerprint() and header["format"] == "pt"
    assert json.loads(header["lora_adapter_metadata"])["unet.lora_alpha"] == 2  # the rank: B includes the scale
    pipe = make_pipeline("sd-eps")
    pipe.load_lora_weights(tmp_path)
    assert_same(generate_reference(pipe, "sd-eps"), generate_reference(policy.pipeline, "sd-eps"))


def get_warnings(caplog) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.name.startswith("raftdiff")]


def test_lora_on_other_base_of_same_architecture_warns(tmp_path: Path, caplog):
    make_trained_policy("sd-eps").export(tmp_path)
    load_lora(make_pipeline("sd-eps"), str(tmp_path))
    load_lora(make_pipeline("sd-eps").to(torch.bfloat16), str(tmp_path))  # unknown
    assert not get_warnings(caplog)
    tuned = make_pipeline("sd-eps")
    tuned.unet.conv_in.weight.data += 0.01
    load_lora(tuned, str(tmp_path))
    [message] = get_warnings(caplog)
    assert message.startswith(f"{tmp_path} was trained on different base weights")


def test_lora_trained_on_bf16_base_fits_same_base_in_fp32(tmp_path: Path, caplog):
    make_trained_policy("sd-eps", make_pipeline("sd-eps").to(torch.bfloat16)).export(tmp_path)
    load_lora(make_pipeline("sd-eps"), str(tmp_path))
    assert not get_warnings(caplog)


# -- the command -------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def run_folder(tmp_path_factory) -> Path:
    """A finished run of the tiny pipeline, whose base lies in a folder and whose rewards the registry knows."""
    folder = tmp_path_factory.mktemp("runs")
    make_tiny_pipeline().save_pretrained(folder / "base")
    config = make_tiny_config(
        folder,
        rounds=1,
        model={"path": str(folder / "base")},
        adapter={"rank": 2, "alpha": 5},
        rewards=[{"name": "jpeg"}],
    )
    run_rounds(raftdiff.assembly.build.build(config))
    return config.folder


def test_command_writes_matching_kohya_file(run_folder, capsys):
    before = (run_folder / "lora" / ADAPTER_FILE).read_bytes()
    assert main(["export", str(run_folder), "--format", "kohya"]) == 0
    file = run_folder / "run-kohya.safetensors"
    assert str(file) in capsys.readouterr().out
    one, other = make_tiny_pipeline(), make_tiny_pipeline()
    one.load_lora_weights(run_folder / "lora")
    other.load_lora_weights(file)
    torch.testing.assert_close(
        generate_reference(other, "sd-eps"), generate_reference(one, "sd-eps"), atol=1e-4, rtol=0
    )
    first = file.read_bytes()
    assert main(["export", str(run_folder), "--format", "kohya"]) == 0
    assert file.read_bytes() == first and (run_folder / "lora" / ADAPTER_FILE).read_bytes() == before


def test_command_writes_half_precision_folder_with_model_card(run_folder, tmp_path: Path):
    assert main(["export", str(run_folder), "--dtype", "bf16", "--output", str(tmp_path / "half")]) == 0
    assert is_intact(tmp_path / "half")
    assert {t.dtype for t in load_file(tmp_path / "half" / ADAPTER_FILE).values()} == {torch.bfloat16}
    for name in ("README.md", "before-after.webp"):
        assert (tmp_path / "half" / name).read_bytes() == (run_folder / "lora" / name).read_bytes()


def test_merged_pipeline_is_written(run_folder, tmp_path: Path):
    assert main(["export", str(run_folder), "--merged", "--output", str(tmp_path / "whole")]) == 0
    assert is_intact(tmp_path / "whole")
    one, merged = make_tiny_pipeline(), StableDiffusionPipeline.from_pretrained(tmp_path / "whole")
    one.load_lora_weights(run_folder / "lora")
    torch.testing.assert_close(
        generate_reference(merged, "sd-eps"), generate_reference(one, "sd-eps"), atol=1e-4, rtol=0
    )
    assert not torch.allclose(
        generate_reference(make_tiny_pipeline(), "sd-eps"), generate_reference(one, "sd-eps"), atol=1e-3
    )
    assert main(["export", str(run_folder), "--merged", "--output", str(run_folder / "samples")]) == 2


def test_kohya_header_has_title_and_thumbnail(run_folder, tmp_path: Path):
    file = tmp_path / "taste.safetensors"
    assert main(["export", str(run_folder), "--format", "kohya", "--output", str(file)]) == 0
    header = read_header(file)
    assert header["modelspec.title"] == "run"
    assert "jpeg" in header["modelspec.description"]
    assert header["modelspec.resolution"] == "16x16"
    media_type, data = header["modelspec.thumbnail"].split(",")
    assert media_type == "data:image/jpeg;base64"
    assert Image.open(io.BytesIO(base64.b64decode(data))).size == (16, 16)


def test_merged_clip_has_published_weight_names(run_folder, tmp_path: Path):
    assert main(["export", str(run_folder), "--merged", "--output", str(tmp_path / "merged")]) == 0
    weights = load_file(tmp_path / "merged" / "text_encoder" / "model.safetensors")
    assert set(weights) == {f"text_model.{name}" for name in make_tiny_pipeline().text_encoder.state_dict()}


def test_merged_denoiser_is_not_sharded(run_folder, tmp_path: Path, monkeypatch):
    # The tiny UNet exceeds this default as SDXL's exceeds 10 GB.
    save_pretrained = functools.partialmethod(ModelMixin.save_pretrained, max_shard_size="50KB")
    monkeypatch.setattr(ModelMixin, "save_pretrained", save_pretrained)
    assert main(["export", str(run_folder), "--merged", "--output", str(tmp_path / "merged")]) == 0
    assert (tmp_path / "merged" / "unet" / "diffusion_pytorch_model.safetensors").is_file()


def test_existing_or_misnamed_output_is_rejected(run_folder, tmp_path: Path, capsys):
    (tmp_path / "mine.txt").write_text("mine")
    assert main(["export", str(run_folder), "--output", str(tmp_path)]) == 2
    assert (tmp_path / "mine.txt").read_text() == "mine"
    assert main(["export", str(run_folder), "--format", "kohya", "--output", str(tmp_path / "lora.bin")]) == 2
    errors = capsys.readouterr().err
    assert "exists and is not an export; give a new folder" in errors and "ends in .safetensors" in errors


def test_unfinished_run_and_corrupt_lora_are_rejected(run_folder, tmp_path: Path):
    config = RunConfig(name="run", output=str(tmp_path))
    with pytest.raises(
        WeightsError, match=r"\A.* has no finished LoRA: manifest.json is missing; `raftdiff resume .*\Z"
    ):
        export_lora(config)


# -- the hub -----------------------------------------------------------------------------------------------------------


class FakeHfApi:
    """A fake `huggingface_hub.HfApi` that records its arguments."""

    def __init__(self, error: Exception | None = None):
        self.error, self.made, self.files, self.is_private = error, {}, {}, {}

    def install(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("huggingface_hub.HfApi.create_repo", self.create_repo)
        monkeypatch.setattr("huggingface_hub.HfApi.repo_info", self.repo_info)
        monkeypatch.setattr("huggingface_hub.HfApi.upload_folder", self.upload_folder)

    def create_repo(self, repo_id: str, **settings: Any) -> str:
        if self.error:
            raise self.error
        self.made[repo_id] = settings
        self.is_private.setdefault(repo_id, settings["private"])
        return f"https://huggingface.co/{repo_id}"

    def repo_info(self, repo_id: str) -> SimpleNamespace:
        return SimpleNamespace(private=self.is_private[repo_id])

    def upload_folder(self, *, repo_id: str, folder_path: Path, commit_message: str) -> None:
        files = [path for path in Path(folder_path).rglob("*") if path.is_file()]
        self.files = {path.relative_to(folder_path).as_posix(): path.read_bytes() for path in files}


def test_push_uploads_lora_model_card_and_requested_file(run_folder, monkeypatch, capsys):
    hub = FakeHfApi()
    hub.install(monkeypatch)
    assert main(["export", str(run_folder), "--push-to-hub", "me/lora"]) == 0
    assert "https://huggingface.co/me/lora" in capsys.readouterr().out
    assert hub.made == {"me/lora": {"private": True, "exist_ok": True}}
    assert set(hub.files) == {ADAPTER_FILE, "README.md", "before-after.webp"}
    assert hub.files[ADAPTER_FILE] == (run_folder / "lora" / ADAPTER_FILE).read_bytes()
    assert (
        b"pipe.load_lora_weights('me/lora')" in hub.files["README.md"]
        and PATH_PLACEHOLDER.encode() not in hub.files["README.md"]
    )
    assert main(["export", str(run_folder), "--format", "kohya", "--push-to-hub", "me/lora", "--public"]) == 0
    assert set(hub.files) == {ADAPTER_FILE, "README.md", "before-after.webp", "run-kohya.safetensors"}
    assert hub.made == {"me/lora": {"private": False, "exist_ok": True}}


@pytest.mark.parametrize("options", [[], ["--private"]])
def test_private_upload_to_public_repository_is_refused(run_folder, monkeypatch, options):
    hub = FakeHfApi()
    hub.install(monkeypatch)
    hub.is_private["me/lora"] = False
    assert "add --public" in run_cli_failing("export", run_folder, "--push-to-hub", "me/lora", *options)
    assert hub.files == {}
    assert run_cli("export", run_folder, "--push-to-hub", "me/lora", "--public").code == 0
    assert ADAPTER_FILE in hub.files


def test_export_without_memory_to_verify_it_says_so(run_folder, tmp_path, monkeypatch):
    monkeypatch.setattr("diffusers.UNet2DConditionModel.get_time_embed", Mock(side_effect=torch.OutOfMemoryError))
    model = read_run_config(run_folder).model.path  # so that nothing but the verification runs it
    folder = export_lora(run_folder, dtype="fp16", output=tmp_path / "half", model=model)
    file = export_lora(run_folder, format="kohya", output=tmp_path / "kohya.safetensors", model=model)
    assert "memory" in read_meta(folder)["unverified"]
    assert "memory" in read_header(file)["raftdiff.unverified"]


def test_merged_model_has_no_local_path(run_folder, tmp_path, monkeypatch):
    hub = FakeHfApi()
    hub.install(monkeypatch)
    push_to_hub(export_merged(run_folder, output=tmp_path / "merged"), "me/model")
    assert hub.made["me/model"]["private"] is True
    model_folder = json.dumps(read_run_config(run_folder).model.path)[1:-1].encode()
    assert [name for name, content in hub.files.items() if model_folder in content] == []
    assert [file for file in (tmp_path / "merged").rglob("*.json") if model_folder in file.read_bytes()] == []


@pytest.mark.parametrize("entries", [{"raftdiff.config": "secret"}, {"raftdiff.algorithm": "/secret/my.py:Mine"}])
def test_lora_with_settings_is_exported_without_them_and_not_pushed(run_folder, tmp_path, monkeypatch, entries):
    FakeHfApi().install(monkeypatch)
    run = shutil.copytree(run_folder, tmp_path / "run")
    weights = load_file(run_folder / "lora" / ADAPTER_FILE)
    header = read_header(run / "lora" / ADAPTER_FILE) | entries | {"ss_tag_frequency": "secret"}
    with publish_folder(run / "lora", meta=read_meta(run / "lora")) as staging:
        save_file(weights, staging / ADAPTER_FILE, header)
        (staging / "README.md").write_text("secret")
    with pytest.raises(ConfigError, match="--output"):
        push_to_hub(run / "lora", "me/lora")
    export_lora(run, output=tmp_path / "shared")
    convert_for_comfyui(run, tmp_path / "shared" / "comfyui.safetensors")
    assert not any(b"secret" in file.read_bytes() for file in (tmp_path / "shared").iterdir())


def test_push_rejected_by_hub_gives_remedy(run_folder, monkeypatch):
    FakeHfApi(PermissionError("403 Forbidden:\nno rights")).install(monkeypatch)
    with pytest.raises(StorageError, match=r"\Acannot upload to 'me/lora': 403 Forbidden: no rights; check .*\Z"):
        push_to_hub(run_folder / "lora", "me/lora")


def test_push_without_network_is_reported(run_folder):
    with pytest.raises(StorageError, match=r"\Acannot upload to 'me/lora': .*HF_HUB_OFFLINE.*\Z"):
        push_to_hub(run_folder / "lora", "me/lora")
