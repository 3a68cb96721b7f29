"""Watches and templates through a leader's death, an agent's restart and many quick changes: the last state is acted upon."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from coordd.messages.query import Checks, ListChecks
from tests.e2e.agents import AgentProcess
from tests.e2e.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for

QUICK = 500
RESTARTS = 4


@pytest.fixture
def agent(cluster: ServerCluster):
    agent = AgentProcess(cluster, "web1")
    agent.start()
    yield agent
    agent.stop()


def start(agent: AgentProcess, *arguments: str) -> "subprocess.Popen[bytes]":
    return subprocess.Popen([sys.executable, "-m", "coordd_cli.main", "--agent", str(agent.socket), *arguments])


def test_no_change_is_missed(cluster: ServerCluster, agent: AgentProcess, tmp_path: Path) -> None:
    told, made, state = tmp_path / "told", tmp_path / "made", tmp_path / "state"
    source = tmp_path / "in.j2"
    source.write_text('{% for one in keys("app/") %}{{ one.name }}={{ one.value }}\n{% endfor %}')
    old, also_made = tmp_path / "in.ctmpl", tmp_path / "also_made"
    old.write_text('{{ range ls "app" }}{{ .Key }}={{ .Value }}\n{{ end }}')
    watching = ["watch", "kv", "app/*", "--state", str(state), "--", "sh", "-c", f"cat >> {told}; echo >> {told}"]
    watch = start(agent, *watching)
    template = start(agent, "template", f"{source}:{made}")
    of_consul = start(agent, "template", "--consul", f"{old}:{also_made}")
    try:
        with cluster.client(timeout=60) as client:
            for number in range(QUICK):
                client.kv_put(f"app/{number % 10}", str(number).encode())
                if number == QUICK // 3:
                    cluster.leader().kill()
                if number == 2 * QUICK // 3:
                    agent.stop()
                    agent.start()
            last = "".join(f"{pair.key[4:]}={pair.value.decode()}\n" for pair in client.kv_list("app/"))
            wait_for(lambda: made.exists() and made.read_text() == last, "the template's last state")
            wait_for(lambda: also_made.exists() and also_made.read_text() == last, "the same of consul-template's")
            wait_for(lambda: seen(told) == last and kept(state) == newest(told)["index"], "the watch's last state")

            watch.terminate()
            assert watch.wait(TIMEOUT_S) == 143
            client.kv_delete("app/3")
            client.kv_put("app/4", b"changed meanwhile")
            told.unlink()
            watch = start(agent, *watching)
            wait_for(lambda: changes(told) == [("removed", "app/3"), ("changed", "app/4")], "both, in one run or two")
    finally:
        for process in (watch, template, of_consul):
            process.kill()
            process.wait()


def test_a_restart_of_the_agent_takes_nothing_out_of_files(
    cluster: ServerCluster, agent: AgentProcess, tmp_path: Path
) -> None:
    """The host is in maintenance while its agent is away. Others are to know, but not the programs beside it."""
    agent.register("web", port=80, status="passing")
    source, made, history = tmp_path / "in.j2", tmp_path / "made", tmp_path / "history"
    source.write_text('{% for one in service("web") %}{{ one.port }} {% endfor %}')
    template = start(
        agent, "template", f"{source}:{made}", "--", "sh", "-c", f"cat {made} >> {history}; echo >> {history}"
    )
    try:
        wait_for(lambda: history.exists() and history.read_text() == "80 \n", "the file")
        for number in range(RESTARTS):
            agent.stop()
            if number % 2:
                wait_for(lambda: node_health(cluster) == "critical", "the node to count as failed")
            agent.start()
        agent.register("web", port=81, status="passing")
        wait_for(lambda: history.read_text().endswith("81 \n"), "the change")
        assert history.read_text() == "80 \n81 \n"
    finally:
        template.kill()
        template.wait()


def node_health(cluster: ServerCluster) -> str:
    with cluster.client() as client:
        found = client.read(ListChecks(node="web1")).value
    assert isinstance(found, Checks)
    return next(one.check.status for one in found.checks if one.check.id == "serfHealth")


def runs(told: Path) -> list[dict[str, Any]]:
    """What each was given. The last line may still be on its way."""
    lines = told.read_text().split("\n")[:-1] if told.exists() else []
    return [json.loads(line) for line in lines]


def newest(told: Path) -> dict[str, Any]:
    return (runs(told) or [{"items": []}])[-1]


def changes(told: Path) -> list[tuple[str, str]]:
    return [(one["change"], one["id"]) for run in runs(told) for one in run["changes"]]


def seen(told: Path) -> str:
    return "".join(f"{item['key'][4:]}={item['value']}\n" for item in newest(told)["items"])


def kept(state: Path) -> int:
    return json.loads(state.read_text())["index"] if state.exists() else 0


def test_a_watch_waits_for_its_agent_and_its_command(cluster: ServerCluster, tmp_path: Path) -> None:
    agent = AgentProcess(cluster, "late")
    script, told, said = tmp_path / "later", tmp_path / "told", tmp_path / "said"
    command = [sys.executable, "-m", "coordd_cli.main", "--agent", str(agent.socket), "watch", "kv", "a", "--"]
    with said.open("wb") as errors:
        watch = subprocess.Popen([*command, str(script)], stderr=errors)
    try:
        wait_for(lambda: "can't be reached" in said.read_text(), "the missing agent")
        agent.start()
        wait_for(lambda: "later can't be run" in said.read_text(), "the missing command")
        script.write_text(f"#!/bin/sh\ncat > {told}\necho >> {told}\n")
        script.chmod(0o755)
        wait_for(lambda: "index" in newest(told), "a run")
        assert watch.poll() is None
    finally:
        watch.kill()
        watch.wait()
        agent.stop()
