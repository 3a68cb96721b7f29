"""The timeline of cluster events: its rows, their permissions and pagination."""

from typing import Any

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.errors import CoorddError
from coordd.messages import command as c
from coordd.messages.acl import AclStart
from coordd.messages.datacenter import RenewDatacenter, ServerElsewhere
from coordd.messages.groups import AddGroup, MoveKeys, RemoveGroup
from coordd.messages.keyspace import GetHistory, HistoryInfo, SetHistory
from coordd.messages.lock import LockUser, WantedLock
from coordd.messages.mirror import YieldKeys
from coordd.messages.query import Checks, ListChecks, ListLocks, ListTokens, Locks, Tokens
from coordd.messages.timeline import Before, BringPast, ListTimeline, Timeline
from coordd.state.events import timeline, wall_clock
from coordd.state.limits import Limits
from coordd.types import Member, ServerId
from tests.support.state.harness import SECOND, StateHarness, rows, with_rules

WEB = c.ServiceDefinition("web1", "web")
_READERS = {"all": ALLOW_ALL, "none": Authorizer()}


@pytest.fixture
def level_7(state: StateHarness) -> StateHarness:
    state.raise_level(7)
    return state


def report(state: StateHarness, status: c.CheckStatus, output: str = "", node: str = "n1") -> None:
    state.time += SECOND
    state.done(
        c.Register(node, "10.0.0.1", services=(WEB,), checks=(c.CheckDefinition("http", "", status, "web1", output),))
    )


def page(state: StateHarness, authorizer: Authorizer = ALLOW_ALL, **fields: Any) -> Timeline:
    return state.get(Timeline, ListTimeline(**fields), authorizer)


def summary(state: StateHarness, authorizer: Authorizer = ALLOW_ALL, **fields: Any) -> list[tuple[str, str, str]]:
    return [(row.kind, row.name, row.what) for row in page(state, authorizer, **fields).rows]


def test_service_timeline_includes_its_nodes(level_7: StateHarness) -> None:
    for node in ("n1", "n2"):
        level_7.done(c.Register(node, "10.0.0.1", services=(WEB,) if node == "n1" else ()))
        level_7.done(c.SetNodeStatus(1, (c.NodeStatus(node, "passing"),)))
        level_7.done(c.SetNodeStatus(1, (c.NodeStatus(node, "critical", "silent"),)))
    level_7.done(c.SetNodeStatus(1, (c.NodeStatus("n1", "passing"),)))
    assert summary(level_7, service="web") == [
        ("node", "n1", "alive"),
        ("node", "n1", "silent"),
        ("service", "web1", "registered"),
        ("node", "n1", "joined"),
    ]
    level_7.done(c.Deregister("n2"))
    assert summary(level_7, node="N2") == [("node", "n2", "left"), ("node", "n2", "silent"), ("node", "n2", "joined")]


def test_timeline_records_membership_and_leader_changes(level_7: StateHarness) -> None:
    def configured(*servers: tuple[str, bool]) -> None:
        members = tuple(
            Member(ServerId(f"{name}#0"), "10.0.0.1:1", "10.0.0.1:2", name, voter=voter) for name, voter in servers
        )
        level_7.configure("c1", "c", *members)

    configured(("a", True), ("b", True))
    assert summary(level_7) == []  # The bootstrap is not recorded.
    configured(("a", True), ("c", False))
    configured(("a", True), ("c", True))
    level_7.refused(c.NoteLeader(7, "late"))
    level_7.done(c.NoteLeader(level_7.term, "a"))
    assert summary(level_7, Authorizer()) == [
        ("server", "a", "leads"),
        ("server", "c", "votes"),
        ("server", "c", "joined"),
        ("server", "b", "left"),
    ]
    assert level_7.machine.servers_that_left() == {"b"}


