"""Copies of prefixes between two machines: `test_copying` searches the decisions, here are the tables around them."""

import random

import pytest

from coordd.access.authorizer import Authorizer
from coordd.access.rules import parse_rules
from coordd.errors import ConflictError, HistoryOffError
from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore
from coordd.messages.datacenter import JoinDatacenter, ServerElsewhere
from coordd.messages.entry import encode_configuration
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
from coordd.types import Configuration
from tests.unit.state.datacenters.mirroring import APP, info, pairs, part, pull
from tests.unit.state.harness import StateHarness


def cluster(name: str) -> StateHarness:
    state = StateHarness()
    state.machine.apply(1, [(1, encode_configuration(Configuration(name, name, ())))])
    state.done(c.RaiseFeatureLevel(1, 7))
    for other in ("dc1", "dc2", "dc3"):
        state.done(JoinDatacenter(other, other, (ServerElsewhere("10.0.0.1:8311", "k" * 40),), "here"))
    return state


def tell(here: StateHarness, there: StateHarness, name: str, prefix: str = APP) -> c.CommandResult:
    row = there.machine._rows.copies.need(prefix)
    return here.run(mirror_rules.claim(row, name, mirror.lineage(there.machine._rows)))


def aside(state: StateHarness, prefix: str = APP) -> dict[str, bytes | None]:
    return {one.key: one.value for one in state.get(Conflicts, ListAside(prefix)).keys}


@pytest.fixture
def there() -> StateHarness:
    state = cluster("one")
    state.done(k.SetHistory())
    for number in range(3):
        state.done(c.KvPut(f"app/{number}", b"%d" % number, flags=(1 << 64) - number - 1))
    state.done(c.KvPut("other", b"stays there"))
    return state


@pytest.fixture
def here() -> StateHarness:
    state = cluster("two")
    state.done(c.KvPut("own", b"1"))
    return state


@pytest.fixture
def copy(here: StateHarness, there: StateHarness) -> StateHarness:
    here.done(FollowKeys(APP, "dc1"))
    pull(here, there)
    return here


def test_times_are_those_of_the_clock(copy: StateHarness, there: StateHarness) -> None:
    """The replicated time stands still without a leader."""
    copy.done(CopyKeys(APP, "dc1", part(copy, there), at=copy.time + 7))
    assert (info(copy).heard_at, info(copy).current_at) == (copy.time + 7, copy.time + 7)


