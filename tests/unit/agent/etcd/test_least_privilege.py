"""Each method needs exactly the permissions that the reference names, and a restricted token gets
the true answer or a denial."""

import asyncio
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest

from coordd.errors import DeniedError
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken
from coordd.messages.keyspace import ReadRange
from coordd.state.keys import mvcc_reads
from coordd_agent.etcd import passwords
from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection.server import METHODS
from coordd_agent.etcd.errors import NO_USER, UNIMPLEMENTED, EtcdError
from coordd_agent.etcd.keys import session_of
from tests.unit.access.etcd_api import KEY, fields_of, populated
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.support.cluster import UnitCluster, secret_hash

pytestmark = pytest.mark.slow

REFERENCE = Path(__file__).parents[4] / "docs/reference/etcd.md"
DENIED = "denied"
OWN_LEASE, OTHER_LEASE = 8, 7
OWN_CLAIM = {"name": b"other/own", "key": b"other/own/8", "lease": OWN_LEASE}
_FULL_NAMES = {method.name.rpartition(".")[2]: method.name for method in METHODS}


class Case(NamedTuple):
    method: str
    needs: str = ""
    """Permissions, separated by spaces. Those for keys cover `other/`, or all keys after a `*`."""
    fields: Mapping[str, Any] | None = None
    """The request, if it is not the one of the permission matrix."""
    filtered: Mapping[str, str] = {}
    """For each permission whose absence is not denied, a pattern of the documented answer."""


def _cases(service: str, methods: str, needs: str = "") -> list[Case]:
    return [Case(f"{service}/{method}", needs) for method in methods.split()]


CASES = (
    *_cases("KV", "Range RangeStream", "key:read"),
    *_cases("KV", "Put DeleteRange Txn", "key:write"),
    Case("KV/Range", "key:read", {"key": b"other/", "range_end": b"other0", "count_only": True}),
    Case("KV/Range", "key:read", {**KEY, "serializable": True}),
    Case("KV/Put", "key:write", {**KEY, "lease": OWN_LEASE, "prev_kv": True}),
    Case("KV/DeleteRange", "key:write", {"key": b"other/", "range_end": b"other0", "prev_kv": True}),
    Case("KV/Txn", "key:read", {"compare": [KEY], "failure": [{"request_range": KEY}]}),
    Case("KV/Compact", "operator:write"),
    Case("Watch/Watch", "key:read"),
    Case("Lease/LeaseGrant", "session:write", {"ID": 9, "TTL": 60}),
    Case("Lease/LeaseKeepAlive", "", {"ID": OWN_LEASE}),
    Case("Lease/LeaseRevoke", "session:read", {"ID": OWN_LEASE}),
    Case("Lease/LeaseTimeToLive", "session:read", {"ID": OWN_LEASE}),
    Case("Lease/LeaseTimeToLive", "session:read", {"ID": OTHER_LEASE}),
    Case("Lease/LeaseTimeToLive", "session:read key:read"),
    Case("Lease/LeaseLeases", "session:read", filtered={"session:read": ""}),
    Case("Lock/Lock", "key:write", {"name": b"other/l", "lease": OWN_LEASE}),
    Case("Lock/Lock", "key:write session:write"),
    Case("Lock/Unlock", "key:write", {"key": OWN_CLAIM["key"]}),
    Case("Election/Campaign", "key:write", {"name": b"other/l", "lease": OWN_LEASE}),
    Case("Election/Campaign", "key:write session:write", {"name": b"other/l"}),
    Case("Election/Proclaim", "key:write", {"leader": OWN_CLAIM}),
    Case("Election/Resign", "key:write"),
    *_cases("Election", "Leader Observe", "key:read"),
    *_cases("Auth", "AuthStatus Authenticate"),
    *_cases("Auth", "UserGet UserList RoleGet RoleList", "acl:read"),
    *_cases("Auth", "AuthEnable AuthDisable UserAdd UserDelete UserChangePassword UserGrantRole", "acl:write"),
    *_cases("Auth", "UserRevokeRole RoleAdd RoleDelete RoleGrantPermission RoleRevokePermission", "acl:write"),
    Case("Cluster/MemberList"),
    *_cases("Maintenance", "Status Alarm Defragment"),
    Case("Maintenance/Hash", "operator:read *key:read", filtered={"*key:read": r"hash: \d+\n"}),
    Case("Maintenance/HashKV", "operator:read *key:read", filtered={"*key:read": r"hash: \d+\n.*\n"}),
    Case("Maintenance/MoveLeader", "operator:write"),
    Case("Maintenance/Snapshot", "acl:write"),
    *_cases("Health", "Check Watch"),
)


@pytest.fixture(autouse=True)
def cheap_passwords(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "_COST", 2)


def policy(permissions: Iterable[str]) -> AclPutPolicy:
    rules: dict[str, object] = {}
    for resource, access in (permission.split(":") for permission in permissions):
        rules |= {
            "key": {"key_prefix": {"other/": access}},
            "*key": {"key_prefix": {"": access}},
            "session": {"session": {"": access}},
        }.get(resource, {resource: access})
    return AclPutPolicy("app", json.dumps(rules))


async def with_token(cluster: UnitCluster) -> EtcdApi:
    """Return an API where the token `app` owns a lease and a claim."""
    commands = (
        AclBootstrap("root", secret_hash("root")),
        policy(["session:write", "key:write"]),
        AclPutToken("app", secret_hash("app"), ("app",)),
    )
    etcd = await populated(cluster, lambda: commands)
    etcd.backend.own_token = lambda: "root"
    await etcd.call("LeaseGrant", "app", ID=OWN_LEASE, TTL=60)
    await etcd.call("Put", "app", key=OWN_CLAIM["key"], lease=OWN_LEASE)
    return etcd


