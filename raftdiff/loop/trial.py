"""A trial step before the first round, so that a run that cannot train fails at once.

One sample is generated and scored, and goes through the algorithm's selection, its loss and the backward pass. Then
the policy measures what training assumes about its model. Nothing is stored and no optimizer step is taken, so the run
continues as it would without the trial.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import torch

from raftdiff.core.errors import ConfigError, RaftdiffError, ScoringError, TrainingError, truncate
from raftdiff.core.reward import WeightedReward
from raftdiff.core.types import Example, Group, Moments, Sample, ScoredSample
from raftdiff.functional.seeds import choose_round_prompts
from raftdiff.reward_models.batch_dependence import check_batch_dependence
from raftdiff.reward_models.scoring import compute_differentiable_reward, score_in_batches
from raftdiff.runtime.checks import Check, report_check
from raftdiff.runtime.devices.batches import is_out_of_memory
from raftdiff.runtime.isolation import copy_with_state, fork_global_rngs
from raftdiff.runtime.processes.peers import detect_lost_peers
from raftdiff.runtime.processes.reductions import any_process
from raftdiff.stages.generation import make_held_out_jobs, make_round_jobs, sample_rollouts
from raftdiff.training.learner import Learner
from raftdiff.verdict.validity import check_finite

from .round_summary import EMPTY_BASE_REPORT
from .run import Run
from .selection import group_jobs

MAX_ATTEMPTS = 8  # to generate a sample that is valid and can be scored
MAX_FALSE_ALARM_RATE = 0.01  # that a reward which fails on the fraction `max_failed` of samples fails in all attempts
SCORE_SCALES = (1.0, 1e6)  # of the placeholder scores; the second passes filters such as `min_reward`
UNIT_MOMENTS = Moments(count=1, mean=0.0, variance=1.0)  # those of the base model are not known yet


class _Failure(NamedTuple):
    """An exception, and the stage of the trial that raised it."""

    stage: str
    error: BaseException

    @property
    def message(self) -> str:
        cause = truncate(f"{type(self.error).__name__}: {self.error}")
        return f"the trial step failed in {self.stage} ({cause}): fix this and run the same command again"


def probe_servers(run: Run) -> None:
    """Check the servers of the teacher and the rewards, which the trial step does not call.

    Raises:
        ConfigError: a server rejects or ignores something that the run depends on.
        EndpointError: a server is unreachable.
    """
    if run.teacher is not None:
        run.teacher.probe_server()
    for weighted in (*run.rewards, *run.held_out_rewards):
        weighted.reward.probe_server()


def run_trial_step(run: Run) -> None:
    """Take one sample through scoring, the loss and the backward pass, and undo it. All processes must call this.

    Every process takes the same sample, because sharded weights need the same passes in each. Call this before the
    first round, or before a checkpoint is loaded.

    Raises:
        TrainingError: a stage raised an exception that is not one of raftdiff's. It is chained as the cause.
        ConfigError: the model fails a measurement of `Policy.verify`, a reward only ranks the samples of its call, or
            the device runs out of memory.
        SamplingError: the model generates NaN or infinite values.
        ScoringError: a reward raises an exception for every sample.
    """
    run.display.stage(0, "trial", 3)
    # Compiling for a batch of one would take minutes, and make the compiler switch to dynamic shapes in the run.
    with fork_global_rngs(run.policy.device), torch.compiler.set_stance("force_eager"):
        run = replace(run, rewards=_copy_rewards(run.rewards), held_out_rewards=_copy_rewards(run.held_out_rewards))
        sample = _generate_and_score(run)
        run.display.advance()
        examples = []
        if sample is not None:
            with _report_errors(f"the selection of algorithm {run.config.algorithm.name}"):
                examples += _select(run, sample)
        if run.data:
            examples.append(run.data[0])
        for example in examples:
            with _report_errors(f"the loss of algorithm {run.config.algorithm.name} or its backward pass"):
                _backpropagate(run, example)
        run.display.advance()
        if sample is not None:
            verify_model(run, sample)
        run.display.advance()


def check_rewards_score_alone(rewards: Sequence[WeightedReward], sample: Sample) -> None:
    """Report `check_batch_dependence` for each reward that counts in the verdict. It may raise ConfigError."""
    for weighted in rewards:
        if weighted.weight and (check := check_batch_dependence(weighted.reward, sample)):
            report_check(check)


def verify_model(run: Run, sample: Sample) -> None:
    """Verify what a run assumes about its model, with `Policy.verify`, and about its reward models.

    Exceptions end the run only with `strict_checks`, and never for lack of memory.
    """
    try:
        check_rewards_score_alone([*run.rewards, *run.held_out_rewards], sample)
        with _report_errors("the verification of the model"):
            run.policy.verify(sample)
    except (ConfigError, TrainingError, RuntimeError) as error:
        if is_out_of_memory(error):  # they keep copies of the trained weights, which training does not
            report_check(Check(name="trial step", outcome="warning", message="its measurements ran out of memory"))
        elif run.config.strict_checks:
            raise
        else:
            report_check(Check(name="trial step", outcome="failed", message=truncate(str(error))))


def _generate_and_score(run: Run) -> Sample | None:
    """Return the first valid sample of the evaluation prompts that the rewards can score, or else any valid one."""
    jobs = make_held_out_jobs(run.config, run.held_out)
    stride = max(1, len(jobs) // MAX_ATTEMPTS)
    samples = []
    valid_sample = None
    failures = []
    for job in jobs[::stride][:MAX_ATTEMPTS]:
        with _report_errors("sampling"):
            sample = _generate(run, job)
        samples.append(sample)
        if any_process(run.accelerator, sample.invalid_reason is not None):
            continue
        valid_sample = sample
        failure = _try_scoring(run, sample)
        if not any_process(run.accelerator, failure is not None):
            return sample
        if failure is not None:
            failures.append(failure)

    check_finite(samples, run.config, trained_rounds=0)
    failed_on_all_jobs = len(failures) == len(jobs)
    is_beyond_chance = run.config.max_failed ** len(failures) < MAX_FALSE_ALARM_RATE
    allows_any_failure = run.config.max_failed >= 1
    if failures and not allows_any_failure and (failed_on_all_jobs or is_beyond_chance):
        raise ScoringError(failures[0].message) from failures[0].error
    return valid_sample


def _generate(run: Run, job: Sample) -> Sample:
    """Generate a sample as the first round would."""
    config = run.config
    teacher = None if config.algorithm.is_served else run.teacher  # a server may charge for the sample
    sampler = teacher or run.policy
    # Encodings are cached, and on a GPU their rounding depends on the batch. This is the evaluation's first batch.
    sampler.encode(run.held_out[: config.sampling.batch_size])
    with sampler.use_size(job.size):
        [sample] = sample_rollouts(sampler, config, run.algorithm.noise_level, [job.prompt], [job.seed])
    return replace(sample, id=job.id)


def _try_scoring(run: Run, sample: Sample) -> _Failure | None:
    """Score a sample with each reward except remote ones, which may charge for it. Return the first failure."""
    for weighted in (*run.rewards, *run.held_out_rewards):
        reward = weighted.reward
        if reward.is_remote:
            continue
        try:
            score_in_batches([sample], reward, max_failed=0.0)
        except ScoringError as error:
            # NaN is no failure here: a reward that compares the samples of a batch may return it for a single one.
            if error.__cause__ is not None:
                return _Failure(f"reward {reward.name!r}", error.__cause__)
    return None


def _select(run: Run, sample: Sample) -> list[Example]:
    """Return an example of the sample as the algorithm makes it, or none if it selects nothing."""
    if run.algorithm.trains_on == "data":
        return []
    phase = run.algorithm.phase(1, [EMPTY_BASE_REPORT])
    select = partial(run.algorithm.select, round=1, seed=run.config.seed, phase=phase)
    if not run.algorithm.samples:
        job = Sample(id=sample.id, prompt=sample.prompt, seed=sample.seed, image=sample.image)
        return select(group_jobs([job]))[:1]
    for scale in SCORE_SCALES:
        if examples := select(_make_placeholder_round(run, sample, scale)):
            return [_restore_prompt_and_seed(examples[0], sample)]
    return []


def _make_placeholder_round(run: Run, sample: Sample, scale: float) -> list[Group]:
    """Return the groups of the first round, with the output of `sample` and a random score below `scale` in each job.

    Real scores would not do: algorithms select nothing from samples with equal rewards.
    """
    config = run.config
    rng = random.Random(0)
    groups = []
    for prompt in choose_round_prompts(run.prompts, round=0, per_round=config.prompts.per_round, seed=config.seed):
        members = []
        for job in make_round_jobs(config, [prompt], 1):
            score = scale * rng.random()
            scores = {weighted.reward.name: score for weighted in run.rewards}
            objectives = {weighted.reward.name: score for weighted in run.rewards if weighted.weight}
            placeholder = replace(sample, id=job.id, prompt=prompt, seed=job.seed)
            members.append(ScoredSample(sample=placeholder, scores=scores, reward=score, objectives=objectives))
        groups.append(Group(prompt=prompt, samples=tuple(members)))
    return groups


def _restore_prompt_and_seed(example: Example, sample: Sample) -> Example:
    """Give the placeholders of an example the prompt and seed of their output, which policy gradients replay."""
    restored = replace(example.sample, prompt=sample.prompt, seed=sample.seed)
    others = tuple(_restore_prompt_and_seed(other, sample) for other in example.others)
    return replace(example, sample=restored, others=others)


def _backpropagate(run: Run, example: Example) -> None:
    """Compute and check the gradients of an example, with a learner that is then discarded."""
    config = run.config
    reward = None
    if run.algorithm.needs_reward_gradients:
        moments = {weighted.reward.name: UNIT_MOMENTS for weighted in run.rewards}
        reward = partial(compute_differentiable_reward, run.rewards, config.combine_method, moments)
    learner = Learner(run.policy, run.algorithm, config, accelerator=run.accelerator)
    gradients = learner.gradients
    gradients.reward = reward
    try:
        with run.policy.check_gradients(), learner.optimizer.freeze_untrained():
            gradients.backpropagate(example)
    finally:
        gradients.zero_grad()


@contextmanager
def _report_errors(stage: str) -> Iterator[None]:
    """Context manager that turns an exception into one line, unless it has its own handling."""
    try:
        with detect_lost_peers():
            yield
    except (RaftdiffError, OSError):
        raise
    except Exception as error:  # pipelines and algorithms can be user code, and raise anything
        if is_out_of_memory(error):
            raise
        raise TrainingError(_Failure(stage, error).message) from error


def _copy_rewards(rewards: Sequence[WeightedReward]) -> list[WeightedReward]:
    return [replace(weighted, reward=copy_with_state(weighted.reward)) for weighted in rewards]
