"""Images in the app: LoRAs are switched and mixed, requests queue, and users see each step and can cancel."""

from __future__ import annotations

import json
import os
import shutil
import threading
import zipfile
from io import BytesIO
from pathlib import Path
from typing import Any

import gradio as gr
import numpy as np
import pytest
import torch
from safetensors.torch import save_file

import raftdiff
from raftdiff.app.archive import create_archive
from raftdiff.app.comparison import find_best_by_reward, generate_comparison
from raftdiff.app.device import Cancelled, DeviceQueue, QueueFullError, SessionRequests
from raftdiff.app.gallery import Gallery
from raftdiff.app.messages import format_error
from raftdiff.app.models import BASE, ImageSettings, LoraFile, ModelManager, ModelVariant
from raftdiff.app.records import ImageRecord, LoraOrigin
from raftdiff.app.settings import MAX_IMAGES, ComparisonSettings, parse_integers
from raftdiff.config.schema import AdapterConfig, ModelConfig
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.reward_models.function import FunctionReward
from support.families.t5 import make_pixart_sigma
from support.rounding import assert_different, assert_same
from support.timeouts import HANG_TIMEOUT_S
from support.tiny_app import write_lokr, write_lora
from support.tiny_models import make_flux, make_stable_diffusion_3
from support.tiny_runs import ADAPTER_FILE, make_tiny_pipeline

SETTINGS = ImageSettings(steps=2, guidance=1.0)


@pytest.fixture(scope="module")
def loras(tmp_path_factory) -> dict[str, Path]:
    folder = tmp_path_factory.mktemp("loras")
    return {name: write_lora(folder / name, seed) for seed, name in enumerate(("one", "two"))}


@pytest.fixture
def models(loras) -> ModelManager:
    def brightness(images, prompts):
        return [float(np.asarray(image).mean()) for image in images]

    return ModelManager(
        ModelConfig(path="tiny"),
        [LoraFile(name=name, path=path) for name, path in loras.items()],
        [FunctionReward(brightness, "brightness")],
        pipeline=make_tiny_pipeline(),
    )


def make_variant(*names: str, weight: float = 1.0) -> ModelVariant:
    return ModelVariant(name="+".join(names) or BASE, weights=tuple((name, weight) for name in names))


def generate_pixels(models: ModelManager, variant: ModelVariant, seed: int = 3) -> torch.Tensor:
    [drawn] = models.generate(variant, "a red circle", [seed], SETTINGS)
    return drawn.sample.image


def generate_with_stock_pipeline(lora: Path | None = None, weight: float = 1.0, seed: int = 3) -> torch.Tensor:
    """Generate an image with the stock pipeline, which loads the LoRA itself."""
    pipeline = make_tiny_pipeline()
    if lora is not None:
        pipeline.load_lora_weights(str(lora), adapter_name="it")
        pipeline.set_adapters(["it"], [weight])
    output = pipeline(
        prompt=["a red circle"],
        num_inference_steps=2,
        guidance_scale=1.0,
        generator=[torch.Generator().manual_seed(seed)],
    )
    return torch.from_numpy(np.array(output.images[0])).permute(2, 0, 1)


# ------------------------------------------------------------------------------------------------ adapters


@pytest.mark.integration
@pytest.mark.processor
def test_images_match_stock_pipeline(models, loras):
    assert_same(generate_pixels(models, make_variant("one")), generate_with_stock_pipeline(loras["one"]))
    assert_same(generate_pixels(models, make_variant()), generate_with_stock_pipeline())
    assert_same(generate_pixels(models, make_variant("two")), generate_with_stock_pipeline(loras["two"]))
    assert_same(
        generate_pixels(models, make_variant("one", weight=0.5)), generate_with_stock_pipeline(loras["one"], 0.5)
    )
    assert_same(
        generate_pixels(models, make_variant(), seed=4), generate_with_stock_pipeline(seed=4)
    )  # LoRAs that were used before have no effect
    assert_different(generate_with_stock_pipeline(), generate_with_stock_pipeline(loras["one"]))


