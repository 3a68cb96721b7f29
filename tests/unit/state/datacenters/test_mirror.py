"""Mirroring of a key prefix between two state machines. `test_copying` model-checks the decision rules."""

import random

import pytest

from coordd.errors import ConflictError, HistoryOffError
from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages.key_versions import EnableVersions, KeyVersions, ListVersions
from coordd.messages.lock import WantedLock
from coordd.messages.mirror import (
    MAX_EPOCHS,
    Conflicts,
    CopiedKey,
    CopiedTo,
    CopyKeys,
    CopyPart,
    FollowKeys,
    ForgetAside,
    ListAside,
    ListCopies,
    PromoteKeys,
    ReadCopy,
    UnfollowKeys,
    YieldKeys,
)
from coordd.messages.query import KvList, KvPairs
from coordd.state.access.permissions import Permission
from coordd.state.datacenters import mirror, mirror_rules
from tests.support.seeds import seeds
from tests.support.state.harness import StateHarness, with_rules
from tests.unit.state.datacenters.mirroring import APP, cluster, info, pairs, part, pull

pytestmark = pytest.mark.slow


def announce_promotion(local: StateHarness, source: StateHarness, name: str, prefix: str = APP) -> c.CommandResult:
    row = source.machine._rows.copies.need(prefix)
    return local.run(mirror_rules.claim(row, name, mirror.lineage(source.machine._rows)))


def conflicts(state: StateHarness, prefix: str = APP) -> dict[str, bytes | None]:
    return {key.key: key.value for key in state.get(Conflicts, ListAside(prefix)).keys}


@pytest.fixture
def source() -> StateHarness:
    state = cluster("one")
    state.done(k.SetHistory())
    for number in range(3):
        state.done(c.KvPut(f"app/{number}", b"%d" % number, flags=(1 << 64) - number - 1))
    state.done(c.KvPut("other", b"stays there"))
    return state


@pytest.fixture
def local() -> StateHarness:
    state = cluster("two")
    state.done(c.KvPut("own", b"1"))
    return state


@pytest.fixture
def replica(local: StateHarness, source: StateHarness) -> StateHarness:
    local.done(FollowKeys(APP, "dc1"))
    pull(local, source)
    return local


def test_mirror_times_come_from_the_wall_clock(replica: StateHarness, source: StateHarness) -> None:
    """The replicated time does not advance without a leader."""
    replica.done(CopyKeys(APP, "dc1", part(replica, source), at=replica.time + 7))
    assert (info(replica).heard_at, info(replica).current_at) == (replica.time + 7, replica.time + 7)


