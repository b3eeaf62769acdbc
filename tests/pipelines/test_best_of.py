"""Best-of-N: the candidates drawn, what they are ranked by, the pipeline that gives the best, and the command."""

from __future__ import annotations

import copy
import io
import json
import math
from functools import partial

import numpy as np
import pytest
import torch
from diffusers import DDIMScheduler
from diffusers.pipelines.stable_diffusion import StableDiffusionPipelineOutput
from PIL import Image
from rich.console import Console

import raftdiff
from raftdiff.assembly.best_of_n import generate_candidates, select_best
from raftdiff.assembly.rewards import assign_reward_names
from raftdiff.cli.best_of_n import build_results_table, format_summary
from raftdiff.core.errors import ConfigError, ScoringError
from raftdiff.core.reward import Reward, WeightedReward
from raftdiff.core.types import Prompt, Sample
from raftdiff.functional.best_of_n import compute_kl_bound
from raftdiff.reward_models.combined import score_candidates
from raftdiff.reward_models.function import FunctionReward
from support.cli import run_cli, run_cli_failing
from support.tiny_runs import ThreeWeights, make_tiny_pipeline, redness

PROMPTS = [Prompt(text="a red circle"), Prompt(text="a blue square")]


def make_weighted_reward(function, name: str = "made", weight: float = 1.0) -> WeightedReward:
    return WeightedReward(reward=FunctionReward(function, name), weight=weight)


def make_scripted_reward(*values: float | None) -> WeightedReward:
    """A reward that gives these values, in the order in which it sees the samples."""
    left = list(values)
    return make_weighted_reward(lambda images, prompts: [left.pop(0) for _ in images])


def make_gray_sample(level: int) -> Sample:
    return Sample(id=str(level), prompt=PROMPTS[0], seed=level, image=torch.full((3, 4, 4), level, dtype=torch.uint8))


def brightness(images, prompts) -> list[float]:
    return [float(image.getpixel((0, 0))[0]) for image in images]


# ------------------------------------------------------------------------------------------------ ranking


def test_single_reward_ranks_by_raw_value():
    assert [
        s.reward
        for s in score_candidates(
            [make_gray_sample(10), make_gray_sample(30)], [make_weighted_reward(brightness, weight=5.0)]
        )
    ] == [
        10.0,
        30.0,
    ]
    assert [
        s.reward
        for s in score_candidates(
            [make_gray_sample(10), make_gray_sample(30)], [make_weighted_reward(brightness, weight=-5.0)]
        )
    ] == [
        -10.0,
        -30.0,
    ]


def test_several_rewards_rank_by_standardized_mean():
    rewards = [
        make_weighted_reward(brightness, "light"),
        make_weighted_reward(lambda images, prompts: [7.0, 5.0], "other", 3.0),
    ]
    scored = score_candidates([make_gray_sample(10), make_gray_sample(30)], rewards)  # standardized: -1 and 1; 1 and -1
    assert [s.reward for s in scored] == pytest.approx([(-1 + 3) / 4, (1 - 3) / 4])
    assert [dict(s.scores) for s in scored] == [{"light": 10.0, "other": 7.0}, {"light": 30.0, "other": 5.0}]


def test_reward_mapping_keeps_names_and_weights():
    class Made(Reward):
        name, modality = "jpeg", "image"

        def score(self, samples):
            return torch.zeros(len(samples))

        def __call__(self, images, prompts):
            return [0.0] * len(images)

    def jpeg(images, prompts):
        return [1.0] * len(images)

    made, first, second = Made(), lambda images, prompts: [2.0], lambda images, prompts: [3.0]
    bound = partial(jpeg, prompts=None)
    names, live = assign_reward_names([jpeg, "jpeg", made, first, second, bound, print])
    assert names == ["jpeg-2", "jpeg", "jpeg-3", "lambda", "lambda-2", "jpeg-4", "print"]
    assert "jpeg" not in live and live["jpeg-3"] is made
    one = [make_gray_sample(0)]
    assert [live[name].score(one).tolist() for name in ("jpeg-2", "lambda", "lambda-2")] == [[1.0], [2.0], [3.0]]


def test_best_of_takes_mapping_of_functions(pipe):
    weights = {"jpeg": 0.0, (lambda images, prompts: [5.0, 1.0]): 1.0, (lambda images, prompts: [1.0, 2.0]): -3.0}
    output = raftdiff.best_of(pipe, weights, n=2, batch_size=2)("a red circle", generator=make_generator(), **ARGUMENTS)
    assert list(output.rewards) == [pytest.approx(1.0)]  # both deviations are 1; the fractions are 1/4 and 3/4
    with pytest.raises(ConfigError, match=r"best_of\(\): weight: Input should be a valid number.*found 'much'"):
        raftdiff.best_of(pipe, {"jpeg": "much"}, n=2)


