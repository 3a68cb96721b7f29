"""Tokens and policies in the state machine: required permissions and filtered results."""

import pytest

from coordd.access.authorizer import Authorizer
from coordd.messages import command as c
from coordd.messages import query as q
from coordd.messages.archive import SaveRequest
from coordd.messages.client import AgentBeat, Body, HealthRequest, ServersRequest, TransferRequest
from coordd.messages.keyspace import Choice, Compare, DeleteRange, KvChange, KvRead, ListKvEvents, Put, ReadRange
from coordd.messages.lock import GetLockGraph, ListSessionLocks, WantedLock
from coordd.messages.query import ListPolicies, ListTokens, Query, ResolveToken, TokenRules
from coordd.state.access.permissions import Permission
from coordd.state.limits import Limits
from tests.support.state.harness import StateHarness, hashed, with_rules

READ_APP = '{"key_prefix": {"app/": "read"}}'


def bootstrapped(state: StateHarness) -> None:
    state.done(c.AclBootstrap("root", hashed("root-secret")))


# --- tokens and policies ----------------------------------------------------------------------------------------------


def test_everything_is_allowed_before_bootstrap(state: StateHarness) -> None:
    assert not state.machine.acl_enabled
    for secret in ("", "anything"):
        assert state.authorizer(secret).allows("operator", "", "write")
    assert state.value(ResolveToken()) == TokenRules("", enabled=False, management=False, rules=())


def test_anonymous_cannot_be_the_first_management_token(state: StateHarness) -> None:
    state.failed(c.AclBootstrap("anonymous", hashed("x")))
    assert not state.machine.acl_enabled


def test_token_permissions_follow_its_policies(state: StateHarness) -> None:
    bootstrapped(state)
    state.done(c.AclPutPolicy("app", READ_APP))
    state.done(c.AclPutToken("t1", hashed("one"), ("app",)))
    assert state.authorizer("one").allows("key", "app/x", "read")
    assert not state.authorizer("one").allows("key", "app/x", "write")
    state.done(c.AclPutPolicy("app", '{"key_prefix": {"app/": "write"}}'))
    assert state.authorizer("one").allows("key", "app/x", "write")
    state.done(c.AclPutToken("t1", b"", ()))
    assert not state.authorizer("one").allows("key", "app/x", "read")
    state.done(c.AclDeleteToken("t1"))
    assert state.machine.authorizer("one") is None
    state.done(c.AclDeleteToken("t1"))


def test_every_caller_has_the_permissions_of_the_anonymous_token(state: StateHarness) -> None:
    bootstrapped(state)
    state.done(c.AclPutPolicy("dns", '{"service_prefix": {"": "read"}}'))
    state.done(c.AclPutToken("anonymous", b"", ("dns",)))
    assert state.machine.authorizer("")[0] == ""
    assert state.authorizer("").allows("service", "web", "read")
    assert state.value(ResolveToken()) == TokenRules("", True, False, ('{"service_prefix": {"": "read"}}',))
    state.failed(c.AclPutToken("anonymous", b"", (), management=True))
    state.failed(c.AclPutToken("anonymous", hashed("x"), ()))


