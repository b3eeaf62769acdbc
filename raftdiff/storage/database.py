"""SQLite files that several threads and processes use at once."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from raftdiff.core.errors import StorageError

from .file_errors import wrap_os_errors
from .files import make_folder


class Database:
    """An SQLite file.

    Args:
        path: the file. It is created if it does not exist.
        schema: statements that create its tables if they do not exist, separated by semicolons.
        content: what it stores, for the error message, such as "votes".
        migrations: the statements that lead from each earlier format to the next, beginning with format 1. The number
            of the format is saved as SQLite's `user_version`. Files without one have format 1.

    Raises:
        StorageError: the file cannot be opened or created, or has a later format.
    """

    def __init__(self, path: Path, schema: str, content: str, *, migrations: Sequence[str] = ()):
        self.path = path
        self._content = content
        format_number = len(migrations) + 1
        with wrap_os_errors(path):
            make_folder(path.parent)
        with self.transaction() as connection:
            saved_number = _read_format(connection)
            if saved_number > format_number:
                raise StorageError(
                    f"{path} has format {saved_number}, and this version reads up to {format_number}; upgrade raftdiff"
                )
            if saved_number == format_number:
                return
            connection.execute("PRAGMA journal_mode = WAL")
            connection.execute("BEGIN IMMEDIATE")  # one process changes the tables, completely or not at all
            has_tables = connection.execute("SELECT 1 FROM sqlite_master").fetchone()
            pending = migrations[max(1, _read_format(connection)) - 1 :] if has_tables else []
            for statement in ";".join([*pending, schema]).split(";"):  # `executescript` would end the transaction
                connection.execute(statement)
            connection.execute(f"PRAGMA user_version = {format_number}")

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """Context manager for one transaction, which is committed and flushed to disk on exit.

        Yields:
            A new connection, so that threads and processes share only the file. Its rows are `sqlite3.Row`.

        Raises:
            StorageError: the file is corrupt, or cannot be written. On a full disk, SQLite cannot read it either.
        """
        try:
            with closing(sqlite3.connect(self.path, timeout=30)) as connection:
                connection.row_factory = sqlite3.Row
                connection.execute("PRAGMA synchronous = FULL")
                connection.execute("PRAGMA foreign_keys = ON")
                with connection:
                    yield connection
        except (sqlite3.Error, UnicodeDecodeError) as error:  # the latter from corrupt files
            raise StorageError(
                f"{self.path}: cannot store {self._content} there ({error}); make room on its disk, check the "
                "permissions of its folder, or move the file if it is corrupt"
            ) from error


def _read_format(connection: sqlite3.Connection) -> int:
    return int(connection.execute("PRAGMA user_version").fetchone()[0])
