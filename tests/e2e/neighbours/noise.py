"""One operation at each limit of the manual. Each checks that it was carried out.

`LIMITS` has a row for each row of the manual's tables, with the numbers that the manual gives.
"""

import base64
import gzip
import http.client
import json
import os
import resource
import socket
import struct
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import takewhile
from typing import Any, NamedTuple

import grpc
import hpack

from coordd.client import Client
from coordd.messages.command import CreateSession, DestroySession, KvPut, Step
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.stream import END_STREAM
from tests.bench import grpc_calls
from tests.e2e.neighbours.quiet import TTL_S
from tests.support.etcd_client import DEADLINE_S, EtcdClient, Fields, prefix
from tests.support.waiting import wait_for

KIB, MIB = 1 << 10, 1 << 20
_DATA, _HEADERS = 0, 1
"""Types of HTTP/2 frames."""
KEYS = b"noisy/"
RULES = {
    "key_prefix": {"noisy/": "write", "noisy0": "write"},
    "key_range": {"noisy/\0noisy1": "read"},
    "session_prefix": {"": "write"},
    "node_prefix": {"noisy": "write"},
    "service_prefix": {"noisy": "write"},
}
READERS = tuple(f"reader-{number}" for number in range(80))
"""Further tokens with the same rules."""
_LARGE = MIB - KIB
"""A value that is just under 1 MiB together with its key and metadata."""


class Neighbour(NamedTuple):
    etcd: EtcdClient
    library: Client
    address: str
    http_address: str
    token: str
    stack: ExitStack
    """Closed only after the quiet client was checked."""


def _run(responses: Iterable[Any]) -> int:
    return sum(1 for _ in responses)


def _for_two_ttls(request: Callable[[int], Fields]) -> Iterator[Fields]:
    end = time.monotonic() + 2 * TTL_S
    return map(request, takewhile(lambda _: time.monotonic() < end, range(1 << 60)))


def _put(key: bytes, value: bytes = b"", **fields: Any) -> Fields:
    return {"request_put": {"key": key, "value": value, **fields}}


def _delete_all(etcd: EtcdClient, **fields: Any) -> Any:
    response = etcd.call("DeleteRange", **prefix(KEYS), **fields)
    assert etcd.count(KEYS) == 0
    return response


# --- etcd's API: writes ---------------------------------------------------------------------------------------------------


