"""Consul's transactions: atomicity, conditions, reads and permissions."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordd.access.authorizer import ALLOW_ALL
from coordd.errors import InvalidError
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.query import KvList, KvPairs, ReadTransaction, StepError, Transacted
from coordd.state.access.permissions import Permission, refused_steps
from coordd.state.limits import Limits
from tests.support.state.harness import StateHarness, entry, with_rules
from tests.unit.state.random_logs import MODELLED, OTHERS


def change(command: Any) -> c.Step:
    return c.Step(change=command)


def get(key: str, **options: Any) -> c.Step:
    return c.Step(look=c.Look("key", key, **options))


def transact(state: StateHarness, *steps: c.Step) -> Transacted:
    result = state.run(c.Transaction(steps))
    assert isinstance(result, Transacted)
    return result


def errors(state: StateHarness, *steps: c.Step) -> list[tuple[int, str]]:
    """Run a transaction, assert that it changes nothing, and return its failed steps."""
    before, digest = state.content(), {k: v for k, v in state.machine.digests.items() if k != "meta"}
    changes = state.machine.changes
    result = transact(state, *steps)
    assert state.content() == before
    assert {k: v for k, v in state.machine.digests.items() if k != "meta"} == digest
    assert state.machine.changes == set() or state.machine.changes is changes
    assert (result.keys, result.nodes, result.services, result.checks) == ((), (), (), ())
    return [(error.step, error.text) for error in result.errors]


def test_node_is_found_by_case_insensitive_name_and_by_id(state: StateHarness) -> None:
    identity = "11111111-2222-3333-4444-555555555555"
    state.done(c.Register("Web", "10.0.0.1", identity, services=(c.ServiceDefinition("s", "s"),)))
    looks = (
        c.Step(look=c.Look("node", "web")),
        c.Step(look=c.Look("node", "", identity)),
        c.Step(look=c.Look("service", "WEB", "s")),
    )
    assert [number for number, _ in errors(state, *looks)] == [0, 1, 2]
    state.raise_level(3)
    result = state.run(c.Transaction(looks))
    assert isinstance(result, Transacted)
    assert [node.node for _, node in result.nodes] == ["Web", "Web"]
    assert errors(state, c.Step(look=c.Look("node", "web", "unknown"))) == [(0, 'node "web" doesn\'t exist')]
    known = state.machine.required(c.Transaction((c.Step(c.Expect("node", "WEB", index=1)),)))
    assert Permission("node", "WEB", "read") in known


def test_setting_a_service_needs_no_read_permission_on_its_node(state: StateHarness) -> None:
    state.done(c.Register("n", "10.0.0.1"))
    authorizer = with_rules('{"service": {"web": "write"}}')
    node_exists = c.Step(c.Expect("node", "n", exists=True))

    def web(node: str) -> c.Step:
        services = (c.ServiceDefinition("s", "web"),)
        return change(c.Register(node, "", services=services, skip_node_update=True, external=True))

    def refused(*steps: c.Step) -> list[int]:
        return [error.step for error in refused_steps(steps, authorizer, state.machine.required)]

    assert refused(node_exists, web("n")) == []
    assert refused(
        c.Step(c.Expect("node", "n", exists=True, index=1)), c.Step(c.Expect("node", "n", exists=False))
    ) == [0, 1]
    assert refused(node_exists, web("m")) == [0, 1]
    state.done(c.Register("hidden", "10.0.0.2", services=(c.ServiceDefinition("h", "hidden"),)))
    for condition in (c.Expect("node", "hidden", exists=True), c.Expect("service", "hidden", "h", exists=True)):
        assert refused(c.Step(condition), web("n")) == [0], "a registration on another node must not reveal it"


def test_check_is_authorized_by_a_service_of_an_earlier_step(state: StateHarness) -> None:
    state.done(c.Register("n", "10.0.0.1"))
    authorizer = with_rules('{"service": {"web": "write"}}')
    web = change(c.Register("n", "", services=(c.ServiceDefinition("s", "web"),), skip_node_update=True))
    other = change(c.Register("n", "", services=(c.ServiceDefinition("s", "other"),), skip_node_update=True))
    check = change(c.Register("n", "", checks=(c.CheckDefinition("c", "c", service_id="s"),), skip_node_update=True))

    def refused(*steps: c.Step) -> list[int]:
        return [error.step for error in refused_steps(steps, authorizer, state.machine.required)]

    assert refused(web, check) == []
    assert all(permission.granted(authorizer) for permission in state.machine.required(c.Transaction((web, check))))
    assert refused(check, web) == [0]
    assert refused(other, check) == [0, 1]
    gone = change(c.Deregister("n", "s"))
    assert refused(web, gone, check) == [1]
    assert [number for number, _ in errors(state, web, gone, check)] == [2]
    state.done(c.Register("n", "10.0.0.1", services=(c.ServiceDefinition("old", "web"),)))
    assert refused(web, change(c.Deregister("n", "old")), check) == []
    state.done(c.Register("n", "10.0.0.1", checks=(c.CheckDefinition("c", "c"),)))
    assert refused(web, check) == [1], "the existing check belongs to the node"


def test_reregistered_node_needs_permission_for_the_owner_of_its_id(
    state: StateHarness,
) -> None:
    """An earlier step or a concurrent command may remove the node between authorization and apply."""
    identity = "11111111-2222-3333-4444-555555555555"
    state.done(c.Register("mine", "10.0.0.1", external=True))
    state.done(c.Register("other", "10.0.0.2", identity, external=True))
    again = c.Register("MINE", "", identity, skip_node_update=True, external=True)
    steps = change(c.Deregister("mine", external=True)), change(again)
    assert Permission("node", "other", "write") in state.machine.required(again)
    authorizer = with_rules('{"node": {"mine": "write"}}')
    assert [error.step for error in refused_steps(steps, authorizer, state.machine.required)] == [1]
    assert not transact(state, *steps).errors
    assert errors(state, c.Step(look=c.Look("node", "other"))) == [(0, 'node "other" doesn\'t exist')]


def test_condition_on_a_node_id_reveals_nothing_of_a_hidden_node(state: StateHarness) -> None:
    mine, other = "11111111-2222-3333-4444-555555555555", "21111111-2222-3333-4444-555555555555"
    state.raise_level(3)
    state.done(c.Register("mine", "10.0.0.1", mine))
    state.done(c.Register("other", "10.0.0.2", other))
    steps = tuple(c.Step(c.Expect("node", "mine", node_id, index=state.index)) for node_id in (mine, other, "unknown"))
    authorizer = with_rules('{"node": {"mine": "read"}}')
    answer = state.get(Transacted, ReadTransaction(steps), authorizer)
    assert [(error.step, error.code) for error in answer.errors] == [(1, "denied"), (2, "denied")]
    assert answer.errors[0].text == answer.errors[1].text


def test_all_steps_take_effect_at_one_index(state: StateHarness) -> None:
    result = transact(
        state,
        change(c.KvPut("a", b"1")),
        get("a"),
        change(c.KvPut("a", b"2")),
        get("a", value=False),
        change(c.Register("n", "10.0.0.1", services=(c.ServiceDefinition("s", "web"),))),
        c.Step(look=c.Look("node", "n")),
        c.Step(look=c.Look("service", "n", "s")),
    )
    assert result.index == state.index
    assert [(step, pair.value, pair.modify_index) for step, pair in result.keys] == [(1, b"1", 1), (3, b"", 1)]
    assert [(step, node.address) for step, node in result.nodes] == [(5, "10.0.0.1")]
    assert [(step, info.service.name) for step, info in result.services] == [(6, "web")]
    assert {("kv", "a"), ("nodes",), ("service", "web")} <= state.machine.changes


def test_one_failure_undoes_everything_and_all_failures_are_reported(state: StateHarness) -> None:
    state.done(c.KvPut("a", b"old"))
    assert errors(
        state,
        change(c.KvPut("a", b"new")),
        change(c.KvPut("a", b"x", cas=1)),
        change(c.KvPut("b", b"new")),
        change(c.KvDeleteTree("")),
        get("b"),
        change(c.Register("n", "10.0.0.1")),
        change(c.KvPut("c", b"", acquire="missing")),
    ) == [
        (1, 'failed to set key "a", index is stale'),
        (4, 'key "b" doesn\'t exist'),
        (6, "invalid session 'missing'"),
    ]


def test_transaction_sees_earlier_writes_of_its_batch(state: StateHarness) -> None:
    """Rolling back to the savepoint must keep earlier writes that are not flushed yet."""

    state.done(c.KvPut("a", b"0"))
    good = c.Transaction((change(c.KvPut("a", b"2", cas=2)), get("a")))
    bad = c.Transaction((change(c.KvDelete("a")), get("a")))
    batch = [(1, entry(command)) for command in (c.KvPut("a", b"1"), bad, good, bad, c.KvPut("b", b""))]
    results = [applied.result for applied in state.machine.apply(2, batch)]
    assert (
        results[1].errors
        == results[3].errors
        == (StepError(1, "not-found", 'key "a" doesn\'t exist', "NO_SUCH_OBJECT"),)
    )
    assert results[2].keys[0][1].value == b"2"
    pairs = state.get(KvPairs, KvList(""))
    assert [(pair.key, pair.value, pair.modify_index) for pair in pairs.pairs] == [("a", b"2", 4), ("b", b"", 6)]


@pytest.mark.parametrize(
    ("expect", "text"),
    [
        (c.Expect("key", "a", index=9), 'failed index check for key "a", current modify index 1 != 9'),
        (c.Expect("key", "b", index=9), 'failed to check index, key "b" doesn\'t exist'),
        (c.Expect("key", "a", exists=False), 'key "a" exists'),
        (c.Expect("node", "n", exists=True), 'node "n" doesn\'t exist'),
        (c.Expect("key", "a", index=0), 'failed index check for key "a", current modify index 1 != 0'),
        (c.Expect("key", "b", session="s"), 'failed to check session, key "b" doesn\'t exist'),
        (c.Expect("key", "a", session="s"), 'failed session check for key "a", current session "" != "s"'),
        (c.Expect("node", "n", index=9), 'failed to check index, node "n" doesn\'t exist'),
        (c.Expect("check", "n", "c", index=9), 'failed to check index, check "c" on node "n" doesn\'t exist'),
    ],
)
def test_failed_condition_has_consuls_message(state: StateHarness, expect: c.Expect, text: str) -> None:
    state.done(c.KvPut("a", b""))
    assert errors(state, change(c.KvPut("x", b"")), c.Step(expect, c.KvPut("y", b""))) == [(1, text)]


def test_transaction_locks_and_unlocks_keys(state: StateHarness) -> None:
    holder, other = state.session("one"), state.session("other", lock_delay_ms=5_000)
    lock, unlock = c.KvPut("l", b"", acquire=holder), c.KvPut("l", b"", release=holder)
    assert not transact(state, change(lock), c.Step(c.Expect("key", "l", session=holder))).errors
    assert errors(state, change(c.KvPut("l", b"", acquire=other))) == [
        (0, 'failed to lock key "l", lock is already held')
    ]
    assert not transact(state, change(unlock)).errors
    assert errors(state, change(unlock)) == [
        (0, 'failed to unlock key "l", lock isn\'t held, or is held by another session')
    ]
    assert not transact(state, change(c.KvPut("l", b"", acquire=other)), change(c.DestroySession(other))).errors
    assert errors(state, change(lock)) == [(0, 'failed to lock key "l" due to lock delay')]


def test_delete_with_a_stale_index_fails(state: StateHarness) -> None:
    state.done(c.KvPut("a", b"1"))
    assert errors(state, change(c.KvDelete("a", cas=9))) == [(0, 'failed to delete key "a", index is stale')]
    assert not transact(state, change(c.KvDelete("a", cas=1))).errors
    assert state.value(KvList("")) == KvPairs(())


def test_transaction_reads_the_catalog(state: StateHarness) -> None:
    services, checks = (c.ServiceDefinition("s", "web"),), (c.CheckDefinition("c", "Web answers", "passing", "s"),)
    state.done(c.Register("n", "10.0.0.1", services=services, checks=checks))
    looks = (c.Step(look=c.Look("check", "n", "c")), c.Step(look=c.Look("node", "gone", optional=True)))
    result = transact(state, *looks)
    assert [(step, info.check.name, info.service_name) for step, info in result.checks] == [(0, "Web answers", "web")]
    assert (result.errors, result.nodes) == ((), ())
    assert errors(state, c.Step(look=c.Look("node", "gone"))) == [(0, 'node "gone" doesn\'t exist')]


def test_rows_that_one_transaction_touches_are_capped() -> None:
    state = StateHarness(limits=Limits(rows_for_one_command=4))
    for name in ("a/1", "a/2", "b/1", "b/2", "b/3"):
        state.done(c.KvPut(name, b""))
    trees = change(c.KvDeleteTree("a/")), change(c.KvDeleteTree("b/"))
    assert [step for step, _ in errors(state, *trees)] == [1]
    state.done(c.KvDeleteTree("b/"))
    assert not transact(state, *trees).errors


def test_steps_and_result_size_are_bounded(state: StateHarness) -> None:
    assert "at most 256 steps" in state.failed(c.Transaction((get("a", optional=True),) * 257))
    state.done(c.KvPut("a", bytes(500_000)))
    assert [step for step, _ in errors(state, *(get("a"),) * 6)] == [4, 5]
    for number in range(8):
        state.done(c.KvPut(f"a/{number}", bytes(500_000)))
    ((step, text),) = errors(state, get("a", prefix=True))
    assert (step, text) == (0, "result exceeds 4 MiB; use a longer prefix")


def test_retried_transaction_reports_whether_it_took_effect(state: StateHarness) -> None:
    client = state.run(c.RegisterClient()).index
    good, bad = c.Transaction((change(c.KvPut("a", b"1", cas=0)), get("a"))), c.Transaction((get("b"),))
    assert isinstance(state.run(good, client, 1), Transacted)
    assert isinstance(state.run(bad, client, 2, lowest=1), Transacted)
    assert state.run(good, client, 1) == c.Done(2)
    assert state.run(bad, client, 2, lowest=1) == c.Done(3, ok=False)


def test_read_only_transaction_is_a_query(state: StateHarness) -> None:
    state.done(c.KvPut("a/1", b"1"))
    state.done(c.KvPut("a/2", b"2"))
    steps = (get("a/", prefix=True), c.Step(c.Expect("key", "a/1", index=1)), get("b", optional=True))
    answer = state.ask(ReadTransaction(steps))
    assert isinstance(answer.value, Transacted)
    assert [(step, pair.value) for step, pair in answer.value.keys] == [(0, b"1"), (0, b"2")]
    assert answer.index == 2
    assert state.machine.topics(ReadTransaction(steps)) == (("kv/", "a/"), ("kv", "a/1"), ("kv", "b"))
    missing = StepError(1, "not-found", 'key "b" doesn\'t exist', "NO_SUCH_OBJECT")
    assert state.value(ReadTransaction((get("a/1"), get("b")))) == Transacted(0, (missing,))
    with pytest.raises(InvalidError):
        state.ask(ReadTransaction((change(c.KvPut("a", b"")),)))
    with pytest.raises(InvalidError):
        state.ask(ReadTransaction(steps * 100))


def test_hidden_reads_are_omitted_and_denied_conditions_are_reported(state: StateHarness) -> None:
    state.done(c.Register("n", "10.0.0.1", services=(c.ServiceDefinition("s", "db"),)))
    state.done(c.KvPut("a", b""))
    state.done(c.KvPut("secret", b""))
    authorizer = with_rules('{"key": {"a": "read"}, "node_prefix": {"": "read"}}')
    looks = (get("a"), get("secret"), c.Step(look=c.Look("node", "n")), c.Step(look=c.Look("service", "n", "s")))
    answer = state.ask(ReadTransaction(looks), authorizer)
    assert isinstance(answer.value, Transacted)
    assert answer.filtered
    assert [step for step, _ in answer.value.keys + answer.value.nodes + answer.value.services] == [0, 2]
    state.done(c.KvPut("secret", b"new"))
    assert state.ask(ReadTransaction(looks), authorizer).value == answer.value, (
        "the response must not reveal the change"
    )

    def granted(*steps: c.Step) -> bool:
        return all(permission.granted(authorizer) for permission in state.machine.required(c.Transaction(steps)))

    assert granted(get("a"), c.Step(c.Expect("key", "a", index=1)), c.Step(c.Expect("node", "n", index=1))) is False
    denied = state.get(
        Transacted, ReadTransaction((get("secret"), c.Step(c.Expect("key", "secret", index=1)))), authorizer
    )
    (refused,) = denied.errors
    assert (refused.step, refused.code) == (1, "denied")
    assert refused.text.startswith("permission denied: anonymous token lacks permission 'key:read' on \"secret\".")
    for step in (
        change(c.KvPut("a", b"")),
        c.Step(c.Expect("key", "secret", index=1)),
        c.Step(c.Expect("service", "n", "s", index=1)),
        change(c.Deregister("n")),
        change(c.CreateSession("x", "n")),
    ):
        assert not all(permission.granted(authorizer) for permission in state.machine.required(step))


PARTS = st.one_of(*MODELLED, *OTHERS).filter(lambda command: isinstance(command, c.Step.__annotations__["change"]))


@pytest.mark.slow
@given(
    before=st.lists(st.one_of(*MODELLED, *OTHERS), max_size=15),
    parts=st.lists(PARTS, min_size=1, max_size=6),
    after=st.lists(st.one_of(*MODELLED, *OTHERS), max_size=5),
)
def test_transaction_equals_its_steps_or_has_no_effect(before: Any, parts: Any, after: Any) -> None:
    """Indexes are not compared, since all steps of a transaction share one."""
    together, apart = StateHarness(), StateHarness()
    for state in (together, apart):
        for command in before:
            state.run(command)
    content = together.content()
    result = transact(together, *map(change, parts))
    singly = [apart.run(part) for part in parts]
    if result.errors:
        assert together.content() == content
        assert any(isinstance(result, c.Failure) or not getattr(result, "ok", True) for result in singly)
    else:
        assert together.machine.row_counts["kv"] == apart.machine.row_counts["kv"]
        shown = [
            [
                (p.key, p.value, p.flags, p.session, p.version)
                for p in state.machine.query(KvList(""), ALLOW_ALL).value.pairs
            ]
            for state in (together, apart)
        ]
        assert shown[0] == shown[1]
        for table in ("nodes", "services", "checks", "sessions", "locks", "lock_waiters"):
            assert len(together.content()[table]) == len(apart.content()[table])
    for command in after:
        together.run(command)
    assert together.machine.verify()


def test_unfinished_deletion_is_explained_but_stored_as_in_released_versions() -> None:
    state = StateHarness(level=levels.SUPPORTED)
    client = state.done(c.RegisterClient()).index
    for number in range(300):
        state.done(c.KvPut(f"a/{number}", b""))
    transaction = c.Transaction((change(c.KvDeleteTree("a/", in_parts=True)),))
    before = state.content()["kv"]
    reply, stored = (state.run(transaction, client, 1) for _ in range(2))
    assert (reply.code, reply.reason) == (stored.code, stored.reason) == ("internal", "BUG")
    assert "omit in_parts" in reply.text
    assert (state.content()["kv"], state.machine.fault) == (before, None)
