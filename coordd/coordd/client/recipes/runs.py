"""The record of a job's completed runs, for `run_once`, `run_every` and `coordctl lock --once`.

A run id ("turn" in keys and parameters) is a string such as a date. The job `nightly` has two keys:

    nightly/.done          2026-12-22                        the last completed run
    nightly/.done/turns    ["2026-12-21", "2026-12-22"]      the most recent runs

The second key keeps a late host from repeating an older run.
Deleting `nightly/.done` forgets all runs, because the second key is ignored without it.
"""

import msgspec

from coordd.messages.query import KvPair

MAX_RUNS, _MAX_BYTES = 1000, 64 * 1024


def last_key(name: str) -> str:
    return f"{name}/.done"


def turns_key(name: str) -> str:
    return f"{name}/.done/turns"


def are_done(last: KvPair | None, turns: KvPair | None) -> tuple[str, ...]:
    """Return the ids of completed runs, oldest first."""
    if last is None:
        return ()
    newest = (last.value or b"").decode(errors="replace")
    return (*(turn for turn in _listed(turns) if turn != newest), newest)


def with_turn(done: tuple[str, ...], turn: str) -> bytes:
    kept = [*(run_id for run_id in done if run_id != turn), turn][-MAX_RUNS:]
    while len(encoded := msgspec.json.encode(kept)) > _MAX_BYTES and len(kept) > 1:
        del kept[: len(kept) // 2]
    return encoded


def _listed(turns: KvPair | None) -> tuple[str, ...]:
    try:
        return msgspec.json.decode((turns and turns.value) or b"[]", type=tuple[str, ...])
    except msgspec.MsgspecError:  # the value was written by something else
        return ()
