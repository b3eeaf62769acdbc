"""Rewards of texts: each against values worked out by hand, and reward models against one text at a time."""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, models, pre_tokenizers, processors
from transformers import (
    AutoModel,
    AutoModelForSequenceClassification,
    AutoTokenizer,
    BertConfig,
    BloomConfig,
    GPT2Config,
    LlamaConfig,
    PreTrainedTokenizerFast,
    pipeline,
)

from raftdiff.assembly.rewards import build_reward
from raftdiff.config.schema import RewardConfig
from raftdiff.core.errors import ConfigError, DataError, MissingExtraError, WeightsError
from raftdiff.core.registry import REWARDS
from raftdiff.core.reward import Reward
from raftdiff.core.types import Prompt, Sample
from raftdiff.principles import Principle
from raftdiff.reward_models.function import FunctionReward
from raftdiff.reward_models.judges.judge import build_judge
from raftdiff.reward_models.scoring import score_in_batches
from raftdiff.reward_models.text.chrf import ChrfReward
from raftdiff.reward_models.text.reward_model import RewardModel
from raftdiff.reward_models.text.rules import ExactMatchReward, LengthReward, RegexReward, RepetitionReward
from raftdiff.reward_models.text.sentiment import SentimentReward
from raftdiff.reward_models.text.similarity import SimilarityReward
from support.gpu import assert_scores_as_on_a_cpu, needs_gpu


def sample(text: str | None, prompt: str = "say", id: str = "0000-00", **metadata: Any) -> Sample:
    return Sample(id=id, prompt=Prompt(text=prompt, metadata=metadata), seed=0, text=text)


def score_texts(reward: Reward, *texts: str) -> list[float]:
    return reward.score([sample(text) for text in texts]).tolist()


class TestLength:
    def test_default_penalizes_each_word(self):
        assert score_texts(LengthReward(), "", "one", " two\n words ") == [0, -1, -2]

    def test_target_penalizes_distance(self):
        assert score_texts(LengthReward(target=3, unit="characters"), "", "abc", "a b c") == [-3, 0, -2]

    @pytest.mark.parametrize("options", [{"unit": "tokens"}, {"target": -1}])
    def test_settings_out_of_range_are_rejected(self, options):
        with pytest.raises(ConfigError, match=next(iter(options))):
            build_reward(RewardConfig(name="length", options=options))


class TestRepetition:
    def test_counts_repeated_ngrams(self):
        # a b, b a, a b, b a, a c: two of five pairs are repeats.
        assert score_texts(RepetitionReward(n=2), "a b a b a c", "a b c", "a") == pytest.approx([-2 / 5, 0, 0])
        assert score_texts(RepetitionReward(), "no no no no no no", "the dog saw the dog saw") == pytest.approx(
            [-2 / 3, 0]
        )

    def test_n_must_be_number_of_words(self):
        with pytest.raises(ConfigError, match="'n': Input should be greater than or equal to 1"):
            build_reward(RewardConfig(name="repetition", options={"n": 0}))


class TestRegex:
    def test_scores_presence_or_count(self):
        assert score_texts(RegexReward(r"\d+"), "12 and 3", "none", "") == [1, 0, 0]
        assert score_texts(RegexReward(r"\d+", count=True), "12 and 3", "none", "") == [2, 0, 0]
        assert score_texts(RegexReward(r"(?i)\Ayes\Z"), "Yes", "yes.", "oh yes") == [1, 0, 0]

    def test_invalid_pattern_is_rejected(self):
        with pytest.raises(ConfigError, match=r"pattern of the regex reward, '\(', is not valid"):
            RegexReward("(")


class TestExactMatch:
    def test_compares_with_prompt_metadata(self):
        judged = [sample(" four\n", answer="four"), sample("Four", answer="four"), sample("4", answer=4)]
        assert ExactMatchReward().score(judged).tolist() == [1, 0, 1]
        assert ExactMatchReward(ignore_case=True).score(judged).tolist() == [1, 1, 1]

    def test_takes_any_of_several_answers_under_any_key(self):
        judged = [sample("a  dog", gold=["dog", "a dog"]), sample("a cat", gold=["dog", "a dog"])]
        assert ExactMatchReward("gold").score(judged).tolist() == [1, 0]

    def test_prompt_without_answer_is_not_scored(self):
        judged = [sample("4", answer="4", source="x"), sample("4", source="x", id="0000-01")]
        assert score_in_batches(judged, ExactMatchReward(), max_failed=0.0).isnan().tolist() == [False, True]


