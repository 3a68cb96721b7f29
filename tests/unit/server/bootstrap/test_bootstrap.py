"""Tests what a server without a configuration knows of its cluster, and which next step it suggests to the operator."""

from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec import structs

from coordd.errors import DamagedError
from coordd.messages.client import ServerInfo, Servers
from coordd.server.bootstrap import driver
from coordd.server.bootstrap.driver import bootstrap_record
from coordd.server.join_settings import JoinSettings
from coordd.server.members.bootstrap_advice import next_step
from coordd.storage.bootstrap import BootstrapRecord, write_bootstrap
from coordd.storage.recovery import Recovered
from coordd.types import Base, Configuration, HardState, Index, LogSlice, Member, make_server_id
from tests.support.server.builders import key, settings, sid
from tests.support.server.harness import member


def advice(directory: Path, *members: Member, cluster_id: str = "", join: bool = False, expect: int = 0) -> str:
    """Return the advice for s1, whose directory is new or, if it has a cluster id, was emptied by --resync."""
    target = JoinSettings(address="10.0.0.2:8311", public_key=key("s2"))
    given = settings(
        directory, join=target if join else ("s1", "s2", "s3") if expect else None, expect=expect, auto_bootstrap=True
    )
    return next_step(given, sid("s1"), key("s1"), cluster_id, members)


def test_operator_gets_advice_that_fits_the_cluster(tmp_path: Path) -> None:
    earlier = structs.replace(member(sid("s1")), id=make_server_id("s1", "f" * 32))
    remote = structs.replace(earlier, raft_address="10.0.0.9:8310")
    two = member(sid("s2"))
    adding = f"add-peer s1 --raft 10.0.0.1:8310 --client 10.0.0.1:8311 --public-key '{key('s1')}'"
    replacing = adding.replace("s1 --raft", "s1 --replaces s1 --raft")
    alone = advice(tmp_path)
    assert "raft bootstrap` creates one" in alone
    assert adding in alone
    assert "bootstrap" not in advice(tmp_path, join=True)
    removed = advice(tmp_path, two)
    assert "not a member of the cluster of s2" in removed
    assert adding in removed
    assert "bootstrap" not in removed
    assert replacing in advice(tmp_path, two, earlier)
    another = advice(tmp_path, two, remote)
    assert "give this one another name" in another
    settled = advice(tmp_path, two, earlier, member(sid("s1")), cluster_id="c1")
    assert "no action is needed" in settled
    assert "coordctl" not in settled
    assert "if there are no other servers" in advice(tmp_path, cluster_id="c1")


def test_server_with_the_secret_waits_for_the_leaders_reason(tmp_path: Path) -> None:
    given = settings(tmp_path, join=("s1", "s2"), secret="0")

    def advice_for(answer: str | None) -> str:
        return next_step(given, sid("s1"), key("s1"), "", [member(sid("s2"))], answer)

    assert advice_for(None) == "this server has asked the cluster of s2 to admit it"
    assert advice_for("not yet") == "not yet"
    assert "add-peer s1" in advice_for("")


def test_bootstrapping_server_logs_which_servers_it_waits_for(tmp_path: Path) -> None:
    assert advice(tmp_path, expect=3).endswith("as soon as it has reached s2, s3")
    assert "add-peer s1" in advice(tmp_path, member(sid("s2")), expect=3)


ME = sid("s1")
BOOTSTRAPPED = Configuration("c1", "test", (member(ME),))


def recovered(*configurations: tuple[Index, Configuration]) -> Recovered:
    return Recovered(HardState(), Base(), LogSlice(1, [], ()), 0, (), configurations, 0, 0)


def test_record_of_an_older_version_is_derived_from_the_first_entry(tmp_path: Path) -> None:
    assert bootstrap_record(tmp_path, ME, recovered()) == BootstrapRecord()
    assert bootstrap_record(tmp_path, ME, recovered((1, BOOTSTRAPPED), (5, BOOTSTRAPPED))).configuration == BOOTSTRAPPED
    assert bootstrap_record(tmp_path, ME, recovered((5, BOOTSTRAPPED))) == BootstrapRecord()
    record = BootstrapRecord((3, ME), BOOTSTRAPPED, (3, ME))
    write_bootstrap(tmp_path, ME, record)
    assert bootstrap_record(tmp_path, ME, recovered((1, BOOTSTRAPPED))) == record


def test_derived_record_has_the_entries_of_the_bootstrap(tmp_path: Path) -> None:
    tail = LogSlice(1, [b"configuration", b"level", b"token", b"noop"], ((1, 1), (4, 2)))
    log = Recovered(HardState(), Base(), tail, 0, (), ((1, BOOTSTRAPPED),), 0, 0)
    assert bootstrap_record(tmp_path, ME, log).entries == (b"level", b"token")


