"""Which services a container's labels define, and at which addresses. Each container varies a recorded inspection."""

import contextlib
import json
from typing import Any

import msgspec
import pytest

from coordd.errors import ConfigError
from coordd.messages.check import CheckSpec
from coordd_agent.checks import http
from coordd_agent.checks.network import Network as CheckNetwork
from coordd_agent.containers import inventory
from coordd_agent.containers.addresses import HOST
from coordd_agent.containers.inventory import Host, Snapshot, Wanted, wanted_services
from coordd_agent.containers.labels import Description
from coordd_agent.containers.replies import Container, Network, read_inspection, read_summaries
from coordd_agent.services.registrations import ServiceWithChecks
from tests.compat.engines.hosts import HOST_ADDRESS
from tests.compat.engines.replay import recording_of, state_of
from tests.support.check_targets import answering, listening, refusing

Ports = dict[str, list[dict[str, str]] | None]


def on(*bindings: tuple[str, int]) -> list[dict[str, str]]:
    return [{"HostIp": ip, "HostPort": str(port)} for ip, port in bindings]


NETWORKS = {"back": Network("bridge", is_internal=True)}
PUBLISHED: Ports = {"8080/tcp": on(("0.0.0.0", 32768), ("::", 32768))}
TWO: Ports = PUBLISHED | {"9090/tcp": on(("", 32769))}


def inspection(labels: dict[str, str] | None, ports: Ports | None = None, **parts: dict[str, Any]) -> dict[str, Any]:
    """Return Docker's inspection of a container, with the given fields of its parts replaced."""
    reply = state_of(recording_of("docker"), "two start", "web1").inspection | {"Name": "/web-1"}
    reply["Config"] |= {"Labels": labels, "ExposedPorts": {port: {} for port in ports or ()}}
    reply["NetworkSettings"]["Ports"] = ports
    reply["NetworkSettings"]["Networks"]["bridge"]["IPAddress"] = "172.17.0.2"
    for name, fields in parts.items():
        reply[name] |= fields
    return reply


def container(reply: dict[str, Any], *, reads_environment: bool = False) -> Container:
    parsed = read_inspection(json.dumps(reply).encode(), reads_environment=reads_environment)
    assert parsed is not None
    return parsed


def wanted(*containers: Container, ipv6: str | None = None, is_podman_4: bool = False) -> Wanted:
    host = Host(NETWORKS, HOST_ADDRESS, ipv6, is_podman_4)
    return wanted_services(Snapshot({each.id: each for each in containers}, {}, host), {})


def description(*given: Any, ipv6: str | None = None, reads_environment: bool = False, **parts: Any) -> Description:
    parsed = container(inspection(*given, **parts), reads_environment=reads_environment)
    described = wanted(parsed, ipv6=ipv6).described.get("web-1")
    return described.description if described else Description()


def services(*given: Any, **more: Any) -> dict[str, ServiceWithChecks]:
    found, error = description(*given, **more)
    if error:
        raise ConfigError(error)
    return {service.definition.name: service for service in found}


def reached(by_name: dict[str, ServiceWithChecks]) -> dict[str, tuple[str, int]]:
    return {name: (service.definition.address, service.definition.port) for name, service in by_name.items()}


def networks(**addresses: str) -> dict[str, Any]:
    endpoints = {name: {"GlobalIPv6Address" if ":" in ip else "IPAddress": ip} for name, ip in addresses.items()}
    return {"NetworkSettings": {"Networks": endpoints}}


def mode(name: str, *exposed: str) -> dict[str, Any]:
    config = {"Config": {"ExposedPorts": {port: {} for port in exposed}}} if exposed else {}
    return {"HostConfig": {"NetworkMode": name}, **networks(), **config}


