"""Authors in the timeline, and its rows for changes of access."""

import json
import random
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.access.builtin import ANONYMOUS, ANONYMOUS_ID, JOIN_ONCE, NAMED
from coordd.errors import ConflictError, InvalidError
from coordd.messages import acl as a
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.query import ListSessions, Sessions
from coordd.messages.timeline import ACCESS_KINDS, Before, BringPast, ListTimeline, Timeline, TimelineEvent
from coordd.state.backups.archived_rows import past
from coordd.state.commands import NEEDS
from coordd.state.events import access_events, timeline
from coordd.state.limits import Limits
from tests.support.state.harness import SECOND, StateHarness, hashed, rows, with_rules
from tests.unit.state import story_authors

ALL_BUT_ACL = with_rules(json.dumps({f"{kind}_prefix": {"": "read"} for kind in ("node", "service", "key", "lock")}))
ACL_READER = with_rules('{"acl": "read"}')


def secured(path: str = ":memory:", limits: Limits | None = None, level: int = levels.SUPPORTED) -> StateHarness:
    """Return a state whose commands are sent by the token `ci`, which has the name `shop-ci`."""
    state = StateHarness(path, limits, level)
    state.done(a.AclStart("root", hashed("root"), "Root"))
    state.done(a.AclSetToken("ci", hashed("ci"), "shop-ci", method=NAMED))
    state.author = "ci"
    return state


@pytest.fixture
def state() -> Iterator[StateHarness]:
    with closing(secured()) as state:
        yield state


def pages(state: StateHarness, authorizer: Authorizer = ALLOW_ALL, **fields: Any) -> Iterator[Timeline]:
    query = ListTimeline(**fields)
    while True:
        yield (page := state.get(Timeline, query, authorizer))
        if not page.next:
            return
        query = replace(query, after=page.next)


def events(state: StateHarness, authorizer: Authorizer = ALLOW_ALL, **fields: Any) -> list[TimelineEvent]:
    return [event for page in pages(state, authorizer, **fields) for event in page.rows]


def caused(state: StateHarness, command: c.Command, **numbers: int) -> list[tuple[str, str, str, str]]:
    """Apply a command, and return the kind, name, change and author of its rows, oldest first."""
    state.run(command, **numbers)
    return [(row.kind, row.name, row.what, row.by) for row in reversed(events(state)) if row.index == state.index]


CHANGES: list[tuple[c.Command, str, str, str]] = [
    (c.AclPutPolicy("old", "{}"), "policy", "old", "created"),
    (c.AclPutPolicy("old", '{"acl": "read"}'), "policy", "old", "changed"),
    (c.AclDeletePolicy("old"), "policy", "old", "deleted"),
    (a.AclSetPolicy("p", "shop", "{}"), "policy", "shop", "created"),
    (a.AclSetPolicy("p", "shop", "{}", datacenters=("dc2",)), "policy", "shop", "changed"),
    (a.AclSetPolicy("p", "pay", "{}", datacenters=("dc2",)), "policy", "pay", "changed"),
    (a.AclSetRole("r", "devs"), "role", "devs", "created"),
    (a.AclSetRole("r", "devs", grants=a.Grants(("pay",))), "role", "devs", "changed"),
    (c.AclPutToken("plain", hashed("plain")), "token", "plain", "created"),
    (c.AclPutToken("plain", hashed("another secret")), "token", "plain", "changed"),
    (a.AclSetToken("t", hashed("t"), "deploy"), "token", "deploy", "created"),
    (a.AclSetToken("t", b"", "deploy", roles=("r",)), "token", "deploy", "changed"),
    (a.AclRemovePolicy("p"), "policy", "pay", "deleted"),
    (a.AclRemoveRole("r"), "role", "devs", "deleted"),
    (c.AclDeleteToken("t"), "token", "deploy", "deleted"),
    (a.AclSetMethod("sso", "jwt"), "auth method", "sso", "created"),
    (a.AclSetMethod("sso", "jwt", max_ttl_ms=1), "auth method", "sso", "changed"),
    (a.AclSetBindingRule("b", "sso", "role", "devs"), "binding rule", "b", "created"),
    (a.AclSetBindingRule("b", "sso", "role", "ops"), "binding rule", "b", "changed"),
    (a.AclRemoveBindingRule("b"), "binding rule", "b", "deleted"),
    (a.AclRemoveMethod("sso"), "auth method", "sso", "deleted"),
    (a.AclConfigure("allow"), "acl", "default policy", "changed"),
    (a.AclConfigure("allow", disabled=True), "acl", "access control", "disabled"),
    (a.AclConfigure("deny"), "acl", "access control", "enabled"),
    (a.AclStart("root2", hashed("root2"), "Second", reset=2), "acl", "Second", "bootstrapped"),
]


