"""`services register` sends the conditions of an HTTP check to the agent, and drops no check unseen."""

import pytest

from coordd.messages.check import CheckSpec
from coordd.messages.client import Error, Ok, ReadResult
from coordd.messages.command import ServiceDefinition
from coordd.messages.local import ListLocalChecks, ListLocalServices, RegisterService
from coordd.messages.query import RegisteredService
from coordd.messages.results import Registered
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

REGISTER = ("services", "register", "web", "--http", "http://h/")


def sent_checks(agent: SmallCluster) -> list[CheckSpec]:
    return [check for body in agent.seen if isinstance(body, RegisterService) for check in body.checks]


@pytest.mark.parametrize("option", ["--expect-status", "--expect-text", "--reject-text"])
def test_condition_is_sent_unless_it_is_empty(agent: SmallCluster, agent_cli: Cli, option: str) -> None:
    agent.replies |= {RegisterService: Ok(1), ListLocalServices: ReadResult(1, Registered(()))}
    assert f"{option} is empty" in agent_cli(*REGISTER, option, "", status=2)
    assert not sent_checks(agent)
    agent_cli(*REGISTER, option, "401")
    assert [getattr(check, option[2:].replace("-", "_")) for check in sent_checks(agent)] == ["401"]


@pytest.mark.parametrize("read", [ListLocalServices, ListLocalChecks])
def test_registration_is_refused_if_the_old_checks_are_unknown(agent: SmallCluster, agent_cli: Cli, read: type) -> None:
    known = Registered((RegisteredService(ServiceDefinition("web", "web"), ""),))
    agent.replies |= {RegisterService: Ok(1), ListLocalServices: ReadResult(1, known), read: Error("error", "broken")}
    assert "broken" in agent_cli(*REGISTER, status=1)
    assert not sent_checks(agent)
