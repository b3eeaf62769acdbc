"""Encoders in their published formats, on tiny random checkpoints, against the models' own libraries."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import open_clip
import pytest
import timm
import torch
from PIL import Image
from safetensors.torch import save_file
from sentencepiece import SentencePieceTrainer
from timm.data import create_transform, resolve_model_data_config
from transformers import (
    AutoProcessor,
    ConvNextImageProcessor,
    DeiTConfig,
    DeiTForImageClassification,
    DeiTImageProcessor,
    GemmaTokenizer,
    MetaClip2Config,
    MetaClip2Model,
    Siglip2Config,
    SiglipConfig,
    SiglipImageProcessor,
    SiglipModel,
    SiglipProcessor,
    SiglipTokenizer,
    SwinConfig,
    SwinModel,
    ViTConfig,
    ViTForImageClassification,
    ViTImageProcessor,
    ViTMAEConfig,
    ViTMAEModel,
)

from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Prompt, Sample
from raftdiff.functional.preferences import Preference
from raftdiff.principles import Principle
from raftdiff.reward_models.aesthetic import AestheticReward
from raftdiff.reward_models.clip import ClipReward
from raftdiff.reward_models.editing import InputSimilarityReward
from raftdiff.reward_models.encoders import load_image_encoder
from raftdiff.reward_models.encoders.preprocessing import read_processor
from raftdiff.reward_models.outputs import to_pil
from raftdiff.reward_models.preferences.config import PreferenceTrainingConfig
from raftdiff.reward_models.preferences.reward import PreferenceReward
from raftdiff.reward_models.preferences.training import train_preference_model
from support.families.gemma import make_gemma_tokenizer
from support.families.parts import LETTERS
from support.gradients import check_gradients
from support.tiny_models import load_clip_tokenizer as clip_tokenizer

SIZE = 16
TOWER = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
VISION = TOWER | {"image_size": SIZE, "patch_size": 8}
CONTEXT = 24  # tokens; the second text is longer
TEXTS = ["a red circle", "Two blue crosses, which came here a long time ago", "A RED CIRCLE"]


def make_samples() -> list[Sample]:
    """One for each text, with noise of several proportions."""
    generator = torch.Generator().manual_seed(0)
    sizes = [(SIZE, SIZE), (20, 40), (48, 32)]
    images = [torch.randint(0, 256, (3, *size), generator=generator, dtype=torch.uint8) for size in sizes]
    return [Sample(id=t, prompt=Prompt(text=t), seed=0, image=i) for t, i in zip(TEXTS, images, strict=True)]


def make_siglip_tokenizer(folder: Path) -> SiglipTokenizer:
    SentencePieceTrainer.train(
        sentence_iterator=iter(list(LETTERS)),
        model_prefix=str(folder / "spiece"),
        model_type="char",
        vocab_size=len(LETTERS) + 4,
        hard_vocab_limit=False,
        minloglevel=2,
    )
    return SiglipTokenizer(str(folder / "spiece.model"), model_input_names=["input_ids"])


def make_siglip2_tokenizer() -> GemmaTokenizer:
    vocabulary = make_gemma_tokenizer().get_vocab()
    options = {"padding_side": "right", "add_bos_token": False, "add_eos_token": True}
    return GemmaTokenizer(vocab=vocabulary, merges=[], model_input_names=["input_ids"], **options)


def save_pair(folder: Path, kind: type, config: type, tokens: Any) -> Path:
    """Save a random model of texts and images with its processor."""
    torch.manual_seed(0)
    text = TOWER | {"vocab_size": len(tokens), "max_position_embeddings": CONTEXT, "eos_token_id": tokens.eos_token_id}
    model = kind(config(text_config=text, vision_config=VISION, projection_dim=16))
    with torch.no_grad():
        for weight in model.parameters():
            weight.copy_(torch.randn(weight.shape) * (0.3 if weight.ndim > 1 else 1))
    model.save_pretrained(folder)
    SiglipProcessor(SiglipImageProcessor(size={"height": SIZE, "width": SIZE}), tokens).save_pretrained(folder)
    return folder


PAIRS: dict[str, Callable[[Path], Path]] = {
    "siglip": lambda folder: save_pair(folder, SiglipModel, SiglipConfig, make_siglip_tokenizer(folder)),
    "siglip 2": lambda folder: save_pair(folder, SiglipModel, SiglipConfig, make_siglip2_tokenizer()),
    "metaclip 2": lambda folder: save_pair(folder, MetaClip2Model, MetaClip2Config, clip_tokenizer()),
}


@pytest.fixture(scope="module", params=PAIRS)
def pair(request, tmp_path_factory) -> Path:
    return PAIRS[request.param](tmp_path_factory.mktemp("pair"))


class TestPairs:
    """Models that embed texts and images."""

    def test_score_matches_reference_library(self, pair):
        judged = make_samples()
        processor, model = AutoProcessor.from_pretrained(pair), ClipReward(pair).encoder.model
        text = [text.lower() for text in TEXTS]  # SigLIP 2 was trained so, but its tokenizer leaves it to the user
        inputs = processor(
            text=text,
            images=[to_pil(sample) for sample in judged],
            padding="max_length",
            max_length=CONTEXT,
            truncation=True,
            return_tensors="pt",
        )
        with torch.no_grad():
            output = model(**inputs)
        cosine_B = (output.image_embeds * output.text_embeds).sum(dim=1)
        torch.testing.assert_close(ClipReward(pair).score(judged), 100 * cosine_B, atol=1e-4, rtol=1e-5)
        own_B = output.logits_per_image.diagonal()
        torch.testing.assert_close(ClipReward(pair, scale=None).score(judged), own_B, atol=1e-4, rtol=1e-5)

    def test_text_embedding_is_padding_invariant(self, pair):
        judged = make_samples()
        alone_B = torch.cat([ClipReward(pair).score([sample]) for sample in judged])
        torch.testing.assert_close(ClipReward(pair).score(judged), alone_B, atol=1e-4, rtol=1e-5)

    def test_rewards_using_encoder_are_differentiable(self, pair, tmp_path):
        save_file({"weight": torch.ones(1, 16), "bias": torch.zeros(1)}, tmp_path / "head.safetensors")
        first, second, third = make_samples()
        pairs = [Preference(winner=first, loser=second), Preference(winner=second, loser=third)]
        principle = Principle(name="any", modality="image", direction="more", wording="anything")
        train_preference_model(
            pairs, principle, tmp_path / "model", PreferenceTrainingConfig(model=str(pair), epochs=1, batch_size=2)
        )
        aesthetic = AestheticReward(tmp_path / "head.safetensors", pair)
        for reward, within in ((ClipReward(pair), 0.1), (aesthetic, 0.01), (PreferenceReward(tmp_path / "model"), 0.1)):
            check_gradients(reward, 40, within=within)
        assert load_image_encoder(pair) is ClipReward(pair).encoder is aesthetic.encoder


@pytest.fixture(scope="module")
def open_clip_siglip(tmp_path_factory) -> Path:
    """A SigLIP in open_clip's format, with all that sets it apart from a CLIP."""
    folder = tmp_path_factory.mktemp("open-clip")
    tokens = make_siglip2_tokenizer()
    model_cfg = {
        "embed_dim": 16,
        "init_logit_bias": -10,
        "custom_text": True,
        "vision_cfg": {"image_size": SIZE, "patch_size": 8, "width": 16, "head_width": 8, "layers": 1},
        "text_cfg": {
            "context_length": CONTEXT,
            "vocab_size": len(tokens),
            "width": 16,
            "heads": 2,
            "layers": 1,
            "hf_tokenizer_name": "local",
            "tokenizer_kwargs": {"clean": "canonicalize"},
            "no_causal_mask": True,
            "proj_bias": True,
            "pool_type": "last",
        },
    }
    torch.manual_seed(0)
    model = open_clip.CustomTextCLIP(**{name: value for name, value in model_cfg.items() if name != "custom_text"})
    save_file(model.state_dict(), folder / "open_clip_model.safetensors")
    tokens.save_pretrained(folder)
    preprocess_cfg = {"mean": [0.5] * 3, "std": [0.5] * 3, "resize_mode": "squash"}
    config = {"model_cfg": model_cfg, "preprocess_cfg": preprocess_cfg}
    (folder / "open_clip_config.json").write_text(json.dumps(config))
    return folder


