"""Commands that train, resume and evaluate a run, and runs that are rejected in one line."""

from __future__ import annotations

import shutil

import pytest

from raftdiff.config.loading import load_config
from raftdiff.config.paths import find_unused_name
from raftdiff.storage.run_status import is_finished
from support.cli import run_cli, run_cli_failing
from support.disk import limit_file_size


def test_train_creates_run_folder(finished_run):
    names = {path.name for path in finished_run.iterdir()}
    assert names >= {"config.yaml", "metrics.jsonl", "report.html", "lora", "checkpoints", "samples", "scores"}


@pytest.mark.integration
def test_resume_adds_rounds(write_run_config):
    path = write_run_config()
    assert run_cli("train", path).code == 0
    folder = load_config(path).folder
    assert f"continue it with `raftdiff resume {folder}`" in run_cli_failing("train", path, code=1)
    assert "already contains a run" in run_cli_failing(
        "train", path, "--model.path=./nothing", code=1
    )  # before it loads
    assert f"{folder} already contains a run: choose another --name" in run_cli("plan", path, "--no-probe").out
    result = run_cli("resume", folder, "--rounds", 2)
    assert result.code == 0 and "resuming with rounds: 1 -> 2" in result.out
    assert len((folder / "metrics.jsonl").read_text().splitlines()) == 3


@pytest.mark.integration
def test_interrupted_resume_leaves_run_unfinished(finished_run, tmp_path, caplog):
    folder = shutil.copytree(finished_run, tmp_path / "copy")
    assert is_finished(folder)
    shutil.copytree(folder / "lora", tmp_path / "earlier")
    assert run_cli("resume", folder, "--rounds", 2).code == 0
    shutil.copytree(tmp_path / "earlier", folder / "lora", dirs_exist_ok=True)  # as if stopped before the export
    assert not is_finished(folder) and run_cli("export", folder).code == 0
    assert "is from before the latest rounds" in caplog.text
    assert run_cli("resume", folder).code == 0 and is_finished(folder)


@pytest.mark.integration
def test_full_disk_error_gives_working_resume_command(write_run_config):
    path = write_run_config()
    folder = load_config(path).folder
    with limit_file_size(10_000):  # for the settings, but for no checkpoint
        assert run_cli_failing("train", path, code=1).endswith(
            f"make room, then continue with `raftdiff resume {folder}`"
        )
    assert run_cli("resume", folder).code == 0
    with limit_file_size(1_000):
        line = run_cli_failing("export", folder, "--format", "kohya", code=1)
    assert line.startswith("raftdiff: cannot write ") and "File too large" in line and "make room" in line


@pytest.mark.integration
def test_moved_run_resumes_with_more_rounds_but_not_with_fewer(write_run_config, tmp_path):
    path = write_run_config()
    assert run_cli("train", path).code == 0
    folder = load_config(path).folder.rename(tmp_path / "elsewhere")
    assert run_cli("resume", folder, "--rounds", 2).code == 0
    assert "has finished 2 rounds" in run_cli_failing("resume", folder, "--rounds", 1, code=1)
    assert load_config(folder / "config.yaml").rounds == 2


@pytest.mark.integration
def test_evaluate_compares_lora_with_its_base_on_other_prompts(finished_run):
    before = (finished_run / "metrics.jsonl").read_bytes()
    result = run_cli("evaluate", finished_run, "--prompts", "shapes:bare/3", "--seeds", 2, "--guidance", 1, 2)
    assert result.code == 0, result.err
    assert "jpeg" in result.out and "guidance scale 2" in result.out
    assert {line.split()[0] for line in result.out.splitlines() if "not trained on" in line} == {"prompt-check"}
    assert (finished_run / "metrics.jsonl").read_bytes() == before
    assert "Round 1 is " in result.out
    assert "prompts of other kinds" not in result.out


@pytest.mark.integration
def test_evaluate_overrides_size_and_steps(finished_run):
    result = run_cli("evaluate", finished_run / "lora", "--seeds", 1, "--steps", 3, "--height", 32, "--width", 16)
    assert result.code == 0, result.err
    assert "height: 32, width: 16, num_inference_steps: 3, guidance_scale: 1.0" in result.out
    assert "model.height and model.width: set both" in run_cli_failing("evaluate", finished_run, "--height", 32)


