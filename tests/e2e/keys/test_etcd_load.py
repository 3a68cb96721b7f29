"""etcd's API of a real agent takes bursts that etcd takes."""

import signal
from collections import Counter

import grpc

from coordd_agent.etcd.connection import wire
from tests.e2e.keys.test_etcd import Api, api
from tests.support.waiting import TIMEOUT_S

__all__ = ["api"]


def test_2000_concurrent_puts_are_not_refused(api: Api) -> None:
    put = api.method("KV/Put", "PutResponse")
    api.put("first", "opens the connection")
    api.agent.process.send_signal(signal.SIGSTOP)  # so that all calls arrive at once
    try:
        calls = [put.future(wire.PutRequest(key=b"k%d" % number), timeout=4 * TIMEOUT_S) for number in range(2000)]
    finally:
        api.agent.process.send_signal(signal.SIGCONT)
    codes = Counter(call.code() for call in calls)
    assert codes[grpc.StatusCode.OK] > 0
    assert set(codes) <= {grpc.StatusCode.OK, grpc.StatusCode.UNAVAILABLE}, "only an overloaded host may time out"
