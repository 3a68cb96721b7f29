"""What has happened: each kind of row, who may see it, and its pages."""

from typing import Any

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.access.rules import parse_rules
from coordd.errors import CoorddError
from coordd.messages.acl import AclStart
from coordd.messages.command import (
    AcquireLocks,
    CheckDefinition,
    CheckStatus,
    CreateSession,
    Deregister,
    DestroySession,
    ForceLockRelease,
    KvDelete,
    KvPut,
    NodeStatus,
    NoteLeader,
    RaiseFeatureLevel,
    Register,
    ReleaseLocks,
    ServiceDefinition,
    SetNodeStatus,
)
from coordd.messages.datacenter import RenewDatacenter, ServerElsewhere
from coordd.messages.entry import encode_configuration
from coordd.messages.groups import AddGroup, MoveKeys, RemoveGroup
from coordd.messages.keyspace import GetHistory, HistoryInfo, SetHistory
from coordd.messages.lock import LockUser, WantedLock
from coordd.messages.mirror import YieldKeys
from coordd.messages.query import Checks, ListChecks, ListLocks, ListTokens, Locks, Tokens
from coordd.messages.timeline import Before, BringPast, ListTimeline, Timeline
from coordd.state.events import timeline, wall_clock
from coordd.state.limits import Limits
from coordd.types import Configuration, Member, ServerId
from tests.unit.state.harness import SECOND, StateHarness, rows

WEB = ServiceDefinition("web1", "web")
_READERS = {"all": ALLOW_ALL, "none": Authorizer()}


@pytest.fixture
def newest(state: StateHarness) -> StateHarness:
    state.done(RaiseFeatureLevel(state.term, 7))
    return state


def report(state: StateHarness, status: CheckStatus, output: str = "", node: str = "n1") -> None:
    state.time += SECOND
    state.done(
        Register(node, "10.0.0.1", services=(WEB,), checks=(CheckDefinition("http", "", status, "web1", output),))
    )


def page(state: StateHarness, authorizer: Authorizer = ALLOW_ALL, **asked: Any) -> Timeline:
    return state.get(Timeline, ListTimeline(**asked), authorizer)


def told(state: StateHarness, authorizer: Authorizer = ALLOW_ALL, **asked: Any) -> list[tuple[str, str, str]]:
    return [(one.kind, one.name, one.what) for one in page(state, authorizer, **asked).rows]


def permissions(text: str) -> Authorizer:
    return Authorizer([parse_rules(text)])


def test_service_timeline_includes_its_nodes(newest: StateHarness) -> None:
    for node in ("n1", "n2"):
        newest.done(Register(node, "10.0.0.1", services=(WEB,) if node == "n1" else ()))
        newest.done(SetNodeStatus(1, (NodeStatus(node, "passing"),)))
        newest.done(SetNodeStatus(1, (NodeStatus(node, "critical", "silent"),)))
    newest.done(SetNodeStatus(1, (NodeStatus("n1", "passing"),)))
    assert told(newest, service="web") == [
        ("node", "n1", "alive"),
        ("node", "n1", "silent"),
        ("service", "web1", "registered"),
        ("node", "n1", "joined"),
    ]
    newest.done(Deregister("n2"))
    assert told(newest, node="N2") == [("node", "n2", "left"), ("node", "n2", "silent"), ("node", "n2", "joined")]


def test_servers_and_leaders(newest: StateHarness) -> None:
    def configured(*servers: tuple[str, bool]) -> None:
        members = tuple(
            Member(ServerId(f"{name}#0"), "10.0.0.1:1", "10.0.0.1:2", name, voter=voter) for name, voter in servers
        )
        entry = encode_configuration(Configuration("c1", "c", members))
        newest.machine.apply(newest.index + 1, [(1, entry)])

    configured(("a", True), ("b", True))
    assert told(newest) == []  # the founding
    configured(("a", True), ("c", False))
    configured(("a", True), ("c", True))
    newest.refused(NoteLeader(7, "late"))
    newest.done(NoteLeader(newest.term, "a"))
    assert told(newest, Authorizer()) == [
        ("server", "a", "leads"),
        ("server", "c", "votes"),
        ("server", "c", "joined"),
        ("server", "b", "left"),
    ]


