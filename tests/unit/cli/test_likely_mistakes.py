"""Input that is valid, but probably a mistake, gets a message on standard error and keeps its result."""

import re
from pathlib import Path

import pytest

from coordd.messages.client import Error, Ok, Read
from coordd.messages.local import RegisterService
from tests.support.waiting import wait_for
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli, running

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("words", ["-- echo", "--wait=1h -- echo", "--today -- echo", "env echo"])
def test_once_without_a_run_id_warns_on_every_run(cli: Cli, words: str) -> None:
    for output in ("ran\n", ""):
        done = cli.run("lock", "job", "--once", *words.split(), "ran")
        assert (done.returncode, done.stdout) == (0, output)
        assert "warning: the RUN_ID" in done.stderr


@pytest.mark.parametrize(
    ("line", "options"),
    [
        ("lock a --purpose -- true", ["--purpose"]),
        ("lock a --also --shared -- true", ["--also"]),
        ("elect a --value -wait=1h -- true", ["--value"]),
        ("services register web --tag --meta=a=secret", ["--tag"]),
        ("services register web --tag v1,blue", ["--tag"]),
        ("services register web --http=", ["--http"]),
        ("services register web --tcp= --ttl 1h", ["--tcp"]),
        ("lock a --also b,c -- true", ["--also"]),
        ("services register web --tag v1 --tag traefik.http.routers.web.entrypoints=web,websecure", []),
        ("lock a --once env --purpose --secret -- true --purpose --", []),
    ],
)
def test_doubtful_value_of_an_option_gets_a_warning(
    agent_cli: Cli, agent: SmallCluster, line: str, options: list[str]
) -> None:
    agent.replies[RegisterService] = Ok()
    done = agent_cli.run(*line.split())
    assert done.returncode == 0, done.stderr
    assert re.findall(r"warning: (\S+)", done.stderr) == options
    assert "secret" not in done.stderr


def test_star_in_a_prefix_of_locks_gets_a_note_if_nothing_matches(cli: Cli) -> None:
    done = cli.run("lock", "list", "app/*")
    assert (done.returncode, "is not a wildcard" in done.stderr) == (0, True)
    assert cli.run("lock", "list", "app/*", "-o", "json").stderr == ""
    assert cli.run("lock", "list", "none/").stderr == ""


@pytest.mark.parametrize(
    ("line", "note"),
    [
        ("kv app/", "coordctl watch kv 'app/*'"),
        ("kv app/ --changes", "coordctl watch kv 'app/*'"),
        ("lock app/*", "is not a wildcard"),
    ],
)
def test_watch_of_a_name_that_looks_like_a_prefix_gets_a_note(
    server: SmallCluster, environment: dict[str, str], tmp_path: Path, line: str, note: str
) -> None:
    with running(environment, tmp_path, *server.option, "watch", *line.split()) as (stderr, _):
        wait_for(lambda: note in stderr.read_text(), "the note")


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


def test_both_of_consuls_token_variables_get_a_warning(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    both = {**cli.environment, "CONSUL_HTTP_TOKEN": "secret", "CONSUL_HTTP_TOKEN_FILE": str(tmp_path / "token")}
    assert "warning: CONSUL_HTTP_TOKEN_FILE is ignored" in Cli(both, cli.options)("kv", "list")
    assert server.tokens[-1] == "secret"
    for other in ({"COORD_TOKEN": "ours"}, {"CONSUL_HTTP_TOKEN_FILE": ""}):
        assert "warning" not in Cli(both | other, cli.options)("kv", "list")