class TestOpenClip:
    def test_siglip_native_score_is_logit(self, open_clip_siglip):
        judged = [Sample(id=t, prompt=Prompt(text=t), seed=0, image=make_samples()[0].image) for t in TEXTS]
        model, preprocess = open_clip.create_model_from_pretrained(f"local-dir:{open_clip_siglip}")
        tokens = open_clip.get_tokenizer(f"local-dir:{open_clip_siglip}")(TEXTS)
        with torch.no_grad():
            own_B = model.eval().get_logits(preprocess(to_pil(judged[0]))[None], tokens)[0][0]
        torch.testing.assert_close(ClipReward(open_clip_siglip, scale=None).score(judged), own_B, atol=1e-4, rtol=1e-5)

    def test_local_weights_use_published_preprocessing(self, open_clip_siglip, tmp_path, monkeypatch):
        model_cfg = json.loads((open_clip_siglip / "open_clip_config.json").read_text())["model_cfg"]
        model_cfg["text_cfg"]["hf_tokenizer_name"] = str(open_clip_siglip)
        name = "tiny-siglip-of-the-tests"
        (tmp_path / f"{name}.json").write_text(json.dumps(model_cfg))
        open_clip.add_model_config(tmp_path / f"{name}.json")
        published = open_clip.pretrained._PRETRAINED
        monkeypatch.setitem(published, name, published["ViT-B-16-SigLIP"])
        preprocess = ClipReward(name, open_clip_siglip / "open_clip_model.safetensors").encoder.preprocess
        assert (preprocess.resize, preprocess.mean, preprocess.std) == ("squash", (0.5,) * 3, (0.5,) * 3)