def test_locks_that_were_lost_and_all_holders_of_one(newest: StateHarness) -> None:
    user = LockUser("h1", "me", 7, "nightly")
    for session in ("a", "b"):
        newest.session(session)
    newest.grant(AcquireLocks("a", (WantedLock("job"),), user=user))
    newest.done(ReleaseLocks("a", ("job",)))
    newest.grant(AcquireLocks("b", (WantedLock("job"),)))
    newest.done(ForceLockRelease("job", "it hangs"))
    newest.done(CreateSession("c", "", "consul", ttl_ms=10_000, node_checks=()))
    newest.done(KvPut("app/leader", b"", acquire="c"))
    newest.done(ForceLockRelease("app/leader", "its host is down", of_key=True))
    assert told(newest) == [
        ("key", "app/leader", "session ended"),
        ("key", "app/leader", "forced"),
        ("lock", "job", "forced"),
    ]
    assert sorted((one.what, one.text) for one in page(newest, lock="job").rows) == [
        ("forced", "it hangs"),
        ("released", "me on h1 (nightly)"),
        ("taken", "me on h1 (nightly)"),
        ("taken", "session b"),
    ]
    assert told(newest, lock="app/") == told(newest)[:2]
    assert told(newest, lock="other") == []


def test_keys_come_from_their_history(newest: StateHarness) -> None:
    with pytest.raises(CoorddError, match="keeps no history of keys"):
        page(newest, key="app/")
    newest.done(SetHistory(first_use=True))
    for command in (KvPut("app/a", b"1"), KvPut("other", b""), KvPut("app/a", b"2"), KvDelete("app/a")):
        newest.done(command)
    assert told(newest, key="app/") == [
        ("key", "app/a", "deleted"),
        ("key", "app/a", "written"),
        ("key", "app/a", "created"),
    ]
    assert len(told(newest, key="")) == 4
    assert told(newest) == []  # and cost the table nothing


def test_keys_that_live_in_a_group_have_moved(newest: StateHarness) -> None:
    member = Member(ServerId("a#0"), "10.0.0.1:8310", "10.0.0.1:8311", "a", voter=True)
    newest.machine.apply(newest.index + 1, [(1, encode_configuration(Configuration("c1", "c", (member,))))])
    newest.done(RaiseFeatureLevel(newest.term, 9))
    newest.done(SetHistory())
    newest.done(AddGroup("busy", "main", "a secret of the group"))
    newest.done(RenewDatacenter("busy", "c2", (ServerElsewhere("10.0.0.1:8321", "k" * 40),)))
    newest.done(KvPut("app/a", b""))
    newest.done(MoveKeys("app/", "busy"))
    newest.done(YieldKeys("app/", "busy", 1, "c2", "c2:0"))
    assert [(one.what, one.text) for one in page(newest, key="app/").rows] == [("moved", "to busy"), ("created", "")]
    newest.done(RemoveGroup("busy", lost=True))
    assert page(newest, key="app/", limit=1).rows[0].text == "to another cluster"


def test_a_restored_past_comes_before_all_else(newest: StateHarness) -> None:
    newest.done(RaiseFeatureLevel(newest.term, 9))
    report(newest, "passing")
    own = told(newest)
    past = tuple(Before(number, "node", f"n{number}", "registered") for number in range(3))
    for _ in range(2):  # a repeated command changes nothing
        newest.done(BringPast(1, past[:2]))
        newest.done(BringPast(3, past[2:], SetHistory(keep_ms=3_600_000)))
    assert told(newest) == [*own, *(("node", f"n{number}", "registered") for number in (2, 1, 0))]
    found = newest.get(HistoryInfo, GetHistory())
    assert (found.enabled, found.keep_ms) == (True, 3_600_000)
    for odd in (Before(1, "odd", "", ""), Before(1, "node", "n" * 5000, "")):
        newest.failed(BringPast(1, (odd,)))


def test_a_long_history_of_keys_is_searched_in_parts(newest: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeline, "_KEYS_SEARCHED", 5)
    newest.done(SetHistory(first_use=True))
    newest.done(KvPut("app/a", b"1"))
    for number in range(12):
        newest.time += SECOND
        newest.done(KvPut("other", str(number).encode()))
    found = page(newest, key="app/")
    assert (found.rows, found.reached) == ((), newest.time - 4 * SECOND)
    asked = 1
    while found.next:
        found = page(newest, key="app/", after=found.next)
        asked += 1
    assert [one.name for one in found.rows] == ["app/a"]
    assert asked == 3