def test_all_candidates_failing_raises():
    with pytest.raises(ScoringError, match="none of the 2 candidates could be scored"):
        score_candidates([make_gray_sample(10), make_gray_sample(30)], [make_scripted_reward(None, None)])


# ------------------------------------------------------------------------------------------------ drawing


def test_groups_use_consecutive_seeds_and_return_best():
    rewards = [make_scripted_reward(0, 5, 1, 9, 2, 3, 4, 4, 3, 8, 7, 6)]
    groups = generate_candidates(ThreeWeights(), PROMPTS, rewards, n=3, groups_per_prompt=2, first_seed=10)
    seeds = [[s.sample.seed for s in group.samples] for group in groups]
    assert seeds == [[10, 11, 12], [13, 14, 15]] * 2
    found = select_best(groups)
    assert [(one.scored.sample.prompt.text, one.scored.sample.seed) for one in found] == [
        ("a red circle", 11),
        ("a red circle", 13),
        ("a blue square", 10),  # the first of equals
        ("a blue square", 13),
    ]
    alone = ThreeWeights().sample([PROMPTS[0]], [11])[0]
    assert torch.equal(found[0].scored.sample.image, alone.image)
    assert found[0].record == {
        "scores": {"made": 5.0},
        "reward": 5.0,
        "candidates": 3,
        "scored": 3,
        "mean_reward": 2.0,
        "worst_reward": 0.0,
    }


def test_failed_score_is_missing_and_not_zero():
    groups = generate_candidates(
        ThreeWeights(), PROMPTS, [make_scripted_reward(-4, None, -2, None, None, None)], n=3, groups_per_prompt=1
    )
    (only,) = select_best(groups)  # nothing of the second prompt could be scored
    assert only.scored.sample.seed == 2
    assert only.record | {"scores": {}} == {
        "scores": {},
        "reward": -2.0,
        "candidates": 3,
        "scored": 2,
        "mean_reward": -3.0,
        "worst_reward": -4.0,
    }
    skipped = "1 of 2 images skipped because no candidate has a score"
    assert f"6 candidates, 4 without a score, {skipped}" in format_summary(groups)


def test_invalid_image_is_never_best():
    policy = ThreeWeights(invalid=["a red circle"])
    groups = generate_candidates(
        policy, PROMPTS, [make_scripted_reward(1, 2)], n=2, groups_per_prompt=1
    )  # which sees those of the other prompt alone
    assert [one.scored.sample.prompt.text for one in select_best(groups)] == ["a blue square"]
    with pytest.raises(ScoringError, match="invalid sample: black image"):
        generate_candidates(policy, PROMPTS[:1], [make_scripted_reward()], n=2, groups_per_prompt=1)


def test_table_compares_best_with_all():
    reward = make_scripted_reward(1, 3, 5, 5, 1, 3, 5, 5)
    found = select_best(generate_candidates(ThreeWeights(), PROMPTS, [reward], n=2, groups_per_prompt=2))
    console = Console(width=200, file=io.StringIO())
    console.print(build_results_table(found))
    # Both prompts gain 1 and 0 with the same seeds, so the interval is 0.5 plus or minus 12.706 standard errors of 0.5.
    assert console.file.getvalue().split("\n")[1].split() == ["made", "3.5", "4", "+0.5", "-5.853", "to", "6.853"]


def test_reward_named_combined_keeps_its_own_row():
    named = WeightedReward(reward=FunctionReward(lambda images, prompts: [10] * len(images), "combined"), weight=1.0)
    found = select_best(
        generate_candidates(
            ThreeWeights(), PROMPTS, [named, make_scripted_reward(1, 3, 5, 5)], n=2, groups_per_prompt=1
        )
    )
    console = Console(width=200, file=io.StringIO())
    console.print(build_results_table(found))
    assert console.file.getvalue().split("\n")[1].split()[:3] == ["combined", "10", "10"]


def test_kl_bound_is_tight_without_ties():
    assert compute_kl_bound(8) == pytest.approx(1.204442, abs=1e-6)
    for outcomes, slack in ((3, 0.5), (100_000, 1e-3)):  # uniform, each with a reward of its own
        mass = np.diff(np.linspace(0, 1, outcomes + 1) ** 8)  # the best of 8 is outcome i
        divergence = float((mass[mass > 0] * np.log(outcomes * mass[mass > 0])).sum())
        assert compute_kl_bound(8) - slack < divergence < compute_kl_bound(8)


# ------------------------------------------------------------------------------------------------ the pipeline


@pytest.fixture(scope="module")
def pipe():
    made = make_tiny_pipeline()
    made.set_progress_bar_config(disable=True)
    return made


