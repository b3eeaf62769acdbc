"""Trained language models in llama.cpp and Ollama, by the routes of docs/language-models.md."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

import httpx2
import pytest
import sentencepiece
import torch
from huggingface_hub import snapshot_download
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig, LlamaForCausalLM

import raftdiff
from raftdiff.config.schema import ModelConfig
from raftdiff.pipelines.language.model import LanguageModel, load_language_model
from support.inference_servers import convert_to_gguf, run_llama_server, run_ollama
from support.timeouts import HANG_TIMEOUT_S

pytestmark = pytest.mark.servers

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
GUIDE = Path(__file__).resolve().parents[2] / "docs" / "language-models.md"
TOLERANCE = 0.05  # nats; both programs keep keys and values in fp16, and Ollama imports weights in fp16
NUM_TOP_TOKENS = 5
QUESTIONS = ["Name a color.", "What is the capital of France?", "What's 12 + 345 (roughly)?"]


def request_log_probs(url: str, questions: Sequence[str]) -> torch.Tensor:
    """Return a server's highest log-probabilities for the first token of each answer, `[B, NUM_TOP_TOKENS]`."""
    options = {"model": "trained", "max_tokens": 1, "temperature": 0, "logprobs": True, "top_logprobs": NUM_TOP_TOKENS}
    rows = []
    with httpx2.Client(trust_env=False, timeout=HANG_TIMEOUT_S) as client:
        for question in questions:
            messages = [{"role": "user", "content": question}]
            response = client.post(f"{url}/chat/completions", json={"messages": messages, **options})
            assert response.is_success, response.text
            [token] = response.json()["choices"][0]["logprobs"]["content"]
            rows.append([candidate["logprob"] for candidate in token["top_logprobs"]])
    return torch.tensor(rows)


@torch.no_grad()
def compute_log_probs(model: LanguageModel, questions: Sequence[str]) -> torch.Tensor:
    """Return what `request_log_probs` should."""
    rows = []
    for question in questions:
        messages = [{"role": "user", "content": question}]
        text = model.tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
        logits_V = model.transformer(model.tokenizer(text, return_tensors="pt").input_ids).logits[0, -1]
        rows.append(logits_V.log_softmax(dim=0).topk(NUM_TOP_TOKENS).values)
    return torch.stack(rows)


def assert_log_probs(url: str, expected_BK: torch.Tensor, questions: Sequence[str] = QUESTIONS) -> None:
    torch.testing.assert_close(request_log_probs(url, questions), expected_BK, atol=TOLERANCE, rtol=0)


def read_modelfile(merged: str | None = None) -> str:
    """Return the Modelfile of the guide, for the LoRA or for the path of a merged model."""
    [modelfile] = re.findall(r"```dockerfile\n(.*?)```", GUIDE.read_text(encoding="utf-8"), re.DOTALL)
    if merged is None:
        return modelfile
    return modelfile.replace("FROM ./base.gguf\nADAPTER ./lora.gguf", f"FROM {merged}")


