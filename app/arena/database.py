"""The SQLite file with the projects, their pairs of images, and the votes."""

from __future__ import annotations

from pathlib import Path

from raftdiff.storage.database import Database

VOTES_FILE = "votes.sqlite"  # next to the run folders

SCHEMA = """
CREATE TABLE IF NOT EXISTS projects (
    id TEXT PRIMARY KEY, name TEXT NOT NULL, base TEXT NOT NULL, used_at REAL NOT NULL, setup TEXT,
    runs TEXT NOT NULL DEFAULT '[]'
);
CREATE TABLE IF NOT EXISTS pairs (
    token TEXT PRIMARY KEY, issued REAL NOT NULL, project TEXT NOT NULL, prompt TEXT NOT NULL, settings TEXT NOT NULL,
    left_model TEXT NOT NULL, left_seed INTEGER NOT NULL, left_scores TEXT NOT NULL, left_png BLOB NOT NULL,
    right_model TEXT NOT NULL, right_seed INTEGER NOT NULL, right_scores TEXT NOT NULL, right_png BLOB NOT NULL
);
CREATE TABLE IF NOT EXISTS votes (
    token TEXT NOT NULL REFERENCES pairs (token), rater TEXT NOT NULL,
    choice TEXT NOT NULL CHECK (choice IN ('left', 'right', 'tie', 'bad')), cast_at REAL NOT NULL, browser TEXT,
    PRIMARY KEY (token, rater)
);
"""
MIGRATIONS = (  # add one with any change of the tables
    # To format 2: the votes on each base model become a project.
    """
    CREATE TABLE projects (
        id TEXT PRIMARY KEY, name TEXT NOT NULL, base TEXT NOT NULL, used_at REAL NOT NULL, setup TEXT,
        runs TEXT NOT NULL DEFAULT '[]'
    );
    INSERT INTO projects (id, name, base, used_at)
        SELECT lower(hex(randomblob(6))), 'votes', base, max(issued) FROM pairs GROUP BY base;
    ALTER TABLE pairs RENAME COLUMN base TO project;
    UPDATE pairs SET project = (SELECT id FROM projects WHERE projects.base = pairs.project);
    ALTER TABLE votes ADD COLUMN browser TEXT;
    """,
)


def open_database(path: Path) -> Database:
    """Open the file, which is created or migrated if needed. See `Database` for errors."""
    return Database(path, SCHEMA, "votes", migrations=MIGRATIONS)
