"""`coordctl maint`, `reload`, `leave`, `monitor` and `event`."""

import json
import subprocess
from functools import partial

import pytest

from coordd.messages.client import Error, Ok, ReadResult
from coordd.messages.command import CheckDefinition
from coordd.messages.local import Leave, ListLocalChecks, ListLocalServices, PollChecks, ReadLog, Reload, SetMaintenance
from coordd.messages.query import CheckInfo, Checks, Registered
from coordd.messages.results import RestartProgress
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import COORDCTL, Cli

pytestmark = pytest.mark.processes

Environment = dict[str, str]


def test_maint_accepts_consuls_flags(agent_cli: Cli, agent: SmallCluster) -> None:
    kept_out = CheckDefinition("_service_maintenance:web", "m", "critical", "web", notes="new disk", type="maintenance")
    other = CheckDefinition("c", "c", "critical", "web", notes="other", type="http")
    checks = Checks(tuple(CheckInfo("h1", check, "", (), 0, 0) for check in (kept_out, other)))
    agent.replies = {SetMaintenance: Ok(7), ListLocalChecks: ReadResult(1, checks)}
    agent.replies[ListLocalServices] = ReadResult(1, Registered(()))
    agent.replies[PollChecks] = ReadResult(1, RestartProgress("done"))
    for words, request in (
        ("-enable -service=web -reason=disk", SetMaintenance("web", "disk")),
        ("-enable", SetMaintenance("", "")),
        ("-disable -service web", SetMaintenance("web")),
    ):
        done = agent_cli.run("maint", *words.split())
        assert (done.returncode, agent.seen[-1]) == (0, request), done
    done = agent_cli.run("maint", "-o", "json")
    assert json.loads(done.stdout) == [{"node": "h1", "service": "web", "reason": "new disk"}]
    for wrong in ("-enable -disable", "-reason=x"):
        assert agent_cli.run("maint", *wrong.split()).returncode == 2


def test_reload_names_each_invalid_file_on_its_own_line(agent_cli: Cli, agent: SmallCluster) -> None:
    agent.replies = {Reload: Ok(), Leave: Ok()}
    for name in ("reload", "leave"):
        assert agent_cli.run(name).returncode == 0
    agent.errors = {Reload: Error("invalid", "not reloaded: a.toml: empty\nnot reloaded: b.toml: empty")}
    done = agent_cli.run("reload")
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr == "not reloaded: a.toml: empty\ncoordctl: not reloaded: b.toml: empty\n"


def test_monitor_prints_the_log_and_resumes_from_there(agent: SmallCluster, environment: Environment) -> None:
    agent.replies = {ReadLog: Ok(5, "one\x1b[31m\ntwo")}
    command = [*COORDCTL, *agent.option, "monitor", "-log-level=warn"]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert [process.stdout.readline() for _ in range(3)] == ["one\\x1b[31m\n", "two\n", "one\\x1b[31m\n"]
        finally:
            process.terminate()
    assert process.returncode == 143
    assert agent.seen[:2] == [ReadLog(0, "warn", False, 10_000), ReadLog(5, "warn", False, 10_000)]


def test_event_is_fired_and_listed(cli: Cli) -> None:
    run = partial(cli, "event")

    sent = json.loads(run("-name=deploy", "-service=^web$", "-tag=v2", "{}", "-o", "json"))
    [listed] = json.loads(run("-o", "json"))
    assert listed == {
        "id": sent["id"],
        "name": "deploy",
        "payload": "{}",
        "node": "",
        "service": "^web$",
        "tag": "v2",
        "index": sent["index"],
    }
    assert "needs a name" in run("payload", status=2)
    assert "--service" in run("-name=x", "-tag=v2", status=2)
