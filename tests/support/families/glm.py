"""Families whose text encoder is a GLM: CogView4 and Kolors."""

from __future__ import annotations

import atexit
import shutil
import tempfile
from functools import cache
from pathlib import Path
from unittest.mock import patch

import torch
from diffusers import (
    CogView4Pipeline,
    CogView4Transformer2DModel,
    EulerDiscreteScheduler,
    FlowMatchEulerDiscreteScheduler,
)
from sentencepiece import SentencePieceTrainer
from tokenizers import Tokenizer, models, pre_tokenizers, processors
from transformers import GlmConfig, GlmModel, PreTrainedTokenizerFast

from support.tiny_models import WIDTH, make_unet, make_vae

from .parts import LETTERS, make_decoder_config, register_family

# torch 2.16 has no `jit.script`, which Kolors needs up to diffusers 0.43
# (tools/upstream/auto-pipeline-torch-jit.sh).
with patch.object(torch.jit, "script", lambda function: function, create=True):
    from diffusers import KolorsPipeline
    from diffusers.pipelines.kolors import ChatGLMTokenizer
    from diffusers.pipelines.kolors.text_encoder import ChatGLMConfig, ChatGLMModel


@cache
def make_glm_tokenizer() -> PreTrainedTokenizerFast:
    """A tokenizer like GLM-4's: byte-level, padded on the left, with `[gMASK] <sop>` before every text."""
    special = ["<|endoftext|>", "[gMASK]", "<sop>"]
    alphabet = [*sorted(pre_tokenizers.ByteLevel.alphabet()), *special]
    ids = {token: i for i, token in enumerate(alphabet)}
    backend = Tokenizer(models.BPE(vocab=ids, merges=[]))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.post_processor = processors.TemplateProcessing(
        single="[gMASK] <sop> $A", special_tokens=[(token, ids[token]) for token in special[1:]]
    )
    return PreTrainedTokenizerFast(
        tokenizer_object=backend,
        pad_token=special[0],
        eos_token=special[0],
        additional_special_tokens=special[1:],
        padding_side="left",
        model_max_length=1024,
    )


@cache
def make_chatglm_tokenizer() -> ChatGLMTokenizer:
    """A sentencepiece tokenizer. diffusers' ChatGLMTokenizer reads it from a file, which it copies when it is saved."""
    folder = Path(tempfile.mkdtemp(prefix="chatglm-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    SentencePieceTrainer.train(
        sentence_iterator=iter(list(LETTERS)),
        model_prefix=str(folder / "tokenizer"),
        model_type="char",
        vocab_size=len(LETTERS) + 4,
        hard_vocab_limit=False,
        minloglevel=2,
    )
    return ChatGLMTokenizer(str(folder / "tokenizer.model"))


@register_family("cogview4")
def make_cogview4() -> CogView4Pipeline:
    """Prompts are padded on the left to a multiple of 16 tokens, without a mask."""
    return CogView4Pipeline(
        tokenizer=make_glm_tokenizer(),
        text_encoder=GlmModel(
            GlmConfig(
                **make_decoder_config(2, len(make_glm_tokenizer())),
                pad_token_id=make_glm_tokenizer().pad_token_id,
                eos_token_id=make_glm_tokenizer().eos_token_id,
            )
        ),
        vae=make_vae(),
        transformer=CogView4Transformer2DModel(
            patch_size=2,
            in_channels=4,
            out_channels=4,
            num_layers=1,
            attention_head_dim=8,
            num_attention_heads=2,
            text_embed_dim=WIDTH,
            time_embed_dim=8,
            condition_dim=4,
            sample_size=8,
        ),
        scheduler=FlowMatchEulerDiscreteScheduler(
            use_dynamic_shifting=True, base_shift=0.25, max_shift=0.75, time_shift_type="linear"
        ),
    )


@register_family("kolors")
def make_kolors() -> KolorsPipeline:
    """SDXL's UNet with the hidden states of ChatGLM, whose constructor does not initialize its weights."""
    tokenizer = make_chatglm_tokenizer()
    text_encoder = ChatGLMModel(
        ChatGLMConfig(
            num_layers=2,
            padded_vocab_size=tokenizer.vocab_size,
            hidden_size=WIDTH,
            ffn_hidden_size=32,
            kv_channels=8,
            num_attention_heads=2,
            seq_length=256,
            multi_query_attention=True,
            multi_query_group_num=1,
            add_qkv_bias=True,
            original_rope=True,
        )
    )
    for name, parameter in text_encoder.named_parameters():
        parameter.data.fill_(1.0 if "norm" in name else 0.0)
    return KolorsPipeline(
        vae=make_vae(scaling_factor=0.13025),
        text_encoder=text_encoder,
        tokenizer=tokenizer,
        unet=make_unet(
            cross_attention_dim=2 * WIDTH,
            encoder_hid_dim=WIDTH,
            encoder_hid_dim_type="text_proj",
            addition_embed_type="text_time",
            addition_time_embed_dim=4,
            projection_class_embeddings_input_dim=6 * 4 + WIDTH,
        ),
        scheduler=EulerDiscreteScheduler(
            beta_start=0.00085,
            beta_end=0.014,
            beta_schedule="scaled_linear",
            num_train_timesteps=1100,
            steps_offset=1,
            timestep_spacing="leading",
        ),
    )
