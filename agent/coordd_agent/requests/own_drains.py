"""What an agent knows of the drains of its own node. `coordd/messages/drain.py` describes drains.

| Source | Token | Used by |
|---|---|---|
| the node's view | the DNS token | `drained_ids` |
| the last full sync of anti-entropy | the agent's | `drained_ids`, without that view |
| a read at the servers | the agent's | `records` |

Anti-entropy sees the drains only at each full sync. So from the first time that a client asks for the
health of a local instance, the node's view is pinned like one for DNS, and also survives a restart.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from coordd.access.authorizer import Authorizer
from coordd.errors import CoorddError
from coordd.messages import drain
from coordd.messages.query import Catalog, CheckInfo, Checks, ListChecks, NodeCatalog
from coordd_agent.catalog.anti_entropy import AntiEntropy
from coordd_agent.cluster_client import ClusterClient
from coordd_agent.views.dns_pins import DnsPins

_POLL_S, _MAX_POLLS = 0.005, 40
"""These bound the wait for the view's first result."""
_READ_S = 0.4


class OwnDrains:
    def __init__(
        self,
        client: ClusterClient,
        dns_pins: DnsPins,
        anti_entropy: AntiEntropy,
        dns_authorizer: Callable[[], Authorizer | None],
    ) -> None:
        self._client = client
        self._dns_pins = dns_pins
        self._anti_entropy = anti_entropy
        self._dns_authorizer = dns_authorizer

    async def drained_ids(self) -> set[str]:
        """Return the ids of the instances that are last known to be drained, and "" if the node is. This
        never fails, and waits only briefly for the first result of a connected server."""
        node, authorizer = self._anti_entropy.node.name, self._dns_authorizer()
        query = NodeCatalog(node.lower())
        # The agent would report a denied view as a problem, even if nobody uses its DNS.
        if authorizer is not None and authorizer.sees(node):
            await self._load(query)
        view = self._dns_pins.view_of(query)
        if view is None or view.is_denied or not isinstance(view.value, Catalog) or not view.value.entries:
            return set(self._anti_entropy.drains)
        return set(drain.reasons(info.check for info in view.value.entries[0].checks))

    async def records(self) -> list[CheckInfo]:
        """Read the records of the node's drains from the servers. Return none if the read fails or is slow."""
        with suppress(CoorddError, TimeoutError):
            async with asyncio.timeout(_READ_S):
                listed = (await self._client.read(ListChecks(self._anti_entropy.node.name, status="passing"))).value
            return [info for info in listed.checks if drain.is_record(info.check)] if isinstance(listed, Checks) else []
        return []

    async def _load(self, query: NodeCatalog) -> None:
        self._dns_pins.prefetch([query])
        self._dns_pins.peek(query)  # counts as a use, and fetches a result that has no subscription
        for _ in range(_MAX_POLLS):
            is_due = self._dns_pins.is_loading(query) and self._dns_pins.is_imminent(query)
            if not is_due or self._anti_entropy.is_stalled:
                break
            await asyncio.sleep(_POLL_S)  # cancelling `DnsPins.wait_for` would end the wait of DNS queries too
