"""The rows of the permission matrix for etcd's API: each method, called with each kind of token."""

from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from typing import Any

from coordd.messages.command import Command
from coordd.messages.query import KvGet, KvPairs
from coordd_agent.etcd.audit import READ_ONLY_METHODS
from coordd_agent.etcd.caller import numeric_id
from coordd_agent.etcd.connection.server import METHODS
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.errors import DENIED, NO_USER, NOT_FOUND, UNAUTHENTICATED, UNIMPLEMENTED, EtcdError
from tests.unit.access.reuse import Reused
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.proxy import accept_membership_changes

NOTE = """A management token has created the user `ann`, lease 7 and the leader of `other/e`. Users have their roles' permissions.

- **Resource limits.** A request has at most 2 MiB and a response at most 2 GiB. A connection with many pending
  calls is read more slowly. Open calls and unsent responses share 256 MiB, of which one token gets three quarters.
  Passwords are verified one at a time, round-robin between users.
- **Calls whose client disconnects.** A write that was sent takes effect. `Lock` and `Campaign` delete their
  key. `AuthEnable` and changes of users and roles complete or can be retried, and block no other call."""
KEY, LEASE = {"key": b"other/a"}, {"ID": 7}
"""The management token owns this lease and created the user `ann`."""
REQUESTS: dict[str, dict[str, Any]] = {
    "Range": KEY,
    "RangeStream": KEY,
    "Put": KEY,
    "DeleteRange": KEY,
    "Txn": {"success": [{"request_put": KEY}]},
    "Compact": {"revision": 9},
    "Watch": {"create_request": KEY},
    "LeaseGrant": {"TTL": 60},
    "LeaseRevoke": LEASE,
    "LeaseKeepAlive": LEASE,
    "LeaseTimeToLive": {**LEASE, "keys": True},
    "Lock": {"name": b"other/l"},
    "Unlock": {"key": b"other/l/7"},
    "Campaign": {"name": b"other/e", "lease": 7},
    "Leader": {"name": b"other/e"},
    "Observe": {"name": b"other/e"},
    "Authenticate": {"name": "ann", "password": "a"},
    "UserAdd": {"name": "bob"},
    "UserGet": {"name": "ann"},
    "UserDelete": {"name": "ann"},
    "UserChangePassword": {"name": "ann", "password": "b"},
    "UserGrantRole": {"user": "ann", "role": "web"},
    "UserRevokeRole": {"name": "ann", "role": "app"},
    "RoleAdd": {"name": "new"},
    "RoleGet": {"role": "web"},
    "RoleDelete": {"role": "web"},
    "RoleGrantPermission": {"name": "web", "perm": {"key": b"b"}},
    "RoleRevokePermission": {"role": "web", "key": b"a"},
}
"""The fields of the requests that need any."""


def fields_of(etcd: EtcdApi, method: str) -> dict[str, Any]:
    """Return the fields of a request to a populated cluster."""
    (claim,) = etcd.state.get(KvPairs, KvGet("other/e/7")).pairs
    leader = {"leader": {"name": b"other/e", "key": b"other/e/7", "lease": 7, "rev": claim.create_index}}
    own = {"MoveLeader": {"targetID": numeric_id(etcd.cluster.server.id)}, "Proclaim": leader, "Resign": leader}
    return {} if method.startswith("grpc.health.") else (REQUESTS | own).get(method.partition("/")[2], {})


async def populated(cluster: UnitCluster, commands: Callable[[], Iterable[Command]]) -> EtcdApi:
    """Populate a cluster. `commands` enable ACLs and create the tokens, including the management token `root`."""
    etcd = EtcdApi(cluster)
    for command in commands():
        etcd.state.run(command)
    for role in ("web", "app"):
        await etcd.call("RoleAdd", "root", name=role)
    await etcd.call("RoleGrantPermission", "root", name="web", perm={"key": b"a"})
    await etcd.call("UserAdd", "root", name="ann", password="a")
    await etcd.call("UserGrantRole", "root", user="ann", role="app")
    await etcd.call("UserAdd", "root", name="root", password="r")
    await etcd.call("RoleAdd", "root", name="root")
    await etcd.call("UserGrantRole", "root", user="root", role="root")
    await etcd.call("LeaseGrant", "root", TTL=60, ID=7)
    for key in (b"other/a", b"other/e/7"):
        await etcd.call("Put", "root", key=key, lease=7)
    cluster.proxy.on_reply = accept_membership_changes
    return etcd


async def rows(
    commands: Callable[[], Iterable[Command]], tokens: Mapping[str, str]
) -> AsyncIterator[tuple[str, list[str]]]:
    """Yield a row per method. `tokens` maps column headings to secrets, with the management token first."""

    @asynccontextmanager
    async def start() -> AsyncIterator[EtcdApi]:
        async with UnitCluster() as cluster:
            yield await populated(cluster, commands)

    async with Reused(start, lambda etcd: etcd.cluster.digests()) as agents:
        for method in sorted(METHODS, key=lambda method: method.name):
            service, _, name = method.name.rpartition(".")[2].partition("/")
            outcomes = []
            for token in tokens.values():
                outcomes.append(await _outcome(await agents.get(), method.name, token))
            if outcomes[0] != "unimplemented":
                assert outcomes[0] != "no", f"{method.name} can't be tried"
                is_read = method.name in READ_ONLY_METHODS
                verdicts = [
                    outcome if isinstance(outcome, str) else "some" if is_read and outcome != outcomes[0] else "yes"
                    for outcome in outcomes
                ]
                yield f"`{service}.{name}`", verdicts


async def _outcome(etcd: EtcdApi, name: str, token: str) -> Message | str:
    try:
        fields = fields_of(etcd, name)
        response = await etcd.call(name, token, **fields)
    except EtcdError as error:
        if error.code == UNIMPLEMENTED:
            return "unimplemented"
        if error.code in (DENIED, UNAUTHENTICATED, NOT_FOUND) or _is_denial(error.text):
            return "no"
        if name.endswith("/AuthDisable") and "policy" in error.text:
            return "yes"  # the caller is authorized, but the policies of these tokens are no roles of etcd
        raise
    if hasattr(response, "header"):
        response.ClearField("header")
    return "no" if _is_denial(getattr(response, "cancel_reason", "")) else response


def _is_denial(text: str) -> bool:
    return "permission denied" in text or NO_USER.text in text