def test_timeline_records_lost_locks_and_all_holders_of_one_lock(level_7: StateHarness) -> None:
    user = LockUser("h1", "me", 7, "nightly")
    for session in ("a", "b"):
        level_7.session(session)
    level_7.grant(c.AcquireLocks("a", (WantedLock("job"),), user=user))
    level_7.done(c.ReleaseLocks("a", ("job",)))
    level_7.grant(c.AcquireLocks("b", (WantedLock("job"),)))
    level_7.done(c.ForceLockRelease("job", "it hangs"))
    level_7.done(c.CreateSession("c", "", "consul", ttl_ms=10_000, node_checks=()))
    level_7.done(c.KvPut("app/leader", b"", acquire="c"))
    level_7.done(c.ForceLockRelease("app/leader", "its host is down", of_key=True))
    assert summary(level_7) == [
        ("key", "app/leader", "session ended"),
        ("key", "app/leader", "forced"),
        ("lock", "job", "forced"),
    ]
    assert sorted((row.what, row.text) for row in page(level_7, lock="job").rows) == [
        ("forced", "it hangs"),
        ("released", "me on h1 (nightly)"),
        ("taken", "me on h1 (nightly)"),
        ("taken", "session b"),
    ]
    assert summary(level_7, lock="app/") == summary(level_7)[:2]
    assert summary(level_7, lock="other") == []


def test_key_timeline_comes_from_the_key_history(level_7: StateHarness) -> None:
    with pytest.raises(CoorddError, match="keeps no history of keys"):
        page(level_7, key="app/")
    level_7.done(SetHistory(first_use=True))
    for command in (c.KvPut("app/a", b"1"), c.KvPut("other", b""), c.KvPut("app/a", b"2"), c.KvDelete("app/a")):
        level_7.done(command)
    assert summary(level_7, key="app/") == [
        ("key", "app/a", "deleted"),
        ("key", "app/a", "written"),
        ("key", "app/a", "created"),
    ]
    assert len(summary(level_7, key="")) == 4
    assert summary(level_7) == []  # Key writes add no rows to the timeline table.


def test_key_timeline_records_a_move_to_a_group(level_7: StateHarness) -> None:
    member = Member(ServerId("a#0"), "10.0.0.1:8310", "10.0.0.1:8311", "a", voter=True)
    level_7.configure("c1", "c", member)
    level_7.raise_level(9)
    level_7.done(SetHistory())
    level_7.done(AddGroup("busy", "main", "a secret of the group"))
    level_7.done(RenewDatacenter("busy", "c2", (ServerElsewhere("10.0.0.1:8321", "k" * 40),)))
    level_7.done(c.KvPut("app/a", b""))
    level_7.done(MoveKeys("app/", "busy"))
    level_7.done(YieldKeys("app/", "busy", 1, "c2", "c2:0"))
    assert [(row.what, row.text) for row in page(level_7, key="app/").rows] == [("moved", "to busy"), ("created", "")]
    level_7.done(RemoveGroup("busy", lost=True))
    assert page(level_7, key="app/", limit=1).rows[0].text == "to another cluster"


def test_imported_rows_precede_the_clusters_own(level_7: StateHarness) -> None:
    level_7.raise_level(9)
    report(level_7, "passing")
    own = summary(level_7)
    past = tuple(Before(number, "node", f"n{number}", "registered") for number in range(3))
    for _ in range(2):  # a repeated command changes nothing
        level_7.done(BringPast(1, past[:2]))
        level_7.done(BringPast(3, past[2:], SetHistory(keep_ms=3_600_000)))
    assert summary(level_7) == [*own, *(("node", f"n{number}", "registered") for number in (2, 1, 0))]
    history = level_7.get(HistoryInfo, GetHistory())
    assert (history.enabled, history.keep_ms) == (True, 3_600_000)
    for odd in (Before(1, "odd", "", ""), Before(1, "node", "n" * 5000, "")):
        level_7.failed(BringPast(1, (odd,)))


def test_long_key_history_is_searched_in_pages(level_7: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeline, "_KEYS_SEARCHED", 5)
    level_7.done(SetHistory(first_use=True))
    level_7.done(c.KvPut("app/a", b"1"))
    for number in range(12):
        level_7.time += SECOND
        level_7.done(c.KvPut("other", str(number).encode()))
    result = page(level_7, key="app/")
    assert (result.rows, result.reached) == ((), level_7.time - 4 * SECOND)
    requests = 1
    while result.next:
        result = page(level_7, key="app/", after=result.next)
        requests += 1
    assert [row.name for row in result.rows] == ["app/a"]
    assert requests == 3