@pytest.mark.integration
def test_zero_weight_lora_does_not_change_mix(models, loras):
    mixed = ModelVariant(name="mix", weights=(("one", 1.0), ("two", 0.0)))
    assert_same(generate_pixels(models, mixed), generate_with_stock_pipeline(loras["one"]))
    both = ModelVariant(name="mix", weights=(("one", 1.0), ("two", 1.0)))
    assert_different(generate_pixels(models, both), generate_with_stock_pipeline(loras["one"]))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("family", "call"), [(make_stable_diffusion_3, {}), (make_pixart_sigma, {"use_resolution_binning": False})]
)
def test_loras_can_be_switched_in_other_model_families(tmp_path, family, call):
    pipeline = family()
    policy = DiffusionPolicy(
        pipeline, AdapterConfig(rank=2, targets="attention"), num_inference_steps=2, call_kwargs=call
    )
    policy.load_adapter({name: torch.ones_like(tensor) for name, tensor in policy.adapter_state().items()})
    (tmp_path / "lora").mkdir()
    policy.export(tmp_path / "lora")
    models = ModelManager(
        ModelConfig(path="tiny", call_kwargs=call), [LoraFile(name="one", path=tmp_path / "lora")], pipeline=family()
    )
    base = generate_pixels(models, make_variant())
    assert_different(base, generate_pixels(models, make_variant("one")))
    models._cache.clear()  # generate the base model's image again
    assert_same(base, generate_pixels(models, make_variant()))


@pytest.mark.slow
def test_flux_t5_lora_is_unloaded_from_base(tmp_path):
    layer = "lora_te2_encoder_block_0_layer_0_SelfAttention_o"  # as OneTrainer writes it
    state = {f"{layer}.lora_down.weight": torch.ones(1, 16), f"{layer}.lora_up.weight": torch.arange(16.0)[:, None]}
    save_file(state, tmp_path / "t5.safetensors")
    models = ModelManager(
        ModelConfig(path="tiny"), [LoraFile(name="t5", path=tmp_path / "t5.safetensors")], pipeline=make_flux()
    )
    base = generate_pixels(models, make_variant())
    assert_different(base, generate_pixels(models, make_variant("t5")))
    models._cache.clear()  # generate the base model's image again
    assert_same(base, generate_pixels(models, make_variant()))


@pytest.mark.integration
def test_lokr_matches_its_merged_model_and_leaves_the_base(models, tmp_path):
    file = write_lokr(tmp_path / "lokr.safetensors")
    models.add_lora(LoraFile(name="lokr", path=file))
    merged = make_tiny_pipeline()
    raftdiff.load_lora(merged, str(file), 0.5)
    reference = ModelManager(ModelConfig(path="tiny"), [models.loras["one"]], pipeline=merged)
    mix = ModelVariant(name="mix", weights=(("lokr", 0.5), ("one", 1.0)))
    assert_same(generate_pixels(models, mix), generate_pixels(reference, make_variant("one")))
    assert_same(generate_pixels(models, make_variant("lokr", weight=0.5)), generate_pixels(reference, make_variant()))
    assert_different(generate_pixels(reference, make_variant()), generate_with_stock_pipeline())
    assert_same(generate_pixels(models, make_variant()), generate_with_stock_pipeline())


def test_missing_or_mismatched_lora_is_rejected(tmp_path, models):
    (tmp_path / "empty").mkdir()
    (tmp_path / "other").mkdir()
    save_file({"unet.nothing.lora_A.weight": torch.zeros(2, 2)}, tmp_path / "other" / ADAPTER_FILE)
    for name, message in (("empty", "there is no LoRA in safetensors"), ("other", "1 of 1 layers lack a matrix")):
        models.loras[name] = LoraFile(name=name, path=tmp_path / name)
        with pytest.raises(WeightsError, match=message):
            generate_pixels(models, make_variant(name))
    assert_same(generate_pixels(models, make_variant()), generate_with_stock_pipeline())


def test_corrupt_lora_does_not_affect_others(tmp_path, models, loras):
    file = tmp_path / "truncated.safetensors"
    file.write_bytes(b"half a header")
    models.loras["truncated"] = LoraFile(name="truncated", path=file)
    [line] = models.find_mismatched_loras()
    assert line.startswith(f"{file} cannot be read as safetensors")
    assert_same(generate_pixels(models, make_variant("one")), generate_with_stock_pipeline(loras["one"]))
    assert models.find_mismatched_loras() == [line], "a loaded LoRA must not change the fingerprint of the base model"


def test_pickle_with_more_than_tensors_is_not_read(tmp_path, models):
    (tmp_path / "pickled").mkdir()
    torch.save({"unet.x": tmp_path}, tmp_path / "pickled" / "pytorch_lora_weights.bin")
    models.loras["pickled"] = LoraFile(name="pickled", path=tmp_path / "pickled")
    with pytest.raises(WeightsError, match="no other pickle is loaded"):
        generate_pixels(models, make_variant("pickled"))