ARGUMENTS = {"num_inference_steps": 2, "guidance_scale": 1.0}


def make_generator() -> torch.Generator:
    return torch.Generator().manual_seed(3)


@pytest.mark.integration
def test_output_is_best_of_stock_pipeline_outputs(pipe):
    texts, generator = [p.text for p in PROMPTS], make_generator()
    drawn = [pipe(texts, generator=generator, **ARGUMENTS).images for _ in range(4)]
    values = np.array([redness(images, texts) for images in drawn])
    output = raftdiff.best_of(pipe, redness, n=4)(texts, generator=make_generator(), **ARGUMENTS)
    assert type(output) is StableDiffusionPipelineOutput
    assert output.rewards == values.max(0).tolist()
    assert len(set(values[:, 0])) > 1
    for i, k in enumerate(values.argmax(0)):
        assert np.array_equal(output.images[i], drawn[k][i])


@pytest.mark.parametrize("output_type", ["pil", "np", "pt"])
def test_choice_is_independent_of_output_type(pipe, output_type):
    wrapped = raftdiff.best_of(pipe, redness, n=3)
    plain = wrapped("a red circle", generator=make_generator(), **ARGUMENTS)
    (images, unsafe) = wrapped(
        "a red circle", generator=make_generator(), output_type=output_type, return_dict=False, **ARGUMENTS
    )
    assert type(images) is {"pil": list, "np": np.ndarray, "pt": torch.Tensor}[output_type] and unsafe is None
    pixels = np.asarray(images[0].permute(1, 2, 0) if output_type == "pt" else images[0])
    expected = np.asarray(plain.images[0])
    assert np.array_equal(pixels if output_type == "pil" else (pixels * 255).round(), expected)


@pytest.mark.parametrize("each", [1, 2])
@pytest.mark.parametrize("batch_size", [1, 2, 3])
def test_candidates_of_one_call_stay_with_their_prompt(pipe, batch_size, each):
    seen: list[str] = []

    def red_or_blue(images, prompts):
        seen.extend(prompts)
        return [red if "red" in prompt else -red for red, prompt in zip(redness(images, prompts), prompts, strict=True)]

    wrapped = raftdiff.best_of(pipe, red_or_blue, n=3, batch_size=batch_size)
    output = wrapped([p.text for p in PROMPTS], num_images_per_prompt=each, generator=make_generator(), **ARGUMENTS)
    assert seen == ["a red circle"] * 3 * each + ["a blue square"] * 3 * each
    reds = redness(output.images, [])
    assert output.rewards == reds[:each] + [-red for red in reds[each:]]


class GrayPipeline:
    """A pipeline that makes gray images, one for each prompt, of the levels and safety verdicts it is given."""

    def __init__(self, *drawn: tuple[int, bool]):
        self.drawn = list(drawn)

    def __call__(self, prompt, generator=None):
        made = [self.drawn.pop(0) for _ in ([prompt] if isinstance(prompt, str) else prompt)]
        images = [Image.new("RGB", (4, 4), (level,) * 3) for level, _ in made]
        return StableDiffusionPipelineOutput(images=images, nsfw_content_detected=[unsafe for _, unsafe in made])


def test_output_fields_follow_valid_choice():
    pipeline = GrayPipeline((200, True), (50, False), (0, False), (90, False))
    darkest = FunctionReward(lambda images, prompts: [-v for v in brightness(images, prompts)], "dark")
    output = raftdiff.best_of(pipeline, darkest, n=4)("a red circle")
    assert (output.rewards, output.nsfw_content_detected) == ([-50.0], [False])
    assert output.images[0].getpixel((0, 0)) == (50, 50, 50)


def test_unscored_group_returns_first_candidate_with_warning(caplog):
    pipeline = GrayPipeline((200, True), (50, False), (190, True), (90, False))
    output = raftdiff.best_of(pipeline, FunctionReward(brightness, "light"), n=2)(["a red circle", "a blue square"])
    assert math.isnan(output.rewards[0]) and output.rewards[1] == 90.0
    assert [image.getpixel((0, 0))[0] for image in output.images] == [200, 90]
    assert output.nsfw_content_detected == [True, False]
    assert "1 of 2 images have no reward" in caplog.text


def test_wrapper_delegates_to_pipeline():
    pipe = make_tiny_pipeline()
    wrapped = raftdiff.best_of(pipe, redness, n=2)
    assert wrapped.unet is pipe.unet and wrapped.to("cpu") is wrapped
    wrapped.scheduler = scheduler = DDIMScheduler()
    assert pipe.scheduler is scheduler
    wrapped.n = 5
    assert (wrapped.n, hasattr(pipe, "n")) == (5, False)
    assert copy.copy(wrapped).pipeline is pipe
    with pytest.raises(AttributeError, match="nothing_of_the_kind"):
        _ = wrapped.nothing_of_the_kind


