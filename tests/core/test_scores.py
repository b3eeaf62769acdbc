"""Every kind of reward may return its scores in any of the forms that people write."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import torch

from raftdiff.core.errors import ConfigError
from raftdiff.core.reward import Reward, SampleReward, WeightedReward, convert_scores
from raftdiff.reward_models.function import DifferentiableFunction, FunctionReward
from raftdiff.reward_models.scoring import _score_batch, compute_differentiable_reward
from support import gpu
from support.data import make_samples
from support.tiny_runs import make_tiny_pipeline

FORMS = {
    "squeezed": lambda score_B: score_B.squeeze(),
    "squeezed list": lambda score_B: score_B.squeeze().tolist(),
    "column": lambda score_B: score_B[:, None],
    "keepdim": lambda score_B: score_B[:, None, None, None],
    "0-d tensors": list,
    "bf16": lambda score_B: score_B.bfloat16(),
    "requires grad": lambda score_B: score_B.requires_grad_(),
    "NumPy scalars": lambda score_B: list(score_B.half().numpy()),
    "squeezed array": lambda score_B: score_B.numpy().squeeze(),
    "negative strides": lambda score_B: score_B.flip(0).numpy()[::-1],
    "iterator": lambda score_B: map(float, score_B),
}


@pytest.mark.parametrize("num_samples", [1, 2])
@pytest.mark.parametrize("form", FORMS)
def test_functions_and_classes_may_return_any_form(form, num_samples):
    def score(samples, prompts=None):
        return FORMS[form](torch.tensor([0.5, 2.0][:num_samples]))

    class Custom(Reward):
        name = "custom"

        def score(self, samples):
            return score(samples)

    for reward in (FunctionReward(score), DifferentiableFunction(score), Custom()):
        score_B = _score_batch(make_samples(num_samples), reward).value_N
        torch.testing.assert_close(score_B, torch.tensor([0.5, 2.0][:num_samples]))
        assert not score_B.requires_grad


@pytest.mark.parametrize("form", ["squeezed", "column", "keepdim", "0-d tensors"])
def test_scores_keep_their_gradients(form):
    reward = DifferentiableFunction(lambda images, prompts: FORMS[form](images.sum((1, 2, 3))))
    images = torch.zeros(1, 3, 2, 2, requires_grad=True)
    compute_differentiable_reward([WeightedReward(reward=reward)], "sum", {}, images, ["a"]).sum().backward()
    assert torch.equal(images.grad, torch.ones_like(images))


def test_sample_reward_may_return_tensors_and_none():
    scores = iter([torch.tensor([[0.5]], requires_grad=True), None, np.float32(2)])

    class Custom(SampleReward):
        name = "custom"

        def score_sample(self, sample):
            return next(scores)

    torch.testing.assert_close(Custom().score(make_samples(3)), torch.tensor([0.5, torch.nan, 2]), equal_nan=True)


def test_missing_return_is_not_score_of_one_sample():
    with pytest.raises(ConfigError, match="'mine' returned NoneType"):
        convert_scores(None, 1, "mine")


def test_differentiable_function_is_named_after_any_callable():
    assert DifferentiableFunction(partial(gpu.measure_redness)).name == "measure_redness"
    assert DifferentiableFunction(torch.nn.Identity()).name == "Identity"
    assert DifferentiableFunction(lambda images, prompts: images).name == "lambda"


@pytest.mark.gpu
def test_differentiable_function_always_gets_images_on_gpu(tmp_path):
    calls = set()

    def redness(images, prompts):
        calls.add((images.device.type, images.dtype, images.requires_grad))
        return gpu.measure_redness(images, prompts)

    pipeline = make_tiny_pipeline().to(gpu.GPU, torch.bfloat16)
    gpu.align_briefly(pipeline, tmp_path, reward=DifferentiableFunction(redness), algorithm="reward-gradient")
    assert calls == {("cuda", torch.float32, False), ("cuda", torch.float32, True)}