def test_each_change_of_access_has_one_row_and_its_repetition_none(state: StateHarness) -> None:
    for command, *row in CHANGES:
        assert caused(state, command) == [(*row, "shop-ci")]
        assert caused(state, command) == []


def test_every_access_command_is_covered() -> None:
    separately = {c.AclBootstrap, a.AclEnrol, a.AclExpireTokens}
    commands = {kind for kind in NEEDS if kind.__name__.startswith("Acl")}
    assert commands == {type(command) for command, *_ in CHANGES} | separately


@pytest.mark.parametrize(
    "command",
    [
        c.AclBootstrap("again", hashed("again")),
        c.AclDeleteToken("root"),
        c.AclDeletePolicy("used"),
        a.AclSetToken("root", b"", "no longer a management token"),
        a.AclSetToken("twin", hashed("root")),
        a.AclSetToken("ci", b"", cas=1),
        a.AclSetPolicy("p", "used", "{}"),
        a.AclSetRole("r2", "user"),
        a.AclSetBindingRule("b", "missing", "role", "r"),
    ],
)
def test_refused_command_has_no_row(state: StateHarness, command: c.Command) -> None:
    state.done(c.AclPutPolicy("used", "{}"))
    state.done(a.AclSetRole("r", "user", grants=a.Grants(("used",))))
    assert caused(state, command) == []


def test_token_row_has_the_accessor_and_a_former_name(state: StateHarness) -> None:
    state.done(a.AclSetToken("t", hashed("t"), "web"))
    state.done(a.AclSetToken("t", b"", "web-old"))
    assert [(row.name, row.text) for row in events(state)[:2]] == [("web-old", "t, was web"), ("web", "t")]


def test_logins_logouts_and_expiries_have_no_row(state: StateHarness) -> None:
    state.done(a.AclSetMethod("sso", "jwt"))
    state.author, created = "", {}
    for name in ("out", "expired", "revoked"):
        assert caused(state, a.AclSetToken(name, hashed(name), "alice", method="sso")) == []
        created[name] = state.index
    assert caused(state, a.AclExpireTokens(state.term, (("expired", created["expired"]),))) == []
    state.author = "out"
    assert caused(state, c.AclDeleteToken("revoked")) == [
        ("token", "login (sso): alice", "deleted", "login (sso): alice")
    ]
    assert caused(state, c.AclDeleteToken("out")) == []


def test_token_that_deletes_itself_is_still_found_as_an_author(state: StateHarness) -> None:
    state.done(c.Register("n1", "10.0.0.1"))
    assert caused(state, c.AclDeleteToken("ci")) == [("token", "shop-ci", "deleted", "shop-ci")]
    for by in ("ci", "shop-ci"):
        assert [(row.name, row.accessor) for row in events(state, by=by)] == [("shop-ci", "ci"), ("n1", "ci")]
    assert events(state, by="shop") == []


def test_enrolment_is_by_its_join_token(state: StateHarness) -> None:
    state.done(a.AclSetToken("join", hashed("join"), "For h2", method=JOIN_ONCE))
    state.author = "join"
    assert caused(state, a.AclEnrol("agent", hashed("agent"), "h2", by="join")) == [
        ("token", "The agent of node h2", "created", "For h2"),
        ("token", "For h2", "deleted", "For h2"),
    ]


def test_author_without_a_name_is_its_accessor_and_the_leader_is_none(state: StateHarness) -> None:
    state.author = ANONYMOUS
    assert caused(state, c.Register("n1", "10.0.0.1")) == [("node", "n1", "joined", ANONYMOUS)]
    assert len(events(state, by=ANONYMOUS_ID)) == 1
    state.author = ""
    assert caused(state, c.NoteLeader(state.term, "a")) == [("server", "a", "leads", "")]


