"""Puts in etcd's API while the watch history is full, so that the store drops an old revision for each new one."""

import time
from contextlib import closing

import grpc

from coordd.messages.keyspace import SetHistory
from coordd.state.keys.retention import EVENT_BYTES
from coordd_agent.etcd.connection import wire
from tests.bench.etcd import RANGE
from tests.bench.grpc_calls import call
from tests.bench.load import VALUE_BYTES
from tests.bench.speed.deployments import Deployment
from tests.bench.speed.loads import etcd_key, etcd_puts
from tests.bench.speed.measure import Target
from tests.support.waiting import TIMEOUT_S

KEPT_REVISIONS = SetHistory().keep_bytes // (EVENT_BYTES + len(etcd_key(0)) + VALUE_BYTES)
"""How many of the benchmark's puts fit into coordd's history with its default size."""
_COMPACT = "/etcdserverpb.KV/Compact"
_FILL_ROUND_S, _MAX_FILL_S = 5.0, 900.0


def sustained_puts(store: Deployment, *, needs_compaction: bool) -> Target:
    """Return a target with 64 clients, which fills the history when it settles.

    With `needs_compaction`, each round begins with a `Compact` that leaves `KEPT_REVISIONS`. etcd's automatic
    compaction follows the clock, so it would also run during the other side's rounds.
    """

    def run(seconds: float) -> float:
        if needs_compaction and (oldest := _revision(store.address) - KEPT_REVISIONS) > 0:
            call(store.address, _COMPACT, wire.CompactionRequest(revision=oldest).SerializeToString())
        # An agent would close connections that stay idle while the other side fills its history.
        with closing(etcd_puts(store.address, clients=64)) as clients:
            return clients.run(seconds)

    def settle() -> None:
        store.settle()
        first, deadline = _revision(store.address), time.monotonic() + _MAX_FILL_S
        while not _is_compacted(store.address, first):
            if time.monotonic() > deadline:
                raise RuntimeError(f"the history still has revision {first} after {_MAX_FILL_S:.0f} s of puts")
            run(_FILL_ROUND_S)

    return Target(run, store.roles, settle)


def _revision(address: str) -> int:
    response = call(address, RANGE, wire.RangeRequest(key=etcd_key(0)).SerializeToString())
    return int(wire.RangeResponse.FromString(response).header.revision)


def _is_compacted(address: str, revision: int) -> bool:
    request = wire.RangeRequest(key=etcd_key(0), revision=revision).SerializeToString()
    with grpc.insecure_channel(address) as channel:
        try:
            channel.unary_unary(RANGE)(request, timeout=TIMEOUT_S)
        except grpc.RpcError as error:
            if "has been compacted" not in (error.details() or ""):
                raise
            return True
    return False
