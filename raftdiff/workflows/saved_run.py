"""Open a run: its settings, the LoRA of one of its rounds, and the model that it was trained on."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from raftdiff.assembly.build import load_model
from raftdiff.config.schema import WEIGHT_SETTINGS, ModelConfig, RunConfig
from raftdiff.core.errors import ConfigError, ResumeError, WeightsError, truncate
from raftdiff.core.types import Sample
from raftdiff.functional.verdict import compute_run_verdict
from raftdiff.loop.fingerprints import find_changed_components
from raftdiff.runtime.precision import DTYPES
from raftdiff.storage.files import verify_manifest
from raftdiff.storage.metrics import is_finished, read_finished_reports, read_metrics
from raftdiff.storage.sample_shards import read_tensors
from raftdiff.storage.samples import open_evaluation_store

from .runs import RunLike, resolve_run_config

logger = logging.getLogger(__name__)

# How far rounding on another device may move an image: the mean absolute difference, in levels of 255.
MAX_LEVELS_IN_FP32 = 3.0
MAX_LEVELS_IN_16_BITS = 25.0
CHANGED_COMPONENT_FACTOR = 0.2  # on those limits, if a component is known to differ
MAX_PARAMETERS_ON_CPU = 300_000_000  # a larger denoiser takes minutes for one image


@dataclass(frozen=True, kw_only=True)
class SavedRun:
    """A run that `open_run` has opened. Get its model from `load_model`, configure it, and `verify` it."""

    config: RunConfig
    """The settings that rebuild its model, steps, guidance, size and rewards."""
    round: int | None = None
    """The requested round, or None for the one that the run exports."""
    pipeline: Any = None
    """The caller's loaded model, if any."""
    is_other_model: bool = False
    """Whether `config.model` is another checkpoint than the run's, as the caller asked."""

    def find_round(self) -> int:
        """Return the requested round, or the one that the run exports.

        Raises:
            ResumeError: the run has not finished that round.
        """
        reports = read_finished_reports(self.config.folder)
        last_round = reports[-1].round
        if not last_round:
            raise ResumeError(f"{self.config.folder} has no finished round; `raftdiff resume` continues it")
        if self.round is None:
            return compute_run_verdict(self.config, reports).round
        if not 1 <= self.round <= last_round:
            raise ResumeError(f"{self.config.folder} has no round {self.round}; choose one from 1 to {last_round}")
        return self.round

    def find_lora(self) -> Path:
        """Return the verified folder of the LoRA: that of the requested round, or the exported one.

        Raises:
            WeightsError: it is missing or corrupt.
            ResumeError: the run has not finished that round.
        """
        folder = self.config.folder
        if self.round is not None:
            lora = self.config.paths.round_lora(self.find_round())
            if reason := verify_manifest(lora):
                raise WeightsError(f"{lora} has no LoRA: {reason}; choose another round")
            return lora
        lora = self.config.paths.lora
        if reason := verify_manifest(lora):
            raise WeightsError(
                f"{lora} has no finished LoRA: {reason}; `raftdiff resume {folder}` writes it, or choose a --round"
            )
        if not is_finished(folder):
            logger.warning("%s is from before the latest rounds; `raftdiff resume %s` updates it", lora, folder)
        return lora

    def load_model(self, model: ModelConfig, device: str = "cpu") -> Any:
        """Return the caller's pipeline, or else load the model. See `load_model`."""
        return load_model(model, device) if self.pipeline is None else self.pipeline

    def verify(self, pipeline: Any) -> None:
        """Raise WeightsError if `find_mismatch` finds one."""
        if mismatch := self.find_mismatch(pipeline):
            raise WeightsError(
                f"{mismatch}: describe the model under `model` in the run's config.yaml, or pass the trained pipeline "
                f"in Python (pipeline=...); to use the LoRA on this model anyway, add --model {self.config.model.path}"
            )

    def find_mismatch(self, pipeline: Any) -> str | None:
        """Compare a model with the run's base model, by a stored sample and by the hashes of its components.

        Only the hashes decide for texts, for a run that started from a LoRA, and for a large model on the CPU.

        Args:
            pipeline: the configured model, without the run's LoRA or with it disabled.

        Returns:
            What differs, or None if nothing does or the caller asked for another model.
        """
        if self.is_other_model:
            return None
        changed = find_changed_components(self.config.folder, *self._compute_fingerprints(pipeline))
        problem = f"this is not the model that {self.config.folder} was trained on"
        if changed:
            problem += f" (it differs in {truncate(', '.join(changed))})"
        stored = self._read_base_sample() if self._can_reproduce(pipeline) else None
        if stored is None:
            return problem if changed else None

        from raftdiff.pipelines.pipeline_utils import get_denoiser

        is_fp32 = self.config.model.dtype == "fp32" and get_denoiser(pipeline).dtype == torch.float32
        limit = MAX_LEVELS_IN_FP32 if is_fp32 and not self.config.model.quantization else MAX_LEVELS_IN_16_BITS
        if changed:
            limit *= CHANGED_COMPONENT_FACTOR
        image = self._generate_again(pipeline, *stored)
        stored_image = stored[0].image
        assert stored_image is not None
        if image.shape != stored_image.shape:
            return f"{problem}, and its images have another size"
        levels = float((image.float() - stored_image).abs().mean())
        return f"{problem}, and its image is {levels:.0f} of 255 levels from the stored one" if levels > limit else None

    def _has_trained_quantization(self, pipeline: Any) -> bool:
        from raftdiff.pipelines.lora.files import get_quantized_format
        from raftdiff.pipelines.pipeline_utils import get_denoiser

        return not self.config.model.quantization or get_quantized_format(get_denoiser(pipeline)) is not None

    def _compute_fingerprints(self, pipeline: Any) -> tuple[str | None, dict[str, str]]:
        """Hash the denoiser and the other components, but no weights that are in another format than in training."""
        from raftdiff.pipelines.lora.files import hash_base_weights
        from raftdiff.pipelines.pipeline_utils import get_denoiser
        from raftdiff.pipelines.policy import hash_components

        denoiser = get_denoiser(pipeline)
        trained_dtype = DTYPES.get(self.config.model.dtype)
        rounding = trained_dtype if denoiser.dtype == torch.float32 else None
        components = hash_components(pipeline, denoiser, rounding)
        if denoiser.dtype in (trained_dtype, torch.float32) and self._has_trained_quantization(pipeline):
            return hash_base_weights(denoiser, rounding), components
        return None, {name: value for name, value in components.items() if name.startswith(("scheduler", "tokenizer"))}

    def _can_reproduce(self, pipeline: Any) -> bool:
        """Return whether the model should give the stored images of round 0, and in a moment."""
        from raftdiff.pipelines.pipeline_utils import get_denoiser, get_device

        adapter = self.config.adapter
        starts_from_lora = adapter.init_from is not None and adapter.reference == "start"
        if self.config.model.modality != "image" or starts_from_lora or not self._has_trained_quantization(pipeline):
            return False
        num_parameters = sum(parameter.numel() for parameter in get_denoiser(pipeline).parameters())
        return get_device(pipeline).type != "cpu" or num_parameters <= MAX_PARAMETERS_ON_CPU

    def _read_base_sample(self) -> tuple[Sample, float] | None:
        """Return the first valid evaluation sample of the base model with its guidance scale, if any is stored."""
        for report in read_metrics(self.config.paths.metrics)[:1]:
            guidance_scale = report.evaluations[0].guidance_scale
            for sample in open_evaluation_store(self.config.folder, guidance_scale).list_samples(0):
                if sample.invalid_reason is None:
                    return read_tensors([sample])[0], guidance_scale
        return None

    def _generate_again(self, pipeline: Any, sample: Sample, guidance_scale: float) -> torch.Tensor:
        """Generate the image of a stored sample with the run's settings, uint8 [..., 3, H, W]."""
        from raftdiff.pipelines.diffusion.sampler import DiffusionSampler, build_call_kwargs

        sampler = DiffusionSampler(
            pipeline,
            num_inference_steps=self.config.sampling.num_inference_steps,
            guidance_scale=guidance_scale,
            call_kwargs=build_call_kwargs(self.config),
            mixed_dtypes=self.config.adapter.method == "full",
        )
        with sampler.use_size(sample.size if self.config.sampling.sizes else ()):
            [generated] = sampler.sample([sample.prompt], [sample.seed])
        assert generated.image is not None
        return generated.image


