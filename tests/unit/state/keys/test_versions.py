"""Recording, retention and listing of key versions."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.errors import ConflictError, InvalidError
from coordd.messages import acl, levels
from coordd.messages import command as c
from coordd.messages import key_versions as m
from coordd.messages import keyspace as k
from coordd.messages.groups import MoveKeys
from coordd.state.backups.archived_rows import require_readable
from coordd.state.file.meter import OverBudgetError
from coordd.state.keys.versions import store
from coordd.state.keys.versions.schema import KeyVersionRow, VersionedPrefixRow
from coordd.state.limits import Limits
from tests.support.state.exported import archive, restore
from tests.support.state.harness import SECOND, StateHarness, entry, hashed, with_rules
from tests.unit.state import raft_groups

pytestmark = pytest.mark.slow


DAY_S = 86_400
LARGE = 500_000


def new_state(path: str = ":memory:") -> StateHarness:
    """Return a state with versions under `a/`, in which a chunk has 16 keys."""
    state = StateHarness(path, Limits(portion=16), levels.SUPPORTED)
    state.done(m.EnableVersions("a/"))
    return state


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StateHarness]:
    state = new_state(str(tmp_path / "state.db"))
    yield state
    assert state.machine.fault is None
    assert state.machine.verify()
    rows = state.machine._rows
    versions = rows.key_versions.select()
    for prefix in rows.versioned_prefixes.select():
        own = [row for row in versions if row.prefix == prefix.prefix]
        assert (prefix.versions, prefix.bytes) == (len(own), sum(map(store.size, own)))
    changes = [(row.epoch, row.change) for row in rows.key_changes.select() for _ in range(row.versions)]
    assert sorted(changes) == sorted((row.epoch, row.change) for row in versions if row.change)


def page(state: StateHarness, key: str, token: Authorizer = ALLOW_ALL, **fields: Any) -> m.KeyVersions:
    return state.get(m.KeyVersions, m.ListVersions(key, key[-1:] in ("", "/"), **fields), token)


def history(state: StateHarness, key: str, token: Authorizer = ALLOW_ALL, **fields: Any) -> list[m.KeyVersion]:
    pages = [page(state, key, token, **fields)]
    while pages[-1].next:
        pages.append(page(state, key, token, after=pages[-1].next, **fields))
    return [version for one_page in pages for version in one_page.versions]


def values(state: StateHarness, key: str) -> list[bytes | None]:
    return [version.value for version in history(state, key)]


def prefixes(state: StateHarness, token: Authorizer = ALLOW_ALL) -> dict[str, m.VersionedPrefix]:
    return {row.prefix: row for row in state.get(m.VersionedPrefixes, m.ListVersionedPrefixes(), token).prefixes}


def put(state: StateHarness, key: str, *contents: bytes) -> None:
    for value in contents:
        state.done(c.KvPut(key, value))


def transact(state: StateHarness, *changes: Any) -> int:
    return state.run(c.Transaction(tuple(c.Step(change=change) for change in changes))).index


def fill(state: StateHarness, count: int, value: bytes = b"1") -> int:
    return transact(state, *(c.KvPut(f"a/{number:03}", value) for number in range(count)))


def wait(state: StateHarness, seconds: float) -> int:
    """Let time pass, apply the entries that a leader would propose, and return their number."""
    state.time += int(seconds * SECOND)
    for ticks in range(100):
        if (due := state.machine.lock_deadlines()) is None or due > state.time:
            return ticks
        state.tick()
    raise AssertionError("the cleanup never ends")


# --- recording ----------------------------------------------------------------------------------------------------------


def test_version_has_value_time_and_an_author_that_outlives_its_token(state: StateHarness) -> None:
    state.done(c.AclBootstrap("root", hashed("root")))
    state.done(c.AclPutToken("id", hashed("secret"), description="deploy-bot"))
    state.done(c.NoteLeader(1, "s1", 7 * SECOND))
    state.author = "id"
    index = state.done(c.KvPut("a/x", b"1", flags=2**64 - 1)).index
    state.done(c.AclDeleteToken("id"))
    assert history(state, "a/x") == [
        m.KeyVersion(
            "a/x", index, 8 * SECOND, "put", "id", "deploy-bot", b"1", 2**64 - 1, 0, "current", modify_index=index
        )
    ]


@pytest.mark.parametrize(
    ("method", "author"), [("sso", "login (sso): deploy-bot"), ("builtin/etcd-user", "deploy-bot")]
)
def test_login_cannot_pass_for_a_token_of_an_operator(state: StateHarness, method: str, author: str) -> None:
    state.done(acl.AclSetToken("id", hashed("secret"), "deploy-bot", method=method))
    state.author = "id"
    put(state, "a/x", b"1")
    assert history(state, "a/x")[0].author == author


@pytest.mark.parametrize("gap", [m.DisableVersions("a/"), m.EnableVersions("a/x", max_age_ms=1000)])
def test_old_deletion_does_not_become_current_again(state: StateHarness, gap: c.Command) -> None:
    for setting in (gap, m.EnableVersions("a/")):
        put(state, "a/x", b"1")
        state.done(c.KvDelete("a/x"))
        state.done(setting)
    wait(state, 5)
    assert history(state, "a/x")[0].status != "current"


def test_first_change_saves_the_old_value_and_other_keys_leave_nothing(state: StateHarness) -> None:
    put(state, "b/x", b"0", b"1")
    written = state.index
    assert page(state, "b/x") == m.KeyVersions(())
    state.done(m.EnableVersions("b/"))
    state.done(c.KvDelete("b/x"))
    deletion, initial = history(state, "b/x", previous=True)
    assert (deletion.action, deletion.value, deletion.previous, deletion.existed) == ("delete", None, b"1", True)
    assert initial == m.KeyVersion("b/x", written, 0, "initial", value=b"1")


def test_identical_put_and_a_change_of_the_session_create_no_version(state: StateHarness) -> None:
    state.done(k.SetHistory())
    put(state, "a/x", b"1", b"1")
    state.run(k.KvChange(k.Put("a/x", b"1")))
    state.done(c.KvPut("a/x", b"1", acquire=state.session()))
    (version,) = history(state, "a/x")
    assert (version.status, version.modify_index, version.is_held) == ("current", state.index, True)


def test_transaction_records_only_its_net_effect(state: StateHarness) -> None:
    put(state, "b/old", b"1")
    state.done(m.EnableVersions("b/"))
    transact(state, c.KvPut("b/same", b"1"), c.KvPut("b/other", b"1"))
    rewrite = c.KvPut("b/old", b"1"), c.KvPut("b/same", b"1"), c.KvPut("b/other", b"2")
    index = transact(state, c.KvPut("b/brief", b""), c.KvDeleteTree("b/"), *rewrite)
    (version,) = history(state, "", index=index, previous=True)
    assert (version.key, version.previous, version.value, version.others) == ("b/other", b"1", b"2", 0)
    wait(state, 100 * DAY_S)
    assert {version.key: version.status for version in history(state, "")} == dict.fromkeys(
        ("b/other", "b/same"), "current"
    )


@pytest.mark.parametrize("setting", [m.DisableVersions("a/"), m.EnableVersions("a/x")])
def test_transaction_without_net_effect_leaves_the_version_as_it_was(state: StateHarness, setting: c.Command) -> None:
    put(state, "a/x", b"1")
    state.done(setting)
    before = state.content()["key_versions"]
    state.time += SECOND
    transact(state, c.KvDelete("a/x"), c.KvPut("a/x", b"1"))
    assert state.content()["key_versions"] == before


def test_replaced_value_is_described_as_it_was_before_the_transaction(state: StateHarness) -> None:
    written = state.done(c.KvPut("b", b"1")).index
    state.done(m.EnableVersions("b"))
    transact(state, c.KvPut("b", b"1", acquire=state.session(behavior="delete")), c.KvPut("b", b"2"))
    newest, initial = history(state, "b")
    assert (newest.was_ephemeral, initial.index) == (False, written)


def test_failed_transaction_and_aborted_entry_leave_nothing(state: StateHarness) -> None:
    state.done(m.EnableVersions("a/", keep=2))
    put(state, "a/x", b"1", b"2")
    fill(state, 200)
    before = state.content()
    transact(state, c.KvPut("a/x", b"3"), c.KvPut("a/y", b"", cas=1))
    with pytest.raises(OverBudgetError):
        state.machine.apply(state.index + 1, [(1, entry(c.KvDeleteTree("a/"), state.time))], budget=4000)
    state.tick()
    assert state.content() == before


def test_deferred_expiry_is_not_attributed_to_the_sender_of_its_entry(state: StateHarness) -> None:
    sessions = tuple((state.session(name, behavior="delete"), state.index) for name in ("large", "small"))
    for number in range(20):
        state.done(c.KvPut(f"b/{number}", b"", acquire="large"))
    state.done(c.KvPut("a/theirs", b"", acquire="small"))
    state.done(c.KvPut("a/own", b"", acquire=state.session("own", behavior="delete")))
    state.done(c.ExpireSessions(1, sessions))
    state.author = "bystander"
    ended = history(state, "", index=state.done(c.DestroySession("own")).index)
    assert [(v.key, v.action, v.accessor, v.was_ephemeral) for v in ended] == [
        ("a/theirs", "expire", "", True),
        ("a/own", "expire", "bystander", True),
    ]


def test_chunks_of_a_deletion_are_one_change(state: StateHarness) -> None:
    fill(state, 40)
    first = state.index + 1
    while not state.run(c.KvDeleteTree("a/", in_parts=True)).ok:
        put(state, "b", b"")
    versions = history(state, "", index=first, limit=7)
    assert [(v.key, v.index, v.others) for v in versions] == [(f"a/{n:03}", first, 39) for n in range(39, -1, -1)]
    assert history(state, "", index=state.index) == versions
    fill(state, 1)
    assert len(history(state, "", index=state.done(c.KvDeleteTree("a/")).index)) == 1
    assert history(state, "", index=state.done(c.KvDeleteTree("b")).index) == []


@pytest.mark.parametrize("difference", ["author", "pause", "transaction"])
def test_abandoned_deletion_is_not_continued_by_another(state: StateHarness, difference: str) -> None:
    fill(state, 20)
    state.run(deletion := c.KvDeleteTree("a/", in_parts=True))
    state.author = "other" if difference == "author" else ""
    state.time += 61 * SECOND * (difference == "pause")
    index = transact(state, deletion) if difference == "transaction" else state.done(deletion).index
    assert [version.index for version in history(state, "", index=index)] == [index] * 4


def test_status_shows_whether_a_change_can_be_undone(state: StateHarness) -> None:
    put(state, "a/x", b"1", b"2", b"3", b"2")
    assert [version.status for version in history(state, "a/x")] == ["current", "undone", "replaced", "replaced"]


def test_changes_while_versions_are_off_are_not_blamed_on_an_earlier_author(state: StateHarness) -> None:
    put(state, "a/x", b"1")
    put(state, "a/gone", b"secret")
    state.done(m.DisableVersions("a/"))
    put(state, "a/x", b"2", b"1")
    state.done(c.KvDelete("a/gone"))
    assert not page(state, "a/x").is_enabled
    assert history(state, "a/x")[0].status == "replaced"
    state.done(m.EnableVersions("a/"))
    put(state, "a/x", b"3")
    assert [version.action for version in history(state, "a/x")] == ["put", "initial", "put"]
    wait(state, 91 * DAY_S)
    assert values(state, "a/") == [b"3"]


# --- retention ----------------------------------------------------------------------------------------------------------


def test_key_keeps_20_versions_or_the_count_of_its_longest_prefix(state: StateHarness) -> None:
    written = [b"%d" % number for number in range(30)]
    put(state, "a/b/x", *written)
    assert values(state, "a/b/x") == written[:9:-1]
    state.done(m.EnableVersions("a/b/", keep=2))
    put(state, "a/b/x", b"new")
    assert [(v.value, v.previous) for v in history(state, "a/b/x", previous=True)] == [(b"new", b"29"), (b"29", None)]


def test_version_expires_90_days_after_it_was_replaced(state: StateHarness) -> None:
    put(state, "a/x", b"1")
    fill(state, 20)
    assert wait(state, 365 * DAY_S) == 0
    put(state, "a/x", b"2")
    state.done(c.KvDeleteTree("a/0"))
    assert wait(state, 89 * DAY_S) == 0
    put(state, "a/x", b"3")
    state.tick()
    assert values(state, "a/x") == [b"3", b"2", b"1"]
    assert wait(state, 2 * DAY_S) == 3
    assert values(state, "a/") == [b"3", b"2"]
    state.done(c.KvDelete("a/x"))
    state.done(m.EnableVersions("a/", max_age_ms=1000))
    wait(state, 3)
    assert (values(state, "a/"), state.machine.lock_deadlines()) == ([], None)


def test_full_prefix_drops_its_oldest_versions_and_no_others(state: StateHarness) -> None:
    state.done(m.EnableVersions("b/", max_bytes=4 << 20))
    put(state, "a/x", b"1", b"2")
    for number in range(12):
        state.time += SECOND
        put(state, f"b/{number}", bytes(LARGE))
        assert prefixes(state)["b/"].bytes <= 4 << 20
    assert (values(state, "b/0"), values(state, "a/x")) == ([], [b"2", b"1"])
    put(state, "b/0", b"new")
    assert values(state, "b/0") == [b"new", bytes(LARGE)]
    assert len(page(state, "b/").versions) < len(history(state, "b/"))


def test_lowered_size_and_purge_work_in_chunks(state: StateHarness) -> None:
    for key in "xy":
        state.time += SECOND
        put(state, f"a/{key}", *(bytes([number]) * LARGE for number in range(20)))
    assert [state.run(m.PurgeVersions("a/x")).version for _ in range(4)] == [9, 9, 2, 0]
    state.done(m.EnableVersions("a/", max_bytes=4 << 20))
    assert wait(state, 1) == 2
    assert [value[0] for value in values(state, "a/")] == list(range(19, 11, -1))


def test_disabled_prefix_goes_with_its_last_version(state: StateHarness) -> None:
    state.done(m.EnableVersions("empty/"))
    put(state, "a/x", b"1")
    state.done(m.DisableVersions("empty/"))
    for days in (89, 2):
        state.done(m.DisableVersions("a/"))
        assert (values(state, "a/x"), list(prefixes(state))) == ([b"1"], ["a/"])
        wait(state, days * DAY_S)
    put(state, "a/x", b"2")
    assert (values(state, "a/x"), prefixes(state)) == ([], {})
    state.failed(m.DisableVersions("a/"), "not-found")


@pytest.mark.parametrize(
    "fields",
    [{"prefix": "\0"}, {"prefix": "é" * 1025}]
    + [{name: value} for name in ("keep", "max_age_ms", "max_bytes") for value in (-1, 1, 2**64 - 1)],
)
def test_invalid_settings_are_refused(state: StateHarness, fields: dict[str, Any]) -> None:
    assert state.failed(m.EnableVersions(**{"prefix": "a/", **fields}))


def test_prefixes_are_limited_and_keep_omitted_settings(state: StateHarness) -> None:
    for number in range(63):
        state.done(m.EnableVersions(str(number), keep=5))
    assert "at most 64" in state.failed(m.EnableVersions("more"))
    state.done(m.EnableVersions("7", max_age_ms=1000))
    assert prefixes(state)["7"] == m.VersionedPrefix("7", True, 5, 1000, m.DEFAULT_MAX_BYTES, 0, 0)


# --- listing ------------------------------------------------------------------------------------------------------------

PARTIAL = with_rules('{"key_prefix": {"a/": "read", "a/01": "deny"}, "key": {"a/025": "deny"}}')


@pytest.mark.parametrize("limit", [0, 3, 10**6])
def test_token_sees_and_counts_only_readable_keys(state: StateHarness, limit: int) -> None:
    first, second = fill(state, 30), fill(state, 30, b"2")
    keys = [f"a/{number:03}" for number in range(29, -1, -1) if number // 10 != 1 and number != 25]
    versions = history(state, "", PARTIAL, limit=limit)
    assert [(v.index, v.key, v.others) for v in versions] == [(at, key, 18) for at in (second, first) for key in keys]
    assert history(state, "", PARTIAL, limit=limit, index=first) == versions[19:]
    assert page(state, "a/01/", PARTIAL) == page(state, "a/025", PARTIAL) == m.KeyVersions(())
    assert prefixes(state, PARTIAL) == {}


def test_change_is_incomplete_for_those_who_may_read_a_lost_version(state: StateHarness) -> None:
    index = fill(state, 30)
    assert not page(state, "", index=index).is_incomplete
    state.done(m.PurgeVersions("a/015"))
    assert page(state, "", index=index).is_incomplete
    assert not page(state, "", PARTIAL, index=index).is_incomplete
    state.done(m.PurgeVersions("a/020"))
    assert page(state, "", PARTIAL, index=index).is_incomplete


@pytest.mark.parametrize("count", [1, 60])
def test_lost_versions_on_both_sides_do_not_affect_a_token(state: StateHarness, count: int) -> None:
    token = with_rules('{"key_prefix": {"a/mine/": "read"}}')
    hidden = [f"a/{team}/{number}" for number in range(count) for team in ("hidden", "secret")]
    index = transact(state, *(c.KvPut(key, b"") for key in (*hidden, "a/mine/x")))
    before = page(state, "", token, index=index)
    for key in hidden:
        state.done(m.PurgeVersions(key))
    assert page(state, "", token, index=index) == before
    assert page(state, "", index=index).is_incomplete


def test_missing_key_without_versions_has_no_marker(state: StateHarness) -> None:
    state.restore_tables()
    assert history(state, "a/never") == []
    put(state, "a/x", b"2")
    state.done(m.PurgeVersions("a/x"))
    assert [version.action for version in history(state, "a/x")] == ["restore"]


def test_last_page_has_the_marker_while_versions_are_off(state: StateHarness) -> None:
    state.restore_tables()
    put(state, "a/x", b"1")
    state.done(m.DisableVersions("a/"))
    assert [version.action for version in history(state, "a/x", limit=1)] == ["put", "restore"]


@pytest.mark.parametrize("cursor", ["x", "1 2 3", "1 -2 3 k", f"1 {2**63} 3 k"])
def test_invalid_cursor_is_refused(state: StateHarness, cursor: str) -> None:
    with pytest.raises(InvalidError, match="cursor"):
        page(state, "", after=cursor)


# --- backups and Raft groups --------------------------------------------------------------------------------------------


def test_restore_brings_back_the_versions_of_a_cluster_with_higher_indexes(state: StateHarness) -> None:
    put(state, "b", *[b""] * 50)
    put(state, "a/x", b"1", b"2")
    target = new_state()
    put(target, "a/x", b"lost")
    target.author = "restorer"
    restore(target, *archive(state))
    put(target, "a/x", b"3")
    newest, marker, *older = history(target, "a/x", previous=True, limit=1)
    assert (newest.previous, marker.action, marker.accessor) == (b"2", "restore", "restorer")
    assert [(version.value, version.status) for version in older] == [(b"2", "archived"), (b"1", "archived")]
    assert history(target, "", index=older[0].index) == []
    assert history(target, "", index=marker.index) == [marker]
    assert history(target, "b") == []


def test_restore_of_an_older_backup_leaves_versions_on(state: StateHarness) -> None:
    put(state, "a/x", b"lost")
    state.restore_tables(kv=[("a/x", 0, 1, 1, 0, 1, "", b"restored")])
    put(state, "a/x", b"new")
    assert values(state, "a/x") == [b"new", None, b"restored"]


def test_archive_with_wrong_counts_breaks_no_write_or_cleanup() -> None:
    state = new_state()
    orphan = KeyVersionRow("a/x", 1, 0, 5, 5, 1, "put", "", "", 0, 0, "missing/", 1, 1, 1, 0, b"1")
    state.restore_tables(
        key_versions=[orphan], versioned_prefixes=[VersionedPrefixRow("a/", 2, 1000, 4096, bytes=10**9)]
    )
    assert wait(state, 5) == 1
    put(state, "a/x", b"2")
    assert values(state, "a/x") == [b"2", None, b"1"]


@pytest.mark.parametrize("number", [-(2**63), -1, 0, 2, 2**62 - 1, 2**63 - 1])
def test_any_number_in_an_archive_is_refused_or_harmless(number: int) -> None:
    source = new_state()
    source.restore_tables()
    put(source, "a/x", b"1", b"2")
    names = "versioned_prefixes", "key_versions", "key_changes", "version_epochs"
    tables = {name: getattr(source.machine._rows, name).select() for name in names}
    for name, (*others, row) in tables.items():
        for column in (column for column, value in row._asdict().items() if isinstance(value, int)):
            edited = tables | {name: [*others, row._replace(**{column: number})]}
            with suppress(InvalidError):
                require_readable(tuple(edited.items()))
                (state := new_state()).restore_tables(**edited)
                put(state, "a/x", b"3")
                history(state, "", PARTIAL)
                wait(state, 100 * DAY_S)
                assert state.machine.fault is None, column


def test_raft_groups_refuse_versions() -> None:
    root, _ = raft_groups.clusters(levels.SUPPORTED)
    for prefix in ("", "metrics/", "metrics/a"):
        assert "Raft groups keep no versions" in root.failed(m.EnableVersions(prefix), "conflict")
    with pytest.raises(ConflictError, match="Raft groups keep no versions"):
        page(root, "metrics/a")
    root.done(m.EnableVersions("a/"))
    root.run(raft_groups.decision(root, c.Step(change=c.KvPut("a/x", b"1"))))
    assert values(root, "") == [b"1"]
    assert "turn them off first" in root.failed(MoveKeys("a/x", "metrics"), "conflict")
