"""Each scorer against a plain computation, and what it does with what it cannot use."""

from __future__ import annotations

import json
import math
import pickle
import re
import shutil
from pathlib import Path

import numpy as np
import open_clip
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file, save_file
from transformers import CLIPTokenizer

from raftdiff.assembly.rewards import build_reward
from raftdiff.config.schema import RewardConfig
from raftdiff.core.errors import ConfigError, DataError, WeightsError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Prompt, Sample
from raftdiff.loop.rounds import run_rounds
from raftdiff.reward_models.aesthetic import AestheticReward, load_head
from raftdiff.reward_models.clip import ClipReward
from raftdiff.reward_models.encoders import load_clip_encoder
from raftdiff.reward_models.function import FunctionReward
from raftdiff.reward_models.image_stats import ImageStatsReward, JpegReward
from raftdiff.shapes import WEIGHTS_DIR
from raftdiff.shapes.captions import BACKGROUNDS, COLORS
from raftdiff.shapes.rewards import ShapesOracleReward, ShapesRatingReward
from raftdiff.shapes.scenes import Scene, SceneObject, render
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.storage.samples import SampleStore
from raftdiff.verdict.diversity import compute_diversity
from support.rounding import assert_same
from support.tiny_runs import make_three_weights_run, make_tiny_config


def sample(image: np.ndarray, prompt: str = "a red circle", id: str = "0000-00") -> Sample:
    """From uint8 [height, width, 3]."""
    tensor = torch.from_numpy(np.ascontiguousarray(image.transpose(2, 0, 1)))
    return Sample(id=id, prompt=Prompt(text=prompt), seed=0, image=tensor)


def make_noise(height: int, width: int, seed: int = 0) -> np.ndarray:
    return np.random.default_rng(seed).integers(0, 256, (height, width, 3), dtype=np.uint8)


def draw_circle(color: str = "red", background: str = "white") -> np.ndarray:
    """In the center, with a radius of a quarter of the canvas, 64 x 64."""
    one = SceneObject(shape="circle", rgb=COLORS[color], x=32, y=32, radius=16)
    return render(Scene(objects=(one,), background_rgb=BACKGROUNDS[background]))


@pytest.fixture(scope="session")
def tiny_clip(tmp_path_factory) -> Path:
    """An open_clip folder: 16 x 16 pixels, 8 numbers in an embedding, random weights, the toy tokenizer."""
    folder = tmp_path_factory.mktemp("tiny") / "clip"
    tokenizer = CLIPTokenizer.from_pretrained(WEIGHTS_DIR / "pipeline" / "tokenizer")
    model_cfg = {
        "embed_dim": 8,
        "vision_cfg": {"image_size": 16, "patch_size": 8, "width": 16, "head_width": 8, "layers": 1},
        "text_cfg": {
            "context_length": 20,
            "vocab_size": len(tokenizer),
            "width": 16,
            "heads": 2,
            "layers": 1,
            "hf_tokenizer_name": "local",
        },
    }
    torch.manual_seed(0)
    model = open_clip.model.CLIP(**model_cfg)
    tokenizer.save_pretrained(folder)
    preprocess_cfg = {"mean": [0.4, 0.5, 0.6], "std": [0.2, 0.25, 0.3]}
    (folder / "open_clip_config.json").write_text(
        json.dumps({"model_cfg": model_cfg, "preprocess_cfg": preprocess_cfg})
    )
    save_file(model.state_dict(), folder / "open_clip_model.safetensors")
    return folder


def compute_reference_clip_score(folder: Path, image: np.ndarray, prompt: str) -> float:
    """By open_clip's own PIL preprocessing and the cosine, written out."""
    model, preprocess = open_clip.create_model_from_pretrained(f"local-dir:{folder}")
    tokenizer = open_clip.get_tokenizer(f"local-dir:{folder}")
    with torch.no_grad():
        u = model.eval().encode_image(preprocess(Image.fromarray(image))[None])[0].numpy().astype(np.float64)
        v = model.encode_text(tokenizer([prompt]))[0].numpy().astype(np.float64)
    return float(u @ v / math.sqrt((u @ u) * (v @ v)))