def test_changes_are_read_once_for_a_part(
    copy: StateHarness, there: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    there.done(c.KvPut("app/1", b"new"))
    asked, events = [], mirror.mvcc_reads.events
    monkeypatch.setattr(mirror.mvcc_reads, "events", lambda *given: asked.append(given[1]) or events(*given))
    assert part(copy, there).changes == (CopiedKey("app/1", b"new"),)
    assert len(asked) == 1


def test_one_write_is_one_change(copy: StateHarness, there: StateHarness) -> None:
    operation = k.Choice(success=tuple(k.Put(f"app/{number}", b"together") for number in range(50)))
    there.run(k.KvChange(operation))
    there.done(c.KvPut("app/1", b"after"))
    copy.done(CopyKeys(APP, "dc1", part(copy, there)))
    assert pairs(copy) == pairs(there)


def test_a_large_deletion_arrives_together(copy: StateHarness, there: StateHarness) -> None:
    for times in range(10):
        puts = tuple(k.Put(f"app/x{times}{number:03}", b"") for number in range(128))
        there.run(k.KvChange(k.Choice(success=puts)))
    pull(copy, there)
    there.done(c.KvPut("app/before", b""))
    there.run(k.KvChange(k.DeleteRange("app/x", "app/y")))
    there.done(c.KvPut("app/after", b""))
    sizes = []
    while len(pairs(copy)) != 5:
        copy.done(CopyKeys(APP, "dc1", part(copy, there)))
        sizes.append(len(pairs(copy)))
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
def test_every_write_to_a_mirror_is_refused(copy: StateHarness, command: c.Command) -> None:
    copy.done(k.SetHistory())
    assert "datacenter 'dc1': write there" in copy.failed(command, "conflict")


def test_steps_of_transactions_are_refused(copy: StateHarness) -> None:
    before = copy.content()
    result = copy.run(c.Transaction((c.Step(change=c.KvPut("free", b"")), c.Step(change=c.KvPut("app/1", b"x")))))
    assert [error.text for error in result.errors] == [
        "keys below 'app/' are a copy of those in datacenter 'dc1': write there"
    ]
    assert copy.content() == before


def test_other_keys_are_written_as_before(copy: StateHarness) -> None:
    copy.done(k.SetHistory())
    for command in (c.KvPut("apple", b""), c.KvDeleteTree("own"), k.KvChange(k.DeleteRange("", "app/"))):
        assert not isinstance(copy.run(command), c.Failure)


def test_expiring_session_leaves_the_mirror_unchanged(here: StateHarness, there: StateHarness) -> None:
    here.done(c.CreateSession("s", "", ttl_ms=10_000, behavior="delete", node_checks=()))
    here.done(c.KvPut("app/1", b"mine", acquire="s"))
    here.done(FollowKeys(APP, "dc1"))
    here.done(c.DestroySession("s"))
    assert pairs(here) == {"app/1": (b"mine", 0)}


def test_what_ends_with_a_process_here_stays_until_then(here: StateHarness, there: StateHarness) -> None:
    """As on a site that comes back after the other one was promoted."""
    here.done(c.RaiseFeatureLevel(1, 10))
    for number in range(3):
        here.done(c.CreateSession(f"s{number}", "", ttl_ms=10_000, behavior="delete", node_checks=()))
        here.done(c.KvPut(f"app/worker{number}", b"", acquire=f"s{number}"))
    here.done(c.KvPut("app/1", b"", acquire="s0"))
    here.done(FollowKeys(APP, "dc1"))
    pull(here, there)
    assert (info(here).stopped, info(here).whole, aside(here)) == ("", True, {})
    assert pairs(here).keys() == {*pairs(there), "app/worker0", "app/worker1", "app/worker2"}
    there.done(c.KvPut("app/worker2", b"there"))
    there.done(c.KvDelete("app/worker1"))
    pull(here, there)
    for number in range(3):
        here.done(c.DestroySession(f"s{number}"))
    assert pairs(here) == pairs(there)


def test_at_level_9_a_mirror_counts_and_keeps_local_ephemeral_keys(here: StateHarness, there: StateHarness) -> None:
    """Servers of that level apply the same log."""
    here.done(c.RaiseFeatureLevel(1, 9))
    here.done(c.CreateSession("s", "", ttl_ms=10_000, behavior="delete", node_checks=()))
    here.done(c.KvPut("app/worker", b"", acquire="s"))
    here.done(FollowKeys(APP, "dc1"))
    pull(here, there)
    assert "more than a tenth" in info(here).stopped
    here.done(c.DestroySession("s"))
    assert "app/worker" in pairs(here)


@pytest.mark.parametrize("level", [9, 10])
def test_locked_key_is_kept_as_a_conflict_although_its_session_ends_first(
    copy: StateHarness, there: StateHarness, level: int
) -> None:
    there.done(c.RaiseFeatureLevel(1, level))
    there.done(c.CreateSession("s", "", ttl_ms=10_000, node_checks=()))
    there.done(c.KvPut("app/known", b"on both sides", acquire="s"))
    pull(copy, there)
    there.done(c.KvPut("app/late", b"only there", acquire="s"))
    there.done(c.KvPut("other", b"no copy", acquire="s"))
    copy.done(k.SetHistory())
    copy.done(PromoteKeys(APP))
    tell(there, copy, "dc2")
    there.done(c.DestroySession("s"))
    there.done(FollowKeys(APP, "dc2", deletions=True))
    pull(there, copy)
    assert pairs(there) == pairs(copy)
    assert aside(there) == ({"app/late": b"only there"} if level >= 10 else {})


def test_ephemeral_keys_are_not_mirrored(copy: StateHarness, there: StateHarness) -> None:
    for session in ("process", "gone", "lock"):
        behavior: c.SessionBehavior = "release" if session == "lock" else "delete"
        there.done(c.CreateSession(session, "", ttl_ms=10_000, behavior=behavior, node_checks=()))
        there.done(c.KvPut(f"app/{session}", b"mine", acquire=session))
    there.done(c.KvPut("app/0", b"taken", acquire="process"))
    pull(copy, there)
    lasting = there.get(KvPairs, KvList(APP, lasting=True))
    assert {one.key for one in lasting.pairs} == pairs(copy).keys()
    expected = {**pairs(copy), "app/lock": (b"mine", 0)}
    assert expected.keys() == {"app/1", "app/2", "app/lock"}
    there.done(c.KvDelete("app/0"))
    there.done(c.DestroySession("gone"))
    pull(copy, there)
    assert pairs(copy) == expected
    copy.done(UnfollowKeys(APP))
    copy.done(FollowKeys(APP, "dc1"))  # reads all keys in place of the changes
    pull(copy, there)
    assert pairs(copy) == expected


def test_local_locks_write_no_keys_into_the_mirror(copy: StateHarness) -> None:
    copy.done(k.SetHistory())
    before = pairs(copy)
    copy.done(c.CreateSession("s", "", ttl_ms=10_000, node_checks=()))
    token = copy.grant(c.LockAcquire("app/job", "s")).token
    copy.done(c.LockRelease("app/job", token))
    copy.run(c.AcquireLocks("s", (WantedLock("app/job", shared=True),), 0))
    copy.done(c.DestroySession("s"))
    assert pairs(copy) == before


def test_a_part_is_applied_once(copy: StateHarness, there: StateHarness) -> None:
    there.done(c.KvPut("app/1", b"new"))
    one = part(copy, there)
    copy.done(CopyKeys(APP, "dc1", one))
    copy.refused(CopyKeys(APP, "dc1", one))
    copy.refused(CopyKeys("nothing/", "dc1", one))
    copy.refused(CopyKeys(APP, "dc3", one))


def test_keys_that_do_not_belong_there_are_not_taken(copy: StateHarness) -> None:
    at = info(copy).position
    for key, reason in (("own", "not below the prefix"), ("app/\0", "no NUL")):
        copy.run(CopyKeys(APP, "dc1", CopyPart(at, at, 0, "z", (CopiedKey(key, b"x"),))))
        assert reason in info(copy).trouble
    assert pairs(copy, "own") == {"own": (b"1", 0)}


def test_local_keys_become_conflicts_after_confirmation(here: StateHarness, there: StateHarness) -> None:
    here.done(c.KvPut("app/1", b"mine"))
    here.done(c.KvPut("app/9", b"mine"))
    here.done(FollowKeys(APP, "dc1"))
    pull(here, there)
    assert info(here).stopped == "more than a tenth of the 2 keys here would go: they are not in dc1"
    assert pairs(here)["app/9"] == (b"mine", 0)
    here.done(FollowKeys(APP, "dc1", deletions=True))
    pull(here, there)
    assert pairs(here) == pairs(there)
    assert aside(here) == {"app/1": b"mine", "app/9": b"mine"}
    assert info(here).aside == 2
    here.done(ForgetAside(APP))
    assert aside(here) == {}


def test_few_deletions_after_a_gap_need_no_question(here: StateHarness, there: StateHarness) -> None:
    for number in range(3, 20):
        there.done(c.KvPut(f"app/{number}", b""))
    here.done(FollowKeys(APP, "dc1"))
    pull(here, there)
    there.done(c.KvDelete("app/7"))
    there.done(k.SetHistory(enabled=False))
    there.done(k.SetHistory())
    assert part(here, there).anew
    pull(here, there)
    assert pairs(here) == pairs(there)
    assert aside(here) == {}  # they were copies


def test_an_emptied_source_empties_nothing(copy: StateHarness, there: StateHarness) -> None:
    before = pairs(copy)
    there.done(BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False)))
    there.done(FinishRestore("r", 0))
    pull(copy, there)
    assert pairs(copy) == before
    assert "would go" in info(copy).stopped
    copy.done(FollowKeys(APP, "dc1", deletions=True))
    pull(copy, there)
    assert pairs(copy) == {}
    assert aside(copy) == {key: value for key, (value, _) in before.items()}


