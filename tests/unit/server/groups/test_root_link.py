"""Tests how a Raft group's leader registers the group's root cluster."""

from pathlib import Path
from typing import Any, cast

from coordd.messages.client import Read
from coordd.messages.query import KvGet
from coordd.server.groups.root_link import RootRegistration
from coordd.server.groups.settings import FirstCluster, GroupSettings, ServerOfFirstCluster
from coordd.server.rpc.delegated_acl import KEPT_S, DelegatedAcl
from tests.support.server.harness import MakeServer

ROOT_CLUSTER = FirstCluster(
    name="main", cluster_id="c1", token="s" * 64, servers=(ServerOfFirstCluster(address="h:1", public_key="k" * 40),)
)
SETTINGS = GroupSettings(name="s1", cluster_name="metrics", data_dir=Path("/nowhere"), first_cluster=ROOT_CLUSTER)


def test_leader_registers_the_root_cluster_once(make_server: MakeServer) -> None:
    server = make_server(3)
    machine = server.node.machine
    registration = RootRegistration(
        server.node, SETTINGS, server.clients.writes.propose_for, DelegatedAcl(cast(Any, None), lambda: 0.0)
    )
    for _ in range(3):
        registration.tick(server.now)
        server.advance(1)
    ((row, servers),) = machine.datacenters()
    assert (row.name, row.cluster_id, row.known_as, servers[0].address) == ("main", "c1", "metrics", "h:1")
    assert machine.is_colocated_with("main")
    applied = machine.applied
    registration.tick(server.now)
    server.advance(0.1)
    assert machine.applied == applied
    assert server.request(Read(KvGet("a"))).code == "moved"


def test_leader_cut_off_from_the_root_cluster_transfers_leadership(make_server: MakeServer) -> None:
    server = make_server(3)
    delegated_acl = DelegatedAcl(cast(Any, None), server.clock)
    registration = RootRegistration(server.node, SETTINGS, server.clients.writes.propose_for, delegated_acl)
    registration.tick(server.now)
    leading = server.node.raft.replica.leading
    assert leading is not None
    assert leading.transfer is None
    server.advance(2 * KEPT_S)
    registration.tick(server.now)
    assert leading.transfer is not None
