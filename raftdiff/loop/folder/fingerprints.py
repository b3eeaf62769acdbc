"""Check that a resumed run has the inputs that it started with.

The base model is evaluated once, and every gain is a difference from those stored scores. Equal settings are not
enough for that, because the files, models and functions that they name can change. So the content of prompts and
models is hashed, and rewards, which can be any code, score some of the stored samples again.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path

import torch

from raftdiff.config.schema import RunConfig
from raftdiff.core.class_reward import NO_CLASS, ClassReward
from raftdiff.core.errors import ChangedRunError, DataError, ResumeError, WeightsError, truncate
from raftdiff.core.layout import RunPaths
from raftdiff.core.reward import Reward
from raftdiff.core.types import Prompt, Sample
from raftdiff.loop.run import Run
from raftdiff.reward_models.scoring import score_and_classify, score_in_batches
from raftdiff.runtime.checks import Check, report_check
from raftdiff.runtime.processes.distributed import all_gather, broadcast
from raftdiff.stages.context import Context
from raftdiff.stages.generation import make_held_out_jobs
from raftdiff.stages.reward_values import read_class_indices
from raftdiff.storage.checksums import CHECKSUM_PLACEHOLDER, add_checksum, read_verified
from raftdiff.storage.files import write_file
from raftdiff.storage.metrics import read_metrics
from raftdiff.verdict.evaluation import count_samples

BASE_MODEL = "the base model (model.path, adapter.init_from)"
EXAMPLE_IMAGES = "the example images (references)"
EVALUATION_PROMPTS = "the evaluation prompts (evaluation.prompts, evaluation.hold_out)"
EVALUATION_METADATA = "the metadata of the evaluation prompts"
TRAINING_PROMPTS = "the training prompts (prompts.source)"
DATA = "the data (data.path)"
WEIGHT_SUFFIXES = (".safetensors", ".bin", ".ckpt", ".gguf")
NUM_HASHED_BLOCKS = 256  # of a weights file; reading all of a large one would be slow
BLOCK_BYTES = 4096
NUM_RESCORED = 8  # samples of the base model

# Scores may differ by rounding, for example on another GPU.
STD_TOLERANCE = 0.1  # of the standard deviation of the base model's scores
FUNCTION_RTOL = 1e-4
MODEL_RTOL = 2**-7  # one step of bf16
MAX_CHANGED_FRACTION = 1 / 4  # of the samples: rounding can flip single scores of a discrete reward
NOISE_TOLERANCE = 3.0  # times the difference between two scorings of the same samples
# Up to these, a larger difference is only a warning.
STD_LIMIT = 0.5
RTOL_LIMIT = 2 * MODEL_RTOL  # also for a function, which may call a model


def compute_fingerprints(run: Run) -> dict[str, str]:
    """Hash the inputs of a run.

    Returns:
        A hash or a short value for each input, by the name that error messages use for it.
    """
    return {
        **_evaluation_fingerprints(run),
        **_reference_fingerprints(run),
        **_file_fingerprints(run.config),
        TRAINING_PROMPTS: _hash([(prompt.id, prompt.metadata) for prompt in run.prompts]),
        DATA: run.data_fingerprint,
        BASE_MODEL: run.policy.fingerprint(),
    }


def _list_other_models(config: RunConfig) -> dict[str, list[str]]:
    """Return the paths of the weights that the policy does not hash, by their setting."""
    models = {}
    if config.algorithm.teacher:
        models["algorithm.teacher"] = [config.algorithm.teacher]
    if config.model.quantization or config.model.path.endswith(".gguf"):  # otherwise they are merged
        models["model.loras"] = [lora.path for lora in config.model.loras]
    return models


def _file_fingerprints(config: RunConfig) -> dict[str, str]:
    """Hash the files of `_list_other_models`. Models on the Hub or on a server are known only by their names."""
    return {key: _hash([_hash_weights(path) for path in paths]) for key, paths in _list_other_models(config).items()}


def _hash_weights(source: str) -> str:
    path = Path(source)
    if not path.exists():
        return source
    if RunPaths(path).is_run:
        path = RunPaths(path).lora
    digest = hashlib.sha256()
    for file in sorted([path, *path.glob("*"), *path.glob("*/*")]):
        if file.suffix in WEIGHT_SUFFIXES and file.is_file():
            size = file.stat().st_size
            with file.open("rb") as stream:
                for offset in range(0, size, max(BLOCK_BYTES, size // NUM_HASHED_BLOCKS)):
                    stream.seek(offset)
                    digest.update(stream.read(BLOCK_BYTES))
    return digest.hexdigest()


def may_move(config: RunConfig, key: str) -> bool:
    """Return whether resuming checks the inputs of a setting as well at another path as at their original one."""
    if key in ("rewards", "evaluation.held_out_rewards"):
        return config.evaluation.verify_rewards
    recorded = load_fingerprints(config.folder) or {}
    return key in recorded if key in _list_other_models(config) else bool(recorded)


def _reference_fingerprints(run: Run) -> dict[str, str]:
    """Hash the example images, if there are any. One more or less changes the scores too little to be detected."""
    digests = []
    for reward in run.reference_rewards:
        for images in (reward.references.liked, reward.references.disliked):
            digests.append([image.digest for image in images])
    return {EXAMPLE_IMAGES: _hash(digests)} if digests else {}


def _evaluation_fingerprints(run: Run) -> dict[str, str]:
    """Hash the inputs of the base model's evaluation that do not depend on how the run trains."""
    fingerprints = {
        EVALUATION_PROMPTS: _hash([prompt.id for prompt in run.held_out]),  # in order: gains pair samples by position
        EVALUATION_METADATA: _hash({prompt.id: prompt.metadata for prompt in run.held_out}),
    }
    fingerprints |= _name_components(run.policy.component_fingerprints())
    return fingerprints