REWARDS = {
    "clip": lambda clip, head: ClipReward(clip),
    "aesthetic": lambda clip, head: AestheticReward(head, clip),
    "jpeg": lambda clip, head: JpegReward(),
    "sharpness": lambda clip, head: ImageStatsReward("sharpness"),
    "saturation": lambda clip, head: ImageStatsReward("saturation"),
    "color-entropy": lambda clip, head: ImageStatsReward("color-entropy"),
    "shapes-oracle": lambda clip, head: ShapesOracleReward(),
    "shapes-rating": lambda clip, head: ShapesRatingReward(),
    "function": lambda clip, head: FunctionReward(lambda images, prompts: [1.0] * len(images), "one"),
}


@pytest.fixture(scope="session")
def tiny_head(tmp_path_factory) -> Path:
    path = tmp_path_factory.mktemp("head") / "head.safetensors"
    save_file({"weight": torch.arange(8.0)[None], "bias": torch.tensor([2.0])}, path)
    return path


class TestEveryReward:
    @pytest.fixture(scope="class", params=REWARDS)
    @classmethod
    def reward(cls, request, tiny_clip, tiny_head):
        return REWARDS[request.param](tiny_clip, tiny_head)

    def test_implements_reward_protocol(self, reward):
        assert isinstance(reward, Reward)
        assert reward.modality in ("image", None)
        value_B = reward.score([sample(make_noise(16, 16)), sample(draw_circle())])
        assert value_B.dtype == torch.float32 and value_B.shape == (2,) and not value_B.requires_grad

    def test_has_one_line_description(self, reward):
        assert re.fullmatch(r"[A-Z].{30,110}\.", (reward.__doc__ or "").strip().split("\n")[0])

    def test_scores_are_batch_invariant(self, reward):
        first, second = sample(make_noise(16, 16)), sample(make_noise(40, 24, seed=1), "a blue square")
        together = reward.score([first, second, first])
        alone = torch.cat([reward.score([first]), reward.score([second]), reward.score([first])])
        assert together.numpy() == pytest.approx(alone.numpy(), rel=1e-5, abs=1e-5)

    def test_rejects_sample_without_image(self, reward):
        with pytest.raises(DataError, match="0000-07 has no image"):
            reward.score([Sample(id="0000-07", prompt=Prompt(text="a red circle"), seed=0)])


