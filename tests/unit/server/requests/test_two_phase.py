"""The coordinator and a Raft group's server, with a link that a test controls message by message."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import NamedTuple
from unittest.mock import Mock

import pytest

from coordd.client.transactions import get, if_key, put
from coordd.errors import OutcomeUnknownError
from coordd.messages import command as c
from coordd.messages.archive import SaveRequest, StateChunk
from coordd.messages.client import Error, Read, ReadResult, ReplyBody, Write, Written
from coordd.messages.datacenter import RenewDatacenter, ServerElsewhere
from coordd.messages.groups import AddGroup, BelongTo, MoveKeys
from coordd.messages.key_versions import EnableVersions, KeyVersions, ListVersions
from coordd.messages.keyspace import SetHistory
from coordd.messages.mirror import CopiedTo, CopyKeys, CopyPart, FollowKeys
from coordd.messages.query import Keys, KvGet, KvList, KvPairs, ReadPart, ReadTransaction, Transacted
from coordd.messages.two_phase import ListIntents, PauseCommits, ResolveIntent, ResumeCommits
from coordd.server.requests.two_phase import coordinator, participants
from coordd.server.rpc.replies import Waiter, error_body
from coordd.state.file.meter import OverBudgetError
from tests.support.server.builders import write
from tests.support.server.harness import MakeServer, RequestHarness
from tests.support.state.harness import result_of
from tests.unit.server.acl_setup import hashed
from tests.unit.server.rpc.group_harness import GroupAndRoot

pytestmark = pytest.mark.slow


SECRET = "s" * 64
ROOT, USER = "the secret of the operator", "the secret of the user"
SERVERS = (ServerElsewhere("10.0.0.1:8311", "k" * 40),)
BOTH = c.Transaction((put("m/a", "new"), put("root", "new")))
READ_BOTH = Read(ReadTransaction((get("m/a"), get("root"))))
LOST = error_body(OutcomeUnknownError("no response"))


class Sent(NamedTuple):
    body: Read | Write
    then: Callable[[ReplyBody], None]

    @property
    def kind(self) -> type:
        return type(self.body.query if isinstance(self.body, Read) else c.command_decoder.decode(self.body.command))


def apply(server: RequestHarness, command: c.Command) -> None:
    replies: list[ReplyBody] = []
    server.clients.writes.propose_for(command, Waiter(b"", 0, server.now + 10, then=replies.append), server.now)
    server.run()
    server.run()
    assert replies == [Written(c.Done(server.node.machine.applied))]


class Clusters:
    """A root cluster, and a group that owns `m/`. Requests to the group wait in `sent`."""

    def __init__(self, root: RequestHarness, group: RequestHarness) -> None:
        self.root, self.group, self.host = root, group, GroupAndRoot(root, group)
        self.sent: list[Sent] = []
        root.clients.gateway.forward_own = lambda name, body, then, *times: self.sent.append(Sent(body, then))
        for command in (SetHistory(), AddGroup("metrics", "main", SECRET), RenewDatacenter("metrics", "c3", SERVERS)):
            apply(root, command)
        apply(root, MoveKeys("m/", "metrics"))
        apply(group, BelongTo("main", "root-id", SERVERS, "metrics", SECRET))
        apply(group, FollowKeys("m/", "main", deletions=True))
        machine = group.node.machine
        start, end = CopiedTo(stamp=machine.applied, upto="m/"), CopiedTo("x:0", 71, 0, 8, "", True)
        apply(
            group, CopyKeys("m/", "main", CopyPart(start, end, 1, machine._rows.cluster_id(), (), page=True, anew=True))
        )
        self.in_group(write(c.KvPut("m/a", b"old")))

    def in_group(self, body: Read | Write, token: str = "") -> ReplyBody:
        (reply,) = self.group.replies.to(self.host.send_and_run(body, token))
        return reply

    def take(self, kind: type) -> Sent:
        sent = next(sent for sent in self.sent if sent.kind is kind)
        self.sent.remove(sent)
        return sent

    def deliver(self, kind: type, *, reply_is_lost: bool = False) -> None:
        sent = self.take(kind)
        reply = self.in_group(sent.body, SECRET)
        self.reply(sent, LOST if reply_is_lost else reply)

    def deliver_all(self) -> None:
        while pending := self.pending():
            self.deliver(pending[0])

    def reply(self, sent: Sent, reply: ReplyBody) -> None:
        sent.then(reply)
        self.root.run()
        self.root.run()

    def sweep(self) -> None:
        self.host.advance(1.1)
        self.deliver(ListIntents)

    def pending(self) -> list[type]:
        return [sent.kind for sent in self.sent if sent.kind is not ListIntents]

    def values(self) -> list[bytes | None]:
        """Return `m/a` and `root`, without waiting for intents."""
        rows = (self.group.node.machine._rows.kv.get("m/a"), self.root.node.machine._rows.kv.get("root"))
        return [row and row.value for row in rows]

    def result(self, request: int) -> object:
        (reply,) = self.root.replies.to(request)
        assert isinstance(reply, Written | ReadResult), reply
        return reply.result if isinstance(reply, Written) else reply.value


AddsGroup = Callable[[RequestHarness], Clusters]


@pytest.fixture
def add_group(make_server: MakeServer) -> Iterator[AddsGroup]:
    with ExitStack() as stack:

        def add(root: RequestHarness) -> Clusters:
            clusters = Clusters(root, make_server(3))
            stack.callback(clusters.host.close)
            return clusters

        yield add


@pytest.fixture
def clusters(make_server: MakeServer, add_group: AddsGroup) -> Clusters:
    root = make_server(3)
    return add_group(root)


def test_client_is_acknowledged_at_the_commit(clusters: Clusters) -> None:
    request = clusters.root.write(BOTH)
    clusters.deliver(c.PrepareTransaction)
    assert (clusters.root.codes(request), clusters.values()) == (["Written"], [b"old", b"new"])
    clusters.deliver(ResolveIntent)
    assert clusters.values() == [b"new", b"new"]


def test_transaction_in_one_cluster_is_one_entry_there(clusters: Clusters) -> None:
    machines = clusters.root.node.machine, clusters.group.node.machine
    before = [machine.applied for machine in machines]
    clusters.root.write(c.Transaction((put("root", "1"), put("other", "1"))))
    clusters.in_group(write(c.Transaction((put("m/a", "1"), put("m/b", "1")))))
    assert [machine.applied - 1 for machine in machines] == before
    assert (clusters.pending(), clusters.values()) == ([], [b"1", b"1"])


def test_sweep_delivers_a_lost_commit_and_then_forgets_it(clusters: Clusters) -> None:
    state = clusters.root.node.machine.two_phase
    clusters.root.write(BOTH)
    clusters.deliver(c.PrepareTransaction)
    clusters.reply(clusters.take(ResolveIntent), LOST)
    clusters.sweep()
    assert state.has_commits
    clusters.deliver(ResolveIntent)
    assert clusters.values() == [b"new", b"new"]
    clusters.sweep()
    assert not state.has_commits


def test_sweep_keeps_a_commit_that_is_newer_than_its_list(clusters: Clusters) -> None:
    clusters.host.advance(1.1)
    listing = clusters.take(ListIntents)
    empty = clusters.in_group(listing.body, SECRET)
    clusters.root.write(BOTH)
    clusters.deliver(c.PrepareTransaction)
    clusters.reply(listing, empty)
    assert clusters.root.node.machine.two_phase.has_commits


def test_sweep_leaves_a_running_transaction_alone(clusters: Clusters) -> None:
    clusters.root.write(BOTH)
    prepare = clusters.take(c.PrepareTransaction)
    vote = clusters.in_group(prepare.body, SECRET)
    clusters.sweep()
    assert clusters.pending() == []
    clusters.reply(prepare, vote)
    clusters.deliver(ResolveIntent)
    assert clusters.values() == [b"new", b"new"]


def test_intent_that_arrives_after_its_abort_is_swept(clusters: Clusters) -> None:
    request = clusters.root.write(BOTH)
    late = clusters.take(c.PrepareTransaction)
    clusters.reply(late, LOST)
    clusters.deliver(ResolveIntent)
    clusters.in_group(late.body, SECRET)
    clusters.sweep()
    clusters.deliver(ResolveIntent)
    assert (clusters.root.codes(request), clusters.values()) == (["busy"], [b"old", None])
    assert not clusters.group.node.machine.two_phase.has_intents


def test_deposed_leader_neither_commits_nor_sweeps(clusters: Clusters) -> None:
    running, queued = clusters.root.write(BOTH), clusters.root.write(BOTH)
    clusters.host.advance(1.1)
    clusters.root.depose()
    clusters.deliver(c.PrepareTransaction)
    clusters.deliver(ResolveIntent)
    clusters.in_group(write(c.PrepareTransaction("of-the-next-leader", (put("m/a", ""),))), SECRET)
    clusters.deliver(ListIntents)
    assert clusters.root.codes(running) == clusters.root.codes(queued) == ["not-leader"]
    assert (clusters.pending(), clusters.values()) == ([], [b"old", None])


def test_proposed_commit_is_not_aborted_when_leadership_is_lost(clusters: Clusters) -> None:
    request = clusters.root.write(BOTH)
    prepare = clusters.take(c.PrepareTransaction)
    prepare.then(clusters.in_group(prepare.body, SECRET))
    clusters.root.run_once()
    clusters.root.depose()
    clusters.root.run()
    assert (clusters.root.codes(request), clusters.pending()) == (["outcome-unknown"], [])


@pytest.mark.parametrize("holds", [True, False])
def test_duplicate_gets_the_first_outcome(clusters: Clusters, holds: bool) -> None:
    registered = clusters.result(clusters.root.write(c.RegisterClient()))
    assert isinstance(registered, c.Done)
    command = c.Transaction((if_key("m/a", exists=holds), *BOTH.steps))
    first, second = (clusters.root.write(command, client=registered.index, number=1, lowest=1) for _ in range(2))
    clusters.deliver(c.PrepareTransaction)
    if holds:
        clusters.deliver(ResolveIntent)
    result = clusters.result(first)
    assert isinstance(result, Transacted)
    assert (clusters.result(second), clusters.pending()) == (c.Done(result.index, ok=holds), [])


def test_results_without_a_final_index_are_withheld(clusters: Clusters) -> None:
    request = clusters.root.write(c.Transaction((*BOTH.steps, get("m/a"))))
    clusters.deliver(c.PrepareTransaction)
    assert clusters.root.codes(request) == []
    clusters.deliver(ResolveIntent, reply_is_lost=True)
    assert clusters.result(request) == c.Done(clusters.root.node.machine.applied)


def test_fence_is_checked_at_the_commit(clusters: Clusters) -> None:
    apply(clusters.root, c.CreateSession("s", "", ttl_ms=60_000, node_checks=()))
    grant = clusters.result(clusters.root.write(c.LockAcquire("lock", "s")))
    assert isinstance(grant, c.LockGrant)
    fenced = c.KvPut("m/a", b"fenced", fence=c.Fence("lock", grant.token))
    request = clusters.root.write(fenced)
    clusters.deliver(c.PrepareTransaction)
    clusters.deliver(ResolveIntent)
    assert clusters.result(request) == c.Done(clusters.group.node.machine.applied, version=2)
    request = clusters.root.write(c.KvDelete("m/a", fence=fenced.fence))
    apply(clusters.root, c.LockRelease("lock", grant.token))
    clusters.deliver(c.PrepareTransaction)
    clusters.deliver(ResolveIntent)
    failure = clusters.result(request)
    assert isinstance(failure, c.Failure)
    assert (failure.code, clusters.values()[0]) == ("conflict", b"fenced")


def test_only_conflicting_transactions_wait_for_each_other(clusters: Clusters) -> None:
    for command in (BOTH, BOTH, c.Transaction((put("m/b", ""), put("root", "")))):
        clusters.root.write(command)
    assert clusters.pending() == [c.PrepareTransaction] * 2


def test_waiting_transactions_are_bounded_and_time_out(
    make_server: MakeServer, add_group: AddsGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(coordinator, "MAX_ADMITTED", 8)
    root = make_server(1)
    clusters = add_group(root)
    apply(root, PauseCommits("backup", 60_000))
    requests = [root.send(write(BOTH), budget_ms=200) for _ in range(9)]
    root.advance(0.3)
    assert (clusters.root.codes(requests[0]), clusters.root.codes(requests[-1])) == (["timed-out"], ["busy"])
    root.write(BOTH)
    assert clusters.pending() == []
    apply(root, ResumeCommits("backup"))
    assert clusters.pending() == [c.PrepareTransaction]


def test_oversized_results_abort_the_transaction(clusters: Clusters, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(participants, "_MAX_RESULT_BYTES", 10)
    request = clusters.root.write(c.Transaction((get("m/a"), *BOTH.steps)))
    clusters.deliver(c.PrepareTransaction)
    clusters.deliver(ResolveIntent)
    assert (clusters.root.codes(request), clusters.values()) == (["invalid"], [b"old", None])


def test_recursive_delete_across_groups_is_refused_with_advice(clusters: Clusters) -> None:
    reply = clusters.root.request(write(c.KvDeleteTree("")))
    assert isinstance(reply, Error)
    assert (reply.code, "delete each prefix separately" in reply.text) == ("conflict", True)


def test_proclamation_in_a_group_is_not_reported_as_a_lost_lock(clusters: Clusters) -> None:
    request = clusters.root.write(c.KvPut("m/a", b"", acquire="s", fence=c.Fence("m/a", 1)))
    assert clusters.root.codes(request) == ["invalid"]


@pytest.mark.parametrize(("body", "code"), [(READ_BOTH, "timed-out"), (write(BOTH), "outcome-unknown")])
def test_started_request_frees_its_slot_if_a_callback_is_lost(
    make_server: MakeServer, add_group: AddsGroup, body: Read | Write, code: str
) -> None:
    root = make_server(1)
    clusters = add_group(root)
    request = root.send(body, budget_ms=200)
    root.advance(0.4 + participants.TIMEOUT_S)
    assert (clusters.root.codes(request), root.clients.writes.coordinator.admitted) == ([code], {})
    clusters.deliver_all()
    assert (clusters.root.codes(request), clusters.values()) == ([code], [b"old", None])


# --- hidden keys ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def restricted(make_server: MakeServer, add_group: AddsGroup) -> Clusters:
    """Clusters in which USER may write `m/a` and `root`, and sees nothing else."""
    root = make_server(3)
    clusters = add_group(root)
    root.write(c.KvPut("root", b"old"))
    apply(root, c.AclBootstrap("root", hashed(ROOT)))
    apply(root, c.AclPutPolicy("some", '{"key": {"m/a": "write", "root": "write"}}'))
    apply(root, c.AclPutToken("user", hashed(USER), ("some",)))
    return clusters


def look(key: str) -> c.Step:
    """Read a key without requiring the permission, unlike `get`."""
    return c.Step(look=c.Look("key", key, optional=True))


@pytest.mark.parametrize("token", [USER, ""])
def test_read_of_a_hidden_key_in_a_group_returns_the_visible_keys(restricted: Clusters, token: str) -> None:
    request = restricted.root.send(Read(ReadTransaction((look("root"), look("m/hidden")))), token=token)
    result = restricted.result(request)
    assert isinstance(result, Transacted)
    assert [pair.key for _, pair in result.keys] == (["root"] if token else [])
    assert not restricted.root.clients.writes.coordinator.admitted


def test_list_does_not_depend_on_a_group_that_the_token_cannot_see(restricted: Clusters) -> None:
    apply(restricted.root, c.AclPutPolicy("some", '{"key": {"root": "read"}}'))
    assert listed_values(restricted, restricted.root.send(Read(KvList("")), token=USER)) == [b"old"]


@pytest.mark.parametrize(
    ("key", "hidden", "values"), [("m/a", "hidden", [b"new", b"old"]), ("root", "m/hidden", [b"old", b"new"])]
)
def test_write_with_a_hidden_read_in_another_cluster_commits(
    restricted: Clusters, key: str, hidden: str, values: list[bytes]
) -> None:
    request = restricted.root.send(write(c.Transaction((put(key, "new"), look(hidden)))), token=USER)
    restricted.deliver_all()
    result = restricted.result(request)
    assert isinstance(result, Transacted)
    assert (result.errors, restricted.values()) == ((), values)


# --- reads --------------------------------------------------------------------------------------------------------------


def test_read_across_groups_starts_over_if_a_key_changes(clusters: Clusters) -> None:
    before = clusters.group.node.machine.applied
    request = clusters.root.send(READ_BOTH)
    clusters.deliver(ReadPart)
    clusters.root.write(c.KvPut("root", b"first"))
    clusters.in_group(write(c.KvPut("m/a", b"second")))
    for _ in range(2):
        clusters.deliver(ReadPart)
    result = clusters.result(request)
    assert isinstance(result, Transacted)
    assert [pair.value for _, pair in result.keys] == [b"second", b"first"]
    assert clusters.group.node.machine.applied == before + 1, "reads are not logged"


def listed_values(clusters: Clusters, request: int) -> list[bytes]:
    result = clusters.result(request)
    assert isinstance(result, KvPairs)
    return [pair.value for pair in result.pairs]


def test_list_across_groups_shows_all_of_a_transaction(clusters: Clusters) -> None:
    request = clusters.root.send(Read(KvList("")))
    outdated = clusters.take(ReadPart)
    reply = clusters.in_group(outdated.body, SECRET)
    clusters.host.advance(0.4)
    clusters.root.write(BOTH)
    clusters.deliver_all()
    clusters.reply(outdated, reply)
    clusters.deliver_all()
    assert listed_values(clusters, request) == [b"new", b"new"]


def test_list_across_groups_applies_its_options(clusters: Clusters) -> None:
    apply(clusters.root, c.CreateSession("s", "", ttl_ms=60_000, behavior="delete", node_checks=()))
    clusters.root.write(c.KvPut("ephemeral", b"held", acquire="s"))
    lasting, folded = (clusters.root.send(Read(query)) for query in (KvList("", lasting=True), KvList("", True, "/")))
    clusters.deliver_all()
    assert (listed_values(clusters, lasting), clusters.result(folded)) == ([b"old"], Keys(("ephemeral", "m/")))


@pytest.mark.parametrize("root_changes", [False, True])
def test_read_tolerates_one_cluster_that_keeps_changing(clusters: Clusters, root_changes: bool) -> None:
    request = clusters.root.send(Read(KvList(""), consistency="consistent"))
    rounds = 0
    while clusters.pending():
        rounds += 1
        clusters.in_group(write(c.KvPut("m/a", b"%d" % rounds)))
        if root_changes:
            clusters.root.write(c.KvPut("root", b"%d" % rounds))
        clusters.deliver(ReadPart)
    if root_changes:
        assert clusters.root.codes(request) == ["busy"]
    else:
        assert listed_values(clusters, request) == [b"2"]


@pytest.mark.parametrize("quiet_round", [1, 2, 3, None])
def test_default_list_of_busy_clusters_shows_whole_transactions(clusters: Clusters, quiet_round: int | None) -> None:
    clusters.root.write(BOTH)
    clusters.deliver_all()
    request = clusters.root.send(Read(KvList("")))
    clusters.host.advance(0.4)  # transactions no longer wait for the list
    for number in "1234":
        clusters.in_group(write(c.KvPut("m/busy", number.encode())))
        clusters.root.write(c.KvPut("busy", number.encode()))
        read = clusters.take(ReadPart)
        reply = clusters.in_group(read.body, SECRET)
        if int(number) != quiet_round:
            clusters.root.write(c.Transaction((put("m/a", number), put("root", number))))
            clusters.deliver_all()
        clusters.reply(read, reply)
    if quiet_round is None:
        assert clusters.root.codes(request) == ["busy"]
    else:
        busy, pair = b"%d" % quiet_round, b"%d" % (quiet_round - 1) if quiet_round > 1 else b"new"
        assert listed_values(clusters, request) == [busy, pair, busy, pair]


def test_slow_read_does_not_block_transactions(clusters: Clusters) -> None:
    clusters.root.send(READ_BOTH)
    clusters.root.write(BOTH)
    assert clusters.pending() == [ReadPart]
    clusters.host.advance(0.4)
    assert clusters.pending() == [ReadPart, c.PrepareTransaction]


def test_read_does_not_finish_during_a_restore(clusters: Clusters) -> None:
    request = clusters.root.send(READ_BOTH)
    apply(clusters.root, PauseCommits("restore", 60_000))
    clusters.deliver(ReadPart)
    assert clusters.root.codes(request) == ["busy"]


def test_requests_in_the_group_wait_for_an_intent(clusters: Clusters) -> None:
    clusters.root.write(BOTH)
    clusters.deliver(c.PrepareTransaction)
    bodies = (Read(KvGet("m/a")), Read(KvList("m/"), "consistent"), SaveRequest(), write(c.KvPut("m/a", b"later")))
    requests = [clusters.host.send_and_run(body) for body in bodies]
    assert [clusters.group.codes(request) for request in requests] == [[]] * 4
    for passing in (Read(KvGet("m/a"), "stale"), Read(KvGet("m/b")), write(c.KvPut("m/b", b""))):
        assert not isinstance(clusters.in_group(passing), Error)
    clusters.deliver(ResolveIntent)
    (single,), (listing,), (chunk,), _ = map(clusters.group.replies.to, requests)
    for reply in (single, listing):
        assert isinstance(reply, ReadResult)
        assert isinstance(reply.value, KvPairs)
        assert reply.value.pairs[0].value == b"new"
    assert isinstance(chunk, StateChunk)
    assert clusters.values()[0] == b"later"


def test_deferred_read_waits_for_an_intent_in_its_snapshot(clusters: Clusters, monkeypatch: pytest.MonkeyPatch) -> None:
    queries, jobs = clusters.group.node.queries, []
    with monkeypatch.context() as patch:
        patch.setattr(queries, "attempt", Mock(side_effect=OverBudgetError))
        patch.setattr(queries, "defer", jobs.append)
        listing = clusters.host.send_and_run(Read(KvList("m/")))
    clusters.root.write(BOTH)
    clusters.deliver(c.PrepareTransaction)
    clusters.in_group(write(c.KvPut("m/b", b"after the commit")))
    queries.defer(*jobs)
    clusters.host.run()
    assert clusters.group.codes(listing) == []
    clusters.deliver(ResolveIntent)
    assert clusters.group.codes(listing) == ["ReadResult"]


def test_waiting_request_keeps_new_intents_off_its_keys(clusters: Clusters) -> None:
    clusters.root.write(BOTH)
    clusters.deliver(c.PrepareTransaction)
    listing = clusters.group.send(Read(KvList("m/")), budget_ms=500)
    clusters.host.advance(0.2)
    request = clusters.root.write(c.Transaction((put("m/b", ""), put("root", ""))))
    clusters.deliver(c.PrepareTransaction)
    assert clusters.root.codes(request) == ["busy"]
    clusters.host.advance(0.5)
    assert clusters.group.codes(listing) == ["timed-out"]


def test_errors_of_steps_in_a_group_keep_their_reasons(clusters: Clusters) -> None:
    steps = (c.Step(change=c.KvPut("m/a", b"", cas=1)), c.Step(change=c.KvPut("m/b", b"", flags=-1)), put("root", "a"))
    request = clusters.root.send(write(c.Transaction(steps)))
    clusters.deliver_all()
    result = clusters.result(request)
    assert isinstance(result, Transacted)
    assert [error.reason for error in result.errors] == ["SET_INDEX_STALE", "FLAGS_RANGE"]


def test_version_has_its_author_even_if_versions_are_enabled_during_the_prepare(clusters: Clusters) -> None:
    root, user = clusters.root, c.AclPutToken("user", hashed(USER), ("keys",), description="deploy-bot")
    policy = c.AclPutPolicy("keys", '{"key_prefix": {"": "write"}}')
    root.write_all(c.AclBootstrap("root", hashed(ROOT)), policy, user, token=ROOT)
    root.send(write(BOTH), token=USER)
    root.write_all(EnableVersions("root"), token=ROOT)
    clusters.deliver_all()
    assert clusters.values() == [b"new", b"new"]
    [version] = result_of(root.node.machine, KeyVersions, ListVersions(recurse=True)).versions
    assert (version.key, version.accessor, version.author) == ("root", "user", "deploy-bot")


def put_with_ttl(key: str, ttl_ms: int) -> c.Step:
    return c.Step(change=c.KvPut(key, b"new", ttl_ms=ttl_ms, expires_at=1))


def test_lasting_list_omits_a_groups_keys_with_a_ttl(clusters: Clusters) -> None:
    clusters.in_group(write(c.Transaction((put_with_ttl("m/expiring", 60_000),))))
    lasting = clusters.root.send(Read(KvList("", lasting=True)))
    clusters.deliver_all()
    assert b"new" not in listed_values(clusters, lasting)


def test_ttl_reaches_both_clusters_with_the_roots_date(clusters: Clusters) -> None:
    clusters.root.write(c.Transaction((put_with_ttl("m/a", 2_000), put_with_ttl("root", 2_000))))
    clusters.deliver_all()
    for server, key in ((clusters.group, "m/a"), (clusters.root, "root")):
        date = result_of(server.node.machine, KvPairs, KvGet(key, with_expiry=True)).expires_at
        assert date == pytest.approx((clusters.root.wall + 2) * 1e9, abs=1e9)
    clusters.host.advance(1.9)
    assert clusters.values() == [b"new", b"new"]
    clusters.host.advance(0.4)
    assert clusters.values() == [None, None]


@pytest.mark.parametrize("commits", [True, False])
def test_locked_keys_expire_after_their_intent_and_delay_no_others(clusters: Clusters, commits: bool) -> None:
    group, locked = clusters.group, [f"m/locked/{number:03}" for number in range(300)]
    for first in range(0, 300, 100):
        clusters.in_group(write(c.Transaction(tuple(put_with_ttl(key, 1_000) for key in locked[first : first + 100]))))
    clusters.in_group(write(c.Transaction((put_with_ttl("m/a", 1_200),))))
    steps = (c.Step(look=c.Look("key", "m/locked/", prefix=True)), put_with_ttl(locked[0], 60_000))
    clusters.in_group(write(c.PrepareTransaction("t", steps)), SECRET)
    prepared = group.node.machine.applied
    clusters.host.advance(1)
    group.duties.key_expiry.refused(c.ExpireKeys((("m/a", 0),)))  # chunks shrink to one key
    clusters.host.advance(0.4)

    def remaining() -> list[str]:
        return list(map(str, group.node.machine._rows.kv.column("key", "ORDER BY key")))

    assert remaining() == locked
    before = group.last_index
    clusters.host.advance(0.3)
    assert group.last_index == before, "locked keys cause no entries"
    clusters.in_group(write(ResolveIntent("t", prepared if commits else 0)), SECRET)
    clusters.host.advance(0.2)
    assert remaining() == locked[:commits]
