"""Connect `coordd.backups.with_groups` to the root cluster and to the servers of its Raft groups."""

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

from coordd.backups.with_groups import Ask, ShardMap, shard_map
from coordd.client.request_types import ClientRequest
from coordd.messages.groups import GroupInfo
from coordd_cli.core.connect import Link


@contextmanager
def connected(link: Link) -> Iterator[Ask]:
    """Yield a function that sends requests. It connects to each group at the first use."""
    links: dict[str, Link] = {}
    with ExitStack() as stack:

        def ask(request: ClientRequest[Any], group: GroupInfo | None = None) -> Any:
            if group is None:
                return link.client.ask(request)
            if group.cluster_id not in links:
                links[group.cluster_id] = stack.enter_context(closing(link.to_group(group)))
            return links[group.cluster_id].client.ask(request)

        yield ask


def places(link: Link) -> ShardMap | None:
    """Fetch the shard map. Return None after a timeout."""
    with connected(link) as ask:
        return shard_map(ask)
