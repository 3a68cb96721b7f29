"""Decide whether an argument such as /app/a names the key /app/a or the key app/a.

Consul's CLI strips a leading slash, and etcd's clients keep it, so a keyspace may have both kinds of key. A read falls
back to the stripped name. A write always takes its name literally, and is refused if the stripped name is the likelier
meaning, unless the user passes --keep-slash. docs/reference/keys.md has the table.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import typer

from coordd.client import request_types
from coordd.client.protocol.routing import NO_SNAPSHOT
from coordd.errors import DeniedError
from coordd.messages.client import Consistency
from coordd.messages.query import Keys, KvGet, KvList, KvPairs
from coordd_cli.core.call import UsageError
from coordd_cli.keys import hidden_keys

if TYPE_CHECKING:
    from coordd_cli.core.connect import Link

KeepSlash = Annotated[
    bool, typer.Option("--keep-slash", help="A leading slash is part of the name: /app/a never means app/a.")
]


def stripped(name: str) -> str:
    """Return the name without its leading slash, or "" if it has none."""
    return name[1:] if name.startswith("/") else ""


def read_result(link: Link, key: str, *, with_expiry: bool = False) -> KvPairs:
    """Return the literal key, or else the stripped one. Raises: DeniedError if neither was found and the token may not
    read one of them, because that key may exist."""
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


def prefix_to_list(link: Link, prefix: str, consistency: Consistency) -> str:
    """Strip the slash, unless a key begins with the literal prefix. If neither prefix has keys, prefer the one that
    the token may read, so that an empty prefix is not denied."""
    if not prefix.startswith("/") or has_keys(link, prefix, consistency):
        return prefix
    is_found, is_filtered = _probe(link, prefix[1:], consistency)
    is_literal = is_filtered and not is_found and hidden_keys.may_read_some(link, prefix, consistency)
    return prefix if is_literal else prefix[1:]


def history_is_stripped(*, exists: bool, is_versioned: bool, stripped_has_changes: Callable[[], bool]) -> bool:
    """Return whether `kv history` strips the slash of a name that has no readable changes."""
    return not exists and (not is_versioned or stripped_has_changes())


def check_write(link: Link, name: str, *, is_prefix: bool) -> None:
    """Raise UsageError if a new key or prefix would begin a top-level directory, or hide the stripped name from reads."""
    if not name.startswith("/") or (name == "/" and not is_prefix) or _exists(link, name, is_prefix=is_prefix):
        return
    if not has_keys(link, directory := _top_directory(name)):
        raise refusal(name, f"no key begins with {directory!r}")
    if _exists(link, name[1:], is_prefix=is_prefix):
        raise refusal(name, f"only {name[1:]!r} exists")


def check_deletion(link: Link, name: str, *, is_prefix: bool) -> None:
    """Raise UsageError if only the stripped name has anything to delete."""
    other = stripped(name)
    if other.strip("/") and _exists(link, other, is_prefix=is_prefix) and not _exists(link, name, is_prefix=is_prefix):
        raise refusal(name, f"only {other!r} exists")


def check_directory(link: Link, name: str) -> None:
    """Raise UsageError if the name's top-level directory has keys only without the slash."""
    directory = _top_directory(name)
    if name.startswith("/") and has_keys(link, directory[1:]) and not has_keys(link, directory):
        raise refusal(name, f"keys begin with {directory[1:]!r}, and none with {directory!r}")


def check_transaction(link: Link, written: Collection[str], deleted: Collection[str]) -> None:
    """Check each key, except those that the transaction changes in both spellings. Raises: UsageError."""
    changed = {*written, *deleted}
    doubtful = {key for key in changed if stripped(key) and stripped(key) not in changed}
    for key in {_top_directory(key): key for key in written if key in doubtful}.values():
        check_directory(link, key)
    for key in sorted(doubtful.intersection(deleted)):
        check_deletion(link, key, is_prefix=False)


def refusal(name: str, reason: str, *, has_option: bool = True) -> UsageError:
    option = ", or add --keep-slash if the slash is part of the name" if has_option else ""
    return UsageError(f"nothing was changed: {name!r} has a leading slash, but {reason}; write {name[1:]!r}{option}")


def has_keys(link: Link, prefix: str, consistency: Consistency = "default") -> bool:
    """Return whether the prefix has a key that the token may read. This does not set `link.filtered`."""
    return _probe(link, prefix, consistency)[0]


def _probe(link: Link, prefix: str, consistency: Consistency) -> tuple[bool, bool]:
    """Return the result of `has_keys`, and whether the list is filtered."""
    cursor = NO_SNAPSHOT
    while True:
        query = KvList(prefix, keys_only=True, after=cursor)
        result = link.client.ask(request_types.read(query, consistency=consistency))
        page = request_types.expect(result.value, Keys)
        if page.keys or not (cursor := page.next):
            return bool(page.keys), result.filtered


def _exists(link: Link, name: str, *, is_prefix: bool) -> bool:
    if is_prefix:
        return has_keys(link, name)
    with suppress(DeniedError):
        return bool(link.read(KvGet(name), KvPairs, "default").pairs)
    return False


def _top_directory(key: str) -> str:
    return key[: key.find("/", 1) + 1] or key
