"""Services from container labels, and their registration as containers start and stop."""

import asyncio
import contextlib
import json
import logging
import tempfile
from collections.abc import AsyncIterator, Iterable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

import msgspec
import pytest

from coordd.errors import ConfigError, DeniedError
from coordd.messages.check import CheckSpec
from coordd.messages.command import ServiceDefinition
from coordd_agent.services import container_engine, containers
from coordd_agent.services.container_engine import ContainerEngine
from coordd_agent.services.containers import describe_all, read_containers, services_of
from coordd_agent.services.persistence import Persistence
from coordd_agent.services.registrar import Registrar
from coordd_agent.services.registrations import ServiceWithChecks, register
from coordd_agent.services.registry import Registry
from coordd_agent.services.services_files import Files, read_files
from tests.support.waiting import eventually
from tests.unit.agent.support.tasks import running

PUBLISHED = [{"PrivatePort": 8080, "PublicPort": 32768, "IP": "0.0.0.0", "Type": "tcp"}]
TWO = [*PUBLISHED, {"PrivatePort": 9090, "PublicPort": 32769, "Type": "tcp"}]


def row(labels: dict[str, str] | None, ports: list[dict[str, Any]] | None = None, **more: Any) -> dict[str, Any]:
    """Return a container as Docker's API lists it."""
    networks = {"Networks": {"bridge": {"IPAddress": "172.17.0.2", "GlobalIPv6Address": ""}}}
    given = {"Names": ["/web-1"], "State": "running", "Labels": labels, "Ports": ports, "NetworkSettings": networks}
    return given | more


def services(*given: Any, **more: Any) -> dict[str, ServiceWithChecks]:
    parsed, errors = read_containers(json.dumps([row(*given, **more)]).encode())
    assert not errors
    return {service.definition.name: service for container in parsed for service in services_of(container)}


def reached(by_name: dict[str, ServiceWithChecks]) -> dict[str, tuple[str, int]]:
    return {name: (service.definition.address, service.definition.port) for name, service in by_name.items()}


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
        ([{"PrivatePort": 8080, "PublicPort": 80, "IP": "10.0.0.5"}], {}, ("10.0.0.5", 80)),
        ([{"PrivatePort": 8080, "PublicPort": 80, "IP": "127.0.0.1"}], {}, ("172.17.0.2", 8080)),
        ([{"PrivatePort": 8080}], {}, ("172.17.0.2", 8080)),
        (None, {}, ("172.17.0.2", 8080)),
        ([], {"NetworkSettings": {"Networks": None}}, ("", 8080)),
        (
            None,
            {"NetworkSettings": {"Networks": {"ingress": {"IPAddress": "10.0.0.3"}, "b": {"IPAddress": "10.0.1.3"}}}},
            ("10.0.1.3", 8080),
        ),
        (None, {"NetworkSettings": {"Networks": {"six": {"GlobalIPv6Address": "fd00::2"}}}}, ("fd00::2", 8080)),
    ],
)
def test_address_and_port_are_reachable_from_other_hosts(
    ports: list[dict[str, Any]], more: dict[str, Any], expected: tuple[str, int]
) -> None:
    by_name = services({"coordd.name": "web", "coordd.port": "8080", "coordd.check.tcp": "true"}, ports, **more)
    assert reached(by_name) == {"web": expected}
    host = f"[{expected[0]}]" if ":" in expected[0] else expected[0] or "localhost"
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
    assert list(services({"coordd.name": "web"}, [*PUBLISHED, {"PrivatePort": 9090}])) == ["web"]
    assert reached(services({"coordd.name": "web"}, [{"PrivatePort": 9090}])) == {"web": ("172.17.0.2", 9090)}
    assert reached(services({"coordd.name": "job"})) == {"job": ("172.17.0.2", 0)}