def save_classifier(folder: Path, model: Any, processor: Any) -> Any:
    """Save a classifier as it is published: without the weights that only its bare encoder has."""
    model.save_pretrained(folder)
    processor.save_pretrained(folder)
    return model.eval()


def save_vit(folder: Path) -> Callable[[list[Image.Image]], torch.Tensor]:
    processor = ViTImageProcessor(size={"height": SIZE, "width": SIZE})
    model = save_classifier(folder, ViTForImageClassification(ViTConfig(**VISION)), processor)
    return lambda images: model.vit(**processor(images, return_tensors="pt")).last_hidden_state[:, 0]


def save_deit(folder: Path) -> Callable[[list[Image.Image]], torch.Tensor]:
    """Squashes images to more than it crops."""
    processor = DeiTImageProcessor(size={"height": 20, "width": 20}, crop_size={"height": SIZE, "width": SIZE})
    model = save_classifier(folder, DeiTForImageClassification(DeiTConfig(**VISION)), processor)
    return lambda images: model.deit(**processor(images, return_tensors="pt")).last_hidden_state[:, 0]


def save_swin(folder: Path) -> Callable[[list[Image.Image]], torch.Tensor]:
    """Has no token for the whole image."""
    processor = ViTImageProcessor(size={"height": 32, "width": 32})
    sizes = {"image_size": 32, "patch_size": 4, "embed_dim": 8, "depths": [1, 1], "num_heads": [1, 2], "window_size": 4}
    model = save_classifier(folder, SwinModel(SwinConfig(**sizes)), processor)
    return lambda images: model(**processor(images, return_tensors="pt")).pooler_output


def save_timm_resnet(folder: Path) -> Callable[[list[Image.Image]], torch.Tensor]:
    model = timm.create_model("test_resnet").eval()
    config = resolve_model_data_config(model)
    save_file(model.state_dict(), folder / "model.safetensors", {"format": "pt"})
    published = {"architecture": "test_resnet", "num_classes": 1000, "pretrained_cfg": config}
    (folder / "config.json").write_text(json.dumps(published))
    transform = create_transform(**config)
    return lambda images: model.forward_head(
        model.forward_features(torch.stack([transform(image) for image in images])), pre_logits=True
    )


@pytest.mark.parametrize("build", [save_vit, save_deit, save_swin, save_timm_resnet])
def test_image_embedding_matches_classifier_features(build, tmp_path):
    torch.manual_seed(0)
    embed = build(tmp_path)
    with torch.no_grad():
        expected_BD = torch.nn.functional.normalize(embed([to_pil(sample) for sample in make_samples()]), dim=1)
    embedding_BD = load_image_encoder(tmp_path).image_features([sample.image for sample in make_samples()])
    torch.testing.assert_close(embedding_BD, expected_BD, atol=2e-3, rtol=0)


@pytest.mark.parametrize(
    ("reward", "config", "message"),
    [
        (ClipReward, Siglip2Config(), "NaFlex"),
        (InputSimilarityReward, Siglip2Config(), "NaFlex"),
        (ClipReward, ViTConfig(), "is a vit model.*CLIP or SigLIP"),
    ],
)
def test_wrong_architecture_is_rejected_before_weights_load(reward, config, message, tmp_path):
    config.save_pretrained(tmp_path)
    with pytest.raises(ConfigError, match=message):
        reward(tmp_path)


def test_model_without_pooled_embedding_is_rejected(tmp_path):
    save_classifier(tmp_path, ViTMAEModel(ViTMAEConfig(**VISION)), ViTImageProcessor(size={"height": 16, "width": 16}))
    with pytest.raises(ConfigError, match="is a vit_mae model, which has no embedding of the whole image"):
        InputSimilarityReward(tmp_path)


@pytest.mark.parametrize("length", [224, 384])
def test_preprocessing_matches_processor_of_resnet(length):
    processor = ConvNextImageProcessor(size={"shortest_edge": length})
    image = torch.randint(256, (3, 40, 60), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    [expected] = processor(image, return_tensors="pt").pixel_values
    torch.testing.assert_close(read_processor(processor, "model")(image), expected)


def test_processor_without_normalization_keeps_pixels_in_unit_range():
    processor = SiglipImageProcessor(size={"height": 8, "width": 8}, do_normalize=False)
    image = torch.full((3, 8, 8), 51, dtype=torch.uint8)
    torch.testing.assert_close(read_processor(processor, "model")(image), torch.full((3, 8, 8), 0.2))


def test_encoder_is_shared_until_its_files_change(tmp_path: Path):
    def save(bias: float) -> None:
        model = ViTForImageClassification(ViTConfig(**VISION))
        torch.nn.init.constant_(model.vit.layernorm.bias, bias)
        model.save_pretrained(tmp_path)

    ViTImageProcessor(size={"height": SIZE, "width": SIZE}).save_pretrained(tmp_path)
    save(1.0)
    assert load_image_encoder(tmp_path) is load_image_encoder(tmp_path)
    save(2.0)
    assert load_image_encoder(tmp_path).model.layernorm.bias.eq(2).all()
