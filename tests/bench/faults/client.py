"""The load of one client host: `python -m tests.bench.faults.client run|fill PRODUCT FAULT HOST SECONDS`.

`fill` writes the values that the fault's burst reads. `run` prints a line of JSON for each event, with the time of the
monotonic clock, which all hosts share. SIGUSR1 announces the start of the fault, which lasts for SECONDS.
"""

import contextlib
import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable

from dnslib import RCODE, DNSRecord

from tests.bench.faults.faults import FAULTS, VICTIM, Burst
from tests.bench.faults.stores import DNS_PORT, EtcdApi, HttpApi, RequestError, connect
from tests.bench.faults.workload import FAILING, HEALTHY, TTL_S, session_key
from tests.support.waiting import TIMEOUT_S

_WRITE_INTERVAL_S, _DNS_INTERVAL_S = 0.15, 0.1
_SMALL_BYTES, _LARGE_BYTES, _BURST_BYTES = 64, 4_000, 500_000


def _emit(event: str, **fields: object) -> None:
    os.write(1, json.dumps({"event": event, "at": time.monotonic(), **fields}).encode() + b"\n")


def _spawn(function: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=function, args=arguments, daemon=True).start()


def _attempt(event: str, request: Callable[..., object], *arguments: object) -> None:
    start = time.monotonic()
    try:
        request(*arguments)
    except RequestError as error:
        _emit(event, start=start, error=str(error))
    else:
        _emit(event, start=start, error="")


def _repeat(interval_s: float, event: str, request: Callable[[], object]) -> None:
    """Start requests at a fixed rate, so that a hanging request does not hide the recovery. Timeouts bound the threads."""
    while True:
        _spawn(_attempt, event, request)
        time.sleep(interval_s)


def _watch(service: str) -> None:
    """Report each change of a service's addresses. A query that fails says nothing about them."""
    query, last = DNSRecord.question(f"{service}.service.consul").pack(), None
    while True:
        with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as resolver:
            resolver.settimeout(1.0)
            resolver.sendto(query, ("127.0.0.1", DNS_PORT))
            response = DNSRecord.parse(resolver.recv(4096))
            addresses = sorted(str(record.rdata) for record in response.rr)
            if response.header.rcode in (RCODE.NOERROR, RCODE.NXDOMAIN) and addresses != last:
                _emit("dns", service=service, addresses=addresses)
                last = addresses
        time.sleep(_DNS_INTERVAL_S)


def _renew(agent: HttpApi, session: str) -> None:
    while True:
        is_renewed = agent.try_call("PUT", f"/v1/session/renew/{session}")
        time.sleep(TTL_S / 3 if is_renewed else 1.0)


def _use_agent(agent: HttpApi, host: str) -> None:
    """Register and watch both services, and hold a key with a session."""
    for service in (HEALTHY, FAILING):
        check = {"CheckID": service, "TTL": "1h", "Status": "passing"}
        agent.call("PUT", "/v1/agent/service/register", {"Name": service, "Port": 80, "Check": check})
        _spawn(_watch, service)
    session = agent.call("PUT", "/v1/session/create", {"TTL": f"{TTL_S}s"})["ID"]
    if not agent.call("PUT", f"/v1/kv/{session_key(host)}?acquire={session}"):
        raise SystemExit("the session's key is already held")
    _spawn(_renew, agent, session)


def _start_burst(store: HttpApi | EtcdApi, burst: Burst, timeout_s: float) -> None:
    request, arguments = (store.put, [os.urandom(_BURST_BYTES)]) if burst.uplink else (store.get, [])
    for number in range(burst.requests):
        _spawn(_attempt, "burst", request, f"bench/burst/{number}", *arguments, timeout_s)


def _run(product: str, fault: str, host: str, seconds: float) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    store = connect(product)
    neighbour = connect(product)  # another program, with connections of its own
    if isinstance(store, HttpApi):
        _use_agent(store, host)
    _spawn(_repeat, _WRITE_INTERVAL_S, "write", lambda: store.put(f"bench/small/{host}", os.urandom(_SMALL_BYTES)))
    if host == VICTIM.name and FAULTS[fault].large_values:
        neighbour.put("bench/large", os.urandom(_LARGE_BYTES))
        _spawn(_repeat, 1.0, "large", lambda: neighbour.put("bench/large", os.urandom(_LARGE_BYTES)))
        _spawn(_repeat, 1.0, "large", lambda: neighbour.get("bench/large"))
    _emit("ready")
    if signal.sigtimedwait([signal.SIGUSR1], 5 * TIMEOUT_S) is None:
        raise SystemExit("the fault did not start")
    if isinstance(store, HttpApi):
        _spawn(_attempt, "check", store.call, "PUT", f"/v1/agent/check/fail/{FAILING}")
    if host == VICTIM.name and (burst := FAULTS[fault].burst):
        _start_burst(neighbour, burst, seconds)
    time.sleep(seconds + 5 * TIMEOUT_S)  # the trial kills this process earlier


def _fill(product: str, burst: Burst) -> None:
    store = connect(product)
    for number in range(burst.requests):
        store.put(f"bench/burst/{number}", os.urandom(_BURST_BYTES), TIMEOUT_S)


def main() -> None:
    action, product, fault, host, seconds = sys.argv[1:]
    if action == "run":
        _run(product, fault, host, float(seconds))
    elif burst := FAULTS[fault].burst:
        _fill(product, burst)


if __name__ == "__main__":
    main()
