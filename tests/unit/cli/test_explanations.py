"""The limits of coordctl's explanations. tests/e2e/services/test_explanations.py compares them with the web UI's."""

import json
from typing import Any

import pytest

from coordd.client import Client, request_types
from coordd.errors import CoorddError, DeniedError, NoLeaderError, OutcomeUnknownError, TimedOutError
from coordd.messages.client import Info, ServerInfo
from coordd.messages.command import CheckDefinition, CheckStatus, Register, ServiceDefinition
from coordd.messages.definition import CheckDetails
from coordd.messages.results import Trouble
from coordd.messages.server_health import GetServerStatuses, SetServerStatus
from coordd.types import ServerId, server_name
from coordd_cli.core import explanations
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli, instance

FOLLOWER = {"role": "follower", "leader": ""}


def test_notes_are_bounded_and_begin_with_the_worst() -> None:
    entries = [instance("web", f"n{number}", "warning") for number in range(5000)] + [instance("web", "z", "critical")]
    services = [Trouble(f"s{number}", "warning", "", 1, 2) for number in range(5000)]
    for notes in (
        explanations.check_notes(entry.checks[0] for entry in entries),
        explanations.service_notes([*services, Trouble("z", "critical", "", 0, 2)]),
    ):
        assert (len(notes), notes[0][:2], notes[-1][:13]) == (11, "z:", "and 4991 more")


@pytest.mark.parametrize(
    ("listed_leader", "metrics", "expected"),
    [
        ("a", {}, ""),  # a firewall hides the servers
        ("a", {"c": {}}, ""),  # the token may not read the metrics
        ("", {"c": FOLLOWER | {"leader": "a#1"}}, ""),
        ("", {}, "reaches no server"),
        ("", {"c": {}}, "operator recover"),
        ("a", {"c": FOLLOWER}, "operator recover"),
        ("", {"b": FOLLOWER | {"server": "b#2"}, "c": FOLLOWER}, "operator recover"),
        ("", {"b": FOLLOWER, "c": FOLLOWER}, "Raft ports"),
    ],
)
def test_recovery_is_advised_only_without_a_quorum(listed_leader: str, metrics: dict[str, Any], expected: str) -> None:
    servers = [ServerInfo(ServerId(f"{name}#1"), "", "", name, True, name == listed_leader) for name in "abc"]
    notes = explanations.quorum_notes(servers, {name: Info(own) for name, own in metrics.items()})
    assert expected in notes[-1] if expected else not notes


@pytest.mark.parametrize("error", [DeniedError, TimedOutError])
def test_failed_explanation_is_left_out(
    cli: Cli, server: SmallCluster, monkeypatch: pytest.MonkeyPatch, error: type[CoorddError]
) -> None:
    checks = (CheckDefinition("ssh", "", "critical"),)
    server.seed(Register("h1", "10.0.0.1", services=(ServiceDefinition("web", "web"),), checks=checks))
    read = request_types.read

    def failing(query: Any, **options: Any) -> Any:
        if options.get("timeout"):
            raise error("injected")
        return read(query, **options)

    for command in (["services"], ["checks", "list", "--service", "web"]):
        explained = cli.run(*command)
        assert explained.stderr
        assert not cli.run(*command, "-o", "json").stderr
        with monkeypatch.context() as patch:
            patch.setattr(request_types, "read", failing)
            assert cli(*command) == explained.stdout


def test_notes_name_failed_servers_and_maintenance(cli: Cli, server: SmallCluster) -> None:
    drained = (CheckDefinition("_service_maintenance:w1", "", "critical", "w1"),)
    server.seed(Register("h1", "10.0.0.1", services=(ServiceDefinition("w1", "web"),), checks=drained))
    server.seed(Register("h2", "10.0.0.2", services=(ServiceDefinition("w2", "web"),)))
    assert "web: 1 of 2 up, which is only maintenance" in cli.run("services").stderr
    assert "`coordctl members`" in cli.run("services", "list", "consul").stderr
    before = cli.run("checks", "list", "--status", "critical")
    with Client([server.option[1]]) as client:
        (member,) = client.read(GetServerStatuses()).value.statuses
    server.seed(SetServerStatus(member, "critical"))
    after = cli.run("checks", "list", "--status", "critical")
    assert (before.stderr, after.stdout) == ("", before.stdout)
    assert f"the server {server_name(member)} has the status critical" in after.stderr
    assert not cli.run("checks", "list", "--status", "warning").stderr


def test_checks_that_nobody_runs_get_a_note(cli: Cli, server: SmallCluster) -> None:
    def register(node: str, service: str, definitions: list[str], status: CheckStatus = "passing") -> None:
        checks = tuple(CheckDefinition(f"c{number}", "", status, service) for number in range(len(definitions)))
        details = tuple(CheckDetails(check.id, text) for check, text in zip(checks, definitions, strict=True))
        services = (ServiceDefinition(service, service),)
        server.seed(Register(node, "10.0.0.1", services=services, checks=checks, check_details=details))

    commands = (["services", "list", "ups"], ["checks", "list", "--status", "passing"])
    register("ups0", "ups", ["", '{"Interval": "5s"}', '{"TCP": ""}'])
    assert not any(cli.run(*command).stderr for command in commands)
    register("ups1", "ups", ['{"TCP": "10.0.0.40:161"}'] * 12)
    register("h1", "consul-esm", [""], "critical")
    for command in commands:
        first, *others, omitted, advice = cli.run(*command).stderr.splitlines()
        assert "ups1: no agent runs the check c0, so it stays passing unless another program updates it" in first
        assert (len(others), "and 2 more" in omitted, "Hosts without an agent" in advice) == (9, True, True)
        assert not cli.run(*command, "-o", "json").stderr
    register("h1", "consul-esm", [""])
    assert not any(cli.run(*command).stderr for command in commands)


@pytest.mark.parametrize(("error", "status"), [(NoLeaderError, 5), (OutcomeUnknownError, 7)])
def test_errors_of_an_outage_point_to_members(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, error: type[CoorddError], status: int
) -> None:
    def failing(*_: object) -> None:
        raise error("injected")

    monkeypatch.setattr(Client, "ask", failing)
    command = ("operator", "raft", "remove-peer", "a")
    assert "`coordctl members`" in cli(*command, status=status)
    assert json.loads(cli(*command, "-o", "json", status=status))["text"] == "injected"
