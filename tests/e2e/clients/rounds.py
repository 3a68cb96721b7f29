"""Runs all trials of a fault concurrently, through one occurrence of it."""

import asyncio
import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from coordd.client import AsyncClient, settings
from tests.e2e.clients import faults
from tests.e2e.clients.cases import CASES
from tests.e2e.clients.deployment import ROOT_TOKEN, Deployment
from tests.e2e.clients.faults import Fault
from tests.e2e.clients.trial import Round, Trial, Variant
from tests.support.waiting import TIMEOUT_S

CLIENTS = tuple(map(Variant, ("Client", "AsyncClient", "HttpClient", "AsyncHttpClient")))
_BEHIND_PROXY = tuple(Variant(each.client, "proxy") for each in CLIENTS if each.is_http)
_WITH_RELEASED_AGENT = tuple(Variant(each.client, "released_agent") for each in CLIENTS)

ROUNDS: dict[Fault, tuple[Variant, ...]] = {
    faults.NO_FAULT: CLIENTS + _WITH_RELEASED_AGENT,
    faults.LEADER_KILLED: CLIENTS,
    faults.AGENT_RESTARTED: CLIENTS + _BEHIND_PROXY,
    faults.AGENT_DOWN: CLIENTS,
    faults.QUORUM_LOST: CLIENTS,
    faults.TOKEN_ROTATED: CLIENTS + _BEHIND_PROXY,
}

Trials = dict[tuple[Variant, str], Trial]
"""The trials of a round, by variant and name of the case."""


class _Recorder(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.records: list[logging.LogRecord] = []

    def emit(self, record: logging.LogRecord) -> None:
        record.message = record.getMessage()
        self.records.append(record)


@contextmanager
def _recorded_log() -> Iterator[list[logging.LogRecord]]:
    logger, recorder = logging.getLogger("coordd"), _Recorder()
    logger.addHandler(recorder)
    try:
        yield recorder.records
    finally:
        logger.removeHandler(recorder)


async def run_round(deployment: Deployment, fault: Fault, variants: Iterable[Variant]) -> Trials:
    addresses = [server.address for server in deployment.cluster.servers]
    with _recorded_log() as log:
        async with AsyncClient(addresses, token=ROOT_TOKEN, timeout=TIMEOUT_S) as admin, asyncio.TaskGroup() as tasks:
            round_ = Round(deployment, fault, admin, log)
            trials = {(variant, case): Trial(round_, variant) for variant in variants for case in CASES}
            for (_, case), trial in trials.items():
                tasks.create_task(trial.run(CASES[case]))
            await _inject(round_, list(trials.values()))
    return trials


async def _inject(round_: Round, trials: list[Trial]) -> None:
    loop, fault = asyncio.get_running_loop(), round_.fault

    async def start_calls() -> None:
        round_.began_at = settings.clock()
        round_.began.set()
        for trial in trials if fault.is_outage else ():
            await trial.awaits_recovery.wait()

    for trial in trials:
        await trial.is_prepared.wait()
    for trial in trials:
        trial.set_timeout(short=fault.is_outage)
    await asyncio.to_thread(
        fault.inject, round_.deployment, lambda: asyncio.run_coroutine_threadsafe(start_calls(), loop).result()
    )
    for trial in trials:
        trial.set_timeout(short=False)
    await round_.admin.kv_put("recovered", fault.name)  # after this, no earlier entry is left to commit
    round_.ended.set()
