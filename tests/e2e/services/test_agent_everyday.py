"""Tests a real agent with restarts, reloads, and service files as editors leave them."""

import http.client
import http.server
import json
import os
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from coordd.messages.client import Ok
from coordd.messages.command import CreateSession
from coordd.messages.local import CheckSpec, UpdateTtlCheck
from coordd.messages.query import Catalog, Checks, ListChecks, ListSessions, NodeCatalog, Sessions
from tests.e2e.services.support import resolve
from tests.support.agents import AgentProcess, coordctl
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for

TEN_MINUTES = 600_000


@pytest.fixture
def fails_nodes() -> bool:
    return False


@pytest.fixture
def agent(tmp_path: Path, fails_nodes: bool) -> Iterator[AgentProcess]:
    """Yield the agent `h1`, not yet started, of a single server."""
    with ServerCluster(tmp_path / "cluster", 1, fails_nodes=fails_nodes) as cluster:
        cluster.bootstrap()
        with AgentProcess(cluster, "h1") as agent:
            yield agent


def services(agent: AgentProcess) -> set[str]:
    """Return the node's services in the catalog."""
    with agent.cluster.client() as client:
        value = client.read(NodeCatalog("h1")).value
    assert isinstance(value, Catalog)
    return {instance.service.id for entry in value.entries for instance in entry.services}


def checks(agent: AgentProcess) -> dict[str, str]:
    """Return the status of each of the node's checks in the catalog."""
    with agent.cluster.client() as client:
        value = client.read(ListChecks(node="h1")).value
    assert isinstance(value, Checks)
    return {entry.check.id: entry.check.status for entry in value.checks}


# --- restarts ---------------------------------------------------------------------------------------------------------


def test_stopped_agent_enters_maintenance_and_keeps_its_sessions(agent: AgentProcess) -> None:
    agent.start()
    agent.register("web", status="passing")
    wait_for(lambda: checks(agent).get("serfHealth") == "passing", "the node to live")
    with agent.cluster.client() as client:
        client.write(CreateSession("s1", "h1", ttl_ms=3_600_000))

    def stopped_in_time() -> bool:
        """Return whether the server heard of the stop within the two seconds that the agent waits."""
        before = len(agent.log)
        assert agent.stop() == 0
        if "stay discoverable until its node fails" not in agent.log[before:]:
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
    assert [session.id for session in sessions.sessions] == ["s1"]


LATE_DNS_RESULTS = """
import asyncio
from coordd_agent import agent
from coordd_agent.catalog import anti_entropy
from coordd_agent.views.table import Subscriptions
agent._FIRST_ROUND_S = anti_entropy.STALL_S = anti_entropy._DISCONNECTED_TIMEOUT_S = 3600.0
publish, write = Subscriptions._publish, anti_entropy.AntiEntropy._write
def publish_late(self, key, shared, view):
    asyncio.get_running_loop().call_later(1.0 if shared.view else 0.0, publish, self, key, shared, view)
async def write_late(*arguments, **options):
    await asyncio.sleep(0.3)
    return await write(*arguments, **options)
Subscriptions._publish, anti_entropy.AntiEntropy._write = publish_late, write_late
"""
"""With this, DNS gets its first results while the host is still down, and later ones with a delay."""


@pytest.mark.parametrize(("fails_nodes", "check"), [(False, "_node_maintenance"), (True, "serfHealth")])
def test_first_dns_answer_after_a_restart_has_the_own_services(agent: AgentProcess, check: str) -> None:
    agent.start()
    agent.register("web")
    wait_for(lambda: resolve(agent, "web.service.coord"), "web in DNS")
    agent.stop()
    wait_for(lambda: checks(agent).get(check) == "critical", "the host to be down")
    agent.start(LATE_DNS_RESULTS)
    assert resolve(agent, "web.service.coord") == {agent.address}


