"""Tests that watches and templates act on the latest state despite leader kills, agent restarts and rapid changes."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coordd.messages.query import Checks, ListChecks
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for

CHANGES = 500
RESTARTS = 4


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ServerCluster]:
    """Yield a cluster in which the node of a stopped agent fails."""
    with ServerCluster(tmp_path / "cluster", fails_nodes=True) as servers:
        servers.bootstrap()
        yield servers


@pytest.fixture
def agent(cluster: ServerCluster):
    agent = AgentProcess(cluster, "web1")
    agent.start()
    yield agent
    agent.stop()


def start(agent: AgentProcess, *arguments: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-m", "coordd_cli.main", "--agent", str(agent.socket), *arguments])


def test_watch_and_templates_miss_no_change(cluster: ServerCluster, agent: AgentProcess, tmp_path: Path) -> None:
    handler_log, output, state = tmp_path / "told", tmp_path / "made", tmp_path / "state"
    source = tmp_path / "in.j2"
    source.write_text('{% for one in keys("app/") %}{{ one.name }}={{ one.value }}\n{% endfor %}')
    consul_source, consul_output = tmp_path / "in.ctmpl", tmp_path / "also_made"
    consul_source.write_text('{{ range ls "app" }}{{ .Key }}={{ .Value }}\n{{ end }}')
    watching = [
        "watch",
        "kv",
        "app/*",
        "--state",
        str(state),
        "--",
        "sh",
        "-c",
        f"cat >> {handler_log}; echo >> {handler_log}",
    ]
    watch = start(agent, *watching)
    template = start(agent, "template", f"{source}:{output}")
    consul_template = start(agent, "template", "--consul", f"{consul_source}:{consul_output}")
    try:
        with cluster.client(timeout=TIMEOUT_S) as client:
            for number in range(CHANGES):
                client.kv_put(f"app/{number % 10}", str(number).encode())
                if number == CHANGES // 3:
                    cluster.leader().kill()
                if number == 2 * CHANGES // 3:
                    agent.stop()
                    agent.start(registers=False)
            last = "".join(f"{pair.key[4:]}={pair.value.decode()}\n" for pair in client.kv_list("app/"))
            wait_for(lambda: output.exists() and output.read_text() == last, "the template's last state")
            wait_for(
                lambda: consul_output.exists() and consul_output.read_text() == last, "the Consul template's last state"
            )
            wait_for(
                lambda: seen(handler_log) == last and saved_index(state) == newest(handler_log)["index"],
                "the watch's last state",
            )

            watch.terminate()
            assert watch.wait(TIMEOUT_S) == 143
            client.kv_delete("app/3")
            client.kv_put("app/4", b"changed meanwhile")
            handler_log.unlink()
            watch = start(agent, *watching)
            wait_for(
                lambda: changes(handler_log) == [("removed", "app/3"), ("changed", "app/4")], "both, in one run or two"
            )
    finally:
        for process in (watch, template, consul_template):
            process.kill()
            process.wait()


@pytest.mark.extended
def test_agent_restart_does_not_remove_its_services_from_local_templates(
    cluster: ServerCluster, agent: AgentProcess, tmp_path: Path
) -> None:
    """A stopped agent's node is in maintenance for other hosts, but not for the programs on its own host."""
    agent.register("web", port=80, status="passing")
    source, output, history = tmp_path / "in.j2", tmp_path / "made", tmp_path / "history"
    source.write_text('{% for one in service("web") %}{{ one.port }} {% endfor %}')
    template = start(
        agent, "template", f"{source}:{output}", "--", "sh", "-c", f"cat {output} >> {history}; echo >> {history}"
    )
    try:
        wait_for(lambda: history.exists() and history.read_text() == "80 \n", "the file")
        for number in range(RESTARTS):
            agent.stop()
            if number % 2:
                wait_for(lambda: node_health(cluster) == "critical", "the node to count as failed")
            agent.start(registers=False)
        agent.register("web", port=81, status="passing")
        wait_for(lambda: history.read_text().endswith("81 \n"), "the change")
        assert history.read_text() == "80 \n81 \n"
    finally:
        template.kill()
        template.wait()


def node_health(cluster: ServerCluster) -> str:
    with cluster.client() as client:
        result = client.read(ListChecks(node="web1")).value
    assert isinstance(result, Checks)
    return next(entry.check.status for entry in result.checks if entry.check.id == "serfHealth")


def runs(handler_log: Path) -> list[dict[str, Any]]:
    """Return the input of each run of the handler, without an incomplete last line."""
    lines = handler_log.read_text().split("\n")[:-1] if handler_log.exists() else []
    return [json.loads(line) for line in lines]


def newest(handler_log: Path) -> dict[str, Any]:
    return (runs(handler_log) or [{"items": []}])[-1]


def changes(handler_log: Path) -> list[tuple[str, str]]:
    return [(change["change"], change["id"]) for run in runs(handler_log) for change in run["changes"]]


def seen(handler_log: Path) -> str:
    return "".join(f"{item['key'][4:]}={item['value']}\n" for item in newest(handler_log)["items"])


def saved_index(state: Path) -> int:
    return json.loads(state.read_text())["index"] if state.exists() else 0


def test_watch_waits_for_a_missing_agent_and_command(cluster: ServerCluster, tmp_path: Path) -> None:
    agent = AgentProcess(cluster, "late")
    script, handler_log, stderr = tmp_path / "later", tmp_path / "told", tmp_path / "said"
    command = [sys.executable, "-m", "coordd_cli.main", "--agent", str(agent.socket), "watch", "kv", "a", "--"]
    with stderr.open("wb") as errors:
        watch = subprocess.Popen([*command, str(script)], stderr=errors)
    try:
        wait_for(lambda: "can't be reached" in stderr.read_text(), "the missing agent")
        agent.start()
        wait_for(lambda: "later can't be run" in stderr.read_text(), "the missing command")
        script.write_text(f"#!/bin/sh\ncat > {handler_log}\necho >> {handler_log}\n")
        script.chmod(0o755)
        wait_for(lambda: "index" in newest(handler_log), "a run")
        assert watch.poll() is None
    finally:
        watch.kill()
        watch.wait()
        agent.stop()
