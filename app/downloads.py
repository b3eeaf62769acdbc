"""Serve the files of a run, a mix of LoRAs, and the votes of a project. A request never names a path."""

from __future__ import annotations

from pathlib import Path
from uuid import uuid4

from starlette.background import BackgroundTask
from starlette.responses import FileResponse, PlainTextResponse, Response

from raftdiff.core.errors import ConfigError, RaftdiffError
from raftdiff.pipelines.lora.files import find_lora_file
from raftdiff.workflows.export import convert_for_comfyui, convert_mix_for_comfyui
from raftdiff.workflows.saved_run import SavedRun

from .device import BUILD_LOCK
from .messages import format_error
from .origins import restore_record
from .records import ImageRecord
from .runs import RunFolder, RunIndex, find_sidecars, get_by_name
from .voting import Voting
from .workspace import Workspace


class Downloads:
    """The files of the runs in `runs`. `folder` takes the files that are converted for a request."""

    def __init__(self, runs: RunIndex, folder: Path):
        self.runs = runs
        self.folder = folder

    def respond(
        self, run: str, round: int | None = None, report: bool = False, sidecar: str = "", evaluation: str = ""
    ) -> Response:
        """Return the report of a run or an evaluation, a sidecar, or a LoRA: that of a round, or the exported one."""
        try:
            opened = self.runs.open(run)
            if report:
                return _send_run_file(opened, opened.paths.report, f"{opened.path.name}-report.html")
            if evaluation:
                reports = {saved.folder.name: saved.report for saved in opened.evaluations}
                name = f"{opened.path.name}-evaluation-{evaluation}.html"
                return _send_run_file(opened, get_by_name("evaluation", evaluation, reports), name)
            if sidecar:
                paths = find_sidecars(opened.path)
                return _send_run_file(opened, get_by_name("sidecar", sidecar, paths), opened.path.name + sidecar)
            return self._send_lora(opened, round)
        except RaftdiffError as error:
            return PlainTextResponse(format_error(error), 404)

    def _send_lora(self, run: RunFolder, round: int | None) -> Response:
        name = run.path.name if round is None else f"{run.path.name}-round-{round}"
        if round is None and run.result and run.result.comfyui_path:
            return _send_run_file(run, run.result.comfyui_path, f"{name}.safetensors")
        file = self.folder / f"{uuid4().hex}.safetensors"
        try:
            with BUILD_LOCK:  # it builds the model without weights
                convert_for_comfyui(run.config, file, round=round)
        except ConfigError:  # ComfyUI has no format for it
            file = find_lora_file(SavedRun(config=run.config, round=round).find_lora())
            return _send_run_file(run, file, f"{name}-diffusers.safetensors")
        return FileResponse(file, filename=f"{name}.safetensors", background=BackgroundTask(file.unlink))


def send_mix(workspace: Workspace, folder: Path, query: str) -> Response:
    """Return the mix of an image as one file for ComfyUI. `query` is that of the image's record."""
    file = folder / f"{uuid4().hex}.safetensors"
    try:
        record = ImageRecord.from_query(query)
        if record is None:
            raise ConfigError("this link names no mix; generate one in Compare")
        restored, problems = restore_record(workspace, record)
        if problems:
            raise ConfigError(" ".join(problems))
        models = workspace.load()
        mix = restored.settings.mix
        loras = [models.get_lora(name).path for name in mix]
        with BUILD_LOCK:
            name = convert_mix_for_comfyui(loras, list(mix.values()), models.model, file)
    except RaftdiffError as error:
        return PlainTextResponse(format_error(error), 404)
    return FileResponse(file, filename=f"{name}.safetensors", background=BackgroundTask(file.unlink))


def send_votes(voting: Voting, project: str) -> Response:
    """Return the votes of a project, as they are at this moment."""
    try:
        dataset = voting.get_votes(voting.projects.get(project)).export()
    except RaftdiffError as error:
        return PlainTextResponse(format_error(error), 404)
    headers = {"cache-control": "no-store", "content-disposition": 'attachment; filename="preferences.parquet"'}
    return Response(dataset, headers=headers, media_type="application/vnd.apache.parquet")


def _send_run_file(run: RunFolder, path: Path, name: str) -> Response:
    if not (path.is_file() and path.resolve().is_relative_to(run.path.resolve())):  # a symlink could lead anywhere
        raise ConfigError(f"{run.name} has no {path.name}")
    return FileResponse(path, filename=name, headers={"cache-control": "no-store"})  # further rounds replace it
