"""Ports of the tests of MIT's course 6.5840 (labs 3A to 3D), under their names there and with several seeds.

Messages are counted where the course counts RPCs. Unlike there, a crash also loses the writes that were not yet
durable. COORDD_LAB_SEEDS=500 runs each test with 500 seeds.
"""

import pytest

from coordd.raft import events
from coordd.raft.output import Role
from tests.support.raft.cluster import command
from tests.unit.raft.lab import RELIABLE, REORDERING, UNRELIABLE, LabCluster, LinkQuality, seeds


def others(lab: LabCluster, name: str) -> list[str]:
    return [other for other in lab.names if other != name]


# --- 3A: elections ----------------------------------------------------------------------------------------------------


@seeds
def test_initial_election(seed: int) -> None:
    lab = LabCluster(3, seed)
    leader = lab.leader(within=2)
    term = lab[leader].replica.term
    lab.run(0.1)
    assert {lab[name].replica.term for name in lab.names} == {term}
    assert {lab[name].replica.leader for name in lab.names} == {leader}
    lab.run(3)
    assert (lab.leader(), lab[leader].replica.term) == (leader, term)


@seeds
def test_re_election(seed: int) -> None:
    """A lost leader is replaced, its return disrupts nothing, and no server leads without a quorum."""
    lab = LabCluster(3, seed)
    first = lab.leader()
    lab.disconnect(first)
    second = lab.leader()
    assert second != first
    lab.connect(first)
    assert lab.leader() == second
    term = lab[second].replica.term
    lab.run(2)
    assert (lab.leader(), lab[second].replica.term) == (second, term)
    lab.disconnect(second, others(lab, second)[0])
    lab.run(2)
    assert lab.leaders() == []
    lab.connect(others(lab, second)[0])
    lab.leader()
    lab.connect(second)
    lab.leader()


@seeds
def test_many_elections(seed: int) -> None:
    lab = LabCluster(7, seed)
    lab.leader()
    for _ in range(10):
        away = lab.rng.sample(lab.names, 3)
        lab.disconnect(*away)
        lab.leader()
        lab.connect(*away)
    lab.all_equal()


# --- 3B: agreement ----------------------------------------------------------------------------------------------------


@seeds
def test_basic_agree(seed: int) -> None:
    lab = LabCluster(3, seed)
    first = lab.agree("0", 3)
    assert lab.applied_by(first + 1, "1") == 0
    assert lab.agree_on(["1", "2"], 3) == [first + 1, first + 2]


@seeds
def test_rpc_bytes(seed: int) -> None:
    """Each command is sent to each follower once."""
    lab = LabCluster(3, seed)
    lab.agree("0", 3)
    before = lab.entry_bytes_sent
    strings = [letter * 5_000 for letter in "abcdefgh"]
    lab.agree_on(strings, 3)
    assert lab.entry_bytes_sent - before == 2 * sum(len(command(text)) for text in strings)


@seeds
def test_follower_failure(seed: int) -> None:
    """The cluster commits without one follower, but not without both."""
    lab = LabCluster(3, seed)
    lab.agree("0", 3)
    leader = lab.leader()
    first, second = others(lab, leader)
    lab.disconnect(first)
    lab.agree_on(["1", "2"], 2)
    lab.run(1)
    lab.agree("3", 2)
    lab.disconnect(second)
    position = lab.propose_at(leader, "4")
    assert position is not None
    lab.run(2)
    assert lab.applied_by(position[0], "4") == 0
    assert position[0] not in lab.checks.committed


@seeds
def test_leader_failure(seed: int) -> None:
    lab = LabCluster(3, seed)
    lab.agree("0", 3)
    first = lab.leader()
    lab.disconnect(first)
    lab.agree_on(["1", "2"], 2)
    second = lab.leader()
    lab.disconnect(second)
    committed = max(lab.checks.committed)
    for name in lab.names:
        lab.propose_at(name, "lost")
    lab.run(2)
    assert max(lab.checks.committed) == committed


@seeds
def test_fail_agree(seed: int) -> None:
    """A reconnected follower catches up."""
    lab = LabCluster(3, seed)
    lab.agree("0", 3)
    away = others(lab, lab.leader())[0]
    lab.disconnect(away)
    lab.agree_on(["1", "2"], 2)
    lab.run(1)
    lab.agree_on(["3", "4"], 2)
    lab.connect(away)
    lab.agree("5", 3)
    lab.all_equal()