def test_author_filter_combines_with_service_and_node_only(state: StateHarness) -> None:
    state.done(c.Register("n1", "10.0.0.1"))
    state.author = "root"
    state.done(c.Register("n1", "10.0.0.1", services=(c.ServiceDefinition("web1", "web"),)))
    assert [row.name for row in events(state, node="n1", by="shop-ci")] == ["n1"]
    assert [row.name for row in events(state, service="web", by="Root")] == ["web1"]
    for selector in ("lock", "key"):
        with pytest.raises(InvalidError, match="can't be combined"):
            events(state, by="Root", **{selector: ""})


def test_below_level_18_nothing_is_recorded_and_the_filter_fails() -> None:
    state = secured(level=levels.AUTHORS - 1)
    assert caused(state, c.Register("n1", "10.0.0.1")) == [("node", "n1", "joined", "")]
    assert len(events(state)) == 1
    state.failed(BringPast(1, (Before(1, "policy", "p", "created"),)))
    with pytest.raises(ConflictError, match="needs feature level 18"):
        events(state, by="ci")


def test_deferred_end_of_a_session_has_no_author() -> None:
    state = secured(limits=Limits(portion=2))
    for session in "abc":
        state.session(session)
        for key in "12":
            state.done(c.KvPut(session + key, b"", acquire=session))
    created = tuple((row.id, row.create_index) for row in state.get(Sessions, ListSessions()).sessions if row.id != "c")
    state.author = ""
    state.done(c.ExpireSessions(state.term, created))
    assert rows(state.machine)["ending_sessions"]
    state.author = "ci"
    state.done(c.DestroySession("c"))
    state.tick()
    for selector in ({}, {"lock": ""}):
        authors = {(row.name[0], row.by) for row in events(state, **selector) if row.kind == "key"}
        assert authors == {("a", ""), ("b", ""), ("c", "shop-ci")}


def test_restore_names_its_author_although_it_replaces_the_tokens(state: StateHarness) -> None:
    root = ("other", hashed("other").hex(), "", "[]", 1, 1, 1)
    done = state.restore_tables(access_control=True, tokens=[root], kv=[("held", 0, 1, 1, 1, 1, "gone", b"")])
    assert [(row.kind, row.what, row.by) for row in events(state) if row.index == done.index] == [
        ("acl", "restored", "shop-ci"),
        ("key", "session ended", "shop-ci"),
    ]


def mix(state: StateHarness, steps: range, *, with_access: bool = True) -> None:
    """Apply runs of registrations and of policy changes. Without access, the latter have no effect."""
    for step in steps:
        state.time += SECOND
        state.author = ("ci", "root", "")[step % 3]
        if random.Random(step // 4).random() < 0.5:
            state.done(c.Register(f"n{step}", "10.0.0.1"))
        else:
            state.done(a.AclSetPolicy(f"p{step}", f"p{step}", "{}") if with_access else a.AclRemovePolicy("missing"))


def imports(source: StateHarness) -> Iterator[BringPast]:
    return past(lambda table: getattr(source.machine._rows, table).select(""))


def import_from(source: StateHarness) -> StateHarness:
    target = secured()
    for command in imports(source):
        target.done(command)
    return target


@pytest.fixture
def small_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeline, "_MAX_SCANNED", 5)
    monkeypatch.setattr(timeline, "_DROPPED_AT_ONCE", 2)
    monkeypatch.setattr(access_events, "_DROPPED_AT_ONCE", 2)
    monkeypatch.setattr("coordd.state.backups.archived_rows.MAX_ROWS", 7)


@pytest.mark.usefixtures("small_windows")
@pytest.mark.parametrize("is_imported", [False, True])
def test_pages_without_acl_read_do_not_depend_on_changes_of_access(is_imported: bool) -> None:
    states = [secured(), secured()]
    for state, with_access in zip(states, (True, False), strict=True):
        mix(state, range(60), with_access=with_access)
    busy, quiet = map(import_from, states) if is_imported else states
    assert {row.kind for row in events(busy, ALL_BUT_ACL)} == {"node"}
    for fields in ({"limit": 1}, {"limit": 100}, {"by": "ci"}):
        assert list(pages(busy, ALL_BUT_ACL, **fields)) == list(pages(quiet, ALL_BUT_ACL, **fields))
    assert {row.kind for row in events(busy, ACL_READER)} == {"acl", "token", "policy"}