@pytest.mark.parametrize("of", [{}, {"lock": ""}, {"lock": "job"}, {"service": "web"}], ids=str)
def test_page_scans_a_fixed_number_of_rows(
    newest: StateHarness, monkeypatch: pytest.MonkeyPatch, of: dict[str, Any]
) -> None:
    """Whatever the token may see: pages may be empty, and all together have each row once."""
    for number in range(40):
        newest.session("s")
        newest.grant(AcquireLocks("s", (WantedLock(f"job {number % 7}"), WantedLock(f"other {number % 3}"))))
        newest.done(KvPut(f"job/k{number}", b"", acquire="s"))
        newest.done(DestroySession("s"))
        report(newest, "critical" if number % 2 else "passing")
        newest.time += 20 * SECOND
    some = permissions('{"lock": {"job 3": "read"}, "key": {"job/k7": "read"}, "node_prefix": {"": "read"}}')
    everybody = {name: (one, page(newest, one, limit=500, **of)) for name, one in _READERS.items() | {("some", some)}}
    monkeypatch.setattr(timeline, "_MAX_SCANNED", 12)
    for name, (authorizer, whole) in everybody.items():
        assert whole.next == ""
        for limit in (1, 5):
            found, pages = page(newest, authorizer, limit=limit, **of), 1
            together = list(found.rows)
            while found.next:
                assert "other" not in found.next or name == "all"
                found, pages = page(newest, authorizer, limit=limit, after=found.next, **of), pages + 1
                together += found.rows
            assert together == list(whole.rows)
            assert pages > 5 or name == "all" or (name == "none" and "lock" in of)


