"""Two-phase commit in the state: intents in a group, decisions and pauses in the root cluster."""

import random

import pytest
from msgspec.structs import replace

from coordd.access.authorizer import ALLOW_ALL, DENY_ALL
from coordd.client.transactions import delete, get, if_key, put
from coordd.errors import ConflictError, MovedError, NoPathError
from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore
from coordd.messages.footprint import Footprint, footprint
from coordd.messages.groups import MoveKeys
from coordd.messages.query import Keys, KvGet, KvList, KvPair, KvPairs, ReadPart, ReadTransaction, Transacted
from coordd.messages.two_phase import ForgetCommits, ListIntents, PauseCommits, ResolveIntent, ResumeCommits
from coordd.server.requests.two_phase import split
from coordd.state.keys import commits, intents
from tests.support.state.harness import SECOND, StateHarness
from tests.unit.state.raft_groups import SECRET, A, B, clusters, decision, prepare, transacted

pytestmark = pytest.mark.slow


@pytest.fixture
def root() -> StateHarness:
    return clusters()[0]


@pytest.fixture
def group() -> StateHarness:
    return clusters()[1]


def values(state: StateHarness, prefix: str = "metrics/") -> dict[str, bytes]:
    return {pair.key: pair.value for pair in state.get(KvPairs, KvList(prefix)).pairs}


# --- in a group ---------------------------------------------------------------------------------------------------------


def test_writes_are_invisible_until_resolved(group: StateHarness) -> None:
    for key in (B, "metrics/tree/1"):
        group.done(c.KvPut(key, b"old"))
    tree = c.Step(change=c.KvDeleteTree("metrics/tree/"))
    result = transacted(group, c.PrepareTransaction("t", (put(A, "new"), get(A), delete(B), tree)))
    assert [pair.value for _, pair in result.keys] == [b"new"]
    assert values(group) == {B: b"old", "metrics/tree/1": b"old"}
    assert group.get(Keys, ListIntents()).keys == ("t",)
    assert group.machine.two_phase.intents() == [("t", result.index)]
    group.done(ResolveIntent("t", result.index))
    assert values(group) == {A: b"new"}
    assert not group.machine.two_phase.has_intents
    group.refused(ResolveIntent("t", result.index))


@pytest.mark.parametrize("prepared", [0, 1])
def test_intent_is_dropped_without_a_matching_commit(group: StateHarness, prepared: int) -> None:
    prepare(group, "t", put(A, "new"))
    group.done(ResolveIntent("t", prepared))
    assert values(group) == {}
    group.done(c.KvPut(A, b"free"))


def test_failed_condition_leaves_no_intent(group: StateHarness) -> None:
    before = group.content()
    result = transacted(group, c.PrepareTransaction("t", (put(A, "new"), if_key(B, exists=True))))
    assert [error.step for error in result.errors] == [1]
    assert group.content() == before


def test_compare_and_swap_on_an_earlier_step_survives_the_new_index(group: StateHarness) -> None:
    second = c.Step(change=c.KvPut(A, b"2", cas=group.index + 1))
    group.done(ResolveIntent("t", prepare(group, "t", put(A, "1"), second)))
    assert values(group) == {A: b"2"}


@pytest.mark.parametrize("locked", [put(A, "x"), get(A), if_key(A, exists=False)])
@pytest.mark.parametrize(
    "command",
    [
        c.KvPut(A, b""),
        c.KvDelete(A),
        c.KvDeleteTree("metrics/"),
        k.KvChange(k.Put(A, b"")),
        c.Transaction((put(A, ""),)),
        c.PrepareTransaction("other", (put(A, ""),)),
        MoveKeys("metrics/", "main"),
        FinishRestore("restore", 0),
    ],
    ids=lambda command: type(command).__name__,
)
def test_intent_refuses_every_kind_of_write(group: StateHarness, locked: c.Step, command: c.Command) -> None:
    prepare(group, "t", locked)
    assert "locked" in group.failed(command, "moved")
    group.done(c.KvPut(B, b"another key"))


def test_reads_share_a_lock(group: StateHarness) -> None:
    prepare(group, "first", get(A), put(B, ""))
    prepare(group, "second", get(A))
    two_phase = group.machine.two_phase
    assert [two_phase.blocks(query) for query in (KvGet(A), KvGet(B), KvList(""))] == [False, True, True]


