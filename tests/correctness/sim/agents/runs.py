"""What the simulations with agents share: the outcome of a run, its event loop and its trace."""

import asyncio
import contextlib
import logging
import time
import traceback
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass, field

from coordd.messages import write_batch
from coordd.messages.codec import decode_reply
from coordd.messages.local import decode_local_request
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.loop import VirtualLoop
from tests.correctness.sim.gc_pause import gc_disabled


@dataclass
class Outcome:
    violations: dict[str, str] = field(default_factory=dict)
    """The first violation of each subject, such as a reader or an agent."""
    counts: Counter[str] = field(default_factory=Counter)
    cpu_s: float = 0.0
    scenario: str = ""
    """What went wrong in this run, if a few words can say that."""

    @property
    def failure(self) -> str:
        return "; ".join(f"{subject} {violation}" for subject, violation in self.violations.items())


@contextlib.contextmanager
def measured_run() -> Iterator[Outcome]:
    """Measure a run's CPU time. An exception of a server or an agent counts as a violation."""
    began, outcome = time.process_time(), Outcome()
    with gc_disabled():
        try:
            yield outcome
        except Exception as error:
            outcome.violations["the run"] = f"raised {error!r}\n{''.join(traceback.format_exception(error))}"
    outcome.cpu_s = time.process_time() - began


def run_virtually(simulate: Callable[[Outcome], Coroutine[None, None, None]]) -> Outcome:
    """Run a simulation on virtual time."""
    with measured_run() as outcome, asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(simulate(outcome))
    return outcome


class _LogTracer(logging.Handler):
    def __init__(self, cluster: SimulatedCluster) -> None:
        super().__init__()
        self._cluster = cluster

    def emit(self, record: logging.LogRecord) -> None:
        loop = asyncio._get_running_loop()
        host = next((name for name, host in self._cluster.hosts.items() if host.up and host.loop is loop), "")
        self._cluster.record(host, f"log: {record.getMessage()} {getattr(record, 'facts', '')}")


@contextlib.contextmanager
def tracing(cluster: SimulatedCluster, *, frames: bool) -> Iterator[None]:
    """Add the agents' logs to the trace, and with `frames` all messages from and to clients."""

    def on_send(sender: str, receiver: str, frame: bytes, is_request: bool) -> None:
        if frame[1:4] == write_batch.TAG:
            cluster.record(sender, f"to {receiver}", write_batch.decode_batch(frame))
            return
        message = decode_local_request(frame) if is_request else decode_reply(frame)
        if type(message.body).__name__ != "Info":  # it has the process's memory usage
            cluster.record(sender, f"to {receiver}", message)

    if frames:
        cluster.switch.on_send = on_send
    handler = _LogTracer(cluster)
    logging.getLogger().addHandler(handler)
    try:
        yield
    finally:
        logging.getLogger().removeHandler(handler)