def test_pages_continue_past_more_simultaneous_grants_than_are_scanned(
    newest: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    newest.session("s")
    for names in (("first",), tuple("abcde"), ("last",)):
        newest.time += SECOND
        newest.grant(AcquireLocks("s", tuple(map(WantedLock, names))))
    monkeypatch.setattr(timeline, "_MAX_SCANNED", 3)
    some, found, after = permissions('{"lock_prefix": {"": "read"}}'), list[str](), ""
    for _ in range(10):
        shown = page(newest, some, lock="", after=after)
        found += [one.name for one in shown.rows]
        after = shown.next
        if not after:
            break
    assert not after
    assert found == ["last", "e", "d", "c", "first"]


def test_only_what_a_token_may_read_is_shown(newest: StateHarness) -> None:
    for node in ("n1", "n2"):
        report(newest, "passing", node=node)
        report(newest, "critical", node=node)
    newest.session("a")
    newest.grant(AcquireLocks("a", (WantedLock("job"),)))
    newest.done(KvPut("secret", b"", acquire="a"))
    newest.done(DestroySession("a"))
    everything = told(newest)
    assert len(everything) == 8
    assert told(newest, Authorizer()) == []
    on_n1 = permissions('{"node": {"n1": "read"}, "service": {"web": "read"}}')
    assert {one.node for one in page(newest, on_n1).rows} == {"n1"}
    assert told(newest, permissions('{"node_prefix": {"": "read"}}')) == [
        ("node", "n2", "joined"),
        ("node", "n1", "joined"),
    ]
    assert told(newest, permissions('{"lock": {"job": "read"}}')) == [("lock", "job", "session ended")]
    assert told(newest, permissions('{"lock": {"job": "read"}}'), lock="") == [
        ("lock", "job", "session ended"),
        ("lock", "job", "taken"),
    ]
    assert told(newest, permissions('{"key": {"secret": "read"}}'), lock="") == [("key", "secret", "session ended")]
    for asked in (ListTimeline(), ListTimeline(lock=""), ListTimeline(service="web")):
        assert newest.ask(asked, on_n1).filtered
        assert not newest.ask(asked).filtered
    (needed,) = newest.machine.required(ListTimeline(key="app/"))
    assert (needed.resource, needed.name, needed.access, needed.prefix) == ("key", "app/", "read", True)


def test_a_service_that_may_not_be_read_is_as_good_as_missing(newest: StateHarness) -> None:
    newest.done(Register("n1", "10.0.0.1", services=(WEB,)))
    newest.done(SetNodeStatus(1, (NodeStatus("n1", "passing"),)))
    may_see_nodes = permissions('{"node_prefix": {"": "read"}}')
    assert told(newest, may_see_nodes) != []
    assert page(newest, may_see_nodes, service="WEB") == page(newest, may_see_nodes, service="made up") == Timeline(())


@pytest.mark.parametrize("of", [{}, {"lock": ""}, {"key": ""}], ids=str)
def test_pages_together_have_each_row_once(newest: StateHarness, of: dict[str, Any]) -> None:
    newest.done(SetHistory(first_use=True))
    for number in range(9):
        report(newest, "critical" if number % 2 else "passing")
        newest.session(f"s{number}")
        for name in ("job", f"job {number}"):
            newest.grant(AcquireLocks(f"s{number}", (WantedLock(name),)))
        newest.done(KvPut(f"k{number}", b"", acquire=f"s{number}"))
        newest.done(DestroySession(f"s{number}"))
        newest.time += 20 * SECOND
    some = permissions('{"node_prefix": {"": "read"}, "service_prefix": {"": "read"}, "lock": {"job": "read"}}')
    for authorizer in (ALLOW_ALL, *(() if "key" in of else (some,))):
        whole = page(newest, authorizer, limit=500, **of)
        assert (whole.next, whole.reached) == ("", 0)
        assert len(whole.rows) > 12
        assert list(whole.rows) == sorted(whole.rows, key=lambda one: -one.time)
        found = page(newest, authorizer, limit=4, **of)
        together = list(found.rows)
        while found.next:
            assert len(found.rows) == 4
            found = page(newest, authorizer, limit=4, after=found.next, **of)
            together += found.rows
        assert together == list(whole.rows)


@pytest.mark.parametrize("after", ["x", "1", "1 x", "-1 2", "9" * 30 + " 1", "² 1"])
def test_a_wrong_mark_is_refused(newest: StateHarness, after: str) -> None:
    for of in ({}, {"lock": ""}):
        with pytest.raises(CoorddError, match="invalid page cursor"):
            page(newest, after=after, **of)
    with pytest.raises(CoorddError, match="at most one of"):
        page(newest, service="web", lock="")


def test_the_oldest_rows_go_and_all_servers_agree() -> None:
    state, other = StateHarness(limits=Limits(timeline=300)), StateHarness(limits=Limits(timeline=300))
    state.done(RaiseFeatureLevel(state.term, 7))
    for number in range(700):
        report(state, "critical" if number % 2 else "passing")
    kept = [row[0] for row in rows(state.machine)["timeline"]]
    assert 300 <= len(kept) < 300 + timeline._DROPPED_AT_ONCE
    assert max(kept) == state.index
    other.machine.apply(1, state.log)  # in one batch
    assert other.machine.digest == state.machine.digest
    for one in (state, other):
        one.close()


def test_timeline_watcher_is_woken_by_events_and_not_by_keys(newest: StateHarness) -> None:
    report(newest, "passing")
    before = newest.ask(ListTimeline()).index
    newest.done(KvPut("a", b""))
    report(newest, "passing", "other output")
    assert newest.ask(ListTimeline()).index == before
    report(newest, "critical")
    assert newest.ask(ListTimeline()).index == newest.index
    assert msgspec.structs.asdict(page(newest, limit=1).rows[0])["what"] == "critical"


@pytest.mark.parametrize("days", [41, -41])
def test_dates_of_locks_and_tokens_are_those_of_the_wall_clock(newest: StateHarness, days: int) -> None:
    """The cluster was founded while a clock was wrong."""
    newest.time = 100 * 86_400 * SECOND
    newest.done(NoteLeader(newest.term, "a", ahead := days * 86_400 * SECOND))
    for session in ("past", "holds", "waits"):
        newest.done(CreateSession(session, "", ttl_ms=60_000, lock_delay_ms=0, node_checks=()))
        newest.run(AcquireLocks(session, (WantedLock("l"),), wait_ms=60_000))
    newest.done(DestroySession("past"))
    newest.done(AclStart("root", bytes(32)))
    (lock,), (token,) = (
        newest.get(Locks, ListLocks("l", past=True)).locks,
        newest.get(Tokens, ListTokens("root")).tokens,
    )
    dates = lock.holders[0].since, lock.waiters[0].since, lock.past[0].holder.since, lock.past[0].until
    assert {*dates, token.details.created} == {newest.time + ahead}


def test_times_are_those_of_the_wall_clock(newest: StateHarness) -> None:
    """The replicated time stood still for an hour, and catches up."""
    report(newest, "passing")
    hour = 3600 * SECOND
    newest.done(NoteLeader(newest.term, "a", 0))
    report(newest, "critical")
    newest.time += SECOND
    newest.done(NoteLeader(newest.term, "a", hour))
    report(newest, "passing")
    newest.failed(NoteLeader(newest.term, "a", 1 << 63))
    later, earlier, leads = (one for one in page(newest).rows if one.kind in ("check", "server"))
    assert (later.time, earlier.time) == (newest.time + hour, newest.time - 2 * SECOND)
    assert leads.what == "leads"  # once in a term
    checks = newest.get(Checks, ListChecks(times=True))
    assert checks.checks[0].since == later.time


def test_the_clock_keeps_a_limited_number_of_rows(newest: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wall_clock, "_MAX_ROWS", 100)
    for number in range(300):
        newest.time += SECOND
        newest.done(NoteLeader(newest.term, "a", number))
    assert len(rows(newest.machine)["clock"]) <= 100
