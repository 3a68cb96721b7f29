"""What happens to an agent in the years of a host's life: a full disk, restarts, reloads, and files as people save them."""

import http.client
import http.server
import json
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from coordd.errors import RequestError
from coordd.messages.client import Ok
from coordd.messages.command import CreateSession, ServiceDefinition
from coordd.messages.local import CheckSpec, DeregisterService, RegisterService, UpdateTtlCheck
from coordd.messages.query import Catalog, Checks, ListChecks, ListSessions, NodeCatalog, Sessions
from tests.e2e.agents import AgentProcess, coordctl
from tests.e2e.cluster import ServerCluster
from tests.support.small_disk import fill, small_disk
from tests.support.waiting import TIMEOUT_S, wait_for

TEN_MINUTES = 600_000
PATIENT = "[clients]\nbeat_timeout_ms = 600000\n"
"""A node does not count as failed because the machine is busy."""


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[AgentProcess]:
    """`h1`, beside one server. It is not started."""
    with ServerCluster(tmp_path / "cluster", 1, PATIENT) as cluster:
        cluster.bootstrap()
        agent = AgentProcess(cluster, "h1")
        try:
            yield agent
        finally:
            agent.kill()


def services(agent: AgentProcess) -> set[str]:
    """What the catalog has of the node."""
    with agent.cluster.client() as client:
        value = client.read(NodeCatalog("h1")).value
    assert isinstance(value, Catalog)
    return {one.service.id for entry in value.entries for one in entry.services}


def checks(agent: AgentProcess) -> dict[str, str]:
    """The same for checks: id → status."""
    with agent.cluster.client() as client:
        value = client.read(ListChecks(node="h1")).value
    assert isinstance(value, Checks)
    return {one.check.id: one.check.status for one in value.checks}


# --- disks and restarts -----------------------------------------------------------------------------------------------


@pytest.mark.needs("mounts")
def test_with_a_full_disk_nothing_is_half_done(agent: AgentProcess) -> None:
    with small_disk(agent.data, 1):
        agent.start()
        agent.register("web")
        wait_for(lambda: (agent.data / "configured-servers.json").exists(), "the last of the agent's own files")
        agent.register(
            "web", port=1
        )  # written behind all others: no file takes another one's place later, and frees space
        ballast = fill(agent.data)
        for body in (RegisterService(ServiceDefinition("db", "db")), DeregisterService("web")):
            with pytest.raises(RequestError, match=r"the disk of .* on this host is full") as caught:
                agent.ask(body)
            assert str(agent.data) in caught.value.text
        assert set(agent.services()) == {"web"}
        agent.kill()
        agent.start()  # also while it is full
        assert set(agent.services()) == {"web"}
        ballast.unlink()
        agent.ask(DeregisterService("web"))
        agent.register("db")
        agent.kill()
        agent.start()
        assert set(agent.services()) == {"db"}
        wait_for(lambda: services(agent) == {"db"}, "the catalog to follow")
        agent.kill()


def test_the_services_of_a_stopped_agent_are_out_at_once(agent: AgentProcess) -> None:
    """Not only when the node counts as failed. What its programs hold stays theirs, as it does over a quick restart."""
    agent.start()
    agent.register("web", status="passing")
    wait_for(lambda: checks(agent).get("serfHealth") == "passing", "the node to live")
    with agent.cluster.client() as client:
        client.write(CreateSession("s1", "h1", ttl_ms=600_000))

    def stopped_in_time() -> bool:
        """It gives the server two seconds to take the news, and else says what follows."""
        before = len(agent.log)
        assert agent.stop() == 0
        if "are found until its node counts as failed" not in agent.log[before:]:
            return True
        agent.start()
        return False

    wait_for(stopped_in_time, "a stop that the server has heard of")
    assert checks(agent) == {"serfHealth": "passing", "service:web": "passing", "_node_maintenance": "critical"}
    agent.start()
    wait_for(lambda: "_node_maintenance" not in checks(agent), "the service to be back")
    with agent.cluster.client() as client:
        sessions = client.read(ListSessions()).value
    assert isinstance(sessions, Sessions)
    assert [one.id for one in sessions.sessions] == ["s1"]


