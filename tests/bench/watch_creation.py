"""The rate at which one client creates etcd watches, one after another as etcd's Go client does.

    python -m tests.bench.watch_creation [--etcd PROGRAM]

Each watch is on a new key. The rate is measured alone, beside 64 writers, and with two of three
servers killed. With `--etcd`, it is measured at a follower of a real etcd instead.
"""

import argparse
import contextlib
import itertools
import queue
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import grpc

from coordd.testing import Cluster
from coordd_agent.etcd.connection import wire
from tests.bench import etcd
from tests.support.ports import own_ports

WRITERS = 64
WARM_UP_S = 1.0
_NUMBERS = itertools.count()


def creations_per_second(address: str, seconds: float) -> float:
    requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
    created = 0
    with grpc.insecure_channel(address) as channel:
        watch = channel.stream_stream("/etcdserverpb.Watch/Watch", wire.WatchRequest.SerializeToString)
        responses = watch(iter(requests.get, None), timeout=seconds)
        with contextlib.suppress(grpc.RpcError):  # the deadline ends the measurement
            while True:
                requests.put(wire.WatchRequest(create_request={"key": b"watched/%d" % next(_NUMBERS)}))
                response = wire.WatchResponse.FromString(next(responses))
                assert not response.canceled, response
                created += 1
        requests.put(None)
    return created / seconds


def report(address: str, seconds: float, break_quorum: Callable[[], None]) -> None:
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        pool.submit(etcd.measure, address, 1, 0.0, WARM_UP_S).result()
        print(f"no writers  {creations_per_second(address, seconds):6.0f} watches/s")
        writers = pool.submit(etcd.measure, address, WRITERS, WARM_UP_S, seconds)
        time.sleep(WARM_UP_S)
        rate = creations_per_second(address, seconds)
        print(f"{WRITERS} writers  {rate:6.0f} watches/s, {writers.result()[0] / seconds:.0f} puts/s")
    break_quorum()
    print(f"no quorum   {creations_per_second(address, seconds):6.0f} watches/s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--etcd", type=Path, metavar="PROGRAM")
    parser.add_argument("--seconds", type=float, default=6.0)
    options = parser.parse_args()
    servers: list[Any]

    def kill_two() -> None:
        for server in servers[:2]:
            server.kill()

    if options.etcd:
        with etcd.etcd_servers(options.etcd) as servers:
            report(servers[2].address, options.seconds, kill_two)
        return
    address = f"127.0.0.1:{own_ports(1)[0]}"
    with Cluster(3) as cluster, cluster.agent(settings={"etcd": {"address": address}}):
        servers = list(cluster.servers)
        report(address, options.seconds, kill_two)


if __name__ == "__main__":
    main()