class _HealthyHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def page() -> Iterator[str]:
    """Yield the URL of a healthy endpoint."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), _HealthyHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_address[1]}/"
        server.shutdown()


def test_passing_check_stays_passing_across_restarts_and_changes(agent: AgentProcess, page: str) -> None:
    """The interval is ten minutes, so the first result must come early and must be kept."""
    agent.start()
    agent.register("web", CheckSpec(http=page, interval_ms=TEN_MINUTES, timeout_ms=TEN_MINUTES))
    wait_for(lambda: checks(agent).get("service:web") == "passing", "the first result")
    seen: set[str] = set()

    def observe(seconds: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            seen.add(checks(agent)["service:web"])

    agent.register("web", CheckSpec(http=page, interval_ms=TEN_MINUTES, timeout_ms=TEN_MINUTES // 2))
    observe(0.5)
    saved = agent.data / "ttl-reports.json"
    wait_for(lambda: saved.exists() and "passing" in saved.read_text(), "the result on disk")
    agent.kill()
    agent.start(registers=False)
    observe(1.0)
    assert seen == {"passing"}


def test_long_output_is_truncated_and_the_status_counts(agent: AgentProcess) -> None:
    agent.start()
    agent.register("web", status="passing")
    wait_for(lambda: checks(agent).get("service:web") == "passing", "the check")
    assert isinstance(agent.ask(UpdateTtlCheck("service:web", "critical", "ü" * 100_000)), Ok)
    wait_for(lambda: checks(agent).get("service:web") == "critical", "the state")


def test_service_refused_by_the_catalog_blocks_no_other(agent: AgentProcess) -> None:
    """Version 0.1 accepted and saved more tags than the catalog allows."""
    agent.data.mkdir()
    definition = ["many", "many", [str(number) for number in range(600)]]
    saved = {"version": 1, "services": [{"definition": definition, "checks": []}]}
    (agent.data / "services.json").write_text(json.dumps(saved))
    agent.start(registers=False)
    wait_for(lambda: agent.metrics().get("servers_connected"), "the agent to have a server")

    def is_registered() -> bool:
        reply = agent.register("web")
        assert isinstance(reply, Ok)
        return reply.index > 0 and not reply.text

    wait_for(is_registered, "the catalog to take web")
    assert services(agent) == {"web"}

    def refused() -> dict[str, str]:
        listed = coordctl(agent.cluster, "services", "list", "--local", "--output", "json", agent=agent)
        return {row["id"]: row["refused"] for row in json.loads(listed.stdout)}

    # The agent may be about to retry.
    wait_for(lambda: refused() == {"web": "", "many": "a service has at most 512 tags"}, "the reason")
    message = "the catalog refuses many: a service has at most 512 tags"
    wait_for(
        lambda: message in coordctl(agent.cluster, "services", "list", "--local", agent=agent).stderr,
        "the reason on standard error",
    )


def test_name_that_dns_cannot_find_is_registered_with_a_warning(agent: AgentProcess) -> None:
    agent.start()
    done = coordctl(agent.cluster, "services", "register", "my.app", "--port", "80", agent=agent)
    assert (done.returncode, done.stdout) == (0, "service my.app is registered\n")
    assert "DNS can't find 'my.app'" in done.stderr
    wait_for(
        lambda: any("DNS can't find 'my.app'" in line for line in agent.events("warning")), "the warning in the log"
    )
    assert "DNS" not in coordctl(agent.cluster, "services", "register", "my-app", agent=agent).stderr


def test_reload_monitor_and_leave_over_http(agent: AgentProcess) -> None:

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
            assert line, "the stream ended without the reload"
        assert b"[INFO]" in line
        lines.close()
    (agent.services_dir / "x.toml").write_text("x")
    status, text = put("reload")
    assert (status, str(agent.services_dir / "x.toml") in text) == (500, True)
    assert put("leave") == (200, "")
    assert agent.process.wait(TIMEOUT_S) == 0
    with agent.cluster.client() as client:
        catalog = client.read(NodeCatalog("h1")).value
    # The agent waits only five seconds for the server.
    assert catalog == Catalog(()) or "the node may still be in the catalog" in agent.log


# --- files ------------------------------------------------------------------------------------------------------------


def test_service_file_takes_over_and_removes_a_registered_service(agent: AgentProcess) -> None:
    file = agent.services_dir / "web.toml"
    agent.start()
    agent.register("web", port=1)
    file.write_text('[[services]]\nname = "web"\nport = 2\n')
    agent.reload()
    wait_for(lambda: agent.services()["web"].file == str(file), "the file to have it")
    table = coordctl(agent.cluster, "services", "list", "--local", agent=agent).stdout
    assert table.splitlines()[1].split() == ["web", "web", "2", str(file)]
    file.unlink()
    agent.reload()
    wait_for(lambda: not agent.services(), "the service to go")
    agent.kill()
    agent.start()
    assert not agent.services()
    wait_for(lambda: not services(agent), "the catalog to follow")


@pytest.mark.parametrize("is_upgrade", [False, True])
def test_start_with_an_invalid_file_and_damaged_results_keeps_maintenance(
    agent: AgentProcess, is_upgrade: bool
) -> None:
    file, results = agent.services_dir / "web.toml", agent.data / "ttl-reports.json"
    file.write_text('[[services]]\nname = "web"\n')
    agent.start()
    assert coordctl(agent.cluster, "services", "maintenance", "on", "web", agent=agent).returncode == 0
    agent.kill()
    file.write_text('[[services]]\nname = "web\n')
    results.write_text("{")
    if is_upgrade:  # releases up to 0.9 don't write this file
        (agent.data / "accepted-files.json").unlink()
    agent.start()
    kept = set() if is_upgrade else {"web"}
    assert any(str(results) in warning for warning in agent.events("warning"))

    def problem() -> str:
        return coordctl(agent.cluster, "info", "problem", agent=agent).stdout.strip()

    wait_for(lambda: str(file) in problem() and services(agent) == kept, "the file to be reported")
    file.write_text('[[services]]\nname = "web"\n')
    agent.reload()
    wait_for(lambda: services(agent) == {"web"} and not problem(), "the repaired file to be loaded")
    assert checks(agent)["_service_maintenance:web"] == "critical"


def test_reload_prints_what_it_ignored_and_what_needs_a_restart(agent: AgentProcess) -> None:
    agent.start()
    (agent.services_dir / "a.hcl").write_text('service { name = "a.b" }\nwatches = []\n')
    with agent.config.open("a") as file:
        file.write("\n[cache]\nmax_entries = 7\n")
    expected = ("ignoring watches", "only after a restart: cache.max_entries", "DNS can't find 'a.b'")
    for status in (0, 1):
        done = coordctl(agent.cluster, "reload", agent=agent)
        warnings = [line for line in done.stderr.splitlines() if line.startswith("warning: ")]
        assert done.returncode == status, done
        assert [sum(text in line for line in warnings) for text in expected] == [1, 1, 1], done
        (agent.services_dir / "empty.hcl").touch()


def test_change_to_consuls_files_fails_each_reload_but_not_the_start(agent: AgentProcess, tmp_path: Path) -> None:
    def problem() -> str:
        return coordctl(agent.cluster, "info", "problem", agent=agent).stdout.strip()

    (old := tmp_path / "consul.d").mkdir()
    (listed := agent.config.parent / "consul-paths").write_text(f"{old}\n")
    os.utime(listed, (0, 0))
    (changed := old / "web.json").write_text('{"service": {"name": "web"}}')
    agent.start()
    assert str(changed) in problem()
    (agent.services_dir / "db.json").write_text('{"service": {"name": "db"}}')
    with closing(http.client.HTTPConnection("127.0.0.1", agent.http_port, timeout=TIMEOUT_S)) as connection:
        connection.request("PUT", "/v1/agent/reload")
        assert connection.getresponse().status == 500
    assert "db" in coordctl(agent.cluster, "services", "list", "--local", agent=agent).stdout
    done = coordctl(agent.cluster, "reload", agent=agent)
    assert (done.returncode, str(changed) in done.stderr, str(agent.services_dir) in done.stderr) == (1, True, True)
    changed.rename(agent.services_dir / changed.name)
    listed.touch()
    done = coordctl(agent.cluster, "reload", agent=agent)
    assert (done.returncode, done.stderr, problem()) == (0, "", "")


def test_reloads_queue_and_the_last_files_win(agent: AgentProcess) -> None:
    """Each version of the file moves a check id to the other service."""
    agent.start()
    with_check, without = "[[services.checks]]\nid = 'c'\nttl_ms = 3600000\n", ""
    for number in range(30):
        a_checks, b_checks = (with_check, without) if number % 2 else (without, with_check)
        text = f"[[services]]\nname = 'a'\n{a_checks}[[services]]\nname = 'b'\nport = {number}\n{b_checks}"
        (agent.services_dir / "both.new").write_text(text)
        (agent.services_dir / "both.new").rename(agent.services_dir / "both.toml")
        agent.reload()
    wait_for(lambda: services(agent) == {"a", "b"} and agent.services()["b"].service.port == 29, "the last file")
    assert agent.running
    assert not agent.events("error")


def test_editor_files_are_ignored_and_an_invalid_file_blocks_no_other(agent: AgentProcess) -> None:
    good = '[[services]]\nname = "{}"\n'
    directory = agent.services_dir
    (directory / "plain.toml").write_text(good.format("plain"))
    (directory / "windows.toml").write_bytes(("\ufeff" + good.format("windows").replace("\n", "\r\n")).encode())
    (directory / "notepad.toml").write_text(good.format("notepad"), encoding="utf-16")
    (directory / "LOUD.TOML").write_text(good.format("loud"))
    # as left by Vim 9.0, nano 7.2 and Emacs 28.2
    of_editors = (".web.toml.swp", ".web.toml.un~", "web.toml.save", "web.toml~", "#web.toml#")
    for name in (*of_editors, "._web.toml", "web.toml.bak", "web.toml.dpkg-old"):
        (directory / name).write_bytes(b"\x00\x05\x16\x07")
    (directory / ".#web.toml").symlink_to("somebody@host.1234:1600000000")
    (directory / "half.toml").write_text('[[services]]\nname = "ha')
    agent.start()
    assert set(agent.services()) == {"plain", "windows", "loud"}
    error, of_notepad = agent.events("error")
    assert of_notepad.startswith(f"not loaded: {directory / 'notepad.toml'}: is not valid TOML: expected UTF-8")
    (directory / "notepad.toml").write_text(good.format("notepad"))
    assert error.startswith(f"not loaded: {directory / 'half.toml'}: is not valid TOML")
    (directory / "half.toml").write_text(good.format("half"))
    (directory / "plain.toml").write_text('[[services]]\nname = "pl')
    agent.reload()
    wait_for(lambda: "half" in agent.services(), "the whole file")
    assert set(agent.services()) == {"plain", "windows", "notepad", "loud", "half"}, (
        "the broken file's earlier service was removed"
    )
