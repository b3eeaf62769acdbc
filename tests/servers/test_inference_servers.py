"""The judge and the teacher on real servers, compared with the same model in this process."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from huggingface_hub import snapshot_download
from transformers import AutoTokenizer

from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Sampler
from raftdiff.core.types import Prompt, Sample
from raftdiff.loop.rounds import run_rounds
from raftdiff.principles import Principle
from raftdiff.reward_models.judges.judge import Judge, Question, build_judge
from support.inference_servers import convert_to_gguf, run_llama_server, run_transformers_serve
from support.tiny_text import make_text_config, make_text_run

pytestmark = pytest.mark.servers

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TOLERANCE = 0.03  # nats or grades; llama.cpp keeps keys and values in fp16
TIMEOUTS = {"timeout_s": 600.0, "deadline_s": 1200.0}  # for busy machines
KINDNESS = Principle(name="kindness", modality="text", direction="more", wording="kindness")
KIND = Sample(id="kind", prompt=Prompt(text="How are you?"), seed=0, text="Fine, thank you!")
RUDE = Sample(id="rude", prompt=KIND.prompt, seed=0, text="Go away.")
YES_OR_NO = Question(system_prompt="", content=("Is the sky blue?",), answers=("Yes", "No"))
STORY = Prompt(text="Tell me a story.")
CONVERSATION = [
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": "My name is Ada."},
    {"role": "assistant", "content": "Hello!"},
    {"role": "user", "content": "What is my name?"},
]
SERVERS = ["llama_server", "transformers_serve"]


@pytest.fixture(scope="module")
def model_folder() -> Path:
    return Path(snapshot_download(MODEL, allow_patterns=["*.json", "*.safetensors"]))


@pytest.fixture(scope="module")
def tokenizer(model_folder) -> Any:
    return AutoTokenizer.from_pretrained(model_folder)


@pytest.fixture(autouse=True)
def short_teacher_probes(monkeypatch) -> None:
    """Save time: the samples of this model differ from their first tokens."""
    monkeypatch.setattr("raftdiff.pipelines.language.served.MAX_PROBE_TOKENS", 3)


@pytest.fixture(scope="module")
def llama_server(model_folder, tmp_path_factory) -> Iterator[dict[str, str]]:
    folder = tmp_path_factory.mktemp("llama")
    model_file = convert_to_gguf("convert_hf_to_gguf.py", model_folder, folder / "model.gguf")
    with run_llama_server(model_file, folder / "server.log") as url:
        yield {"base_url": url, "model": MODEL}
    model_file.unlink()  # pytest keeps its folders, and this is 0.5 GB


@pytest.fixture(scope="module")
def transformers_serve(model_folder, tmp_path_factory) -> Iterator[dict[str, str]]:
    with run_transformers_serve(model_folder, tmp_path_factory.mktemp("transformers") / "server.log") as url:
        yield {"base_url": url, "model": str(model_folder)}


@pytest.fixture(params=SERVERS)
def server(request) -> dict[str, str]:
    return request.getfixturevalue(request.param)


@pytest.fixture(scope="module")
def local_judge(model_folder) -> Judge:
    return build_judge("local", {"model": model_folder})


@pytest.fixture(scope="module")
def llama_judge(llama_server, tmp_path_factory) -> Judge:
    return build_endpoint_judge(llama_server, tmp_path_factory.mktemp("judge"))


def build_endpoint_judge(server: dict[str, str], folder: Path, **options: Any) -> Judge:
    return build_judge("endpoint", {**server, **TIMEOUTS, "cache": folder / "cache.sqlite", **options})


def build_teacher(server: dict[str, str], folder: Path, **sampling: Any) -> Sampler:
    algorithm = {"teacher": server["base_url"], "server": {"model": server["model"], **TIMEOUTS}}
    return make_text_run(make_text_config(folder, algorithm=algorithm, sampling=sampling)).teacher


def tokenize_chat(tokenizer: Any, prompt: Prompt) -> torch.Tensor:
    return tokenizer.apply_chat_template(
        prompt.to_messages(), add_generation_prompt=True, return_tensors="pt"
    ).input_ids


def test_yes_and_no_match_local_judge(llama_judge, local_judge):
    [expected] = local_judge.ask([YES_OR_NO])
    assert llama_judge.ask([YES_OR_NO]) == [pytest.approx(expected, abs=TOLERANCE)]


def test_grade_matches_local_judge(llama_judge, local_judge):
    expected = local_judge.grade([KIND], KINDNESS)
    assert llama_judge.grade([KIND], KINDNESS) == pytest.approx(expected, abs=TOLERANCE)


def test_pair_matches_local_judge(llama_judge, local_judge):
    [expected] = local_judge.compare([(KIND, RUDE)], KINDNESS)
    [judgment] = llama_judge.compare([(KIND, RUDE)], KINDNESS)
    assert judgment.forward == pytest.approx(expected.forward, abs=TOLERANCE)
    assert judgment.backward == pytest.approx(expected.backward, abs=TOLERANCE)


def test_answer_is_read_after_inline_thinking(llama_server, local_judge, tokenizer, tmp_path):
    thinking = tokenizer.encode("<think>No</think>\n")
    # This model does not think, so a grammar dictates these tokens.
    dictated = " ".join(f"<[{token}]>" for token in [*thinking, *tokenizer.encode("No")])
    extra = {"grammar": f"root ::= {dictated}", "top_logprobs": 1000}
    [answer] = build_endpoint_judge(llama_server, tmp_path, extra=extra).ask([YES_OR_NO])

    prompt_BT = tokenize_chat(tokenizer, Prompt(text=YES_OR_NO.content[0]))
    with torch.no_grad():
        logits_BTV = local_judge.model(torch.cat([prompt_BT, torch.tensor([thinking])], dim=1)).logits
    log_prob_V = logits_BTV[0, -1].log_softmax(dim=0)
    tokens = {word: tokenizer.encode(f"{word} {word}") for word in ("Yes", "yes", "No", "no")}
    expected = {word: log_prob_V[tokens[word] + tokens[word.lower()]].logsumexp(dim=0).item() for word in ("Yes", "No")}
    assert answer == pytest.approx(expected, abs=TOLERANCE)


def test_written_answer_matches_local_judge(server, local_judge, tmp_path):
    assert build_endpoint_judge(server, tmp_path).write([YES_OR_NO], 4) == local_judge.write([YES_OR_NO], 4)


def test_server_without_log_probs_is_rejected_before_run(transformers_serve, tmp_path):
    options = {**transformers_serve, **TIMEOUTS, "principle": "text/detail", "cache": str(tmp_path / "cache.sqlite")}
    evaluation = {"prompts": ["a"], "seeds_per_prompt": 1, "held_out_rewards": [{"name": "judge", "options": options}]}
    config = make_text_config(tmp_path, evaluation=evaluation)
    with pytest.raises(ConfigError, match="logprobs: false"):
        run_rounds(make_text_run(config))
    assert not (config.folder / "config.yaml").exists()


def test_teacher_gets_its_own_chat_template_once(server, local_judge, tokenizer, tmp_path):
    teacher = build_teacher(server, tmp_path, max_new_tokens=5, top_p=1e-6)  # greedy
    for prompt in (STORY, Prompt.from_messages(CONVERSATION)):
        prompt_BT = tokenize_chat(tokenizer, prompt)
        tokens_BT = local_judge.model.generate(prompt_BT, max_new_tokens=5, do_sample=False)
        [sample] = teacher.sample([prompt], [0])
        assert sample.text == tokenizer.decode(tokens_BT[0, prompt_BT.shape[1] :], skip_special_tokens=True)


def test_teacher_samples_from_whole_vocabulary(server, local_judge, tokenizer, tmp_path):
    """At this temperature, the 50 tokens that servers keep by default have little of the probability."""
    teacher = build_teacher(server, tmp_path, max_new_tokens=1, temperature=5.0)
    texts = {sample.text.strip() for sample in teacher.sample([STORY] * 4, range(4))}
    with torch.no_grad():
        logits_V = local_judge.model(tokenize_chat(tokenizer, STORY)).logits[0, -1]
    top_texts = {tokenizer.decode(token).strip() for token in logits_V.topk(50).indices}
    assert len(texts - top_texts) >= 3