class _Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def page() -> Iterator[str]:
    """URL of a page that is well."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), _Page) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_address[1]}/"
        server.shutdown()


def test_a_healthy_service_stays_so_over_restarts_and_changes(agent: AgentProcess, page: str) -> None:
    """Its check runs every ten minutes only: the first result comes soon, and stands until the next one."""
    agent.start()
    agent.register("web", CheckSpec(http=page, interval_ms=TEN_MINUTES, timeout_ms=TEN_MINUTES))
    wait_for(lambda: checks(agent).get("service:web") == "passing", "the first result")
    seen: set[str] = set()

    def look(seconds: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            seen.add(checks(agent)["service:web"])

    agent.register("web", CheckSpec(http=page, interval_ms=TEN_MINUTES, timeout_ms=TEN_MINUTES // 2))
    look(0.5)
    saved = agent.data / "ttl-reports.json"
    wait_for(lambda: saved.exists() and "passing" in saved.read_text(), "the result on disk")
    agent.kill()
    agent.start()
    look(1.0)
    assert seen == {"passing"}


def test_long_output_is_truncated_and_the_status_counts(agent: AgentProcess) -> None:
    agent.start()
    agent.register("web", status="passing")
    wait_for(lambda: checks(agent).get("service:web") == "passing", "the check")
    assert isinstance(agent.ask(UpdateTtlCheck("service:web", "critical", "ü" * 100_000)), Ok)
    wait_for(lambda: checks(agent).get("service:web") == "critical", "the state")


def test_what_the_catalog_refuses_holds_up_no_other_service(agent: AgentProcess) -> None:
    """Version 0.1 took more tags than the catalog does, and kept them on disk."""
    agent.data.mkdir()
    definition = ["many", "many", [str(number) for number in range(600)]]
    saved = {"version": 1, "services": [{"definition": definition, "checks": []}]}
    (agent.data / "services.json").write_text(json.dumps(saved))
    agent.start()
    wait_for(lambda: agent.metrics().get("servers_connected"), "the agent to have a server")

    def taken() -> bool:
        reply = agent.register("web")
        assert isinstance(reply, Ok)
        return reply.index > 0 and not reply.text

    wait_for(taken, "the catalog to take web")
    assert services(agent) == {"web"}

    def refused() -> dict[str, str]:
        listed = coordctl(agent.cluster, "services", "list", "--local", "--output", "json", agent=agent)
        return {one["id"]: one["refused"] for one in json.loads(listed.stdout)}

    # The agent may just be about to try all of it again.
    wait_for(lambda: refused() == {"web": "", "many": "a service has at most 512 tags"}, "the reason")
    told = "the catalog does not take many: a service has at most 512 tags"
    wait_for(lambda: told in coordctl(agent.cluster, "services", "list", "--local", agent=agent).stderr, "it in words")


def test_a_name_that_dns_cannot_find_is_registered_with_a_warning(agent: AgentProcess) -> None:
    agent.start()
    done = coordctl(agent.cluster, "services", "register", "my.app", "--port", "80", agent=agent)
    assert (done.returncode, done.stdout) == (0, "service my.app is registered\n")
    assert "DNS can't find 'my.app'" in done.stderr
    wait_for(lambda: any("DNS can't find 'my.app'" in line for line in agent.events("warning")), "it in the log")
    assert "DNS" not in coordctl(agent.cluster, "services", "register", "my-app", agent=agent).stderr


def test_what_operators_do_over_http(agent: AgentProcess) -> None:
    """A reload that names a wrong file, log lines as they come, and leaving the cluster for good."""

    def put(path: str) -> tuple[int, str]:
        with closing(http.client.HTTPConnection("127.0.0.1", agent.http_port, timeout=TIMEOUT_S)) as connection:
            connection.request("PUT", f"/v1/agent/{path}")
            reply = connection.getresponse()
            return reply.status, reply.read().decode()

    agent.start()
    agent.register("web")
    wait_for(lambda: services(agent) == {"web"}, "the service")
    with closing(http.client.HTTPConnection("127.0.0.1", agent.http_port, timeout=TIMEOUT_S)) as watching:
        watching.request("GET", "/v1/agent/monitor")
        lines = watching.getresponse()
        assert put("reload") == (200, "")
        while b"reloaded: services=1" not in (line := lines.readline()):
            assert line, "the end, without a word of the reload"
        assert b"[INFO]" in line
        lines.close()
    (agent.services_dir / "x.toml").write_text("x")
    status, text = put("reload")
    assert (status, str(agent.services_dir / "x.toml") in text) == (500, True)
    assert put("leave") == (200, "")
    assert agent.process.wait(60) == 0
    with agent.cluster.client() as client:
        found = client.read(NodeCatalog("h1")).value
    # It gives the server five seconds to take the news.
    assert found == Catalog(()) or "the node stays in the catalog" in agent.log


# --- files ------------------------------------------------------------------------------------------------------------


def test_a_service_belongs_to_its_file(agent: AgentProcess) -> None:
    """Registered by hand, taken over by a file, and gone with it for good."""
    file = agent.services_dir / "web.toml"
    agent.start()
    agent.register("web", port=1)
    file.write_text('[[services]]\nname = "web"\nport = 2\n')
    agent.reload()
    wait_for(lambda: agent.services()["web"].file == str(file), "the file to have it")
    shown = coordctl(agent.cluster, "services", "list", "--local", agent=agent).stdout
    assert shown.splitlines()[1].split() == ["web", "web", "2", str(file)]
    file.unlink()
    agent.reload()
    wait_for(lambda: not agent.services(), "the service to go")
    agent.kill()
    agent.start()
    assert not agent.services()
    wait_for(lambda: not services(agent), "the catalog to follow")


def test_reloads_queue_and_the_last_files_win(agent: AgentProcess) -> None:
    """Each moves a check's id from one service to the other."""
    agent.start()
    with_check, without = "[[services.checks]]\nid = 'c'\nttl_ms = 60000\n", ""
    for number in range(30):
        one, other = (with_check, without) if number % 2 else (without, with_check)
        text = f"[[services]]\nname = 'a'\n{one}[[services]]\nname = 'b'\nport = {number}\n{other}"
        (agent.services_dir / "both.new").write_text(text)
        (agent.services_dir / "both.new").rename(agent.services_dir / "both.toml")
        agent.reload()
    wait_for(lambda: services(agent) == {"a", "b"} and agent.services()["b"].service.port == 29, "the last file")
    assert agent.running
    assert not agent.events("error")