def test_resolve_token_returns_the_rules_and_policy_names(state: StateHarness) -> None:
    bootstrapped(state)
    state.done(c.AclPutPolicy("b", "{}"))
    state.done(c.AclPutPolicy("a", READ_APP))
    state.done(c.AclPutToken("t1", hashed("one"), ("b", "a")))
    identity = state.machine.authorizer("one")
    assert identity is not None
    answer = state.machine.query(ResolveToken(), identity[1], identity[0])
    assert answer.value == TokenRules("t1", True, False, (READ_APP, "{}"))
    answer = state.machine.query(ResolveToken(with_names=True), identity[1], identity[0])
    assert answer.value == TokenRules("t1", True, False, (READ_APP, "{}"), policies=("a", "b"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "code"),
    [
        (c.AclPutPolicy("p", "{"), "invalid"),
        (c.AclPutPolicy("", "{}"), "invalid"),
        (c.AclPutPolicy("a b", "{}"), "invalid"),
        (c.AclPutToken("t", b"short"), "invalid"),
        (c.AclPutToken("t", b""), "invalid"),
        (c.AclPutToken("t", hashed("x"), ("nope",)), "invalid"),
        (c.AclPutToken("t", hashed("root-secret")), "conflict"),
        (c.AclPutToken("root", b""), "conflict"),
        (c.AclDeleteToken("root"), "conflict"),
        (c.AclDeletePolicy("used"), "conflict"),
    ],
)
def test_invalid_acl_commands_fail(state: StateHarness, command: c.Command, code: str) -> None:
    bootstrapped(state)
    state.done(c.AclPutPolicy("used", "{}"))
    state.done(c.AclPutToken("user", hashed("user"), ("used",)))
    state.failed(command, code)


def test_management_token_cannot_be_created_before_bootstrap(state: StateHarness) -> None:
    state.failed(c.AclPutToken("early", hashed("early"), management=True), "denied")
    state.done(c.AclPutToken("later", hashed("later")))


def test_management_token_can_be_deleted_unless_it_is_the_last(state: StateHarness) -> None:
    bootstrapped(state)
    state.done(c.AclPutToken("other", hashed("other"), management=True))
    state.done(c.AclDeleteToken("root"))
    state.failed(c.AclDeleteToken("other"), "conflict")


def test_json_parser_message_is_not_replicated(state: StateHarness) -> None:
    """The message varies with the library's version, and results are part of the state."""
    for rules in ("{", "[]", '{"key": {"a": "read",}}'):
        assert state.failed(c.AclPutPolicy("p", rules)) == "the rules are not JSON of the expected form"
    assert "'kye'" in state.failed(c.AclPutPolicy("p", '{"kye": {}}'))


def test_bootstrap_does_not_take_over_an_existing_token(state: StateHarness) -> None:
    """Otherwise the holder of the earlier secret would gain management access."""
    state.done(c.AclPutToken("root", hashed("earlier")))
    state.failed(c.AclBootstrap("root", hashed("root-secret")), "conflict")
    assert not state.machine.acl_enabled


def test_policies_of_one_token_are_bounded() -> None:
    state = StateHarness(limits=Limits(policies_for_one_token=2))
    for name in "abc":
        state.done(c.AclPutPolicy(name, "{}"))
    state.failed(c.AclPutToken("t", hashed("one"), ("a", "b", "c")))
    state.done(c.AclPutToken("t", hashed("one"), ("a", "b")))


def test_unused_policy_can_be_deleted(state: StateHarness) -> None:
    state.done(c.AclPutPolicy("p", "{}"))
    state.done(c.AclDeletePolicy("p"))
    state.done(c.AclDeletePolicy("p"))
    assert state.content()["policies"] == []


# --- required permissions ---