class TestSentiment:
    def test_follows_words_and_their_negation(self):
        reward = SentimentReward()
        good, bad, not_good, unknown = score_texts(
            reward, "I love it.", "I hate it.", "I don't love it.", "Un cercle rouge"
        )
        assert -1 <= bad < not_good < 0 == unknown < good <= 1
        # By VADER's own formula: valence v of "love" is 3.2, and the score is v / sqrt(v^2 + 15).
        assert good == pytest.approx(3.2 / (3.2**2 + 15) ** 0.5, abs=1e-4)

    def test_prompt_can_be_included(self):
        judged = [sample("love it.", prompt="I do not ")]
        assert SentimentReward().score(judged).item() > 0 > SentimentReward(with_prompt=True).score(judged).item()

    def test_missing_package_gives_install_hint(self, monkeypatch):
        monkeypatch.delitem(sys.modules, "raftdiff.reward_models.text.sentiment")
        monkeypatch.delitem(sys.modules, "vaderSentiment.vaderSentiment")
        monkeypatch.setitem(sys.modules, "vaderSentiment", None)  # Python then fails to import it
        monkeypatch.setattr("importlib.metadata.requires", lambda _: ['vaderSentiment>=3.3; extra == "sentiment"'])
        with pytest.raises(MissingExtraError, match=r"needs the package 'vaderSentiment.*raftdiff\[sentiment\]"):
            REWARDS.load("sentiment")


# -- reward models ----------------------------------------------------------------------------------------------------

WORDS = "<pad> <unk> <s> </s> user: bot: what is red blue a circle square the of and or not : .".split()  # noqa: SIM905
TEMPLATE = (
    "<s>{% for m in messages %}{{ 'user: ' if m.role == 'user' else 'bot: ' }}{{ m.content + ' ' }}{% endfor %}</s>"
)


def make_tokenizer(**special: Any) -> PreTrainedTokenizerFast:
    made = Tokenizer(models.WordLevel({word: i for i, word in enumerate(WORDS)}, unk_token="<unk>"))
    made.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    if special.get("sep_token"):
        made.post_processor = processors.TemplateProcessing(
            single="<s> $A </s>", pair="<s> $A </s> $B:1 </s>:1", special_tokens=[("<s>", 2), ("</s>", 3)]
        )
        special["model_input_names"] = ["input_ids", "token_type_ids", "attention_mask"]
    return PreTrainedTokenizerFast(tokenizer_object=made, unk_token="<unk>", **{"model_max_length": 24} | special)


def save_model(folder: Path, config: Any, words: PreTrainedTokenizerFast) -> Path:
    torch.manual_seed(0)
    model = AutoModelForSequenceClassification.from_config(config)
    with torch.no_grad():
        for parameter in model.parameters():  # larger than a fresh model's, so that everything shows in the output
            parameter.copy_(torch.randn_like(parameter) * 0.4)
    model.save_pretrained(folder)
    words.save_pretrained(folder)
    return folder


def save_llama(folder: Path, words: PreTrainedTokenizerFast, **settings: Any) -> Path:
    size = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=len(WORDS), max_position_embeddings=32, **size, **{"num_labels": 1} | settings)
    return save_model(folder, config, words)


def save_bert(folder: Path, **settings: Any) -> Path:
    size = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = BertConfig(vocab_size=len(WORDS), max_position_embeddings=32, **size, **{"num_labels": 1} | settings)
    return save_model(folder, config, make_tokenizer(pad_token="<pad>", sep_token="</s>", cls_token="<s>"))


@pytest.fixture(scope="session")
def decoder(tmp_path_factory) -> Path:
    """A reward model with one output and a chat template."""
    words = make_tokenizer(pad_token="<pad>", eos_token="</s>", bos_token="<s>")
    words.chat_template = TEMPLATE
    return save_llama(tmp_path_factory.mktemp("reward") / "decoder", words)