@pytest.mark.parametrize(
    ("labels", "error"),
    [
        ({"coordd.port": "80"}, "no label names the service: add coordd.name"),
        ({"coordd.name": "web", "coordd.port": "http"}, "port = 'http': must be a port number"),
        ({"coordd.name": "web", "coordd.port": "99999"}, "port = 99999: must be a whole number from 0 to 65535"),
        ({"coordd.name": "web", "coordd.tag": "blue"}, "tag is not a known setting"),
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


def test_registrator_labels_allow_escaped_commas_and_treat_region_as_metadata() -> None:
    labels = {"SERVICE_NAME": "web", "SERVICE_TAGS": r"rule=a\,b, blue", "SERVICE_REGION": "us2"}
    web = services(labels, PUBLISHED)["web"]
    assert (web.definition.tags, web.definition.meta, web.later) == (("rule=a,b", "blue"), {"region": "us2"}, {})


def test_port_with_tcp_and_udp_gives_two_services() -> None:
    both = [PUBLISHED[0] | {"PublicPort": 32781, "Type": "udp"}, *PUBLISHED]
    (container,), _ = read_containers(
        json.dumps([row({"coordd.name": "dns", "coordd.check.tcp": "true"}, both)]).encode()
    )
    tcp, udp = services_of(container)
    assert [(service.definition.id, service.definition.port, service.definition.tags) for service in (tcp, udp)] == [
        ("container:web-1:8080", 32768, ()),
        ("container:web-1:8080:udp", 32781, ("udp",)),
    ]
    assert [[check.tcp for check in service.checks] for service in (tcp, udp)] == [["localhost:32768"], []]


def test_container_in_a_shared_network_namespace_uses_its_owners_address() -> None:
    nowhere = {"NetworkSettings": {"Networks": {}}}
    vpn = row(None, PUBLISHED, Names=["/vpn"], Id="5f0c")
    for port, expected in (("8080", ("", 32768)), ("7000", ("172.17.0.2", 7000))):
        guest = row(
            {"coordd.name": "web", "coordd.port": port}, HostConfig={"NetworkMode": "container:5f0c"}, **nowhere
        )
        (container,), _ = read_containers(json.dumps([vpn, guest]).encode())
        (web,) = services_of(container)
        assert (web.definition.address, web.definition.port) == expected


def test_unhealthy_container_is_critical() -> None:
    def statuses(status: str) -> list[str]:
        return [check.status for check in services({"coordd.name": "web"}, PUBLISHED, Status=status)["web"].checks]

    assert statuses("Up 5 minutes (unhealthy)") == ["critical"]
    assert statuses("Up 5 minutes (healthy)") == statuses("Up 5 minutes") == []


def test_malformed_and_stopped_containers_are_skipped() -> None:
    malformed = row({"coordd.name": "odd"}, Names=7)
    stopped, paused = (row({"coordd.name": "web"}, Names=[f"/{state}"], State=state) for state in ("exited", "paused"))
    linked = row({"coordd.name": "web"}, Names=["/other/alias", "/own"])
    parsed, errors = read_containers(json.dumps([malformed, stopped, paused, linked]).encode())
    assert [container.name for container in parsed] == ["own"]
    assert list(errors) == ["number 0"]


def test_unchanged_container_is_not_validated_again() -> None:
    def listed(name: str) -> bytes:
        return json.dumps([row({"coordd.name": name}), row({"coordd.nmae": "x"}, Names=["/odd"])]).encode()

    first, _ = describe_all(listed("web"), {})
    assert first["odd"].error.startswith("no label names the service")
    again, _ = describe_all(listed("web"), first)
    assert all(again[name] is first[name] for name in ("web-1", "odd"))
    changed, _ = describe_all(listed("db"), first)
    assert changed["web-1"].services[0].definition.name == "db"


def test_container_limit_keeps_the_oldest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(containers, "MAX_CONTAINERS", 2)
    rows = [row({"coordd.name": "web"}, Names=[f"/c{created}"], Created=created) for created in (4, 3, 2, 1)]
    parsed, errors = read_containers(json.dumps(rows).encode())
    assert [container.name for container in parsed] == ["c1", "c2"]
    assert list(errors) == ["c3"]


# --- following a container engine ---


WEB, DB = "container:web:80", "container:db:80"


class FakeDocker:
    """Serves the part of Docker's API that the agent uses, on a Unix socket."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.containers: dict[str, dict[str, Any]] = {}
        self.lists = 0
        self.status = "200 OK"
        self.content: bytes | None = None
        """Replaces the list of containers in responses."""
        self._events: set[asyncio.StreamWriter] = set()

    def run(self, name: str, **labels: str) -> None:
        """Start a container."""
        described = {"coordd.name": name, "coordd.port": "80"} | {
            f"coordd.{key.replace('__', '.')}": text for key, text in labels.items()
        }
        self.containers[name] = row(described, Names=[f"/{name}"])
        self.send_event()

    def stop(self, name: str) -> None:
        del self.containers[name]
        self.send_event()

    def send_event(self) -> None:
        for writer in self._events:
            writer.write(b'{"Type":"container"}\n')

    @contextlib.asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        server = await asyncio.start_unix_server(self._answer, self.path)
        try:
            yield
        finally:
            server.close()
            for writer in self._events:
                writer.close()
            await eventually(lambda: not self._events)
            self.path.unlink(missing_ok=True)

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = (await reader.readuntil(b"\r\n\r\n")).decode()
        version = "Api-Version: 1.44\r\n" if request.startswith("GET /_ping ") else ""
        writer.write(f"HTTP/1.0 {self.status}\r\nContent-Type: application/json\r\n{version}\r\n".encode())
        if request.startswith("GET /v1.44/events?"):
            # Docker and Podman name the exit event differently.
            assert {"die", "died"} <= set(
                json.loads(parse_qs(request.split()[1].partition("?")[2])["filters"][0])["event"]
            )
            self._events.add(writer)
            with contextlib.suppress(OSError):  # the agent may disconnect during an event
                await reader.read()
            self._events.discard(writer)
        elif not version:
            assert request.startswith("GET /v1.44/containers/json HTTP/1.0\r\n")
            self.lists += 1
            writer.write(json.dumps(list(self.containers.values())).encode() if self.content is None else self.content)
        writer.close()


class ContainerRegistration:
    """The parts of an agent that registration needs."""

    def __init__(self, data: Path, files: Files | None = None) -> None:
        self.registry = Registry()
        self.persistence = Persistence(data)
        self.registrar = Registrar(self.registry, self.persistence, None, files or Files([], {}))

    @property
    def services(self) -> set[str]:
        return set(self.registry.services)

    @contextlib.asynccontextmanager
    async def following(self, socket: Path | str) -> AsyncIterator[None]:
        async with running(self.registrar.run(), ContainerEngine(str(socket), self.registrar, _require).run()):
            yield
        self.persistence.close()


def _require(checks: Iterable[CheckSpec]) -> None:
    if any(check.disk for check in checks):
        raise DeniedError("a check with disk reveals details of this host")


@pytest.fixture
def engine() -> Iterator[FakeDocker]:
    with tempfile.TemporaryDirectory() as directory:  # the path of a socket must be short
        yield FakeDocker(Path(directory) / "engine.sock")


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(container_engine, "_MIN_BACKOFF_S", 0.01)


async def test_services_come_and_go_with_their_containers(engine: FakeDocker, tmp_path: Path) -> None:
    agent = ContainerRegistration(tmp_path)
    engine.run("web", check__http="/health")
    async with engine.listening(), agent.following(engine.path):
        await eventually(lambda: agent.services == {WEB})
        assert agent.registry.checks[f"service:{WEB}"].spec.http == "http://172.17.0.2:80/health"
        # Its scripts count as from a request and not from a file, since the author of an image controls its labels.
        assert not agent.registry.registered.checks[f"service:{WEB}"].file
        engine.run("db")
        await eventually(lambda: agent.services == {WEB, DB})
        engine.stop("web")
        await eventually(lambda: agent.services == {DB})
        assert not agent.registry.checks


async def test_registrations_survive_engine_and_agent_restarts(
    engine: FakeDocker, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    agent = ContainerRegistration(tmp_path)
    engine.run("web")
    async with agent.following(engine.path):
        async with engine.listening():
            await eventually(lambda: agent.services == {WEB})
        await eventually(lambda: "containers can't be followed" in caplog.text)
        assert agent.services == {WEB}
        engine.containers.clear()
        engine.run("db")
        async with engine.listening():  # the list has the changes that were missed
            await eventually(lambda: agent.services == {DB})
    again = ContainerRegistration(tmp_path)
    assert again.services == {DB}
    async with again.following(""):  # disabled
        await eventually(lambda: not again.services)


async def test_container_cannot_replace_another_service(
    engine: FakeDocker, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "db.toml").write_text(f'[[services]]\nname = "db"\nid = "{DB}"\n')
    agent = ContainerRegistration(tmp_path / "data", read_files(tmp_path))
    async with engine.listening(), agent.following(engine.path):
        await agent.registrar.change(lambda known: register(known, ServiceDefinition(WEB, "mine")))
        for name in ("web", "db", "api"):
            engine.run(name)
        await eventually(lambda: "container:api:80" in agent.services)
        assert agent.registry.services[WEB].definition.name == "mine"
        assert agent.registry.services[DB].file
        engine.containers.clear()
        engine.send_event()
        await eventually(lambda: agent.services == {WEB, DB})
    assert f"container web is not registered: service {WEB} is registered by a program already" in caplog.text
    assert f"container db is not registered: service {DB} is registered by {tmp_path}/db.toml already" in caplog.text


async def test_invalid_container_is_logged_once_and_blocks_no_other(
    engine: FakeDocker, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    agent = ContainerRegistration(tmp_path)
    engine.run("odd", weight_passing="0")
    engine.run("nosy", check__disk="/home")
    async with engine.listening(), agent.following(engine.path):
        for name in ("web", "db"):
            engine.run(name)
            await eventually(lambda name=name: f"container:{name}:80" in agent.services)
    assert agent.services == {WEB, DB}
    errors = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    assert sorted(line.partition(" = ")[0] for line in errors) == [
        "container nosy is not registered: a check with disk reveals details of this host",
        "container odd is not registered: weight_passing",
    ]


@pytest.mark.processes
@pytest.mark.parametrize(
    ("status", "content", "problem"),
    [
        ("403 Forbidden", None, "http status 403 forbidden"),
        ("200 OK", b"[{", "truncated"),
        ("200 OK", b"{}", "expected `array`"),
        ("200 OK", b" " * 2_000, "its list has more than 2000 bytes"),
    ],
)
async def test_invalid_engine_response_changes_nothing(
    engine: FakeDocker,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    status: str,
    content: bytes | None,
    problem: str,
) -> None:
    monkeypatch.setattr(container_engine, "_MAX_LIST_BYTES", 2_000)
    agent = ContainerRegistration(tmp_path)
    engine.run("web")
    async with engine.listening(), agent.following(engine.path):
        await eventually(lambda: agent.services == {WEB})
        engine.status, engine.content = status, content
        engine.send_event()
        await eventually(lambda: problem in caplog.text)
        assert agent.services == {WEB}
        engine.status, engine.content = "200 OK", None
        engine.run("db")
        await eventually(lambda: agent.services == {WEB, DB})
    assert caplog.text.count(problem) == 1
