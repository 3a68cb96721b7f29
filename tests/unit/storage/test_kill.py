"""A writer that is killed at random moments keeps every entry that it reported as durable."""

import random
import subprocess
import sys
import time
from pathlib import Path

import pytest

from coordd.storage.log_store import LogStore
from tests.support.storage.raft_log import NAME, contents

pytestmark = pytest.mark.processes

WRITER = """
import random, sys
from pathlib import Path
from coordd.storage.log_store import LogStore
from coordd.types import Base, HardState, LogSlice, LogWrite

rng = random.Random(sys.argv[2])
store = LogStore.open(Path(sys.argv[1]), "s1", wal_limit=200_000)
term = store.recover().hard_state.term
sequence = 0
while True:
    first = store.last + 1
    if rng.random() < 0.3 and store.last > store.base.index:
        first -= rng.randrange(min(10, store.last - store.base.index))
        term += 1
    term = max(term, 1)
    sequence += 1
    entries = [b"\\1" + b"%d:%d" % (term, first + offset) + bytes(rng.randrange(3000)) for offset in range(rng.randrange(1, 20))]
    write = LogWrite(sequence, HardState(term), LogSlice(first, entries, ((first, term),)))
    print("begin", first, term, len(entries), flush=True)
    store.write([write])
    print("done", flush=True)
    if rng.random() < 0.1:
        store.compact(Base(store.last - min(30, store.last - store.base.index)))
    if store.upkeep_due:
        store.upkeep()
"""


def expected(terms: list[int], lines: list[str]) -> tuple[list[int], list[int]]:
    """Return the terms of all entries after the last finished write, and after the unfinished one."""
    sure = terms
    maybe = terms
    for line in lines:
        if line.startswith("begin"):
            first, term, count = map(int, line.split()[1:])
            maybe = sure[: first - 1] + [term] * count
        else:
            sure = maybe
    return sure, maybe


def test_acked_entries_survive_kills(tmp_path: Path) -> None:
    seed = random.randrange(1 << 32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    directory = tmp_path / "data"
    terms: list[int] = []
    for number in range(8):
        command = [sys.executable, "-c", WRITER, str(directory), f"{seed}/{number}"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            lines = [process.stdout.readline()]
            assert lines[0].startswith("begin"), "the writer must open what the last kill left"
            # Count writes instead of seconds, so that a slow disk makes progress too.
            lines += [process.stdout.readline() for _ in range(2 * rng.randrange(30))]
            time.sleep(rng.random() * 0.02)
            process.kill()
            lines += process.stdout.read().splitlines(keepends=True)
        sure, maybe = expected(terms, [line for line in lines if line.endswith("\n")])
        store = LogStore.open(directory, NAME)
        recovered = store.recover()
        assert recovered.promised <= recovered.tail.last
        stored = [data[1:].split(b"\0")[0].decode() for data in contents(store)]
        wanted = [
            [f"{term}:{index}" for index, term in enumerate(terms, start=1) if index > store.base.index]
            for terms in (sure, maybe)
        ]
        assert stored in wanted
        terms = sure if stored == wanted[0] else maybe
        store.close()
    assert len(terms) > 100