@pytest.fixture(scope="session")
def encoder(tmp_path_factory) -> Path:
    return save_bert(tmp_path_factory.mktemp("reward") / "encoder")


FAMILIES_WITHOUT_PADDING = {
    "absolute positions": GPT2Config(
        vocab_size=len(WORDS), n_embd=16, n_layer=2, n_head=2, n_positions=32, num_labels=1, eos_token_id=3
    ),
    "any length": BloomConfig(vocab_size=len(WORDS), hidden_size=16, n_layer=2, n_head=2, num_labels=1),
}

SAMPLES = [
    sample("a red circle", "what is the"),
    sample("not a blue square and not a red circle .", "what is it of"),
    sample("red", "what"),
]


def compute_last_state(folder: Path, text: str) -> torch.Tensor:
    """What the head gets for the last token of one text, without padding, [D]."""
    ids = torch.tensor([[WORDS.index(w) if w in WORDS else 1 for w in text.split()]])
    body = AutoModel.from_pretrained(folder).eval()
    with torch.no_grad():
        return body(input_ids=ids).last_hidden_state[0, -1]


def compute_last_output(folder: Path, text: str) -> float:
    return float(load_file(folder / "model.safetensors")["score.weight"][0] @ compute_last_state(folder, text))


class TestRewardModel:
    def test_chat_template_puts_prompt_and_completion_together(self, decoder):
        expected = [compute_last_output(decoder, f"<s> user: {s.prompt.text} bot: {s.text} </s>") for s in SAMPLES]
        assert RewardModel(decoder, batch_size=2).score(SAMPLES).tolist() == pytest.approx(expected, abs=1e-5)
        assert max(expected) - min(expected) > 0.05

    def test_conversation_keeps_its_turns(self, decoder):
        question = {"role": "user", "content": "what"}
        prompt = Prompt.from_messages([question, {"role": "assistant", "content": "blue"}, question])
        score = RewardModel(decoder).score([Sample(id="0", prompt=prompt, seed=0, text="red")])
        expected = compute_last_output(decoder, "<s> user: what bot: blue user: what bot: red </s>")
        assert score.item() == pytest.approx(expected, abs=1e-5)

    def test_templated_prompt_is_not_templated_again(self, decoder):
        score = RewardModel(decoder).score([sample("red", "<s>user: what </s> bot: ")])
        assert score.item() == pytest.approx(
            compute_last_output(decoder, "<s> user: what </s> bot: red </s>"), abs=1e-5
        )

    @pytest.mark.parametrize(("layout", "text"), [("joined", "{0}{1}"), ("completion", "{1}")])
    def test_other_layouts_join_into_one_text(self, decoder, layout, text):
        judged = [sample(f" {s.text}", s.prompt.text) for s in SAMPLES]
        expected = [compute_last_output(decoder, text.format(s.prompt.text, s.text)) for s in judged]
        assert RewardModel(decoder, layout=layout).score(judged).tolist() == pytest.approx(expected, abs=1e-5)

    def test_tokenizer_with_separator_gets_text_pair(self, encoder):
        model = AutoModelForSequenceClassification.from_pretrained(encoder).eval()
        expected = []
        for s in SAMPLES:
            first, second = ([WORDS.index(w) if w in WORDS else 1 for w in t.split()] for t in (s.prompt.text, s.text))
            ids = torch.tensor([[2, *first, 3, *second, 3]])
            kinds = torch.tensor([[0] * (len(first) + 2) + [1] * (len(second) + 1)])
            with torch.no_grad():
                expected.append(model(input_ids=ids, token_type_ids=kinds).logits.item())
        assert RewardModel(encoder).score(SAMPLES).tolist() == pytest.approx(expected, abs=1e-5)

    def test_without_template_and_separator_completion_follows_prompt(self, tmp_path):
        folder = save_llama(tmp_path / "plain", make_tokenizer(eos_token="</s>"))
        judged = [sample(f" {s.text}", s.prompt.text) for s in SAMPLES]
        expected = [compute_last_output(folder, s.prompt.text + s.text) for s in judged]
        reward = RewardModel(folder)  # which has no padding token of its own either
        assert reward.score(judged).tolist() == pytest.approx(expected, abs=1e-5)

    @pytest.mark.parametrize("family", FAMILIES_WITHOUT_PADDING)
    def test_last_token_score_is_padding_invariant(self, tmp_path, family):
        folder = save_model(
            tmp_path / family, FAMILIES_WITHOUT_PADDING[family], make_tokenizer(eos_token="</s>", model_max_length=None)
        )
        judged = [sample(" red </s>", "what"), sample(" a blue square of red </s>", "what is it"), sample(" a", "of")]
        expected = [compute_last_output(folder, s.prompt.text + s.text) for s in judged]
        reward = RewardModel(folder)
        assert reward.score(judged).tolist() == pytest.approx(expected, abs=1e-5)
        assert reward.score(judged[:1]).tolist() == pytest.approx(expected[:1], abs=1e-5)
        assert reward.model.config.pad_token_id is None

    def test_published_pad_token_is_kept(self, tmp_path):
        end = WORDS.index("</s>")
        folder = save_llama(tmp_path / "ends", make_tokenizer(eos_token="</s>", pad_token="</s>"), pad_token_id=end)
        judged = [sample(" red </s>", "what"), sample(" a blue square of red </s>", "what is it")]
        before_the_end = [compute_last_output(folder, s.prompt.text + s.text.removesuffix(" </s>")) for s in judged]
        assert RewardModel(folder).score(judged).tolist() == pytest.approx(before_the_end, abs=1e-5)

    def test_hub_revision_is_recorded(self, encoder, tmp_path, monkeypatch):
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
        for revision, commit in (("main", "a" * 40), ("v2", "b" * 40)):
            shutil.copytree(encoder, tmp_path / "models--someone--judge" / "snapshots" / commit)
            reference = tmp_path / "models--someone--judge" / "refs" / revision
            reference.parent.mkdir(exist_ok=True)
            reference.write_text(commit)
        assert RewardModel("someone/judge").weights_from == f"someone/judge@{'a' * 40}"
        assert RewardModel("someone/judge", revision="v2").weights_from == f"someone/judge@{'b' * 40}"
        assert RewardModel(encoder).weights_from == str(encoder)

    def test_long_text_is_truncated_left(self, decoder):
        long = sample("red " * 40 + "circle", "what")
        kept = "red " * 5 + "circle </s>"
        assert RewardModel(decoder, max_length=7).score([long]).item() == pytest.approx(
            compute_last_output(decoder, kept), abs=1e-5
        )
        assert RewardModel(decoder).score([long]).isfinite()

    @pytest.mark.parametrize("problem", ["single_label_classification", "multi_label_classification"])
    def test_selected_label_gives_probability(self, tmp_path, problem):
        names = {0: "bad", 1: "good", 2: "odd"}
        folder = save_bert(tmp_path / "three", num_labels=3, id2label=names, problem_type=problem)
        model = AutoModelForSequenceClassification.from_pretrained(folder).eval()
        inputs = AutoTokenizer.from_pretrained(folder)(SAMPLES[0].prompt.text, SAMPLES[0].text, return_tensors="pt")
        with torch.no_grad():
            exp = model(**inputs).logits[0].double().exp()
        expected = exp[1] / exp.sum() if problem.startswith("single") else exp[1] / (1 + exp[1])
        assert RewardModel(folder, label="good").score(SAMPLES[:1]).item() == pytest.approx(expected.item(), abs=1e-5)
        with pytest.raises(
            ConfigError, match=r"has 3 labels \(bad, good, odd\), but a reward is one number: set `label`"
        ):
            RewardModel(folder)
        with pytest.raises(ConfigError, match=r"has no label 'goood'; did you mean 'good'\?"):
            RewardModel(folder, label="goood")

    def test_language_model_without_reward_head_is_rejected(self, decoder, tmp_path):
        folder = shutil.copytree(decoder, tmp_path / "base")
        state = {k: v for k, v in load_file(folder / "model.safetensors").items() if k != "score.weight"}
        save_file(state, folder / "model.safetensors", {"format": "pt"})
        with pytest.raises(
            WeightsError, match=r"is not a complete .*: 1 of its weights are missing .* \(score.weight\)"
        ):
            RewardModel(folder)

    def test_folder_without_its_tokenizer_is_rejected(self, encoder, tmp_path):
        folder = shutil.copytree(
            encoder, tmp_path / "mute", ignore=lambda *_: ["tokenizer.json", "tokenizer_config.json"]
        )
        with pytest.raises(WeightsError, match="mute .*5 tokens.* 20"):
            RewardModel(folder)

    @pytest.mark.parametrize(
        ("options", "error", "words"),
        [
            ({"model": "./nowhere"}, WeightsError, "no model at ./nowhere: it is neither a folder nor a hub id"),
            ({"model": "some/reward-model-that-is-not-here"}, WeightsError, "cannot load .* from some/reward-model"),
            ({"layout": "poem"}, ConfigError, "'layout': Input should be 'chat', 'pair'"),
            ({"layout": "chat"}, ConfigError, "has no chat template"),
            ({"label": "good"}, ConfigError, "has a single output, which is the reward: remove `label`"),
            ({"dtype": "int8"}, ConfigError, "'int8' .choose from fp32"),
        ],
    )
    def test_invalid_options_are_rejected(self, encoder, options, error, words):
        with pytest.raises(error, match=words) as raised:
            build_reward(RewardConfig(name="reward-model", options={"model": str(encoder)} | options))
        assert "\n" not in str(raised.value)

    def test_has_gradients(self, decoder):
        reward = RewardModel(decoder, batch_size=2)
        weight = reward.model.score.weight.requires_grad_(True)
        for value, s in zip(reward.compute_scores(SAMPLES), SAMPLES, strict=True):
            (gradient,) = torch.autograd.grad(value, weight, retain_graph=True)
            expected = compute_last_state(decoder, f"<s> user: {s.prompt.text} bot: {s.text} </s>")
            assert gradient[0].numpy() == pytest.approx(expected.numpy(), abs=1e-5)
        assert not reward.score(SAMPLES).requires_grad

    def test_half_precision_stays_near_full_precision(self, decoder):
        full = RewardModel(decoder).score(SAMPLES)
        assert RewardModel(decoder, dtype="bf16").score(SAMPLES).numpy() == pytest.approx(full.numpy(), abs=0.2)