@pytest.mark.parametrize(
    "labels",
    [
        {
            "coordd.name": "web",
            "coordd.port": "8080",
            "coordd.tags": "blue, v2",
            "coordd.meta.rack": "7",
            "coordd.check.http": "/health",
            "coordd.check.interval": "5s",
        },
        {
            "SERVICE_NAME": "web",
            "SERVICE_TAGS": "blue,v2",
            "SERVICE_RACK": "7",
            "SERVICE_8080_CHECK_HTTP": "/health",
            "SERVICE_CHECK_INTERVAL": "5s",
        },
    ],
)
def test_labels_define_a_service_and_its_check(labels: dict[str, str]) -> None:
    web = services(labels, PUBLISHED)["web"]
    assert (web.definition.id, web.container) == ("container:web-1:8080", "web-1")
    assert (web.definition.address, web.definition.port) == ("", 32768)
    assert (web.definition.tags, web.definition.meta) == (("blue", "v2"), {"rack": "7"})
    check = CheckSpec(http="http://localhost:32768/health", interval_ms=5_000)
    assert web.checks == (
        msgspec.structs.replace(check, id="service:container:web-1:8080", name="Service 'web' check"),
    )


@pytest.mark.parametrize(
    ("ports", "more", "expected"),
    [
        (PUBLISHED, {}, ("", 32768)),
        ({"8080/tcp": on(("10.0.0.5", 80))}, {}, ("10.0.0.5", 80)),
        ({"8080/tcp": on(("127.0.0.1", 80))}, {}, ("172.17.0.2", 8080)),
        ({"8080/tcp": on(("::1", 80), ("", 81))}, {}, ("", 81)),
        ({"8080/tcp": on(("::", 80))}, {}, ("172.17.0.2", 8080)),
        ({"8080/tcp": on(("::", 80))}, {"ipv6": "2001:db8::1"}, ("2001:db8::1", 80)),
        ({"8080/tcp": on(("::", 80), ("0.0.0.0", 81))}, {"ipv6": "2001:db8::1"}, ("", 81)),
        ({"8080/tcp": on(("0.0.0.0", 81), ("::", 80))}, {"ipv6": HOST}, ("", 80)),
        ({"8080/tcp": None}, {}, ("172.17.0.2", 8080)),
        (None, {}, ("172.17.0.2", 8080)),
        (None, mode("host"), ("", 8080)),
        (PUBLISHED, mode("pasta"), ("", 32768)),
        (PUBLISHED, mode("slirp4netns:allow_host_loopback=true"), ("", 32768)),
        (None, networks(ingress="10.0.0.3", jobs="10.0.1.3"), ("10.0.1.3", 8080)),
        (None, networks(front="10.0.0.3", back="10.0.1.3", db="10.0.2.3"), ("10.0.2.3", 8080)),
        (None, networks(six="fd00::2"), ("fd00::2", 8080)),
    ],
)
def test_address_and_port_are_reachable_from_other_hosts(
    ports: Ports, more: dict[str, Any], expected: tuple[str, int]
) -> None:
    by_name = services({"coordd.name": "web", "coordd.port": "8080", "coordd.check.tcp": "true"}, ports, **more)
    assert reached(by_name) == {"web": expected}
    own = HOST_ADDRESS if more == mode("host") else "localhost"
    host = f"[{expected[0]}]" if ":" in expected[0] else expected[0] or own
    assert by_name["web"].checks[0].tcp == f"{host}:{expected[1]}"