@pytest.mark.slow
@pytest.mark.parametrize("selector", [{}, {"lock": ""}, {"lock": "job"}, {"service": "web"}], ids=str)
def test_page_scans_a_fixed_number_of_rows(
    level_7: StateHarness, monkeypatch: pytest.MonkeyPatch, selector: dict[str, Any]
) -> None:
    """Pages may be empty for a restricted token, but together they have each row once."""
    for number in range(40):
        level_7.session("s")
        level_7.grant(c.AcquireLocks("s", (WantedLock(f"job {number % 7}"), WantedLock(f"other {number % 3}"))))
        level_7.done(c.KvPut(f"job/k{number}", b"", acquire="s"))
        level_7.done(c.DestroySession("s"))
        report(level_7, "critical" if number % 2 else "passing")
        level_7.time += 20 * SECOND
    some = with_rules('{"lock": {"job 3": "read"}, "key": {"job/k7": "read"}, "node_prefix": {"": "read"}}')
    readers = {
        name: (reader, page(level_7, reader, limit=500, **selector))
        for name, reader in _READERS.items() | {("some", some)}
    }
    monkeypatch.setattr(timeline, "_MAX_SCANNED", 12)
    for name, (authorizer, whole) in readers.items():
        assert whole.next == ""
        for limit in (1, 5):
            result, pages = page(level_7, authorizer, limit=limit, **selector), 1
            collected = list(result.rows)
            while result.next:
                assert "other" not in result.next or name == "all"
                result, pages = page(level_7, authorizer, limit=limit, after=result.next, **selector), pages + 1
                collected += result.rows
            assert collected == list(whole.rows)
            assert pages > 5 or name == "all" or (name == "none" and "lock" in selector)


