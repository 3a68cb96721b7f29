"""`coordctl lock` and `elect` refuse a line that would take another lock than the one meant, or skip the job."""

import shlex

import pytest

from coordd.messages.client import Write
from coordd.messages.command import CreateSession, KvPut, Register
from coordd.messages.lock import LockAcquire
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("lock job --once -- echo ran", "--once"),
        ("lock job --once --wait=1h -- echo ran", "--once"),
        ("lock job --once --today -- echo ran", "--once needs a RUN_ID"),
        ("lock job --once env echo ran", "--once needs a RUN_ID"),
        ("lock job --once '' -- echo ran", "--once"),
        ("lock --once job -- env echo ran", "missing NAME"),
        ("lock -- env echo ran", "missing NAME"),
        ("elect -- env echo ran", "missing NAME"),
        ("lock a --also b,c -- echo ran", "repeat --also"),
        ("lock a --also 'shard:1, shard:2' -- echo ran", "repeat --also"),
        ("lock status echo ran", "not a subcommand"),
        ("lock --ttl 1m unlock echo ran", "not a subcommand"),
        ("lock run echo -- ran", "not a subcommand"),
        ("elect list echo ran", "not a subcommand"),
        ("lock list app/*", "not a wildcard"),
    ],
)
def test_mistaken_line_is_refused_before_any_write(cli: Cli, server: SmallCluster, line: str, advice: str) -> None:
    done = cli.run(*shlex.split(line))
    assert (done.returncode, done.stdout, advice in done.stderr) == (2, "", True), done.stderr
    assert not any(isinstance(body, Write) for body in server.seen)


@pytest.mark.parametrize(
    "line",
    [
        "lock status --",
        "elect status --",
        "lock check /usr/bin/env",
        "lock nightly",
        "lock -- -x",
        "lock job --once env --",
        "lock job --once 2027-01-02",
        "lock a,b --also cn=a,dc=b --",
    ],
)
def test_unambiguous_line_runs_the_command(cli: Cli, line: str) -> None:
    assert cli(*line.split(), "echo", "ran") == "ran\n"


def test_empty_name_releases_no_lock_and_no_key(cli: Cli, server: SmallCluster) -> None:
    for command in (
        Register("n1", "192.0.2.1"),
        CreateSession("holder", "n1", node_checks=()),
        LockAcquire("job", "holder"),
        KvPut("leader", b"", acquire="holder"),
    ):
        server.seed(command)
    before = cli("lock", "list")
    for options in ([], ["--key"]):
        assert cli.run("lock", "release", "", "--reason", "test", *options).returncode
    assert cli("lock", "list") == before
