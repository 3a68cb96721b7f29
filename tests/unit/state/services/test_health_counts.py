"""The counts by health status agree with the health queries, for any token."""

import json
import random
from collections import Counter

import pytest

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.lru import SharedCache
from coordd.messages.command import CheckDefinition, CheckStatus, Register, ServiceDefinition
from coordd.messages.query import (
    Checks,
    Health,
    ListChecks,
    ListNodes,
    ListServices,
    Nodes,
    ServiceHealth,
    ServiceNames,
)
from coordd.messages.results import HealthCounts, StatusCounts, status_of
from coordd.state.access import visible
from coordd.state.services import health_counts
from tests.support.seeds import seeded_rng
from tests.support.state.harness import StateHarness, with_rules

STATUSES: tuple[CheckStatus, ...] = ("passing", "warning", "critical")
NODES, SERVICES = ("n0", "n1", "n2", "n3", "n4"), "abcd"


def counts(state: StateHarness, token: Authorizer = ALLOW_ALL) -> HealthCounts:
    value = state.get(ServiceNames, ListServices(counts=True), token)
    assert value.services == ()
    assert value.counts is not None
    return value.counts


def expected(state: StateHarness, token: Authorizer) -> HealthCounts:
    services = []
    for name in SERVICES:
        if entries := state.get(Health, ServiceHealth(name), token).entries:
            statuses = Counter(status_of(entry.checks) for entry in entries)
            services.append((min(entry.service.service.name for entry in entries), StatusCounts(**statuses)))
    checks = [info for info in state.get(Checks, ListChecks(), token).checks if not info.check.service_id]
    nodes = Counter(
        status_of(info for info in checks if info.node == node.node)
        for node in state.get(Nodes, ListNodes(), token).nodes
    )
    return HealthCounts(StatusCounts(**nodes), tuple(sorted(services)))


def random_node(rng: random.Random, node: str) -> Register:
    names = rng.choices(SERVICES + SERVICES.upper(), k=rng.randrange(5))
    services = tuple(ServiceDefinition(f"id{number}", name) for number, name in enumerate(names))
    checks = []
    for owner in ("", *(service.id for service in services)):
        checks += [CheckDefinition(f"{n}-{owner}", "", rng.choice(STATUSES), owner) for n in range(rng.randrange(3))]
        if rng.random() < 0.1:
            check = f"_service_maintenance:{owner}" if owner else "_node_maintenance"
            checks.append(CheckDefinition(check, "", "critical", owner))
    return Register(node, "10.0.0.1", services=services, checks=tuple(checks))


def random_token(rng: random.Random) -> Authorizer:
    rules: dict[str, object] = {}
    for kind, names in (("node", NODES), ("service", SERVICES)):
        if rng.random() < 0.4:
            rules[f"{kind}_prefix"] = {"": "read"}
        else:
            rules[kind] = {name: "read" for name in names if rng.random() < 0.6}
    return with_rules(json.dumps(rules))


@pytest.mark.slow
@pytest.mark.parametrize("max_ranges", [1, 2_000])
def test_counts_agree_with_health_queries(max_ranges: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """With one range, SQL selects hidden rows between the readable ones too."""
    monkeypatch.setattr(visible, "_MAX_RANGES", max_ranges)
    monkeypatch.setattr(visible, "_cache", SharedCache(1 << 20))
    rng = seeded_rng()
    for number in range(12):
        state = StateHarness()
        for node in NODES[:number]:
            state.done(random_node(rng, node))
        for token in (ALLOW_ALL, with_rules("{}"), *(random_token(rng) for _ in range(4))):
            assert counts(state, token) == expected(state, token)
        state.close()


def test_healthiest_services_are_omitted_first(state: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    services = tuple(ServiceDefinition(name, name) for name in SERVICES)
    checks = (CheckDefinition("c", "", "warning", "c"), CheckDefinition("d", "", "critical", "d"))
    state.done(Register("n", "10.0.0.1", services=services, checks=checks))
    for limit, names in ((1, "d"), (2, "cd"), (3, "acd"), (4, "abcd")):
        monkeypatch.setattr(health_counts, "MAX_SERVICES", limit)
        result = counts(state)
        assert ("".join(name for name, _ in result.services), result.omitted) == (names, 4 - limit)
