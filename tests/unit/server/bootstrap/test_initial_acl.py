"""Tests the files of `[initial_acl]`, the state that they lead to, and what a server answers before it has that state."""

from dataclasses import replace
from pathlib import Path

import pytest

from coordd.errors import ConfigError
from coordd.messages import client as wire
from coordd.messages import levels
from coordd.messages.command import Done
from coordd.messages.datacenter import DatacentersRequest
from coordd.messages.entry import encode_configuration
from coordd.messages.query import KvGet
from coordd.server.bootstrap.participant import initial_entries
from coordd.server.members.initial_acl import read_initial_acl
from coordd.server.settings import InitialAclSettings, InitialToken
from coordd.types import Configuration
from tests.support.server.builders import expect, sid
from tests.support.server.harness import MakeServer, member
from tests.support.state.empty import open_state
from tests.unit.server.requests.examples import BODIES

FILES = {"management": "m-secret\n", "agent": "a-secret\n", "rules": 'node_prefix "" { policy = "write" }'}


def write_files(directory: Path, **changes: str | None) -> InitialAclSettings:
    for name, text in (FILES | changes).items():
        if text is not None:
            (directory / name).write_text(text)
    token = InitialToken(name="agent", token_file=directory / "agent", rules_file=directory / "rules")
    return InitialAclSettings(management_token_file=directory / "management", tokens=(token,))


@pytest.mark.parametrize("default", ["deny", "allow"])
def test_first_entries_set_the_level_and_the_tokens(tmp_path: Path, default: str) -> None:
    entries = initial_entries(
        levels.SUPPORTED, read_initial_acl(replace(write_files(tmp_path), default_policy=default))
    )
    assert not any(b"-secret" in entry for entry in entries)
    machine = open_state()
    first = encode_configuration(Configuration("c1", "test", (member(sid("s1")),)))
    applied = machine.apply(1, [(1, entry) for entry in (first, *entries)])
    assert all(expect(Done, each.result).ok for each in applied[1:])
    assert (machine.feature_level, machine.acl_enabled) == (levels.SUPPORTED, True)
    management, agent, anonymous = (machine.authorizer(secret) for secret in ("m-secret", "a-secret", ""))
    assert management and agent and anonymous  # noqa: PT018
    assert management[1].unrestricted
    assert agent[1].allows("node", "h1", "write")
    assert agent[1].allows("key", "a", "read") is anonymous[1].allows("key", "a", "write") is (default == "allow")
    machine.close()


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"management": None}, "management_token_file .* can't be read"),
        ({"management": " \n"}, "management_token_file .* is empty"),
        ({"management": "x" * 257}, "256"),
        ({"agent": ""}, r"tokens\[0\].token_file .* is empty"),
        ({"agent": "m-secret"}, "the same secret"),
        ({"rules": None}, "can't be read"),
        ({"rules": ""}, "rules_file .* is empty"),
        ({"rules": 'key "a" { policy = "maybe" }'}, "rules_file"),
        ({"rules": "".join(f'key "{n:0400}" {{ policy = "read" }}\n' for n in range(50))}, "after the bootstrap"),
    ],
)
def test_unusable_file_is_an_error(tmp_path: Path, changes: dict[str, str | None], reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        read_initial_acl(write_files(tmp_path, **changes))


def test_server_without_a_state_serves_no_anonymous_request(make_server: MakeServer, tmp_path: Path) -> None:
    server = make_server(bootstrapped=False)
    server.reconfigure(join=("s1",), expect=1, initial_acl=write_files(tmp_path))
    needs_no_token = (wire.ServersRequest, wire.Keepalive, wire.Credit, wire.Unsubscribe, DatacentersRequest)
    bodies = [body for body, _ in BODIES.values() if not isinstance(body, needs_no_token)]
    for body in [*bodies, wire.Read(KvGet("a"), "stale"), wire.Read(KvGet("a"), "consistent")]:
        error = expect(wire.Error, server.request(body))
        assert error.code == ("denied" if isinstance(body, wire.BootstrapRequest) else "no-leader"), body
    assert not server.parts.bootstrap.is_requested
    assert "acl_enabled" not in expect(wire.Info, server.request(wire.InfoRequest(), token="m-secret")).figures
    server.send(wire.BootstrapRequest(), token="m-secret")
    assert server.parts.bootstrap.is_requested
