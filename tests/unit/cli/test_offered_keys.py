"""Only --all-keys offers every key to another datacenter, so that an unset variable can't."""

import json

import pytest

from coordd.messages.client import Write
from coordd.messages.command import command_decoder
from coordd.messages.datacenter import InviteDatacenter
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("option", "access"), [("--prefix", "read"), ("--write-prefix", "write")])
def test_invitation_offers_all_keys_only_by_name(cli: Cli, server: SmallCluster, option: str, access: str) -> None:
    assert f"--all-keys {access}" in cli("datacenter", "invite", option, "", status=2)
    cli("datacenter", "invite", "--all-keys", access)
    commands = [command_decoder.decode(body.command) for body in server.seen if isinstance(body, Write)]
    (offer,) = (command.offer for command in commands if isinstance(command, InviteDatacenter))
    assert offer is not None
    assert json.loads(offer.rules) == {"key_prefix": {"": access}}
