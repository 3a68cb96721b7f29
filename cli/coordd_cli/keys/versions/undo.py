"""Plan the writes that undo a change. No I/O.

1. Nothing is written if a key's value or flags differ from what the change left, a session holds
   it, or a needed version is gone. So changes can be undone newest first.
2. Each write is a compare-and-swap on the key as the plan has seen it.
3. A key that is already as it was before the change is skipped, so an interrupted undo can resume.
4. Keys that record lock holders are left out. So are ephemeral keys, which would never expire,
   unless the user has named the key.
"""

from collections.abc import Iterable
from typing import NamedTuple

from coordd.errors import ConflictError
from coordd.messages.key_versions import KeyVersion
from coordd.messages.query import KvPair
from coordd.processes.advice import shell_command
from coordd_cli.core.render import shortened
from coordd_cli.keys.key_writes import records_holders
from coordd_cli.keys.sync.plan import SyncChange, SyncPlan
from coordd_cli.keys.versions.display import pair


class Undo(NamedTuple):
    change_index: int
    plan: SyncPlan
    """Its `kept` keys are those that rule 4 leaves out."""
    now_permanent: list[str]


def make_plan(versions: Iterable[KeyVersion], rewritten: Iterable[KvPair], *, is_one_key: bool) -> Undo:
    """Plan the undo of one change's versions, given newest first. `rewritten` has the present
    state of the keys whose version was replaced. Raises: ConflictError."""
    contents = {now.key: (now.value, now.flags) for now in rewritten}
    latest: dict[str, KeyVersion] = {}
    for version in versions:  # a long deletion may meet a key twice, if somebody has written it again
        latest.setdefault(version.key, version)
    if marker := latest.get(""):
        raise ConflictError(f"nothing was changed: undo stops at the restore of a backup, at index {marker.index}")
    changes, kept, refused = [], [], dict[str, list[str]]()
    advice = ""
    for key, version in sorted(latest.items()):
        if _is_left_out(version, is_one_key=is_one_key):
            kept.append(key)
        elif version.status == "undone":
            continue
        elif not _is_in_effect(version, contents.get(key)):
            refused.setdefault(f"changed since index {version.index}", []).append(key)
            advice = advice or "; undo the later changes first: " + shell_command("coordctl kv history {}", key)
        elif obstacle := _obstacle(version):
            refused.setdefault(obstacle, []).append(key)
        else:
            now = pair(key, version.value, version.flags, version.modify_index)
            changes.append(SyncChange(key, now, version.previous, version.previous_flags))
    if len(kept) == len(latest):
        refused["part of a session, lease or lock, or written with a TTL"] = kept
    if refused:
        reasons = "; ".join(f"{reason}: {shortened(', '.join(keys))}" for reason, keys in refused.items())
        raise ConflictError(f"nothing was changed; {reasons}{advice}")
    changes.sort(key=lambda change: change.new is None)
    plan = SyncPlan(changes, len(latest) - len(changes) - len(kept), kept)
    return Undo(version.index, plan, [change.key for change in changes if latest[change.key].was_ephemeral])


def require_last_change(version: KeyVersion) -> None:
    """Raise ConflictError if the key has changed since its newest version in a way that versions don't record."""
    if version.status == "current" and version.modify_index > version.index:
        undo = shell_command("coordctl kv undo {} --index {}", version.key, str(version.index))
        raise ConflictError(
            f"nothing was changed: the last write of {version.key!r} kept its value, as a change of its TTL does."
            f" To change the TTL, use `kv put` with or without --ttl; to undo the last change of the value: {undo}"
        )


def _is_left_out(version: KeyVersion, *, is_one_key: bool) -> bool:
    is_lock = records_holders(version.flags) or records_holders(version.previous_flags)
    return is_lock or (version.was_ephemeral and not is_one_key)


def _is_in_effect(version: KeyVersion, content: tuple[bytes, int] | None) -> bool:
    if version.status != "replaced":
        return version.status == "current"
    return not version.modify_index if version.value is None else content == (version.value, version.flags)


def _obstacle(version: KeyVersion) -> str:
    if version.action == "initial" or (version.existed and version.previous is None):
        return "the previous version is gone"
    return "held by a session or lease" if version.is_held else ""
