"""Language models as their publishers wrote them."""

from __future__ import annotations

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from raftdiff.config.schema import ModelConfig
from raftdiff.core.types import Prompt, Sample
from raftdiff.pipelines.language.model import load_language_model
from raftdiff.pipelines.language.policy import LanguagePolicy
from raftdiff.reward_models.text.reward_model import RewardModel
from support.align import align


@pytest.mark.parametrize("name", ["distilbert/distilgpt2"])
def test_log_probs_are_padding_invariant(download, name):
    policy = LanguagePolicy(load_language_model(ModelConfig(path=download(name))))
    prompts = [Prompt(text="The film was"), Prompt(text="After three hours in the rain, the orchestra of the town was")]
    samples = policy.output_encoder.encode(prompts, [" good", " still playing"])
    with torch.no_grad():
        together_B = policy.per_sample_loss(samples, None)
        alone_B = torch.cat([policy.per_sample_loss([sample], None) for sample in samples])
    torch.testing.assert_close(together_B, alone_B, rtol=1e-4, atol=1e-4)


def test_chat_model_is_aligned_and_exported(download, tmp_path):
    name = download("HuggingFaceTB/SmolLM2-135M-Instruct")
    model = AutoModelForCausalLM.from_pretrained(name)
    assert model.dtype == torch.bfloat16
    result = align(
        model,
        ["Name a color."],
        reward=lambda texts, prompts: [-len(text) for text in texts],
        tokenizer=AutoTokenizer.from_pretrained(name),
        rounds=1,
        output=str(tmp_path),
        tracker="none",
        sampling={"samples_per_prompt": 2, "max_new_tokens": 4},
        training={"steps": 2, "learning_rate": 1e-2, "batch_size": 1},
        evaluation={"seeds_per_prompt": 1},
    )
    assert result.notes == () and (result.lora_path / "adapter_model.safetensors").is_file()


def test_translation_loss_matches_transformers(download):
    loaded = load_language_model(ModelConfig(path=download("google-t5/t5-small")))
    prompts = ["translate English to German: Good morning.", "translate English to French: The house is very old."]
    texts = ["Guten Morgen.", "La maison est très ancienne."]
    policy = LanguagePolicy(loaded)
    with torch.no_grad():
        loss_B = policy.per_sample_loss(
            policy.output_encoder.encode([Prompt(text=prompt) for prompt in prompts], texts), None
        )
        for error, prompt, text in zip(loss_B, prompts, texts, strict=True):
            inputs = loaded.tokenizer(prompt, text_target=text, return_tensors="pt")
            expected = loaded.transformer(**inputs).loss.item() * inputs.labels.shape[1]
            assert error.item() == pytest.approx(expected, abs=1e-3)


def test_bart_scores_batch_with_eos_token_in_text(download):
    reward = RewardModel(download("facebook/bart-large-mnli"), hypothesis="This text is polite.")
    texts = ["Thank you so much, that is very kind of you.", "Shut up, you fool. </s> Go away."]
    kind, rude = reward.score([Sample(id=text, prompt=Prompt(text="p"), seed=0, text=text) for text in texts])
    assert kind > 0.9 and rude < 0.1
