"""Decide from the token's rules whether a list of keys that is flagged as filtered is complete, partial or hidden.

Servers set the flag regardless of which keys exist, so call these functions only for a flagged result.
"""

from typing import TYPE_CHECKING

from coordd.messages.client import Consistency
from coordd.messages.keyspace import prefix_end
from coordd.messages.query import Keys, KvList, ResolveToken, TokenRules

if TYPE_CHECKING:
    from coordd.access.authorizer import Authorizer
    from coordd_cli.core.connect import Link


def may_read_all(link: Link, prefix: str, consistency: Consistency = "default") -> bool:
    """Return whether several rules together cover the prefix, which the flag does not consider."""
    whole = prefix, prefix_end(prefix)
    return next(_authorizer(link, consistency).readable("key", *whole), None) == whole


def may_read_some(link: Link, prefix: str, consistency: Consistency = "default") -> bool:
    from coordd.client.protocol import visibility

    return not visibility.is_hidden(_authorizer(link, consistency), KvList(prefix), Keys(()))


def require_some(link: Link, prefix: str, consistency: Consistency = "default") -> None:
    """Raise the library's DeniedError if the token may read no key with this prefix."""
    from coordd.client.protocol import visibility

    if not may_read_some(link, prefix, consistency):
        raise visibility.hidden_error(KvList(prefix))


def _authorizer(link: Link, consistency: Consistency) -> Authorizer:
    from coordd.access.authorizer import authorizer_of  # slow to import

    return authorizer_of(link.read(ResolveToken(), TokenRules, consistency))
