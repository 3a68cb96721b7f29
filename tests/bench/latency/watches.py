"""Measures the fan-out of puts to etcd watchers, with the load of `workloads/live_watches.py`."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.bench.installation import Installation
from tests.bench.latency.rounds import Round, Sample, Settings, Store
from tests.bench.speed import deployments
from tests.bench.workloads.live_watches import RATE, WATCHERS, fan_out

LOW_RATE = 50
"""Puts a second that leave two cores mostly idle, so that the delay includes no queueing."""


@contextmanager
def watch(store: Store, settings: Settings) -> Iterator[Round]:
    is_coordd = isinstance(store, Installation)
    with (
        deployments.coordd_agent(3, etcd_api=True, python=store.python) if is_coordd else deployments.etcd() as cluster
    ):

        def measure() -> Sample:
            cpu, _, (median, slowest) = fan_out(cluster, settings.seconds)
            low_median, _ = fan_out(cluster, settings.seconds, LOW_RATE).delay
            return {
                **{f"put to {WATCHERS} watchers: {role}'s CPU time": ms for role, ms in cpu.items()},
                f"their delay at {RATE} puts a second: median": median,
                f"their delay at {RATE} puts a second: 99th percentile": slowest,
                f"their delay at {LOW_RATE} puts a second: median": low_median,
            }

        yield measure