def test_changes_of_access_affect_only_results_that_are_flagged_as_filtered(state: StateHarness) -> None:
    selected = ListTimeline(node="n1"), ListTimeline(service="web"), ListTimeline(lock="")
    before = [state.ask(query, ALL_BUT_ACL) for query in selected]
    state.done(a.AclSetRole("r", "devs"))
    assert [state.ask(query, ALL_BUT_ACL) for query in selected] == before
    assert state.ask(ListTimeline()).index == state.index
    assert state.ask(ListTimeline(), ALL_BUT_ACL).filtered


@pytest.mark.usefixtures("small_windows")
@pytest.mark.parametrize("fields", [{"limit": 2}, {"limit": 100}, {"by": "Root"}])
def test_paging_skips_and_repeats_no_row_while_both_tables_are_trimmed(fields: dict[str, Any]) -> None:
    state = secured(limits=Limits(timeline=30))
    mix(state, range(100))
    before, seen = events(state, **fields), list[TimelineEvent]()
    for step, page in enumerate(pages(state, **fields), 100):
        assert len(page.rows) <= 10
        seen += page.rows
        mix(state, range(step, step + 1))
    kept = [row for row in events(state, **fields) if row in before]
    assert 5 < len(kept) < len(before)
    assert [row for row in seen if row in kept] == kept
    assert [row.index for row in seen] == sorted({row.index for row in seen}, reverse=True)


@pytest.mark.usefixtures("small_windows")
def test_each_table_is_bounded_and_neither_pushes_out_the_other() -> None:
    state = secured(limits=Limits(timeline=8))
    for number in range(30):
        state.done(c.Register(f"n{number}", "10.0.0.1"))
    assert [row.what for row in events(state)[-2:]] == ["created", "bootstrapped"]
    nodes = events(state, ALL_BUT_ACL)
    for number in range(30):
        state.done(a.AclSetToken(f"t{number}", hashed(str(number))))
    assert events(state, ALL_BUT_ACL, by="ci") == nodes
    tables = rows(state.machine)
    assert {len(tables[name]) for name in ("timeline", "timeline_authors", "access_events")} <= {8, 9}


@pytest.mark.usefixtures("small_windows")
def test_import_keeps_order_and_authors_and_replaces_an_earlier_import(state: StateHarness) -> None:
    earlier = secured()
    mix(earlier, range(100, 160))
    mix(state, range(40))
    target = import_from(earlier)
    for command in imports(state):
        target.done(command)
        target.done(command)
    assert [row for row in events(target, limit=3) if not row.index] == [replace(row, index=0) for row in events(state)]


def test_backup_without_authors_is_imported_at_any_level() -> None:
    old = secured(level=levels.AUTHORS - 1)
    mix(old, range(20))
    assert max(map(levels.level_of, imports(old))) < levels.AUTHORS
    assert events(import_from(old), ALL_BUT_ACL) == [replace(row, index=0) for row in events(old)]


@pytest.mark.parametrize("odd", [Before(1, "odd", "", ""), Before(1, "role", "r", "created", author="x" * 5000)])
def test_invalid_import_changes_nothing(state: StateHarness, odd: Before) -> None:
    state.done(BringPast(1, (Before(1, "role", "r", "created"),)))
    state.failed(BringPast(1, (Before(1, "node", "n", "joined"), odd)))


def test_digest_does_not_depend_on_batches_or_restarts(tmp_path: Path) -> None:
    state = secured()
    state.author = story_authors.AUTHOR
    for command in story_authors.STORY:
        state.run(command)
    assert {row.kind for row in events(state)} >= ACCESS_KINDS
    for first, batch in ((1, state.log[:9]), (10, state.log[9:])):
        with closing(StateHarness(str(tmp_path / "state.db"))) as other:
            other.machine.apply(first, batch)
            digest = other.machine.digest
    assert digest == state.machine.digest
