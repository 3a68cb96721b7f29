"""Refuse a prefix that looks like a directory, but also matches that directory's siblings.

A prefix is a plain string, so team/shop matches team/shop-eu/a. A command that deletes or overwrites
keys refuses such a prefix, unless the user passes --with-siblings. A prefix that ends in punctuation,
such as tmp-, does not look like a directory.
"""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Annotated

import typer

from coordd.client import request_types
from coordd.client.protocol.routing import NO_SNAPSHOT
from coordd.errors import BusyError, TimedOutError, reworded
from coordd.messages.query import Keys, KvList
from coordd_cli.core.call import UsageError

if TYPE_CHECKING:
    from coordd_cli.core.connect import Link

WithSiblings = Annotated[
    bool, typer.Option("--with-siblings", help="Let a prefix such as app also match apple and app-eu/a.")
]


def refuse(prefix: str, keys: Iterable[str]) -> None:
    """Raise UsageError if one of the keys with this prefix is a sibling. `keys` is read only if needed."""
    if not prefix[-1:].isalnum():
        return
    for key in keys:
        if key != prefix and not key.startswith(f"{prefix}/"):
            raise UsageError(f"nothing was changed: the prefix {prefix!r} also matches {key!r}; {_advice(prefix)}")


def top_level(link: Link, prefix: str) -> Iterator[str]:
    """Yield the keys with a prefix, with one name for each directory, so that a large directory is skipped.

    Hidden keys don't matter, because the servers change a prefix only for a token that may write all of it.
    """
    cursor = NO_SNAPSHOT
    while cursor:
        query = KvList(prefix, keys_only=True, separator="/", after=cursor)
        try:
            result = link.client.ask(request_types.read(query, consistency="default"))
        except (BusyError, TimedOutError) as error:
            raise reworded(error, f"can't list the siblings of {prefix!r}: {error}; {_advice(prefix)}") from error
        page = request_types.expect(result.value, Keys)
        yield from page.keys
        cursor = page.next


def _advice(prefix: str) -> str:
    return f"write {prefix + '/'!r}, or add --with-siblings"