@seeds
def test_fail_no_agree(seed: int) -> None:
    """Nothing is committed while three of five servers are disconnected."""
    lab = LabCluster(5, seed)
    lab.agree("0", 5)
    leader = lab.leader()
    away = others(lab, leader)[:3]
    lab.disconnect(*away)
    position = lab.propose_at(leader, "20")
    assert position is not None
    lab.run(2)
    assert position[0] not in lab.checks.committed
    lab.connect(*away)
    lab.agree("30", 5)
    lab.all_equal()


@seeds
def test_concurrent_starts(seed: int) -> None:
    """Concurrent proposals get distinct indexes in one term, and are all committed."""
    lab = LabCluster(3, seed)
    leader = lab.leader()
    positions = [lab.propose_at(leader, str(number)) for number in range(5)]
    assert None not in positions
    assert len({position[0] for position in positions if position}) == 5
    assert len({position[1] for position in positions if position}) == 1
    lab.run(1)
    assert all(lab.applied_by(position[0], str(number)) == 3 for number, position in enumerate(positions) if position)


@seeds
def test_rejoin(seed: int) -> None:
    """Partitioned leaders keep their committed entries, and lose the others."""
    lab = LabCluster(3, seed)
    lab.agree("101", 3)
    first = lab.leader()
    lab.disconnect(first)
    for number in range(3):
        lab.propose_at(first, f"lost {number}")
    lab.agree("103", 2)
    second = lab.leader()
    lab.disconnect(second)
    lab.connect(first)
    lab.agree("104", 2)
    lab.connect(second)
    lab.agree("105", 3)
    lab.all_equal()
    assert not [entry for entry in lab.committed_strings() if b"lost" in entry]


@seeds
def test_backup(seed: int) -> None:
    """Logs that diverge over many entries converge quickly."""
    lab = LabCluster(5, seed)
    lab.agree("0", 5)
    first = lab.leader()
    partner = others(lab, first)[0]
    majority = [name for name in lab.names if name not in (first, partner)]
    lab.disconnect(*majority)
    for number in range(50):
        lab.propose_at(first, f"lost {number}")
    lab.run(0.5)
    lab.disconnect(first, partner)
    lab.connect(*majority)
    lab.agree_on([f"kept {number}" for number in range(5)], 3)
    second = lab.leader()
    away = next(name for name in majority if name != second)
    lab.disconnect(away)
    for number in range(50):
        lab.propose_at(second, f"lost too {number}")
    lab.run(0.5)
    lab.disconnect(*lab.names)
    lab.connect(first, partner, away)
    lab.agree_on([f"kept, too {number}" for number in range(5)], 3)
    lab.connect(*lab.names)
    before = lab.sent_by_kind["AppendEntries"]
    lab.agree("last", 5)
    lab.all_equal()
    assert lab.sent_by_kind["AppendEntries"] - before < 60, "at most one probe for each term"
    assert not [entry for entry in lab.committed_strings() if b"lost" in entry]


@seeds
@pytest.mark.parametrize("count", [3, 5])
def test_count(count: int, seed: int) -> None:
    """Elections, commits and idle time each take a bounded number of messages."""
    lab = LabCluster(count, seed)
    followers = count - 1
    leader = lab.leader()
    lab.run(0.05)
    election = lab.sent_by_kind.total()
    # Pre-votes, votes, the first heartbeats and the first entry. A split vote can triple that.
    assert 8 * followers <= election <= 30 * followers
    before = lab.sent_by_kind.copy()
    for number in range(10):
        lab.propose_at(leader, str(number))
    lab.run(0.04)
    agreement = lab.sent_by_kind - before
    assert lab.applied_by(lab[leader].replica.log.last, "9") == count
    assert agreement["AppendEntries"] <= 20 * followers, "one append and one commit notice per command"
    assert agreement["AppendResponse"] <= agreement["AppendEntries"]
    before = lab.sent_by_kind.copy()
    output = lab.step(leader, events.Proposed([command(str(number)) for number in range(100)]))
    assert output.proposal
    lab.run(0.04)
    batch = lab.sent_by_kind - before
    assert batch["AppendEntries"] <= 3 * followers, "a batch is one append, then a commit notice"
    before = lab.sent_by_kind.copy()
    lab.run(1.2)
    idle = lab.sent_by_kind - before
    assert set(idle) == {"Heartbeat", "HeartbeatResponse"}
    assert idle.total() <= 2 * followers * (1.2 / lab.settings.heartbeat_interval + 1)


# --- 3C: crashes, losses, reordering ----------------------------------------------------------------------------------


