"""What an export writes: the LoRA of a run at a strength, or a mix of several LoRAs.

A scaled copy loads no model, so `raftdiff.assembly`, which takes seconds to import, is imported inside functions.
"""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal

import torch

from raftdiff.config.schema import RunConfig
from raftdiff.core.commands import format_command
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import JsonObject
from raftdiff.loop.folder.migration import read_lora_meta
from raftdiff.reporting.model_card import (
    OtherWeights,
    build_modelspec,
    build_provenance,
    format_model_card,
    render_card,
    save_card,
)
from raftdiff.reporting.purpose import describe_purpose
from raftdiff.reporting.result import Result
from raftdiff.reporting.usage import get_public_name
from raftdiff.storage.manifests import read_meta
from raftdiff.storage.metrics import read_finished_reports
from raftdiff.storage.safetensors_files import write_safetensors
from raftdiff.verdict.mixes import Mix, format_mix

from .evidence import Findings, find_run_findings, find_saved_findings
from .lora_source import (
    LoraSource,
    check_mix,
    check_strengths,
    describe_model,
    get_host,
    is_lora_list,
    name_mix,
    name_sources,
    open_loras,
)
from .runs import RunLike, resolve_run_config
from .saved_run import SavedRun, open_run

MIXES_FOLDER = Path("runs/mixes")
BASE_ENTRIES = ("raftdiff.base_fingerprint", "raftdiff.base_dtype")  # of a header; they need the model's weights
VERIFICATION_KEYS = ("mismatch", "unverified")  # of a manifest. A verified LoRA has neither

ExportKind = Literal["diffusers", "kohya", "merged"]


class ExportSource(ABC):
    """The weights to export, and what is known about them."""

    saved: SavedRun
    """Loads their model."""
    strength: float
    """The factor on the result of `find_weights`."""
    files: list[Path]
    """The files or folders that the weights come from."""

    @abstractmethod
    def find_weights(self, pipeline: Any) -> Path:
        """Return the file or folder of a LoRA for the loaded base model."""

    @abstractmethod
    def name_target(self, kind: ExportKind, dtype: str) -> Path:
        """Return where an export is written by default."""

    @abstractmethod
    def write_card(self, folder: Path, meta: JsonObject, load_snippet: str = "") -> None:
        """Write the model card into the folder of an export with these manifest entries."""

    @abstractmethod
    def build_meta(self) -> JsonObject:
        """Return the entries for the manifest of an export, which is verified anew."""

    @abstractmethod
    def find_findings(self) -> Findings:
        """Find what has been measured of these weights."""

    def build_provenance(self) -> dict[str, str]:
        """Return the header entries of all formats."""
        return build_provenance(self.saved.config)

    def build_modelspec(self) -> dict[str, str]:
        """Return the further header entries of a kohya file."""
        return build_modelspec(self.saved.config, self.find_findings().pictures.samples)

    def read_base_entries(self) -> dict[str, str]:
        """Read the header entries that identify the base model, for an export that does not load it."""
        from raftdiff.assembly.triggers import read_lora_header

        headers = [read_lora_header(file) for file in self.files]
        return {key: header[key] for header in reversed(headers) for key in BASE_ENTRIES if key in header}

    def read_weights(self, pipeline: Any) -> dict[str, torch.Tensor]:
        """Read the weights at their strength, in the format of `read_lora`."""
        from raftdiff.pipelines.lora.apply import scale_lora
        from raftdiff.pipelines.lora.read import read_lora

        return scale_lora(pipeline, read_lora(self.find_weights(pipeline), pipeline), self.strength)