@contextmanager
def open_run(
    run: RunLike, *, round: int | None = None, model: str | Path | None = None, pipeline: Any = None
) -> Iterator[SavedRun]:
    """Context manager that opens a run, for all commands that use its LoRA.

    Args:
        run: the run folder, or its configuration.
        round: the round whose LoRA to use, from 1. Defaults to the one that the run exports.
        model: another checkpoint to use the LoRA on. It is not compared with the run's.
        pipeline: the loaded base model, with or without the LoRA of `align`: a diffusers pipeline, or a pair of a
            language model and its tokenizer. It is restored on exit.

    Yields:
        The run.

    Raises:
        DataError: the folder is not a run.
        ConfigError: both `model` and `pipeline` are given, or neither for a run that cannot load its model.
    """
    config = resolve_run_config(run)
    if model is not None and pipeline is not None:
        raise ConfigError("model names a checkpoint to load, and pipeline is loaded already: pass only one of them")
    settings = config.model.model_dump()
    if model is not None or pipeline is not None:
        base = ModelConfig(modality=config.model.modality, path=str(model or config.model.path))
        settings |= base.model_dump(include=set(WEIGHT_SETTINGS))
    if pipeline is not None:
        settings |= {"quantization": None, "device": "auto"}
    elif model is None:
        _check_loadable(config)
        if (config.paths.scheduler).is_dir():
            settings["scheduler"] = str(config.paths.scheduler)
    config = config.model_copy(update={"model": ModelConfig.model_validate(settings)})

    with nullcontext() if pipeline is None else _borrow(pipeline) as borrowed:
        yield SavedRun(config=config, round=round, pipeline=borrowed, is_other_model=model is not None)


def _check_loadable(config: RunConfig) -> None:
    """Raise ConfigError if `align` could record only the class of the model, as after `from_single_file`."""
    import diffusers

    path = config.model.path
    if path in dir(diffusers) and not Path(path).exists():
        raise ConfigError(
            f"{config.folder} was trained on a {path} that did not record where it was loaded from: give its file or "
            "folder with --model, or in model.path of the run's config.yaml, or pass it in Python (pipeline=...)"
        )


@contextmanager
def _borrow(pipeline: Any) -> Iterator[Any]:
    """Context manager that yields the caller's model without the LoRA of `align`, and restores both on exit."""
    from raftdiff.pipelines.language.model import LanguageModel
    from raftdiff.pipelines.lora.apply import remove_policy_lora
    from raftdiff.pipelines.state import restore_pipeline

    if isinstance(pipeline, tuple):
        model, tokenizer = pipeline
        pipeline = LanguageModel(transformer=model, tokenizer=tokenizer)
    with restore_pipeline(pipeline, keep_lora=False):
        remove_policy_lora(pipeline)
        yield pipeline
