"""The quiet client, which holds leases, sessions, locks and watches that another client's load must not affect."""

import http.client
import json
import threading
import time
from contextlib import ExitStack, closing
from typing import Any

from coordd.client import Client
from tests.support.agents import AgentProcess
from tests.support.etcd_client import DEADLINE_S, EtcdClient, LeaseKeeper, prefix
from tests.support.waiting import wait_for

TTL_S = 10
"""Consul's minimum."""
RULES = {
    "key_prefix": {"quiet/": "write"},
    "lock_prefix": {"quiet/": "write"},
    "session_prefix": {"": "write"},
}


class QuietClient:
    """Through etcd's API it holds a lock and leads an election, waits for both with a second lease,
    and watches a key. It also holds a lock through Consul's API, and one through the library."""

    def __init__(self, stack: ExitStack, agent: AgentProcess, etcd_address: str, token: str) -> None:
        etcd = self._etcd = stack.enter_context(closing(EtcdClient(etcd_address, token)))
        self._keeper = stack.enter_context(closing(LeaseKeeper(etcd)))
        holder, waiter = self._keeper.grant(2, TTL_S)
        self._lock = etcd.call("Lock", name=b"quiet/lock", lease=holder).key
        self._leader = etcd.call("Campaign", name=b"quiet/election", lease=holder, value=b"first").leader
        self._next_holder = etcd.start("Lock", name=b"quiet/lock", lease=waiter)
        self._next_leader = etcd.start("Campaign", name=b"quiet/election", lease=waiter, value=b"second")
        wait_for(lambda: etcd.count(b"quiet/") == 4, "the keys of both waiters")
        self._claims = self._read_claims()
        self._observer = etcd.stream("Observe")
        self._observer.send(name=b"quiet/election")
        assert self._observer.receive().kv.value == b"first"
        self._watch = etcd.stream("Watch")
        self._watch.send(create_request={"key": b"quiet/key"})
        assert self._watch.receive().created
        self._session = stack.enter_context(closing(_ConsulSession(agent, token)))
        library = stack.enter_context(Client(agent=f"ipc://{agent.socket}", token=token, timeout=DEADLINE_S))
        self._library_lock = stack.enter_context(library.lock("quiet/library", ttl=TTL_S))

    def _read_claims(self) -> list[Any]:
        return [
            pair
            for name in (b"quiet/lock/", b"quiet/election/")
            for pair in self._etcd.call("Range", **prefix(name)).kvs
        ]

    def assert_nothing_lost(self) -> None:
        """Check all that the client holds, and hand the lock and the leadership over to the waiters."""
        etcd = self._etcd
        assert not self._keeper.lost, "a lease has expired"
        assert self._keeper.error is None, "the stream of renewals has ended"
        self._session.assert_held()
        self._library_lock.check()
        for call in (self._next_holder, self._next_leader):
            assert not call.done(), f"a waiting call has returned: {call.code()}, {call.details()}"
        assert self._read_claims() == self._claims
        etcd.call("Put", key=b"quiet/key", value=b"changed")
        response = self._watch.receive()
        assert [event.kv.value for event in response.events][:1] == [b"changed"], response
        etcd.call("Unlock", key=self._lock)
        assert self._next_holder.result(DEADLINE_S).key
        etcd.call("Resign", leader=self._leader)
        assert self._next_leader.result(DEADLINE_S).leader.key
        assert self._observer.receive().kv.value == b"second"


class _ConsulSession:
    """Holds a key, and renews its session on one connection, a third of the TTL after each response."""

    def __init__(self, agent: AgentProcess, token: str) -> None:
        self._connection = http.client.HTTPConnection(agent.http.removeprefix("http://"), timeout=DEADLINE_S)
        self._headers = {"X-Consul-Token": token}
        self._id = self._request("PUT", "/v1/session/create", {"TTL": f"{TTL_S}s"})["ID"]
        assert self._request("PUT", f"/v1/kv/quiet/consul?acquire={self._id}") is True
        self._renewals: list[str] = []
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._renew, daemon=True)
        self._thread.start()

    def _request(self, method: str, target: str, document: object = None) -> Any:
        """Return the response's document, or its status and text if the request has failed."""
        self._connection.request(method, target, json.dumps(document) if document else None, self._headers)
        response = self._connection.getresponse()
        return json.load(response) if response.status == 200 else (response.status, response.read())

    def _renew(self) -> None:
        while not self._stopping.wait(TTL_S / 3):
            began, response = time.monotonic(), self._request("PUT", f"/v1/session/renew/{self._id}")
            self._renewals.append(
                f"{time.monotonic() - began:.1f} s: {'ok' if isinstance(response, list) else response}"
            )

    def _stop_renewing(self) -> None:
        self._stopping.set()
        self._thread.join()

    def assert_held(self) -> None:
        self._stop_renewing()
        response = self._request("GET", "/v1/kv/quiet/consul")
        assert isinstance(response, list), response
        assert response[0].get("Session") == self._id, f"the Consul session has lost its lock: {self._renewals}"

    def close(self) -> None:
        self._stop_renewing()
        self._connection.close()
