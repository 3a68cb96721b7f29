"""Request generators by API area. Each has `steps(rng, count)`, and must not depend on responses."""

import random
from collections.abc import Callable

from tests.compat.differential.areas import acl, agent, catalog, dns, kv, ops, permissions, proto, query, session, txn
from tests.compat.differential.steps import Step

__all__ = ["AREAS", "WITH_ACCESS_CONTROL"]

AREAS: dict[str, Callable[[random.Random, int], list[Step]]] = {
    "acl": acl.steps,
    "agent": agent.steps,
    "catalog": catalog.steps,
    "dns": dns.steps,
    "kv": kv.steps,
    "ops": ops.steps,
    "proto": proto.steps,
    "query": query.steps,
    "permissions": permissions.steps,
    "session": session.steps,
    "txn": txn.steps,
}
WITH_ACCESS_CONTROL: frozenset[str] = frozenset({"acl", "permissions"})
"""In these areas both programs deny by default, and have the management token `programs.MANAGEMENT`."""
