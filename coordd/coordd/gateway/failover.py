"""Apply the caller's ACL rules to failover reads, which are sent with this cluster's own token."""

import msgspec

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.access.cache import AuthorizerCache
from coordd.errors import InvalidError
from coordd.messages.client import Body, Read, ReadResult, ReplyBody
from coordd.messages.gateway import Forward
from coordd.messages.pages import without_hints
from coordd.messages.query import Health, ServiceHealth

_health = msgspec.msgpack.Decoder(Health)
_authorizers = AuthorizerCache(16 << 20)


def request(forwarded: Forward, body: Body) -> tuple[Read, Authorizer | None]:
    """Return the read to forward, and the authorizer for `filtered`, or None if it hides nothing.
    Raises: InvalidError unless the request is for the instances of `forwarded.service`."""
    query = body.query if isinstance(body, Read) else None
    if not (isinstance(body, Read) and type(query) is ServiceHealth) or (
        query.service != forwarded.service or query.address
    ):
        raise InvalidError("a request with `service` may only query the health of that service")
    is_cached = forwarded.choice is not None or body.consistency == "stale"
    if is_cached and query.prepared:  # invented names would fill the cache
        raise InvalidError("a request with `service` can't name a remote prepared query in a cached read")
    rules = forwarded.rules
    authorizer = ALLOW_ALL if rules is None else _authorizers.put(rules.accessor, rules).authorizer
    resources = ("node", "service") if query.mesh else ("node",)
    hides = not all(authorizer.allows_prefix(resource, "", "read") for resource in resources)
    if hides or is_cached:
        # Cursors and changes would name hidden nodes, and invented cursors, checkpoints or hints would fill the cache.
        body = msgspec.structs.replace(
            body, query=msgspec.structs.replace(without_hints(query), after=None, since=None)
        )
    return body, authorizer if hides else None


def filtered(reply: ReplyBody, authorizer: Authorizer | None) -> ReplyBody:
    """Return the reply without the instances whose node or service the token may not read."""
    if authorizer is None or not isinstance(reply, ReadResult):
        return reply
    value: object = reply.value
    health = value if isinstance(value, Health) else _health.decode(msgspec.msgpack.encode(value))
    entries = tuple(entry for entry in health.entries if authorizer.sees(entry.node.node, entry.service.service.name))
    visible = Health(entries, is_unselected=health.is_unselected and bool(entries))
    return msgspec.structs.replace(reply, value=visible, filtered=True)
