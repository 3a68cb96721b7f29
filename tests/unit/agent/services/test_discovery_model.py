"""A state-machine test of registry, checks and anti-entropy, against a model of each check's result.

After every write to the catalog:

- No instance is healthier than the results of its checks allow, unless the write left it alone.
- An instance that the write changed has exactly its registered definition and checks.
- No registered instance was removed.

A service is deregistered for being critical only after the full time since its last registration,
and the catalog converges to the model. The examples are the same in each run. `COORDD_EXAMPLES=500`
runs more of them.
"""

import math
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from coordd.errors import RequestError
from coordd.messages.check import CheckSpec
from coordd.messages.command import CheckStatus, Command, ServiceDefinition
from coordd.messages.definition import severity, worst_of
from coordd_agent.services.registrar import Change
from coordd_agent.services.registrations import (
    NO_REGISTRATIONS,
    FileContent,
    LocalCheck,
    Registrations,
    ServiceWithChecks,
    add_check,
    register,
    remove_check,
    remove_service,
    set_maintenance,
)
from tests.unit.agent.services.discovery_harness import DiscoveryHarness

pytestmark = pytest.mark.slow

LIMIT_S = 60
SAVED_WITHIN_S = 1.3
"""A killed agent may lose results that are younger than this."""

SERVICE_IDS = st.sampled_from(["a", "m", "z"])
OWNERS = SERVICE_IDS | st.just("")
CHECK_IDS = st.sampled_from(["c1", "c2", "c3", "c4"])
STATUSES = st.sampled_from(["passing", "critical", "warning"])
COMMON = {
    "id": CHECK_IDS,
    "name": st.just("check"),
    "status": STATUSES,
    "deregister_critical_service_after_ms": st.sampled_from([LIMIT_S * 1000, 0]),
}
# The odd TTLs never expire at the very moment of a step.
CHECKS = st.builds(CheckSpec, ttl_ms=st.sampled_from([10_007, 100_007]), **COMMON) | st.builds(
    CheckSpec, tcp=st.just("h:1"), interval_ms=st.just(15_000), **COMMON
)
CHECK_LISTS = st.lists(CHECKS, max_size=3, unique_by=lambda spec: spec.id)
SERVICES = st.builds(lambda key, port: ServiceDefinition(key, key, port=port), SERVICE_IDS, st.integers(1, 2))


@dataclass
class ModelCheck:
    registered: LocalCheck
    status: CheckStatus
    has_result: bool = False
    expires_at: float = math.inf
    critical_since: float = math.inf

    def set(self, status: CheckStatus, now: float) -> None:
        self.status = status
        self.critical_since = min(self.critical_since, now) if status == "critical" else math.inf


class Instance(NamedTuple):
    definition: ServiceDefinition
    check_ids: frozenset[str]
    own_status: str
    status: str
    """Includes the checks of the node."""


def instances(services: dict[str, ServiceDefinition], checks: dict[str, tuple[str, str]]) -> dict[str, Instance]:
    """Return the instances by id. `checks` has the service id and the status of each check."""
    by_owner: dict[str, dict[str, str]] = {key: {} for key in ("", *services)}
    for key, (owner, status) in checks.items():
        by_owner[owner][key] = status
    worst = {owner: worst_of(own.values()) for owner, own in by_owner.items()}
    return {
        key: Instance(definition, frozenset(by_owner[key]), worst[key], worst_of([worst[key], worst[""]]))
        for key, definition in services.items()
    }