WEB = c.ServiceDefinition("web1", "web")
NODE = Permission("node", "n1", "write")
MANAGE = Permission("acl", "", "write")
READ_WRITE_C = ("c", "read"), ("c", "write")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("item", "needed"),
    [
        (c.KvPut("a", b""), [Permission("key", "a", "write")]),
        (c.KvDelete("a"), [Permission("key", "a", "write")]),
        (c.KvDeleteTree("a/"), [Permission("key", "a/", "write", prefix=True)]),
        (q.KvGet("a"), [Permission("key", "a", "read")]),
        (q.KvList("a"), []),
        (c.Register("n1", "1"), [NODE]),
        (c.Register("n1", "2", services=(WEB,)), [NODE, Permission("service", "web", "write")]),
        (c.Register("n1", "1", services=(WEB,)), [Permission("service", "web", "write")]),
        (c.Register("n1", "1", services=(WEB,), skip_node_update=True), [Permission("service", "web", "write")]),
        (c.Register("n9", "1", skip_node_update=True), [Permission("node", "n9", "write")]),
        (c.Register("n1", "1", later_fields=(c.LaterFields("node", "", {"zone": "a"}),)), [NODE]),
        (
            c.Register("n1", "1", services=(c.ServiceDefinition("db1", "mine"),), skip_node_update=True),
            [Permission("service", "db", "write"), Permission("service", "mine", "write")],
        ),
        (c.Register("n1", "1", checks=(c.CheckDefinition("new", ""),), skip_node_update=True), [NODE]),
        (
            c.Register("n1", "1", checks=(c.CheckDefinition("new", "", service_id="db1"),), skip_node_update=True),
            [Permission("service", "db", "write")],
        ),
        (
            c.Register(
                "n1",
                "1",
                services=(WEB,),
                checks=(c.CheckDefinition("disk", "", service_id="web1"),),
                skip_node_update=True,
            ),
            [NODE, Permission("service", "web", "write")],
        ),
        (
            c.Register(
                "n1", "1", services=(WEB,), service_details=(c.ServiceDetails("web1", "connect-proxy", "shop", "{}"),)
            ),
            [Permission("service", "shop", "write"), Permission("service", "web", "write")],
        ),
        (c.Deregister("n1"), [NODE]),
        (c.Deregister("n1", service_id="db1"), [Permission("service", "db", "write", node="n1")]),
        (c.Deregister("n1", service_id="nope"), [NODE]),
        (c.Deregister("n1", check_id="up"), [Permission("service", "db", "write", node="n1")]),
        (c.Deregister("n1", check_id="disk"), [NODE._replace(node="n1")]),
        (c.CreateSession("s", "n1"), [Permission("session", "n1", "write")]),
        (c.DestroySession("s1"), [Permission("session destruction", "s1", "write")]),
        (c.DestroySession("nope"), []),
        (c.LockAcquire("l", "s"), [Permission("lock", "l", "write")]),
        (c.LockRelease("l", 1), [Permission("lock", "l", "write")]),
        (c.LockCancel("l", "s"), [Permission("lock", "l", "write")]),
        (
            c.AcquireLocks("s", (WantedLock("l"), WantedLock("m"))),
            [Permission("lock", "l", "write"), Permission("lock", "m", "write")],
        ),
        (c.ReleaseLocks("s", ("l",)), [Permission("lock", "l", "write")]),
        (c.ForceLockRelease("l", "why"), [Permission("operator", "", "write")]),
        (c.RegisterClient(), [Permission("anything", "", "write")]),
        (c.AclBootstrap("a", b""), []),
        (c.AclPutPolicy("a", ""), [MANAGE]),
        (c.AclDeletePolicy("a"), [MANAGE]),
        (c.AclPutToken("a", b""), [MANAGE]),
        (c.AclDeleteToken("a"), [MANAGE]),
        (ListTokens(), [Permission("acl", "", "read")]),
        (ListPolicies(), [Permission("acl", "", "read")]),
        (ResolveToken(), []),
        (KvChange(Put("a", b"", "s1")), [Permission("key", "a", "write")]),
        (KvChange(Put("a", b"", "ones")), [Permission("key", "a", "write"), Permission("token", "one", "write")]),
        (KvChange(Put("a", b"", previous=True)), [Permission("key", "a", "read"), Permission("key", "a", "write")]),
        (KvChange(DeleteRange("a/", "a0")), [Permission("key", "a/", "write", prefix=True, within=("a/", "a0"))]),
        (
            KvChange(Choice((Compare("b", "version", "="),), (Put("a"),), (DeleteRange("c", previous=True),))),
            [Permission("key", name, access) for name, access in (("a", "write"), ("b", "read"), *READ_WRITE_C)],
        ),
        (KvChange(ReadRange("a")), [Permission("anything", "", "write"), Permission("key", "a", "read")]),
        (KvRead(ReadRange("a/b", "a/d")), [Permission("key", "a/", "read", prefix=True, within=("a/b", "a/d"))]),
        (KvRead(ReadRange("a", "")), [Permission("key", "", "read", prefix=True, within=("a", ""))]),
        (ListKvEvents("a/", "a0"), [Permission("key", "a/", "read", prefix=True, within=("a/", "a0"))]),
        (ListKvEvents("a"), [Permission("key", "a", "read")]),
        (AgentBeat("n1"), [NODE]),
        (HealthRequest(), [Permission("operator", "", "read")]),
        (TransferRequest(), [Permission("operator", "", "write")]),
        (SaveRequest(), [MANAGE]),
        (ServersRequest(), []),
    ],
)
def test_required_permissions_of_each_request(
    state: StateHarness, item: c.Command | Query | Body, needed: list[Permission]
) -> None:
    checks = (c.CheckDefinition("up", "", "passing", "db1"), c.CheckDefinition("disk", "", "passing"))
    state.done(c.Register("n1", "1", services=(c.ServiceDefinition("db1", "db"),), checks=checks))
    state.done(c.CreateSession("s1", "n1", node_checks=()))
    state.done(c.AclPutToken("one", b"1" * 32, ()))
    state.session("ones", owner="one")
    assert sorted(state.machine.required(item)) == sorted(needed)