def put_largest_requests(neighbour: Neighbour) -> None:
    requests = ({"key": KEYS + b"%d" % number, "value": bytes(3 * MIB // 2 - 64)} for number in range(64))
    assert _run(neighbour.etcd.call_each("Put", requests)) == neighbour.etcd.count(KEYS)


def put_longest_keys(neighbour: Neighbour) -> None:
    keys = [(KEYS + b"%05d" % number).ljust(2048, b"k") for number in range(64 * 128)]
    requests = ({"success": list(map(_put, keys[first : first + 128]))} for first in range(0, len(keys), 128))
    _run(neighbour.etcd.call_each("Txn", requests))
    assert len(neighbour.etcd.call("Range", **prefix(KEYS)).kvs) == len(keys)
    _delete_all(neighbour.etcd)


def read_longest_binary_keys(neighbour: Neighbour) -> None:
    """The agent escapes each of their bytes."""
    request = {"success": [{"request_range": {"key": KEYS + b"\xff" * 510}}] * 128}
    assert _run(neighbour.etcd.call_each("Txn", [request] * 256)) == 256


def delete_max_keys(neighbour: Neighbour) -> None:
    neighbour.etcd.fill(KEYS, 100_000, 800)
    _delete_all(neighbour.etcd)


def revoke_largest_lease(neighbour: Neighbour) -> None:
    etcd = neighbour.etcd
    lease = etcd.call("LeaseGrant", TTL=9_000_000_000).ID
    etcd.fill(KEYS, 100_000, 800, lease)
    etcd.start("LeaseRevoke", ID=lease).code()  # it may time out, and still take effect
    wait_for(lambda: etcd.count(KEYS) == 0, "the lease's keys to be deleted", timeout_s=DEADLINE_S)


def delete_max_bytes(neighbour: Neighbour) -> None:
    neighbour.etcd.fill(KEYS, 256, _LARGE)
    _delete_all(neighbour.etcd)


def delete_with_previous_values(neighbour: Neighbour) -> None:
    neighbour.etcd.fill(KEYS, 32, _LARGE)
    assert len(_delete_all(neighbour.etcd, prev_kv=True).prev_kvs) == 32


def replace_with_previous_values(neighbour: Neighbour) -> None:
    neighbour.etcd.fill(KEYS, 128, 31 * KIB)
    puts = [_put(KEYS + b"%06d" % number, prev_kv=True) for number in range(128)]
    assert all(part.response_put.HasField("prev_kv") for part in neighbour.etcd.call("Txn", success=puts).responses)


def nest_transactions(neighbour: Neighbour) -> None:
    """etcd's limit of 128 operations applies to each path through the nesting."""
    deepest: Fields = {"success": [_put(KEYS + b"deep")]}
    for _ in range(47):
        deepest = {"success": [{"request_txn": deepest}]}
    branches = [[_put(KEYS + b"%d/%d" % (branch, number)) for number in range(63)] for branch in range(16)]
    widest = {"success": [{"request_txn": {"success": puts}} for puts in branches]}
    _run(neighbour.etcd.call_each("Txn", [deepest, widest] * 8))
    assert neighbour.etcd.count(KEYS) == 1 + 16 * 63


def read_max_keys_in_transaction(neighbour: Neighbour) -> None:
    neighbour.etcd.fill(KEYS, 100_000, 10)
    response = neighbour.etcd.call("Txn", success=[_put(b"noisy0"), {"request_range": prefix(KEYS)}])
    assert len(response.responses[1].response_range.kvs) == 100_000


def read_max_bytes_in_transaction(neighbour: Neighbour) -> None:
    """Compare 64 MiB of values, and pass 1 GiB in ranges over the same keys."""
    etcd = neighbour.etcd
    etcd.fill(KEYS, 64, _LARGE)
    compare = {"target": "VALUE", "result": "NOT_EQUAL", "value": b"other", **prefix(KEYS)}
    assert etcd.call("Txn", compare=[compare], success=[_put(b"noisy0")]).succeeded
    ranges = [{"request_range": prefix(KEYS) | {"keys_only": True}}] * 16
    responses = etcd.call("Txn", success=[_put(b"noisy0"), *ranges]).responses[1:]
    assert [len(part.response_range.kvs) for part in responses] == [64] * 16


def read_between_writes(neighbour: Neighbour) -> None:
    neighbour.etcd.fill(KEYS, 60, 16 * KIB)
    operations = [_put(KEYS + b"a"), {"request_range": prefix(KEYS)}, _put(KEYS + b"b")]
    for response in neighbour.etcd.call_each("Txn", [{"success": operations}] * 32, concurrency=8):
        assert len(response.responses[1].response_range.kvs) > 60


def grant_all_leases(neighbour: Neighbour) -> None:
    with suppress(grpc.RpcError):  # the quota's refusal
        _run(neighbour.etcd.call_each("LeaseGrant", [{"TTL": 3600}] * 65_536, concurrency=256))
    assert len(neighbour.etcd.call("LeaseLeases").leases) >= 65_536 // 4


def overrun_history(neighbour: Neighbour) -> None:
    etcd = neighbour.etcd
    _run(etcd.call_each("Put", [{"key": KEYS, "value": bytes(_LARGE)}] * (2 * 64), concurrency=4))
    assert etcd.call("Range", key=KEYS).kvs[0].version >= 2 * 64


def write_without_pause(neighbour: Neighbour) -> None:
    puts = _for_two_ttls(lambda number: {"key": KEYS + b"%d" % (number % 10_000), "value": bytes(256)})
    assert _run(neighbour.etcd.call_each("Put", puts, concurrency=1024))


# --- etcd's API: reads, watches and connections ---------------------------------------------------------------------------


def read_without_pause(neighbour: Neighbour) -> None:
    neighbour.etcd.fill(KEYS, 20_000, 100)
    ranges = _for_two_ttls(lambda number: prefix(KEYS) | {"limit": 20_000 + number})  # no two are equal
    assert {len(response.kvs) for response in neighbour.etcd.call_each("Range", ranges, concurrency=8)} == {20_000}


def read_largest_range(neighbour: Neighbour) -> None:
    neighbour.etcd.fill(KEYS, 2048, _LARGE)
    stream, received = neighbour.etcd.stream("RangeStream"), 0
    stream.send(**prefix(KEYS))
    while received < 2048:
        received += len(stream.receive().range_response.kvs)


def sort_largest_range(neighbour: Neighbour) -> None:
    neighbour.etcd.fill(KEYS, 160, _LARGE)
    assert len(neighbour.etcd.call("Range", **prefix(KEYS), sort_target="MOD", sort_order="DESCEND").kvs) == 160


def fill_memory_with_calls(neighbour: Neighbour) -> None:
    """Wait for a lock with more large requests than the agent has memory for."""
    etcd, name = neighbour.etcd, KEYS + b"lock"
    holder, waiter = (etcd.call("LeaseGrant", TTL=3600).ID for _ in range(2))
    etcd.call("Lock", name=name, lease=holder)
    channel = neighbour.stack.enter_context(grpc.insecure_channel(neighbour.address, [("grpc.enable_http_proxy", 0)]))
    # A field that `LockRequest` lacks makes the request large, without a large write.
    padding = wire.CampaignRequest(value=bytes(_LARGE)).SerializeToString()
    request = wire.LockRequest(name=name, lease=waiter).SerializeToString() + padding
    lock = channel.unary_unary("/v3lockpb.Lock/Lock")
    calls = [lock.future(request, metadata=[("token", neighbour.token)]) for _ in range(256 + 32)]
    neighbour.stack.callback(calls.clear)  # a call is cancelled once it is unreferenced
    refused = grpc.StatusCode.RESOURCE_EXHAUSTED
    wait_for(
        lambda: sum(call.done() and call.code() == refused for call in calls) >= 32, "refusals", timeout_s=DEADLINE_S
    )


def fill_memory_with_keepalives(neighbour: Neighbour) -> None:
    """Open keepalive streams until the agent refuses one. grpcio would need a thread for each."""
    renewal = wire.LeaseKeepAliveRequest(ID=neighbour.etcd.call("LeaseGrant", TTL=3600).ID).SerializeToString()
    headers = grpc_calls.headers_of(neighbour.address, "/etcdserverpb.Lease/LeaseKeepAlive")
    headers += hpack.Encoder().encode([hpack.NeverIndexedHeaderTuple("token", neighbour.token)])
    host, _, port = neighbour.address.partition(":")
    connection = neighbour.stack.enter_context(socket.create_connection((host, int(port)), DEADLINE_S))
    connection.sendall(grpc_calls.BEGINNING)
    responses, batch = neighbour.stack.enter_context(connection.makefile("rb")), 500
    for first in range(0, 2 * 256 * KIB // 9, batch):
        streams = {2 * number + 1 for number in range(first, first + batch)}
        connection.sendall(b"".join(grpc_calls.request(n, headers, renewal, ended=False) for n in sorted(streams)))
        while streams:
            length, kind, flags, stream = struct.unpack(">3sBBI", responses.read(9))
            responses.read(int.from_bytes(length))
            if kind == _HEADERS and flags & END_STREAM:
                assert first > 192 * KIB // 9 // 2, "a stream was refused far below the limit"
                return
            if kind == _DATA:
                streams.discard(stream)
    raise AssertionError("the agent accepts streams beyond its memory")


def _watch(neighbour: Neighbour, ranges: list[Fields]) -> Any:
    stream = neighbour.etcd.stream("Watch")
    for keys in ranges:
        stream.send(create_request=keys)
    for _ in ranges:
        response = stream.receive()
        assert (response.created, response.canceled) == (True, False), response
    return stream


def _receive_events(stream: Any, watches: int) -> None:
    """Wait until this many watches have an event. A write that was retried after a timeout may cause two."""
    revisions: dict[int, int] = {}
    while len(revisions) < watches:
        response = stream.receive()
        assert not response.canceled, response
        for event in response.events:
            assert event.kv.mod_revision > revisions.get(response.watch_id, 0), f"a repeated event: {response}"
            revisions[response.watch_id] = event.kv.mod_revision


def watch_max_keys(neighbour: Neighbour) -> None:
    stream = _watch(neighbour, [{"key": KEYS + b"%06d" % number} for number in range(100_000)])
    neighbour.etcd.fill(KEYS, 1000, 10)
    _receive_events(stream, watches=1000)


def fill_memory_with_watches(neighbour: Neighbour) -> None:
    """The bounds are as long as the longest key, so a watch counts as 38 KiB."""
    keys = [(KEYS + b"%06d" % number).ljust(2047, b"a") for number in range(1536 * KIB // 38 + 1)]
    *ranges, last = ({"key": key + b"a", "range_end": key + b"z"} for key in keys)
    stream = _watch(neighbour, ranges)
    stream.send(create_request=last)
    assert "too many bytes of watches with this token" in stream.receive().cancel_reason


def watch_max_ranges(neighbour: Neighbour) -> None:
    """No range is under a prefix that the token may read, so the watches can't share a subscription."""
    count = 1024 + 12_288 + 500
    stream = _watch(neighbour, [{"key": KEYS + b"%06d" % number, "range_end": b"noisy0z"} for number in range(count)])
    neighbour.etcd.call("Put", key=b"noisy0")
    _receive_events(stream, watches=count)


def write_between_watches(neighbour: Neighbour) -> None:
    """Write so much to unwatched keys that the watches of a prefix stop sharing a subscription."""
    stream = _watch(neighbour, [{"key": KEYS + b"%06d" % number} for number in range(2048)])
    neighbour.etcd.fill(KEYS + b"unwatched/", 64, _LARGE)
    neighbour.etcd.fill(KEYS, 2048, 10)
    _receive_events(stream, watches=2048)


def open_all_connections(neighbour: Neighbour) -> None:
    """Open as many as the agent accepts, or as this process has file descriptors."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    neighbour.stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
    host, _, port = neighbour.address.partition(":")
    for _ in range(min(20_000, hard - 1000)):
        connection = neighbour.stack.enter_context(socket.create_connection((host, int(port)), DEADLINE_S))
        with suppress(ConnectionError):  # the agent closes those beyond its limit
            connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0")
            connection.recv(1)


def send_largest_headers(neighbour: Neighbour) -> None:
    with closing(EtcdClient(neighbour.address, neighbour.token, [("padding", "p" * (15 * KIB))])) as etcd:
        assert _run(etcd.call_each("Range", [{"key": KEYS}] * 2000, concurrency=256)) == 2000


def fill_replicas(neighbour: Neighbour) -> None:
    """Read more directories than the agent keeps replicas of. Two of them fill its memory."""
    directories = [KEYS + b"%d/" % number for number in range(64 + 1)]
    for number, directory in enumerate(directories):
        neighbour.etcd.fill(directory, 12_000 if number < 2 else 10, KIB)
        reads = [{"key": directory + b"000000"}] * (4 * 32)
        assert all(response.kvs for response in neighbour.etcd.call_each("Range", reads, concurrency=8))


# --- the library, whose limits Consul's API shares ------------------------------------------------------------------------


def put_largest_keys_and_values(neighbour: Neighbour) -> None:
    for number in range(128):
        assert neighbour.library.kv_put(f"noisy/{number}".ljust(2048, "k"), bytes(512 * KIB)).ok


def run_longest_transactions(neighbour: Neighbour) -> None:
    for first in range(0, 64 * 256, 256):
        neighbour.library.transact(tuple(Step(change=KvPut(f"noisy/{first + n}", bytes(KIB))) for n in range(256)))
    assert neighbour.etcd.count(KEYS) == 64 * 256


def destroy_largest_session(neighbour: Neighbour) -> None:
    library, session = neighbour.library, str(uuid.uuid4())
    library.write(CreateSession(session, "", ttl_ms=3_600_000, behavior="delete", node_checks=()))
    for number in range(1024):
        assert library.kv_put(f"noisy/{number}", bytes(64 * KIB), acquire=session).ok
    library.write(DestroySession(session))
    assert neighbour.etcd.count(KEYS) == 0


def delete_prefixes_in_parallel(neighbour: Neighbour) -> None:
    prefixes = [f"noisy/{number}/" for number in range(8)]
    for each in prefixes:
        neighbour.etcd.fill(each.encode(), 10_000, 200)
    with ThreadPoolExecutor(len(prefixes)) as executor:
        list(executor.map(neighbour.library.kv_delete_prefix, prefixes))
    assert neighbour.etcd.count(KEYS) == 0


def delete_large_prefix(neighbour: Neighbour) -> None:
    neighbour.etcd.fill(KEYS, 10 * 10_000, 100)
    neighbour.library.kv_delete_prefix("noisy/")
    assert neighbour.etcd.count(KEYS) == 0


# --- Consul's API -----------------------------------------------------------------------------------------------------------


def _consul(neighbour: Neighbour, target: str, document: object = None, token: str = "") -> tuple[Any, str]:
    """Send a GET, or a PUT of a document. Return the response's document and index."""
    headers = {"X-Consul-Token": token or neighbour.token, "Accept-Encoding": "gzip"}
    with closing(http.client.HTTPConnection(neighbour.http_address, timeout=DEADLINE_S)) as connection:
        connection.request("PUT" if document else "GET", target, json.dumps(document) if document else None, headers)
        response = connection.getresponse()
        body = gzip.decompress(response.read()) if response.getheader("Content-Encoding") else response.read()
        assert response.status == 200, body
        return json.loads(body), response.getheader("X-Consul-Index", "")


def _fill_with_random_values(neighbour: Neighbour) -> None:
    """Random values are the slowest to compress."""
    for first in range(0, 5000, 250):
        puts = (KvPut(f"noisy/{first + number}", os.urandom(300)) for number in range(250))
        neighbour.library.transact(tuple(Step(change=put) for put in puts))


def wake_readers_with_own_tokens(neighbour: Neighbour) -> None:
    _fill_with_random_values(neighbour)
    target = f"/v1/kv/noisy/?recurse&index={_consul(neighbour, '/v1/kv/noisy/?keys')[1]}"
    with ThreadPoolExecutor(len(READERS)) as pool:
        counts = pool.map(lambda token: len(_consul(neighbour, target, token=token)[0]), READERS)
        wait_for(lambda: neighbour.library.info().figures["waiting_reads"] >= len(READERS), "all readers to wait")
        neighbour.library.kv_put("noisy/new", b"")
        assert set(counts) == {5001}


def read_prefix_with_unused_parameters(neighbour: Neighbour) -> None:
    _fill_with_random_values(neighbour)
    targets = [f"/v1/kv/noisy/?recurse&unused={number}" for number in range(80)]
    with ThreadPoolExecutor(len(targets)) as pool:
        assert set(pool.map(lambda target: len(_consul(neighbour, target)[0]), targets)) == {5000}


def _run_consul_transactions(neighbour: Neighbour, count: int, operation: Callable[[str], Fields]) -> None:
    transactions = [[operation(f"{number}-{step}") for step in range(128)] for number in range(count)]
    with ThreadPoolExecutor(count) as pool:
        sizes = pool.map(lambda steps: len(_consul(neighbour, "/v1/txn", steps)[0]["Results"]), transactions)
        assert set(sizes) == {128}


def set_keys_in_consul_transactions(neighbour: Neighbour) -> None:
    value = base64.b64encode(bytes(2 * KIB)).decode()
    _run_consul_transactions(
        neighbour, 40, lambda name: {"KV": {"Verb": "set", "Key": f"noisy/{name}", "Value": value}}
    )


def set_services_in_consul_transactions(neighbour: Neighbour) -> None:
    _consul(neighbour, "/v1/catalog/register", {"Node": "noisy", "Address": "192.0.2.1"})
    _run_consul_transactions(
        neighbour,
        12,
        lambda name: {"Service": {"Verb": "set", "Node": "noisy", "Service": {"ID": name, "Service": "noisy"}}},
    )


Operation = Callable[[Neighbour], None]


class Limit(NamedTuple):
    numbers: tuple[int, ...]
    """The numbers in the manual's cell. If they change, the operations need other sizes."""
    operations: tuple[Operation, ...]


def _limit(numbers: tuple[int, ...], *operations: Operation) -> Limit:
    return Limit(numbers, operations)


LIMITS = {
    "reference/etcd.md": {
        "Key": _limit((2048, 4), put_longest_keys, read_longest_binary_keys),
        "Keys in one deletion, and on one lease": _limit((100_000,), delete_max_keys, revoke_largest_lease),
        "Values that one request deletes or replaces": _limit((256,), delete_max_bytes),
        "`prev_kv` of a deletion": _limit((32,), delete_with_previous_values),
        "`prev_kv` in a transaction": _limit((4,), replace_with_previous_values),
        "Nested transactions": _limit((49, 1024), nest_transactions),
        "Ranges in a transaction": _limit(
            (100_000, 1, 64), read_max_keys_in_transaction, read_max_bytes_in_transaction
        ),
        "A range between two writes to it in one transaction": _limit((1,), read_between_writes),
        "Response to a transaction, or to a range that is not sorted by key": _limit((), sort_largest_range),
        "Leases": _limit((65_536, 8192), grant_all_leases),
        "Watch history": _limit((5, 64, 512), overrun_history),
        "Memory of an agent for open calls and unsent responses": _limit(
            (256, 192, 5, 9, 256), fill_memory_with_calls, fill_memory_with_keepalives
        ),
        "Watches on one stream": _limit((100_000,), watch_max_keys),
        "Memory of an agent for watches": _limit((2, 1, 5, 6, 8), fill_memory_with_watches),
        "Watches of different ranges or tokens at one agent": _limit(
            (1, 1024, 256, 12_288, 500), watch_max_ranges, write_between_watches
        ),
        "Connections": _limit((20_000, 3, 4), open_all_connections),
        # Tests connect over loopback, which gets all connections and not only this share.
        "Connections from one other host": _limit((3, 4), open_all_connections),
        "Request headers": _limit((16,), send_largest_headers),
        "Requests per second": _limit((), write_without_pause, read_without_pause),
    },
    "reference/views.md": {
        "Reads of a directory with one token that start a replica": _limit((32, 10), fill_replicas),
        "Memory": _limit((32, 64, 0, 5), fill_replicas),
        "Replicas": _limit((64,), fill_replicas),
    },
    "kv.md": {
        "Key": _limit((2048,), put_largest_keys_and_values),
        "Value": _limit((512,), put_largest_keys_and_values),
        "Steps of a transaction": _limit((256,), run_longest_transactions),
        "Keys that one session holds": _limit((1024,), destroy_largest_session),
    },
    "reference/keys.md": {
        "Number of keys": _limit((10_000,), delete_large_prefix, delete_prefixes_in_parallel),
        # The watch history is on, so the limit is 3 MiB. `delete_max_bytes` deletes more than 32 MiB at once.
        "Total size, counting each key's value, twice its name, and 64 bytes": _limit(
            (32,), delete_prefixes_in_parallel, delete_max_bytes
        ),
    },
}
ETCD_DEFAULTS = put_largest_requests, read_largest_range
"""The limits that coordd shares with etcd are in no table. Other operations use its 128 operations
in a transaction, and its longest TTL."""
CONSUL_BURSTS = (
    wake_readers_with_own_tokens,
    read_prefix_with_unused_parameters,
    set_keys_in_consul_transactions,
    set_services_in_consul_transactions,
)

OPERATIONS = (
    *dict.fromkeys(operation for page in LIMITS.values() for limit in page.values() for operation in limit.operations),
    *ETCD_DEFAULTS,
    *CONSUL_BURSTS,
)
