"""Decide whether an argument such as /app/a names the key /app/a or the key app/a.

Consul's CLI strips a leading slash, and etcd's clients keep it, so a keyspace may have both kinds of key. The rule
depends on the command, and docs/kv.md has the table. Commands without a function here use their argument literally.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from coordd.errors import CoorddError, DeniedError
from coordd.messages.query import Keys, KvGet, KvList, KvPair, KvPairs

if TYPE_CHECKING:
    from coordd_cli.connect import Link


def stripped(name: str) -> str:
    """Return the name without its leading slash, or "" if it has none."""
    return name[1:] if name.startswith("/") else ""


def read_key(link: "Link", key: str) -> KvPair | None:
    """Return the literal key, or else the stripped one. Raises: DeniedError if neither was found and the token may not
    read one of them, because that key may exist."""
    denials = []
    for name in (key, stripped(key)) if stripped(key) else (key,):
        try:
            if pairs := link.read(KvGet(name), KvPairs).pairs:
                return pairs[0]
        except DeniedError as error:
            denials.append(error)
    if denials:
        raise denials[0]
    return None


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


def deletion_hint(link: "Link", name: str, *, recurse: bool) -> str:
    """Return a hint if the stripped name exists, for a deletion that found nothing. Errors are ignored."""
    with suppress(CoorddError):
        if (other := stripped(name)) and (
            any(link.key_pages(other)) if recurse else link.read(KvGet(other), KvPairs).pairs
        ):
            return f"; {other} is a different key"
    return ""


def kept_slash_warning(written: Iterable[str], existing: Iterable[str] = ()) -> str:
    """Return a warning for the first written key with a leading slash, or "". Directories that are known to have
    had such keys, those in `existing`, get no warning."""
    known = set(map(_top_directory, existing))
    for key in written:
        if stripped(key) and _top_directory(key) not in known:
            return f"warning: {key} keeps its leading slash; {key[1:]}, which Consul's clients use, is a different key"
    return ""


def _top_directory(key: str) -> str:
    return key[: key.find("/", 1) + 1] or key


def _has_keys(link: "Link", prefix: str) -> bool:
    from coordd.client.request_types import expect

    return bool(expect(link.client.read(KvList(prefix, keys_only=True, separator="/")).value, Keys).keys)
