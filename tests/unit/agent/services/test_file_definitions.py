"""Reloads and restarts with edited, invalid and conflicting files, between requests and containers."""

import contextlib
import random
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from coordd.errors import RequestError
from coordd.messages.command import ServiceDefinition
from coordd.messages.local import CheckSpec
from coordd_agent.services import file_definitions
from coordd_agent.services.file_definitions import apply_files
from coordd_agent.services.registrations import (
    NO_REGISTRATIONS,
    FileContent,
    LocalCheck,
    Registrations,
    ServiceWithChecks,
    add_check,
    apply_containers,
    from_bytes,
    register,
    remove_check,
    remove_service,
    set_maintenance,
    suspend_service,
    to_bytes,
)
from tests.support.seeds import seeds

WEB = ServiceDefinition("web", "web", port=80)


def spec(check_id: str) -> CheckSpec:
    return CheckSpec(id=check_id, name=check_id, tcp="h:1")


def service(service_id: str, *check_ids: str, port: int = 80) -> ServiceWithChecks:
    return ServiceWithChecks(ServiceDefinition(service_id, service_id, port=port), tuple(map(spec, check_ids)))


def file(name: str, *services: ServiceWithChecks, **checks: str) -> FileContent:
    """Return a file. `checks` has the service id of each standalone check."""
    return FileContent(name, services, tuple(LocalCheck(spec(key), owner) for key, owner in checks.items()))


def loaded(known: Registrations, *contents: FileContent) -> Registrations:
    changed, errors = apply_files(known, contents)
    assert not errors
    return changed


def restarted(known: Registrations) -> Registrations:
    return from_bytes(to_bytes(known))


def with_container(known: Registrations, port: int = 80, service_id: str = "web") -> Registrations:
    return apply_containers(known, [replace(service(service_id, port=port), container="c")])[0]


# --- conflicts --------------------------------------------------------------------------------------------------------

MAIN = file("main", service("web", "health"), service("db"))
REPEATED = [file("api", service("web")), file("api", service("api", "health")), file("api", health="")]


@pytest.mark.parametrize("api", REPEATED)
@pytest.mark.parametrize("before", [(), (file("api", service("old")),)], ids=["new", "edited"])
def test_file_that_repeats_an_id_is_rejected_and_nothing_else_changes(
    api: FileContent, before: tuple[FileContent, ...]
) -> None:
    known = set_maintenance(loaded(NO_REGISTRATIONS, *before, MAIN), "db", "new disk")
    changed, errors = apply_files(known, [api, MAIN])
    assert list(errors) == ["api"]
    assert changed == known
    assert list(apply_files(restarted(known), [api, MAIN])[1]) == ["main"], "at startup the order decides"


def test_edited_file_keeps_the_ids_that_it_had() -> None:
    edited = file("main", service("web", port=81))
    changed, errors = apply_files(loaded(NO_REGISTRATIONS, MAIN), [REPEATED[0], edited])
    assert errors == {"api": "service web is defined in main too"}
    assert changed == loaded(NO_REGISTRATIONS, edited)


# --- standalone checks ------------------------------------------------------------------------------------------------

CHECK, SERVICE = file("check_web", health="web"), file("service_web", service("web"))


@pytest.mark.parametrize("restart", [False, True])
def test_check_in_its_own_file_stays_when_a_file_replaces_a_request(restart: bool) -> None:
    known = loaded(NO_REGISTRATIONS, CHECK, SERVICE)
    overridden = register(known, WEB, [spec("mine")], keep_checks=True, as_consul=True)
    assert loaded(restarted(overridden) if restart else overridden, CHECK, SERVICE) == known


@pytest.mark.parametrize(
    "put",
    [
        lambda known, port: register(known, replace(WEB, port=port)),
        lambda known, port: register(known, replace(WEB, port=port), keep_checks=True, as_consul=True),
        with_container,
    ],
    ids=["socket", "http", "container"],
)
def test_check_in_its_own_file_applies_whenever_its_service_exists(
    put: Callable[[Registrations, int], Registrations],
) -> None:
    known, errors = apply_files(NO_REGISTRATIONS, [file("both", service("db"), health="web")])
    assert (list(errors), list(known.services), list(known.checks)) == (["both"], ["db"], [])
    for remove in (suspend_service, remove_service):
        for port in (80, 80, 81):
            known = put(known, port)
            assert list(known.checks_of("web")) == ["health"]
        known = remove(known, "web")
        assert not known.checks


