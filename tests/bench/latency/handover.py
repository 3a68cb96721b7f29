"""Measures the hand-over of a contended lock: from the holder's call to release it until the waiter has it.

Two clients with their own connections take turns. Each store is locked as its own command does it.
"""

import http.client
import json
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from functools import partial
from typing import Any

from coordd.client import Client
from tests.bench.installation import Installation
from tests.bench.latency.rounds import Round, Sample, Settings, Store, repeat
from tests.bench.speed import deployments
from tests.bench.speed.deployments import Deployment
from tests.support.etcd_client import EtcdClient
from tests.support.waiting import TIMEOUT_S

_NAME = "contended"
_TTL_S = 3600
"""No session or lease needs a renewal during a run."""
_HOLD_S = (0.05, 0.11)
"""The waiter queues meanwhile. The time is random, so that releases don't keep in step with heartbeats."""

Acquire = Callable[[], Callable[[], object]]
"""Waits for the lock, and returns the function that releases it."""


@contextmanager
def _coordd(agent: Deployment) -> Iterator[Acquire]:
    with Client(agent=agent.local_socket, timeout=TIMEOUT_S) as client, ExitStack() as held:

        def acquire() -> Callable[[], object]:
            held.enter_context(client.lock(_NAME, ttl=_TTL_S, wait=TIMEOUT_S))
            return held.close

        yield acquire


@contextmanager
def _etcd(leader: Deployment) -> Iterator[Acquire]:
    with closing(EtcdClient(leader.address)) as client:
        lease = client.call("LeaseGrant", TTL=_TTL_S).ID

        def acquire() -> Callable[[], object]:
            return partial(client.call, "Unlock", key=client.call("Lock", name=_NAME.encode(), lease=lease).key)

        yield acquire


@contextmanager
def _consul(agent: Deployment) -> Iterator[Acquire]:
    """Lock as Consul's Go client does: wait in a blocking query until the key is free, and then try to acquire it."""
    with closing(http.client.HTTPConnection(agent.address.removeprefix("http://"), timeout=TIMEOUT_S)) as connection:

        def call(method: str, path: str, body: bytes | None = None) -> Any:
            connection.request(method, f"/v1/{path}", body)
            return json.load(connection.getresponse())

        session = call("PUT", "session/create", json.dumps({"TTL": f"{_TTL_S}s"}).encode())["ID"]
        call("PUT", f"kv/{_NAME}?cas=0")

        def acquire() -> Callable[[], object]:
            index = 0
            while True:
                (pair,) = call("GET", f"kv/{_NAME}?index={index}")
                if not pair.get("Session") and call("PUT", f"kv/{_NAME}?acquire={session}"):
                    return partial(call, "PUT", f"kv/{_NAME}?release={session}")
                index = pair["ModifyIndex"]

        yield acquire


def _deploy(
    store: Store,
) -> tuple[AbstractContextManager[Deployment], Callable[[Deployment], AbstractContextManager[Acquire]]]:
    if isinstance(store, Installation):
        return deployments.coordd_agent(3, etcd_api=False, python=store.python), _coordd
    return (deployments.etcd(), _etcd) if store == "etcd" else (deployments.consul_agent(), _consul)


@contextmanager
def handover(store: Store, settings: Settings) -> Iterator[Round]:
    cluster, connect = _deploy(store)
    with cluster as deployment, connect(deployment) as one, connect(deployment) as two, ThreadPoolExecutor(1) as thread:
        holder, waiter, release = one, two, one()

        def hand_over() -> Sample:
            nonlocal holder, waiter, release
            waiting = thread.submit(lambda: (waiter(), time.perf_counter()))
            time.sleep(random.uniform(*_HOLD_S))
            released_at = time.perf_counter()
            release()
            release, acquired_at = waiting.result()
            if acquired_at < released_at:
                raise RuntimeError("the waiter acquired the lock before its release")
            holder, waiter = waiter, holder
            return {"hand-over of a contended lock": (acquired_at - released_at) * 1000}

        hand_over()
        yield partial(repeat, hand_over, settings.seconds)
