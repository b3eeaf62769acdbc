"""Measure how much of the gain of selection pruning keeps, on the run's own model, prompts and rewards.

A measurement finishes all candidates of the first prompts of a round, and scores their drafts and previews on the way.
The round trains on these samples like on any others. Calibration (`sampling.pruning: auto`) measures several drafts and
previews and chooses a schedule. An audit measures only those of the schedule in use.

Measurements are saved in the run folder. All decisions follow from them, so a resumed run decides the same. The
rewards of each prompt are stored before its samples, so an interrupted measurement keeps its finished prompts.
"""

from __future__ import annotations

import hashlib
import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import pydantic

from raftdiff.config.loading import parse_config
from raftdiff.config.schema import PruningStage, SamplingConfig
from raftdiff.core.errors import DataError
from raftdiff.core.types import Json, Phase, Prompt, Sample, ScheduleEstimate
from raftdiff.functional.pruning import (
    MAX_CALIBRATION_PROMPTS,
    MIN_CALIBRATION_PROMPTS,
    MIN_RETAINED_GAIN,
    MIN_TINY_VAE_CORRELATION,
    TINY_VAE_PROMPTS,
    PreviewRewards,
    choose_calibration_stages,
    choose_tiny_vae_probe,
    count_audited_prompts,
    estimate_image_cost,
)
from raftdiff.runtime.distributed import any_process, broadcast
from raftdiff.storage.files import read_file, write_file
from raftdiff.storage.samples import SampleStore

from .run import Session
from .sampling import generate_missing, make_round_jobs
from .scoring import make_rank_fn

logger = logging.getLogger(__name__)

# A change of these invalidates the measurements.
MEASURED_SETTINGS = {"pruning", "samples_per_prompt", "num_inference_steps", "tiny_vae"}
MIN_AUDITED_PROMPTS = 3
AUDIT_WINDOW = 8  # the number of latest audits that count, because the model changes


@dataclass(frozen=True, kw_only=True)
class _Measurement:
    """One entry of pruning.json."""

    round: int
    stage: Literal["calibrate", "audit"]
    settings: dict[str, Json]
    schedule: list[PruningStage]
    """The schedule that was chosen or audited."""
    rewards: PreviewRewards


_MEASUREMENTS = pydantic.TypeAdapter(list[_Measurement])


class _StageRewards:
    """The stored rewards of a round's measured candidates, at each stage and when finished, in a file for each prompt.

    Those that were measured with other settings are ignored.
    """

    def __init__(self, session: Session, round: int):
        self._store = SampleStore(session.paths.stage_rewards)
        self._round = round
        self._name = hashlib.sha256(str(_dump_settings(session)).encode()).hexdigest()[:12]

    @staticmethod
    def make_key(sample: Sample, stage: PruningStage | None = None) -> str:
        """Return the key of a candidate's reward at a stage, or without a stage, when it is finished."""
        key = f"{sample.prompt.id}-{sample.seed}"
        if stage is None:
            return key
        return f"{key}-{'draft' if stage.draft else 'preview'}-{stage.after}"

    def write(self, prompt_index: int, rewards: Mapping[str, float | None]) -> None:
        """Store the rewards of one prompt's candidates, by their keys."""
        values = [math.nan if reward is None else reward for reward in rewards.values()]
        self._store.write_scores(self._round, prompt_index, self._name, list(rewards), values)

    def read(self) -> dict[str, float | None]:
        """Return the rewards of all prompts by their keys, with None for failures."""
        values = self._store.read_scores(self._round).get(self._name, {})
        return {key: None if math.isnan(value) else value for key, value in values.items()}