def test_damaged_record_matters_only_before_bootstrap(tmp_path: Path) -> None:
    (tmp_path / "founding.json").write_text("{}")
    with pytest.raises(DamagedError):
        bootstrap_record(tmp_path, ME, recovered())
    assert bootstrap_record(tmp_path, ME, recovered((5, BOOTSTRAPPED))) == BootstrapRecord()


def test_rebootstrapped_cluster_is_not_confused_with_its_predecessor(tmp_path: Path) -> None:
    """The log of the recovered server starts with the earlier cluster's configuration."""
    recovered_cluster = structs.replace(BOOTSTRAPPED, cluster_id="c2")
    assert bootstrap_record(tmp_path, ME, recovered((1, BOOTSTRAPPED), (9, recovered_cluster))) == BootstrapRecord()


@pytest.mark.parametrize(
    ("advertised", "is_member", "expected"),
    [("", True, "10.9.0.1:8410"), ("", False, "10.0.2.15:8410"), ("10.0.2.15:8410", True, "10.0.2.15:8410")],
)
def test_member_announces_the_host_at_which_others_reach_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, advertised: str, is_member: bool, expected: str
) -> None:
    """A virtual machine's default interface has the unreachable address 10.0.2.15."""
    parts, deps, join_port = Mock(), Mock(me=sid("s1"), settings=settings(tmp_path)), Mock()
    parts.node.members = [Member(sid("s1"), "10.9.0.1:8310", "10.9.0.1:8311", key("s1"), True)] * is_member
    deps.hello.raft_address = advertised
    deps.links.address_of = lambda member, now: member.raft_address
    monkeypatch.setattr(driver, "advertise_address", lambda address: "10.0.2.15:8410")
    monkeypatch.setattr(driver, "JoinPort", join_port)
    driver.BootstrapDriver(parts, deps, Mock(), Mock(public=key("s1")), recovered(), Mock())
    assert join_port.call_args.kwargs["join_request"]().member.raft_address == expected


OTHER_CLUSTER = Servers("c9", "test", (ServerInfo(sid("s2"), "", "", key("s2"), True, True),))


def sole_server(
    directory: Path, *, has_refused_peer: bool = False, is_forced: bool = False
) -> tuple[driver.BootstrapDriver, Mock, Mock]:
    """Return the driver of an empty server with `expect = 1`, its node, and its discovery."""
    parts, deps = (
        Mock(),
        Mock(me=ME, settings=settings(directory, join=("s1",), expect=1, auto_bootstrap=True), is_group=False),
    )
    parts.node.configuration = parts.node.raft.replica.vote = parts.node.raft.replica.leading = None
    parts.node.raft.replica.leader_contact, parts.node.raft.replica.election_timeout = -100.0, 0.3
    parts.bootstrap.is_requested, parts.bootstrap.is_forced, parts.bootstrap.refusal = is_forced, is_forced, ""
    deps.links.cluster_id, deps.wall, discovery = "", lambda: 0.0, Mock()
    listeners = Mock(meeting=None, has_refused_peer=has_refused_peer)
    bootstrap = driver.BootstrapDriver(parts, deps, listeners, Mock(public=key("s1")), recovered(), discovery)
    return bootstrap, parts.node, discovery


@pytest.mark.parametrize(
    ("evidence", "is_forced"),
    [("", False), ("", True), ("announcement", False), ("refused peer", False), ("refused peer", True)],
)
def test_sole_server_bootstraps_after_its_wait_unless_a_cluster_exists(
    tmp_path: Path, evidence: str, is_forced: bool
) -> None:
    bootstrap, node, discovery = sole_server(tmp_path, has_refused_peer=evidence == "refused peer", is_forced=is_forced)
    if evidence == "announcement":
        discovery.on_cluster(OTHER_CLUSTER)
    for now in (10.0, 11.0, 12.0):
        bootstrap.run_once(now)
    assert not node.bootstrap.called
    for now in (13.0, 14.0, 100.0):
        bootstrap.run_once(now)
    assert node.bootstrap.called is (not evidence)


def test_force_creates_no_cluster_beside_a_running_one(tmp_path: Path) -> None:
    """Without `[initial_acl]` the request needs no token, even if the running cluster has access control."""
    bootstrap, node, discovery = sole_server(tmp_path, is_forced=True)
    for now in range(10, 30):
        bootstrap.run_once(now)
        discovery.on_cluster(OTHER_CLUSTER)
    assert not node.bootstrap.called
    for now in range(30, 40):
        bootstrap.run_once(now)
    assert node.bootstrap.called