class Discovery(RuleBasedStateMachine):
    @initialize()
    def start(self) -> None:
        self.host = DiscoveryHarness()
        self.registered = NO_REGISTRATIONS
        self.checks: dict[str, ModelCheck] = {}
        self.catalog: dict[str, Instance] = {}
        self.may_vanish: set[str] = set()
        self.is_starting = False
        self.result_changed_at = -math.inf
        self.host.after_write = self.check_write
        self.host.on_adopt = self.follow_registrations
        self.host.on_probe = self.record_result
        self.host.start()

    def teardown(self) -> None:
        if hasattr(self, "host"):
            self.host.close()

    # --- the model ----------------------------------------------------------------------------------------------------

    def expire(self) -> None:
        for check in self.checks.values():
            if check.expires_at <= self.host.now:
                check.set("critical", check.expires_at)
                check.has_result, check.expires_at = True, math.inf

    def record_result(self, check_id: str, status: CheckStatus) -> None:
        self.expire()
        check = self.checks[check_id]
        if (check.status, check.has_result) != (status, True):
            self.result_changed_at = self.host.now
        check.set(status, self.host.now)
        check.has_result = True

    def follow_registrations(self) -> None:
        self.expire()
        now, before, self.registered = self.host.now, self.registered, self.host.registry.registered
        for service_id in before.services.keys() - self.registered.services.keys() - self.may_vanish:
            assert self.critical_for(service_id) >= LIMIT_S, f"{service_id} was deregistered early"
        self.checks = {key: self.followed(key, check) for key, check in self.registered.checks.items()}
        for key, check in self.checks.items():
            owner = check.registered.service_id
            is_same_service = before.services.get(owner) is self.registered.services.get(owner)
            if not is_same_service or before.checks.get(key) is not check.registered:
                check.critical_since = math.inf
            check.set(check.status, now)

    def followed(self, key: str, registered: LocalCheck) -> ModelCheck:
        """Return the check after a registration. A result stays, and so does its expiry unless the TTL grows."""
        spec, check = registered.spec, self.checks.get(key)
        if check is None:
            check = ModelCheck(registered, spec.status)
        elif not check.has_result:
            check.status = spec.status
            is_changed = (check.registered.spec, check.registered.service_id) != (spec, registered.service_id)
            if is_changed and not self.is_starting:
                check.expires_at = math.inf
        is_longer = 0 < check.registered.spec.ttl_ms < spec.ttl_ms
        if is_longer and not self.is_starting:
            check.expires_at = math.inf
        check.registered = registered
        check.expires_at = min(check.expires_at, self.host.now + spec.ttl_ms / 1000) if spec.ttl_ms else math.inf
        return check

    def critical_for(self, service_id: str) -> float:
        """Return the longest time for which a check that deregisters the service has been critical."""
        since = [
            check.critical_since
            for check in self.checks.values()
            if check.registered.service_id == service_id and check.registered.spec.deregister_critical_service_after_ms
        ]
        return self.host.now - min(since, default=math.inf) + 1e-6

    def expected(self) -> dict[str, Instance]:
        self.expire()
        checks = {key: (check.registered.service_id, check.status) for key, check in self.checks.items()}
        for owner in self.registered.maintenance:
            checks[f"_service_maintenance:{owner}" if owner else "_node_maintenance"] = (owner, "critical")
        return instances({key: service.definition for key, service in self.registered.services.items()}, checks)

    # --- what must hold -----------------------------------------------------------------------------------------------

    def check_write(self, command: Command) -> None:
        entry = self.host.entry()
        checks = {info.check.id: (info.check.service_id, info.check.status) for info in entry.checks}
        before, self.catalog = self.catalog, instances({row.service.id: row.service for row in entry.services}, checks)
        expected = self.expected()
        removed = (before.keys() - self.catalog.keys()) & expected.keys()
        assert removed <= self.host.denied, f"{removed} is still registered: {command}"
        for key, shown in self.catalog.items():
            old, wanted = before.get(key), expected.get(key)
            is_changed = old is None or old[:2] != shown[:2]
            if self.host.denied and old is not None:
                # Further checks are harmless, and may come one by one while another is denied.
                is_changed = old.definition != shown.definition or not old.check_ids <= shown.check_ids
            # A denied service can't get its results, nor can the node get a check that moves away from it.
            status = "own_status" if self.host.denied else "status"
            if is_changed or severity(getattr(shown, status)) < severity(getattr(old, status)):
                assert wanted is not None, f"{key} is no longer registered: {command}"
                assert severity(getattr(shown, status)) >= severity(getattr(wanted, status)), f"{key}: {command}"
                assert shown.check_ids >= wanted.check_ids, f"{key} lacks a check: {command}"
                if not self.host.denied:
                    assert shown[:3] == wanted[:3], f"{key} changed in more than one write: {command}"

    @invariant()
    def critical_services_are_deregistered(self) -> None:
        self.expire()
        assert all(self.critical_for(key) < LIMIT_S + 10 for key in ("a", "m", "z"))

    @rule()
    def converge(self) -> None:
        self.host.writes_left = math.inf
        self.host.wait(16)  # the longest backoff
        while self.catalog != self.expected() and not self.host.denied:
            expected = self.expected()
            self.host.wait(0.1)
            assert self.catalog == self.expected() or self.expected() != expected

    # --- steps --------------------------------------------------------------------------------------------------------

    def change(self, change: Change, removes: str = "") -> None:
        self.may_vanish = {removes}
        try:
            self.host.change(change)
        except RequestError:
            return  # for example, the service does not exist
        finally:
            self.may_vanish = set()

    @rule(service=SERVICES, specs=CHECK_LISTS, keep_checks=st.booleans())
    def register(self, service: ServiceDefinition, specs: list[CheckSpec], keep_checks: bool) -> None:
        self.change(partial(register, definition=service, specs=specs, keep_checks=keep_checks, as_consul=True))

    @rule(service_id=SERVICE_IDS, after_s=st.sampled_from([0, 50]))
    def register_again(self, service_id: str, after_s: int) -> None:
        def again(known: Registrations) -> Registrations:
            specs = [check.spec for check in known.checks_of(service_id).values()]
            service = known.services.get(service_id)
            return register(known, service.definition, specs, as_consul=True) if service else known

        self.host.wait(after_s)
        self.change(again)

    @rule(service_id=SERVICE_IDS)
    def deregister(self, service_id: str) -> None:
        self.change(partial(remove_service, service_id=service_id), removes=service_id)

    @rule(spec=CHECKS, owner=OWNERS)
    def add_or_move_check(self, spec: CheckSpec, owner: str) -> None:
        self.change(partial(add_check, spec=spec, service_id=owner))

    @rule(check_id=CHECK_IDS)
    def remove_check(self, check_id: str) -> None:
        self.change(partial(remove_check, check_id=check_id))

    @rule(owner=OWNERS, reason=st.sampled_from(["repair", None]))
    def maintenance(self, owner: str, reason: str | None) -> None:
        self.change(partial(set_maintenance, service_id=owner, reason=reason))

    @rule(check_id=CHECK_IDS, status=STATUSES)
    def set_health(self, check_id: str, status: CheckStatus) -> None:
        self.host.health[check_id] = status
        if self.host.registry.is_ttl(check_id):
            self.record_result(check_id, status)
            self.checks[check_id].expires_at = self.host.now + self.registered.checks[check_id].spec.ttl_ms / 1000
            self.host.report(check_id, status)

    @rule(
        services=st.lists(SERVICES, max_size=3, unique_by=lambda service: service.id),
        specs=st.lists(st.tuples(CHECKS, OWNERS), max_size=4, unique_by=lambda pair: pair[0].id),
    )
    def edit_file(self, services: list[ServiceDefinition], specs: list[tuple[CheckSpec, str]]) -> None:
        checks = tuple(LocalCheck(spec, owner) for spec, owner in specs)
        self.host.files["own"] = FileContent("own", tuple(map(ServiceWithChecks, services)), checks)
        self.reload()

    @rule(count=st.sampled_from([0, 23, 33]), checks=st.integers(1, 2), prefix=st.sampled_from("xy"))
    def edit_large_file(self, count: int, checks: int, prefix: str) -> None:
        """Define so many services that they need more than one write."""

        def service(key: str) -> ServiceWithChecks:
            specs = (CheckSpec(id=f"{prefix}{number}-{key}", ttl_ms=900_007) for number in range(checks))
            return ServiceWithChecks(ServiceDefinition(key, "many"), tuple(specs))

        self.host.files["large"] = FileContent("large", tuple(service(f"k{number}") for number in range(count)))
        self.reload()

    def reload(self) -> None:
        self.may_vanish = {key for key, service in self.registered.services.items() if service.file}
        self.host.run(self.host.registrar.reload())
        self.host.anti_entropy.request_full_sync()
        self.may_vanish = set()

    @rule(is_killed=st.booleans(), down_s=st.sampled_from([0, 5, 20]))
    def restart(self, is_killed: bool, down_s: int) -> None:
        if is_killed:
            self.host.wait(SAVED_WITHIN_S)
            while self.host.now - self.result_changed_at < SAVED_WITHIN_S:
                self.host.wait(SAVED_WITHIN_S)
            self.host.kill()
        else:
            self.host.stop()
        self.host.wait(down_s)
        self.may_vanish = {key for key, service in self.registered.services.items() if service.file}
        self.is_starting = True
        self.host.start()
        self.is_starting, self.may_vanish = False, set()

    @rule(writes=st.sampled_from([0, 1, 2, math.inf]))
    def outage_after(self, writes: float) -> None:
        self.host.writes_left = writes

    @rule(denied=st.sets(SERVICE_IDS, max_size=1))
    def change_token(self, denied: set[str]) -> None:
        self.host.deny(denied)
        self.host.anti_entropy.request_full_sync()

    @rule(seconds=st.sampled_from([0.05, 4, 12, 50]))
    def wait(self, seconds: float) -> None:
        self.host.wait(seconds)


TestDiscovery = Discovery.TestCase
TestDiscovery.settings = settings(stateful_step_count=40)