def choose_pruning(
    session: Session, phase: Phase, prompts: Sequence[Prompt]
) -> tuple[Sequence[PruningStage], tuple[ScheduleEstimate, ...]]:
    """Choose the pruning schedule of a round, after a calibration or an audit if one is due.

    All processes must call this. The samples of a measurement are stored, where `sample_round` finds them.

    Args:
        session: the run in progress.
        phase: the round's position in the schedule of the algorithm.
        prompts: the prompts of the round.

    Returns:
        The schedule, which is empty to finish all candidates, and the estimates for `RoundReport.schedules`.

    Raises:
        DataError: pruning.json is corrupt.
        ConfigError: it has an invalid schedule.
    """
    settings = session.config.sampling
    round = phase.sampled_round
    if phase.improve:
        return [], ()
    saved = _load_measurements(session)
    history = [measurement for measurement in saved if measurement.round <= round]
    if history and history[-1].round == round:
        _restore_samples(session, history[-1], prompts)
    elif measurement := _measure_if_due(session, history, round, prompts):
        history.append(measurement)
        if session.is_main:
            write_file(session.paths.pruning, _MEASUREMENTS.dump_json(history))
            _log_outcome(session, history)
        session.wait_for_everyone()
    return _get_schedule(settings, history) or [], _list_estimates(history, round)


# -- decisions --------------------------------------------------------------------------------------------------------


def _get_schedule(settings: SamplingConfig, history: Sequence[_Measurement]) -> list[PruningStage] | None:
    """Return the schedule after these measurements, or None if calibration has to choose one."""
    if settings.pruning != "auto":
        return settings.pruning
    if not history or _find_failed_audit(history):
        return None
    return history[-1].schedule


def _estimate_from_audits(history: Sequence[_Measurement]) -> ScheduleEstimate | None:
    """Pool the latest audits since the last calibration. Return None if they have too few prompts."""
    audits = []
    for measurement in reversed(history[-AUDIT_WINDOW:]):
        if measurement.stage != "audit":
            break
        audits.append(measurement.rewards)
    if not audits:
        return None
    estimate = PreviewRewards.concatenate(audits).estimate(history[-1].schedule)
    return estimate if estimate.prompts >= MIN_AUDITED_PROMPTS else None


def _find_failed_audit(history: Sequence[_Measurement]) -> ScheduleEstimate | None:
    """Return the estimate of the audits if even its upper bound is too low."""
    estimate = _estimate_from_audits(history)
    return estimate if estimate and estimate.high < MIN_RETAINED_GAIN else None


def _list_estimates(history: Sequence[_Measurement], round: int) -> tuple[ScheduleEstimate, ...]:
    """Return the latest estimate of the schedule in use, and its alternatives if this round has calibrated."""
    if audited := _estimate_from_audits(history):
        return (audited,)
    calibrations = [measurement for measurement in history if measurement.stage == "calibrate"]
    if not calibrations:
        return ()
    latest = calibrations[-1]
    alternatives = latest.rewards.find_frontiers() if latest.round == round else []
    return (latest.rewards.estimate(latest.schedule), *alternatives)


def _log_outcome(session: Session, history: Sequence[_Measurement]) -> None:
    latest = history[-1]
    if latest.stage == "calibrate":
        session.run.display.log(f"sampling.pruning: {latest.rewards.describe(latest.schedule)}")
    elif failed := _find_failed_audit(history):
        remedy = "set it to auto, or prune later and keep more"
        if session.config.sampling.pruning == "auto":
            remedy = "this round finishes all candidates, and the next one calibrates again"
        logger.warning(
            "sampling.pruning keeps only %.0f%% of the gain of selection on %d audited prompts: %s",
            100 * failed.gain,
            failed.prompts,
            remedy,
        )


# -- measurements -----------------------------------------------------------------------------------------------------


def _measure_if_due(
    session: Session, history: Sequence[_Measurement], round: int, prompts: Sequence[Prompt]
) -> _Measurement | None:
    settings = session.config.sampling
    schedule = _get_schedule(settings, history)
    if schedule is None and len(prompts) < MIN_CALIBRATION_PROMPTS:
        if round == 1:
            session.run.display.log(
                f"sampling.pruning: auto needs {MIN_CALIBRATION_PROMPTS} prompts in a round, not {len(prompts)}, so "
                "all candidates are finished; use more prompts (prompts.per_round), or give a schedule"
            )
        return None
    num_audited = count_audited_prompts(round, len(prompts), settings.audit_every) if schedule else 0
    is_due = schedule is None or num_audited > 0
    if not is_due or not _prepare_round(session, round):
        return None
    if schedule is None:
        return _calibrate(session, round, prompts)
    return _audit(session, round, prompts, schedule, num_audited)


