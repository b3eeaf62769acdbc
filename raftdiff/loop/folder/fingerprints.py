"""Check that a resumed run has the inputs that it started with.

The base model is evaluated once, and every gain is a difference from those stored scores. Equal settings are not
enough for that, because the files, models and functions that they name can change. So the content of prompts and
models is hashed. `reward_check.py` checks the rewards.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from pathlib import Path

from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ChangedRunError, DataError, ResumeError, WeightsError, truncate
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import Prompt
from raftdiff.loop.run import Run
from raftdiff.runtime.processes.distributed import all_gather, broadcast
from raftdiff.stages.context import Context
from raftdiff.stages.generation import make_held_out_jobs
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


def compute_fingerprints(run: Run) -> dict[str, str]:
    """Return a hash or a short value for each input of a run, by the name that error messages use for it."""
    return {
        **_evaluation_fingerprints(run),
        **_reference_fingerprints(run),
        **_file_fingerprints(run.config),
        TRAINING_PROMPTS: _hash_training_prompts(run.prompts),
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
    recorded = load_fingerprints(config.folder)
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
    return {
        EVALUATION_PROMPTS: _hash([prompt.id for prompt in run.held_out]),  # in order: gains pair samples by position
        EVALUATION_METADATA: _hash({prompt.id: prompt.metadata for prompt in run.held_out}),
        **_name_components(run.policy.component_fingerprints()),
    }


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


def load_fingerprints(folder: Path) -> dict[str, str]:
    """Read what `save_fingerprints` wrote to a run folder. Empty if the file is missing or corrupt."""
    try:
        return json.loads(read_verified(RunPaths(folder).fingerprints))["inputs"]
    except OSError:
        return {}


def is_evaluated_on(folder: Path, prompts: Sequence[Prompt]) -> bool:
    """Return whether a folder has a run whose evaluation prompts are exactly these."""
    return load_fingerprints(folder).get(EVALUATION_PROMPTS) == _hash([prompt.id for prompt in prompts])


def is_trained_on(folder: Path, prompts: Sequence[Prompt]) -> bool:
    """Return whether a folder has a run whose training prompts are exactly these."""
    return load_fingerprints(folder).get(TRAINING_PROMPTS) == _hash_training_prompts(prompts)


def _hash_training_prompts(prompts: Sequence[Prompt]) -> str:
    return _hash([(prompt.id, prompt.metadata) for prompt in prompts])


def list_changed_inputs(folder: Path, fingerprints: Mapping[str, str]) -> list[str]:
    """Return the names of the fingerprints that differ from those that a run has recorded."""
    return _changed_names(load_fingerprints(folder), fingerprints)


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
    changed = list_changed_inputs(folder, _evaluation_fingerprints(run))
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
    recorded = load_fingerprints(folder)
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
    recorded = load_fingerprints(config.folder).get(BASE_MODEL, current)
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
    if list_changed_inputs(folder, _reference_fingerprints(run)):
        raise DataError(
            f"{EXAMPLE_IMAGES} have changed since {folder} was trained, so examples of the reward could become "
            "judges: restore them"
        )


def _recorded_fingerprints(run: Run, context: Context) -> dict[str, str]:
    """Return the recorded fingerprints. If they are lost, the stored samples still show the prompts."""
    if recorded := load_fingerprints(context.folder):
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