def test_rewards_may_be_names_with_weights(pipe):
    by_size = raftdiff.best_of(pipe, {"jpeg": -1.0}, n=3)("a red circle", generator=make_generator(), **ARGUMENTS)
    by_simplicity = raftdiff.best_of(pipe, "jpeg", n=3)("a red circle", generator=make_generator(), **ARGUMENTS)
    assert by_size.rewards[0] > 0 > by_simplicity.rewards[0] >= -by_size.rewards[0]


# --------------------------------------------------------------------------------------------------------- errors


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (
            lambda pipe: raftdiff.best_of(pipe, redness, n=1),
            "the best of 1 leaves nothing to choose from; set 2 candidates or more",
        ),
        (lambda pipe: raftdiff.best_of(pipe, redness, batch_size=0), "batch_size of best-of-n is 0; give 1 or more"),
        (lambda pipe: raftdiff.best_of(pipe, "clp"), "unknown reward 'clp'; did you mean 'clip'?"),
        (lambda pipe: raftdiff.best_of(pipe, {}), "no reward has a weight other than 0"),
        (lambda pipe: raftdiff.best_of(pipe, 3), "3 is neither a registered name, nor a callable, nor a Reward"),
        (lambda pipe: raftdiff.best_of(pipe, redness)(), "give `prompt`, not its embeddings"),
        (lambda pipe: raftdiff.best_of(pipe, redness)("a", latents=torch.zeros(1)), "give a `generator` instead"),
        (lambda pipe: raftdiff.best_of(pipe, redness)("a", output_type="latent"), "output_type 'pil', 'np' or 'pt'"),
    ],
)
def test_invalid_arguments_are_rejected(pipe, make, message):
    with pytest.raises(ConfigError) as error_message:
        make(pipe)
    assert message in str(error_message.value) and "\n" not in str(error_message.value)


@pytest.mark.integration
def test_command_rejects_incomplete_options(tmp_path):
    sample = ("sample", "--prompts", "a red circle", "--output", tmp_path / "images")
    assert "the best of 1 leaves nothing" in run_cli_failing(*sample, "--best-of", 1, "--reward", "jpeg")
    assert "--best-of 8 needs a --reward" in run_cli_failing(*sample, "--best-of", 8)
    assert "add --best-of N" in run_cli_failing(*sample, "--reward", "jpeg")
    assert "for one of the given rewards" in run_cli_failing(*sample, "--option", "jpeg.quality=50")
    assert "did you mean 'jpeg'?" in run_cli_failing(*sample, "--best-of", 8, "--reward", "jpg")
    assert not (tmp_path / "images").exists()


# ------------------------------------------------------------------------------------------------ the command


@pytest.mark.integration
def test_command_keeps_best_of_same_samples(tmp_path):
    make_tiny_pipeline().save_pretrained(tmp_path / "model")
    prompts = tmp_path / "prompts.txt"
    prompts.write_text("a red circle\na blue square\n", encoding="utf-8")
    sample = ("sample", "--model", tmp_path / "model", "--prompts", prompts, "--steps", 2, "--guidance", 1)
    assert run_cli(*sample, "--seeds", 6, "--output", tmp_path / "all").code == 0
    result = run_cli(*sample, "--seeds", 2, "--best-of", 3, "--reward", "jpeg", "--output", tmp_path / "best")
    assert result.code == 0, result.err
    assert "12 candidates; KL(best of 3 || model) <= log 3 - 2/3 = 0.432 nats" in result.out

    def rows(name: str) -> list[dict]:
        return [json.loads(line) for line in (tmp_path / name / "metadata.jsonl").read_text().splitlines()]

    best_rows, all_rows = rows("best"), rows("all")
    assert [row["text"] for row in best_rows] == ["a red circle"] * 2 + ["a blue square"] * 2
    assert [row["seed"] // 3 for row in best_rows] == [0, 1, 0, 1]
    for row in best_rows:
        (same,) = [other for other in all_rows if (other["text"], other["seed"]) == (row["text"], row["seed"])]
        image = (tmp_path / "best" / row["file_name"]).read_bytes()
        assert image == (tmp_path / "all" / same["file_name"]).read_bytes()
        assert row["scores"] == {"jpeg": row["reward"]}
        assert row["worst_reward"] <= row["mean_reward"] <= row["reward"] and row["scored"] == 3
    assert run_cli("score", tmp_path / "best", "--reward", "jpeg").code == 0
    lines = (tmp_path / "best" / "scores.csv").read_text(encoding="utf-8").splitlines()[1:]
    assert [float(line.split(",")[2]) for line in lines] == pytest.approx([row["reward"] for row in best_rows])