def _prepare_round(session: Session, round: int) -> bool:
    """Discard the samples of the round, unless they are those of an interrupted measurement with these settings.

    Returns False and keeps them if the round is scored already, because the policy may have been trained on them.
    """
    is_ready = False
    if session.is_main:
        is_ready = not session.store.read_scores(round)
        rewards = _StageRewards(session, round).read()
        samples = session.store.list_samples(round)
        are_measured = all(not sample.pruned and _StageRewards.make_key(sample) in rewards for sample in samples)
        if is_ready and not are_measured:
            session.store.discard_round(round)
    return broadcast(session.run.accelerator, is_ready)


def _calibrate(session: Session, round: int, prompts: Sequence[Prompt]) -> _Measurement:
    run = session.run
    settings = run.config.sampling
    sampler = run.teacher or run.policy
    stages = choose_calibration_stages(settings, drafts=not run.algorithm.needs_previews)
    stages = [stage for stage in stages if sampler.resolve_stage(stage) == stage]
    jobs = _make_jobs(session, round, prompts, MAX_CALIBRATION_PROMPTS)
    with session.cost_tracker.stage("calibrate"):
        if _check_tiny_vae(session, round, prompts, stages):
            stages = [stage.model_copy(update={"tiny_vae": True}) for stage in stages]
        run.display.stage(round, "calibrate", len(jobs))
        rewards = _measure(session, round, jobs, stages)

    unscored = [stage for stage in stages if rewards.failed_fraction(stage) > run.config.max_failed]
    if unscored:
        names = ", ".join(stage.signal for stage in unscored)
        run.display.log(f"sampling.pruning does not use what the rewards cannot score: {names}")
        rewards = rewards.without(unscored)
    return _Measurement(
        round=round, stage="calibrate", settings=_dump_settings(session), schedule=rewards.propose(), rewards=rewards
    )


def _check_tiny_vae(session: Session, round: int, prompts: Sequence[Prompt], stages: Sequence[PruningStage]) -> bool:
    """Measure the first prompts with the VAE, and return whether the tiny autoencoder ranks their images alike.

    These prompts count in the calibration either way. If the tiny autoencoder is used, the others measure its loss.
    """
    run = session.run
    probe = choose_tiny_vae_probe(run.config.sampling)
    # A pipeline that starts from an input image skips steps, and may have none left after the probe.
    if probe is None or any(prompt.input_images for prompt in prompts):
        return False
    is_loaded = (run.teacher or run.policy).resolve_stage(probe).tiny_vae
    if any_process(run.accelerator, not is_loaded):
        return False
    jobs = _make_jobs(session, round, prompts, TINY_VAE_PROMPTS)
    run.display.stage(round, "calibrate", len(jobs))
    rewards = _measure(session, round, jobs, [*stages, probe])
    correlation = rewards.correlation(probe.after)
    if correlation >= MIN_TINY_VAE_CORRELATION and rewards.failed_fraction(probe) <= run.config.max_failed:
        return True
    run.display.log(
        f"sampling.tiny_vae is not used: the rewards rank its images differently (rank correlation {correlation:.2f})"
    )
    return False


def _audit(
    session: Session, round: int, prompts: Sequence[Prompt], schedule: Sequence[PruningStage], num_prompts: int
) -> _Measurement:
    sampler = session.run.teacher or session.run.policy
    stages = [sampler.resolve_stage(stage) for stage in schedule]
    jobs = _make_jobs(session, round, prompts, num_prompts)
    with session.stage(round, "audit", len(jobs)):
        rewards = _measure(session, round, jobs, stages)
    return _Measurement(round=round, stage="audit", settings=_dump_settings(session), schedule=stages, rewards=rewards)


def _make_jobs(session: Session, round: int, prompts: Sequence[Prompt], num_prompts: int) -> list[Sample]:
    jobs = make_round_jobs(session.config, prompts, round)  # image sizes depend on the number of all prompts
    return jobs[: num_prompts * session.config.sampling.samples_per_prompt]