def test_prefix_read_does_not_lock_keys_that_the_token_cannot_see(group: StateHarness) -> None:
    steps = (c.Step(look=c.Look("key", "metrics/", prefix=True)), get("metrics/c"))
    transacted(group, c.PrepareTransaction("t", steps, readable=((A, B),)))
    group.done(c.KvPut(B, b"hidden"))
    for key in (A, "metrics/c"):
        group.failed(c.KvPut(key, b""), "moved")


def test_only_a_group_prepares_and_only_its_own_keys(root: StateHarness, group: StateHarness) -> None:
    root.failed(c.PrepareTransaction("t", (put("app", ""),)), "no-path")
    for steps in ((put("app", ""),), (put(A, ""), put("app", "")), (put(A, "", fence=c.Fence("lock", 1)),)):
        group.failed(c.PrepareTransaction("t", steps), "no-path")
    group.failed(c.PrepareTransaction("", (put(A, ""),)))
    with pytest.raises(NoPathError):
        group.ask(ReadPart((get("app"),)))


def test_intents_are_bounded(group: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(intents, "MAX_INTENTS", 2)
    monkeypatch.setattr(intents, "MAX_BYTES", 1000)
    prepare(group, "first", put(A, bytes(600)))
    group.failed(c.PrepareTransaction("first", (put(B, ""),)), "busy")
    group.failed(c.PrepareTransaction("large", (put(B, bytes(600)),)), "busy")
    prepare(group, "second", put(B, ""))
    group.failed(c.PrepareTransaction("third", (put("metrics/c", ""),)), "busy")


def test_only_a_group_knows_the_root_secret(root: StateHarness, group: StateHarness) -> None:
    assert [group.machine.two_phase.is_root_secret(token) for token in (SECRET, "", "other")] == [True, False, False]
    assert not root.machine.two_phase.is_root_secret(SECRET)
    assert root.machine.has_shard_map


def test_read_of_one_part_skips_authorization_in_the_group(root: StateHarness, group: StateHarness) -> None:
    group.done(c.KvPut(A, b"1"))
    assert [pair.key for _, pair in group.get(Transacted, ReadPart((get(A),)), DENY_ALL).keys] == [A]
    two_phase = root.machine.two_phase
    assert not two_phase.read(c.Transaction((if_key("app", exists=False),)), ALLOW_ALL).errors
    assert [error.code for error in two_phase.denied_reads((if_key(A, exists=True),), DENY_ALL)] == ["denied"]


# --- requests that span clusters ----------------------------------------------------------------------------------------

SPANNING = (get(A), get("app"))


def test_spanning_requests_are_redirected_to_the_coordinator(root: StateHarness, group: StateHarness) -> None:
    for state in (root, group):
        state.failed(c.Transaction(SPANNING), "moved")
        state.failed(c.KvPut(A, b"", fence=c.Fence("lock", 1)), "moved")
        state.failed(c.KvPut(A, b"", acquire="session"), "conflict")
    with pytest.raises(MovedError):
        group.ask(ReadTransaction(SPANNING))
    with pytest.raises(ConflictError):
        root.ask(ReadTransaction(SPANNING))  # a watch


def test_level_11_keeps_its_refusals() -> None:
    for state in clusters(11):
        state.failed(c.Transaction(SPANNING), "conflict")
        state.failed(c.KvPut(A, b"", fence=c.Fence("lock", 1)), "invalid")
        with pytest.raises(ConflictError):
            state.ask(ReadPart((get(A),)))


def test_etcd_transaction_is_refused_with_the_reason(root: StateHarness) -> None:
    both = k.KvChange(k.Choice(success=(k.Put(A, b""), k.Put("app", b""))))
    assert "etcd's API has one revision counter" in root.failed(both, "conflict")


# --- in the root cluster ------------------------------------------------------------------------------------------------


def test_commit_applies_the_root_steps_and_is_recorded(root: StateHarness) -> None:
    index = transacted(root, decision(root, put("app", "1"))).index
    two_phase = root.machine.two_phase
    assert values(root, "app") == {"app": b"1"}
    assert two_phase.commit_of("metrics", "t") == ("metrics", "t", 7, index)
    assert two_phase.commit_ids() == {"metrics": ["t"]}
    root.done(ForgetCommits("metrics", ("t", "unknown")))
    assert (two_phase.has_commits, two_phase.last_commit_index) == (False, index)


def test_error_in_any_cluster_aborts(root: StateHarness) -> None:
    before = root.content()
    in_group = replace(decision(root, put("app", "1")), errors=((3, "conflict", "no"),))
    assert [error.step for error in transacted(root, in_group).errors] == [3]
    in_both = replace(in_group, steps=(if_key("app", exists=True),), errors=((10, "conflict", ""), (3, "invalid", "")))
    assert [error.step for error in transacted(root, in_both).errors] == [3, 10]
    assert root.content() == before


def test_fenced_write_has_the_results_of_a_single_command(root: StateHarness) -> None:
    token = root.grant(c.LockAcquire("lock", root.session())).token

    def fenced(token: int, *errors: tuple[int, str, str]) -> c.DecideTransaction:
        check = c.Step(change=c.KvDelete("", fence=c.Fence("lock", token)))
        return replace(decision(root, check), errors=errors, single_write=True)

    assert "not held" in root.failed(fenced(token - 1), "conflict")
    root.refused(fenced(token, (0, "conflict", "index is stale")))
    root.failed(fenced(token, (0, "invalid", "too large")))
    assert root.done(fenced(token)).index == 7


def test_late_decision_is_refused(root: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    late = decision(root)
    root.failed(replace(late, began_in=2), "moved")
    root.done(MoveKeys("app/", "metrics"))
    root.failed(late, "moved")
    monkeypatch.setattr(commits, "MAX_COMMITS", 1)
    transacted(root, decision(root))
    assert "unresolved" in root.failed(decision(root, id="second"), "moved")


def test_retry_does_not_commit_again(root: StateHarness) -> None:
    client = root.done(c.RegisterClient()).index
    first = root.run(decision(root), client, 1)
    assert root.run(decision(root, id="retry"), client, 1) == c.Done(first.index)
    assert root.machine.two_phase.commit_ids() == {"metrics": ["t"]}


def test_pause_holds_back_commits(root: StateHarness) -> None:
    root.done(PauseCommits("backup", 1000))
    assert root.machine.two_phase.paused_until == 2 * SECOND
    assert "paused" in root.failed(decision(root), "moved")
    root.time += 5 * SECOND
    root.done(PauseCommits("backup", 1000, renew=True))  # nothing was committed meanwhile
    root.done(ResumeCommits("backup"))
    transacted(root, decision(root))


def test_owner_learns_that_its_pause_has_lapsed(root: StateHarness) -> None:
    root.done(PauseCommits("backup", 1000))
    root.time += SECOND
    transacted(root, decision(root))
    root.refused(PauseCommits("backup", 1000, renew=True))
    root.refused(ResumeCommits("backup"))


def test_pauses_are_bounded(root: StateHarness) -> None:
    for ttl_ms in (0, 60_001):
        root.failed(PauseCommits("backup", ttl_ms))
    for number in range(commits.MAX_PAUSES):
        root.done(PauseCommits(f"backup-{number}", 1000))
    root.failed(PauseCommits("another", 1000), "busy")
    root.time += SECOND
    root.done(PauseCommits("another", 1000))
    root.refused(ResumeCommits("backup-0"))


def test_restore_ends_pauses_and_running_transactions(root: StateHarness) -> None:
    running = decision(root)
    root.done(PauseCommits("restore", 60_000))
    root.done(BeginRestore("restore", ArchiveInfo(1, 1, 1, 12, False)))
    root.done(FinishRestore("restore", 0))
    root.failed(running, "moved")
    transacted(root, decision(root))


# --- against one cluster ------------------------------------------------------------------------------------------------

KEYS = ("app", "m", A, B, "metrics/b/c", "metrics0")
PREFIXES = ("", "m", "metrics/", B, "z")


def random_step(rng: random.Random) -> c.Step:
    key, prefix = rng.choice(KEYS), rng.choice(PREFIXES)
    changes = (c.KvPut(key, rng.randbytes(1)), c.KvPut(key, b"", cas=0), c.KvDelete(key), c.KvDeleteTree(prefix), None)
    looks = (
        c.Look("key", rng.choice(KEYS), optional=rng.random() < 0.8),
        c.Look("key", rng.choice(PREFIXES), prefix=True),
        None,
    )
    expect = c.Expect("key", rng.choice(KEYS), exists=rng.random() < 0.3) if rng.random() < 0.2 else None
    return c.Step(expect, rng.choices(changes, (6, 1, 1, 1, 1))[0], rng.choice(looks))


def run_split(root: StateHarness, group: StateHarness, transaction: c.Transaction) -> Transacted:
    plan = split.split(transaction, root.machine.two_phase.shard_map)
    results = {name: transacted(group, c.PrepareTransaction("t", part.steps)) for name, part in plan.groups.items()}
    errors = tuple((error.step, error.code, error.text) for error in split.errors_of(plan, results))
    prepared = tuple((name, result.index) for name, result in results.items())
    decided = transacted(
        root,
        replace(decision(root), prepared=prepared, steps=plan.root.steps, numbers=plan.root.numbers, errors=errors),
    )
    for name, index in prepared:
        resolved = group.run(ResolveIntent("t", 0 if decided.errors else index))
        results[name] = split.at_index(results[name], resolved.index)
    return decided if decided.errors else split.merge(plan, {split.ROOT: decided, **results})


def test_split_transactions_agree_with_one_cluster() -> None:
    (root, group), whole, rng = clusters(), StateHarness(), random.Random(56)
    whole.raise_level(12)
    committed = 0
    for _ in range(300):
        transaction = c.Transaction(tuple(random_step(rng) for _ in range(rng.randint(1, 4))))
        expected, result = transacted(whole, transaction), run_split(root, group, transaction)
        assert [error.step for error in result.errors[:1]] == [error.step for error in expected.errors[:1]]
        assert [(step, pair.key, pair.value, pair.version) for step, pair in result.keys] == [
            (step, pair.key, pair.value, pair.version) for step, pair in expected.keys
        ]
        stored = {key: (group if key.startswith("metrics/") else root).get(KvPairs, KvGet(key)).pairs for key in KEYS}
        assert {key: pairs[0].value for key, pairs in stored.items() if pairs} == values(whole, "")
        if transaction.steps[-1].look is not None:
            last = [pair for step, pair in result.keys if step == len(transaction.steps) - 1]
            assert all(stored[pair.key] == (pair,) for pair in last), "the result has the final indexes"
        committed += not result.errors
    assert 100 < committed < 290


def test_footprints_conflict_exactly_if_their_keys_do() -> None:
    rng = random.Random(56)
    universe = (*KEYS, "z")

    def keys(steps: tuple[c.Step, ...]) -> tuple[set[str], set[str]]:
        reads, writes = set(), set()
        for step in steps:
            reads |= {step.expect.name} if step.expect else set()
            if look := step.look:
                reads |= {key for key in universe if key == look.name or (look.prefix and key.startswith(look.name))}
            if isinstance(step.change, c.KvDeleteTree):
                writes |= {key for key in universe if key.startswith(step.change.prefix)}
            elif isinstance(step.change, c.KvPut | c.KvDelete):
                writes.add(step.change.key)
        return reads, writes

    for _ in range(500):
        first, second = (tuple(random_step(rng) for _ in range(rng.randint(0, 2))) for _ in range(2))
        (reads, writes), (other_reads, other_writes) = keys(first), keys(second)
        expected = bool(writes & (other_reads | other_writes) or reads & other_writes)
        assert footprint(c.Transaction(first)).conflicts(footprint(c.Transaction(second))) == expected
    assert footprint(c.Transaction((c.Step(expect=c.Expect("node", "n1")),))) == Footprint()


def test_key_of_a_deleting_session_is_not_persistent(root: StateHarness) -> None:
    root.done(c.CreateSession("deleting", "", ttl_ms=60_000, behavior="delete", node_checks=()))
    pair = KvPair("app", b"", 0, 1, 1, 0, 1)
    assert root.machine.two_phase.is_persistent(pair)
    assert not root.machine.two_phase.is_persistent(replace(pair, session="deleting"))