def test_files_as_people_leave_them(agent: AgentProcess) -> None:
    """Copies and drafts of editors are passed over; one wrong file is named, and the others load."""
    good = '[[services]]\nname = "{}"\n'
    directory = agent.services_dir
    (directory / "plain.toml").write_text(good.format("plain"))
    (directory / "windows.toml").write_bytes(("\ufeff" + good.format("windows").replace("\n", "\r\n")).encode())
    (directory / "notepad.toml").write_text(good.format("notepad"), encoding="utf-16")
    (directory / "LOUD.TOML").write_text(good.format("loud"))
    for name in ("._web.toml", ".web.toml.swp", "web.toml~", "#web.toml#", "web.toml.bak", "web.toml.dpkg-old"):
        (directory / name).write_bytes(b"\x00\x05\x16\x07")
    (directory / ".#web.toml").symlink_to("somebody@host.1234:1600000000")
    (directory / "half.toml").write_text('[[services]]\nname = "ha')
    agent.start()
    assert set(agent.services()) == {"plain", "windows", "notepad", "loud"}
    (error,) = agent.events("error")
    assert error.startswith(f"not loaded: {directory / 'half.toml'}: is not valid TOML")
    (directory / "half.toml").write_text(good.format("half"))
    (directory / "plain.toml").write_text('[[services]]\nname = "pl')
    agent.reload()
    wait_for(lambda: "half" in agent.services(), "the whole file")
    assert set(agent.services()) == {"plain", "windows", "notepad", "loud", "half"}, (
        "what the broken file said before is gone"
    )