def _measure(session: Session, round: int, jobs: Sequence[Sample], stages: Sequence[PruningStage]) -> PreviewRewards:
    """Finish and store the missing samples of `jobs`, and collect their rewards at each stage."""
    run = session.run
    settings = run.config.sampling
    group_size = settings.samples_per_prompt
    _finish_all(session, round, jobs, stages)
    # Other machines may see outdated files, and processes with different schedules would split the round differently.
    stored = broadcast(run.accelerator, _StageRewards(session, round).read() if session.is_main else {})
    reward_SPK = []
    for stage in [*stages, None]:
        reward_N = [stored.get(_StageRewards.make_key(job, stage)) for job in jobs]
        reward_SPK.append([reward_N[start : start + group_size] for start in range(0, len(jobs), group_size)])
    rewards = PreviewRewards.from_stages(stages, reward_SPK, steps=settings.num_inference_steps)
    num_rewards = len(run.config.trained_rewards)
    return replace(
        rewards,
        needed=run.algorithm.num_samples_needed(group_size),
        pairs=run.algorithm.needs_losers,
        image_cost=estimate_image_cost(num_rewards, run.policy.guidance_scale),
        tiny_image_cost=estimate_image_cost(num_rewards, run.policy.guidance_scale, tiny_vae=True),
    )


def _restore_samples(session: Session, measurement: _Measurement, prompts: Sequence[Prompt]) -> None:
    """Generate the samples of a saved measurement again if they are corrupt or missing, so that none is pruned."""
    jobs = _make_jobs(session, measurement.round, prompts, len(measurement.rewards.reward_PK))
    with session.stage(measurement.round, measurement.stage, len(jobs)):
        _finish_all(session, measurement.round, jobs, stages=[])


def _finish_all(session: Session, round: int, jobs: Sequence[Sample], stages: Sequence[PruningStage]) -> None:
    """Generate the missing samples without pruning any. With `stages`, store their rewards in `_StageRewards`."""
    run = session.run
    sampler = run.teacher or run.policy
    group_size = run.config.sampling.samples_per_prompt
    keep_all = [stage.model_copy(update={"keep": group_size}) for stage in stages]
    rank = make_rank_fn(run, warn=False)  # failures are reported once, not for each batch
    stage_rewards = _StageRewards(session, round)
    prompt_ids = [job.prompt.id for job in jobs[::group_size]]

    def generate(prompts: Sequence[Prompt], seeds: Sequence[int]) -> list[Sample]:
        reward_SN = []

        def rank_and_record(samples: Sequence[Sample]) -> Sequence[float | None]:
            reward_SN.append(rank(samples))
            return reward_SN[-1]

        samples = sampler.sample_best(prompts, seeds, pruning=keep_all, rank=rank_and_record)
        if not stages:
            return samples
        rank_and_record(samples)
        rewards_by_prompt: dict[str, dict[str, float | None]] = {prompt.id: {} for prompt in prompts}
        for stage, reward_N in zip([*stages, None], reward_SN, strict=True):
            for sample, reward in zip(samples, reward_N, strict=True):
                rewards_by_prompt[sample.prompt.id][_StageRewards.make_key(sample, stage)] = reward
        for prompt_id, rewards in rewards_by_prompt.items():
            stage_rewards.write(prompt_ids.index(prompt_id), rewards)
        return samples

    batch_size = max(1, run.config.sampling.batch_size // group_size) * group_size
    generate_missing(run, sampler, generate, jobs, session.store, round, stop=session.stop, shard_size=batch_size)


# -- the file ---------------------------------------------------------------------------------------------------------


def _dump_settings(session: Session) -> dict[str, Json]:
    return session.config.sampling.model_dump(mode="json", include=MEASURED_SETTINGS)


def _load_measurements(session: Session) -> list[_Measurement]:
    """Read the measurements that were made with the current settings, oldest first."""
    path = session.paths.pruning
    content = b"[]"
    try:
        if session.is_main and path.exists():  # other machines may have separate run folders
            content = read_file(path)
        measurements = _MEASUREMENTS.validate_json(broadcast(session.run.accelerator, content))
    except (OSError, pydantic.ValidationError) as error:
        raise DataError(f"{path} is corrupt or unreadable: delete it, and the run measures pruning again") from error
    settings = _dump_settings(session)
    measurements = [measurement for measurement in measurements if measurement.settings == settings]
    for measurement in measurements:
        schedule = [stage.model_dump() for stage in measurement.schedule]
        parse_config({"sampling": settings | {"pruning": schedule}}, where=str(path))
    return measurements