def test_changes_are_read_once_per_chunk(
    replica: StateHarness, source: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    source.done(c.KvPut("app/1", b"new"))
    queries, events = [], mirror.mvcc_reads.events
    monkeypatch.setattr(mirror.mvcc_reads, "events", lambda *args: queries.append(args[1]) or events(*args))
    assert part(replica, source).changes == (CopiedKey("app/1", b"new"),)
    assert len(queries) == 1


def test_transaction_is_mirrored_in_one_chunk(replica: StateHarness, source: StateHarness) -> None:
    operation = k.Choice(success=tuple(k.Put(f"app/{number}", b"together") for number in range(50)))
    source.run(k.KvChange(operation))
    source.done(c.KvPut("app/1", b"after"))
    replica.done(CopyKeys(APP, "dc1", part(replica, source)))
    assert pairs(replica) == pairs(source)


def test_large_deletion_is_mirrored_atomically(replica: StateHarness, source: StateHarness) -> None:
    for times in range(10):
        puts = tuple(k.Put(f"app/x{times}{number:03}", b"") for number in range(128))
        source.run(k.KvChange(k.Choice(success=puts)))
    pull(replica, source)
    source.done(c.KvPut("app/before", b""))
    source.run(k.KvChange(k.DeleteRange("app/x", "app/y")))
    source.done(c.KvPut("app/after", b""))
    sizes = []
    while len(pairs(replica)) != 5:
        replica.done(CopyKeys(APP, "dc1", part(replica, source)))
        sizes.append(len(pairs(replica)))
    assert set(sizes) <= {1284, 1283, 4, 5}


WRITES: list[c.Command] = [
    c.KvPut("app/1", b"x"),
    c.KvDelete("app/1"),
    c.KvDeleteTree("app/1"),
    c.KvDeleteTree(""),
    k.KvChange(k.Put("app/1", b"x")),
    k.KvChange(k.DeleteRange("app/1")),
    k.KvChange(k.DeleteRange("", "")),
    k.KvChange(k.DeleteRange("a", "app/0")),
    k.KvChange(k.Choice(success=(k.Put("free", b""), k.DeleteRange("app/", "app0")))),
    c.KvPut("app/1/.lock", b"x", acquire="s"),
]


@pytest.mark.parametrize("command", WRITES, ids=str)
def test_every_write_to_a_mirror_is_refused(replica: StateHarness, command: c.Command) -> None:
    replica.done(k.SetHistory())
    assert "datacenter 'dc1'; write there" in replica.failed(command, "conflict")


def test_transaction_that_writes_to_a_mirror_is_refused(replica: StateHarness) -> None:
    before = replica.content()
    result = replica.run(c.Transaction((c.Step(change=c.KvPut("free", b"")), c.Step(change=c.KvPut("app/1", b"x")))))
    assert [error.text for error in result.errors] == [
        "keys under 'app/' are a read-only mirror of datacenter 'dc1'; write there"
    ]
    assert replica.content() == before


def test_keys_outside_the_mirror_stay_writable(replica: StateHarness) -> None:
    replica.done(k.SetHistory())
    for command in (c.KvPut("apple", b""), c.KvDeleteTree("own"), k.KvChange(k.DeleteRange("", "app/"))):
        assert not isinstance(replica.run(command), c.Failure)


def test_expiring_session_leaves_the_mirror_unchanged(local: StateHarness, source: StateHarness) -> None:
    local.session("s", behavior="delete")
    local.done(c.KvPut("app/1", b"mine", acquire="s"))
    local.done(FollowKeys(APP, "dc1"))
    local.done(c.DestroySession("s"))
    assert pairs(local) == {"app/1": (b"mine", 0)}


def test_local_ephemeral_keys_stay_until_their_session_ends(local: StateHarness, source: StateHarness) -> None:
    """A site has such keys if it returns as a mirror after the other site was promoted."""
    local.raise_level(10)
    for number in range(3):
        local.session(f"s{number}", behavior="delete")
        local.done(c.KvPut(f"app/worker{number}", b"", acquire=f"s{number}"))
    local.done(c.KvPut("app/1", b"", acquire="s0"))
    local.done(FollowKeys(APP, "dc1"))
    pull(local, source)
    assert (info(local).stopped, info(local).whole, conflicts(local)) == ("", True, {})
    assert pairs(local).keys() == {*pairs(source), "app/worker0", "app/worker1", "app/worker2"}
    source.done(c.KvPut("app/worker2", b"there"))
    source.done(c.KvDelete("app/worker1"))
    pull(local, source)
    for number in range(3):
        local.done(c.DestroySession(f"s{number}"))
    assert pairs(local) == pairs(source)


def test_at_level_9_a_mirror_counts_and_keeps_local_ephemeral_keys(local: StateHarness, source: StateHarness) -> None:
    """Level 9 logs must replay unchanged."""
    local.raise_level(9)
    local.session("s", behavior="delete")
    local.done(c.KvPut("app/worker", b"", acquire="s"))
    local.done(FollowKeys(APP, "dc1"))
    pull(local, source)
    assert "more than a tenth" in info(local).stopped
    local.done(c.DestroySession("s"))
    assert "app/worker" in pairs(local)


@pytest.mark.parametrize("level", [9, 10])
def test_locked_key_is_kept_as_a_conflict_although_its_session_ends_first(
    replica: StateHarness, source: StateHarness, level: int
) -> None:
    source.raise_level(level)
    source.session("s")
    source.done(c.KvPut("app/known", b"on both sides", acquire="s"))
    pull(replica, source)
    source.done(c.KvPut("app/late", b"only there", acquire="s"))
    source.done(c.KvPut("other", b"no copy", acquire="s"))
    replica.done(k.SetHistory())
    replica.done(PromoteKeys(APP))
    announce_promotion(source, replica, "dc2")
    source.done(c.DestroySession("s"))
    source.done(FollowKeys(APP, "dc2", deletions=True))
    pull(source, replica)
    assert pairs(source) == pairs(replica)
    assert conflicts(source) == ({"app/late": b"only there"} if level >= 10 else {})


def test_ephemeral_keys_are_not_mirrored(replica: StateHarness, source: StateHarness) -> None:
    for session in ("process", "gone", "lock"):
        behavior: c.SessionBehavior = "release" if session == "lock" else "delete"
        source.session(session, behavior=behavior)
        source.done(c.KvPut(f"app/{session}", b"mine", acquire=session))
    source.done(c.KvPut("app/0", b"taken", acquire="process"))
    pull(replica, source)
    lasting = source.get(KvPairs, KvList(APP, lasting=True))
    assert {pair.key for pair in lasting.pairs} == pairs(replica).keys()
    expected = {**pairs(replica), "app/lock": (b"mine", 0)}
    assert expected.keys() == {"app/1", "app/2", "app/lock"}
    source.done(c.KvDelete("app/0"))
    source.done(c.DestroySession("gone"))
    pull(replica, source)
    assert pairs(replica) == expected
    replica.done(UnfollowKeys(APP))
    replica.done(FollowKeys(APP, "dc1"))  # This starts a full comparison.
    pull(replica, source)
    assert pairs(replica) == expected


def test_local_locks_write_no_keys_into_the_mirror(replica: StateHarness) -> None:
    replica.done(k.SetHistory())
    before = pairs(replica)
    replica.session("s")
    token = replica.grant(c.LockAcquire("app/job", "s")).token
    replica.done(c.LockRelease("app/job", token))
    replica.run(c.AcquireLocks("s", (WantedLock("app/job", shared=True),), 0))
    replica.done(c.DestroySession("s"))
    assert pairs(replica) == before


def test_chunk_is_applied_once(replica: StateHarness, source: StateHarness) -> None:
    source.done(c.KvPut("app/1", b"new"))
    chunk = part(replica, source)
    replica.done(CopyKeys(APP, "dc1", chunk))
    replica.refused(CopyKeys(APP, "dc1", chunk))
    replica.refused(CopyKeys("nothing/", "dc1", chunk))
    replica.refused(CopyKeys(APP, "dc3", chunk))


def test_invalid_keys_in_a_chunk_are_rejected(replica: StateHarness) -> None:
    at = info(replica).position
    for key, reason in (("own", "not below the prefix"), ("app/\0", "no NUL")):
        replica.run(CopyKeys(APP, "dc1", CopyPart(at, at, 0, "z", (CopiedKey(key, b"x"),))))
        assert reason in info(replica).trouble
    assert pairs(replica, "own") == {"own": (b"1", 0)}


def test_local_keys_become_conflicts_after_confirmation(local: StateHarness, source: StateHarness) -> None:
    local.done(c.KvPut("app/1", b"mine"))
    local.done(c.KvPut("app/9", b"mine"))
    local.done(FollowKeys(APP, "dc1"))
    pull(local, source)
    assert info(local).stopped == "more than a tenth of the 2 keys here would go: they are not in dc1"
    assert pairs(local)["app/9"] == (b"mine", 0)
    local.done(FollowKeys(APP, "dc1", deletions=True))
    pull(local, source)
    assert pairs(local) == pairs(source)
    assert conflicts(local) == {"app/1": b"mine", "app/9": b"mine"}
    assert info(local).aside == 2
    local.done(ForgetAside(APP))
    assert conflicts(local) == {}


def test_few_deletions_after_a_gap_need_no_confirmation(local: StateHarness, source: StateHarness) -> None:
    for number in range(3, 20):
        source.done(c.KvPut(f"app/{number}", b""))
    local.done(FollowKeys(APP, "dc1"))
    pull(local, source)
    source.done(c.KvDelete("app/7"))
    source.done(k.SetHistory(enabled=False))
    source.done(k.SetHistory())
    assert part(local, source).anew
    pull(local, source)
    assert pairs(local) == pairs(source)
    assert conflicts(local) == {}  # The deleted key came from the source.


def test_emptied_source_stops_the_mirror_until_confirmed(replica: StateHarness, source: StateHarness) -> None:
    before = pairs(replica)
    source.restore_tables()
    pull(replica, source)
    assert pairs(replica) == before
    assert "would go" in info(replica).stopped
    replica.done(FollowKeys(APP, "dc1", deletions=True))
    pull(replica, source)
    assert pairs(replica) == {}
    assert conflicts(replica) == {key: value for key, (value, _) in before.items()}


def test_restored_mirror_is_compared(replica: StateHarness, source: StateHarness) -> None:
    replica.restore_tables()
    assert not info(replica).whole
    pull(replica, source)
    assert pairs(replica) == pairs(source)


@pytest.mark.parametrize("level", [7, 9, 10])
def test_former_source_follows_after_a_promotion(replica: StateHarness, source: StateHarness, level: int) -> None:
    if level > 7:
        source.raise_level(level)
    replica.done(k.SetHistory())
    source.done(c.KvPut("app/late", b"only there"))
    source.done(c.KvDelete("app/0"))
    replica.done(PromoteKeys(APP))
    replica.done(c.KvPut("app/new", b"only here"))
    replica.failed(PromoteKeys(APP), "conflict")
    replica.failed(FollowKeys(APP, "dc1"), "conflict")
    assert announce_promotion(source, replica, "dc2") == c.Done(source.index)
    assert announce_promotion(source, replica, "dc2") == c.Done(source.index)  # It is idempotent.
    assert "'dc2'" in source.failed(c.KvPut("app/1", b""), "conflict")
    with pytest.raises(ConflictError, match="dc2"):
        source.ask(ReadCopy(APP, CopiedTo()))
    pull(source, replica)
    if level < 10:
        assert "more than a tenth" in info(source).stopped  # app/late would be deleted.
        source.done(FollowKeys(APP, "dc2", deletions=True))
        pull(source, replica)
    assert pairs(source) == pairs(replica)
    assert conflicts(source) == {"app/late": b"only there", "app/0": None}
    source.done(PromoteKeys(APP))
    assert announce_promotion(source, replica, "dc2") == c.Done(source.index, ok=False)  # The announcement is stale.
    assert announce_promotion(replica, source, "dc1") == c.Done(replica.index)
    assert (info(replica).epoch, info(replica).in_charge) == (2, False)


def test_incomplete_mirror_is_promoted_only_by_force(local: StateHarness) -> None:
    local.done(FollowKeys(APP, "dc1"))
    assert "not complete" in local.failed(PromoteKeys(APP), "conflict")
    local.done(PromoteKeys(APP, incomplete=True))
    local.done(c.KvPut("app/1", b""))


def test_unfollowed_mirror_stays_and_can_be_written(replica: StateHarness) -> None:
    before = pairs(replica)
    replica.done(UnfollowKeys(APP))
    assert pairs(replica) == before
    replica.done(c.KvPut("app/1", b""))
    replica.failed(UnfollowKeys(APP), "not-found")


def test_unknown_datacenter_cannot_take_over(replica: StateHarness) -> None:
    replica.failed(YieldKeys(APP, "dc9", 1, "x", ""), "not-found")
    at = info(replica).position
    replica.run(CopyKeys(APP, "dc1", CopyPart(at, at, 0, "z" * 1000)))
    assert "makes no sense" in info(replica).trouble


def test_refused_deletion_takes_one_entry(replica: StateHarness, source: StateHarness) -> None:
    for number in range(600):
        source.done(c.KvPut(f"app/x{number}", b""))
    pull(replica, source)
    assert replica.machine.preceding(c.KvDeleteTree(""), 1) == []
    assert replica.machine.preceding(c.KvDeleteTree("app/x"), 1) == []
    assert source.machine.preceding(c.KvDeleteTree("app/x"), 1)


def test_only_joined_datacenters_are_followed(local: StateHarness) -> None:
    assert "'dc9'" in local.failed(FollowKeys(APP, "dc9"), "not-found")


def test_unfollow_clears_suspect_keys_in_batches(local: StateHarness, source: StateHarness) -> None:
    for number in range(600):
        local.done(c.KvPut(f"app/x{number}", b""))
    local.done(FollowKeys(APP, "dc1", deletions=True))
    local.done(CopyKeys(APP, "dc1", part(local, source)))
    assert local.run(UnfollowKeys(APP)) == c.Done(local.index, ok=False)
    local.done(UnfollowKeys(APP))
    assert local.machine.row_counts["copy_doubts"] == 0


def test_prefixes_do_not_overlap(replica: StateHarness) -> None:
    for prefix in ("app/x", "a", ""):
        assert "overlaps" in replica.failed(FollowKeys(prefix, "dc1"), "conflict")
    replica.failed(FollowKeys(APP, "dc3"), "conflict")
    replica.failed(FollowKeys("x\0", "dc3"))
    for number in range(mirror.MAX_MIRRORS - 1):
        replica.done(FollowKeys(f"p{number:02}", "dc1"))
    replica.failed(FollowKeys("more", "dc1"), "busy")


def test_mirror_reports_its_last_error(replica: StateHarness) -> None:
    replica.done(CopyKeys(APP, "dc1", trouble="No path to datacenter"))
    assert info(replica).trouble == "No path to datacenter"


def test_mirror_list_is_filtered_by_permissions(replica: StateHarness) -> None:
    replica.done(FollowKeys("open/", "dc1"))
    authorizer = with_rules('{"key_prefix": {"open/": "read", "app/x": "read"}}')
    answer = replica.ask(ListCopies(), authorizer)
    assert [copy.prefix for copy in answer.value.copies] == ["open/"]
    assert answer.filtered


def test_nothing_is_mirrored_without_a_history() -> None:
    state = StateHarness(level=7)
    with pytest.raises(HistoryOffError):
        state.ask(ReadCopy(APP, CopiedTo()))


@seeds(20)
def test_mirror_converges_under_random_writes(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The run has small pages, writes of all kinds between them, and lost histories."""
    monkeypatch.setattr(mirror_rules, "KEYS_AT_ONCE", 3)
    rng = random.Random(seed)
    source, local = cluster("one"), cluster("two")
    for state in (source, local):
        state.done(k.SetHistory())
    names = [f"app/{number}" for number in range(12)] + ["app", "app0", "app/\U0010feff", "app/ü", "app/\uffff"]
    local.done(FollowKeys(APP, "dc1", deletions=True))
    states = [pairs(source)]
    for _ in range(150):
        key, value = rng.choice(names), b"%d" % source.index
        source.run(
            rng.choice(
                (
                    c.KvPut(key, value, flags=rng.randrange(3)),
                    k.KvChange(k.Put(key, value)),
                    c.KvDelete(key),
                    k.KvChange(k.DeleteRange("app/3", "app/5")),
                    k.KvChange(k.Choice(success=tuple(k.Put(name, value) for name in rng.sample(names, 5)))),
                )
            )
        )
        if rng.random() < 0.02:
            source.done(k.SetHistory(enabled=False))
            source.done(k.SetHistory())
        states.append(pairs(source))
        if rng.random() < 0.5:
            local.run(CopyKeys(APP, "dc1", part(local, source)))
            if info(local).stopped:
                local.done(FollowKeys(APP, "dc1", deletions=True))
            assert not info(local).whole or pairs(local) in states
    for _ in range(100):
        pull(local, source)
        if info(local).stopped:
            local.done(FollowKeys(APP, "dc1", deletions=True))
    assert pairs(local) == pairs(source)
    assert info(local).whole


def test_promoted_mirror_stays_writable_after_a_restore(replica: StateHarness) -> None:
    replica.done(PromoteKeys(APP))
    replica.restore_tables()
    assert (info(replica).in_charge, info(replica).whole, info(replica).position) == (True, False, CopiedTo())


def test_source_with_an_older_epoch_is_not_followed(replica: StateHarness) -> None:
    at = info(replica).position
    replica.done(CopyKeys(APP, "dc1", CopyPart(at, at, 5, "z")))
    replica.done(CopyKeys(APP, "dc1", CopyPart(at, at, 4, "z")))
    assert "dc1 has forgotten a promotion (epoch 4, here 5)" in info(replica).stopped


def test_suspect_keys_of_an_earlier_comparison_are_cleared_in_batches(
    local: StateHarness, source: StateHarness
) -> None:
    for number in range(3 * mirror_rules.KEYS_AT_ONCE):
        local.done(c.KvPut(f"app/x{number:04}", b""))
    local.done(FollowKeys(APP, "dc1", deletions=True))
    while local.machine.row_counts["copy_doubts"] <= mirror_rules.KEYS_AT_ONCE:
        local.done(CopyKeys(APP, "dc1", part(local, source)))
    at = info(local).position
    local.done(CopyKeys(APP, "dc1", CopyPart(at, at, 0, "z", anew=True)))
    assert 0 < local.machine.row_counts["copy_doubts"] <= mirror_rules.KEYS_AT_ONCE
    assert info(local).position.upto == APP


def test_promotion_fails_at_the_maximum_epoch(local: StateHarness) -> None:
    local.done(YieldKeys(APP, "dc1", MAX_EPOCHS, "x", ""))
    assert "unfollow" in local.failed(PromoteKeys(APP, incomplete=True))


def test_invalid_flags_in_a_chunk_are_rejected(replica: StateHarness) -> None:
    at = info(replica).position
    replica.run(CopyKeys(APP, "dc1", CopyPart(at, at, 0, "z", (CopiedKey("app/1", b"x", -1),))))
    assert "flags" in info(replica).trouble


def test_large_values_are_split_across_chunks(local: StateHarness, source: StateHarness) -> None:
    for number in range(3):
        for state in (local, source):
            state.done(c.KvPut(f"app/{number}", bytes([state is local]) * 500_000))
    source.done(FollowKeys("other copy/", "dc2"))
    local.done(FollowKeys(APP, "dc1"))
    assert len(part(local, source).changes) == 2
    pull(local, source)
    assert pairs(local) == pairs(source)
    page = local.get(Conflicts, ListAside(APP))
    assert (len(page.keys), page.more) == (2, True)


def test_page_of_conflicts_has_all_conflicts_of_its_last_key(
    local: StateHarness, source: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirror, "_MAX_LISTED_CONFLICTS", 3)
    for value in (b"first", b"second"):
        for number in range(3):
            local.done(c.KvPut(f"app/{number}", value))
        local.done(FollowKeys(APP, "dc1"))
        pull(local, source)
        local.done(UnfollowKeys(APP))
    pages = [local.get(Conflicts, ListAside(APP))]
    while pages[-1].more:
        pages.append(local.get(Conflicts, ListAside(APP, pages[-1].keys[-1].key)))
    assert [conflict.value for page in pages for conflict in page.keys] == [b"first", b"second"] * 3


def test_mirror_needs_read_permission_on_the_whole_prefix(source: StateHarness) -> None:
    assert source.machine.required(ReadCopy(APP, CopiedTo())) == (Permission("key", APP, "read", prefix=True),)


def test_constantly_written_prefix_is_mirrored_too(
    local: StateHarness, source: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirror_rules, "KEYS_AT_ONCE", 5)
    for number in range(50):
        source.done(c.KvPut(f"app/{number:02}", b"0"))
    local.done(FollowKeys(APP, "dc1"))
    for number in range(20):
        source.done(c.KvPut("app/00", b"%d" % number))
        local.done(CopyKeys(APP, "dc1", part(local, source)))
    assert info(local).whole
    assert pairs(local) == pairs(source)


@pytest.mark.parametrize("level", [10, 11])
def test_leased_key_overwritten_after_a_promotion_is_kept_as_a_conflict(
    replica: StateHarness, source: StateHarness, level: int
) -> None:
    source.raise_level(level)
    source.session("lease", behavior="delete")
    for key in ("app/primary", "app/same", "app/untouched"):
        source.done(c.KvPut(key, b"db1", acquire="lease"))
    pull(replica, source)
    replica.done(k.SetHistory())
    replica.done(PromoteKeys(APP))
    replica.done(c.KvPut("app/primary", b"db2"))
    replica.done(c.KvPut("app/same", b"db1"))
    announce_promotion(source, replica, "dc2")
    pull(source, replica)
    assert pairs(source) == pairs(replica) | {"app/untouched": (b"db1", 0)}
    assert conflicts(source) == ({"app/primary": b"db1"} if level >= 11 else {})


def test_mirror_records_versions_without_an_author_and_refuses_their_undo(
    replica: StateHarness, source: StateHarness
) -> None:
    replica.raise_level()
    replica.done(EnableVersions(APP))
    source.done(c.KvPut("app/1", b"new"))
    pull(replica, source)
    query = ListVersions("app/1", previous=True)
    latest, initial = replica.get(KeyVersions, query).versions
    assert (latest.value, latest.previous, latest.accessor, latest.author) == (b"new", b"1", "", "")
    undo = c.Transaction((c.Step(change=c.KvPut("app/1", b"1", cas=latest.modify_index)),))
    [error] = replica.run(undo).errors
    assert "read-only mirror of datacenter 'dc1'; write there" in error.text
    assert replica.get(KeyVersions, query).versions == (latest, initial)