class RunExport(ExportSource):
    """The LoRA of a run, or of one of its rounds. Raises ConfigError for a full fine-tune."""

    def __init__(self, saved: SavedRun, strength: float):
        config = saved.config
        if config.adapter.method == "full":
            raise ConfigError(
                f"adapter.method: full trains no LoRA to convert or merge; {config.paths.lora} has the whole denoiser"
            )
        self.saved = saved
        self.strength = strength
        self.lora = saved.find_lora()
        self.files = [self.lora]

    def find_weights(self, pipeline: Any) -> Path:
        """Return the folder of the LoRA."""
        return self.lora

    def name_target(self, kind: ExportKind, dtype: str) -> Path:
        """Return a path in the run folder that tells the round and the strength."""
        config = self.saved.config
        suffix = "" if self.saved.round is None else f"-round-{self.saved.round}"
        if self.strength != 1:
            suffix += f"-strength-{self.strength:g}"
        names = {
            "diffusers": f"lora{suffix}-{dtype}",
            "kohya": f"{config.name}{suffix}-kohya.safetensors",
            "merged": f"merged{suffix}",
        }
        return config.folder / names[kind]

    def build_meta(self) -> JsonObject:
        """Return the entries of the LoRA, with the `strength` of the export relative to the trained weights."""
        meta = {key: value for key, value in read_lora_meta(self.lora).items() if key not in VERIFICATION_KEYS}
        return meta if self.strength == 1 else meta | {"strength": round(self.strength * meta.get("strength", 1), 6)}

    @cached_property
    def result(self) -> Result:
        """The result of the run when it wrote the LoRA. It may have trained further since."""
        config = resolve_run_config(self.saved.config.folder)  # with its own model, and not the caller's
        reports = read_finished_reports(config.folder)
        return Result.from_reports(config, reports[: read_meta(self.lora).get("rounds", len(reports)) + 1])

    def find_findings(self) -> Findings:
        """Find an evaluation of the run, or a later one."""
        return find_run_findings(self.result, self.lora, self.strength)

    def write_card(self, folder: Path, meta: JsonObject, load_snippet: str = "") -> None:
        """Write the card of the run, with the figures of these weights. The run has its own `load_snippet`."""
        evidence, pictures = self.find_findings()
        command = self.saved.config.format_command(
            "evaluate", *_name_publicly(self.saved), "--strength", f"{self.strength:g}"
        )
        weights = OtherWeights(meta["round"], self.strength, meta.get("strength", 1.0), evidence, command)
        card = format_model_card(self.result, has_preview=pictures.grid is not None, meta=meta, weights=weights)
        save_card(folder, card, pictures)


