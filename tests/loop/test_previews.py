"""The images that a run shows after each round, and stops while it generates them."""

from __future__ import annotations

import base64
import html
import io
import re
import signal
from collections.abc import Sequence

import pytest
import torch
from PIL import Image

import raftdiff
from raftdiff.assembly.resolve import create_algorithm, resolve
from raftdiff.config.loading import load_preset
from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Prompt
from raftdiff.loop.previews import is_preview_due
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.display import NotebookDisplay, TerminalDisplay
from raftdiff.reporting.previews import CELL_SIDE, GAP, LINE_HEIGHT, choose_previews, thin_rounds
from raftdiff.reporting.result import Result
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.runtime.processes.interrupts import Interrupted
from raftdiff.runtime.processes.terminal import Console
from raftdiff.stages.generation import make_evaluation_jobs
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.storage.sample_shards import read_tensors
from support.tiny_runs import PROMPTS, RecordingDisplay, make_pipeline_run, make_tiny_config, read_exported_adapter

# The default recipe with small rounds: it keeps an average of the weights, and the weights of the round before.
SETTINGS = {
    "rounds": 3,
    "algorithm": {"options": {"baseline": True}},
    "adapter": {"triggers": ["sks"]},
    "training": {"learning_rate": "auto", "optimizer": "kfac", "steps": 2},
    "sampling": {"batch_size": 32},
}


def configure(output, every: int = 3) -> RunConfig:
    """With 17 seeds, the evaluations are large enough for previews in each round."""
    evaluation = {"every": every, "seeds_per_prompt": 17, "max_final_seeds": 17, "early_stopping": False}
    return make_tiny_config(output, evaluation=evaluation, **SETTINGS)


@pytest.fixture(scope="module")
def result(tmp_path_factory) -> Result:
    return run_rounds(make_pipeline_run(configure(tmp_path_factory.mktemp("previews"))))


def read_row(result: Result, round: int) -> torch.Tensor:
    [row] = [row for row in result.read_previews().rows if row.round == round]
    return torch.stack([sample.image for sample in read_tensors(row.samples)])


def list_previewed_rounds(config: RunConfig, **counts: int) -> list[int]:
    config = resolve(config, num_held_out=counts["num_held_out"])
    algorithm = create_algorithm(config)
    return [round for round in range(1, config.rounds + 1) if is_preview_due(config, algorithm, round, **counts)]


def test_columns_take_different_prompts_before_further_seeds():
    def make_jobs(texts: Sequence[str]):
        return make_evaluation_jobs([Prompt(text=text) for text in texts], 8, seed=0, sizes=[])

    jobs = make_jobs("abc")
    chosen = choose_previews(jobs, [])
    assert sorted(job.prompt.text for job in chosen[:3]) == ["a", "b", "c"]
    assert len({job.seed for job in chosen}) == 4
    assert choose_previews(jobs[::-1], []) == chosen
    assert [job.prompt.text for job in choose_previews(make_jobs("a"), make_jobs("z"))] == ["a", "a", "a", "z"]


def test_long_run_shows_evenly_spaced_rows_up_to_its_last():
    assert thin_rounds([2, 4, 5]) == [2, 4, 5]
    assert thin_rounds(range(1, 48)) == list(range(2, 48, 3))


@pytest.mark.parametrize("num_held_out", [3, 48])
def test_photos_are_previewed_in_each_round(num_held_out):
    config = RunConfig(**load_preset("sdxl-like").model_dump(exclude_defaults=True), references="photos")
    assert list_previewed_rounds(config, num_prompts=3, num_held_out=num_held_out, num_examples=10) == [1, 2, 3, 4]


def test_small_rounds_are_previewed_when_their_lora_is_saved():
    rounds = list_previewed_rounds(load_preset("sdxl-taste"), num_prompts=200, num_held_out=48, num_examples=0)
    assert rounds == list(range(4, 97, 4))


@pytest.mark.integration
def test_each_round_has_a_row_whose_last_prompt_lacks_the_trigger(result):
    previews = result.read_previews()
    assert [row.round for row in previews.rows] == [0, 1, 2, 3]
    assert [row.lora for row in previews.rows] == [
        None,
        result.config.paths.round_lora(1),
        None,
        result.config.paths.round_lora(3),
    ]
    assert [caption.startswith("sks, ") for caption in previews.captions] == [True, True, True, False]
    assert previews.captions[-1].removeprefix("Without the trigger: ") in PROMPTS
    assert count_training_passes(result.reports[1:2]) == sum(cost.passes for cost in result.reports[1].costs) - 4 * 2


