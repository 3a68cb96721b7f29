"""A server accepts input at each of its limits, and refuses more with an error that names the limit."""

import json
from collections.abc import Callable
from typing import Any, NamedTuple, get_type_hints

import msgspec
import pytest

from coordd import limits
from coordd.limits.limit import Limit
from coordd.messages import client as wire
from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages import query as q
from coordd.messages.acl import AclSetPolicy, AclSetToken
from coordd.messages.archive import ArchiveInfo, BeginRestore, RestoreRows
from coordd.messages.coordinate import Coordinate
from coordd.messages.datacenter import JoinDatacenter, ServerElsewhere
from coordd.messages.key_quotas import SetQuota
from coordd.messages.key_versions import EnableVersions
from coordd.messages.lock import LockUser, WantedLock
from coordd.messages.renewals import Renewal
from coordd.messages.value_count import has_too_many_values
from coordd.state.backups import export
from coordd.state.schema import ARCHIVED, TABLES
from tests.support.costs import DEEP, LARGE, memory_cap
from tests.support.server.builders import key, write
from tests.support.server.harness import RequestHarness
from tests.unit.server.requests.costs import answer_of, body_of
from tests.unit.server.requests.crafted import in_lists, nested

pytestmark = pytest.mark.slow


class Case(NamedTuple):
    limit: Limit
    excess: str
    build: Callable[[int], Any]
    """Returns a command, query or request of this size or depth, or a list of commands."""
    is_valid: bool = True
    """Whether the input at the limit is accepted. Otherwise it fails for another reason."""
    is_counted_first: bool = False
    """Whether the excess is refused before the token is looked at."""


def service(**fields: Any) -> c.Register:
    return c.Register("n1", "10.0.0.1", services=(c.ServiceDefinition(**{"id": "web", "name": "web"} | fields),))


def check(definition: str = "", **fields: Any) -> c.Register:
    checks = (c.CheckDefinition(**{"id": "up", "name": "up"} | fields),)
    return c.Register("n1", "10.0.0.1", checks=checks, check_details=(c.CheckDetails("up", definition),))


def padded(build: Callable[[bytes], c.Command], size: int) -> c.Command:
    """Return a command whose encoding has this size, which must be above 64 KiB or just at it."""
    return build(bytes(size - (len(c.encode(build(bytes(size - 100)))) - (size - 100))))


def servers(count: int) -> tuple[ServerElsewhere, ...]:
    return tuple(ServerElsewhere(f"10.2.0.{number}:8311", key(f"s{number}x")) for number in range(count))


