"""Cases with a large state: policies, etcd's progress requests, large queries, and sizes."""

import hashlib
import json
import queue
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import partial
from itertools import islice
from urllib.error import HTTPError

import grpc

from coordd.messages import acl, keyspace
from coordd.messages.command import AclPutPolicy, Command
from coordd_agent.etcd.connection import wire
from tests.bench.scale import hosts
from tests.bench.scale.cluster import TIMEOUT, MeasuredCluster
from tests.bench.scale.fleet import Fleet
from tests.bench.scale.report import Row, Sizes, ms, size
from tests.support.ports import own_ports

_REPEATS = 20
_VALUE_BYTES = 100
_WATCHES = 100
_LARGE_REQUESTS = (
    ("GET", "/v1/kv/keys/?recurse"),
    ("GET", "/v1/kv/keys/?keys"),
    ("GET", "/v1/coordd/keys/count?prefix=keys/"),
    ("GET", "/v1/coordd/keys?limit=8&containing=nothing"),
    ("GET", "/v1/catalog/nodes"),
    ("GET", "/v1/catalog/services"),
    ("GET", f"/v1/health/service/{hosts.SHARED_SERVICE}"),
    ("GET", "/v1/health/state/any"),
    ("DELETE", "/v1/kv/keys/?recurse"),
)


def _puts(keys: Iterable[str]) -> Iterator[Command]:
    """Yield transactions that put the keys, 100 each."""
    remaining = iter(keys)
    while batch := list(islice(remaining, 100)):
        yield keyspace.KvChange(keyspace.Choice((), tuple(keyspace.Put(key, bytes(_VALUE_BYTES)) for key in batch)))


def _add_policies(cluster: MeasuredCluster, numbers: range) -> None:
    """Add policies, and a token for each."""
    cluster.write(AclPutPolicy(f"p{n}", json.dumps({"key_prefix": {f"app/{n}/": "write"}})) for n in numbers)
    cluster.write(
        acl.AclSetToken(hosts.id_of(n), hashlib.sha256(b"%d" % n).digest(), grants=acl.Grants((f"p{n}",)))
        for n in numbers
    )


def _policy_costs(cluster: MeasuredCluster, label: str) -> tuple[float, float]:
    """Return the CPU time of server and agent to read one policy, and to create one."""
    cluster.http("GET", "/v1/acl/policy/name/p0")
    with cluster.measure() as reading:
        for number in range(_REPEATS):
            cluster.http("GET", f"/v1/acl/policy/name/p{number}")
    with cluster.measure() as creating:
        for number in range(_REPEATS):
            policy = {"Name": f"{label}{number}", "Rules": 'key "a" { policy = "read" }'}
            cluster.http("PUT", "/v1/acl/policy", json.dumps(policy).encode())
    return reading.total_cpu / _REPEATS, creating.total_cpu / _REPEATS


def policies(sizes: Sizes) -> Iterator[Row]:
    """Read and create one policy over HTTP, among few and among many."""
    with MeasuredCluster() as cluster:
        cluster.start_agent()
        cluster.enable_acls()
        _add_policies(cluster, range(100))
        few = _policy_costs(cluster, "few")
        _add_policies(cluster, range(100, sizes.policies))
        cluster.sleep(sizes.seconds / 4)  # the server flushes the new rows
        many = _policy_costs(cluster, "many")
        for verb, small, large in zip(("read", "create"), few, many, strict=True):
            measured = f"{ms(large)}; {ms(small)} among 100"
            yield Row(f"{verb} one policy among {sizes.policies:,}", measured, "a factor of 2", large <= 2 * small)
        for path in ("/v1/acl/tokens", "/v1/acl/policies"):
            yield _large_request(cluster, "GET", path)


def progress(sizes: Sizes) -> Iterator[Row]:
    """An etcd progress request after many changes of keys that no watch covers."""
    with MeasuredCluster() as cluster:
        address = f"127.0.0.1:{own_ports(1)[0]}"
        cluster.write([keyspace.SetHistory()])
        cluster.start_agent(etcd={"address": address})
        channel = cluster.enter_context(grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]))
        requests: queue.Queue[wire.WatchRequest | None] = queue.Queue()
        cluster.callback(requests.put, None)
        watch = channel.stream_stream(
            "/etcdserverpb.Watch/Watch", wire.WatchRequest.SerializeToString, wire.WatchResponse.FromString
        )
        responses = watch(iter(requests.get, None), timeout=TIMEOUT, wait_for_ready=True)
        for number in range(_WATCHES):
            requests.put(wire.WatchRequest(create_request={"key": b"w/%d/" % number, "range_end": b"w/%d0" % number}))
            assert next(responses).created
        cluster.write(_puts(f"other/{number % 1000}" for number in range(sizes.changes)))
        with cluster.measure() as cost:
            requests.put(wire.WatchRequest(progress_request={}))
            next(responses)
        yield Row(
            f"etcd progress request for {_WATCHES} watches after {sizes.changes:,} changes of other keys",
            f"waits {ms(cost.seconds)}; {ms(cost.total_cpu)} of CPU",
            "0.1 s",
            cost.seconds <= 0.1,
        )


def _large_request(cluster: MeasuredCluster, method: str, path: str) -> Row:
    with cluster.measure() as cost:
        try:
            outcome = size(len(cluster.http(method, path)))
        except HTTPError as error:
            with error:
                outcome = f"status {error.code}"
    measured = f"{ms(cost.longest_turn)}; in all {ms(cost.cpu['s0'])}, {outcome}"
    return Row(f"longest turn: `{method} {path}`", measured, "30 ms", cost.longest_turn <= 0.03)


def _growth(cluster: MeasuredCluster, count: int, what: str, add: Callable[[], object]) -> Row:
    """Report what each added item costs the server."""

    def state_bytes() -> int:
        (path,) = cluster.servers[0].data.glob("state-*.db")
        with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:  # includes pages in the WAL
            return database.execute(
                "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
            ).fetchone()[0]

    memory, disk = cluster.memory(), state_bytes()
    with cluster.measure() as cost:
        add()
    cluster.sleep(1.0)
    return Row(
        f"each of {count:,} {what}",
        f"{cost.cpu['s0'] / count * 1e3:.3f} ms to add, {size((cluster.memory() - memory) / count)} of memory, "
        f"{size((state_bytes() - disk) / count)} in the state file; longest turn {ms(cost.longest_turn)}",
    )


def state(sizes: Sizes) -> Iterator[Row]:
    """The size of instances, keys and watches, and the longest turn for requests that touch them all."""
    with MeasuredCluster() as cluster:
        yield Row("an empty server", size(cluster.memory()))
        services = [hosts.SHARED_SERVICE, "a", "b", "c"]
        registrations = (hosts.registration(host, services) for host in range(sizes.instances))
        instances = len(services) * sizes.instances
        yield _growth(cluster, instances, "instances with a check", partial(cluster.write, registrations))
        cluster.write([keyspace.SetHistory()])
        puts = _puts(f"keys/{number:07}" for number in range(sizes.keys))
        yield _growth(cluster, sizes.keys, f"keys of {_VALUE_BYTES} bytes, with history", partial(cluster.write, puts))
        fleet = Fleet(cluster, _WATCHES, heartbeats=False)
        watches = {host: [f"absent-{host}-{n}" for n in range(sizes.watchers // 5)] for host in range(fleet.size)}
        yield _growth(cluster, sum(map(len, watches.values())), "watches", partial(fleet.subscribe, watches))
        cluster.start_agent()
        for method, path in _LARGE_REQUESTS:
            yield _large_request(cluster, method, path)