@pytest.mark.integration
def test_row_has_the_images_of_an_evaluation_of_its_round(result, tmp_path):
    evaluated = run_rounds(make_pipeline_run(configure(tmp_path, every=2)))
    assert (read_row(result, 2).int() - read_row(evaluated, 2).int()).abs().max() <= 1  # the batches differ
    assert (read_row(result, 2).int() - read_row(result, 1).int()).abs().max() > 1


@pytest.mark.integration
def test_previews_change_no_weight(result, tmp_path):
    """A loop in memory generates none."""
    run = make_pipeline_run(configure(tmp_path))
    config = run.config
    base_samples = raftdiff.sample_held_out(run.policy, run.held_out, config)
    learner = raftdiff.Learner(run.policy, run.algorithm, config, base_samples)
    for round in range(1, config.rounds + 1):
        with learner.use_ema():
            samples = raftdiff.sample_candidates(run.policy, run.prompts, config, round)
        learner.update(raftdiff.score_groups(samples, run.rewards, config))
    trained = CheckpointManager(result.config.paths.checkpoints).load(config.rounds).tensors("adapter")
    torch.testing.assert_close(run.policy.adapter_state(), dict(trained), rtol=0, atol=0)


@pytest.mark.integration
def test_report_notebook_and_picture_have_the_same_rows(result):
    expected = [view.data_url for row in result.read_previews().rows for view in row.views]
    for page in (result.report_path.read_text(encoding="utf-8"), html.unescape(result._repr_html_())):
        assert re.findall(r'src="([^"]*)" alt="(?:Base model|Round \d): ', page) == expected
    with Image.open(result.config.paths.preview_image) as picture:
        last_cell = picture.crop(
            (
                picture.width - GAP - CELL_SIDE,
                picture.height - GAP - CELL_SIDE,
                picture.width - GAP,
                picture.height - GAP,
            )
        )
        assert picture.height == LINE_HEIGHT + 4 * (LINE_HEIGHT + CELL_SIDE) + GAP
    last_image = Image.open(io.BytesIO(base64.b64decode(expected[-1].partition(",")[2])))
    assert last_cell.resize(last_image.size, Image.Resampling.NEAREST).tobytes() == last_image.tobytes()


@pytest.mark.integration
def test_terminal_names_the_picture_once(result):
    output = io.StringIO()
    display = TerminalDisplay(Console(file=output), result.config)
    for report in result.reports:
        display.on_round_end(report)
    assert output.getvalue().count(str(result.config.paths.preview_image)) == 1


@pytest.mark.integration
def test_notebook_shows_the_picture_while_it_trains(result):
    from IPython.core.interactiveshell import InteractiveShell
    from IPython.utils.capture import capture_output

    InteractiveShell.instance()
    try:
        with capture_output() as captured, NotebookDisplay(result.config) as display:
            display.on_round_end(result.reports[1])
    finally:
        InteractiveShell.clear_instance()
    [shown] = [output.data["image/png"] for output in captured.outputs if "image/png" in output.data]
    assert base64.b64decode(shown) == result.config.paths.preview_image.read_bytes()


class StepCounter(RecordingDisplay):
    num_steps = 0

    def advance(self, count=1, metrics=None):
        self.num_steps += metrics is not None


def stop_at(config: RunConfig, *position: object) -> None:
    def interrupt(round: int, stage: str) -> None:
        if (round, stage) == position:
            signal.raise_signal(signal.SIGTERM)

    with pytest.raises(Interrupted):
        run_rounds(make_pipeline_run(config, display=RecordingDisplay(interrupt)))


def read_weights(result: Result) -> bytes:
    """The tensors of the exported file, without its header."""
    content = read_exported_adapter(result.folder)
    return content[8 + int.from_bytes(content[:8], "little") :]


@pytest.mark.integration
@pytest.mark.parametrize(("round", "stage", "num_steps_left"), [(1, "preview", 4), (3, "evaluate", 0)])
def test_stop_after_training_does_not_repeat_it(result, tmp_path, round, stage, num_steps_left):
    config = configure(tmp_path)
    stop_at(config, round, stage)
    display = StepCounter()
    resumed = run_rounds(make_pipeline_run(config, display=display), resume=True)
    assert display.num_steps == num_steps_left
    assert read_weights(resumed) == read_weights(result)
    assert resumed.reports[round].training == result.reports[round].training
    assert torch.equal(read_row(resumed, round), read_row(result, round))


@pytest.mark.integration
def test_small_round_without_its_samples_starts_again_from_its_block(result, tmp_path):
    config = configure(tmp_path)
    stop_at(config, 3, "evaluate")
    for shard in (config.paths.samples / "round-0003").iterdir():
        shard.unlink()
    display = StepCounter()
    resumed = run_rounds(make_pipeline_run(config, display=display), resume=True)
    assert display.num_steps == 4  # round 2 has no checkpoint
    assert read_weights(resumed) == read_weights(result)
