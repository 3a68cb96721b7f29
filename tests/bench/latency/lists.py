"""Measures the first page of a large prefix that a server has never listed, and the same page in a later list.

A server caches the index of each prefix. All keys begin with a long run of one character, so each round can list a
new prefix that has the same keys.
"""

import random
import time
from collections.abc import Iterator
from contextlib import contextmanager

from coordd.client import request_types
from coordd.messages.command import KvPut, Step
from coordd.messages.query import KvList, KvPairs
from tests.bench.installation import Installation
from tests.bench.latency.rounds import Round, Sample, Settings, Store
from tests.bench.shared import cpu_seconds
from tests.bench.speed import deployments

KEYS, VALUE_BYTES = 30_000, 4_000
_KEYS_PER_TXN = 64
_SETTLE_S = 2.0
"""The server commits and checkpoints some time after the last write."""


@contextmanager
def first_list(store: Store, settings: Settings) -> Iterator[Round]:
    assert isinstance(store, Installation)
    prefixes = ["large/" + "-" * length for length in range(settings.rounds + 1)]
    longest = prefixes[-1]
    with deployments.coordd_servers(1, python=store.python) as cluster, cluster.client() as client:
        for _ in range(max(1, round(KEYS * settings.scale / _KEYS_PER_TXN))):
            keys = (longest + random.randbytes(16).hex() for _ in range(_KEYS_PER_TXN))
            client.transact(tuple(Step(change=KvPut(key, random.randbytes(VALUE_BYTES))) for key in keys))
        time.sleep(_SETTLE_S)
        pid = cluster.servers[0].pid

        def first_page(prefix: str, after: str) -> tuple[float, float]:
            """Return the server's CPU time and the latency, in ms."""
            cpu_s, began = cpu_seconds(pid), time.perf_counter()
            page = client.ask(request_types.read(KvList(prefix, after=after)))
            if not request_types.expect(page.value, KvPairs).pairs:
                raise RuntimeError(f"the list of {prefix} is empty")
            return (cpu_seconds(pid) - cpu_s) * 1000, (time.perf_counter() - began) * 1000

        def list_twice() -> Sample:
            prefix, sample = prefixes.pop(), {}
            # Both cursors precede all keys. With the same one, the server would return its cached response.
            times = first_page(prefix, ""), first_page(prefix, prefix)
            for name, first, later in zip(("server's CPU time", "latency"), *times, strict=True):
                sample[f"first list: {name}"] = first
                sample[f"later list: {name}"] = later
                sample[f"first list over later list: {name}, as a factor"] = first / later
            return sample

        list_twice()
        yield list_twice