class TestClip:
    @pytest.mark.parametrize(("height", "width"), [(16, 16), (40, 24), (33, 100), (10, 12)])
    def test_score_is_cosine_with_model_preprocessing(self, tiny_clip, height, width):
        image = make_noise(height, width)
        value = ClipReward(tiny_clip, scale=100.0).score([sample(image, "two blue crosses")]).item()
        assert value == pytest.approx(
            100 * compute_reference_clip_score(tiny_clip, image, "two blue crosses"), abs=0.05
        )

    def test_scale_multiplies_cosine(self, tiny_clip):
        judged = [sample(make_noise(16, 16))]
        cosine = ClipReward(tiny_clip, scale=1.0).score(judged).item()
        assert ClipReward(tiny_clip).score(judged).item() == pytest.approx(100 * cosine, rel=1e-5)

    def test_native_size_image_is_only_normalized(self, tiny_clip):
        image = make_noise(16, 16)
        seen = load_clip_encoder(tiny_clip).preprocess(sample(image).image)
        expected = (image / 255 - np.array([0.4, 0.5, 0.6])) / np.array([0.2, 0.25, 0.3])
        assert seen.numpy().transpose(1, 2, 0) == pytest.approx(expected, abs=1e-5)

    def test_squash_ignores_aspect_ratio(self, tiny_clip, tmp_path):
        folder = shutil.copytree(tiny_clip, tmp_path / "squash")
        config = json.loads((folder / "open_clip_config.json").read_text())
        config["preprocess_cfg"]["resize_mode"] = "squash"
        (folder / "open_clip_config.json").write_text(json.dumps(config))
        image = make_noise(16, 48)
        value = ClipReward(folder).score([sample(image)]).item()
        assert value == pytest.approx(100 * compute_reference_clip_score(folder, image, "a red circle"), abs=0.05)
        assert value != pytest.approx(ClipReward(tiny_clip).score([sample(image)]).item(), abs=0.05)

    def test_prompt_embeddings_are_cached(self, tiny_clip, tmp_path):
        reward = ClipReward(shutil.copytree(tiny_clip, tmp_path / "fresh"))
        encoded = []
        hook = reward.encoder.model.token_embedding.register_forward_hook(
            lambda module, inputs, output: encoded.append(len(output))
        )
        images = [make_noise(16, 16, seed) for seed in range(4)]
        first = reward.score([sample(p, t) for p, t in zip(images, "abab", strict=True)])
        second = reward.score([sample(p, t) for p, t in zip(images, "abca", strict=True)])
        hook.remove()
        assert sum(encoded) == 3
        assert_same(first[:2], second[:2])

    def test_half_precision_stays_near_full_precision(self, tiny_clip):
        judged = [sample(make_noise(16, 16, seed)) for seed in range(4)]
        full = ClipReward(tiny_clip).score(judged)
        assert ClipReward(tiny_clip, dtype="bf16").score(judged).numpy() == pytest.approx(full.numpy(), abs=2.0)

    def test_missing_weights_are_rejected(self, tiny_clip, tmp_path):
        folder = shutil.copytree(tiny_clip, tmp_path / "empty")
        (folder / "open_clip_model.safetensors").unlink()
        with pytest.raises(WeightsError, match="empty.*could not be loaded") as raised:
            ClipReward(folder)
        assert "\n" not in str(raised.value)

    @pytest.mark.parametrize("corrupt", ["another model", "cut short"])
    def test_mismatched_weights_are_rejected(self, tiny_clip, tmp_path, corrupt):
        folder = shutil.copytree(tiny_clip, tmp_path / "corrupt")
        weights = folder / "open_clip_model.safetensors"
        if corrupt == "another model":
            save_file({k: v for k, v in load_file(weights).items() if "ln_final" not in k}, weights)
        else:
            weights.write_bytes(weights.read_bytes()[:1000])
        with pytest.raises(WeightsError, match="cannot load the CLIP model local-dir:.*corrupt") as raised:
            ClipReward(folder)
        assert "\n" not in str(raised.value)

    @pytest.mark.parametrize(
        ("model", "pretrained", "error", "message"),
        [
            ("ViT-B-32", None, WeightsError, "needs weights"),
            ("ViT-B-32", "laion9b", WeightsError, "neither a file nor a tag .tags: .*openai"),
            ("ViT-B-23", "openai", ConfigError, "no model 'ViT-B-23'; did you mean"),
            ("./no/such/folder", None, WeightsError, "folder does not exist"),
            ("local-dir:nowhere", None, WeightsError, "no open_clip_config.json"),
        ],
    )
    def test_invalid_name_error_gives_reason(self, model, pretrained, error, message):
        with pytest.raises(error, match=message):
            ClipReward(model, pretrained)

    def test_unknown_dtype_names_known_ones(self, tiny_clip):
        with pytest.raises(ConfigError, match="'int8' .choose from fp32, bf16, fp16"):
            ClipReward(tiny_clip, dtype="int8")

    def test_diversity_embeddings_are_opt_in(self, tiny_clip):
        judged = [sample(make_noise(16, 16, seed)) for seed in (0, 1, 0)]
        features = ClipReward(tiny_clip, diversity=True).features
        same, other = (compute_diversity([judged[0], judged[i]], features) for i in (2, 1))
        u, v = ClipReward(tiny_clip).encoder.image_features([judged[0].image, judged[1].image]).double().numpy()
        assert same == pytest.approx(0, abs=1e-6)
        assert other == pytest.approx(1 - u @ v, abs=1e-6) and other > 1e-3
        assert ClipReward(tiny_clip).features is None

    def test_native_scale_is_logit_scale(self, tiny_clip):
        judged = [sample(make_noise(16, 16))]
        learned = math.exp(load_file(tiny_clip / "open_clip_model.safetensors")["logit_scale"].item())
        cosine = ClipReward(tiny_clip, scale=1.0).score(judged).item()
        assert ClipReward(tiny_clip, scale=None).score(judged).item() == pytest.approx(learned * cosine, rel=1e-5)

    @pytest.mark.integration
    def test_run_measures_diversity_on_embeddings(self, tiny_clip, tmp_path):
        reward = ClipReward(tiny_clip, diversity=True)
        config = make_tiny_config(tmp_path, rounds=1, evaluation={"seeds_per_prompt": 2})
        result = run_rounds(make_three_weights_run(config, held_out_rewards=[reward]))
        groups: dict[str, list[Sample]] = {}
        for one in SampleStore(config.folder / "evaluation" / "guidance-1").read_samples(0):
            groups.setdefault(one.prompt.id, []).append(one)
        expected = []
        for first, second in groups.values():
            u, v = reward.encoder.image_features([first.image, second.image]).double().numpy()
            expected.append(1 - u @ v)
        assert result.base[0].metrics["diversity"].mean == pytest.approx(np.mean(expected), abs=1e-6)

    @pytest.mark.integration
    def test_run_records_weight_source(self, tiny_clip, tmp_path):
        reward = ClipReward(tiny_clip)
        run = make_three_weights_run(make_tiny_config(tmp_path, rounds=1), held_out_rewards=[reward])
        run_rounds(run)
        found, _ = CheckpointManager(run.config.folder / "checkpoints").load_latest()
        assert found.meta["rewards"] == {"redness": None, "clip": f"local-dir:{tiny_clip}"}