@seeds
def test_persist_1(seed: int) -> None:
    """All servers, then the leader, then a follower are restarted."""
    lab = LabCluster(3, seed)
    lab.agree("11", 3)
    lab.crash(*lab.names)
    lab.start(*lab.names)
    lab.agree("12", 3)
    first = lab.leader()
    lab.crash(first)
    lab.start(first)
    lab.agree("13", 3)
    second = lab.leader()
    lab.crash(second)
    lab.agree("14", 2)
    lab.start(second)
    lab.agree("15", 3)
    follower = others(lab, lab.leader())[0]
    lab.crash(follower)
    lab.agree("16", 2)
    lab.start(follower)
    lab.agree("17", 3)
    lab.all_equal()


@seeds
def test_persist_2(seed: int) -> None:
    """Minorities and majorities crash and restart in turn."""
    lab = LabCluster(5, seed)
    for number in range(5):
        lab.agree(f"{number} all", 5)
        leader = lab.leader()
        first, second, third, fourth = others(lab, leader)
        lab.crash(first, second)
        lab.agree(f"{number} three", 3)
        lab.crash(leader, third, fourth)
        lab.start(first, second)
        lab.run(1)
        lab.start(third)
        lab.agree(f"{number} other three", 3)
        lab.start(leader, fourth)
    lab.agree("last", 5)
    lab.all_equal()


@seeds
def test_persist_3(seed: int) -> None:
    """The leader and a follower crash, and the leader returns with the other, outdated follower."""
    lab = LabCluster(3, seed)
    lab.agree("101", 3)
    leader = lab.leader()
    first, second = others(lab, leader)
    lab.disconnect(second)
    lab.agree("102", 2)
    lab.crash(leader, first)
    lab.connect(second)
    lab.start(leader)
    lab.agree("103", 2)
    lab.start(first)
    lab.agree("104", 3)
    lab.all_equal()


@seeds
def test_figure_8(seed: int) -> None:
    """Leaders crash just before or after their entries are committed."""
    lab = LabCluster(5, seed)
    lab.agree("first", 5)
    for number in range(200):
        for name in lab.leaders():
            lab.propose_at(name, str(number))
        lab.run(lab.rng.uniform(0, 0.5) if lab.rng.random() < 0.1 else lab.rng.uniform(0, 0.013))
        for name in lab.leaders():
            lab.crash(name)
        down = [name for name in lab.names if not lab[name].up]
        if len(down) > 2:
            lab.start(lab.rng.choice(down))
    lab.heal()
    lab.agree("last", 5)
    lab.all_equal()


@seeds
def test_unreliable_agree(seed: int) -> None:
    lab = LabCluster(5, seed, UNRELIABLE)
    for round_ in range(10):
        for name in lab.leaders():
            for number in range(4):
                lab.propose_at(name, f"{round_}.{number}")
        lab.agree(str(round_), 1)
    lab.link = RELIABLE
    lab.agree("last", 5)
    lab.all_equal()


@seeds
def test_figure_8_unreliable(seed: int) -> None:
    """Leaders are disconnected while messages are reordered."""
    lab = LabCluster(5, seed, UNRELIABLE)
    lab.agree("first", 1)
    for number in range(200):
        if number == 50:
            lab.link = REORDERING
        for name in lab.leaders():
            lab.propose_at(name, str(number))
        lab.run(lab.rng.uniform(0, 0.4) if lab.rng.random() < 0.2 else lab.rng.uniform(0, 0.013))
        for name in lab.leaders():
            if lab.rng.random() < 0.5:
                lab.disconnect(name)
        if len(lab.disconnected) > 2:
            lab.connect(lab.rng.choice(sorted(lab.disconnected)))
    lab.heal()
    lab.agree("last", 5)
    lab.all_equal()


@pytest.mark.slow
@seeds
@pytest.mark.parametrize("link", [RELIABLE, UNRELIABLE], ids=["reliable", "unreliable"])
def test_churn(link: LinkQuality, seed: int) -> None:
    """Ported from TestReliableChurn and TestUnreliableChurn. Acknowledged commands stay in the log, in order."""
    lab = LabCluster(5, seed, link)
    acknowledged: list[str] = []
    for number in range(60):
        chosen = lab.rng.choice(lab.names)
        if lab.rng.random() < 0.2 and len(lab.reachable) > 3:
            lab.disconnect(chosen)
        elif lab.rng.random() < 0.5:
            lab.connect(chosen)
        if not lab[chosen].up:
            lab.start(chosen)
        elif lab.rng.random() < 0.2 and len(lab.reachable) > 3:
            lab.crash(chosen)
        lab.agree(f"{number}.", 1, within=20)
        acknowledged.append(f"{number}.")
        lab.run(lab.rng.uniform(0, 0.3))
    lab.heal()
    lab.agree("last", 5)
    lab.all_equal()
    entries = lab.committed_strings()
    positions = [entries.index(command(text)) for text in acknowledged]
    assert positions == sorted(positions)


