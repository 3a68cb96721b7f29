"""Input that is probably a mistake is refused or explained, and similar input that is right is left alone."""

from pathlib import Path

import pytest

from coordd.messages.client import Error, Ok, Read
from coordd.messages.local import RegisterService
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(
    ("tag", "status"), [("v1,blue", 2), ("hosts:a,b", 0), ("traefik.http.routers.web.entrypoints=web,websecure", 0)]
)
def test_list_of_tags_in_one_option_is_refused(agent_cli: Cli, agent: SmallCluster, tag: str, status: int) -> None:
    agent.replies[RegisterService] = Ok()
    done = agent_cli.run("services", "register", "web", "--tag", tag)
    assert (done.returncode, "repeat --tag" in done.stderr) == (status, bool(status))
    assert any(isinstance(request, RegisterService) for request in agent.seen) == (status == 0)


@pytest.mark.parametrize("line", ["acl token create", "acl join-token"])
def test_new_token_gets_a_note_while_access_control_is_off(
    cli: Cli, server: SmallCluster, tmp_path: Path, line: str
) -> None:
    assert "access control is off" in cli.run(*line.split()).stderr
    assert cli.run(*line.split(), "-o", "json").stderr == ""
    server.errors[Read] = Error("denied", "no reads")
    assert "access control" not in cli(*line.split())
    server.errors.clear()
    cli("acl", "bootstrap", "--out", str(tmp_path / "root"))
    assert "access control" not in cli(*line.split(), "--token-file", str(tmp_path / "root"))


def test_script_for_etcds_keys_gets_no_warning_about_slashes(cli: Cli) -> None:
    cli("kv", "put", "other/a", "1")
    for run in range(2):
        output = cli("txn", "put /jobs/running 1") + cli("kv", "put", f"/jobs/{run}", "1")
        output += cli("txn", *(f"put /jobs/{run}/{name} 1" for name in "abcd"))
        assert "warning" not in output
        cli("kv", "delete", "--recurse", "/jobs/")