@pytest.mark.parametrize(
    ("rules", "allowed"),
    [
        ('{"node": {"n1": "write"}}', True),
        ('{"service": {"db": "write"}}', True),
        ('{"node": {"n1": "read"}, "service": {"web": "write"}}', False),
    ],
)
def test_permission_to_remove_a_node_covers_its_contents(state: StateHarness, rules: str, allowed: bool) -> None:
    check = c.CheckDefinition("up", "", "passing", "db1")
    state.done(c.Register("n1", "1", services=(c.ServiceDefinition("db1", "db"),), checks=(check,)))
    for item in (c.Deregister("n1", service_id="db1"), c.Deregister("n1", check_id="up")):
        assert all(permission.granted(with_rules(rules)) for permission in state.machine.required(item)) is allowed


@pytest.mark.parametrize("item", [c.SetNodeStatus(1, ()), c.ExpireSessions(1, ()), c.ExpireClients(1, ())])
def test_clients_cannot_send_leader_only_commands(state: StateHarness, item: c.Command) -> None:
    (permission,) = state.machine.required(item)
    for authorizer in (Authorizer(management=True), Authorizer(enabled=False)):
        assert not permission.granted(authorizer)


@pytest.mark.parametrize(
    ("item", "rule"),
    [
        (c.Register("n1", "1", services=(c.ServiceDefinition("w", "WEB"),)), '"service": {"Web": "deny"}'),
        (c.Register("N1", "1"), '"node": {"n1": "deny"}'),
        (c.Register("n1", "1"), '"node": {"N1": "deny"}'),
        (c.CreateSession("s", "N1"), '"session": {"n1": "deny"}'),
    ],
    ids=repr,
)
def test_different_case_does_not_bypass_a_rule(state: StateHarness, item: c.Command, rule: str) -> None:
    """A query for the service "web" also returns the instances of "WEB"."""
    anything = '"service_prefix": {"": "write"}, "node_prefix": {"": "write"}, "session_prefix": {"": "write"}'
    needed = state.machine.required(item)
    assert all(permission.granted(with_rules(f"{{{anything}}}")) for permission in needed)
    assert not all(permission.granted(with_rules(f"{{{anything}, {rule}}}")) for permission in needed)


def test_key_and_lock_rules_are_case_sensitive() -> None:
    rules = with_rules('{"key_prefix": {"a/": "write"}, "lock": {"l": "write"}}')
    assert not rules.allows("key", "A/x", "read")
    assert not rules.allows("lock", "L", "read")


# --- filtered results ---


