"""Folders of real photos: their shapes, captions and repeats, the trigger, and output preservation."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from PIL import Image
from safetensors.torch import load_file, save_file

import raftdiff
from benchmarks.rings import RingReward, draw_rings
from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.preservation import list_general_captions
from raftdiff.assembly.triggers import AmbiguousTriggerError, resolve_triggers
from raftdiff.config.comparison import CompareConfig
from raftdiff.config.loading import load_saved_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import RaftdiffError
from raftdiff.core.types import GENERAL_CAPTIONS, Batch, Prompt
from raftdiff.data.images import ORIENTATION
from raftdiff.data.prompts import load_prompts
from raftdiff.pipelines.lora.files import find_lora_file, read_header
from raftdiff.planning.planner import plan_run
from raftdiff.storage.sample_shards import read_examples
from raftdiff.storage.samples import SampleStore, open_evaluation_store
from raftdiff.verdict.diversity import compute_signature, signature_distance
from raftdiff.verdict.evaluation import BASE_DISTANCE, CHANGE_WITHOUT_TRIGGER
from raftdiff.verdict.verdict import compute_run_verdict
from support.cli import run_cli, run_cli_failing
from support.references import RED, TOY_REFERENCE_REWARDS, read_training_captions, write_examples
from support.tiny_runs import PROMPTS, Redness, make_pipeline_run, make_tiny_config, make_tiny_pipeline

PRESERVING_SFT = {"name": "sft", "options": {"preservation_weight": 2.0}}


def write_photos(root: Path, captions: dict[str, list[str]]) -> Path:
    """Write an upright photo of 9:16, stored on its side as phones do, for each caption of each subfolder."""
    exif = Image.Exif()
    exif[ORIENTATION] = 6
    for folder_index, (name, texts) in enumerate(captions.items()):
        (root / name).mkdir(parents=True, exist_ok=True)
        for index, text in enumerate(texts):
            image = Image.new("RGB", (160, 90), (200, 25 * index, 80 * folder_index))
            image.save(root / name / f"{index}.jpg", exif=exif)
            if text:
                (root / name / f"{index}.txt").write_text(text)
    return root


def configure(output: Path, **settings) -> RunConfig:
    defaults = {"algorithm": "sft", "rounds": 1, "model": {"height": 32, "width": 32}, **TOY_REFERENCE_REWARDS}
    return make_tiny_config(output, **defaults | settings)


def find_triggers(**settings) -> list[str]:
    config = RunConfig(**settings)
    return resolve_triggers(config, build_algorithm(config)).triggers


@pytest.mark.integration
@pytest.mark.parametrize(
    ("data", "size"),
    [
        (None, (40, 24)),
        ({"aspect_ratio_buckets": False}, (32, 32)),
        ({"path": "./photos/", "aspect_ratio_buckets": True}, (40, 24)),
    ],
)
def test_data_settings_apply_to_example_images(tmp_path, monkeypatch, caplog, data, size):
    caplog.set_level("INFO", "raftdiff")
    monkeypatch.chdir(tmp_path)
    references = {"path": write_photos(tmp_path / "photos", {".": [""] * 10}), "trigger": "sks"}
    run = make_pipeline_run(configure(tmp_path, references=references, data=data))
    assert [(example.sample.prompt.text, example.sample.size) for example in run.data] == [("sks", size)] * 8
    assert [example.sample.size for example in run.held_out_data] == [size] * 2
    assert f"8 cropped by up to {44 if size == (32, 32) else 6}%" in caplog.text
    assert "8 of the 8 examples have no caption" in caplog.text


@pytest.mark.integration
def test_unsupported_buckets_fall_back_to_size_of_model(tmp_path):
    def check_square(module, args):
        if args[0].shape[-1] != args[0].shape[-2]:
            raise ValueError("only squares")

    pipeline = make_tiny_pipeline()
    pipeline.unet.register_forward_pre_hook(check_square)
    config = configure(tmp_path, references=write_photos(tmp_path / "photos", {".": ["", ""]}))
    assert make_pipeline_run(config, pipeline=pipeline).data[0].sample.size == (32, 32)


@pytest.mark.integration
def test_every_change_to_a_photo_is_reported(tmp_path, caplog):
    caplog.set_level("INFO", "raftdiff")
    folder = write_examples(tmp_path / "photos", 1, RED)
    Image.new("RGB", (800, 100), "blue").save(folder / "panorama.jpg")
    Image.new("RGBA", (8, 8)).save(folder / "cutout.png")
    Image.new("RGB", (32, 32)).save(folder / "clip.gif", append_images=[Image.new("RGB", (32, 32), "red")])
    for name in ("panorama.HEIC", "panorama.MOV", "panorama.AAE"):
        (folder / name).touch()
    make_pipeline_run(configure(tmp_path, references={"path": folder, "eval_fraction": 0}))
    for text in ("1 cropped by up to 50%", "1 enlarged up to 4 times", "become white", "first frame", "1 .heic"):
        assert text in caplog.text


@pytest.mark.parametrize(
    ("captions", "triggers"),
    [
        ({"img/10_zwx dog": ["", ""]}, ["zwx dog"]),
        ({"10_zwx dog/day one": ["zwx dog on a beach", "near a beach"]}, ["zwx dog"]),
        ({"10_Rex": ["[trigger] on grass", "[name] eats grass"]}, ["Rex"]),
        ({"10_mirelle": ["masterpiece, 1girl, mirelle", "masterpiece, 1girl"]}, ["mirelle"]),
        ({"10_mirelle woman": ["1girl, mirelle, sea", "1girl, mirelle, hat"]}, ["mirelle"]),
        ({"10_mirelle_vance": ["1girl, mirelle vance"] * 2}, ["mirelle vance"]),
        ({"3_sks cat": [""], "1_zwx dog": [""]}, ["sks cat", "zwx dog"]),
        ({"20240501_trip": ["a photo of a lake", "a photo of a hill", ""]}, []),
        ({"2024_holiday": [""], "12_05_2024": [""], "100_FUJI": [""], "01_town": [""]}, []),
        ({".": ["photo of zwx dog at sea", "zwx dog eats"]}, []),
    ],
)
def test_triggers_come_from_kohya_folders(tmp_path, captions, triggers):
    assert find_triggers(algorithm="sft", references=write_photos(tmp_path, captions)) == triggers
    assert find_triggers(algorithm="sft", references=tmp_path, adapter={"triggers": []}) == []


BOORU_TAGS = ["masterpiece", "best quality", "absurdres", "1girl", "mirelle"]
BOORU_CAPTIONS = [", ".join([*BOORU_TAGS, place]) for place in ("sea", "hat")]


@pytest.mark.parametrize("setting", ["references", "data"])
@pytest.mark.parametrize(
    ("captions", "candidates"),
    [
        ({".": [*BOORU_CAPTIONS, ""]}, BOORU_TAGS),
        ({".": ["a lake, Ink style", "a hill\nink style, fog"]}, ["Ink style"]),
        ({".": ["sks\uff0c海边", "草地\uff0csks"]}, ["sks"]),
        ({"10_images": ["1girl, saber (fate), sea", "1girl, saber (fate)"]}, ["images", "1girl", "saber (fate)"]),
        ({"10_zwx dog": ["on a beach", "in a car"]}, ["zwx dog"]),
        ({"a": ["mirelle, sea", "mirelle, hat"], "b": ["toren, sea", "toren"]}, ["mirelle", "toren"]),
    ],
)
def test_run_asks_which_shared_tag_is_the_trigger(tmp_path, setting, captions, candidates):
    settings = {"algorithm": "sft", setting: write_photos(tmp_path, captions)}
    with pytest.raises(AmbiguousTriggerError, match="adapter.triggers") as raised:
        find_triggers(**settings)
    assert raised.value.candidates == candidates
    assert find_triggers(**settings, adapter={"triggers": candidates[-1]}) == candidates[-1:]
    assert find_triggers(**settings, adapter={"triggers": []}) == []


@pytest.mark.integration
def test_question_comes_before_any_download(tmp_path):
    photos = write_photos(tmp_path / "photos", {".": BOORU_CAPTIONS})
    line = run_cli_failing("train", "--preset=sdxl-like", "--references", photos, "--output", tmp_path / "runs")
    assert "'absurdres', '1girl', 'mirelle'" in line
    assert "--references.trigger" in line
    assert run_cli("plan", "--algorithm=sft", "--references", photos, "--adapter.triggers=[]", "--no-probe").code == 0


def test_names_of_classes_are_not_asked_about(tmp_path):
    assert find_triggers(algorithm="sft", data=write_photos(tmp_path, {"rose": ["", ""], "tulip": ["", ""]})) == []


@pytest.mark.integration
def test_words_that_sentences_share_are_reported(tmp_path, caplog):
    caplog.set_level("INFO", "raftdiff")
    photos = write_photos(tmp_path / "photos", {".": ["photo of zwx dog at sea", "zwx dog eats"]})
    make_pipeline_run(configure(tmp_path, references={"path": photos, "eval_fraction": 0}))
    assert "All captions have ['zwx dog']" in caplog.text


@pytest.mark.integration
@pytest.mark.parametrize("num_class_images", [2, 6])
def test_sft_trains_on_examples_and_regularization_images(tmp_path, num_class_images):
    write_photos(tmp_path, {"img/10_sks dog": ["at sea", "", ""], "reg/1_dog": [""] * num_class_images})
    references = {"path": tmp_path / "img", "trigger": "sks dog", "eval_fraction": 0}
    config = configure(tmp_path / "runs", references=references, data=tmp_path / "reg", algorithm=PRESERVING_SFT)
    run = make_pipeline_run(config)
    half = max(3, num_class_images)
    expected = ["sks dog, at sea", "sks dog", "sks dog"] * (half // 3) + ["dog"] * half
    assert sorted(example.sample.prompt.text for example in run.data) == sorted(expected)
    assert len({example.sample.id for example in run.data}) == 3 + num_class_images
    assert {example.weight for example in run.data} == {1}
    assert raftdiff.run_rounds(run).reports[1].selected == 2 * half
    assert plan_run(config.model_copy(update={"model": RunConfig().model}), probe=False).data == 2 * half


def test_placeholder_is_replaced_in_each_line(tmp_path):
    write_photos(tmp_path, {".": ["photo of [trigger] on a beach\r\n\r\nat sea\n", "[name] sleeps"]})
    config = RunConfig(algorithm="sft", references={"path": tmp_path, "trigger": "sks dog", "eval_fraction": 0})
    assert read_training_captions(config) == ["photo of sks dog on a beach", "sks dog, at sea", "sks dog sleeps"]
    assert load_prompts(tmp_path)[1].text == "at sea"


def test_trigger_is_recognized_without_spaces(tmp_path):
    captions = ["一只sks狗在海边", "草地上的sks狗"]
    references = {"path": write_photos(tmp_path, {".": captions}), "trigger": "sks", "eval_fraction": 0}
    assert read_training_captions(RunConfig(algorithm="sft", references=references)) == captions


def test_repeats_and_placeholders_matter_only_in_training(tmp_path):
    write_photos(tmp_path, {"0_base": ["[trigger] at a lake"]})
    assert run_cli("score", tmp_path / "0_base", "--reward=jpeg").code == 0


def test_image_without_caption_gets_trigger_of_its_folder(tmp_path):
    write_photos(tmp_path, {"a": ["sks cat runs", "sks cat eats"], "b": ["zwx dog runs", "zwx dog eats", ""]})
    adapter = {"triggers": ["sks cat", "zwx dog"]}
    config = RunConfig(algorithm="sft", references={"path": tmp_path, "eval_fraction": 0}, adapter=adapter)
    assert read_training_captions(config)[-1] == "zwx dog"


@pytest.mark.integration
@pytest.mark.parametrize("setting", ["references", "data"])
def test_repeats_are_weights_that_alternative_captions_share(tmp_path, setting):
    folder = write_photos(tmp_path / "photos", {"1_sks cat": [""], "5_zwx dog": ["at sea\n[trigger] runs"]})
    settings = {setting: {"path": folder, "eval_fraction": 0}}
    if setting == "references":
        settings |= TOY_REFERENCE_REWARDS
    run = make_pipeline_run(make_tiny_config(tmp_path, algorithm="sft", **settings))
    weights = {example.sample.prompt.text: example.weight for example in run.data}
    assert weights == {"sks cat": 0.5, "zwx dog, at sea": 1.25, "zwx dog runs": 1.25}
    assert [prompt.text.split(",")[0] for prompt in run.held_out] == ["sks cat", "zwx dog"] * 2


@pytest.mark.parametrize(
    ("captions", "settings", "message"),
    [
        ({".": ["[trigger] runs", "[trigger] eats"]}, {}, "references.trigger"),
        ({"0_dog": ["", ""]}, {}, "0 repeats"),
        ({".": ["", ""]}, {"algorithm": PRESERVING_SFT}, "preservation_weight"),
        ({".": ["", ""]}, {"data": {"eval_fraction": 0.5}}, "references.eval_fraction"),
        ({".": ["", ""]}, {"data": {"background": "black"}, "rewards": ["preference"]}, "votes in data.path"),
        ({"dog": ["a", "b"]}, {"data": "photos/dog"}, "data.path overlaps"),
        ({"dog": ["a", "b"]}, {"data": "photos/dog", "algorithm": "raft"}, "data.path overlaps"),
    ],
)
def test_bad_input_is_rejected_before_training(tmp_path, monkeypatch, captions, settings, message):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(RaftdiffError, match=message):
        raftdiff.build(configure(tmp_path, references=write_photos(tmp_path / "photos", captions), **settings))


@pytest.fixture(scope="module")
def subject_run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("photos")
    make_tiny_pipeline().save_pretrained(folder / "model")
    photos = write_photos(folder / "photos", {"10_zwx star": ["a zwx star, red", "a zwx star, blue"]})
    Image.new("RGB", (90, 90)).save(photos / "10_zwx star" / "1.jpg")  # so that a batch has two shapes
    model = {"path": folder / "model", "height": 32, "width": 32}
    references = {"path": photos, "eval_fraction": 0}
    return raftdiff.build(configure(folder, model=model, references=references, algorithm=PRESERVING_SFT))


@pytest.fixture(scope="module")
def subject(subject_run) -> raftdiff.Result:
    return raftdiff.run_rounds(subject_run)


@pytest.mark.integration
@pytest.mark.parametrize(("dropped", "quantile"), [(False, 0.625), (True, 0.625), (False, 0.25)])
def test_preservation_compares_predictions_without_trigger(subject_run, subject, dropped, quantile):
    policy = subject_run.policy
    [example] = read_examples([subject_run.data[0]])
    noise = policy.draw_noise([example.sample], torch.Generator().manual_seed(0))
    noise = replace(noise, dropped_B=torch.tensor([False]), quantile_B=torch.tensor([quantile]))
    prompt = example.sample.prompt
    prompt = replace(prompt, metadata={**prompt.metadata, GENERAL_CAPTIONS: ["a blue square"]})
    example = replace(example, sample=replace(example.sample, prompt=prompt))
    text = {0.625: "a star, red", 0.25: "a blue square"}[quantile]  # the noise seeds the choice
    plain = [replace(example.sample, prompt=Prompt(text=text))]
    with policy.reference():
        reference = policy.denoise(plain, noise).prediction
    expected = (policy.denoise(plain, noise).prediction - reference).square().mean().item()
    noise = replace(noise, dropped_B=torch.tensor([dropped]))  # this applies only to the loss of the subject
    loss_B, metrics = subject_run.algorithm.loss(
        policy, Batch(examples=[example], weight_B=torch.ones(1), noise=noise, updates=0)
    )
    assert metrics["error"].item() == pytest.approx(policy.per_sample_loss([example.sample], noise).item(), rel=1e-3)
    assert expected > 1e-3
    assert (loss_B - metrics["error"]).item() == pytest.approx(2 * expected, rel=1e-3)


@pytest.mark.integration
def test_general_captions_are_divided_among_the_examples(subject_run):
    first, second = (set(example.sample.prompt.metadata[GENERAL_CAPTIONS]) for example in subject_run.data)
    assert len(first) == len(second) == 32
    assert first.isdisjoint(second)


def test_general_captions_have_no_trigger_and_are_not_evaluated():
    config = raftdiff.RunConfig(adapter={"triggers": ["circle"]})
    evaluated, *others = list_general_captions(config, [])
    assert list_general_captions(config, [Prompt(text=evaluated)]) == others
    assert not any("circle" in text for text in others)


@pytest.mark.integration
def test_change_without_trigger_is_reported(subject):
    store = SampleStore(subject.config.paths.without_trigger)
    assert [sample.prompt.text for sample in store.list_samples(1)] == list(PROMPTS)
    signatures = [map(compute_signature, store.read_samples(round)) for round in (0, 1)]
    expected = sum(map(signature_distance, *signatures)) / len(PROMPTS)
    assert expected > 0
    for result in (subject, raftdiff.evaluate_lora(subject.folder)):
        assert result.aligned[0].metrics[CHANGE_WITHOUT_TRIGGER].mean == pytest.approx(expected, rel=0.01)
    for file in (subject.report_path, subject.lora_path / "README.md"):
        assert CHANGE_WITHOUT_TRIGGER in file.read_text(encoding="utf-8")


@pytest.mark.integration
@pytest.mark.parametrize(("fraction", "words"), [(0.9, "change 90% as much"), (0.1, "change only 10% as much")])
def test_verdict_reports_how_much_prompts_without_trigger_change(subject, fraction, words):
    base, report = subject.reports
    [evaluation] = report.evaluations
    change = replace(evaluation.metrics[CHANGE_WITHOUT_TRIGGER], mean=fraction * evaluation.statistics[BASE_DISTANCE])
    evaluation = replace(evaluation, metrics={**evaluation.metrics, CHANGE_WITHOUT_TRIGGER: change})
    verdict = compute_run_verdict(subject.config, [base, replace(report, evaluations=(evaluation,), final={})])
    assert words in verdict.message
    assert ("without its trigger" in verdict.summary) == (fraction > 0.5)


@pytest.mark.integration
def test_every_export_has_the_trigger(subject, tmp_path):
    kohya = raftdiff.export_lora(subject.folder, format="kohya", output=tmp_path / "star.safetensors")
    half = raftdiff.export_lora(subject.folder, dtype="fp16", output=tmp_path / "half")
    for path in (subject.lora_path, subject.config.paths.round_lora(1), kohya, half):
        header = read_header(find_lora_file(path))
        assert header["modelspec.trigger_phrase"] == "zwx star"
        [tags] = json.loads(header["ss_tag_frequency"]).values()
        assert tags == {"zwx star": 1}
        assert find_triggers(model={"loras": [path]}) == ["zwx star"]
    assert "instance_prompt: zwx star" in (half / "README.md").read_text(encoding="utf-8")
    assert find_triggers(model=raftdiff.export_merged(subject.folder, output=tmp_path / "merged")) == ["zwx star"]

    command = ["sample", "--model", subject.config.model.path, "--lora", kohya, "--prompts=a circle", "--steps=1"]
    for options, prompt in (([], "zwx star, a circle"), (["--no-trigger"], "a circle")):
        run_cli(*command, *options, "--output", tmp_path / prompt)
        assert f'"{prompt}"' in (tmp_path / prompt / "metadata.jsonl").read_text()


@pytest.mark.integration
def test_raft_keeps_trigger_of_initial_lora(subject, tmp_path):
    config = make_tiny_config(tmp_path, rounds=1, model=subject.config.model, adapter={"init_from": subject.folder})
    run = raftdiff.build(config, rewards={"redness": Redness()})
    assert [prompt.text for prompt in run.prompts] == [f"zwx star, {text}" for text in PROMPTS]
    result = raftdiff.run_rounds(run)
    assert read_header(find_lora_file(result.lora_path))["modelspec.trigger_phrase"] == "zwx star"


@pytest.mark.integration
def test_compared_methods_share_the_trigger(subject, tmp_path):
    config = configure(tmp_path, model=subject.config.model, references=subject.config.references)
    base = config.model_dump(mode="json", exclude_unset=True, exclude={"name", "output", "seed", "algorithm"})
    methods: dict[str, dict[str, object]] = {"sft": {"algorithm": "sft"}, "raft": {}}
    settings = CompareConfig(output=str(tmp_path), budget=None, seeds=(0,), base=base, methods=methods)
    raftdiff.compare_methods(settings)
    assert [load_saved_config(run.paths.config).triggers for _, run in settings.runs()] == [["zwx star"]] * 2


@pytest.mark.integration
@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ({"modelspec.trigger_phrase": "ink"}, "zwx star, ink"),
        ({"raftdiff.config": '{"references": {"trigger": "ink"}}'}, "zwx star, ink"),
        ({"ss_tag_frequency": '{"10_mirelle": {"1girl": 40, " mirelle": 40}}'}, "zwx star, mirelle"),
        ({"ss_tag_frequency": '{"10_mirelle woman": {"1girl": 40, " mirelle": 39}}'}, "zwx star, mirelle"),
        ({"ss_tag_frequency": '{"10_images": {"absurdres": 9, " sks": 9}}'}, "zwx star"),
        ({"ss_dataset_dirs": '{"10_sks dog": {"img_count": 9}}'}, "zwx star, sks dog"),
        (
            {"ss_tag_frequency": '{"9_sks": {"sks": 5}, "1_dog": {"dog": 9}}', "ss_reg_dataset_dirs": '{"1_dog": {}}'},
            "zwx star, sks",
        ),
        (
            {
                "ss_tag_frequency": '{"img": {"sks dog": 5}, "1_dog": {"dog": 9}}',
                "ss_datasets": '[{"subsets": [{"image_dir": "img", "class_tokens": "sks dog"}, '
                '{"image_dir": "1_dog", "is_reg": true}]}]',
            },
            "zwx star, sks dog",
        ),
        ({"ss_tag_frequency": "[1]"}, "zwx star"),
    ],
)
def test_trigger_of_another_lora_is_combined(subject, tmp_path, header, expected):
    save_file({}, tmp_path / "style.safetensors", header)
    assert find_triggers(adapter={"init_from": subject.folder}, model={"loras": [tmp_path]}) == [expected]


def test_shared_tags_of_a_lora_are_listed(tmp_path, caplog):
    save_file({}, tmp_path / "a.safetensors", {"ss_tag_frequency": '{"img": {"1girl": 9, " mirelle": 9, " hat": 2}}'})
    assert find_triggers(model={"loras": [tmp_path]}) == []
    assert "share '1girl', 'mirelle':" in caplog.text
    with pytest.raises(AmbiguousTriggerError) as raised:
        find_triggers(adapter={"init_from": tmp_path})
    assert raised.value.candidates == ["1girl", "mirelle"]


@pytest.mark.integration
@pytest.mark.parametrize(("triggers", "prefix"), [(None, "mirelle, "), ([], "")])
def test_continued_kohya_lora_keeps_its_trigger_but_no_tags(subject, tmp_path, triggers, prefix):
    tags = {"10_mirelle": {"mirelle": 40, "1girl": 40}}
    file = raftdiff.export_lora(subject.folder, format="kohya", output=tmp_path / "exported.safetensors")
    initial = tmp_path / "mirelle.safetensors"
    save_file(load_file(file), initial, {"ss_tag_frequency": json.dumps(tags)})
    adapter = {"init_from": initial, "triggers": triggers}
    config = make_tiny_config(tmp_path, rounds=1, model=subject.config.model, adapter=adapter)
    run = raftdiff.build(config, rewards={"redness": Redness()})
    assert [prompt.text for prompt in run.prompts] == [prefix + text for text in PROMPTS]
    result = raftdiff.run_rounds(run)
    kohya = raftdiff.export_lora(result.folder, format="kohya", output=tmp_path / "continued.safetensors")
    for path in (result.lora_path, kohya):
        kept_tags = json.loads(read_header(find_lora_file(path)).get("ss_tag_frequency", "{}"))
        assert kept_tags == ({"1_mirelle": {"mirelle": 1}} if prefix else {})


@pytest.mark.slow
def test_toy_preset_draws_the_subject_of_photos_without_captions(tmp_path):
    photos = tmp_path / "photos"
    photos.mkdir()
    draw_rings(photos)
    for file in (*photos.glob("*.txt"), *sorted(photos.glob("*.png"))[12:]):
        file.unlink()
    run_cli("train", "--preset=shapes-like", "--references", photos, "--references.trigger=ring", "--output", tmp_path)
    store = open_evaluation_store(tmp_path / "shapes-like", 5.0)
    before, after = (RingReward().score(list(store.read_samples(round))) for round in (0, 4))
    # A disk scores up to 0.75.
    assert (before > 0.77).float().mean() < 0.1
    assert (after > 0.77).float().mean() > 0.4