def test_pages_continue_past_more_simultaneous_grants_than_are_scanned(
    level_7: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    level_7.session("s")
    for names in (("first",), tuple("abcde"), ("last",)):
        level_7.time += SECOND
        level_7.grant(c.AcquireLocks("s", tuple(map(WantedLock, names))))
    monkeypatch.setattr(timeline, "_MAX_SCANNED", 3)
    some, names_seen, after = with_rules('{"lock_prefix": {"": "read"}}'), list[str](), ""
    for _ in range(10):
        shown = page(level_7, some, lock="", after=after)
        names_seen += [row.name for row in shown.rows]
        after = shown.next
        if not after:
            break
    assert not after
    assert names_seen == ["last", "e", "d", "c", "first"]


def test_timeline_is_filtered_by_permissions(level_7: StateHarness) -> None:
    for node in ("n1", "n2"):
        report(level_7, "passing", node=node)
        report(level_7, "critical", node=node)
    level_7.session("a")
    level_7.grant(c.AcquireLocks("a", (WantedLock("job"),)))
    level_7.done(c.KvPut("secret", b"", acquire="a"))
    level_7.done(c.DestroySession("a"))
    everything = summary(level_7)
    assert len(everything) == 8
    assert summary(level_7, Authorizer()) == []
    on_n1 = with_rules('{"node": {"n1": "read"}, "service": {"web": "read"}}')
    assert {row.node for row in page(level_7, on_n1).rows} == {"n1"}
    assert summary(level_7, with_rules('{"node_prefix": {"": "read"}}')) == [
        ("node", "n2", "joined"),
        ("node", "n1", "joined"),
    ]
    assert summary(level_7, with_rules('{"lock": {"job": "read"}}')) == [("lock", "job", "session ended")]
    assert summary(level_7, with_rules('{"lock": {"job": "read"}}'), lock="") == [
        ("lock", "job", "session ended"),
        ("lock", "job", "taken"),
    ]
    assert summary(level_7, with_rules('{"key": {"secret": "read"}}'), lock="") == [("key", "secret", "session ended")]
    for query in (ListTimeline(), ListTimeline(lock=""), ListTimeline(service="web")):
        assert level_7.ask(query, on_n1).filtered
        assert not level_7.ask(query).filtered
    (needed,) = level_7.machine.required(ListTimeline(key="app/"))
    assert (needed.resource, needed.name, needed.access, needed.prefix) == ("key", "app/", "read", True)


def test_hidden_service_looks_like_a_missing_one(level_7: StateHarness) -> None:
    level_7.done(c.Register("n1", "10.0.0.1", services=(WEB,)))
    level_7.done(c.SetNodeStatus(1, (c.NodeStatus("n1", "passing"),)))
    may_see_nodes = with_rules('{"node_prefix": {"": "read"}}')
    assert summary(level_7, may_see_nodes) != []
    assert (
        page(level_7, may_see_nodes, service="WEB") == page(level_7, may_see_nodes, service="made up") == Timeline(())
    )


@pytest.mark.parametrize("selector", [{}, {"lock": ""}, {"key": ""}], ids=str)
def test_pages_together_have_each_row_once(level_7: StateHarness, selector: dict[str, Any]) -> None:
    level_7.done(SetHistory(first_use=True))
    for number in range(9):
        report(level_7, "critical" if number % 2 else "passing")
        level_7.session(f"s{number}")
        for name in ("job", f"job {number}"):
            level_7.grant(c.AcquireLocks(f"s{number}", (WantedLock(name),)))
        level_7.done(c.KvPut(f"k{number}", b"", acquire=f"s{number}"))
        level_7.done(c.DestroySession(f"s{number}"))
        level_7.time += 20 * SECOND
    some = with_rules('{"node_prefix": {"": "read"}, "service_prefix": {"": "read"}, "lock": {"job": "read"}}')
    for authorizer in (ALLOW_ALL, *(() if "key" in selector else (some,))):
        whole = page(level_7, authorizer, limit=500, **selector)
        assert (whole.next, whole.reached) == ("", 0)
        assert len(whole.rows) > 12
        assert list(whole.rows) == sorted(whole.rows, key=lambda row: -row.time)
        result = page(level_7, authorizer, limit=4, **selector)
        collected = list(result.rows)
        while result.next:
            assert len(result.rows) == 4
            result = page(level_7, authorizer, limit=4, after=result.next, **selector)
            collected += result.rows
        assert collected == list(whole.rows)


@pytest.mark.parametrize("after", ["x", "1", "1 x", "-1 2", "9" * 30 + " 1", "² 1"])
def test_invalid_cursor_or_selector_is_refused(level_7: StateHarness, after: str) -> None:
    for selector in ({}, {"lock": ""}):
        with pytest.raises(CoorddError, match="invalid page cursor"):
            page(level_7, after=after, **selector)
    with pytest.raises(CoorddError, match="at most one of"):
        page(level_7, service="web", lock="")


def test_oldest_rows_are_dropped_deterministically() -> None:
    state, other = StateHarness(limits=Limits(timeline=300)), StateHarness(limits=Limits(timeline=300))
    state.raise_level(7)
    for number in range(700):
        report(state, "critical" if number % 2 else "passing")
    kept = [row[0] for row in rows(state.machine)["timeline"]]
    assert 300 <= len(kept) < 300 + timeline._DROPPED_AT_ONCE
    assert max(kept) == state.index
    other.machine.apply(1, state.log)  # in one batch
    assert other.machine.digest == state.machine.digest
    for harness in (state, other):
        harness.close()


def test_timeline_watcher_is_woken_by_events_and_not_by_keys(level_7: StateHarness) -> None:
    report(level_7, "passing")
    before = level_7.ask(ListTimeline()).index
    level_7.done(c.KvPut("a", b""))
    report(level_7, "passing", "other output")
    assert level_7.ask(ListTimeline()).index == before
    report(level_7, "critical")
    assert level_7.ask(ListTimeline()).index == level_7.index
    assert msgspec.structs.asdict(page(level_7, limit=1).rows[0])["what"] == "critical"


@pytest.mark.parametrize("days", [41, -41])
def test_dates_of_locks_and_tokens_follow_the_wall_clock(level_7: StateHarness, days: int) -> None:
    """The cluster was bootstrapped with a wrong clock."""
    level_7.time = 100 * 86_400 * SECOND
    level_7.done(c.NoteLeader(level_7.term, "a", ahead := days * 86_400 * SECOND))
    for session in ("past", "holds", "waits"):
        level_7.done(c.CreateSession(session, "", ttl_ms=60_000, lock_delay_ms=0, node_checks=()))
        level_7.run(c.AcquireLocks(session, (WantedLock("l"),), wait_ms=60_000))
    level_7.done(c.DestroySession("past"))
    level_7.done(AclStart("root", bytes(32)))
    (lock,), (token,) = (
        level_7.get(Locks, ListLocks("l", past=True)).locks,
        level_7.get(Tokens, ListTokens("root")).tokens,
    )
    dates = lock.holders[0].since, lock.waiters[0].since, lock.past[0].holder.since, lock.past[0].until
    assert {*dates, token.details.created} == {level_7.time + ahead}


def test_timeline_times_follow_the_wall_clock(level_7: StateHarness) -> None:
    """The replicated time falls an hour behind while there is no leader."""
    report(level_7, "passing")
    hour = 3600 * SECOND
    level_7.done(c.NoteLeader(level_7.term, "a", 0))
    report(level_7, "critical")
    level_7.time += SECOND
    level_7.done(c.NoteLeader(level_7.term, "a", hour))
    report(level_7, "passing")
    level_7.failed(c.NoteLeader(level_7.term, "a", 1 << 63))
    later, earlier, leads = (row for row in page(level_7).rows if row.kind in ("check", "server"))
    # The replicated time has caught up by one percent of the last second.
    assert (later.time, earlier.time) == (level_7.time + hour - SECOND // 101, level_7.time - 2 * SECOND)
    assert leads.what == "leads"  # It is recorded once per term.
    checks = level_7.get(Checks, ListChecks(times=True))
    assert checks.checks[0].since == later.time


def test_clock_table_is_bounded(level_7: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wall_clock, "_MAX_ROWS", 100)
    for number in range(300):
        level_7.time += SECOND
        level_7.done(c.NoteLeader(level_7.term, "a", number))
    assert len(rows(level_7.machine)["clock"]) <= 100


# --- checks that appear or disappear ------------------------------------------------------------------------------------


def put_check(state: StateHarness, check: c.CheckDefinition) -> None:
    state.done(c.Register("n1", "10.0.0.1", services=(WEB,), checks=(check,)))


def health_events(state: StateHarness, authorizer: Authorizer = ALLOW_ALL) -> list[tuple[str, ...]]:
    """Return the rows of `web`, oldest first, without those of the catalog."""
    events = reversed(page(state, authorizer, service="web").rows)
    catalog = ("joined", "registered", "deregistered", "left")
    return [(row.kind, row.name, row.what, row.text) for row in events if row.what not in catalog]


@pytest.mark.parametrize("level", [14, 15])
def test_maintenance_is_recorded_with_its_reason(state: StateHarness, level: int) -> None:
    state.raise_level(level)
    for _ in range(2):
        put_check(state, c.CheckDefinition("_node_maintenance", "", "critical", notes="kernel update"))
    state.done(c.Deregister("n1", check_id="_node_maintenance"))
    put_check(state, c.CheckDefinition("_service_maintenance:web1", "", "critical", "web1", notes="deploy"))
    state.done(c.Register("n1", "10.0.0.1", removed_checks=("_service_maintenance:web1",)))
    expected = [
        ("node", "n1", "maintenance on", "kernel update"),
        ("node", "n1", "maintenance off", ""),
        ("service", "web1", "maintenance on", "deploy"),
        ("service", "web1", "maintenance off", ""),
    ]
    assert health_events(state) == (expected if level == 15 else [])
    assert all(row.service == "web" for row in page(state).rows if row.kind == "service")  # which decides who sees it
    assert summary(state, Authorizer()) == []


@pytest.mark.parametrize("status", ["passing", "warning", "critical"])
def test_new_or_removed_check_is_recorded_unless_it_passes(state: StateHarness, status: c.CheckStatus) -> None:
    state.raise_level(15)
    report(state, status, "refused")
    state.done(c.Deregister("n1", check_id="http"))
    expected = [("check", "http", status, "refused"), ("check", "http", "removed", f"was {status}")]
    assert health_events(state) == ([] if status == "passing" else expected)


def test_failing_check_that_moves_is_recorded_for_both_services(state: StateHarness) -> None:
    state.raise_level(15)
    report(state, "critical")
    moved = c.CheckDefinition("http", "", "critical", "db1")
    state.done(c.Register("n1", "10.0.0.1", services=(c.ServiceDefinition("db1", "db"),), checks=(moved,)))
    assert summary(state, service="web")[0] == ("check", "http", "removed")
    assert summary(state, service="db")[0] == ("check", "http", "critical")


@pytest.mark.parametrize("service_id", ["web1", ""])
def test_checks_that_leave_with_their_owner_add_no_rows(state: StateHarness, service_id: str) -> None:
    state.raise_level(15)
    report(state, "critical")
    state.done(c.Deregister("n1", service_id))
    assert health_events(state) == [("check", "http", "critical", "")]