@pytest.mark.parametrize(
    ("labels", "expected"),
    [
        ({"coordd.name": "web"}, {"web-8080": 32768, "web-9090": 32769}),
        ({"coordd.name": "web", "coordd.port": "9090"}, {"web": 32769}),
        ({"coordd.8080.name": "web", "coordd.9090.name": "admin"}, {"web": 32768, "admin": 32769}),
        ({"coordd.name": "web", "coordd.port": "8080", "coordd.9090.name": "admin"}, {"web": 32768, "admin": 32769}),
        ({"coordd.9090.name": "admin"}, {"admin": 32769}),
        ({"SERVICE_NAME": "web", "SERVICE_9090_NAME": "admin"}, {"web-8080": 32768, "admin": 32769}),
        ({"SERVICE_NAME": "web", "SERVICE_9090_IGNORE": "1"}, {"web-8080": 32768}),
        ({"SERVICE_NAME": "web", "SERVICE_IGNORE": "1"}, {}),
        ({"SERVICE_NAME": "old", "coordd.name": "new", "coordd.port": "8080"}, {"new": 32768}),
        ({"maintainer": "ann"}, {}),
        (None, {}),
    ],
)
def test_several_ports_are_several_services(labels: dict[str, str], expected: dict[str, int]) -> None:
    by_name = services(labels, TWO)
    assert {name: port for name, (_, port) in reached(by_name).items()} == expected
    assert len({service.definition.id for service in by_name.values()}) == len(expected)


def test_unpublished_port_counts_only_if_none_is_published() -> None:
    assert list(services({"coordd.name": "web"}, PUBLISHED | {"9090/tcp": None})) == ["web"]
    assert reached(services({"coordd.name": "web"}, {"9090/tcp": None})) == {"web": ("172.17.0.2", 9090)}
    assert reached(services({"coordd.name": "job"})) == {"job": ("172.17.0.2", 0)}


