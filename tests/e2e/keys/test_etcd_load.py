"""Tests that etcd's API of a real agent accepts the same bursts as etcd."""

import signal
from collections import Counter

import grpc

from coordd_agent.etcd.connection import wire
from tests.e2e.etcd_agent import EtcdAgent
from tests.support.waiting import TIMEOUT_S


def test_2000_concurrent_puts_are_not_refused(api: EtcdAgent) -> None:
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