class MixExport(ExportSource):
    """Several LoRAs as one.

    Args:
        sources: the LoRAs.
        mix: their strengths. Those at 0 are left out.
        saved: loads their model.
        scratch: a folder for their sum.
    """

    strength = 1.0

    def __init__(self, sources: Sequence[LoraSource], mix: Mix, saved: SavedRun, scratch: Path):
        from raftdiff.assembly.triggers import combine_triggers, read_lora_triggers

        if not any(mix):
            raise ConfigError("all strengths are 0, which is the base model: raise one")
        self.sources = sources
        self.mix = mix
        self.scratch = scratch
        self.used = [(source, strength) for source, strength in zip(sources, mix, strict=True) if strength]
        self.files = [source.weights_file for source, _ in self.used]
        triggers = combine_triggers(read_lora_triggers(each.weights_file) for each, value in self.used if value > 0)
        plain = {"method": "lora", "text_encoders": False, "drop_frozen_encoders": False, "triggers": triggers}
        adapter = saved.config.adapter.model_copy(update=plain)
        self.saved = replace(saved, config=saved.config.model_copy(update={"adapter": adapter}))
        self.name = f"{name_mix(sources)}-{'-'.join(format_mix(mix).split())}"

    def find_weights(self, pipeline: Any) -> Path:
        """Write the sum of the LoRAs, with the first chat template among them."""
        from raftdiff.pipelines.lora.companions import CHAT_TEMPLATE_FILE, read_chat_template
        from raftdiff.pipelines.lora.mixing import mix_loras
        from raftdiff.pipelines.lora.read import read_lora

        mixed = mix_loras([read_lora(file, pipeline) for file in self.files], [strength for _, strength in self.used])
        write_safetensors(self.scratch / "mix.safetensors", mixed, {})
        if template := next(filter(None, map(read_chat_template, self.files)), None):
            (self.scratch / CHAT_TEMPLATE_FILE).write_text(template, encoding="utf-8")
        return self.scratch

    def name_target(self, kind: ExportKind, dtype: str) -> Path:
        """Return a path in `MIXES_FOLDER` that tells the LoRAs and their strengths."""
        suffixes = {"diffusers": f"-{dtype}", "kohya": ".safetensors", "merged": "-merged"}
        return MIXES_FOLDER / f"{self.name}{suffixes[kind]}"

    def build_meta(self) -> JsonObject:
        """Return the strength of each LoRA."""
        return {"mix": dict(zip(name_sources(self.sources), self.mix, strict=True))}

    def build_provenance(self) -> dict[str, str]:
        """Name the LoRAs with their strengths, in place of an algorithm and rewards."""
        entries = {
            key: value for key, value in super().build_provenance().items() if key not in ("algorithm", "rewards")
        }
        return entries | {"mix": json.dumps(self.build_meta()["mix"])}

    def build_modelspec(self) -> dict[str, str]:
        """Name the mix, and its LoRAs."""
        parts = " + ".join(f"{strength:g} {name}" for name, strength in self.build_meta()["mix"].items())
        description = {"modelspec.title": self.name, "modelspec.description": f"Mixed with raftdiff: {parts}."}
        return super().build_modelspec() | description

    def find_findings(self) -> Findings:
        """Find a saved evaluation of these strengths."""
        parts = [source.identify().scaled(strength) for source, strength in self.used]
        runs = [source.run.config.paths for source in self.sources if source.run]
        return find_saved_findings(parts, self.saved.config.model.path, runs)

    def write_card(self, folder: Path, meta: JsonObject, load_snippet: str = "") -> None:
        """Write a card that names each LoRA."""
        evidence, pictures = self.find_findings()
        named = zip(name_sources(self.sources), self.sources, self.mix, strict=True)
        parts = [(name, strength, _describe_part(source)) for name, source, strength in named if strength]
        arguments: list[object] = []
        for source in self.sources:
            arguments += _name_publicly(source.run) if source.run else [source.weights_file.name]
        if not any(source.run for source in self.sources):
            arguments += ["--model", get_public_name(self.saved.config.model.path), "--reward", "NAME"]
            arguments += ["--prompts", "FILE"]
        card = render_card(
            "mix_card.md.jinja",
            self.saved.config,
            parts=parts,
            title=name_mix(self.sources),
            evidence=evidence,
            command=format_command("raftdiff", "evaluate", *arguments, "--strength", *format_mix(self.mix).split()),
            has_preview=pictures.grid is not None,
            meta=meta,
            load_snippet=load_snippet,
        )
        save_card(folder, card, pictures)


def _name_publicly(saved: SavedRun) -> list[object]:
    """Return the arguments that name a LoRA of a run, with RUNS for the folders above it."""
    run = Path("RUNS", saved.config.name)
    if saved.path:
        return [(run / saved.path.resolve().relative_to(saved.config.folder.resolve())).as_posix()]
    return [run.as_posix()] if saved.round is None else [run.as_posix(), "--round", saved.round]


def _describe_part(source: LoraSource) -> str:
    if source.run is None or source.run.is_other_file:
        return "It is a file that no run describes."
    [base, *_] = read_finished_reports(source.run.config.folder)[0].evaluations
    return f"{describe_purpose(source.run.config, base.meanings)} {source.describe_strength()}"


@contextmanager
def open_export_source(
    run: RunLike | Sequence[RunLike], *, round: int | None, strength: object, model: str | Path | None, pipeline: object
) -> Iterator[ExportSource]:
    """Context manager that finds what to export, and restores a model of the caller's on exit. See `export_lora`."""
    if not is_lora_list(run):
        assert isinstance(run, RunLike)
        [value] = check_strengths([strength])
        with open_run(run, round=round, model=model, pipeline=pipeline) as saved:
            yield RunExport(saved, value)
        return
    with open_loras(run, round=round, model=model, pipeline=pipeline) as sources, TemporaryDirectory() as scratch:
        mix = check_mix(strength, len(sources))
        host = get_host(sources)
        if host.run:
            saved = host.run
        else:
            config = RunConfig.model_validate({"model": describe_model(host, model, None)})
            saved = SavedRun(config=config, pipeline=host.pipeline, is_other_model=True)
        yield MixExport(sources, mix, saved, Path(scratch))