@pytest.mark.parametrize(
    ("labels", "error"),
    [
        ({"coordd.port": "80"}, "no label names the service: add coordd.name"),
        ({"coordd.name": "web", "coordd.port": "http"}, "port = 'http': must be a port number"),
        ({"coordd.name": "web", "coordd.port": "99999"}, "port = 99999: must be a whole number from 0 to 65535"),
        ({"coordd.name": "web", "coordd.tag": "blue"}, "tag is not a known setting"),
        ({"coordd.name": "web", "coordd.ports": "http=8080"}, "labels can't define named ports"),
        ({"coordd.name": "web", "coordd.weight_passing": "0"}, "weight_passing = 0: must be"),
        ({"coordd.name": "web", "coordd.check.http": "health"}, r"checks\[0\].http = 'health': must be a URL"),
        (
            {"coordd.name": "web", "coordd.check.tcp": "true", "coordd.check.interval": "soon"},
            "check.interval = 'soon': ",
        ),
        ({"coordd.name": "web", "coordd.check.script": "'"}, "check.script = "),
        ({"coordd.name": "web", "SERVICE_CHECK_HTPP": "/"}, "htpp is not a known setting"),
    ],
)
def test_invalid_label_is_named_in_the_error(labels: dict[str, str], error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        services(labels)


def test_script_is_split_as_in_a_shell() -> None:
    web = services({"coordd.name": "web", "coordd.check.script": "/bin/check --name 'a b'"})["web"]
    assert web.checks[0].script == ("/bin/check", "--name", "a b")


@pytest.mark.parametrize(
    ("labels", "expected"),
    [
        ({"HTTPS": "/health"}, {"http": "https://localhost:32768/health"}),
        ({"HTTP": "/", "DEREGISTER_AFTER": "10m"}, {"deregister_critical_service_after_ms": 600_000}),
        ({"TCP": "1", "INTERVAL": "5s"}, {"tcp": "localhost:32768", "interval_ms": 5_000}),
        ({"GRPC": "1", "GRPC_USE_TLS": "1"}, {"grpc": "localhost:32768", "tls": True}),
        ({"HTTP": "/a", "TCP": "1"}, {"http": "http://localhost:32768/a", "tcp": ""}),
        (
            {"SCRIPT": "nc $SERVICE_IP $SERVICE_PORT | grep OK"},
            {"script": ("sh", "-c", "nc localhost 32768 | grep OK")},
        ),
        ({"CMD": "a 'b c'"}, {"script": ("docker", "exec", "web-1", "sh", "-c", "a 'b c'")}),
        ({"TTL": "30s"}, {"ttl_ms": 30_000}),
        ({"TIMEOUT": "2s"}, None),
    ],
)
def test_registrator_check_labels_are_supported(labels: dict[str, str], expected: dict[str, Any] | None) -> None:
    given = {f"SERVICE_CHECK_{name}": text for name, text in labels.items()}
    checks = services({"SERVICE_NAME": "web", **given}, PUBLISHED)["web"].checks
    assert len(checks) == (expected is not None)
    for name, value in (expected or {}).items():
        assert getattr(checks[0], name) == value


@pytest.mark.parametrize("label", ["SERVICE_CHECK_HTTP", "SERVICE_8080_CHECK_TCP", "coordd.check.http"])
def test_empty_check_label_is_refused(label: str) -> None:
    with pytest.raises(ConfigError, match="empty"):
        services({"SERVICE_NAME": "web", label: ""}, PUBLISHED)


@pytest.mark.parametrize(
    ("other", "count"), [("SERVICE_CHECK_HTTP", 0), ("SERVICE_CHECK_TCP", 1), ("coordd.check.http", 1)]
)
def test_empty_registrator_label_may_override_a_general_check_or_accompany_another(other: str, count: int) -> None:
    web = services({"SERVICE_NAME": "web", "SERVICE_8080_CHECK_HTTP": "", other: "/"}, PUBLISHED)["web"]
    assert len(web.checks) == count


def test_registrator_labels_allow_escaped_commas_and_treat_region_as_metadata() -> None:
    labels = {"SERVICE_NAME": "web", "SERVICE_TAGS": r"rule=a\,b, blue", "SERVICE_REGION": "us2"}
    web = services(labels, PUBLISHED)["web"]
    assert (web.definition.tags, web.definition.meta, web.later) == (("rule=a,b", "blue"), {"region": "us2"}, {})


def test_port_with_tcp_and_udp_gives_two_services() -> None:
    both = {"8080/udp": on(("", 32781))} | PUBLISHED
    tcp, udp = description({"coordd.name": "dns", "coordd.check.tcp": "true"}, both).services
    assert [(service.definition.id, service.definition.port, service.definition.tags) for service in (tcp, udp)] == [
        ("container:web-1:8080", 32768, ()),
        ("container:web-1:8080:udp", 32781, ("udp",)),
    ]
    assert [[check.tcp for check in service.checks] for service in (tcp, udp)] == [["localhost:32768"], [""]]
    assert udp.checks[0].alias == tcp.definition.id
    assert [service.checks for service in description({"coordd.name": "dns"}, both).services] == [(), ()]
    labels = {"coordd.name": "dns", "coordd.check.udp": "true", "coordd.check.status": "passing"}
    tcp, udp = description(labels, both).services
    assert [(check.alias, check.status) for check in tcp.checks] == [(udp.definition.id, "passing")]


@pytest.mark.parametrize(
    ("general", "own", "expected"),
    [
        ({"http": "/", "interval": "5s"}, {"tcp": "true"}, CheckSpec(tcp="localhost:32769", interval_ms=5_000)),
        ({"http": "/", "body": "a"}, {"ttl": "5s"}, CheckSpec(ttl_ms=5_000)),
        ({"grpc": "true", "tls": "true"}, {"tcp": "true"}, CheckSpec(tcp="localhost:32769", tls=True)),
        ({"http": "/"}, {"interval": "5s"}, CheckSpec(http="http://localhost:32769/", interval_ms=5_000)),
        ({"http": "/"}, {"http": "", "tcp": "true"}, CheckSpec(tcp="localhost:32769")),
        ({"http": "/", "expect_text": "UP"}, {"tcp": "h:1"}, CheckSpec(tcp="h:1")),
        (
            {"http": "http://h/", "expect_status": "200,401"},
            {"expect_text": "true", "reject_text": "a, b"},
            CheckSpec(http="http://h/", expect_status="200,401", expect_text="true", reject_text="a, b"),
        ),
        ({"alias": "db"}, {"alias_node": "n"}, CheckSpec(alias="db", alias_node="n")),
    ],
)
def test_ports_kind_of_check_replaces_the_general_one(
    general: dict[str, str], own: dict[str, str], expected: CheckSpec
) -> None:
    labels = {f"coordd.check.{name}": text for name, text in general.items()}
    labels |= {f"coordd.9090.check.{name}": text for name, text in own.items()}
    (check,) = services({"coordd.name": "web"} | labels, TWO)["web-9090"].checks
    assert msgspec.structs.replace(check, id="", name="") == expected


@pytest.mark.parametrize(
    ("label", "text", "exposed", "target"),
    [
        ("coordd.check.tcp", "true", ("53/udp", "9090/tcp", "8080/tcp"), "192.0.2.1:8080"),
        ("coordd.check.udp", "true", ("22/tcp", "53/udp"), "192.0.2.1:53"),
        ("coordd.check.tcp", "true", ("22/tcp", "80/tcp"), "192.0.2.1:22"),
        ("coordd.check.http", "/", ("22/tcp", "80/tcp"), "http://192.0.2.1:80/"),
        ("SERVICE_CHECK_HTTPS", "/", ("80/tcp", "443/tcp"), "https://192.0.2.1:443/"),
    ],
)
def test_plain_name_is_checked_at_an_exposed_port(label: str, text: str, exposed: tuple[str, ...], target: str) -> None:
    web = services({"coordd.name": "web", label: text}, **mode("host", *exposed))["web"]
    assert (web.definition.port, [check.tcp or check.udp or check.http for check in web.checks]) == (0, [target])


@pytest.mark.parametrize("exposed", [None, "404 Not Found"])
async def test_program_at_the_default_port_does_not_pass_a_containers_check(
    monkeypatch: pytest.MonkeyPatch, exposed: str | None
) -> None:
    async with contextlib.AsyncExitStack() as stack:
        port, default_port = [
            await stack.enter_async_context(listening(answering(reply))) if reply else stack.enter_context(refusing())
            for reply in (exposed, "200 OK")
        ]
        monkeypatch.setitem(http._DEFAULT_PORTS, "http", default_port)
        labels = {"coordd.name": "web", "coordd.address": "127.0.0.1", "coordd.check.http": "/"}
        (check,) = services(labels, **mode("host", f"{port}/tcp", "65535/tcp"))["web"].checks
        with contextlib.nullcontext() if exposed else pytest.raises(OSError, match="refused"):
            assert (await http.http(check, CheckNetwork(allow_link_local=False))).status == "critical"


@pytest.mark.parametrize(
    ("labels", "target"),
    [({}, f"{HOST_ADDRESS}:8080"), ({"coordd.address": "10.0.0.9"}, "10.0.0.9:8080")],
)
def test_container_on_the_hosts_network_is_checked_at_its_registered_address(
    labels: dict[str, str], target: str
) -> None:
    web = services({"coordd.name": "web", "coordd.check.tcp": "true"} | labels, **mode("host", "8080/tcp"))["web"]
    assert [check.tcp for check in web.checks] == [target]


@pytest.mark.parametrize("bound", [on(("", 53)), None])
@pytest.mark.parametrize("tags", ["a", "a,udp"])
def test_udp_port_has_the_tag_once(bound: list[dict[str, str]] | None, tags: str) -> None:
    dns = services({"coordd.name": "dns", "coordd.tags": tags}, {"53/udp": bound})["dns"].definition
    assert (dns.id, dns.tags) == ("container:web-1:53", ("a", "udp"))


def test_label_selects_a_network_for_all_ports_or_one() -> None:
    two = networks(a="10.0.0.3", back="10.0.1.3")
    labels = {"coordd.8080.name": "web", "coordd.9090.name": "admin"}
    assert reached(services(labels | {"coordd.network": "back"}, TWO, **two))["web"] == ("10.0.1.3", 8080)
    assert reached(services(labels | {"coordd.9090.network": "a"}, TWO, **two)) == {
        "web": ("", 32768),
        "admin": ("10.0.0.3", 9090),
    }
    assert description(labels | {"coordd.network": "b"}, TWO, **two) == (
        (),
        "network = 'b': the container is only connected to a, back",
    )


@pytest.mark.parametrize("name", ["none", "bridge", "ns:/run/netns/a", "container:gone", "slirp4netns", "unheard-of"])
def test_container_without_an_address_does_not_get_the_hosts(name: str) -> None:
    labels = {"coordd.name": "web", "coordd.port": "9000"}
    found, error = description(labels, PUBLISHED, **mode(name))
    assert (found, error.partition(":")[0]) == ((), "port 9000 can't be reached")
    assert reached(services(labels | {"coordd.address": "10.0.0.9"}, **mode(name))) == {"web": ("10.0.0.9", 9000)}


def test_unreachable_port_leaves_the_others_registered() -> None:
    found, error = description({"coordd.8080.name": "web", "coordd.9090.name": "admin"}, PUBLISHED, **mode("pasta"))
    assert [service.definition.name for service in found] == ["web"]
    assert error.startswith("port 9090 can't be reached")


def test_host_network_uses_exposed_ports_and_keeps_the_plain_name() -> None:
    web = {"coordd.name": "web"}
    assert reached(services(web, **mode("host"))) == {"web": ("", 0)}
    assert reached(services(web, **mode("host", "80/tcp"))) == {"web": ("", 80)}
    assert reached(services(web, **mode("host", "80/tcp", "443/tcp"))) == {
        "web": ("", 0),
        "web-80": ("", 80),
        "web-443": ("", 443),
    }


def test_only_labelled_port_on_the_host_network_keeps_the_plain_name() -> None:
    labels = {"SERVICE_NAME": "web", "SERVICE_8080_CHECK_HTTP": "/health"}
    assert reached(services(labels, **mode("host", "80/tcp"))) == {"web": ("", 8080), "web-80": ("", 80)}


@pytest.mark.parametrize("exposed", ["33060-33061/tcp", "9" * 30 + "/tcp", "${PORT}/tcp"])
def test_unusual_exposed_port_is_skipped(exposed: str) -> None:
    """Docker takes the exposed ports of an image or of Compose as they are. Buildah writes ranges."""
    config = {"ExposedPorts": {"8080/tcp": {}, exposed: {}}}
    parsed = container(inspection({"coordd.name": "web"}, PUBLISHED | {"0/tcp": None}, Config=config))
    assert parsed.exposed_ports == ((8080, "tcp"),)
    assert inventory.Inventory().record(parsed.id, parsed)
    assert [service.definition.port for service in wanted(parsed).described["web-1"].description.services] == [32768]


def test_routed_port_is_not_published() -> None:
    """Docker 27 documents this reply for a network whose gateway mode is `routed`."""
    web, routed = {"coordd.name": "web"}, [{"HostIp": "::", "HostPort": ""}]
    assert reached(services(web, {"80/tcp": on(("0.0.0.0", 8080)) + routed}, ipv6=HOST)) == {"web": ("", 8080)}
    assert reached(services(web, {"80/tcp": routed}, ipv6=HOST)) == {"web": ("172.17.0.2", 80)}


def test_huge_range_of_ports_is_refused() -> None:
    ports: Ports = {f"{port}/udp": on(("", port)) for port in range(10_000, 15_000)}
    assert description({"coordd.name": "rtp"}, ports).error.endswith("choose one with coordd.port")


@pytest.mark.parametrize(
    ("part", "field"),
    [("HostConfig", "NetworkMode"), ("NetworkSettings", "Networks"), ("NetworkSettings", "Ports"), ("State", "Status")],
)
def test_missing_field_is_an_error_and_no_default(part: str, field: str) -> None:
    reply = inspection({"coordd.name": "web"})
    del reply[part][field]
    with pytest.raises(ValueError, match=f"missing required field `{field}`"):
        container(reply)


def test_network_is_shared_through_a_chain_of_containers() -> None:
    vpn = container(inspection(None, PUBLISHED) | {"Id": "a1", "Name": "/vpn"})
    middle = container(inspection(None, **mode("container:vpn")) | {"Id": "b2", "Name": "/middle"})
    guest = container(inspection({"coordd.name": "web", "coordd.port": "8080"}, **mode("container:b2")))
    (web,) = wanted(vpn, middle, guest).described["web-1"].description.services
    assert web.definition.port == 32768
    circle = msgspec.structs.replace(vpn, network_mode="container:web-1")
    assert "which is not running" in wanted(circle, middle, guest).errors["web-1"]


@pytest.mark.parametrize(
    ("is_podman_4", "restarts", "is_reached"), [(True, 1, True), (True, 0, False), (False, 1, False)]
)
def test_only_podman_4s_restart_policy_keeps_a_shared_network(
    is_podman_4: bool, restarts: int, is_reached: bool
) -> None:
    owner = inspection(None, State={"StartedAt": "2099-01-01T00:00:00Z"})
    owner |= {"Id": "a1", "Name": "/vpn", "RestartCount": restarts}
    guest = container(inspection({"coordd.name": "web"}, **mode("container:a1")))
    assert (not wanted(container(owner), guest, is_podman_4=is_podman_4).errors) == is_reached


@pytest.mark.parametrize(
    ("health", "statuses"), [("starting", ["critical"]), ("unhealthy", ["critical"]), ("healthy", []), ("", [])]
)
def test_container_is_critical_until_it_is_healthy(health: str, statuses: list[str]) -> None:
    web = services({"coordd.name": "web"}, PUBLISHED, State={"Health": {"Status": health}})["web"]
    assert [check.status for check in web.checks] == statuses


def test_environment_is_read_only_on_request_and_labels_win() -> None:
    config = {"Env": ["PATH=/bin", "SERVICE_NAME=old", "SERVICE_TAGS=a=b", "SERVICE_EMPTY="]}
    assert services(None, PUBLISHED, Config=config) == {}
    assert services({"SERVICE_NAME": "web"}, PUBLISHED, Config=config)["web"].definition.tags == ()
    web = services({"SERVICE_NAME": "web"}, PUBLISHED, Config=config, reads_environment=True)["web"].definition
    assert (web.tags, web.meta) == (("a=b",), {})
    assert services(None, PUBLISHED, Config={"Env": ["SERVICE_KEY=secret"]}, reads_environment=True) == {}


def test_environment_is_not_published_for_a_container_without_registrators_name() -> None:
    config = {"Env": ["SERVICE_PASSWORD=secret"]}
    web = services({"coordd.name": "web"}, PUBLISHED, Config=config, reads_environment=True)["web"]
    assert web.definition.meta == {}


def test_malformed_row_is_inspected_and_hides_no_other() -> None:
    state = state_of(recording_of("docker"), "two start", "web1")
    assert state.row is not None
    summaries = read_summaries(json.dumps([state.row | {"Names": 7}, state.row]).encode(), b"[]")
    assert [summary.agrees_with(container(state.inspection)) for summary in summaries] == [False, True]


def test_unchanged_container_is_not_described_again(monkeypatch: pytest.MonkeyPatch) -> None:
    web = container(inspection({"coordd.name": "web"}))
    first = wanted(web)
    monkeypatch.delattr(inventory, "describe")
    assert (
        wanted_services(Snapshot({web.id: web}, {}, Host(NETWORKS, HOST_ADDRESS, None, False)), first.described)
        == first
    )
