"""Format versions for people and as JSON. No I/O."""

from collections.abc import Iterator

from coordd.messages.durations import moment
from coordd.messages.key_versions import KeyVersion
from coordd.messages.query import KvPair
from coordd_cli.core.documents import Document, text_or_base64
from coordd_cli.core.render import shortened, visible
from coordd_cli.keys.sync.diff import change_lines
from coordd_cli.keys.sync.plan import SyncChange

_VERBS = {
    "initial": "had the value",
    "expire": "expire with its session, lease or TTL",
    "restore": "restore of a backup",
}


def document(version: KeyVersion) -> Document:
    return {
        "key": version.key,
        "index": version.index,
        "time": moment(version.time),
        "action": version.action,
        "accessor": version.accessor,
        "author": version.author,
        **text_or_base64("value", version.value),
        **text_or_base64("previous", version.previous),
        "flags": version.flags,
        "others": version.others,
        "status": version.status,
    }


def cells(version: KeyVersion, *, with_value: bool = True) -> dict[str, str]:
    change = _VERBS.get(version.action, version.action)
    if with_value and version.value is not None:
        change += f" {shortened(version.value) or '(empty)'}"
    if version.others:
        change += f", with {version.others} other {'key' if version.others == 1 else 'keys'}"
    nobody = "(unknown)" if version.action == "initial" else "(cluster)"
    return {
        "index": str(version.index),
        "time": moment(version.time) or "(unknown)",
        "by": version.author.strip() or version.accessor or nobody,
        "key": version.key,
        "change": change,
    }


def diff_lines(version: KeyVersion) -> Iterator[str]:
    """Yield a heading, and the difference to the replaced value."""
    yield visible("{index}  {time}  {by}  {change}".format_map(cells(version, with_value=False)))
    if version.action == "restore":
        return
    if version.existed and version.previous is None:
        yield f"  {visible(version.key)}: the previous version is gone"
    if version.previous is not None or version.value is not None:
        old = pair(version.key, version.previous, version.previous_flags)
        yield from (f"  {line}" for line in change_lines(SyncChange(version.key, old, version.value, version.flags)))


def pair(key: str, value: bytes | None, flags: int, modify_index: int = 0) -> KvPair | None:
    if value is None:
        return None
    return KvPair(key, value, flags, create_index=0, modify_index=modify_index, lock_index=0, version=0)
