"""An option after the command overrides one before it, but two after one word must agree."""

import json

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
    ("line", "error"),
    [
        ("kv put a b --flags 1 --flags=2 -flags 1", "--flags is repeated"),
        ("kv put a b --fence a:1 --fence b:2", "use `coordctl txn`"),
        ("-otable -o json kv list", "--output is repeated"),
        ("--timeout 50 --timeout 60 kv", "--timeout is repeated"),
        ("lock a -limit 2 --limit 3 true", "--limit is repeated"),
        ("services register web --meta a=secret1 --meta a=secret2", "--meta repeats a key"),
        ("services register web --http http://u:secret@127.0.0.1/a --http http://127.0.0.1/b", "services_dir"),
        ("lock a --purpose -- true", "--purpose has no value before --"),
        ("lock a --also --shared -- true", "--also has no value before --shared"),
        ("elect a --value -wait=1h -- true", "--value has no value before -wait"),
        ("services register web --tag --meta=a=secret", "--tag has no value before --meta"),
        ("services register web --interval 5s", "--interval describes a check"),
    ],
)
def test_mistake_is_refused_before_any_request(agent_cli: Cli, agent: SmallCluster, line: str, error: str) -> None:
    output = agent_cli(*line.split(), status=2)
    assert (error in output, "secret" in output, agent.seen) == (True, False, [])


@pytest.mark.parametrize(
    "line",
    [
        "services register web --tag a --tag b --meta a=1 --meta b=2 --meta a=1",
        "-o json kv list --output json --keys --keys",
        "--timeout 50 lock --timeout 60 a true",
        "lock a --limit 2 true --limit 3",
        "kv put --flags 1 -- --flags 2",
        "lock a --purpose=-- -- true --purpose --",
        "lock a --purpose=--shared -- true",
        "lock a --purpose --no-option -- true",
    ],
)
def test_unambiguous_options_are_accepted(agent_cli: Cli, line: str) -> None:
    done = agent_cli.run(*line.split())
    assert (done.returncode, done.stderr) == (0, "")


def test_option_after_the_command_overrides_one_before_it(cli: Cli) -> None:
    cli("kv", "put", "a", "b")
    assert json.loads(cli("-o", "table", "kv", "get", "a", "-o", "json"))["value"] == "b"
    assert cli("--server", "other", "kv", "get", "a", *cli.options) == "b"


@pytest.mark.parametrize("line", ["--timeout 50 --timeout 60 kv list", "kv list --timeout 50 --timeout 60"])
def test_refusal_is_json_if_the_output_is(cli: Cli, line: str) -> None:
    assert json.loads(cli("-o", "json", *line.split(), status=2))["text"].startswith("--timeout is repeated")


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("--tcp 127.0.0.1:1 --timeout 60s", "--check-timeout"),
        ("--tcp 127.0.0.1:1 --timeout 60s --check-timeout 5s", ""),
        ("--tcp 127.0.0.1:1", ""),
        ("--ttl 1m --timeout 60s", ""),
        ("--timeout 60s", ""),
    ],
)
def test_registration_advises_on_a_timeout_that_misses_the_check(agent_cli: Cli, options: str, advice: str) -> None:
    stderr = agent_cli.run("services", "register", "web", *options.split()).stderr
    assert advice in stderr if advice else not stderr


def test_warning_with_json_output_is_in_the_error_or_follows_the_result(cli: Cli, agent_cli: Cli) -> None:
    words = ("-o", "json", "services", "register", "web", "--tcp", "127.0.0.1:1", "--timeout", "60")
    (reported,) = json.loads(cli.run(*words).stderr)["warnings"]  # a server can't register a service
    assert reported.startswith("--timeout limits")
    assert agent_cli.run(*words).stderr.count("warning: --timeout") == 1
