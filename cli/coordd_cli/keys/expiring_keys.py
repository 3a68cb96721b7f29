"""Find the keys that have a TTL, for the commands that would otherwise make permanent copies of them.

The reply to a read normally names those keys. If it does not, as for a list across Raft groups, they
are the keys without a session that a `lasting` list omits.
"""

from collections.abc import Collection, Iterator

from coordd.client import request_types
from coordd.client.protocol.routing import NO_SNAPSHOT
from coordd.errors import CoorddError, reworded
from coordd.messages.client import Consistency
from coordd.messages.query import KvList, KvPairs
from coordd_cli.core.call import Call
from coordd_cli.core.render import shortened


def in_result(call: Call, name: str, result: KvPairs, *, consistency: Consistency = "default") -> set[str]:
    """Return the keys with a TTL, given the result of a `KvGet` with `with_expiry`, or of a `KvList` with
    `with_expiring`. `name` is the key or prefix of that query. Raises: CoorddError."""
    if result.expires_at is not None:
        return {name} if result.expires_at else set()
    if result.expiring is not None:
        return set(result.expiring)
    named, omitted = set[str](), {(pair.key, pair.modify_index) for pair in result.pairs if not pair.session}
    try:
        for page in _pages(call, name, consistency, lasting=True):
            named.update(page.expiring or ())
            omitted.difference_update((pair.key, pair.modify_index) for pair in page.pairs)
        # A key may be missing because it has changed.
        for page in _pages(call, name, consistency, lasting=False) if omitted else ():
            named.update(pair.key for pair in page.pairs if (pair.key, pair.modify_index) in omitted)
    except CoorddError as error:
        raise reworded(error, f"can't check for keys with a TTL: {error}") from error
    return named


def _pages(call: Call, prefix: str, consistency: Consistency, *, lasting: bool) -> Iterator[KvPairs]:
    """Yield the pages of a list. Each comes from the cluster that has its keys, and so knows their TTLs."""
    cursor = NO_SNAPSHOT
    while cursor:
        query = KvList(prefix, after=cursor, lasting=lasting, with_expiring=lasting)
        reply = call.link.client.ask(request_types.read(query, consistency=consistency))
        yield (page := request_types.expect(reply.value, KvPairs))
        cursor = page.next


def note(call: Call, outcome: str, keys: Collection[str]) -> None:
    """Report what happened to these keys, with their number, if there are any."""
    if keys:
        call.render.note(f"keys with a TTL {outcome} ({len(keys)}): {shortened(', '.join(sorted(keys)))}")
