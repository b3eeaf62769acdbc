"""Store projects. A project has a name, a model, prompts, its own votes, and the runs that were trained on them."""

from __future__ import annotations

import json
import secrets
import sqlite3
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from raftdiff.app.models import ImageSettings
from raftdiff.config.loading import validate_settings
from raftdiff.config.schema import BaseConfig, ModelConfig
from raftdiff.core.errors import ConfigError

from .database import open_database


class ProjectSetup(BaseConfig):
    """How the images of a project are generated. It never changes."""

    model: ModelConfig
    prompts: tuple[str, ...] = ()
    settings: ImageSettings | None = None
    """None until the model is first loaded. The project then also gets default prompts, if it has none."""
    ranks_loras: bool = True
    """Whether some pairs compare all LoRAs of the model, until the project has its own. Those of 0.9.0 all do."""
    has_input_images: bool = True
    """Whether its prompts get input images, if the loaded model has any. See `ModelManager.build_prompt`."""


@dataclass(frozen=True, kw_only=True)
class Project:
    """A row of the table of projects."""

    id: str
    name: str
    base: str
    """The path or Hub id of its model."""
    setup: ProjectSetup | None
    """None if it was migrated or started without a form, until it is first opened."""
    runs: Sequence[str]
    """The names of its runs. Further votes are on the last one that has a LoRA."""


class ProjectStore:
    """The projects in a file of votes. See `open_database`."""

    def __init__(self, path: Path):
        self.path = path
        self._database = open_database(path)

    def create(self, name: str, base: str, setup: ProjectSetup | None = None, runs: Sequence[str] = ()) -> Project:
        """Add a project without votes."""
        project = Project(id=secrets.token_hex(6), name=name, base=base, setup=setup, runs=runs)
        self.save(project)
        return project

    def save(self, project: Project) -> None:
        """Store a project, and make it the first of `all`."""
        setup = project.setup.model_dump_json(exclude_defaults=True) if project.setup else None
        row = vars(project) | {"used_at": time.time(), "setup": setup, "runs": json.dumps(list(project.runs))}
        with self._database.transaction() as connection:
            connection.execute("REPLACE INTO projects VALUES (:id, :name, :base, :used_at, :setup, :runs)", row)

    def all(self) -> list[Project]:
        """Return all projects, the most recently used first."""
        with self._database.transaction() as connection:
            rows = connection.execute("SELECT * FROM projects ORDER BY used_at DESC").fetchall()
        return [_parse(row) for row in rows]

    def get(self, project_id: str) -> Project:
        """Return a project. Raises ConfigError if there is none with this id."""
        with self._database.transaction() as connection:
            row = connection.execute("SELECT * FROM projects WHERE id = ?", (project_id,)).fetchone()
        if row is None:
            raise ConfigError("This app has no such project. Click Vote to open another one.")
        return _parse(row)


def _parse(row: sqlite3.Row) -> Project:
    setup = validate_settings(ProjectSetup, json.loads(row["setup"]), where=row["name"]) if row["setup"] else None
    return Project(id=row["id"], name=row["name"], base=row["base"], setup=setup, runs=json.loads(row["runs"]))