def _name_components(fingerprints: Mapping[str, str]) -> dict[str, str]:
    return {f"the model's {name}": fingerprint for name, fingerprint in fingerprints.items()}


def _changed_names(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    # A name on only one side is no change: newer libraries add settings to schedulers.
    return [name for name in now if name in before and before[name] != now[name]]


def _hash(value: object) -> str:
    text = json.dumps(value, default=str)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def save_fingerprints(folder: Path, fingerprints: Mapping[str, str]) -> None:
    """Write the fingerprints to a run folder, with a checksum."""
    path = RunPaths(folder).fingerprints
    content = json.dumps({"sha256": CHECKSUM_PLACEHOLDER.decode(), "inputs": fingerprints}, indent=2)
    write_file(path, add_checksum(path, content.encode()))


def load_fingerprints(folder: Path) -> dict[str, str] | None:
    """Read the fingerprints of a run folder.

    Returns:
        What `save_fingerprints` wrote, or None if the file is missing or corrupt.
    """
    try:
        return json.loads(read_verified(RunPaths(folder).fingerprints))["inputs"]
    except OSError:
        return None


def is_evaluated_on(folder: Path, prompts: Sequence[Prompt]) -> bool:
    """Return whether a folder has a run whose evaluation prompts are exactly these."""
    return (load_fingerprints(folder) or {}).get(EVALUATION_PROMPTS) == _hash([prompt.id for prompt in prompts])


def list_changed_inputs(folder: Path, fingerprints: Mapping[str, str]) -> list[str]:
    """Return the names of the fingerprints that differ from those that a run has recorded."""
    return _changed_names(load_fingerprints(folder) or {}, fingerprints)


def check_fingerprints(run: Run, context: Context, fingerprints: Mapping[str, str], *, started: bool) -> None:
    """Compare the inputs of each process with those that the run started with. All processes must call this.

    Args:
        run: the objects of the run.
        context: where it runs.
        fingerprints: the result of `compute_fingerprints` in this process.
        started: whether the run folder has a run. If not, the inputs of the main process are the reference.

    Raises:
        ResumeError: an input differs.
    """
    reference: Mapping[str, str] = {}
    if context.is_main:
        reference = _recorded_fingerprints(run, context) if started else fingerprints
    reference = broadcast(context.accelerator, reference)
    changed = _changed_names(reference, fingerprints)
    changed = sorted(all_gather(dict.fromkeys(changed)))
    if not changed:
        return
    names = truncate(", ".join(changed))
    if not started:
        raise ResumeError(f"the processes of this run differ in {names}: give all machines the same files")
    raise ChangedRunError(
        f"{context.folder} cannot be resumed, because the content of {names} has changed since it started: restore it"
    )


def check_same_evaluation(folder: Path, run: Run) -> None:
    """Check that a new run evaluates as the run in `folder` did, so that their gains can be compared.

    Raises:
        ResumeError: the evaluation prompts or the components of the model differ.
    """
    changed = _changed_names(load_fingerprints(folder) or {}, _evaluation_fingerprints(run))
    if changed:
        raise ResumeError(
            f"{run.config.folder} cannot be compared with {folder}, because they differ in "
            f"{truncate(', '.join(changed))}: make them equal, or give the comparison a new name"
        )


def find_changed_components(folder: Path, denoiser: str | None, components: Mapping[str, str]) -> list[str]:
    """Return the names of the parts of a model whose hashes differ from those that a run has recorded.

    Args:
        folder: the run folder.
        denoiser: the hash of the denoiser or language model, or None to leave it out.
        components: the hashes of the others, as in `Policy.component_fingerprints`.
    """
    recorded = load_fingerprints(folder) or {}
    changed = _changed_names(recorded, _name_components(components))
    # The hash of `adapter.init_from` follows that of the weights.
    if denoiser is not None and not recorded.get(BASE_MODEL, denoiser).startswith(denoiser):
        changed.insert(0, "the weights of model.path")
    return changed


def check_same_initial_lora(run: Run) -> None:
    """Check that a run that is evaluated is compared with the LoRA that it started from.

    Raises:
        WeightsError: `adapter.init_from` has other weights now.
    """
    config = run.config
    current = run.policy.fingerprint()
    recorded = (load_fingerprints(config.folder) or {}).get(BASE_MODEL, current)
    # The hash of the LoRA follows that of the model, which may be another checkpoint.
    has_changed = recorded.partition("-")[2] != current.partition("-")[2]
    if has_changed and config.adapter.init_from and config.adapter.reference == "start":
        raise WeightsError(
            f"{config.adapter.init_from} has changed since {config.folder} started from it: set adapter.init_from in "
            "config.yaml to the earlier LoRA, which a run keeps in its folder `rounds`"
        )


def check_same_examples(run: Run) -> None:
    """Check that a run that is evaluated has the example images that it was trained with.

    Raises:
        DataError: they have changed, so that others would be held out.
    """
    folder = run.config.folder
    if _changed_names(load_fingerprints(folder) or {}, _reference_fingerprints(run)):
        raise DataError(
            f"{EXAMPLE_IMAGES} have changed since {folder} was trained, so examples of the reward could become "
            "judges: restore them"
        )


def _recorded_fingerprints(run: Run, context: Context) -> dict[str, str]:
    """Return the recorded fingerprints. If they are lost, the stored samples still show the prompts."""
    recorded = load_fingerprints(context.folder)
    if recorded is not None:
        return recorded
    context.display.log(
        f"{context.paths.fingerprints} is missing or corrupt, so changes to prompts and models may go unnoticed"
    )
    try:
        reports = read_metrics(context.paths.metrics)
    except DataError:  # it is restored from the checkpoint later
        return {}
    if not reports:
        return {}
    samples = run.get_evaluation_store(context).list_samples(0)
    if len(samples) != count_samples(reports[0].evaluations[0]):  # some are lost
        return {}
    stored_ids = {sample.prompt.id for sample in samples}
    if stored_ids == {job.prompt.id for job in make_held_out_jobs(context.config, run.held_out)}:
        return {}
    return {EVALUATION_PROMPTS: _hash(sorted(stored_ids))}


def check_rewards_unchanged(run: Run, context: Context) -> None:
    """Score some stored samples of the base model again, and compare. All processes must call this.

    Raises:
        ResumeError: a reward gives other scores than it did, beyond rounding and its own randomness, and
            `strict_checks` is on.
    """
    if not context.config.evaluation.verify_rewards:
        return
    checks: dict[str, Check] = {}
    if context.is_main:
        store = run.get_evaluation_store(context)
        stored_scores = store.read_scores(0)
        samples = store.list_samples(0) if stored_scores else []
        for weighted in (*run.rewards, *run.held_out_rewards):
            reward = weighted.reward
            scores = stored_scores.get(reward.name, {})
            if isinstance(reward, ClassReward) and reward.targets:
                scored = [sample for sample in samples if math.isfinite(scores.get(sample.id, math.nan))]
                check = _compare_classes(reward, scored, read_class_indices(scored, reward, store, 0), context.config)
            else:
                check = _compare_scores(reward, samples, scores, context.config)
            if check is not None:
                checks[reward.name] = check
    for check in all_gather(checks).values():
        report_check(check, ChangedRunError)


def _compare_classes(
    reward: ClassReward, samples: Sequence[Sample], stored_N: torch.Tensor, config: RunConfig
) -> Check | None:
    """Compare the classes of scored samples with the stored ones, because their scores depend on all other samples."""
    if not samples:
        return None
    name = f"reward {reward.name} is unchanged"
    if (stored_N == NO_CLASS).all():
        problem = f"reward {reward.name!r} now counts its classes over all prompts, or has other classes"
        remedy = "start a new run, with this run's LoRA in adapter.init_from"
        return Check(name=name, outcome="failed", message=f"{problem}, so its stored scores do not compare: {remedy}")
    stride = math.ceil(len(samples) / NUM_RESCORED)
    current = score_and_classify(samples[::stride], reward, batch_size=config.sampling.batch_size, max_failed=1.0)
    changed_fraction = float((current.class_N != stored_N[::stride]).float().mean())
    if changed_fraction <= MAX_CHANGED_FRACTION:
        return Check(name=name, outcome="passed", value=changed_fraction)
    problem = (
        f"reward {reward.name!r} now assigns {changed_fraction:.0%} of {len(current.class_N)} stored samples to "
        "another class, so gains would compare different rewards: restore the reward"
    )
    return Check(name=name, outcome="failed", value=changed_fraction, message=problem)


def _compare_scores(
    reward: Reward, samples: Sequence[Sample], stored: Mapping[str, float], config: RunConfig
) -> Check | None:
    """Compare the reward's scores with the stored ones. Returns None if there are none."""
    scored = [sample for sample in samples if math.isfinite(stored.get(sample.id, math.nan))]
    if not scored:
        return None
    stored_N = torch.tensor([stored[sample.id] for sample in scored])
    stride = math.ceil(len(scored) / NUM_RESCORED)
    chosen = scored[::stride]
    stored_B = stored_N[::stride]

    name = f"reward {reward.name} is unchanged"
    consequence = (
        "so gains would compare the scores of different rewards: restore the reward, or if it keeps state "
        "between calls, set evaluation.verify_rewards: false"
    )
    current_B = score_in_batches(chosen, reward, batch_size=config.sampling.batch_size, max_failed=1.0)
    difference_B = (current_B - stored_B)[current_B.isfinite()].abs()
    if not len(difference_B) and config.max_failed < 1:  # 1 accepts a reward that always fails
        problem = f"reward {reward.name!r} now fails on all {len(chosen)} stored samples that it was given"
        return Check(name=name, outcome="failed", message=f"{problem}, {consequence}")

    def is_within(bound: float) -> bool:
        return int((difference_B > bound).sum()) <= MAX_CHANGED_FRACTION * len(difference_B)

    std = float(stored_N.std(correction=0))
    rtol = MODEL_RTOL if reward.models or reward.is_remote else FUNCTION_RTOL
    tolerance = STD_TOLERANCE * std + rtol * _rms(stored_B)
    noise = 0.0
    if not is_within(tolerance):
        # A reward may be random, or depend on the other samples in its batch. Then it also differs from itself.
        alone_B = score_in_batches(chosen, reward, batch_size=1, max_failed=1.0)
        batched_B = _score_among_neighbors(reward, scored, stride, config.sampling.batch_size)
        noise = NOISE_TOLERANCE * max(_rms(alone_B - current_B), _rms(batched_B - current_B))
    difference = _rms(difference_B)
    if is_within(tolerance + noise):
        return Check(name=name, outcome="passed", value=difference)
    problem = (
        f"reward {reward.name!r} now differs by {difference:.3g} (RMS) from its stored scores of {len(chosen)} "
        f"samples, {consequence}"
    )
    if is_within(STD_LIMIT * std + RTOL_LIMIT * _rms(stored_B) + noise):
        return Check(name=name, outcome="warning", value=difference, message=f"unless it is rounding, {problem}")
    return Check(name=name, outcome="failed", value=difference, message=problem)


def _score_among_neighbors(reward: Reward, samples: Sequence[Sample], stride: int, batch_size: int) -> torch.Tensor:
    """Return the scores of `samples[::stride]` in the batches of an evaluation, where a prompt's samples meet."""
    indices = range(0, len(samples), stride)
    value_N = torch.full((len(samples),), math.nan)
    for start in sorted({index - index % batch_size for index in indices}):
        batch = slice(start, start + batch_size)
        value_N[batch] = score_in_batches(samples[batch], reward, batch_size=batch_size, max_failed=1.0)
    return value_N[::stride]


def _rms(values_B: torch.Tensor) -> float:
    """Return the root mean square of the values that are not NaN, or 0 if there are none."""
    return float(values_B.double().square().nanmean().nan_to_num().sqrt())
