"""An agent's `Requests` with a simulated server."""

from typing import Any, cast

from coordd_agent.access.authorizers import Authorizers
from coordd_agent.requests.dispatch import Requests
from coordd_agent.views.table import Subscriptions
from tests.unit.agent.support.cluster import UnitCluster


def new_requests(cluster: UnitCluster) -> tuple[Requests, Subscriptions]:
    """Return a dispatcher that can't answer local requests, and its subscriptions."""
    client = cluster.agent_client
    authorizers = Authorizers(client)
    subscriptions = Subscriptions(client, cluster.spawn, authorizers)
    return Requests(client, subscriptions, authorizers, cast(Any, None), cluster.spawn), subscriptions
