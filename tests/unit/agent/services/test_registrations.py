"""Registration of services and checks by requests, files and containers, and its format on disk."""

import msgspec
import pytest
from msgspec.structs import replace

from coordd.errors import ConflictError, InvalidError, NotFoundError, StorageError
from coordd.messages.command import ServiceDefinition
from coordd.messages.local import CheckSpec, RegisterService
from coordd.services.service import SERVICE, Field
from coordd.settings.config import Setting
from coordd.settings.formats import Format
from coordd_agent.services import registrations
from coordd_agent.services.file_definitions import apply_files
from coordd_agent.services.holders import join
from coordd_agent.services.registrations import (
    NO_REGISTRATIONS,
    FileContent,
    KeptMaintenance,
    LocalCheck,
    Registrations,
    ServiceWithChecks,
    add_check,
    apply_containers,
    checks_with,
    deregister,
    from_bytes,
    register,
    remove_check,
    remove_service,
    set_maintenance,
    to_bytes,
    with_named_checks,
    with_unique_ids,
)

WEB, DB = ServiceDefinition("web", "web", port=80), ServiceDefinition("db", "db")
TCP = CheckSpec(tcp="127.0.0.1:80")
TTL = CheckSpec(ttl_ms=60_000)


def in_file(file: str, service: ServiceDefinition, *checks: CheckSpec) -> FileContent:
    return FileContent(file, (ServiceWithChecks(service, checks),))


def loaded(known: Registrations, *contents: FileContent) -> Registrations:
    changed, errors = apply_files(known, contents)
    assert not errors
    return changed


# --- requests ---------------------------------------------------------------------------------------------------------


def test_checks_get_ids_and_names() -> None:
    known = register(NO_REGISTRATIONS, WEB, [TCP, TTL, CheckSpec(id="own", name="Own", tcp="h:1")])
    assert list(known.checks) == ["service:web", "service:web:2", "own"]
    assert known.checks["service:web"].spec.name == "Service 'web' check"