class TestAesthetic:
    def test_linear_head_is_dot_product_on_normalized_embedding(self, tiny_clip, tiny_head):
        image = make_noise(16, 16)
        model, preprocess = open_clip.create_model_from_pretrained(f"local-dir:{tiny_clip}")
        with torch.no_grad():
            u = model.eval().encode_image(preprocess(Image.fromarray(image))[None])[0].numpy()
        expected = sum(i * x for i, x in enumerate(u / np.linalg.norm(u))) + 2
        assert AestheticReward(tiny_head, tiny_clip).score([sample(image)]).item() == pytest.approx(expected, abs=1e-4)

    def test_v2_head_applies_layers_sequentially(self, tmp_path):
        generator = torch.Generator().manual_seed(0)
        widths = [8, 5, 4, 3, 2, 1]
        state, layers = {}, []
        for layer, n, m in zip((0, 2, 4, 6, 7), widths, widths[1:], strict=False):
            weight, bias = torch.randn(m, n, generator=generator), torch.randn(m, generator=generator)
            state |= {f"layers.{layer}.weight": weight, f"layers.{layer}.bias": bias}
            layers.append((weight, bias))
        save_file(state, tmp_path / "v2.safetensors")
        x_BD = torch.randn(3, 8, generator=generator)
        expected = x_BD
        for weight, bias in layers:
            expected = expected @ weight.T + bias
        head = load_head(tmp_path / "v2.safetensors")
        assert head(x_BD).numpy() == pytest.approx(expected[:, 0].numpy(), rel=1e-4, abs=1e-4)

    def test_published_head_gives_published_ratings(self, published_data, tmp_path):
        folder = published_data / "laion_aesthetic_v1"
        head = load_head(Path(shutil.copy(folder / "sa_0_4_vit_b_32_linear.pth", tmp_path)))
        embeddings = [np.load(folder / "vit_b_32_embeddings" / f"rating{i}.npy").reshape(-1) for i in range(10)]
        ratings = head(torch.from_numpy(np.stack(embeddings)).float())
        published = [-1.47, 0.273, 1.99, 3.611, 5.087, 6.393, 7.668, 8.915, 9.917, 11.006]
        assert ratings.tolist() == pytest.approx(published, abs=2e-3)

    def test_pickle_is_read_without_writing_files(self, tmp_path):
        torch.save({"weight": torch.ones(1, 8), "bias": torch.tensor([3.0])}, tmp_path / "head.pth")
        assert load_head(tmp_path / "head.pth").bias == 3
        assert [p.name for p in tmp_path.iterdir()] == ["head.pth"]

    def test_pickle_with_code_is_rejected(self, tmp_path):
        class Touch:
            def __reduce__(self):
                return Path.touch, (tmp_path / "ran",)

        path = tmp_path / "head.pth"
        path.write_bytes(pickle.dumps({"weight": Touch()}, protocol=2))
        with pytest.raises(WeightsError, match="cannot read the aesthetic head"):
            load_head(path)
        assert not (tmp_path / "ran").exists()

    @pytest.mark.parametrize(
        ("state", "message"),
        [
            ({"fc.weight": torch.ones(1, 8)}, "it contains fc.weight; expected weight"),
            ({"weight": torch.ones(2, 8), "bias": torch.ones(2)}, "do not end in one number"),
            ({f"layers.{i}.{p}": torch.ones(3, 2) for i in (0, 2, 4, 6, 7) for p in ("weight", "bias")}, "layers"),
        ],
    )
    def test_tensors_of_another_model_are_rejected(self, tmp_path, state, message):
        save_file(state, tmp_path / "other.safetensors")
        with pytest.raises(WeightsError, match=f"other.safetensors is not an aesthetic head.*{message}"):
            load_head(tmp_path / "other.safetensors")

    def test_missing_head_is_named(self, tmp_path):
        with pytest.raises(WeightsError, match="no aesthetic head at .*absent.pth"):
            load_head(tmp_path / "absent.pth")

    def test_head_for_another_clip_is_rejected_before_any_image(self, tiny_clip, tmp_path):
        save_file({"weight": torch.ones(1, 5), "bias": torch.ones(1)}, tmp_path / "head.safetensors")
        with pytest.raises(WeightsError, match=r"expects embeddings of size 5, but .* has size 8"):
            AestheticReward(tmp_path / "head.safetensors", tiny_clip)

    def test_shares_its_encoder_with_clip_reward(self, tiny_clip, tiny_head):
        assert AestheticReward(tiny_head, str(tiny_clip)).encoder is ClipReward(f"local-dir:{tiny_clip}").encoder