def test_replaced_lora_is_loaded_again(tmp_path, models, loras):
    file = Path(shutil.copy(loras["one"] / ADAPTER_FILE, tmp_path))
    os.utime(file, (1, 1))
    models.add_lora(LoraFile(name="run", path=file))
    generate_pixels(models, make_variant("run"))
    old_id = models.compute_id(make_variant("run"))
    file.unlink()
    shutil.copy(loras["two"] / ADAPTER_FILE, file)
    assert_same(generate_pixels(models, make_variant("run")), generate_pixels(models, make_variant("two")))
    assert models.compute_id(make_variant("run")) != old_id


def test_loras_with_same_name_have_distinct_ids(tmp_path, models):
    before = models.compute_id(make_variant("one"))
    assert before == models.compute_id(make_variant("one")) and before.startswith("one@")
    models.loras["one"] = LoraFile(name="one", path=write_lora(tmp_path / "one", 5))
    assert models.compute_id(make_variant("one")) != before


# ------------------------------------------------------------------------------------------------ drawing


def test_images_are_cached_and_every_step_is_reported(models):
    steps: list[tuple[int, int]] = []
    first = models.generate(make_variant(), "a", [1, 2], SETTINGS, progress=lambda *step: steps.append(step))
    assert steps[0] == (0, 4) and steps[-1] == (4, 4) and steps == sorted(steps)
    steps.clear()
    again = models.generate(make_variant(), "a", [2, 5], SETTINGS, progress=lambda *step: steps.append(step))
    assert again[0] is first[1] and again[1].sample.seed == 5 and steps[-1] == (2, 2)
    assert first[0].scores["brightness"] == pytest.approx(first[0].sample.image.float().mean().item(), abs=1e-3)


def test_requests_run_on_one_worker_thread(models):
    computing = set()

    def note(*_: object) -> None:
        computing.add(threading.current_thread())

    models.denoiser.register_forward_hook(note)
    models.add_reward(FunctionReward(lambda images, prompts: note() or [0.0] * len(images), "noting"))
    asking = [
        threading.Thread(target=models.generate, args=(make_variant(), "a", [1], SETTINGS)),
        threading.Thread(target=models.generate, args=(make_variant(), "a", [2], SETTINGS)),
    ]
    for thread in asking:
        thread.start()
        thread.join(HANG_TIMEOUT_S)
    assert "noting" in models.generate(make_variant(), "a", [3], SETTINGS)[0].scores
    assert len(computing) == 1


def test_cancel_stops_at_next_step_and_keeps_pipeline_usable(models):
    def progress(done: int, total: int) -> None:
        assert done <= 3
        if done == 3:
            raise Cancelled("canceled")

    with pytest.raises(Cancelled):
        models.generate(make_variant("one"), "a", [1], ImageSettings(steps=20, guidance=1.0), progress=progress)
    assert_same(generate_pixels(models, make_variant()), generate_with_stock_pipeline())


def test_black_image_is_not_scored(models):
    models.pipeline.vae.forward = None
    models.pipeline.vae.decode = lambda latents, **_: (torch.full((len(latents), 3, 16, 16), -1.0),)
    [drawn] = models.generate(make_variant(), "a", [1], SETTINGS)
    assert drawn.sample.invalid_reason == "black image" and drawn.scores == {}


def test_unsupported_size_is_rejected(models):
    with pytest.raises(ConfigError, match="height 20: this model needs a multiple of 8"):
        models.generate(make_variant(), "a", [1], ImageSettings(steps=2, guidance=1.0, height=20))
    [drawn] = models.generate(make_variant(), "a", [1], ImageSettings(steps=2, guidance=1.0, height=24, width=16))
    assert drawn.image.size == (16, 24)


def test_queue_is_serial_ordered_and_bounded():
    device, order, waits = DeviceQueue(max_waiting=2), [], []
    inside, release = threading.Event(), threading.Event()

    def work(name: str) -> None:
        with device.acquire(lambda text, fraction: waits.append((name, text))):
            order.append(name)
            inside.set()
            release.wait(HANG_TIMEOUT_S)

    threads = []
    for number, name in enumerate("abc"):
        threads.append(threading.Thread(target=work, args=(name,)))
        threads[-1].start()
        while device.waiting != number:
            inside.wait(0.01)
        inside.wait(HANG_TIMEOUT_S)
    assert device.busy and device.waiting == 2
    with pytest.raises(QueueFullError, match="2 requests waiting"), device.acquire():
        pass
    release.set()
    for thread in threads:
        thread.join(HANG_TIMEOUT_S)
    assert order == list("abc") and not device.busy
    assert {("b", "Waiting for the device: 1 ahead of you"), ("c", "Waiting for the device: 2 ahead of you")} <= {
        *waits
    }