def test_request_is_validated_by_the_same_field_table_as_a_file(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(InvalidError, match="weight_passing = 0: must be a whole number from 1 to 65535"):
        register(NO_REGISTRATIONS, ServiceDefinition("web", "web", weight_passing=0), [])
    short = Setting(
        help="who looks after it",
        default="",
        form=Format("a short string", lambda text: "too long" if text[9:] else None),
    )
    table = (*SERVICE, Field("owner", str, short, "Owner", is_extension=True))
    monkeypatch.setattr(registrations, "SERVICE", table)
    assert register(NO_REGISTRATIONS, WEB, [], later={"owner": "anna"}).services["web"].later == {"owner": "anna"}
    with pytest.raises(InvalidError, match=r"owner = 'aaa.*: must be a short string \(too long\)"):
        register(NO_REGISTRATIONS, WEB, [], later={"owner": "a" * 200})


def test_new_registration_replaces_the_checks_unless_they_are_kept() -> None:
    known = add_check(register(NO_REGISTRATIONS, WEB, [TCP]), CheckSpec(id="more", name="more", tcp="h:1"), "web")
    assert set(register(known, WEB, [TTL]).checks) == {"service:web"}
    kept = register(known, WEB, [TTL], keep_checks=True)
    assert set(kept.checks) == {"service:web", "more"}
    assert kept.checks["service:web"].spec.ttl_ms


def test_check_id_of_another_service_conflicts_or_moves() -> None:
    known = register(NO_REGISTRATIONS, WEB, [CheckSpec(id="c", tcp="h:1")])
    with pytest.raises(ConflictError, match="check id c is in use by service web"):
        register(known, DB, [CheckSpec(id="c", tcp="h:1")])
    assert register(known, DB, [CheckSpec(id="c", tcp="h:1")], as_consul=True).checks["c"].service_id == "db"


def test_deregistration_removes_checks_and_maintenance() -> None:
    known = set_maintenance(register(register(NO_REGISTRATIONS, WEB, [TCP]), DB, [TCP]), "web", "moving")
    left = deregister(known, "web")
    assert (set(left.services), set(left.checks), left.maintenance) == ({"db"}, {"service:db"}, {})
    with pytest.raises(NotFoundError, match="no service with id x"):
        deregister(known, "x")


def test_standalone_checks() -> None:
    known = add_check(NO_REGISTRATIONS, CheckSpec(id="disk", name="disk", ttl_ms=1000))
    assert known.checks["disk"].service_id == ""
    assert remove_check(known, "disk") == NO_REGISTRATIONS
    with pytest.raises(NotFoundError, match="no check with id x"):
        remove_check(known, "x")
    with pytest.raises(NotFoundError, match='ServiceID "web" does not exist'):
        add_check(known, CheckSpec(id="c", name="c", tcp="h:1"), "web")


def test_check_id_service_does_not_match_default_ids_of_files_containers_and_holders() -> None:
    known = loaded(NO_REGISTRATIONS, in_file("a.toml", DB, TTL))
    known, _ = apply_containers(known, [in_container("web", TTL)])
    known = join(known, RegisterService(WEB, (TTL,), holder="worker"), set(), 0)
    for key in "ab":
        specs = with_unique_ids(known, key, [CheckSpec(id="service", ttl_ms=1000)])
        known = register(known, ServiceDefinition(key, key), specs, as_consul=True)
    assert list(checks_with(known, "service")) == ["service", "service:b"]


def test_renamed_check_from_an_earlier_release_still_gets_its_reports() -> None:
    saved = b'{"version":1,"services":[{"definition":["web","web"],"checks":[["alive:web"]]}]}'
    assert list(checks_with(from_bytes(to_bytes(from_bytes(saved))), "alive")) == ["alive:web"]


def test_holder_that_joins_after_an_upgrade_keeps_added_checks() -> None:
    known = join(NO_REGISTRATIONS, RegisterService(WEB, (TTL,), holder="a"), set(), 0)
    known = add_check(known, CheckSpec(id="port", name="Port", tcp="h:1"), "web")
    saved = to_bytes(known).replace(known.services["web"].digest.encode(), b"1930a246528e9f57")  # as 0.7.0 computes it
    assert "port" in join(from_bytes(saved), RegisterService(WEB, (TTL,), holder="b"), set(), 0).checks


def test_maintenance_keeps_its_first_reason() -> None:
    known = set_maintenance(register(NO_REGISTRATIONS, WEB), "web", "first")
    known = set_maintenance(known, "web", "second")
    assert known.maintenance == {"web": "first"}
    assert set_maintenance(known, "web", None).maintenance == {}
    with pytest.raises(NotFoundError):
        set_maintenance(known, "x", "why")


@pytest.mark.parametrize(
    "check",
    [
        CheckSpec(),
        CheckSpec(tcp="h:1", ttl_ms=1000),
        CheckSpec(http="ftp://h/"),
        CheckSpec(tcp="h"),
        CheckSpec(tcp="h:70000"),
        CheckSpec(tcp="h:1", interval_ms=1),
        CheckSpec(ttl_ms=-5),
        CheckSpec(tcp="h:1", failures_before_critical=-1),
        CheckSpec(id="serfHealth", tcp="h:1"),
        CheckSpec(tcp="h:1", notes="x" * 9_000),
    ],
)
def test_invalid_check_is_refused(check: CheckSpec) -> None:
    with pytest.raises(InvalidError, match="check 1 of service web"):
        register(NO_REGISTRATIONS, WEB, [check])


@pytest.mark.parametrize(
    "service",
    [
        ServiceDefinition("", "x"),
        ServiceDefinition("x", ""),
        ServiceDefinition("x", "x", port=70_000),
        ServiceDefinition("a\nb", "x"),
        # The catalog would refuse these, or no client could connect to them.
        ServiceDefinition("x", "x", tags=tuple(map(str, range(600)))),
        ServiceDefinition("x", "x", address="0.0.0.0"),
        ServiceDefinition("x", "x", address="[::]"),
        ServiceDefinition("x", "x", address="127.0.0.1:1; } server { listen 1;"),
        ServiceDefinition("x", "x", tagged_addresses={"wan": ("http://10.0.0.2", 80)}),
    ],
)
def test_invalid_service_is_refused(service: ServiceDefinition) -> None:
    with pytest.raises(InvalidError, match="can't be registered"):
        register(NO_REGISTRATIONS, service)


# --- files ------------------------------------------------------------------------------------------------------------


def test_file_overrides_a_request_permanently() -> None:
    by_hand = register(NO_REGISTRATIONS, WEB, [TCP])
    known = loaded(by_hand, in_file("a.toml", msgspec.structs.replace(WEB, port=81)))
    assert known.services["web"].definition.port == 81
    assert not known.checks
    with pytest.raises(ConflictError, match=r"configuration file a\.toml"):
        register(known, WEB)
    with pytest.raises(ConflictError, match=r"configuration file a\.toml"):
        deregister(known, "web")
    assert not from_bytes(to_bytes(known)).services, "the replaced service would return once the file is gone"
    assert loaded(known) == NO_REGISTRATIONS


def test_http_request_overrides_a_file_until_the_next_reload() -> None:
    """Programs for Consul register themselves regardless of files, and would not start if that failed."""
    file = in_file("a.json", WEB, CheckSpec(id="c", name="c", tcp="h:1"))
    known = loaded(NO_REGISTRATIONS, file)
    other = CheckSpec(id="c", name="other", ttl_ms=1000)
    changed = register(known, msgspec.structs.replace(WEB, port=81), [other], as_consul=True)
    assert (changed.services["web"].definition.port, changed.checks["c"].spec.name) == (81, "other")
    assert from_bytes(to_bytes(changed)) == changed, "a restart without the file"
    standalone = add_check(known, other, "web")
    assert standalone.checks["c"].spec.name == "other"
    for state in (
        changed,
        from_bytes(to_bytes(changed)),
        standalone,
        remove_check(known, "c"),
        remove_service(known, "web"),
    ):
        assert loaded(state, file) == known


def test_node_check_in_a_file_overrides_a_request() -> None:
    file = FileContent("c.json", checks=(LocalCheck(CheckSpec(id="disk", name="disk", tcp="h:1"), file="c.json"),))
    known = loaded(NO_REGISTRATIONS, file)
    assert loaded(add_check(NO_REGISTRATIONS, CheckSpec(id="disk", name="mine", ttl_ms=1000)), file) == known


@pytest.mark.parametrize("target", [{"http": "localhost/health"}, {"http": "http://h/", "method": "get"}, {"tcp": "h"}])
def test_consul_registration_accepts_checks_that_cannot_pass(target: dict[str, str]) -> None:
    check = CheckSpec(**target)
    assert set(register(NO_REGISTRATIONS, WEB, [check], as_consul=True).checks) == {"service:web"}
    assert set(add_check(NO_REGISTRATIONS, msgspec.structs.replace(check, id="c", name="c")).checks) == {"c"}
    with pytest.raises(InvalidError, match="reserved for the node check"):
        add_check(NO_REGISTRATIONS, msgspec.structs.replace(check, id="serfHealth", name="c"))


def test_checks_and_maintenance_added_to_a_files_service_outlive_reload_and_restart() -> None:
    file = in_file("a.toml", WEB, TCP)
    known = add_check(loaded(NO_REGISTRATIONS, file), CheckSpec(id="more", name="more", ttl_ms=1000), "web")
    known = set_maintenance(known, "web", "moving")
    assert loaded(known, file) == known
    assert loaded(from_bytes(to_bytes(known)), file) == known
    assert loaded(known) == NO_REGISTRATIONS


def test_check_id_moves_between_services_of_files() -> None:
    named = CheckSpec(id="c", name="c", tcp="h:1")
    known = loaded(NO_REGISTRATIONS, in_file("a.toml", WEB, named), in_file("b.toml", DB))
    moved = loaded(known, in_file("a.toml", WEB), in_file("b.toml", DB, named))
    assert moved.checks["c"].service_id == "db"


def test_invalid_file_is_reported_and_keeps_its_previous_definitions() -> None:
    known = loaded(NO_REGISTRATIONS, in_file("a.toml", WEB, TCP), in_file("b.toml", DB))
    wrong = in_file("a.toml", msgspec.structs.replace(WEB, port=70_000))
    changed, errors = apply_files(known, [wrong, in_file("b.toml", DB, TTL)])
    assert list(errors) == ["a.toml"]
    assert "port 70000" in errors["a.toml"]
    assert set(changed.checks) == {"service:web", "service:db"}
    assert changed.services["web"] == known.services["web"]
    unreadable, _ = apply_files(known, [in_file("b.toml", DB)], ["a.toml"])
    assert unreadable == known


def test_service_in_two_files_is_taken_from_the_first() -> None:
    changed, errors = apply_files(NO_REGISTRATIONS, [in_file("a.toml", WEB), in_file("b.toml", WEB)])
    assert changed.services["web"].file == "a.toml"
    assert errors == {"b.toml": "service web is defined in a.toml too"}


def test_check_in_a_file_may_belong_to_a_service_defined_separately() -> None:
    checks = FileContent("c.json", checks=(LocalCheck(CheckSpec(id="c", name="c", tcp="h:1"), "web"),))
    assert loaded(register(NO_REGISTRATIONS, WEB), checks).checks["c"].service_id == "web"
    changed, errors = apply_files(NO_REGISTRATIONS, [checks])
    assert errors == {"c.json": "check c belongs to service web, which is not registered"}
    assert not changed.checks


# --- containers -------------------------------------------------------------------------------------------------------


def in_container(name: str, *checks: CheckSpec, port: int = 80) -> ServiceWithChecks:
    definition = ServiceDefinition(f"container:{name}", name, port=port)
    return with_named_checks(ServiceWithChecks(definition, checks, container=name))


def test_services_follow_their_containers() -> None:
    web, db = in_container("web", TCP), in_container("db")
    own = register(NO_REGISTRATIONS, WEB, [TTL])
    known, errors = apply_containers(own, [web, db])
    assert not errors
    assert set(known.services) == {"web", "container:web", "container:db"}
    assert set(known.checks) == {"service:web", "service:container:web"}
    assert apply_containers(known, [web, db])[0] is known
    assert from_bytes(to_bytes(known)) == known
    assert loaded(known, in_file("a.toml", DB)).services.keys() == {*known.services, "db"}

    moved, _ = apply_containers(known, [in_container("web", port=81), db])
    assert moved.services["container:web"].definition.port == 81
    assert set(moved.checks) == {"service:web"}
    kept = set_maintenance(set_maintenance(known, "container:web", "new disk"), "web", "new disk")
    stopped, _ = apply_containers(kept, [])
    assert replace(stopped, kept_maintenance={}) == set_maintenance(own, "web", "new disk")
    assert stopped.kept_maintenance == {"container:web": KeptMaintenance("web", "new disk")}


def test_container_is_refused_on_an_id_conflict_or_at_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    web = in_container("web", msgspec.structs.replace(TCP, id="mine"))
    known = register(NO_REGISTRATIONS, WEB, [msgspec.structs.replace(TTL, id="mine")])
    assert apply_containers(known, [web]) == (known, {"web": "check id mine is in use by service web"})
    monkeypatch.setattr(registrations, "MAX_SERVICES", 1)
    assert apply_containers(known, [in_container("db")]) == (
        known,
        {"db": "this agent has 1 services, which is its limit"},
    )
    taken = register(NO_REGISTRATIONS, ServiceDefinition("container:web", "web"))
    assert apply_containers(taken, [web]) == (
        taken,
        {"web": "service container:web is registered by a program already"},
    )


# --- on disk ----------------------------------------------------------------------------------------------------------


def test_registrations_by_request_survive_a_restart() -> None:
    known = add_check(
        register(NO_REGISTRATIONS, WEB, [TCP, TTL], token="secret", later={"new": ("a",)}),
        CheckSpec(id="disk", name="disk", ttl_ms=1000),
    )
    known = set_maintenance(known, "", "rebuilt")
    assert from_bytes(to_bytes(known)) == known


def test_registrations_of_version_0_1_are_read() -> None:
    saved = b"""{"version": 1, "services": [{"definition": ["web", "web", [], "", 80], "checks":
        [["service:web", "home", "http://127.0.0.1/", "GET", {}, "", false, "", 0, 10000, 10000, 0, 0, "critical", ""]]}]}"""
    known = from_bytes(saved)
    assert known.services["web"].definition == WEB
    assert known.checks["service:web"].spec == CheckSpec("service:web", "home", "http://127.0.0.1/")


@pytest.mark.parametrize(("saved", "complaint"), [(b"{", "can't be read"), (b'{"version": 99}', "newer version")])
def test_unreadable_or_newer_registrations_are_refused(saved: bytes, complaint: str) -> None:
    with pytest.raises(StorageError, match=complaint):
        from_bytes(saved)


def test_holders_whose_checks_differ_only_in_a_condition_have_different_digests() -> None:
    requests = (
        RegisterService(WEB, (TTL, CheckSpec(http="http://h/", expect_text=text)), holder="a")
        for text in ("", "a", "b")
    )
    assert len({join(NO_REGISTRATIONS, request, set(), 0).services["web"].digest for request in requests}) == 3