class TestJpeg:
    def test_score_is_file_size_in_kilobytes(self, tmp_path):
        image = make_noise(48, 32)
        Image.fromarray(image).save(tmp_path / "image.jpg", quality=95)
        kilobytes = (tmp_path / "image.jpg").stat().st_size / 1000
        assert JpegReward().score([sample(image)]).item() == pytest.approx(-kilobytes)
        assert JpegReward(sign=1).score([sample(image)]).item() == pytest.approx(kilobytes)

    def test_compressibility_and_incompressibility_are_separate_rewards(self):
        assert JpegReward().name != JpegReward(sign=1).name

    @pytest.mark.parametrize("options", [{"sign": 0}, {"quality": 0}, {"quality": 101}])
    def test_settings_out_of_range_are_rejected(self, options):
        with pytest.raises(ConfigError, match=f"{next(iter(options))} of the JPEG reward is"):
            build_reward(RewardConfig(name="jpeg", options=options))


class TestImageStats:
    """Images of 4 x 4 pixels."""

    def value(self, metric: str, image: np.ndarray) -> float:
        return ImageStatsReward(metric).score([sample(image)]).item()

    def gray(self, rows: list[list[int]]) -> np.ndarray:
        return np.repeat(np.array(rows, dtype=np.uint8)[:, :, None], 3, axis=2)

    def test_sharpness_is_variance_of_laplacian(self):
        flat, ramp = self.gray([[7] * 4] * 4), self.gray([[0, 10, 20, 30]] * 4)
        assert [self.value("sharpness", image) for image in (flat, ramp)] == pytest.approx([0, 0], abs=1e-6)
        # A point of 100 in the inner 2 x 2: its own Laplacian is -400, that of its two neighbors there 100, and of the
        # fourth pixel, across the corner, 0. The mean is -50.
        point = self.gray([[0, 0, 0, 0], [0, 100, 0, 0], [0, 0, 0, 0], [0, 0, 0, 0]])
        assert self.value("sharpness", point) == pytest.approx((350**2 + 150**2 * 2 + 50**2) / 4, rel=1e-5)

    def test_saturation_matches_hsv(self):
        image = np.zeros((4, 4, 3), dtype=np.uint8)  # half of it black, which has none
        image[:2] = (200, 50, 100)
        assert self.value("saturation", image) == pytest.approx(0.5 * 150 / 200)
        assert self.value("saturation", self.gray([[90] * 4] * 4)) == 0

    def test_color_entropy_counts_colors_in_eight_levels_channel(self):
        image = np.zeros((4, 4, 3), dtype=np.uint8)
        image[:2], image[2] = (255, 0, 0), (0, 0, 255)
        image[3] = (3, 3, 3)  # of the same level as (0, 0, 0)
        assert self.value("color-entropy", image) == pytest.approx(0.5 * 1 + 2 * 0.25 * 2)
        image[:] = (31, 0, 0)
        image[0] = (32, 0, 0)
        fraction = -(0.25 * math.log2(0.25) + 0.75 * math.log2(0.75))
        assert self.value("color-entropy", image) == pytest.approx(fraction)

    def test_unknown_metric_names_nearest(self):
        with pytest.raises(ConfigError, match="'sharpnes'; did you mean 'sharpness'.*saturation, color-entropy"):
            ImageStatsReward("sharpnes")