@pytest.fixture
def full(state: StateHarness) -> StateHarness:
    for node in ("n1", "n2"):
        services = (c.ServiceDefinition("web1", "web", ("t",)), c.ServiceDefinition("db1", "db", ("u",)))
        checks = (c.CheckDefinition("up", "", "passing", "db1"), c.CheckDefinition("disk", "", "passing"))
        state.done(c.Register(node, "1", services=services, checks=checks))
        state.done(c.CreateSession(f"s-{node}", node, node_checks=()))
    for key in ("app/a", "app/b", "other"):
        state.done(c.KvPut(key, b"x"))
    for lock in ("l1", "l2"):
        state.grant(c.LockAcquire(lock, "s-n1"))
    state.done(c.AclPutPolicy("p", "{}"))
    state.done(c.AclPutToken("t", hashed("t"), ("p",)))
    return state


QUERIES: list[Query] = [
    q.KvGet("app/a"),
    q.KvList(""),
    q.KvList("", keys_only=True),
    q.ListNodes(),
    q.NodeCatalog("n1"),
    q.ListServices(),
    q.ServiceHealth("web"),
    q.ListChecks(),
    q.ListSessions(),
    q.ListSessions(id="s-n1"),
    q.ListLocks(),
    q.ListLocks("l1"),
    q.ListLocks("l1", past=True),
    ListSessionLocks("s-n1"),
    GetLockGraph(),
]


@pytest.mark.slow
@pytest.mark.parametrize("query", QUERIES, ids=repr)
def test_token_without_rules_sees_nothing(full: StateHarness, query: Query) -> None:
    nothing = full.value(query, Authorizer())
    for name in ("web", "db", "n1", "n2", "app", "s-n1", "l1", "t"):
        assert f"'{name}" not in repr(nothing)


@pytest.mark.slow
@pytest.mark.parametrize("query", QUERIES, ids=repr)
def test_hidden_rows_look_like_missing_rows(state: StateHarness, full: StateHarness, query: Query) -> None:
    """The `filtered` flag must follow from the token's rules, not from the rows."""
    empty = StateHarness()
    for authorizer in (Authorizer(), with_rules('{"key": {"app/none": "read"}, "node": {"n9": "read"}}')):
        there, absent = full.ask(query, authorizer), empty.ask(query, authorizer)
        assert (there.value, there.filtered) == (absent.value, absent.filtered)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "rules", "seen", "hidden"),
    [
        (q.KvList(""), READ_APP, ["app/a", "app/b"], ["other"]),
        (q.KvList("", separator="/"), READ_APP, ["app/"], ["other"]),
        (q.ListNodes(), '{"node": {"n1": "read"}}', ["n1"], ["n2"]),
        (q.ServiceHealth("web"), '{"node": {"n1": "read"}, "service": {"web": "read"}}', ["n1", "web1"], ["n2"]),
        (
            q.NodeCatalog("n1"),
            '{"node": {"n1": "read"}, "service": {"web": "read"}}',
            ["web1", "disk"],
            ["db1", "up"],
        ),
        (q.ListServices(), '{"service": {"web": "read"}}', ["web", "t"], ["db", "u"]),
        (q.ListChecks(), '{"node_prefix": {"": "read"}}', ["disk"], ["up"]),
        (q.ListSessions(), '{"session": {"n2": "read"}}', ["s-n2"], ["s-n1"]),
        (q.ListLocks(), '{"lock": {"l2": "read"}}', ["l2"], ["l1"]),
        (ListSessionLocks("s-n1"), '{"lock": {"l2": "read"}}', ["l2"], ["l1"]),
    ],
    ids=repr,
)
def test_lists_show_what_the_rules_allow(
    full: StateHarness, query: Query, rules: str, seen: list[str], hidden: list[str]
) -> None:
    answer = full.ask(query, with_rules(rules))
    assert answer.filtered
    for name in seen:
        assert repr(name) in repr(answer.value)
    for name in hidden:
        assert repr(name) not in repr(answer.value)