def test_queue_close_cancels_all_requests(models):
    generating, errors = threading.Event(), []

    def draw() -> None:
        try:
            with models.device_queue.acquire():
                settings = ImageSettings(steps=900, guidance=1.0)
                models.generate(make_variant(), "a", [1], settings, progress=lambda *_: generating.set())
        except Cancelled as error:
            errors.append(str(error))

    threads = [threading.Thread(target=draw) for _ in range(2)]
    for thread in threads:
        thread.start()
    assert generating.wait(HANG_TIMEOUT_S)
    while not models.device_queue.waiting:
        threads[1].join(0.01)
    models.device_queue.close(HANG_TIMEOUT_S)
    assert not models.device_queue.busy
    for thread in threads:
        thread.join(HANG_TIMEOUT_S)
    assert len(errors) == 2
    with pytest.raises(Cancelled), models.device_queue.acquire():
        pass


def test_request_is_canceled_by_page_close_or_new_request():
    with gr.Blocks() as page:
        requests = SessionRequests(page)
    assert [target for function in page.fns.values() for _, target in function.targets] == ["unload"]
    session, another = gr.Request(session_hash="session"), gr.Request(session_hash="another")
    first, other = requests.start(session), requests.start(another)
    second, device = requests.start(session), DeviceQueue()
    with device.acquire(), pytest.raises(Cancelled), device.acquire(first):
        pass
    assert not device.busy
    second("step 1", 0.5)
    requests.stop(session)
    with pytest.raises(Cancelled):
        second("step 2", 1.0)
    other("step 1", 0.5)


# ------------------------------------------------------------------------------------------------ comparisons


@pytest.mark.integration
def test_comparison_shares_seed_and_marks_highest_score(models):
    asked = ComparisonSettings(
        prompts=("a", "b"), seeds=(0, 7), loras=("one",), mix={"one": 0.5, "two": 0.5}, steps=2, guidance=1
    )
    *_, rows = generate_comparison(asked, models)
    assert [(row.prompt, row.seed) for row in rows] == [("a", 0), ("a", 7), ("b", 0), ("b", 7)]
    for row in rows:
        assert [*row.images] == ["base", "one", "mix"]
        assert {image.sample.seed for image in row.images.values()} == {row.seed}
        values = {name: image.scores["brightness"] for name, image in row.images.items()}
        assert row.best == {name: ["brightness"] * (value == max(values.values())) for name, value in values.items()}


def test_best_of_n_keeps_highest_score(models):
    asked = ComparisonSettings(prompts=("a",), seeds=(2,), steps=2, guidance=1, best_of=3, rank_by="brightness")
    *_, [row] = generate_comparison(asked, models)
    candidates = models.generate(make_variant(), "a", [6, 7, 8], asked.image_settings)
    assert row.images["base"].scores == max((c.scores for c in candidates), key=lambda s: s["brightness"])


def test_tied_or_single_score_is_not_marked_best():
    scores = {"one": {"a": 1, "b": 2, "c": 3}, "two": {"a": 2, "b": 2}, "three": {"a": 0, "d": 1}}
    assert find_best_by_reward(scores) == {"one": [], "two": ["a"], "three": []}


def test_link_restores_settings():
    asked = ComparisonSettings(
        prompts=("a red & blue circle?", "né 日本"),
        seeds=(3, 2**40),
        loras=("one", "two"),
        mix={"one": 0.25, "two": 0.0, "a:b": -1.5},
        steps=7,
        guidance=1.5,
        height=64,
        best_of=4,
        rank_by="clip",
    )
    origins = {name: LoraOrigin(hash="0f") for name in asked.lora_names}
    origins["two"] = LoraOrigin(hash="1a", run="a:b", round=4)
    for record in (
        ImageRecord(settings=asked, model="tiny@00", origins=origins, axes=("steps", "1, 2", "(none)", "")),
        ImageRecord(settings=ComparisonSettings(prompts=("",))),
    ):
        assert ImageRecord.from_query(record.to_query()) == record
    assert ImageRecord.from_query("") is None
    assert ImageRecord.from_query("utm_source=x") is None