@seeds
@pytest.mark.parametrize("count", [3, 5, 7])
def test_liveness_after_heal(count: int, seed: int) -> None:
    """Within ten election timeouts of healing, all servers have caught up and a new command is committed."""
    lab = LabCluster(count, seed, REORDERING, compact_every=15)
    for number in range(100):
        name = lab.rng.choice(lab.names)
        match lab.rng.randrange(6):
            case 0 if lab[name].up:
                lab.crash(name)
            case 1 | 2 if not lab[name].up:
                lab.start(name)
            case 3:
                lab.disconnect(name)
            case 4:
                lab.connect(name)
            case _:
                lab.propose_at(name, str(number))
        lab.run(lab.rng.uniform(0, 0.1))
    lab.heal()
    healed = lab.now
    lab.all_equal()
    lab.agree("last", count)
    assert lab.now - healed < 10 * lab.settings.election_timeout


# --- 3D: snapshots ----------------------------------------------------------------------------------------------------


def run_snapshot_rounds(lab: LabCluster, *, cut: bool, crash: bool) -> None:
    """Repeatedly let a follower or the leader fall behind the compacted log, and recover."""
    lab.agree("first", len(lab.names))
    for number in range(8):
        leader = lab.leader()
        victim, sender = (others(lab, leader)[0], leader) if number % 3 else (leader, others(lab, leader)[0])
        if cut:
            lab.disconnect(victim)
            lab.agree(f"{number} cut", len(lab.names) - 1)
        if crash:
            lab.crash(victim)
            lab.agree(f"{number} down", len(lab.names) - 1)
        if lab[sender].role is Role.LEADER:
            lab.agree_on([f"{number}.{more}" for more in range(lab.rng.randrange(4, 15))], 1)
        lab.agree(f"{number} before", len(lab.names) - 1)
        if cut:
            lab.connect(victim)
        if crash:
            lab.start(victim)
        lab.agree(f"{number} after", len(lab.names))
    lab.link = RELIABLE
    lab.all_equal()
    assert all(lab[name].disk.base.index > 0 for name in lab.names)
    assert all(len(lab[name].disk.entries) <= 2 * lab.compact_every for name in lab.names)


def test_snapshot_basic() -> None:
    lab = LabCluster(3, 0, compact_every=10)
    lab.agree_on([str(number) for number in range(50)], 3)
    lab.run(0.1)
    assert all(lab[name].disk.base.index >= 40 for name in lab.names)
    assert all(len(lab[name].disk.entries) <= 11 for name in lab.names)


@pytest.mark.slow
@seeds
@pytest.mark.parametrize("link", [RELIABLE, UNRELIABLE], ids=["reliable", "unreliable"])
@pytest.mark.parametrize(("cut", "crash"), [(True, False), (False, True)], ids=["cut", "crashed"])
def test_snapshot_install(cut: bool, crash: bool, link: LinkQuality, seed: int) -> None:
    """Ported from TestSnapshotInstall and its Unreliable, Crash and UnCrash variants."""
    lab = LabCluster(3, seed, link, compact_every=10)
    run_snapshot_rounds(lab, cut=cut, crash=crash)
    assert lab.sent_by_kind["InstallSnapshot"] > 0


@seeds
def test_snapshot_all_crash(seed: int) -> None:
    """All servers restart from a snapshot and the log after it."""
    lab = LabCluster(3, seed, compact_every=10)
    for number in range(5):
        lab.agree_on([f"{number}.{more}" for more in range(lab.rng.randrange(10, 20))], 3)
        last = lab.agree(f"{number} last", 3)
        lab.crash(*lab.names)
        lab.start(*lab.names)
        assert lab.agree(f"{number} again", 3) > last
    lab.all_equal()


def test_snapshot_init() -> None:
    """A snapshot survives a second crash that follows without any write."""
    lab = LabCluster(3, 0, compact_every=10)
    lab.agree_on([str(number) for number in range(15)], 3)
    for _ in range(2):
        lab.crash(*lab.names)
        lab.start(*lab.names)
    assert all(lab[name].replica.log.base_index >= 10 for name in lab.names)
    lab.agree("one more", 3)
    lab.crash(*lab.names)
    lab.start(*lab.names)
    lab.agree("last", 3)
    lab.all_equal()