def test_restored_mirror_is_compared(copy: StateHarness, there: StateHarness) -> None:
    copy.done(BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False)))
    copy.done(FinishRestore("r", 0))
    assert not info(copy).whole
    pull(copy, there)
    assert pairs(copy) == pairs(there)


@pytest.mark.parametrize("level", [7, 9, 10])
def test_after_a_promotion_the_other_side_follows(copy: StateHarness, there: StateHarness, level: int) -> None:
    if level > 7:
        there.done(c.RaiseFeatureLevel(1, level))
    copy.done(k.SetHistory())
    there.done(c.KvPut("app/late", b"only there"))
    there.done(c.KvDelete("app/0"))
    copy.done(PromoteKeys(APP))
    copy.done(c.KvPut("app/new", b"only here"))
    copy.failed(PromoteKeys(APP), "conflict")
    copy.failed(FollowKeys(APP, "dc1"), "conflict")
    assert tell(there, copy, "dc2") == c.Done(there.index)
    assert tell(there, copy, "dc2") == c.Done(there.index)  # again
    assert "'dc2'" in there.failed(c.KvPut("app/1", b""), "conflict")
    with pytest.raises(ConflictError, match="dc2"):
        there.ask(ReadCopy(APP, CopiedTo()))
    pull(there, copy)
    if level < 10:
        assert "more than a tenth" in info(there).stopped  # app/late would go
        there.done(FollowKeys(APP, "dc2", deletions=True))
        pull(there, copy)
    assert pairs(there) == pairs(copy)
    assert aside(there) == {"app/late": b"only there", "app/0": None}
    there.done(PromoteKeys(APP))
    assert tell(there, copy, "dc2") == c.Done(there.index, ok=False)  # late
    assert tell(copy, there, "dc1") == c.Done(copy.index)
    assert (info(copy).epoch, info(copy).in_charge) == (2, False)