def test_report_regenerates_page(finished_run):
    page = finished_run / "report.html"
    before = page.read_bytes()
    page.unlink()
    assert run_cli("report", finished_run).code == 0
    assert len(page.read_bytes()) == len(before)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"rewards": [{"name": "asthetic"}]}, "unknown reward 'asthetic'; did you mean 'aesthetic'?"),
        ({"rewards": [{"name": "jpeg", "options": {"qualty": 3}}]}, "jpeg has no option 'qualty'; did you mean"),
        ({"rewards": [{"name": "jpeg", "options": {"quality": 0}}]}, "quality of the JPEG reward is 0"),
        ({"algorithm": {"options": {"kepe": 1}}}, "raft has no option 'kepe'; did you mean 'keep'?"),
        ({"algorithm": {"options": {"selection": "locl"}}}, "'selection' is 'locl'; did you mean 'local'?"),
        ({"sampling": {"samples_per_prompt": 1}}, "samples_per_prompt"),
        ({"sampling": {"num_inference_steps": 1001}}, "1001 steps are too many; set at most 1000"),
        ({"sampling": {"rollout_steps": 2000}}, "2000 steps are too many; set at most 1000"),
        ({"model": {"dtype": "fp16"}}, "fp16 needs a GPU"),
        ({"model": {"device": "gpu"}}, "model.device: 'gpu' cannot be used here ("),
        ({"model": {"device": "cuda:99"}}, "model.device: 'cuda:99' cannot be used here ("),
        ({"model": {"scheduler": "DDIMSchedulr"}}, "diffusers has no 'DDIMSchedulr'; did you mean 'DDIMScheduler'?"),
        ({"adapter": {"targets": ["to_x"]}}, "adapter.targets: no layer is called ['to_x']"),
        ({"prompts": {"source": "none.txt"}}, "none.txt: there is no such file or folder"),
        ({"roundz": 3}, "unknown key 'roundz'; did you mean 'rounds'?"),
    ],
)
def test_invalid_setting_exits_with_code_2(write_run_config, changes, message):
    assert message in run_cli_failing("train", write_run_config(**changes))


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (["--rewards=asthetic"], "unknown reward 'asthetic'; did you mean 'aesthetic'?"),
        (["--rewards={name: jpeg, options: {qualty: 3}}"], "jpeg has no option 'qualty'; did you mean 'quality'?"),
        (["--algorithm=reward-gradient", "--rewards=jpeg"], "follows the gradient of its rewards, and jpeg has none"),
        (["--adapter.init-from=./nothing", "--adapter.rank=null"], "nothing: there is no such file or folder"),
        (
            ["--model.quantization=int8", "--model.gradient_checkpointing=false"],
            "int8 saves memory only with model.gradient_checkpointing: true",
        ),
        (["--model.path=./nothing", "--sampling.guidance-scale=null"], "'./nothing': there is no such folder"),
        (["--model.path=./nothing", "--model.modality=text"], "'./nothing': there is no such folder"),
    ],
    ids=lambda value: value[0] if isinstance(value, list) else "",
)
def test_plan_validates_like_train_without_weights(write_run_config, settings, message):
    if "--model.modality=text" in settings:
        settings = [*settings, "--sampling.num-inference-steps=20", "--sampling.guidance-scale=null"]
    trained, planned = (
        run_cli("train", write_run_config(), *settings),
        run_cli("plan", write_run_config(), "--no-probe", *settings),
    )
    assert message in trained.err and trained.err.count("\n") == 1
    assert (planned.code, planned.err) == (trained.code, trained.err)


@pytest.mark.integration
def test_module_reward_requires_permission_at_each_launch(write_run_config):
    path = write_run_config(rewards=[{"name": "raftdiff.reward_models.image_stats:JpegReward"}])
    assert "--allow-code" in run_cli_failing("train", path)
    result = run_cli("train", path, "--allow-code")
    assert result.code == 0, result.err
    folder = load_config(path).folder
    assert "--allow-code" in run_cli_failing("resume", folder)
    assert run_cli("resume", folder, "--allow-code").code == 0


def test_non_pipeline_folder_is_rejected(write_run_config, tmp_path):
    message = run_cli_failing("train", write_run_config(model={"path": str(tmp_path)}), code=1)
    assert f"{tmp_path}: no model_index.json there; give the folder of a saved diffusers pipeline" in message


def test_incomplete_pipeline_is_rejected(write_run_config, tmp_path, model):

    shutil.copytree(model, tmp_path / "part")
    (tmp_path / "part" / "unet" / "diffusion_pytorch_model.safetensors").unlink()
    assert "cannot be loaded" in run_cli_failing(
        "train", write_run_config(model={"path": str(tmp_path / "part")}), code=1
    )


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "contains no prompts"),
        (b"\n \n", "contains no prompts"),
        (b"\x89PNG\r\n\x1a\n\0", "prompts.txt, line 1: "),
        (None, "no"),
    ],
)
def test_invalid_prompt_file_is_rejected(write_run_config, tmp_path, content, message):
    if content is not None:
        (tmp_path / "prompts.txt").write_bytes(content)
    assert message in run_cli_failing("train", write_run_config(prompts={"source": str(tmp_path / "prompts.txt")}))
    assert message in run_cli_failing("sample", "--prompts", tmp_path / "prompts.txt", "--output", tmp_path / "out")


