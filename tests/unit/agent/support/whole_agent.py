"""A whole agent `h1` with a restricted token, and its entry in the catalog."""

import io
from collections.abc import Awaitable, Callable
from typing import Any

from coordd.access.authorizer import ALLOW_ALL
from coordd.backups.archive_file import ArchiveWriter
from coordd.client.recipes import archives
from coordd.messages.node_check import REFUSED_CHECK
from coordd.messages.query import Catalog, NodeCatalog
from coordd.services.check_kinds import NODE_CHECK
from coordd_agent.settings import SyncSettings
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.support.state.harness import result_of

NO_FULL_SYNCS = SyncSettings(interval_s=3600.0)
OWNER = "owner"
AGENT_RULES = {
    "all services": {"node": {"h1": "write"}, "service_prefix": {"": "read"}},
    "one service": {"node": {"h1": "write"}, "service": {"a": "write"}},
    "no service": {"node": {"h1": "write"}},
}


async def start_agent(cluster: SimulatedCluster, reads: str) -> SimulatedHost:
    await cluster.enable_acls()
    await cluster.put_token("agent", AGENT_RULES[reads])
    await cluster.put_token(OWNER, {"service_prefix": {"": "write"}})
    return await cluster.start_agent("h1", "agent", sync=NO_FULL_SYNCS)


async def put(host: SimulatedHost, path: str, body: object = b"") -> None:
    assert (await host.http("PUT", f"/v1/agent/{path}", body, token=OWNER)).status == 200


async def register(host: SimulatedHost, name: str, *checks: str, **fields: Any) -> None:
    definitions = [{"CheckID": key, "TTL": "1h", "Status": "passing"} for key in checks]
    await put(host, "service/register?replace-existing-checks=true", {"Name": name, "Checks": definitions, **fields})


async def save(cluster: SimulatedCluster) -> Callable[[], Awaitable[object]]:
    """Take a backup, and return the function that restores it."""
    client, writer = cluster.client(), ArchiveWriter(io.BytesIO())
    backup = writer.unpacked(await client.follow(archives.save(writer)))
    return lambda: client.follow(archives.restore(backup.meta.info, backup.chunks()))


def in_catalog(cluster: SimulatedCluster) -> dict[str, object]:
    """Return the tags of each service, and the status of each check."""
    (entry,) = result_of(cluster.leader.machine, Catalog, NodeCatalog("h1"), ALLOW_ALL).entries
    checks = {info.check.id: info.check.status for info in entry.checks}
    del checks[NODE_CHECK]
    checks.pop(REFUSED_CHECK, None)
    return {info.service.id: info.service.tags for info in entry.services} | checks
