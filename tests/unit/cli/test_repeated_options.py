"""An option whose value is overridden gets a warning, which never shows a value."""

import json
import re

import pytest

from coordd.messages.client import Ok
from coordd.messages.local import RegisterService
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.slow


@pytest.fixture
def agent(agent: SmallCluster) -> SmallCluster:
    agent.replies[RegisterService] = Ok()
    return agent


@pytest.mark.parametrize(
    ("line", "options"),
    [
        ("kv put a b --flags 1 --flags=2 -flags 1", ["--flags"]),
        ("-o json kv --output table list", ["--output"]),
        ("-ojson kv list -otable", ["--output"]),
        ("kv put a b --cas 5 --modify-index 0", ["--cas"]),
        ("--timeout 50 --timeout 60 kv", ["--timeout"]),
        ("--timeout 50 lock --timeout 60 a --places 2 --limit 3 true", ["--timeout", "--limit"]),
        ("services register web --meta a=secret1 --meta a=secret2", ["--meta"]),
        ("services register web --http http://u:secret@127.0.0.1/a --http http://u:secret@127.0.0.1/b", ["--http"]),
        ("services register web --tag a --tag b --meta a=1 --meta b=2 --meta a=1", []),
        ("-o json kv list --output json --keys --keys", []),
        ("lock a --limit 2 true --limit 3", []),
        ("kv put --flags 1 -- --flags 2", []),
    ],
)
def test_overridden_option_is_reported_once(agent_cli: Cli, line: str, options: list[str]) -> None:
    done = agent_cli.run(*line.split())
    assert done.returncode == 0, done.stderr
    assert re.findall(r"warning: (--\S+)", done.stderr) == options
    assert "secret" not in done.stderr


def test_last_value_wins(cli: Cli) -> None:
    cli("kv", "put", "a", "b", "--flags", "invalid", "--flags", "2")
    assert json.loads(cli.stdout("-o", "table", "kv", "get", "a", "-o", "json"))["flags"] == 2


def test_servers_after_the_command_replace_those_before_it(cli: Cli) -> None:
    assert "warning" not in cli("kv", "list", *cli.options)
    assert "warning: --server" in cli("--server", "other", "kv", "list", *cli.options)


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("--http http://127.0.0.1/a --http http://127.0.0.1/b", 'checks = [{http = "FIRST"}, {http = "SECOND"}]'),
        ("--ttl 1m --ttl 2m", "checks = [{ttl_ms = FIRST}, {ttl_ms = SECOND}]"),
        ("--tcp 127.0.0.1:1 --timeout 60s", "--check-timeout"),
        ("--tcp 127.0.0.1:1 --timeout 60s --check-timeout 10s", ""),
        ("--tcp 127.0.0.1:1", ""),
        ("--ttl 1m --timeout 60s", ""),
        ("--timeout 60s", ""),
    ],
)
def test_registration_advises_on_options_that_miss_the_check(agent_cli: Cli, options: str, advice: str) -> None:
    stderr = agent_cli.run("services", "register", "web", *options.split()).stderr
    assert advice in stderr if advice else not stderr


@pytest.mark.parametrize(
    ("line", "warning"),
    [
        ("kv get missing --timeout 50 --timeout 60", "--timeout is repeated"),
        ("kv put missing v --cas 5 --modify-index 6", "--cas and --modify-index"),
        ("services register web --http http://127.0.0.1/a --http http://127.0.0.1/b", "--http is repeated"),
    ],
)
def test_json_error_contains_the_warnings(cli: Cli, line: str, warning: str) -> None:
    (reported,) = json.loads(cli.run("-o", "json", *line.split()).stderr)["warnings"]
    assert reported.startswith(warning)


def test_successful_command_with_json_output_still_warns(cli: Cli) -> None:
    assert cli.run("-o", "json", "--timeout", "50", "--timeout", "60", "kv").stderr.count("warning: --timeout") == 1