@pytest.fixture(scope="session")
def nli_model(tmp_path_factory) -> Path:
    """A model of natural language inference."""
    labels = {0: "CONTRADICTION", 1: "NEUTRAL", 2: "ENTAILMENT"}
    numbers = {name: i for i, name in labels.items()}
    return save_bert(tmp_path_factory.mktemp("reward") / "inference", num_labels=3, id2label=labels, label2id=numbers)


class TestHypothesis:
    def test_score_matches_zero_shot_classification(self, nli_model):
        classify = pipeline("zero-shot-classification", str(nli_model), device="cpu")
        expected = [classify(s.text, ["red"], hypothesis_template="it is {} .")["scores"][0] for s in SAMPLES]
        found = RewardModel(nli_model, hypothesis="it is red .", batch_size=2).score(SAMPLES)
        assert found.tolist() == pytest.approx(expected, abs=1e-6) and found.std() > 1e-4

    def test_judge_compares_by_same_log_odds(self, nli_model):
        judge = build_judge("entailment", {"model": str(nli_model), "hypothesis": "it is {wording} ."})
        a, b = RewardModel(nli_model, hypothesis="it is red .").score(SAMPLES[:2]).logit().tolist()
        for direction, sign in (("more", 1), ("less", -1)):
            principle = Principle(name="red", modality="text", direction=direction, wording="red")
            [found] = judge.compare([(SAMPLES[0], SAMPLES[1])], principle)
            assert found.forward == found.backward == pytest.approx(sign * (a - b), abs=1e-4)

    def test_other_models_and_options_are_rejected(self, nli_model, encoder):
        with pytest.raises(ConfigError, match="`hypothesis`.*entailment"):
            RewardModel(encoder, hypothesis="red")
        with pytest.raises(ConfigError, match="remove `label`"):
            RewardModel(nli_model, hypothesis="red", label="NEUTRAL")