def test_incomplete_mirror_is_promoted_only_by_force(here: StateHarness) -> None:
    here.done(FollowKeys(APP, "dc1"))
    assert "not complete" in here.failed(PromoteKeys(APP), "conflict")
    here.done(PromoteKeys(APP, incomplete=True))
    here.done(c.KvPut("app/1", b""))


def test_unfollowed_mirror_stays_and_can_be_written(copy: StateHarness) -> None:
    before = pairs(copy)
    copy.done(UnfollowKeys(APP))
    assert pairs(copy) == before
    copy.done(c.KvPut("app/1", b""))
    copy.failed(UnfollowKeys(APP), "not-found")


def test_no_other_datacenter_takes_over(copy: StateHarness) -> None:
    copy.failed(YieldKeys(APP, "dc9", 1, "x", ""), "not-found")
    at = info(copy).position
    copy.run(CopyKeys(APP, "dc1", CopyPart(at, at, 0, "z" * 1000)))
    assert "makes no sense" in info(copy).trouble


def test_a_refused_deletion_takes_one_entry(copy: StateHarness, there: StateHarness) -> None:
    for number in range(600):
        there.done(c.KvPut(f"app/x{number}", b""))
    pull(copy, there)
    assert copy.machine.preceding(c.KvDeleteTree(""), 1) == []
    assert copy.machine.preceding(c.KvDeleteTree("app/x"), 1) == []
    assert there.machine.preceding(c.KvDeleteTree("app/x"), 1)


def test_only_joined_datacenters_are_followed(here: StateHarness) -> None:
    assert "'dc9'" in here.failed(FollowKeys(APP, "dc9"), "not-found")


