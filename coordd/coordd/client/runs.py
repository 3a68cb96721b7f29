"""The record of the turns of a job that are done, for `run_once` and `coordctl lock --once`.

A turn is a text such as a date. For the job `nightly` there are two keys:

    nightly/.done          2026-12-22                        the turn that was done last
    nightly/.done/turns    ["2026-12-21", "2026-12-22"]      the newest turns

The second key keeps a host that comes late from repeating an older turn. Earlier versions know only
the first one. Deleting `nightly/.done` forgets all turns, because the second key counts only while
the first one exists.
"""

import msgspec

from coordd.messages.query import KvPair

_MAX_TURNS, _MAX_BYTES = 1000, 64 * 1024


def last_key(name: str) -> str:
    return f"{name}/.done"


def turns_key(name: str) -> str:
    return f"{name}/.done/turns"


def are_done(last: KvPair | None, turns: KvPair | None) -> tuple[str, ...]:
    """Return the turns that are done, the oldest first."""
    if last is None:
        return ()
    newest = (last.value or b"").decode(errors="replace")
    return (*(turn for turn in _listed(turns) if turn != newest), newest)


def with_turn(done: tuple[str, ...], turn: str) -> bytes:
    kept = [*(one for one in done if one != turn), turn][-_MAX_TURNS:]
    while len(encoded := msgspec.json.encode(kept)) > _MAX_BYTES and len(kept) > 1:
        del kept[: len(kept) // 2]
    return encoded


def _listed(turns: KvPair | None) -> tuple[str, ...]:
    try:
        return msgspec.json.decode((turns and turns.value) or b"[]", type=tuple[str, ...])
    except msgspec.MsgspecError:  # the value was written by something else
        return ()