class TestShapesOracle:
    def test_score_counts_satisfied_requirements(self):
        judged = [sample(draw_circle(), "a red circle"), sample(draw_circle(), "a blue circle on a black background")]
        assert ShapesOracleReward().score(judged).tolist() == pytest.approx([1.0, 3 / 5])  # not colour, background
        assert ShapesOracleReward(strict=True).score(judged).tolist() == [1.0, 0.0]

    def test_non_caption_prompt_is_unscored(self):
        value_B = ShapesOracleReward().score([sample(draw_circle(), "a dog"), sample(draw_circle())])
        assert value_B.isnan().tolist() == [True, False]

    def test_rating_adds_contrast_coverage_and_closeness(self):
        def square(y):  # 16 x 16 of the 64 x 64 pixels: 1/16 of the canvas, of the .2 that count
            one = SceneObject(shape="square", rgb=COLORS["red"], x=32, y=y, radius=8)
            return sample(render(Scene(objects=(one,), background_rgb=BACKGROUNDS["white"])))

        nothing = sample(np.full((32, 32, 3), 245, dtype=np.uint8))
        # Red (220, 40, 40) on white (245, 245, 245) has a contrast of .66, above the .6 that count in full. At y = 16
        # of 64 the square is .25 of the canvas from the middle, and .3 is where closeness ends.
        centered, above = 1 + 3 * (1 + 0.3125 + 1), 1 + 3 * (1 + 0.3125 + (1 - 0.25 / 0.3))
        value_B = ShapesRatingReward().score([nothing, square(32), square(16)])
        assert value_B.tolist() == pytest.approx([1, centered, above], abs=1e-4)