def test_http_request_removes_a_standalone_check_until_the_next_reload() -> None:
    known = loaded(register(NO_REGISTRATIONS, WEB), CHECK)
    for removed in (register(remove_check(known, "health"), WEB), register(known, WEB, as_consul=True)):
        assert not removed.checks
        assert loaded(removed, CHECK) == known


def test_typo_in_a_service_id_keeps_the_running_check() -> None:
    known = loaded(NO_REGISTRATIONS, CHECK, SERVICE)
    assert apply_files(known, [file("check_web", health="wbe"), SERVICE]) == (
        known,
        {"check_web": "check health belongs to service wbe, which is not registered"},
    )


def test_waiting_check_does_not_block_other_edits_of_its_file() -> None:
    known, _ = apply_files(NO_REGISTRATIONS, [file("main", service("db"), service("old"), health="web")])
    changed, errors = apply_files(known, [file("main", service("db"), service("new"), health="web")])
    assert (list(changed.services), list(errors)) == (["db", "new"], ["main"])


def test_typo_in_a_service_keeps_it_and_its_standalone_check() -> None:
    known = loaded(NO_REGISTRATIONS, file("main", service("web"), health="web"))
    assert apply_files(known, [file("main", service("wbe"), health="web")])[0] == known


# --- startup with an invalid file -------------------------------------------------------------------------------------


def test_maintenance_and_added_checks_outlast_a_start_with_an_invalid_file() -> None:
    known = add_check(set_maintenance(loaded(NO_REGISTRATIONS, SERVICE), "web", "new disk"), spec("added"), "web")
    broken = known
    for _ in range(2):
        broken, _ = apply_files(restarted(broken), [], [SERVICE.file])
        assert (broken.services, broken.checks, broken.maintenance) == ({}, {}, {}), "the catalog would refuse them"
    assert to_bytes(broken) == to_bytes(known), "an earlier release must find them too"
    assert loaded(broken, SERVICE) == known
    assert register(broken, WEB).maintenance == with_container(broken).maintenance == known.maintenance
    assert not restarted(remove_service(register(broken, WEB), "web")).maintenance
    assert loaded(broken) == NO_REGISTRATIONS, "the file was deleted"


def test_state_of_absent_services_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_definitions, "MAX_SERVICES", 2)
    monkeypatch.setattr(file_definitions, "MAX_CHECKS", 2)
    known = NO_REGISTRATIONS
    for key in "abcd":
        known, _ = apply_files(known, [file("file", service(key))], ["invalid"])
        known = add_check(set_maintenance(known, key, "new disk"), spec(key), key)
    assert restarted(known).maintenance.keys() == restarted(known).checks.keys() == set("bcd")


# --- random histories -------------------------------------------------------------------------------------------------

FILES, SERVICE_IDS, CHECK_IDS = "abcd", ["s1", "s2", "s3", "s4", "s5"], ["c1", "c2", "c3", "c4", "c5", "c6"]


def checks_in(content: FileContent) -> list[tuple[str, str]]:
    """Return the id and the service id of each check."""
    inline = [(check.id, entry.definition.id) for entry in content.services for check in entry.checks]
    return inline + [(check.spec.id, check.service_id) for check in content.checks]