def restrict(etcd: EtcdApi, permissions: Iterable[str]) -> None:
    etcd.state.done(policy(permissions))
    etcd.backend.authorizers.forget()


async def answer(etcd: EtcdApi, method: str, token: str, fields: Mapping[str, Any]) -> str:
    """Return the response without its header, `DENIED`, or the text of another error."""
    try:
        response = await etcd.call(method, token, **fields)
    except EtcdError as error:
        return DENIED if "permission denied" in error.text or error.text == NO_USER.text else f"error: {error.text}"
    if "permission denied" in getattr(response, "cancel_reason", ""):
        return DENIED
    for field in ("header", "blob", "remaining_bytes", "dbSize", "dbSizeInUse"):
        if hasattr(response, field):
            response.ClearField(field)
    return str(response)


def reduced(needs: list[str]) -> Iterator[tuple[str, list[str]]]:
    """Yield each permission with the lists in which it is missing, or reduced to reading."""
    for permission in needs:
        others = [other for other in needs if other != permission]
        yield permission, others
        if permission.endswith(":write"):
            yield permission, [*others, permission.replace(":write", ":read")]


async def check_and_answer(case: Case, token: str) -> str:
    """Check the answers to `app` with one permission less, and then return the answer to `token`."""
    async with UnitCluster() as cluster:
        etcd, method = await with_token(cluster), _FULL_NAMES[case.method]
        fields = dict(fields_of(etcd, method) if case.fields is None else case.fields)
        if fields.get("leader") == OWN_CLAIM:
            (claim,) = (await etcd.call("Range", "root", key=OWN_CLAIM["key"])).kvs
            fields["leader"] = {**OWN_CLAIM, "rev": claim.create_revision}
        for missing, permissions in reduced(case.needs.split()):
            restrict(etcd, permissions)
            assert re.fullmatch(case.filtered.get(missing, DENIED), await answer(etcd, method, "app", fields)), missing
        restrict(etcd, case.needs.split())
        with patch("secrets.randbits", return_value=99):  # the id of an implicit lease
            return await answer(etcd, method, token, fields)


@pytest.mark.usefixtures("virtual_time", "real_io")
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.method)
async def test_method_needs_exactly_its_permissions(case: Case) -> None:
    expected = await check_and_answer(case, "root")
    assert not expected.startswith((DENIED, "error"))
    assert await check_and_answer(case, "app") == expected


async def test_each_implemented_method_has_a_case(etcd: EtcdApi) -> None:
    for method in _FULL_NAMES.keys() - {case.method for case in CASES}:
        with pytest.raises(EtcdError) as raised:
            await etcd.call(_FULL_NAMES[method])
        assert raised.value.code == UNIMPLEMENTED, f"{method} has no case"


def test_reference_names_the_permissions_of_the_cases() -> None:
    section = REFERENCE.read_text().partition("## Permissions")[2].partition("\n## ")[0]
    documented: dict[str, set[str]] = {}
    for calls, needs in re.findall(r"^\| (.*) \| (.*) \|$", section, re.MULTILINE):
        for method in re.findall(r"`([A-Z][\w/]+)`", calls):
            documented.setdefault(method, set()).update(re.findall(r"`(\w+:\w+)`", needs))
    tested: dict[str, set[str]] = {}
    for case in CASES:
        method = case.method if case.method.startswith("Health/") else case.method.partition("/")[2]
        tested.setdefault(method, set()).update(case.needs.replace("*", "").split())
    assert documented == tested


@pytest.mark.parametrize("method", ["LeaseTimeToLive", "LeaseRevoke", "LeaseKeepAlive"])
@pytest.mark.parametrize(("token", "permissions"), [("app", "session:write"), ("app", "key:write"), ("", "")])
async def test_lease_is_reported_as_expired_only_after_it_has_expired(
    cluster: UnitCluster, method: str, token: str, permissions: str
) -> None:
    etcd = await with_token(cluster)
    restrict(etcd, permissions.split())
    may_read = method == "LeaseTimeToLive" and permissions == "session:write"
    live = await answer(etcd, method, token, {"ID": OTHER_LEASE})
    assert "grantedTTL: 60" in live if may_read else live == DENIED
    await asyncio.sleep(130)
    assert not (await etcd.call("LeaseLeases", "root")).leases
    for lease in (OWN_LEASE, OTHER_LEASE, 0):
        assert await answer(etcd, method, token, {"ID": lease}) == await answer(etcd, method, "root", {"ID": lease})


async def test_keys_of_a_lease_are_denied_if_any_is_hidden(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mvcc_reads, "_RESPONSE_BYTES", 300)  # one key per page
    etcd, fields = await with_token(cluster), {"ID": OTHER_LEASE, "keys": True}
    revision = (await etcd.call("Put", "root", key=b"secret", lease=OTHER_LEASE)).header.revision
    assert "secret" in await answer(etcd, "LeaseTimeToLive", "root", fields)
    assert await answer(etcd, "LeaseTimeToLive", "app", fields) == DENIED
    await etcd.call("DeleteRange", "root", key=b"secret")
    assert (await etcd.call("LeaseTimeToLive", "app", **fields)).keys == [b"other/a", b"other/e/7"]
    for start in ("s", "t"):  # the bounds must not reveal the key's name
        read = ReadRange(start, "", revision, keys_only=True, lease=session_of(OTHER_LEASE))
        with pytest.raises(DeniedError) as raised:
            await Caller(etcd.backend, "app").read_kv(read)
        assert "secret" not in str(raised.value)