class TestFunction:
    def test_receives_images_and_prompts(self):
        def length_and_redness(images, prompts):
            assert all(image.mode == "RGB" and image.size == (24, 16) for image in images)
            return [image.getpixel((3, 2))[0] + len(prompt) for image, prompt in zip(images, prompts, strict=True)]

        input_image = make_noise(16, 24)
        value = FunctionReward(length_and_redness, "mine").score([sample(input_image, "abc")])
        assert value.tolist() == [input_image[2, 3, 0] + 3.0]

    @pytest.mark.parametrize(
        "returned",
        [
            *([1, 2.5], (1, np.float64(2.5)), np.array([1, 2.5]), torch.tensor([1, 2.5], requires_grad=True)),
            [torch.tensor(1), torch.tensor(2.5, requires_grad=True)],
            (np.array([1, 2.5]), {}),  # as in ddpo-pytorch
            ({"ocr": [0, 0], "avg": [1, 2.5]}, {}),  # as in flow_grpo
        ],
    )
    def test_takes_numbers_in_any_container(self, returned):
        reward = FunctionReward(lambda images, prompts: returned, "mine")
        assert reward.score([sample(draw_circle())] * 2).tolist() == [1.0, 2.5]

    @pytest.mark.parametrize(
        "returned",
        [torch.tensor([[1], [2.5]]), np.array([[1], [2.5]]), [[1], [2.5]], [torch.tensor([1]), np.array([2.5])]],
    )
    def test_column_vector_is_flattened(self, returned):
        reward = FunctionReward(lambda images, prompts: returned, "mine")
        assert reward.score([sample(draw_circle())] * 2).tolist() == [1.0, 2.5]
        assert FunctionReward(lambda i, p: returned[:1], "mine").score([sample(draw_circle())]).tolist() == [1.0]

    def test_none_is_missing_value(self):
        reward = FunctionReward(lambda images, prompts: [None, 1], "mine")
        assert reward.score([sample(draw_circle())] * 2).isnan().tolist() == [True, False]

    def test_scores_texts(self):
        reward = FunctionReward(lambda texts, prompts: [len(t) for t in texts], "length")
        assert reward.score([Sample(id="a", prompt=Prompt(text="p"), seed=0, text="four")]).tolist() == [4.0]

    @pytest.mark.parametrize(
        ("returned", "message"),
        [
            ([1.0], "returned 1 for 2 samples"),
            (3.0, "a single number for 2"),
            (np.ones((2, 2)), "2x2 for 2"),
            (np.ones((1, 2)), "1x2 for 2"),
        ],
    )
    def test_wrong_number_of_values_is_rejected(self, returned, message):
        with pytest.raises(ConfigError, match=f"'mine'.*{message}"):
            FunctionReward(lambda images, prompts: returned, "mine").score([sample(draw_circle())] * 2)

    @pytest.mark.parametrize("returned", [["good", "bad"], None, {"ocr": [1, 2]}])
    def test_nonnumeric_score_is_rejected(self, returned):
        with pytest.raises(ConfigError, match="'mine'.*cannot be read as numbers"):
            FunctionReward(lambda images, prompts: returned, "mine").score([sample(draw_circle())] * 2)


@pytest.mark.parametrize(
    ("own", "device", "elsewhere"), [(None, "cpu", False), ("cpu", "cpu", False), ("cpu", "cuda:0", True)]
)
def test_reward_on_other_device_overlaps_generation(own, device, elsewhere):
    options = {"model": "shapes"} | ({"device": own} if own else {})
    reward = build_reward(RewardConfig(name="clip", options=options), device=device).reward
    assert reward.is_on_other_device is elsewhere
    assert not reward.is_remote