@pytest.mark.integration
@pytest.mark.parametrize("prompt", ["a {red|blue} (circle:1.2)", r"a \{red|blue\} \[cat|dog\] \(\(toy\)\)"])
def test_record_of_each_image_gives_that_image(models, prompt):
    mix = {"one": 0.5, "two": 0.0}
    ranking = {"seeds": (2,), "best_of": 2, "rank_by": "brightness"}
    asked = ComparisonSettings(prompts=(prompt,), loras=("one", "two"), strengths=mix, mix=mix, steps=2, **ranking)
    *_, rows = generate_comparison(asked, models)
    expected = ["a {red|blue} [cat|dog] ((toy))"] if "toy" in prompt else ["a red circle", "a blue circle"]
    assert [row.prompt for row in rows] == expected
    for name, image in rows[-1].images.items():
        query = ImageRecord(settings=asked).for_image(rows[-1].prompt, image.sample.seed, name).to_query()
        record = ImageRecord.from_query(query)
        assert record.label.endswith(f"seed {image.sample.seed}")
        [[again]] = generate_comparison(record.settings, models)
        assert list(again.images.values())[-1].png == image.png


def test_gallery_knows_an_image_by_its_weights_and_settings(models, tmp_path):
    gallery = Gallery(tmp_path / "gallery.sqlite")
    images = [models.generate(make_variant("one"), "a", [0], ImageSettings(steps=steps))[0] for steps in (1, 2)]

    def add(image: int, name: str = "one", weights: str = "0f", **settings: Any) -> str:
        asked = ComparisonSettings(prompts=("a",), loras=(name,), **settings)
        record = ImageRecord(settings=asked, origins={name: LoraOrigin(hash=weights)})
        return gallery.add([(record, images[image])], default_guidance=7.5)[0].id

    first = add(0)
    assert {add(1), add(0, name="renamed"), add(0, guidance=7.5), add(0, trigger=False)} == {first}
    assert gallery.read_png(first) == images[0].png
    assert len({first, add(0, weights="1a"), add(0, guidance=2), add(0, strengths={"one": 0.5})}) == 4


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("prompt=a&steps=9999", "Steps: enter a number of 150 or less"),
        ("prompt=a&seed=x", "Seeds: enter a whole number"),
        ("prompt=a&mix=9:one", "Mix: enter a number of 2"),
        ("prompt=" + "a" * 1001, "Prompts: enter at most 1,000 characters for each"),
        ("prompt=a&width=99999", "Width: enter a number of 2048 or less"),
        ("&".join(f"prompt={i}" for i in range(17)), "Prompts: enter at most 16, not 17"),
        ("prompt=a&lora=b&origin=../x::", "this value is not valid"),
        ("prompt=a&axis=steps", "a grid has two settings"),
    ],
    ids=range(8),
)
def test_link_with_invalid_settings_is_rejected(query, message):
    with pytest.raises(ConfigError) as raised:
        ImageRecord.from_query(query)
    assert message in format_error(raised.value)


def test_too_many_images_and_unknown_names_are_rejected(models):
    with pytest.raises(ConfigError, match=f"at most {MAX_IMAGES}"):
        ImageRecord.from_query("prompt=a&prompt=b&best_of=16" + "".join(f"&seed={i}" for i in range(16)))
    with pytest.raises(ConfigError, match="there is no LoRA named 'oen'; did you mean 'one'"):
        ComparisonSettings(prompts=("a",), loras=("oen",)).check(models)
    with pytest.raises(ConfigError, match="needs a reward to rank by"):
        ComparisonSettings(prompts=("a",), best_of=2).check(models)
    with pytest.raises(ConfigError, match="no LoRA named '../../etc/passwd'"):
        ComparisonSettings(prompts=("a",), mix={"../../etc/passwd": 1.0}).check(models)


def test_seeds_parse_numbers_and_ranges():
    assert parse_integers("0-3, 17 5", "seeds") == [0, 1, 2, 3, 17, 5]
    for text in ("a", "1-", "-1", "3-x", "5-3, 7", "0-1000000000"):
        with pytest.raises(ConfigError, match="seeds"):
            parse_integers(text, "seeds")


def test_download_contains_images_and_their_settings(models):
    asked = ComparisonSettings(prompts=("a",), seeds=(1,), loras=("one",), steps=2, guidance=1)
    *_, rows = generate_comparison(asked, models)
    with zipfile.ZipFile(BytesIO(create_archive(asked, rows, "tiny"))) as file:
        settings = json.loads(file.read("settings.json"))
        assert file.testzip() is None and len(file.namelist()) == 3
    assert settings["base"] == "tiny" and settings["steps"] == 2
    assert [(p["model"], p["seed"]) for p in settings["pictures"]] == [("base", 1), ("one", 1)]
    assert ComparisonSettings(**{name: settings[name] for name in ComparisonSettings.model_fields}) == asked