def brackets(count: int) -> c.Register:
    sizes = [2000] * (count // 2000) + [count % 2000]
    details = (c.CheckDetails("up", json.dumps({"a": [[]] * (size - 2)})) for size in sizes)
    return msgspec.structs.replace(check(), check_details=tuple(details))


def chunk(values: int) -> RestoreRows:
    return RestoreRows("r", 0, msgspec.msgpack.encode([["unknown", [[0] * (values - 5)]]]))


def read_tree(size: int) -> list[Any]:
    """Return four puts, and a transaction whose result has this size as the manual counts it."""
    values = size - 4 * (4 * len("t0") + 64)
    puts = [c.KvPut(f"t{number}", bytes((values + number) // 4)) for number in range(4)]
    return [*puts, q.ReadTransaction((c.Step(look=c.Look("key", "t", prefix=True)),))]


CASES = (
    Case(limits.KV_KEY, LARGE, lambda n: c.KvPut("k" * n, b"")),
    Case(limits.KV_VALUE, LARGE, lambda n: c.KvPut("k", bytes(n))),
    Case(limits.ETCD_VALUE, LARGE, lambda n: k.KvChange(k.Put("k", bytes(n)))),
    Case(limits.TRANSACTION_STEPS, LARGE, lambda n: c.Transaction((c.Step(change=c.KvPut("k", b"")),) * n), True, True),
    Case(limits.TRANSACTION_STEPS, LARGE, lambda n: q.ReadTransaction((c.Step(),) * n), True, True),
    Case(limits.TRANSACTION_RESULT, LARGE, read_tree),
    Case(limits.ETCD_TRANSACTION, LARGE, lambda n: k.KvChange(in_lists([k.ReadRange("k")] * n)), True, True),
    Case(limits.ETCD_TRANSACTION, LARGE, lambda n: k.KvRead(in_lists([k.ReadRange("k")] * n)), True, True),
    Case(limits.ETCD_TRANSACTION, DEEP, lambda n: k.KvChange(nested(n)), True, True),
    Case(limits.ETCD_TRANSACTION, DEEP, lambda n: k.KvRead(nested(n)), True, True),
    Case(limits.ETCD_TRANSACTION_LIST, LARGE, lambda n: k.KvChange(k.Choice((), (k.ReadRange("k"),) * n)), True, True),
    Case(
        limits.LOCKS_PER_REQUEST,
        LARGE,
        lambda n: c.AcquireLocks("s", tuple(WantedLock(f"l{number}") for number in range(n))),
        is_counted_first=True,
    ),
    Case(limits.LOCKS_PER_REQUEST, LARGE, lambda n: c.ReleaseLocks("s", ("l",) * n), is_counted_first=True),
    Case(limits.KEY_VERSIONS, LARGE, lambda n: EnableVersions("k", keep=n)),
    Case(limits.VERSIONED_PREFIXES, LARGE, lambda n: [EnableVersions(str(number)) for number in range(n)]),
    Case(limits.KEY_QUOTAS, LARGE, lambda n: [SetQuota(f"{number}/", 1 << 20) for number in range(n)]),
    Case(limits.LOCK_PURPOSE, LARGE, lambda n: c.AcquireLocks("s", (WantedLock("l"),), user=LockUser(purpose="p" * n))),
    Case(limits.SESSION_NAME, LARGE, lambda n: c.CreateSession("t", "n1", "s" * n, node_checks=())),
    Case(limits.SESSION_CHECKS, LARGE, lambda n: c.CreateSession("t", "n1", node_checks=("up",) * n)),
    Case(limits.OBJECT_NAME, LARGE, lambda n: c.Register("n" * n, "10.0.0.1")),
    Case(limits.OBJECT_NAME, LARGE, lambda n: service(name="s" * n)),
    Case(limits.OBJECT_NAME, LARGE, lambda n: c.LockAcquire("l" * n, "s")),
    Case(limits.CATALOG_ADDRESS, LARGE, lambda n: c.Register("n2", "a" * n, run=c.AgentRun("run"))),
    Case(limits.SERVICE_ID, LARGE, lambda n: service(id="s" * n)),
    Case(limits.SERVICE_TAGS, LARGE, lambda n: service(tags=("t",) * n)),
    Case(limits.SERVICE_TAG, LARGE, lambda n: service(tags=("t" * n,))),
    Case(limits.SERVICE_TAGS_TEXT, LARGE, lambda n: service(tags=("t" * 1000,) * (n // 1000) + ("t" * (n % 1000),))),
    Case(limits.CHECK_ID, LARGE, lambda n: check(id="c" * n)),
    Case(limits.CHECK_NAME, LARGE, lambda n: check(name="c" * n)),
    Case(limits.CHECK_NOTES, LARGE, lambda n: check(notes="c" * n)),
    Case(limits.STORED_CHECK_OUTPUT, LARGE, lambda n: check(output="c" * n)),
    Case(limits.METADATA, LARGE, lambda n: service(meta={f"k{number}": "" for number in range(n)})),
    Case(limits.METADATA_KEY, LARGE, lambda n: service(meta={"k" * n: ""})),
    Case(limits.METADATA_VALUE, LARGE, lambda n: service(meta={"k": "v" * n})),
    Case(limits.REGISTRATION_JSON, LARGE, lambda n: check(json.dumps({"a": "b" * (n - 9)}))),
    Case(limits.REGISTRATION_JSON, DEEP, lambda n: check('{"a":' * n + "1" + "}" * n)),
    Case(limits.REGISTRATION_PARTS, LARGE, lambda n: c.Register("n1", "10.0.0.1", removed_checks=("c",) * n)),
    Case(limits.DATACENTER_SERVERS, LARGE, lambda n: JoinDatacenter("dc2", "c2", servers(n), "test"), True, True),
    Case(limits.NATIVE_COMMAND, LARGE, lambda n: padded(lambda data: c.KvPut("k", data), n), False, True),
    Case(limits.NATIVE_VALUES, LARGE, lambda n: wire.RemoveServersRequest(("s9",) * (n - 11)), False, True),
    Case(limits.NATIVE_STRING, LARGE, lambda n: q.KvGet("k" * n), True, True),
    Case(limits.PAGE_CURSOR, LARGE, lambda n: q.KvList("k", after="k" * n), True, True),
    Case(limits.NATIVE_TEXT, LARGE, lambda n: wire.RenewSession("", batch=(Renewal("t" * n, ("s",)),)), True, True),
    Case(limits.NATIVE_TEXT, LARGE, lambda n: c.KvDeleteTree("k" * n), True, True),
    Case(limits.NATIVE_TEXT, LARGE, lambda n: k.KvRead(k.ReadRange("k" * n)), True, True),
    Case(limits.OPEN_COMMAND, LARGE, lambda n: padded(lambda data: c.AclBootstrap("a", data), n), False, True),
    Case(limits.COMMAND_PARTS, LARGE, lambda n: c.UpdateCoordinates((("n1", Coordinate()),) * n), True, True),
    Case(
        limits.COMMAND_PARTS,
        LARGE,
        lambda n: c.Register("n1", "10.0.0.1", check_details=(c.CheckDetails("up", "{}"),) * n),
        is_counted_first=True,
    ),
    Case(limits.CATALOG_BRACKETS, LARGE, brackets, is_counted_first=True),
    Case(limits.RENEWED_SESSIONS, LARGE, lambda n: wire.RenewSession("", batch=(Renewal("", ("s",) * n),)), True, True),
    Case(limits.QUERY_CHECK_IDS, LARGE, lambda n: q.ListChecks(ids=("up",) * n)),
    Case(limits.QUERY_SERVICES, LARGE, lambda n: q.ListServices(health_of=("web",) * n), is_counted_first=True),
    Case(limits.QUERY_NODE_FIELDS, LARGE, lambda n: q.ListNodes(later=(("zone", "a"),) * n)),
    Case(limits.BACKUP_CHUNK_VALUES, LARGE, chunk, False, True),
)


def send(server: RequestHarness, message: Any, token: str = "") -> tuple[str, str]:
    if isinstance(message, list):
        *earlier, message = message
        server.write_all(*earlier)
    with memory_cap():
        return answer_of(server.request(body_of(message), token=token))


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.limit.subject} {case.excess}")
def test_input_beyond_a_limit_is_refused(single: RequestHarness, case: Case) -> None:
    single.write_all(
        check(status="passing"),
        c.CreateSession("s", "", ttl_ms=60_000, node_checks=()),
        k.SetHistory(),
        BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False)),
    )
    maximum = case.limit.depth if case.excess == DEEP else case.limit.size
    before = single.last_index
    code, text = send(single, case.build(maximum + 1))
    assert (code, str(maximum) in text.replace(",", "") or case.limit.amount in text) == ("invalid", True), text
    assert not case.is_counted_first or single.last_index == before
    answer = send(single, case.build(maximum))
    if case.is_valid:
        assert answer[1] == ""
    assert str(maximum) not in answer[1].replace(",", "")
    if case.is_counted_first:
        single.write_all(c.AclBootstrap("root", bytes(32)))
        assert send(single, case.build(maximum + 1), "unknown") == (code, text)


def test_largest_exported_chunk_can_be_restored() -> None:
    rows = [[0] * max(len(get_type_hints(TABLES[table].row)) for table in ARCHIVED)] * export._CHUNK_ROWS
    assert not has_too_many_values(msgspec.msgpack.encode([["table", rows]]), limits.BACKUP_CHUNK_VALUES.size // 2)


def test_deletion_until_an_index_beyond_63_bits_is_not_proposed(single: RequestHarness) -> None:
    deletion, before = c.KvDeleteTree("k", until=1 << 63), single.last_index
    for command in (deletion, c.Transaction((c.Step(change=deletion),))):
        assert answer_of(single.request(write(command)))[0] == "invalid"
    assert single.last_index == before


LONG = "x" * 100_000


@pytest.mark.parametrize(
    ("command", "field"),
    [
        (c.CreateSession("s", "", name=LONG), "'name' of CreateSession"),
        (c.Register("n1", "", checks=(c.CheckDefinition("up", "up", notes=LONG),)), "'notes' of CheckDefinition"),
        (c.Register("n1", "", meta={"a": LONG}), "'meta' of Register"),
        (c.Register("n1", "", services=(c.ServiceDefinition("a", "a", (LONG,)),)), "'tags' of ServiceDefinition"),
        (AclSetToken("t", bytes(32), LONG), "'description' of AclSetToken"),
        (AclSetPolicy("p", "p", LONG + "y", description=LONG), "'description' of AclSetPolicy"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_refusal_of_a_long_string_names_its_field(single: RequestHarness, command: c.Command, field: str) -> None:
    assert send(single, command)[1].startswith(f"the field {field} is too long")
