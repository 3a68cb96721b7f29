"""Decide whether an argument such as /app/a names the key /app/a or the key app/a.

Consul's CLI strips a leading slash, and etcd's clients keep it, so a keyspace may have both kinds of key. The rule
depends on the command, and docs/reference/keys.md has the table. Commands without a function here use their argument
literally.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from coordd.client.protocol.routing import NO_SNAPSHOT
from coordd.errors import CoorddError, DeniedError
from coordd.messages.query import Keys, KvGet, KvList, KvPair, KvPairs

if TYPE_CHECKING:
    from coordd_cli.call import Call
    from coordd_cli.connect import Link


def stripped(name: str) -> str:
    """Return the name without its leading slash, or "" if it has none."""
    return name[1:] if name.startswith("/") else ""


def read_key(link: "Link", key: str) -> KvPair | None:
    """Return the literal key, or else the stripped one. Raises: DeniedError if neither was found and the token may not
    read one of them, because that key may exist."""
    return next(iter(read_result(link, key).pairs), None)


def read_result(link: "Link", key: str, *, with_expiry: bool = False) -> KvPairs:
    """Return the whole result of the read that `read_key` describes."""
    denials = []
    for name in (key, stripped(key)) if stripped(key) else (key,):
        try:
            if (result := link.read(KvGet(name, with_expiry), KvPairs)).pairs:
                return result
        except DeniedError as error:
            denials.append(error)
    if denials:
        raise denials[0]
    return KvPairs(())


def key_to_put(link: "Link", key: str) -> str:
    """Strip the slash, unless keys in the same top-level directory have one."""
    return key[1:] if stripped(key) and not any(link.key_pages(_top_directory(key))) else key


def prefix_to_list(link: "Link", prefix: str) -> str:
    """Strip the slash, unless a key begins with the literal prefix."""
    return prefix[1:] if prefix.startswith("/") and not any(link.key_pages(prefix)) else prefix


def prefix_to_sync(link: "Link", prefix: str) -> str:
    """Apply the rule of `key_to_put` to a prefix. The reads are never stale, because --prune depends on them."""
    if not prefix.startswith("/") or _has_keys(link, prefix):
        return prefix
    with suppress(DeniedError):  # the token may be limited to the prefix
        if _has_keys(link, _top_directory(prefix)):
            return prefix
    return prefix[1:]


def history_is_stripped(*, exists: bool, is_versioned: bool, stripped_has_changes: Callable[[], bool]) -> bool:
    """Return whether `kv history` and `kv undo` strip the slash of a name that has no readable changes."""
    return not exists and (not is_versioned or stripped_has_changes())


def is_present(link: "Link", name: str, *, recurse: bool) -> bool:
    """Return whether the literal key or prefix has anything to delete. Use this only for messages, because it
    races with the deletion."""
    return any(link.key_pages(name)) if recurse else bool(link.read(KvGet(name), KvPairs).pairs)


def deletion_hint(link: "Link", name: str, *, recurse: bool) -> str:
    """Return a hint if the stripped name exists, for a deletion that found nothing. Errors are ignored."""
    with suppress(CoorddError):
        if (other := stripped(name)) and is_present(link, other, recurse=recurse):
            return f"; {other} is a different key"
    return ""


def put_warning(call: "Call", created: str) -> str:
    """Return a warning if a new key hides the stripped one from `kv get`, or "". Errors are ignored."""
    from coordd_cli.updates.losses import OptionalReader

    with suppress(CoorddError):
        if stripped(created) and OptionalReader(call).read(KvGet(created[1:]), KvPairs).pairs:
            return _kept_slash(created)
    return ""


def txn_warning(call: "Call", keys: Iterable[str]) -> str:
    """Return a warning if the first key with a slash will begin a directory that so far exists only
    without the slash, or "". Call this before the write. Errors are ignored."""
    from coordd_cli.updates.losses import OptionalReader

    if not (key := next(filter(stripped, keys), "")):
        return ""
    reader, directory = OptionalReader(call), _top_directory(key)

    def has_keys(prefix: str) -> bool:
        return bool(reader.read(KvList(prefix, keys_only=True, after=NO_SNAPSHOT), Keys).keys)

    with suppress(CoorddError):
        if has_keys(directory[1:]) and not has_keys(directory):
            return _kept_slash(key)
    return ""


def _kept_slash(key: str) -> str:
    return f"warning: {key} keeps its leading slash; {key[1:]}, which Consul's clients use, is a different key"


def _top_directory(key: str) -> str:
    return key[: key.find("/", 1) + 1] or key


def _has_keys(link: "Link", prefix: str) -> bool:
    from coordd.client.request_types import expect

    return bool(expect(link.client.read(KvList(prefix, keys_only=True, separator="/")).value, Keys).keys)
