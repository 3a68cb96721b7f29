"""Makes one simulated cluster a Raft group of another.

Both sides of two-phase commit are the product's. A client of the group replaces the root's gateway process, and
its secret allows everything, because the group has no link to the root's ACLs.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from typing import Any
from unittest import mock

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.errors import CoorddError, OutcomeUnknownError
from coordd.messages.client import Read, ReplyBody, Write, Written
from coordd.messages.command import Command, Done
from coordd.messages.datacenter import RenewDatacenter, ServerElsewhere
from coordd.messages.groups import AddGroup, BelongTo, MoveKeys
from coordd.messages.keyspace import SetHistory
from coordd.messages.mirror import CopiedTo, CopyKeys, CopyPart, FollowKeys
from coordd.server.gateway import GatewayProcess
from coordd.server.requests.authorization import Authority
from coordd.server.rpc.replies import error_body
from coordd.state.datacenters import mirror_rules
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.randomness import SeededRandom

PREFIX = "group/"
_SECRET = "s" * 64
_SERVERS = (ServerElsewhere("192.0.2.200:8311", "k" * 40),)
_DELAYS_S = (0.0, 0.0, 0.02, 0.3)
"""The delays of a request, during which its keys may be locked."""


@contextlib.asynccontextmanager
async def joined(root: SimulatedCluster, group: SimulatedCluster, rng: SeededRandom) -> AsyncIterator[None]:
    """Give `PREFIX` to the group, and carry the root's requests to it."""
    client, tasks = group.client(_SECRET), set[asyncio.Task[None]]()
    loop, authorize = asyncio.get_running_loop(), Authority.require

    async def forward(body: Read | Write, respond: Callable[[ReplyBody], None], deadline: float) -> None:
        await asyncio.sleep(rng.choice(_DELAYS_S))
        try:
            respond(await client.request(body, timeout=max(0.01, deadline - time.monotonic())))
        except CoorddError as error:
            respond(error_body(OutcomeUnknownError(str(error))))

    def forward_own(
        gateway: GatewayProcess, name: str, body: Read | Write, then: Callable[[ReplyBody], None], *times: float
    ) -> None:
        (server,) = (each for each in root.servers.values() if each.up and each.parts.clients.gateway is gateway)
        incarnation = server.incarnation
        tasks.add(task := loop.create_task(forward(body, lambda reply: server.act(incarnation, then, reply), times[0])))
        task.add_done_callback(tasks.remove)

    def require(authority: Authority, token: str, item: Any) -> tuple[str, Authorizer]:
        return ("", ALLOW_ALL) if token == _SECRET else authorize(authority, token, item)

    with (
        mock.patch.object(GatewayProcess, "forward_own", forward_own),
        mock.patch.object(Authority, "require", require),
    ):
        await _move_prefix(root, group)
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()


async def _move_prefix(root: SimulatedCluster, group: SimulatedCluster) -> None:
    await _apply(root, SetHistory(), AddGroup("group", "dc1", _SECRET), RenewDatacenter("group", "id", _SERVERS))
    await _apply(root, MoveKeys(PREFIX, "group"))
    await _apply(
        group, BelongTo("main", "root", _SERVERS, "group", _SECRET), FollowKeys(PREFIX, "main", deletions=True)
    )
    machine = group.leader.machine
    start = mirror_rules.position(machine._rows.copies.need(PREFIX))
    whole = CopyPart(start, CopiedTo("x:0", 71, 0, 8, "", True), 1, machine._rows.cluster_id(), page=True, anew=True)
    await _apply(group, CopyKeys(PREFIX, "main", whole))


async def _apply(cluster: SimulatedCluster, *commands: Command) -> None:
    for command in commands:
        replies = asyncio.Queue[ReplyBody]()
        cluster.leader.propose(command, replies.put_nowait)
        reply = await replies.get()
        assert isinstance(reply, Written), reply
        assert reply.result == Done(reply.result.index), reply