def test_much_is_left_of_a_comparison(here: StateHarness, there: StateHarness) -> None:
    for number in range(600):
        here.done(c.KvPut(f"app/x{number}", b""))
    here.done(FollowKeys(APP, "dc1", deletions=True))
    here.done(CopyKeys(APP, "dc1", part(here, there)))
    assert here.run(UnfollowKeys(APP)) == c.Done(here.index, ok=False)
    here.done(UnfollowKeys(APP))
    assert here.machine.row_counts["copy_doubts"] == 0


def test_prefixes_do_not_overlap(copy: StateHarness) -> None:
    for prefix in ("app/x", "a", ""):
        assert "overlaps" in copy.failed(FollowKeys(prefix, "dc1"), "conflict")
    copy.failed(FollowKeys(APP, "dc3"), "conflict")
    copy.failed(FollowKeys("x\0", "dc3"))
    for number in range(mirror.MAX_MIRRORS - 1):
        copy.done(FollowKeys(f"p{number:02}", "dc1"))
    copy.failed(FollowKeys("more", "dc1"), "busy")


def test_why_nothing_comes_is_shown(copy: StateHarness) -> None:
    copy.done(CopyKeys(APP, "dc1", trouble="No path to datacenter"))
    assert info(copy).trouble == "No path to datacenter"


def test_a_list_leaves_out_what_a_token_may_not_read(copy: StateHarness) -> None:
    copy.done(FollowKeys("open/", "dc1"))
    authorizer = Authorizer([parse_rules('{"key_prefix": {"open/": "read", "app/x": "read"}}')])
    found = copy.ask(ListCopies(), authorizer)
    assert [one.prefix for one in found.value.copies] == ["open/"]
    assert found.filtered


def test_nothing_is_mirrored_without_a_history() -> None:
    state = StateHarness()
    state.done(c.RaiseFeatureLevel(1, 7))
    with pytest.raises(HistoryOffError):
        state.ask(ReadCopy(APP, CopiedTo()))


