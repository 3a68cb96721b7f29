"""Reads and compares the Raft logs of stopped servers."""

import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

Rows = dict[int, tuple[int, int]]
"""The term and the hash chain of each entry, by index."""


def entries(data: Path) -> Rows:
    with closing(sqlite3.connect(f"file:{data / 'raft.db'}?mode=ro", uri=True)) as database:
        rows = database.execute("SELECT idx, term, chain FROM entries ORDER BY idx").fetchall()
    return {index: (term, chain) for index, term, chain in rows}


def differences(directories: Iterable[Path], up_to: int) -> list[str]:
    """Describe the entries that differ between the logs, from the first common index to the committed index `up_to`."""
    logs = [entries(directory) for directory in directories]
    first = max(min(log) for log in logs)
    problems = [] if first <= up_to else [f"no log has entries from {first} to {up_to} in common with the others"]
    for index in range(first, up_to + 1):
        versions = {log.get(index) for log in logs}
        if len(versions) != 1:
            problems.append(f"entry {index}: {sorted(map(str, versions))}")
    return problems