class Host:
    """A directory and an agent. Each reload and restart checks the guarantees of the manual."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.known = NO_REGISTRATIONS
        self.directory: dict[str, FileContent | None] = {}
        """None is a file with a syntax error."""
        self.loaded: dict[str, FileContent] = {}
        """The files that the last reload loaded without an error."""

    def edit(self) -> None:
        rng, name = self.rng, self.rng.choice(FILES)
        check_ids = rng.sample(CHECK_IDS, 4)
        services = [
            service(
                key, *check_ids[number : number + rng.randrange(2)], port=rng.choice([80] * 5 + [81] * 5 + [70_000])
            )
            for number, key in enumerate(rng.sample(SERVICE_IDS, rng.choice([0, 1, 1, 2])))
        ]
        checks = {key: rng.choice(["", "typo", *SERVICE_IDS]) for key in check_ids[2 : rng.choice([2, 2, 3, 4])]}
        self.directory[name] = file(name, *services, **checks)

    def break_file(self) -> None:
        self.directory[self.rng.choice(FILES)] = None

    def delete(self) -> None:
        self.directory.pop(self.rng.choice(FILES), None)

    def swap(self) -> None:
        names = self.rng.sample(FILES, 2)
        for name, content in zip(names, [self.directory.get(name) for name in reversed(names)], strict=True):
            self.directory[name] = content and replace(content, file=name)

    def request(self) -> None:
        rng, known = self.rng, self.known
        key, check = rng.choice(SERVICE_IDS), spec(rng.choice(CHECK_IDS))
        definition, specs = ServiceDefinition(key, key), [check] * rng.randrange(2)
        changes: list[Callable[[], Registrations]] = [
            lambda: register(known, definition, specs),
            lambda: register(known, definition, specs, keep_checks=rng.random() < 0.7, as_consul=True),
            lambda: with_container(known, rng.choice([80, 81]), key),
            lambda: remove_service(known, key),
            lambda: add_check(known, check, key),
            lambda: remove_check(known, check.id),
            *[lambda: set_maintenance(known, key, "new disk")] * 3,
        ]
        with contextlib.suppress(RequestError):
            self.known = rng.choice(changes)()
        self.assert_consistent()

    def reload(self) -> None:
        before, unchanged = self.known, [name for name in self.loaded if self.loaded[name] == self.directory.get(name)]
        errors = self.load(before, may_take_ids=False)
        for name in unchanged:
            assert name not in errors or errors[name].endswith("which is not registered")
            self.assert_in_effect(self.directory[name])
        after = self.known
        rejected = after.files.rejected
        assert all(name in rejected or error.endswith("which is not registered") for name, error in errors.items())
        for key, entry in before.services.items():
            assert entry.file not in rejected or after.services[key].file == entry.file
        for key, check in before.checks.items():
            if check.file in rejected and check.service_id in ("", *after.services):
                assert (after.checks[key].file, after.checks[key].service_id) == (check.file, check.service_id)

    def restart(self) -> None:
        before = self.known
        self.load(restarted(before))
        if None in self.directory.values():
            assert before.maintenance.items() <= restarted(self.known).maintenance.items()

    def load(self, before: Registrations, *, may_take_ids: bool = True) -> dict[str, str]:
        contents = [content for _, content in sorted(self.directory.items()) if content]
        unreadable = {name: "syntax error" for name, content in self.directory.items() if content is None}
        self.known, errors = apply_files(before, contents, unreadable, may_take_ids=may_take_ids)
        again, repeated = apply_files(self.known, contents, unreadable, may_take_ids=may_take_ids)
        assert (again, repeated.keys()) == (self.known, errors.keys()), "a second reload changes nothing"
        self.assert_consistent()
        self.loaded = {content.file: content for content in contents if content.file not in errors}
        for content in self.loaded.values():
            self.assert_in_effect(content)
        assert before.maintenance.keys() & self.known.services.keys() <= self.known.maintenance.keys()
        assert {key for key, entry in before.services.items() if not entry.file} <= self.known.services.keys()
        if not errors and not unreadable:
            assert self.known == loaded(restarted(self.known), *contents), "a restart changes nothing"
        elif not unreadable and apply_files(before, contents)[1] and not apply_files(restarted(before), contents)[1]:
            pytest.fail(f"a reload rejects files that are valid at startup: {errors}")
        return unreadable | errors

    def assert_in_effect(self, content: FileContent | None) -> None:
        assert content is not None
        for entry in content.services:
            actual = self.known.services[entry.definition.id]
            assert (actual.definition, actual.file) == (entry.definition, content.file)
        for key, owner in checks_in(content):
            if owner in ("", *self.known.services):
                assert self.known.checks[key] == LocalCheck(spec(key), owner, content.file)

    def assert_consistent(self) -> None:
        known = self.known
        assert {*known.maintenance, *(check.service_id for check in known.checks.values())} <= {"", *known.services}
        saved = restarted(known)
        assert {key: check for key, check in known.checks.items() if not check.file}.items() <= saved.checks.items()


@seeds(45)
def test_random_edits_requests_reloads_and_restarts_lose_nothing(seed: int) -> None:
    rng = random.Random(seed)
    steps = {Host.edit: 6, Host.break_file: 1, Host.delete: 3, Host.swap: 1, Host.request: 6, Host.reload: 6}
    steps[Host.restart] = 1
    for _ in range(25):
        host = Host(rng)
        for step in rng.choices(list(steps), list(steps.values()), k=60):
            step(host)
