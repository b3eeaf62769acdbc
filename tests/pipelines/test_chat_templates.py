"""A language model gets its chat template exactly once, and ends its answers as the template does."""

from __future__ import annotations

import json

import pytest
import torch
from datasets import Dataset
from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers, processors
from transformers import PreTrainedTokenizerFast

from raftdiff.config.schema import AdapterConfig
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.types import Prompt
from raftdiff.data.prompts import load_prompts, serialize_source
from raftdiff.pipelines.language.model import LanguageModel
from raftdiff.pipelines.language.policy import LanguagePolicy
from support.align import align
from support.tiny_text import make_text_config, make_text_run, make_tiny_language_model

SPECIAL_TOKENS = ["<pad>", "<eos>", "<unk>", "<bos>", "<start_of_turn>", "<end_of_turn>"]
VOCABULARY = [*SPECIAL_TOKENS, "user", "assistant", "\n", " ", "a", "b", "c"]
TEMPLATE = (
    "<bos>{% for m in messages %}{% if m.role == 'system' %}{{ raise_exception('no system role') }}{% endif %}"
    "<start_of_turn>{{ m.role }}\n{{ m.content }}<end_of_turn>\n{% endfor %}"
    "{% if add_generation_prompt %}<start_of_turn>assistant\n{% endif %}"
)
TURN = "<start_of_turn>user\na<end_of_turn>\n<start_of_turn>assistant\n"
USER = {"role": "user", "content": "a"}
ANSWER = {"role": "assistant", "content": "b"}


def make_model() -> LanguageModel:
    """Build a model whose tokenizer, like Gemma's, adds a BOS token and does not end turns with its EOS token."""
    backend = Tokenizer(models.WordLevel({token: i for i, token in enumerate(VOCABULARY)}, unk_token="<unk>"))
    backend.add_special_tokens(SPECIAL_TOKENS)
    backend.pre_tokenizer = pre_tokenizers.Split(Regex(r"\s"), "isolated")
    backend.post_processor = processors.TemplateProcessing(single="<bos> $A", special_tokens=[("<bos>", 3)])
    backend.decoder = decoders.Fuse()
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=backend, pad_token="<pad>", eos_token="<eos>", bos_token="<bos>", chat_template=TEMPLATE
    )
    return LanguageModel(transformer=make_tiny_language_model().transformer, tokenizer=tokenizer)


def make_policy(*, chat: bool = True) -> LanguagePolicy:
    return LanguagePolicy(make_model(), AdapterConfig(rank=2, targets="attention"), max_new_tokens=8, chat=chat)


def decode(tokens) -> str:
    return "".join(VOCABULARY[token] for token in tokens)


@pytest.mark.parametrize(
    ("prompt", "chat", "expected"),
    [
        ("a", True, TURN),
        ([USER, ANSWER, USER], True, f"{TURN}b<end_of_turn>\n{TURN}"),
        (f"<bos>{TURN}", True, TURN),
        (f"<bos>{TURN}", False, TURN),
        (f"{TURN}b ", True, f"{TURN}b "),
        ("a<end_of_turn>", True, TURN.replace("<end_of_turn>", "<end_of_turn>" * 2)),
        ("<bos>a", False, "a"),
        (" a\n", False, " a\n"),
    ],
)
def test_prompt_has_one_template_and_one_bos_token(prompt, chat, expected):
    [loaded] = load_prompts(serialize_source([{"prompt": prompt}]), verbatim=True)
    assert decode(make_policy(chat=chat).sampler.prompt_tokens(loaded)) == f"<bos>{expected}"


def test_conversation_needs_template():
    with pytest.raises(ConfigError, match="model.chat_template"):
        make_policy(chat=False).sampler.check_prompts([Prompt.from_messages([USER])])


def test_error_of_template_is_reported():
    with pytest.raises(DataError, match="no system role"):
        make_policy().sampler.check_prompts([Prompt.from_messages([{"role": "system", "content": "c"}, USER])])


def test_sft_learns_end_of_turn_of_templated_prompts(tmp_path):
    rows = [
        {"prompt": "a", "completion": "b"},
        {"prompt": TURN, "completion": "c"},
        {"prompt": TURN, "completion": "a<end_of_turn>\n"},
    ]
    path = tmp_path / "data.json"
    path.write_text(json.dumps(rows))
    for chat, end in ((True, "<end_of_turn>"), (False, "<eos>")):  # both runs share a cache
        config = make_text_config(
            tmp_path, algorithm={"name": "sft"}, data={"path": str(path)}, model={"chat_template": chat}
        )
        run = make_text_run(config, model=make_model())
        learned = [decode(example.sample.completion.tokens_T) for example in run.data]
        assert learned == [f"b{end}", "c<end_of_turn>", "a<end_of_turn>"]


@pytest.mark.parametrize(
    ("suffix", "expected"),
    [
        ("<end_of_turn><eos>", "<end_of_turn><eos>"),
        ("<end_of_turn>\n<eos>", "<end_of_turn>"),
        ("<end_of_turn><start_of_turn>assistant", "<end_of_turn>"),
        ("", "<eos>"),
    ],
    ids=["two end tokens", "end of the conversation", "next turn", "none"],
)
def test_end_of_turn_is_read_from_template(suffix, expected):
    model = make_model()
    model.tokenizer.chat_template = "{{ messages[-1].content }}" + suffix
    completion = LanguagePolicy(
        model, AdapterConfig(rank=2, targets="attention"), max_new_tokens=8
    ).output_encoder.encode_completion(Prompt(text="a"), "b")
    assert decode(completion.tokens_T) == f"b{expected}"


def test_sampling_stops_at_end_of_turn():
    policy = make_policy()
    bias = torch.zeros(len(VOCABULARY))
    bias[VOCABULARY.index("<end_of_turn>")] = 100
    policy.model.lm_head.register_forward_hook(lambda module, inputs, logits: logits + bias)
    [sample] = policy.sample([Prompt(text="a")], [0])
    assert decode(sample.completion.tokens_T) == "<end_of_turn>"


@pytest.mark.integration
def test_align_takes_dataset_and_reward_written_for_trl(tmp_path):
    dataset = Dataset.from_dict({"prompt": [[USER], [USER, ANSWER, USER]], "letter": ["b", "c"]})
    seen = {}

    def count_letter(prompts, completions, letter, **kwargs):
        seen.update(zip(letter, prompts, strict=True))
        return [answer["content"].count(wanted) for [answer], wanted in zip(completions, letter, strict=True)]

    model = make_model()
    settings = {"rounds": 1, "output": str(tmp_path), "sampling": {"max_new_tokens": 6}, "tracker": "none"}
    align(model.transformer, dataset, count_letter, tokenizer=model.tokenizer, **settings)
    assert seen == {"b": [USER], "c": [USER, ANSWER, USER]}