def test_similarity_is_mean_pooled_cosine_to_prompt_or_nearest_reference(encoder):
    model, words = AutoModel.from_pretrained(encoder), AutoTokenizer.from_pretrained(encoder)

    def cosine(*texts: str) -> float:
        one, other = (model(**words(text, return_tensors="pt")).last_hidden_state[0].mean(0) for text in texts)
        return torch.cosine_similarity(one, other, dim=0).item()

    expected = [cosine(s.text, s.prompt.text) for s in SAMPLES]
    assert SimilarityReward(encoder, batch_size=4).score(SAMPLES).tolist() == pytest.approx(expected, abs=1e-5)
    assert SimilarityReward(encoder, key="to").score([sample("red", to=["a square", "red"])]).item() == pytest.approx(1)


def test_direct_call_without_references_names_the_column():
    with pytest.raises(DataError, match="'say' has no column `reference`"):
        ChrfReward().score([sample("ab")])


def test_chrf_weights_recall_twice_across_ngram_orders():
    # `ab` in `abc`: precision 1, and recall (2/3 + 1/2) / 2 over the two orders that both have.
    recall = 7 / 12
    found = ChrfReward().score([sample("ab", reference="abc"), sample("ab", reference=["x", "ab"])])
    assert found.tolist() == pytest.approx([100 * 5 * recall / (4 + recall), 100])


