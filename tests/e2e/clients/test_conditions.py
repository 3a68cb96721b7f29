"""Each view and recipe works, or reports why not: without a permission, after losing it, and after a fork."""

import asyncio
import json
import os
import re
import signal
import warnings
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial

import pytest

from coordd.client import AsyncClient
from coordd.errors import DeniedError
from coordd.messages.command import AclDeleteToken, AclPutPolicy
from tests.e2e.clients.deployment import POLICIES, ROOT_TOKEN, Deployment, deploy
from tests.e2e.clients.faults import NO_FAULT
from tests.e2e.clients.log import collect_warnings
from tests.e2e.clients.rounds import CLIENTS
from tests.e2e.clients.subjects import CACHES, LOCKS, SUBJECTS, Open, Subject, write_data
from tests.e2e.clients.trial import Round, Trial, Variant
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = [pytest.mark.xdist_group("conditions"), pytest.mark.timeout(900)]

Condition = Callable[[Open, Trial], Awaitable[None]]
Trials = dict[tuple[Variant, Open], Trial]
_DENIAL = re.compile("may not|may no longer|denied|lacks", re.IGNORECASE)


async def set_rules(t: Trial, rules: object) -> None:
    await t.admin.write(AclPutPolicy(t.name, json.dumps(rules)))


async def until_denial_is_reported(t: Trial, subject: Subject) -> None:
    step = t.start(_await(subject.step)) if subject.step else None

    def is_reported() -> bool:
        if step is not None and step.done():
            assert isinstance(step.exception(), DeniedError), step
            return True
        return any(map(_DENIAL.search, t.warnings)) and (subject.holder is None or subject.holder.error is not None)

    await t.until(is_reported, "a report of the denial")


async def _await(step: Callable[[], Awaitable[object]]) -> None:
    await step()


async def until_cache_recovers(t: Trial, subject: Subject) -> None:
    assert isinstance(subject.holder.error, DeniedError)
    assert subject.holder.freshness.age() > 0
    await write_data(t, 2)
    await set_rules(t, POLICIES["app"])
    await t.until(lambda: (subject.content(), subject.holder.error) == ([2], None), "the cache to recover")


async def missing_permission(open_subject: Open, t: Trial) -> None:
    try:
        subject = await open_subject(t)
    except DeniedError:
        return
    assert open_subject not in CACHES, "a cache must not start without permission"
    await until_denial_is_reported(t, subject)


async def lost_permission(open_subject: Open, t: Trial) -> None:
    subject = await open_subject(t)
    if open_subject in CACHES:
        await t.until(subject.content, "the data")
    before = subject.content()
    await set_rules(t, {})
    await until_denial_is_reported(t, subject)
    assert subject.content() == before
    if open_subject in CACHES:
        await until_cache_recovers(t, subject)


def use_in_child(subject: Subject, *, follows: bool) -> str:
    """Return "works", or the error that the subject reports."""
    try:
        if follows:
            wait_for(lambda: (subject.content(), subject.holder.error) == ([2], None), "a current cache")
        elif subject.holder is not None:
            return repr(subject.holder.error)
        else:
            asyncio.run(_await(subject.step))
    except Exception as error:
        return repr(error)
    return "works"


def run_in_child(work: Callable[[], str]) -> Callable[[], str]:
    """Fork, and return a function that waits for the result of `work`."""
    reader, writer = os.pipe()
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about forking with threads
        child = os.fork()
    if not child:
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(int(2 * TIMEOUT_S))
            os.write(writer, ThreadPoolExecutor().submit(work).result().encode())  # outside the parent's event loop
        finally:
            os._exit(0)
    os.close(writer)

    def result() -> str:
        os.waitpid(child, 0)
        with os.fdopen(reader) as pipe:
            return pipe.read()

    return result


async def fork(open_subject: Open, t: Trial) -> None:
    await t.client.kv_get(t.name)
    subject = await open_subject(t)
    follows = open_subject in CACHES and not t.variant.is_async
    if follows:  # the parent's lock must not affect the child's cache
        await t.stack.enter_async_context(t.client.lock(t.name, ttl=3600))
    result = run_in_child(partial(use_in_child, subject, follows=follows))
    await write_data(t, 2)
    outcome = await asyncio.to_thread(result)
    if follows or (subject.holder is None and t.variant.client == "HttpClient"):
        assert outcome == "works"
    else:
        assert re.search("parent process|after a fork|different event loop", outcome), outcome
    if open_subject in LOCKS:
        assert outcome.startswith("LockLostError")
        assert subject.holder.error is None
    if open_subject in CACHES:
        await t.until(lambda: subject.content() == [2], "the parent's cache to follow")


async def run_trial(t: Trial, condition: Condition, open_subject: Open) -> None:
    await set_rules(t, {} if condition is missing_permission else POLICIES["app"])
    del t.environment["COORD_TOKEN_FILE"]
    t.environment["COORD_TOKEN"] = await asyncio.to_thread(t.round.deployment.create_token, t.name)
    await write_data(t, 1)
    t.awaits_recovery.set()  # each trial causes its own fault
    await t.run(partial(condition, open_subject))
    await t.admin.write(AclDeleteToken(t.environment["COORD_TOKEN"]))  # ends the calls that still wait


async def run_condition(deployment: Deployment, condition: Condition) -> Trials:
    addresses = [server.address for server in deployment.cluster.servers]
    with collect_warnings():
        async with AsyncClient(addresses, token=ROOT_TOKEN, timeout=TIMEOUT_S) as admin, asyncio.TaskGroup() as tasks:
            round_ = Round(deployment, NO_FAULT, admin)
            trials = {(variant, subject): Trial(round_, variant) for variant in CLIENTS for subject in SUBJECTS}
            for (_, subject), trial in trials.items():
                task = tasks.create_task(run_trial(trial, condition, subject))
                if condition is fork:  # another trial's thread might hold a lock of the C library
                    await task
    return trials


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[Condition], Trials]]:
    with deploy(tmp_path_factory.mktemp("conditions")) as deployment:
        yield cache(lambda condition: asyncio.run(run_condition(deployment, condition)))


@pytest.mark.parametrize("subject", SUBJECTS)
@pytest.mark.parametrize("variant", CLIENTS, ids=lambda variant: variant.name)
@pytest.mark.parametrize(
    "condition", [missing_permission, lost_permission, pytest.param(fork, marks=pytest.mark.extended)]
)
def test_condition(
    results: Callable[[Condition], Trials], condition: Condition, variant: Variant, subject: Open
) -> None:
    if failure := results(condition)[variant, subject].failure:
        raise failure