@pytest.fixture(scope="module")
def folder(tmp_path_factory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("runtimes")
    yield folder
    shutil.rmtree(folder)  # pytest keeps its folders, and this is 1.6 GB


@pytest.fixture(scope="module")
def trained_BK(folder) -> torch.Tensor:
    """Train the run `folder / "run"`, and return the log-probabilities of its model."""
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    base_BK = compute_log_probs(LanguageModel(transformer=model, tokenizer=tokenizer), QUESTIONS)
    result = raftdiff.align(
        model,
        QUESTIONS[:1],
        reward=lambda texts, prompts: [-len(text) for text in texts],
        tokenizer=tokenizer,
        rounds=1,
        name="run",
        output=str(folder),
        tracker="none",
        adapter={"rank": 4, "alpha": 8},
        sampling={"samples_per_prompt": 2, "max_new_tokens": 4},
        training={"steps": 2, "learning_rate": 1e-3, "batch_size": 1},
        evaluation={"seeds_per_prompt": 1, "other_prompts": []},
    )
    trained_BK = compute_log_probs(result.pipeline, QUESTIONS)
    assert (trained_BK - base_BK).abs().max() > 10 * TOLERANCE, "the base model would pass these tests"
    return trained_BK


@pytest.fixture(scope="module")
def base_folder() -> Path:
    return Path(snapshot_download(MODEL, allow_patterns=["*.json", "*.safetensors"]))


@pytest.fixture(scope="module")
def lora_file(folder, base_folder, trained_BK) -> Path:
    lora = folder / "run" / "lora"
    return convert_to_gguf("convert_lora_to_gguf.py", lora, folder / "lora.gguf", "--base", str(base_folder))


@pytest.fixture(scope="module")
def base_file(folder, base_folder) -> Path:
    return convert_to_gguf("convert_hf_to_gguf.py", base_folder, folder / "base.gguf")


@pytest.fixture(scope="module")
def merged_folder(folder, trained_BK) -> Path:
    return raftdiff.export_merged(folder / "run")


@pytest.fixture(scope="module")
def merged_file(folder, merged_folder) -> Path:
    return convert_to_gguf("convert_hf_to_gguf.py", merged_folder, folder / "merged.gguf")


def test_lora_in_llama_cpp(folder, base_file, lora_file, trained_BK):
    with run_llama_server(base_file, folder / "llama.log", lora_file) as url:
        assert_log_probs(url, trained_BK)


def test_lora_in_ollama(folder, base_file, lora_file, trained_BK):
    with run_ollama("trained", read_modelfile(), folder) as url:
        assert_log_probs(url, trained_BK)


def test_merged_model_in_llama_cpp(folder, merged_file, trained_BK):
    with run_llama_server(merged_file, folder / "llama.log") as url:
        assert_log_probs(url, trained_BK)


def test_merged_model_in_ollama(folder, merged_file, trained_BK):
    with run_ollama("trained", read_modelfile(str(merged_file)), folder) as url:
        assert_log_probs(url, trained_BK)


def test_ollama_imports_merged_folder_and_finds_its_template(folder, merged_folder, trained_BK):
    modelfile, _ = read_modelfile(str(merged_folder)).split("TEMPLATE")
    with run_ollama("trained", modelfile, folder) as url:
        # Ollama's importer does not know this tokenizer, and splits the last question differently.
        assert_log_probs(url, trained_BK[:-1], QUESTIONS[:-1])


SENTENCE = "the quick brown fox jumps over the lazy dog"
TINY_QUESTIONS = [" ".join([SENTENCE] * 3) + "<|end|>", "the fox"]  # RoPE matters for the first, BOS for the second


@pytest.fixture(scope="module")
def tiny_model(tmp_path_factory) -> LanguageModel:
    """A random model with what SmolLM2 lacks: scaled RoPE, a SentencePiece tokenizer, a BOS and an added token."""
    base = tmp_path_factory.mktemp("tiny")
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter([SENTENCE]),
        model_prefix=str(base / "tokenizer"),
        model_type="bpe",
        vocab_size=300,
        byte_fallback=True,
        normalization_rule_name="identity",
        minloglevel=2,
    )
    tokenizer_config = {"tokenizer_class": "LlamaTokenizer", "add_bos_token": True}
    tokenizer_config["chat_template"] = "{{ messages[0].content }}"
    (base / "tokenizer_config.json").write_text(json.dumps(tokenizer_config))
    (base / "added_tokens.json").write_text(json.dumps({"<|end|>": 300}))

    rope = {"rope_type": "llama3", "rope_theta": 500.0, "original_max_position_embeddings": 32}
    rope |= {"factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    torch.manual_seed(0)
    config = LlamaConfig(**sizes, vocab_size=301, initializer_range=0.2, rope_parameters=rope)
    LlamaForCausalLM(config).save_pretrained(base)
    return load_language_model(ModelConfig(modality="text", path=str(base), dtype="fp32"))


def test_scaled_rope_and_sentencepiece_in_llama_cpp(tiny_model, tmp_path):
    tiny_model.save_pretrained(tmp_path / "saved")
    model_file = convert_to_gguf("convert_hf_to_gguf.py", tmp_path / "saved", tmp_path / "saved.gguf")
    with run_llama_server(model_file, tmp_path / "llama.log") as url:
        assert_log_probs(url, compute_log_probs(tiny_model, TINY_QUESTIONS), TINY_QUESTIONS)


def test_scaled_rope_and_sentencepiece_in_ollama(tiny_model, tmp_path):
    tiny_model.save_pretrained(tmp_path / "saved")
    with run_ollama("trained", "FROM ./saved", tmp_path) as url:
        assert_log_probs(url, compute_log_probs(tiny_model, TINY_QUESTIONS), TINY_QUESTIONS)