def test_non_run_folder_is_rejected(tmp_path):
    assert "is not a run folder: it has no config.yaml" in run_cli_failing("resume", tmp_path / "none")
    assert "is not a run folder" in run_cli_failing("evaluate", tmp_path)


@pytest.mark.parametrize("part", ["lora", "checkpoints/round-0001-step-00000"])
def test_export_does_not_overwrite_run_files(finished_run, tmp_path, part):
    other = shutil.copytree(finished_run, tmp_path / "other")
    before = sorted((other / part).iterdir())
    assert "belongs to the run" in run_cli_failing("export", finished_run, "--merged", "--output", other / part)
    assert sorted((other / part).iterdir()) == before


@pytest.mark.parametrize("rounds", [0, -1])
def test_resume_rejects_nonpositive_rounds(finished_run, tmp_path, rounds):
    folder = shutil.copytree(finished_run, tmp_path / "copy")
    assert "rounds: Input should be greater than or equal to 1" in run_cli_failing("resume", folder, "--rounds", rounds)
    assert load_config(folder / "config.yaml").rounds == 1


@pytest.mark.integration
def test_run_without_trained_reward_counts_prompts_of_its_held_out_reward(tmp_path):
    data, prompts = tmp_path / "data.jsonl", tmp_path / "prompts.jsonl"
    data.write_text('{"prompt": "un cercle", "completion": "a circle"}')
    rows = '{"prompt": "French: un cercle. English:", "answer": "a"}', '{"prompt": "French: une croix. English:"}'
    prompts.write_text("\n".join(rows))
    result = run_cli(
        *("train", "--output", tmp_path, "--rounds=1", "--model.modality=text", "--sampling.max-new-tokens=4"),
        *("--algorithm=sft", "--data", data, "--prompts", prompts, "--rewards=[]"),
        "--evaluation.held-out-rewards=exact-match",
    )
    assert result.code == 0
    assert "applies to 1 of the 2 evaluation prompts" in result.out
    assert "lack a score" not in result.out


@pytest.mark.integration
def test_output_path_expands_tilde(write_run_config, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    assert run_cli("train", write_run_config(), "--output=~/runs").code == 0
    assert is_finished(tmp_path / "home" / "runs" / "run") and not (tmp_path / "~").exists()
    assert find_unused_name("~/runs", "run") == "run-2"


def test_export_rejects_merged_kohya_format(finished_run, tmp_path):
    assert "remove one" in run_cli_failing(
        "export", finished_run, "--merged", "--format", "kohya", "--output", tmp_path / "model"
    )


@pytest.mark.parametrize(
    ("argument", "advice"),
    [
        ({"guidance_scale": 5.0}, "set sampling.guidance_scale instead"),
        ({"num_inference_steps": 3}, "set sampling.num_inference_steps instead"),
        ({"output_type": "pil"}, "remove it"),
        ({"return_dict": False}, "remove it"),
        ({"latents": 1}, "set seed instead"),
    ],
)
def test_call_arguments_cannot_override_run_settings(write_run_config, argument, advice):
    assert run_cli_failing("train", write_run_config(model={"call_kwargs": argument})).endswith(advice)


def test_nonnumeric_preference_model_option_is_rejected(finished_run):
    assert "--epochs: invalid int value" in run_cli_failing("preference", "train", finished_run, "--epochs", "many")


@pytest.mark.integration
def test_evaluate_accepts_training_prompts(finished_run, tmp_path):
    (tmp_path / "prompts.txt").write_text("a red circle\na blue square\n")
    result = run_cli("evaluate", finished_run, "--prompts", tmp_path / "prompts.txt")
    assert result.code == 0 and "jpeg" in result.out, result.err


@pytest.mark.parametrize("device", ["gpu", "cuda:99"])
def test_unknown_reward_device_is_rejected(write_run_config, device):
    line = f"rewards: clip: device {device!r} cannot be used here"
    assert line in run_cli_failing(
        "train", write_run_config(rewards=[{"name": "clip", "options": {"model": "shapes", "device": device}}])
    )
    assert line in run_cli_failing(
        "sample", "--prompts=a", "--best-of=2", "--reward=clip", f"--option=clip.device={device}"
    )
