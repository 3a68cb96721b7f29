"""No request to an agent costs more than its budget, or leaves memory behind.

Each target of `tests/support/costly` gets its requests without a token, and with a token that may write
one prefix. If that is denied too, an operator's token follows. A cost includes the work of the server.

    pytest tests/unit/agent/limits/test_costly_requests.py -s -k 'all and txn'  # prints the costliest requests
    COORDD_FIELDS=1000 pytest …                                                 # fills every field, not a sample
"""

import asyncio
import gc
import os
import re
import tracemalloc
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from coordd_agent.consul.services.plans import KEPT_S
from coordd_agent.runtime.internal_errors import INTERNAL_ERRORS
from coordd_agent.views import table as view_table
from tests.support.costly.requests import EXPRESSIONS, TARGETS, Inputs, Target
from tests.support.costs import Cost, measured, memory_cap
from tests.support.seeds import seeded_rng
from tests.unit.agent.limits.probe import ANONYMOUS, OPERATOR, TENANT, Outcome, Probe, probe

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]

FIELDS = int(os.environ.get("COORDD_FIELDS", "3"))
"""How many of each target's inputs that fill one field are sent."""
FAMILIES = sorted({target.family for target in TARGETS})
CACHED = ("v1/catalog", "v1/health", "v1/kv", "v1/query")
"""The families whose requests are repeated in the gate too."""
MIB = 1 << 20
FAILURES = re.compile(
    r"internal error|no cluster leader|etcdserver: no leader|deadline|timed out"
    r"|no response|has not authorized|too many .* try again",
    re.I,
)
"""Matches the errors of an agent or a cluster in trouble. Consul and etcd answer some bad input with status
500 too, so the status does not tell."""


class Budget(NamedTuple):
    steps: int
    peak: int


BUDGETS = {
    ANONYMOUS: Budget(750_000, 40 * MIB),
    TENANT: Budget(2_500_000, 40 * MIB),
    OPERATOR: Budget(10_000_000, 96 * MIB),
}
RETAINED = 64 * 1024
"""For one round of a target's requests."""


class Result(NamedTuple):
    name: str
    token: str
    outcome: Outcome
    cost: Cost

    @property
    def is_within_budget(self) -> bool:
        budget = BUDGETS[self.token]
        # An operator's change of membership may outlast its deadline. Internal errors are counted separately.
        has_failed = self.token != OPERATOR and FAILURES.search(self.outcome.text)
        return self.cost.steps <= budget.steps and self.cost.peak <= budget.peak and not has_failed

    def __str__(self) -> str:
        cost = f"{self.cost.steps:>9,} steps {self.cost.peak / MIB:5.1f} MiB"
        return f"{cost}  {self.name} [{self.token or 'anonymous'}] -> {self.outcome.status} {self.outcome.text[:70]!a}"


@pytest.fixture(scope="module")
def results() -> Iterator[list[Result]]:
    collected: list[Result] = []
    gc.collect()
    gc.freeze()  # each measurement collects garbage
    yield collected
    gc.unfreeze()
    for title, cost in (("steps", lambda each: each.cost.steps), ("peak memory", lambda each: each.cost.peak)):
        for who, is_anonymous in (("without", True), ("with", False)):
            chosen = sorted((each for each in collected if (not each.token) == is_anonymous), key=cost, reverse=True)
            print(f"\nThe costliest of {len(chosen)} requests {who} a token, by {title}:", *chosen[:10], sep="\n")


@pytest.fixture(autouse=True)
def few_unused_views(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a few requests fill the cache of views."""
    monkeypatch.setattr(view_table, "MAX_UNUSED", 2)


def sample(target: Target, *, is_thorough: bool) -> Inputs:
    """Return one input of the target, or else all of them apart from a sample of those that fill a field."""
    inputs, rng = target.inputs(), seeded_rng()
    rng.seed(f"{rng.random()} {target.name}")
    fields = [name for name in inputs if name.startswith("field ")]
    others = [name for name in inputs if name not in fields]
    costly = others[1:] + fields or others  # the first is an ordinary request
    chosen = others + rng.sample(fields, min(FIELDS, len(fields))) if is_thorough else [rng.choice(costly)]
    return {f"{target.name}, {name}": inputs[name] for name in chosen}


async def violations(agent: Probe, inputs: Inputs, results: list[Result], *, repeats: bool) -> list[str]:
    """Send each input, and if `repeats` distinct ones of the same kinds. Return what has exceeded a budget."""
    problems = []
    for name, build in inputs.items():
        request = build(0)
        for token in (ANONYMOUS, TENANT, OPERATOR):
            errors = INTERNAL_ERRORS.count
            with memory_cap(), measured() as cost:
                outcome = await agent.send(request, token)
            results.append(result := Result(name, token, outcome, cost))
            if not result.is_within_budget or INTERNAL_ERRORS.count > errors:
                problems.append(str(result))
            if not await agent.is_running():
                return problems
            if token and not outcome.is_denied:
                break
    with memory_cap():
        growth = await growth_per_round(agent, inputs) if repeats else 0
    if growth > RETAINED:
        problems.append(f"{growth:,} more bytes are retained after each round of {next(iter(inputs))}, …")
    return problems


async def growth_per_round(agent: Probe, inputs: Inputs) -> int:
    """Send rounds of distinct anonymous requests until memory stops growing, and return the last growth. Background
    work and first uses retain memory now and then, but a leak does so every time."""
    growth = retained = 0
    tracemalloc.start()
    try:
        for salt in range(1, 6):
            for build in inputs.values():
                await agent.send(build(salt))
            await asyncio.sleep(KEPT_S * 1.1)
            gc.collect()
            # The server's caches are bounded, but too large to fill here.
            snapshot = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(False, "*/coordd/server/*")])
            growth = sum(trace.size for trace in snapshot.traces) - retained
            del snapshot
            retained += growth
            if growth <= RETAINED:
                break
    finally:
        tracemalloc.stop()
    return growth


async def assert_within_budget(batches: list[Inputs], results: list[Result], *, repeats: bool = True) -> None:
    problems = []
    while batches:
        async with probe() as agent:  # an operator's request may stop the agent, or disable access control
            assert await agent.is_intact()
            while batches:
                problems += await violations(agent, batches.pop(0), results, repeats=repeats)
                if not await agent.is_intact():
                    break
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize("family", [family for family in FAMILIES if family != "gateway"])  # gRPC has its handlers
async def test_one_request_for_each_target(family: str, results: list[Result]) -> None:
    batches = [sample(each, is_thorough=False) for each in TARGETS if each.family == family]
    await assert_within_budget(batches, results, repeats=family in CACHED)


@pytest.mark.extended
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("family", FAMILIES)
async def test_all_requests_for_each_target(family: str, results: list[Result]) -> None:
    await assert_within_budget([sample(each, is_thorough=True) for each in TARGETS if each.family == family], results)


@pytest.mark.parametrize("name", EXPRESSIONS)
async def test_expression(name: str, results: list[Result]) -> None:
    await assert_within_budget([{name: EXPRESSIONS[name]}], results)
