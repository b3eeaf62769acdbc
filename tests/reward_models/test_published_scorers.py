"""Scorers in their published formats, on tiny random checkpoints, against a reference implementation in NumPy."""

from __future__ import annotations

import gzip
import json
import math
import shutil
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import open_clip
import pytest
import torch
from open_clip.tokenizer import bytes_to_unicode, default_bpe
from PIL import Image
from safetensors.torch import load_file, save_file
from scipy.special import erf, softmax
from torchvision import transforms
from torchvision.transforms import InterpolationMode
from transformers import BertTokenizer, CLIPConfig, CLIPImageProcessor, CLIPImageProcessorPil, CLIPTokenizer

from raftdiff.assembly.rewards import build_reward
from raftdiff.config.schema import RewardConfig
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Prompt, Sample
from raftdiff.reward_models.aesthetic import AestheticReward
from raftdiff.reward_models.clip import ClipReward, HpsV2Reward, HpsV21Reward, PickScoreReward
from raftdiff.reward_models.encoders import load_clip_encoder
from raftdiff.reward_models.encoders.preprocessing import Preprocessing
from raftdiff.reward_models.image_reward import ImageReward
from support.gpu import assert_scores_as_on_a_cpu, needs_gpu
from support.gradients import check_gradients

ARCHITECTURE = "tiny-vit-of-the-tests"
SIZE, PATCH, WIDTH, LAYERS, HEADS, VOCABULARY = 16, 8, 8, 2, 2, 49408
MEAN, STD = np.array([0.48145466, 0.4578275, 0.40821073]), np.array([0.26862954, 0.26130258, 0.27577711])
PROMPTS = ["a red circle", "two blue crosses, and a very long story about how they came to be where they are now", ""]
State = Mapping[str, np.ndarray]


def make_image(seed: int, height: int = SIZE, width: int = SIZE) -> torch.Tensor:
    return torch.randint(0, 256, (3, height, width), generator=torch.Generator().manual_seed(seed), dtype=torch.uint8)


def make_samples() -> list[Sample]:
    return [Sample(id=str(i), prompt=Prompt(text=text), seed=0, image=make_image(i)) for i, text in enumerate(PROMPTS)]