@pytest.mark.parametrize("seed", range(20))
def test_at_random(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Small pages, writes of all kinds between them, lost answers and lost histories."""
    monkeypatch.setattr(mirror_rules, "KEYS_AT_ONCE", 3)
    rng = random.Random(seed)
    there, here = cluster("one"), cluster("two")
    for state in (there, here):
        state.done(k.SetHistory())
    names = [f"app/{number}" for number in range(12)] + ["app", "app0", "app/\U0010feff", "app/ü", "app/\uffff"]
    here.done(FollowKeys(APP, "dc1", deletions=True))
    states = [pairs(there)]
    for _ in range(150):
        key, value = rng.choice(names), b"%d" % there.index
        there.run(
            rng.choice(
                (
                    c.KvPut(key, value, flags=rng.randrange(3)),
                    k.KvChange(k.Put(key, value)),
                    c.KvDelete(key),
                    k.KvChange(k.DeleteRange("app/3", "app/5")),
                    k.KvChange(k.Choice(success=tuple(k.Put(one, value) for one in rng.sample(names, 5)))),
                )
            )
        )
        if rng.random() < 0.02:
            there.done(k.SetHistory(enabled=False))
            there.done(k.SetHistory())
        states.append(pairs(there))
        if rng.random() < 0.5:
            here.run(CopyKeys(APP, "dc1", part(here, there)))
            if info(here).stopped:
                here.done(FollowKeys(APP, "dc1", deletions=True))
            assert not info(here).whole or pairs(here) in states
    for _ in range(100):
        pull(here, there)
        if info(here).stopped:
            here.done(FollowKeys(APP, "dc1", deletions=True))
    assert pairs(here) == pairs(there)
    assert info(here).whole


def test_a_restored_side_in_charge_stays_so(copy: StateHarness) -> None:
    copy.done(PromoteKeys(APP))
    copy.done(BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False)))
    copy.done(FinishRestore("r", 0))
    assert (info(copy).in_charge, info(copy).whole, info(copy).position) == (True, False, CopiedTo())


def test_a_source_that_has_forgotten_a_promotion_is_not_followed(copy: StateHarness) -> None:
    at = info(copy).position
    copy.done(CopyKeys(APP, "dc1", CopyPart(at, at, 5, "z")))
    copy.done(CopyKeys(APP, "dc1", CopyPart(at, at, 4, "z")))
    assert "dc1 has forgotten a promotion (epoch 4, here 5)" in info(copy).stopped


def test_suspect_keys_of_an_earlier_comparison_are_cleared_in_batches(here: StateHarness, there: StateHarness) -> None:
    for number in range(3 * mirror_rules.KEYS_AT_ONCE):
        here.done(c.KvPut(f"app/x{number:04}", b""))
    here.done(FollowKeys(APP, "dc1", deletions=True))
    while here.machine.row_counts["copy_doubts"] <= mirror_rules.KEYS_AT_ONCE:
        here.done(CopyKeys(APP, "dc1", part(here, there)))
    at = info(here).position
    here.done(CopyKeys(APP, "dc1", CopyPart(at, at, 0, "z", anew=True)))
    assert 0 < here.machine.row_counts["copy_doubts"] <= mirror_rules.KEYS_AT_ONCE
    assert info(here).position.upto == APP


def test_epochs_end_before_the_numbers_do(here: StateHarness) -> None:
    here.done(YieldKeys(APP, "dc1", MAX_EPOCHS, "x", ""))
    assert "unfollow" in here.failed(PromoteKeys(APP, incomplete=True))


def test_wrong_flags_are_not_taken(copy: StateHarness) -> None:
    at = info(copy).position
    copy.run(CopyKeys(APP, "dc1", CopyPart(at, at, 0, "z", (CopiedKey("app/1", b"x", -1),))))
    assert "flags" in info(copy).trouble


def test_large_values_come_in_several_parts(here: StateHarness, there: StateHarness) -> None:
    for number in range(3):
        for state in (here, there):
            state.done(c.KvPut(f"app/{number}", bytes([state is here]) * 500_000))
    there.done(FollowKeys("other copy/", "dc2"))
    here.done(FollowKeys(APP, "dc1"))
    assert len(part(here, there).changes) == 2
    pull(here, there)
    assert pairs(here) == pairs(there)
    found = here.get(Conflicts, ListAside(APP))
    assert (len(found.keys), found.more) == (2, True)


def test_mirror_needs_read_permission_on_the_whole_prefix(there: StateHarness) -> None:
    assert there.machine.required(ReadCopy(APP, CopiedTo())) == (Permission("key", APP, "read", prefix=True),)


def test_constantly_written_prefix_is_mirrored_too(
    here: StateHarness, there: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirror_rules, "KEYS_AT_ONCE", 5)
    for number in range(50):
        there.done(c.KvPut(f"app/{number:02}", b"0"))
    here.done(FollowKeys(APP, "dc1"))
    for number in range(20):
        there.done(c.KvPut("app/00", b"%d" % number))
        here.done(CopyKeys(APP, "dc1", part(here, there)))
    assert info(here).whole
    assert pairs(here) == pairs(there)


@pytest.mark.parametrize("level", [10, 11])
def test_leased_key_overwritten_after_a_promotion_is_kept_as_a_conflict(
    copy: StateHarness, there: StateHarness, level: int
) -> None:
    there.done(c.RaiseFeatureLevel(1, level))
    there.done(c.CreateSession("lease", "", ttl_ms=10_000, behavior="delete", node_checks=()))
    for key in ("app/primary", "app/same", "app/untouched"):
        there.done(c.KvPut(key, b"db1", acquire="lease"))
    pull(copy, there)
    copy.done(k.SetHistory())
    copy.done(PromoteKeys(APP))
    copy.done(c.KvPut("app/primary", b"db2"))
    copy.done(c.KvPut("app/same", b"db1"))
    tell(there, copy, "dc2")
    pull(there, copy)
    assert pairs(there) == pairs(copy) | {"app/untouched": (b"db1", 0)}
    assert aside(there) == ({"app/primary": b"db1"} if level >= 11 else {})