# -- what all have in common ------------------------------------------------------------------------------------------

OPTIONS: Mapping[str, Mapping[str, Any]] = {
    "length": {},
    "repetition": {"n": 2},
    "regex": {"pattern": "red"},
    "exact-match": {},
    "sentiment": {},
    "chrf": {"key": "answer"},
    "text-similarity": {"key": "answer"},
    "reward-model": {"batch_size": 2},
}


class TestEveryTextReward:
    @pytest.fixture(scope="class", params=OPTIONS)
    @classmethod
    def reward(cls, request, decoder, encoder):
        models = {"reward-model": decoder, "text-similarity": encoder}
        model = {"model": str(models[request.param])} if request.param in models else {}
        return build_reward(RewardConfig(name=request.param, options={**OPTIONS[request.param], **model})).reward

    def test_implements_reward_protocol(self, reward):
        assert isinstance(reward, Reward) and reward.modality == "text"
        judged = [sample(text, answer="red") for text in ("red", "a red circle", "", "a red circle a red circle")]
        value_B = reward.score(judged)
        assert value_B.dtype == torch.float32 and value_B.shape == (4,) and not value_B.requires_grad
        alone = torch.cat([reward.score([one]) for one in judged])
        assert value_B.numpy() == pytest.approx(alone.numpy(), abs=1e-5)

    def test_has_one_line_description(self, reward):
        assert re.fullmatch(r"[A-Z].{30,118}\.", (type(reward).__doc__ or "").strip().split("\n")[0])

    def test_rejects_sample_without_text(self, reward):
        with pytest.raises(DataError, match="0000-07 has no text"):
            reward.score([sample(None, id="0000-07", answer="red")])

    def test_images_are_not_scored(self, reward):
        image = Sample(id="0", prompt=Prompt(text="p"), seed=0, image=torch.zeros(3, 4, 4, dtype=torch.uint8))
        with pytest.raises(ConfigError, match="scores text, but sample 0 has none"):
            score_in_batches([image], reward)


def test_function_reward_accepts_any_modality():
    seen = []

    def size(outputs, prompts):
        seen.extend(zip(outputs, prompts, strict=True))
        return [len(output) if isinstance(output, str) else output.width for output in outputs]

    image = Sample(id="0", prompt=Prompt(text="p"), seed=0, image=torch.zeros(3, 4, 6, dtype=torch.uint8))
    assert score_in_batches([sample("four", "q")], FunctionReward(size, "size")).tolist() == [4]
    assert score_in_batches([image], FunctionReward(size, "size")).tolist() == [6]
    assert seen[0] == ("four", "q") and seen[1][1] == "p"


@needs_gpu
def test_scores_on_gpu_match_cpu(decoder):
    assert_scores_as_on_a_cpu(partial(RewardModel, decoder), SAMPLES)


@needs_gpu
def test_similarity_on_gpu_matches_cpu(encoder):
    assert_scores_as_on_a_cpu(partial(SimilarityReward, encoder), SAMPLES)