def make_random_state(shapes: Mapping[str, tuple[int, ...]], seed: int) -> dict[str, torch.Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return {name: 0.3 * torch.randn(shape, generator=generator) for name, shape in shapes.items()}


# -- reference implementations ----------------------------------------------------------------------------------------


def linear(x: np.ndarray, state: State, name: str) -> np.ndarray:
    return x @ state[f"{name}.weight"].T + state[f"{name}.bias"]


def norm(x: np.ndarray, state: State, name: str, eps: float) -> np.ndarray:
    centered = x - x.mean(-1, keepdims=True)
    deviation = np.sqrt((centered**2).mean(-1, keepdims=True) + eps)
    return centered / deviation * state[f"{name}.weight"] + state[f"{name}.bias"]


def gelu(x: np.ndarray) -> np.ndarray:
    return x * (1 + erf(x / math.sqrt(2))) / 2


def attend(q: np.ndarray, k: np.ndarray, v: np.ndarray, heads: int, allowed: np.ndarray | None = None) -> np.ndarray:
    """Of [T, D] queries to [S, D] keys and values; `allowed` is [T, S] or [S]."""
    parts = []
    for one_q, one_k, one_v in zip(*(np.split(x, heads, axis=1) for x in (q, k, v)), strict=True):
        score = one_q @ one_k.T / math.sqrt(one_q.shape[1])
        if allowed is not None:
            score = np.where(allowed, score, -np.inf)
        parts.append(softmax(score, axis=-1) @ one_v)
    return np.concatenate(parts, axis=1)


def embed_patches(x: np.ndarray, kernel: np.ndarray) -> np.ndarray:
    """A convolution of [3, H, W] whose stride is its width, row by row: [patches, D]."""
    side = kernel.shape[-1]
    corners = [(i, j) for i in range(0, x.shape[1], side) for j in range(0, x.shape[2], side)]
    return np.stack([np.einsum("dcij,cij->d", kernel, x[:, i : i + side, j : j + side]) for i, j in corners])


def normalize_pixels(image: torch.Tensor) -> np.ndarray:
    return (image.numpy() / 255 - MEAN[:, None, None]) / STD[:, None, None]


def apply_clip_blocks(x: np.ndarray, state: State, tower: str, allowed: np.ndarray | None = None) -> np.ndarray:
    for layer in range(LAYERS):
        name = f"{tower}.resblocks.{layer}"
        inner = norm(x, state, f"{name}.ln_1", 1e-5)
        qkv = inner @ state[f"{name}.attn.in_proj_weight"].T + state[f"{name}.attn.in_proj_bias"]
        x = x + linear(attend(*np.split(qkv, 3, axis=1), HEADS, allowed), state, f"{name}.attn.out_proj")
        inner = gelu(linear(norm(x, state, f"{name}.ln_2", 1e-5), state, f"{name}.mlp.c_fc"))
        x = x + linear(inner, state, f"{name}.mlp.c_proj")
    return x


def compute_clip_cosine(state: State, sample: Sample) -> float:
    x = np.concatenate(
        [
            state["visual.class_embedding"][None],
            embed_patches(normalize_pixels(sample.image), state["visual.conv1.weight"]),
        ]
    )
    x = norm(x + state["visual.positional_embedding"], state, "visual.ln_pre", 1e-5)
    x = apply_clip_blocks(x, state, "visual.transformer")
    u = norm(x[0], state, "visual.ln_post", 1e-5) @ state["visual.proj"]

    tokens = open_clip.SimpleTokenizer()([sample.prompt.text])[0].numpy()
    y = state["token_embedding.weight"][tokens] + state["positional_embedding"]
    y = apply_clip_blocks(y, state, "transformer", np.tri(len(tokens), dtype=bool))
    v = norm(y, state, "ln_final", 1e-5)[tokens.argmax()] @ state["text_projection"]
    return float(u @ v / math.sqrt((u @ u) * (v @ v)))


def compute_image_reward(state: State, sample: Sample, words: Mapping[str, int], heads: tuple[int, int]) -> float:
    """In the names and the order of the authors' code: a ViT that normalises first, a BERT that normalises after."""
    see = {k.removeprefix("blip.visual_encoder."): v for k, v in state.items()}
    x = embed_patches(normalize_pixels(sample.image), see["patch_embed.proj.weight"]) + see["patch_embed.proj.bias"]
    x = np.concatenate([see["cls_token"][0], x]) + see["pos_embed"][0]
    for layer in range(LAYERS):
        name = f"blocks.{layer}"
        qkv = np.split(linear(norm(x, see, f"{name}.norm1", 1e-6), see, f"{name}.attn.qkv"), 3, axis=1)
        x = x + linear(attend(*qkv, heads[0]), see, f"{name}.attn.proj")
        inner = gelu(linear(norm(x, see, f"{name}.norm2", 1e-6), see, f"{name}.mlp.fc1"))
        x = x + linear(inner, see, f"{name}.mlp.fc2")
    x = norm(x, see, "norm", 1e-6)

    log = {k.removeprefix("blip.text_encoder."): v for k, v in state.items()}
    known = [words.get(word, words["[UNK]"]) for word in sample.prompt.text.replace(",", " ,").split()][:33]
    ids = [words["[CLS]"], *known, words["[SEP]"]]
    present = np.arange(35) < len(ids)
    ids += [words["[PAD]"]] * (35 - len(ids))
    y = log["embeddings.word_embeddings.weight"][ids] + log["embeddings.position_embeddings.weight"][:35]
    y = norm(y, log, "embeddings.LayerNorm", 1e-12)
    for layer in range(LAYERS):
        name = f"encoder.layer.{layer}"
        for attention, others, allowed in (("attention", None, present), ("crossattention", x, None)):
            source = y if others is None else others
            q = linear(y, log, f"{name}.{attention}.self.query")
            k, v = (linear(source, log, f"{name}.{attention}.self.{part}") for part in ("key", "value"))
            inner = linear(attend(q, k, v, heads[1], allowed), log, f"{name}.{attention}.output.dense")
            y = norm(inner + y, log, f"{name}.{attention}.output.LayerNorm", 1e-12)
        inner = linear(gelu(linear(y, log, f"{name}.intermediate.dense")), log, f"{name}.output.dense")
        y = norm(inner + y, log, f"{name}.output.LayerNorm", 1e-12)
    value = y[0]
    for layer in (0, 2, 4, 6, 7):
        value = linear(value, state, f"mlp.layers.{layer}")
    return float((value[0] - 0.16717362830052426) / 1.0333394966054072)


# -- tiny checkpoints -------------------------------------------------------------------------------------------------


@pytest.fixture(scope="session")
def clip_state() -> dict[str, torch.Tensor]:
    """Of the tiny CLIP, in open_clip's names."""
    shapes: dict[str, tuple[int, ...]] = {
        "visual.class_embedding": (WIDTH,),
        "visual.positional_embedding": (1 + (SIZE // PATCH) ** 2, WIDTH),
        "visual.proj": (WIDTH, WIDTH),
        "visual.conv1.weight": (WIDTH, 3, PATCH, PATCH),
        "positional_embedding": (77, WIDTH),
        "text_projection": (WIDTH, WIDTH),
        "token_embedding.weight": (VOCABULARY, WIDTH),
        "logit_scale": (),
    }
    for name in ("visual.ln_pre", "visual.ln_post", "ln_final"):
        shapes |= {f"{name}.weight": (WIDTH,), f"{name}.bias": (WIDTH,)}
    for tower in ("visual.transformer", "transformer"):
        for layer in range(LAYERS):
            name = f"{tower}.resblocks.{layer}"
            shapes |= {f"{name}.attn.in_proj_weight": (3 * WIDTH, WIDTH), f"{name}.attn.in_proj_bias": (3 * WIDTH,)}
            for part, (n, m) in {
                "attn.out_proj": (WIDTH, WIDTH), "mlp.c_fc": (4 * WIDTH, WIDTH), "mlp.c_proj": (WIDTH, 4 * WIDTH)
            }.items():  # fmt: skip
                shapes |= {f"{name}.{part}.weight": (n, m), f"{name}.{part}.bias": (n,)}
            for part in ("ln_1", "ln_2"):
                shapes |= {f"{name}.{part}.weight": (WIDTH,), f"{name}.{part}.bias": (WIDTH,)}
    return make_random_state(shapes, seed=0)


@pytest.fixture(scope="session")
def clip_arrays(clip_state) -> State:
    return {name: value.double().numpy() for name, value in clip_state.items()}


@pytest.fixture(scope="session")
def hps(tmp_path_factory, clip_state) -> Path:
    """A folder with the two files of HPS, which differ in one tensor, for an architecture that open_clip now knows."""
    folder = tmp_path_factory.mktemp("hps")
    tower = {"width": WIDTH, "layers": LAYERS}
    (folder / f"{ARCHITECTURE}.json").write_text(
        json.dumps(
            {
                "embed_dim": WIDTH,
                "vision_cfg": tower | {"image_size": SIZE, "patch_size": PATCH, "head_width": WIDTH // HEADS},
                "text_cfg": tower | {"context_length": 77, "vocab_size": VOCABULARY, "heads": HEADS},
            }
        )
    )
    open_clip.add_model_config(folder / f"{ARCHITECTURE}.json")
    torch.save({"state_dict": clip_state, "epoch": 1}, folder / "HPS_v2_compressed.pt")
    later = clip_state | {"text_projection": clip_state["text_projection"].flip(0)}
    torch.save({"state_dict": later}, folder / "HPS_v2.1_compressed.pt")
    return folder


def to_transformers_names(state: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    named = {
        "logit_scale": state["logit_scale"],
        "visual_projection.weight": state["visual.proj"].T,
        "text_projection.weight": state["text_projection"].T,
        "vision_model.embeddings.class_embedding": state["visual.class_embedding"],
        "vision_model.embeddings.patch_embedding.weight": state["visual.conv1.weight"],
        "vision_model.embeddings.position_embedding.weight": state["visual.positional_embedding"],
        "text_model.embeddings.token_embedding.weight": state["token_embedding.weight"],
        "text_model.embeddings.position_embedding.weight": state["positional_embedding"],
    }
    renamed = {
        "visual.ln_pre": "vision_model.pre_layrnorm",
        "visual.ln_post": "vision_model.post_layernorm",
        "ln_final": "text_model.final_layer_norm",
    }
    for theirs, tower in (("visual.transformer", "vision_model"), ("transformer", "text_model")):
        for layer in range(LAYERS):
            old, new = f"{theirs}.resblocks.{layer}", f"{tower}.encoder.layers.{layer}"
            for kind in ("weight", "bias"):
                for part, value in zip("qkv", state[f"{old}.attn.in_proj_{kind}"].chunk(3), strict=True):
                    named[f"{new}.self_attn.{part}_proj.{kind}"] = value
            renamed |= {f"{old}.ln_1": f"{new}.layer_norm1", f"{old}.ln_2": f"{new}.layer_norm2"}
            renamed |= {f"{old}.mlp.c_fc": f"{new}.mlp.fc1", f"{old}.mlp.c_proj": f"{new}.mlp.fc2"}
            renamed |= {f"{old}.attn.out_proj": f"{new}.self_attn.out_proj"}
    for old, new in renamed.items():
        named |= {f"{new}.{kind}": state[f"{old}.{kind}"] for kind in ("weight", "bias")}
    return {name: value.contiguous() for name, value in named.items()}


@pytest.fixture(scope="session")
def pickscore(tmp_path_factory, clip_state) -> Path:
    """The tiny CLIP in the format of transformers, without tokenizer and image processor, like the published one."""
    folder = tmp_path_factory.mktemp("pickscore")
    tower = {"hidden_size": WIDTH, "intermediate_size": 4 * WIDTH, "num_hidden_layers": LAYERS}
    tower |= {"num_attention_heads": HEADS, "hidden_act": "gelu"}
    config = CLIPConfig(
        projection_dim=WIDTH,
        vision_config=tower | {"image_size": SIZE, "patch_size": PATCH},
        text_config=tower | {"vocab_size": VOCABULARY, "bos_token_id": 49406, "eos_token_id": 49407},
    )
    config.architectures = ["CLIPModel"]
    config.save_pretrained(folder)
    save_file(to_transformers_names(clip_state), folder / "model.safetensors", metadata={"format": "pt"})
    return folder


@pytest.fixture(scope="session")
def processor(tmp_path_factory) -> Path:
    """CLIP's own tokenizer, and an image processor for the tiny model."""
    folder = tmp_path_factory.mktemp("processor")
    merges = gzip.decompress(Path(default_bpe()).read_bytes()).decode().split("\n")[1 : VOCABULARY - 256 - 2 - 256 + 1]
    letters = list(bytes_to_unicode().values())
    words = [*letters, *(f"{x}</w>" for x in letters), *(m.replace(" ", "") for m in merges)]
    vocabulary = {word: i for i, word in enumerate([*words, "<|startoftext|>", "<|endoftext|>"])}
    CLIPTokenizer(vocab=vocabulary, merges=[tuple(m.split()) for m in merges]).save_pretrained(folder)
    CLIPImageProcessor(size={"shortest_edge": SIZE}, crop_size={"height": SIZE, "width": SIZE}).save_pretrained(folder)
    return folder


WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "a", "red", "circle", "two", "blue", "crosses", ",", "and", "very", "long"]
VISION_WIDTH, TEXT_WIDTH = 128, 64  # the widths of ImageReward's parts: two attention heads and one


@pytest.fixture(scope="session")
def image_reward_state() -> dict[str, torch.Tensor]:
    """Of a tiny ImageReward, in the authors' names, with a few of the tensors that their file has and does not use."""
    shapes: dict[str, tuple[int, ...]] = {
        "blip.visual_encoder.cls_token": (1, 1, VISION_WIDTH),
        "blip.visual_encoder.pos_embed": (1, 1 + (SIZE // PATCH) ** 2, VISION_WIDTH),
        "blip.visual_encoder.patch_embed.proj.weight": (VISION_WIDTH, 3, PATCH, PATCH),
        "blip.visual_encoder.patch_embed.proj.bias": (VISION_WIDTH,),
        "blip.text_encoder.embeddings.word_embeddings.weight": (len(WORDS) + 2, TEXT_WIDTH),
        "blip.text_encoder.embeddings.position_embeddings.weight": (40, TEXT_WIDTH),
        "blip.vision_proj.weight": (4, VISION_WIDTH),
    }

    def layer(name: str, outputs: int, inputs: int) -> None:
        shapes.update({f"{name}.weight": (outputs, inputs), f"{name}.bias": (outputs,)})

    def layer_norm(name: str, width: int) -> None:
        shapes.update({f"{name}.weight": (width,), f"{name}.bias": (width,)})

    layer_norm("blip.visual_encoder.norm", VISION_WIDTH)
    layer_norm("blip.text_encoder.embeddings.LayerNorm", TEXT_WIDTH)
    for i in range(LAYERS):
        see, log = f"blip.visual_encoder.blocks.{i}", f"blip.text_encoder.encoder.layer.{i}"
        layer_norm(f"{see}.norm1", VISION_WIDTH)
        layer_norm(f"{see}.norm2", VISION_WIDTH)
        layer(f"{see}.attn.qkv", 3 * VISION_WIDTH, VISION_WIDTH)
        layer(f"{see}.attn.proj", VISION_WIDTH, VISION_WIDTH)
        layer(f"{see}.mlp.fc1", 32, VISION_WIDTH)
        layer(f"{see}.mlp.fc2", VISION_WIDTH, 32)
        for attention, width in (("attention", TEXT_WIDTH), ("crossattention", VISION_WIDTH)):
            layer(f"{log}.{attention}.self.query", TEXT_WIDTH, TEXT_WIDTH)
            layer(f"{log}.{attention}.self.key", TEXT_WIDTH, width)
            layer(f"{log}.{attention}.self.value", TEXT_WIDTH, width)
            layer(f"{log}.{attention}.output.dense", TEXT_WIDTH, TEXT_WIDTH)
            layer_norm(f"{log}.{attention}.output.LayerNorm", TEXT_WIDTH)
        layer(f"{log}.intermediate.dense", 48, TEXT_WIDTH)
        layer(f"{log}.output.dense", TEXT_WIDTH, 48)
        layer_norm(f"{log}.output.LayerNorm", TEXT_WIDTH)
    for i, inputs, outputs in ((0, TEXT_WIDTH, 12), (2, 12, 10), (4, 10, 8), (6, 8, 4), (7, 4, 1)):
        layer(f"mlp.layers.{i}", outputs, inputs)
    state = make_random_state(shapes, seed=1)
    return state | {"blip.text_encoder.embeddings.position_ids": torch.arange(40)[None]}


@pytest.fixture(scope="session")
def image_reward_folder(tmp_path_factory, image_reward_state) -> Path:
    folder = tmp_path_factory.mktemp("image-reward")
    torch.save(image_reward_state, folder / "ImageReward.pt")
    BertTokenizer(vocab={word: i for i, word in enumerate(WORDS)}).save_pretrained(folder / "tokenizer")
    return folder


# -- the tests --------------------------------------------------------------------------------------------------------


class TestParity:
    @pytest.mark.integration
    def test_pickscore_is_cosine_times_learned_scale(self, pickscore, processor, clip_arrays):
        reward = PickScoreReward(pickscore, processor=processor)
        scale = math.exp(clip_arrays["logit_scale"])
        expected = [scale * compute_clip_cosine(clip_arrays, sample) for sample in make_samples()]
        assert reward.score(make_samples()).tolist() == pytest.approx(expected, abs=2e-6)
        assert max(expected) - min(expected) > 0.02

    @pytest.mark.integration
    def test_hps_is_cosine(self, hps, clip_arrays):
        expected = [compute_clip_cosine(clip_arrays, sample) for sample in make_samples()]
        value_B = HpsV2Reward(hps, architecture=ARCHITECTURE).score(make_samples())
        assert value_B.tolist() == pytest.approx(expected, abs=2e-6)

    @pytest.mark.integration
    def test_hps_versions_load_separate_files(self, hps, clip_arrays):
        later = {**clip_arrays, "text_projection": clip_arrays["text_projection"][::-1]}
        expected = [compute_clip_cosine(later, sample) for sample in make_samples()]
        reward = HpsV21Reward(hps, architecture=ARCHITECTURE)
        assert reward.score(make_samples()).tolist() == pytest.approx(expected, abs=2e-6)
        assert (reward.name, HpsV2Reward(hps, architecture=ARCHITECTURE).name) == ("hpsv2.1", "hpsv2")
        named = HpsV2Reward(hps / "HPS_v2.1_compressed.pt", architecture=ARCHITECTURE)
        assert named.score(make_samples()).tolist() == pytest.approx(expected, abs=2e-6)

    def test_clip_scores_alike_in_both_formats(self, pickscore, processor, hps):
        ours = ClipReward(pickscore, processor=processor).score(make_samples())
        theirs = ClipReward(ARCHITECTURE, hps / "HPS_v2_compressed.pt").score(make_samples())
        assert ours.numpy() == pytest.approx(theirs.numpy(), abs=1e-4)

    def test_image_reward_is_normalized_number_of_first_token(self, image_reward_folder, image_reward_state):
        reward = ImageReward(image_reward_folder, tokenizer=image_reward_folder / "tokenizer")
        arrays = {name: value.double().numpy() for name, value in image_reward_state.items()}
        words = {word: i for i, word in enumerate(WORDS)}
        longer = Sample(id="3", prompt=Prompt(text="a red circle , " * 20), seed=0, image=make_image(3))
        expected = [compute_image_reward(arrays, one, words, (2, 1)) for one in [*make_samples(), longer]]
        assert reward.score([*make_samples(), longer]).tolist() == pytest.approx(expected, abs=2e-5)
        assert max(expected) - min(expected) > 0.02


class TestPreprocessing:
    @pytest.mark.parametrize(("height", "width"), [(64, 64), (48, 80), (31, 30), (12, 9)])
    def test_matches_pillow_up_to_rounding(self, height, width):
        image = make_image(0, height, width)
        shrunk = Image.fromarray(image.permute(1, 2, 0).numpy())
        factor = SIZE / min(height, width)
        size = (int(width * factor), int(height * factor))  # torchvision's
        shrunk = shrunk.resize(size, Image.Resampling.BICUBIC)
        left, top = round((size[0] - SIZE) / 2), round((size[1] - SIZE) / 2)
        theirs = np.asarray(shrunk.crop((left, top, left + SIZE, top + SIZE))).transpose(2, 0, 1)
        ours = Preprocessing(height=SIZE, width=SIZE, mean=(0.0,) * 3, std=(1.0,) * 3)(image) * 255
        assert np.abs(ours.numpy() - theirs).max() <= 1

    @pytest.mark.parametrize("name", ["clip", "pickscore", "image-reward"])
    def test_nonsquare_images_match_reference(self, name, hps, pickscore, processor, image_reward_folder):
        """The aesthetic predictor sees through the same CLIP as `clip`."""
        if name == "clip":
            ours = ClipReward(ARCHITECTURE, hps / "HPS_v2_compressed.pt").encoder.preprocess
            _, _, published = open_clip.create_model_and_transforms(ARCHITECTURE, pretrained=None)
        elif name == "pickscore":
            ours = PickScoreReward(pickscore, processor=processor).encoder.preprocess
            own = CLIPImageProcessorPil.from_pretrained(processor)
            published = lambda pillow: own(pillow, return_tensors="pt").pixel_values[0]  # noqa: E731
        else:  # its `_transform`
            ours = ImageReward(image_reward_folder, tokenizer=image_reward_folder / "tokenizer").preprocess
            mean, std = (0.48145466, 0.4578275, 0.40821073), (0.26862954, 0.26130258, 0.27577711)
            sized = (transforms.Resize(SIZE, InterpolationMode.BICUBIC), transforms.CenterCrop(SIZE))
            published = transforms.Compose([*sized, transforms.ToTensor(), transforms.Normalize(mean, std)])
        for height, width in ((64, 96), (96, 64), (40, 60), (60, 40)):
            image = make_image(0, height, width)
            theirs = published(Image.fromarray(image.permute(1, 2, 0).numpy()))
            assert (ours(image) - theirs).abs().max() <= 1 / 255 / min(ours.std) + 1e-6

    def test_hps_matches_reference_float_resize(self, hps):
        """The `image_transform` of their open_clip, with its `ResizeMaxSize`."""
        preprocess = HpsV2Reward(hps, architecture=ARCHITECTURE).encoder.preprocess
        for height, width in ((64, 96), (96, 64), (41, 60), (64, 64)):
            image = make_image(0, height, width)
            rows, columns = (round(SIZE / max(height, width) * side) for side in (height, width))
            above, left = (SIZE - rows) // 2, (SIZE - columns) // 2
            published = transforms.Compose(
                [
                    transforms.ToTensor(),
                    transforms.Resize((rows, columns), InterpolationMode.BICUBIC),
                    transforms.Pad((left, above, SIZE - columns - left, SIZE - rows - above)),
                    transforms.Normalize(MEAN, STD),
                ]
            )
            theirs = published(Image.fromarray(image.permute(1, 2, 0).numpy()))
            torch.testing.assert_close(preprocess(image), theirs.float(), atol=1e-5, rtol=0)

    def test_hps_pads_with_black_where_others_crop(self, hps):
        """As the authors' img_score.py: the longest side is resized, and the rest is black on both sides."""
        preprocess = HpsV2Reward(hps, architecture=ARCHITECTURE).encoder.preprocess
        plain = ClipReward(ARCHITECTURE, hps / "HPS_v2_compressed.pt").encoder.preprocess
        for height, width in ((32, 48), (48, 32), (64, 64)):
            make_image = torch.full((3, height, width), 200, dtype=torch.uint8)
            seen = preprocess(make_image) * torch.tensor(preprocess.std).view(3, 1, 1)
            seen = ((seen + torch.tensor(preprocess.mean).view(3, 1, 1)) * 255).round()
            factor = SIZE / max(height, width)
            rows, columns = round(height * factor), round(width * factor)
            top, left = round((SIZE - rows) / 2), round((SIZE - columns) / 2)
            expected = torch.zeros(3, SIZE, SIZE)
            expected[:, top : top + rows, left : left + columns] = 200
            assert torch.equal(seen, expected)
            assert plain(make_image).std(dim=(1, 2)).max() < 1e-5  # cropped: no black

    @pytest.mark.integration
    def test_follows_checkpoint_image_processor(self, pickscore, processor, tmp_path):
        folder = shutil.copytree(processor, tmp_path / "other")
        CLIPImageProcessor(
            size={"shortest_edge": SIZE},
            crop_size={"height": SIZE, "width": SIZE},
            image_mean=[0.1, 0.2, 0.3],
            image_std=[0.5, 0.6, 0.7],
        ).save_pretrained(folder)
        seen = load_clip_encoder(pickscore, processor=folder).preprocess(make_image(0))
        expected = (make_image(0) / 255 - torch.tensor([0.1, 0.2, 0.3]).view(3, 1, 1)) / torch.tensor(
            [0.5, 0.6, 0.7]
        ).view(3, 1, 1)
        assert seen.numpy() == pytest.approx(expected.numpy(), abs=1e-6)


REWARDS = {
    "pickscore": lambda f, **o: PickScoreReward(f("pickscore"), processor=f("processor"), batch_size=2, **o),
    "hpsv2": lambda f, **o: HpsV2Reward(f("hps"), architecture=ARCHITECTURE, batch_size=2, **o),
    "image-reward": lambda f, **o: ImageReward(
        f("image_reward_folder"), tokenizer=f("image_reward_folder") / "tokenizer", batch_size=2, **o
    ),
}


class TestEveryPublishedScorer:
    @pytest.fixture(scope="class", params=REWARDS)
    @classmethod
    def reward(cls, request):
        return REWARDS[request.param](request.getfixturevalue)

    def test_implements_reward_protocol(self, reward):
        assert isinstance(reward, Reward) and reward.modality == "image"
        value_B = reward.score(make_samples())
        assert value_B.dtype == torch.float32 and value_B.shape == (3,) and not value_B.requires_grad

    def test_scores_are_batch_invariant_with_mixed_sizes(self, reward):
        other = Sample(id="9", prompt=Prompt(text="a red circle"), seed=0, image=make_image(9, 40, 24))
        mixed = [*make_samples(), other]
        alone = torch.cat([reward.score([one]) for one in mixed])
        assert reward.score(mixed).numpy() == pytest.approx(alone.numpy(), abs=1e-5)

    @pytest.mark.integration
    def test_half_precision_stays_near_full_precision(self, request, reward):
        half = REWARDS[request.node.callspec.params["reward"]](request.getfixturevalue, dtype="bf16").score(
            make_samples()
        )
        assert half.dtype == torch.float32
        assert half.numpy() == pytest.approx(reward.score(make_samples()).numpy(), abs=0.05)

    def test_has_gradients(self, reward):
        check_gradients(reward, 40, within=0.02)

    def test_weight_source_is_recorded(self, reward):
        assert Path(reward.weights_from).exists()


@needs_gpu
@pytest.mark.parametrize("name", [*REWARDS, "hpsv2.1", "clip", "aesthetic"])
def test_scores_on_gpu_match_cpu(name, request):
    toy_options = {"model": "shapes", "head": "shapes"}
    options = {
        "clip": {"model": "shapes"},
        "aesthetic": toy_options,
    }

    def make(**placement: str) -> Reward:
        if name == "hpsv2.1":
            return HpsV21Reward(request.getfixturevalue("hps"), architecture=ARCHITECTURE, **placement)
        if name in REWARDS:
            return REWARDS[name](request.getfixturevalue, **placement)
        return build_reward(RewardConfig(name=name, options=options[name] | placement)).reward

    assert_scores_as_on_a_cpu(make, make_samples())


class TestBadCheckpoints:
    def assert_rejected(self, words: str, make) -> None:
        with pytest.raises(WeightsError, match=words) as raised:
            make()
        assert "\n" not in str(raised.value)

    def test_clip_with_missing_weights_is_rejected(self, pickscore, processor, tmp_path):
        folder = shutil.copytree(pickscore, tmp_path / "half")
        state = load_file(folder / "model.safetensors")
        save_file({k: v for k, v in state.items() if "fc2" not in k}, folder / "model.safetensors", {"format": "pt"})
        make = lambda: PickScoreReward(folder, processor=processor)  # noqa: E731
        self.assert_rejected("half is not a complete CLIPModel: 8 of its weights are missing", make)

    def test_tensor_of_another_shape_is_rejected(self, pickscore, processor, tmp_path):
        folder = shutil.copytree(pickscore, tmp_path / "wide")
        state = load_file(folder / "model.safetensors")
        state["text_projection.weight"] = torch.zeros(WIDTH, WIDTH + 1)
        save_file(state, folder / "model.safetensors", {"format": "pt"})
        self.assert_rejected("wide.*text_projection", lambda: PickScoreReward(folder, processor=processor))

    def test_missing_tokenizer_is_reported(self, pickscore):
        self.assert_rejected("tokenizer of .* 2 tokens.* 49408", lambda: PickScoreReward(pickscore, processor=None))

    @pytest.mark.integration
    def test_missing_image_processor_is_reported(self, pickscore, processor, tmp_path):
        folder = shutil.copytree(processor, tmp_path / "words", ignore=lambda *_: ["preprocessor_config.json"])
        self.assert_rejected(
            "cannot load AutoImageProcessor from", lambda: PickScoreReward(pickscore, processor=folder)
        )

    @pytest.mark.integration
    def test_processor_of_another_size_is_rejected(self, pickscore, processor, tmp_path):
        folder = shutil.copytree(processor, tmp_path / "large")
        CLIPImageProcessor(
            size={"shortest_edge": 32}, crop_size={"height": 32, "width": 32}
        ).save_pretrained(folder)  # fmt: skip
        words = "produces 32x32 pixels, but .* expects 16x16"
        self.assert_rejected(words, lambda: PickScoreReward(pickscore, processor=folder))

    @pytest.mark.parametrize("make", [PickScoreReward, HpsV2Reward, ImageReward])
    def test_missing_path_is_reported(self, make):
        self.assert_rejected(r"no (CLIP model|\S+\.pt) at ./no/such/place", lambda: make("./no/such/place"))

    @pytest.mark.parametrize("make", [PickScoreReward, HpsV2Reward, HpsV21Reward, ImageReward])
    def test_offline_error_names_hub_id(self, make):
        self.assert_rejected("(THUDM/ImageReward|xswu/HPSv2|yuvalkirstain/PickScore_v1)", make)

    @pytest.mark.integration
    def test_hps_checkpoint_of_another_architecture_is_rejected(self, hps):
        self.assert_rejected(
            "cannot load the CLIP model ViT-B-32 with", lambda: HpsV2Reward(hps, architecture="ViT-B-32")
        )

    def test_missing_file_is_reported(self, tmp_path):
        self.assert_rejected("no HPS_v2.1_compressed.pt at", lambda: HpsV21Reward(tmp_path))

    @pytest.mark.parametrize(
        ("change", "words"),
        [
            ({"mlp.layers.0.weight": torch.zeros(12, 7)}, "its head maps 7 .* to 1, .* 64"),
            (
                {"mlp.layers.7.weight": torch.zeros(2, 4), "mlp.layers.7.bias": torch.zeros(2)},
                "its head maps 64 .* to 2",
            ),
            ({"blip.visual_encoder.norm.weight": torch.zeros(5)}, ".*size mismatch for post_layernorm.weight"),
            ({"blip.text_encoder.encoder.layer.1.output.dense.bias": None}, ".*Missing key.*layer.1.output.dense.bias"),
            ({"blip.visual_encoder.cls_token": None}, "'embeddings.class_embedding' is missing"),
        ],
    )
    def test_image_reward_with_other_tensors_is_rejected(self, image_reward_state, tmp_path, change, words):
        state = {k: v for k, v in (image_reward_state | change).items() if v is not None}
        torch.save(state, tmp_path / "ImageReward.pt")
        self.assert_rejected(f"is not an ImageReward checkpoint: {words}", lambda: ImageReward(tmp_path))

    def test_image_reward_without_state_dict_is_rejected(self, tmp_path):
        torch.save({"state_dict": {"a": torch.ones(1)}}, tmp_path / "ImageReward.pt")
        self.assert_rejected("dictionary of tensors", lambda: ImageReward(tmp_path))
        (tmp_path / "ImageReward.pt").write_bytes(b"not a pickle")
        self.assert_rejected("cannot read the weights", lambda: ImageReward(tmp_path))

    def test_unknown_dtype_is_rejected(self, image_reward_folder):
        with pytest.raises(ConfigError, match="'int8' .choose from fp32, bf16, fp16"):
            ImageReward(image_reward_folder, dtype="int8")

    @pytest.mark.integration
    def test_aesthetic_head_for_another_clip_is_rejected(self, pickscore, processor, tmp_path):
        save_file({"weight": torch.ones(1, 5), "bias": torch.ones(1)}, tmp_path / "head.safetensors")
        with_processor = shutil.copytree(processor, tmp_path / "clip")
        shutil.copytree(pickscore, with_processor, dirs_exist_ok=True)
        self.assert_rejected(
            r"expects embeddings of size 5, but .* has size 8",
            lambda: AestheticReward(tmp_path / "head.safetensors", with_processor),
        )
