"""`python -m tests.bench.etcd_api`: etcd's API of an agent beside etcd itself, on the same machine and disk, in turns.

Three servers each, and the same clients, each with a connection of its own and one call after the other: puts of 256 bytes, ranges
of one key and of 100, and streams that all follow the same changes from a revision on. Prints medians and those of the ratios.
"""

import argparse
import random
import shutil
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from coordd.processes.children import free_ports
from coordd_agent.etcd.connection import wire
from tests.bench.etcd import PUT, RANGE, etcd_servers
from tests.bench.grpc_calls import call, call_in_turns, follow
from tests.bench.load import KEYS, VALUE_BYTES
from tests.e2e.agents import AgentProcess
from tests.e2e.cluster import ServerCluster

TRANSACTION, WATCH = "/etcdserverpb.KV/Txn", "/etcdserverpb.Watch/Watch"
LISTED, AT_ONCE = 100, 50
"""Keys of one range, and of one transaction: that must fit into a frame."""
FOLLOWED = 2_000
"""Changes that each stream tells."""
WARM_UP_S = 0.5


def _key(number: int) -> bytes:
    return b"bench/%05d" % number


def _put() -> bytes:
    request = wire.PutRequest(key=_key(random.randrange(KEYS)), value=random.randbytes(VALUE_BYTES))
    return bytes(request.SerializeToString())


def _range(count: int) -> bytes:
    """Of so many keys that follow each other."""
    first = random.randrange(KEYS - count)
    end = _key(first + count) if count > 1 else b""
    return bytes(wire.RangeRequest(key=_key(first), range_end=end).SerializeToString())


def _fill(address: str, count: int) -> int:
    """The revision of the first keys."""
    revisions = []
    for begin in range(0, count, AT_ONCE):
        puts = [wire.PutRequest(key=_key(n), value=bytes(VALUE_BYTES)) for n in range(begin, begin + AT_ONCE)]
        request = wire.TxnRequest(success=[wire.RequestOp(request_put=one) for one in puts])
        answer = call(address, TRANSACTION, request.SerializeToString())
        revisions.append(wire.TxnResponse.FromString(answer).header.revision)
    return revisions[0]


def measure(address: str, options: argparse.Namespace) -> Iterator[tuple[str, float]]:
    """What, and how many a second."""
    _fill(address, KEYS)
    for name, method, message in (
        ("puts", PUT, _put),
        ("ranges of a key", RANGE, lambda: _range(1)),
        (f"ranges of {LISTED} keys", RANGE, lambda: _range(LISTED)),
    ):
        if options.only in name:
            count, _ = call_in_turns(address, method, message, options.clients, WARM_UP_S, options.seconds)
            yield name, count / options.seconds
    if options.only in "events":
        wanted = wire.WatchCreateRequest(key=b"bench/", range_end=b"bench0", start_revision=_fill(address, FOLLOWED))
        request = wire.WatchRequest(create_request=wanted).SerializeToString()
        took = follow(address, WATCH, request, options.clients, _events, FOLLOWED)
        yield "events", options.clients * FOLLOWED / took


def _events(answer: bytes) -> int:
    return len(wire.WatchResponse.FromString(answer).events)


@contextmanager
def _coordd() -> Iterator[str]:
    with tempfile.TemporaryDirectory() as directory, ServerCluster(Path(directory)) as cluster:
        cluster.bootstrap()
        agent = AgentProcess(cluster, "a")
        address = f"127.0.0.1:{free_ports(1)[0]}"
        with (agent.directory / "agent.toml").open("a") as config:
            config.write(f'[etcd]\naddress = "{address}"\nprogress_s = 5\n')
        agent.start()
        try:
            yield address
        finally:
            agent.stop()


@contextmanager
def _etcd() -> Iterator[str]:
    with etcd_servers() as servers:
        yield servers[0].address


SIDES = {"coordd": _coordd, "etcd": _etcd}


def main() -> None:
    options = _parse()
    if options.address:
        for name, rate in measure(options.address, options):
            print(f"{name:20}{rate:10,.0f}", flush=True)
        return
    if shutil.which("etcd") is None:
        raise SystemExit("etcd is not installed: apt-get install etcd-server")
    found: dict[str, dict[str, list[float]]] = {}
    for number in range(options.rounds):
        for who, run in list(SIDES.items())[:: 1 if number % 2 == 0 else -1]:
            time.sleep(1)
            with run() as address:
                for name, rate in measure(address, options):
                    found.setdefault(name, {}).setdefault(who, []).append(rate)
    print(f"{options.clients} clients, a second{'coordd':>14}{'etcd':>10}{'ratio':>8}")
    for name, rates in found.items():
        ours, theirs = rates["coordd"], rates["etcd"]
        ratio = statistics.median(one / other for one, other in zip(ours, theirs, strict=True))
        print(f"{name:24}{statistics.median(ours):12,.0f}{statistics.median(theirs):10,.0f}{ratio:8.2f}")


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.etcd_api", description=__doc__)
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0, help="of one measurement")
    parser.add_argument("--only", default="", help="what is named so")
    parser.add_argument("--address", default="", help="measure only what answers there")
    return parser.parse_args()


if __name__ == "__main__":
    main()
