"""`template` and `watch` fail, and have no effect, where their result would be wrong."""

import os
from pathlib import Path

import pytest

from coordd.messages.command import AclBootstrap
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("options", [(), ("--once",)])
@pytest.mark.parametrize("output", ["out", "-"])
@pytest.mark.parametrize(
    ("text", "syntax"),
    [('{{ keys("app/") }}', ()), ('{{ service("web")[0].port }}', ()), ('{{ service "web" }}', ("--consul",))],
)
def test_template_that_may_read_nothing_is_denied(
    cli: Cli, server: SmallCluster, tmp_path: Path, text: str, syntax: tuple, output: str, options: tuple
) -> None:
    server.seed(AclBootstrap("root", bytes(32)))
    (source := tmp_path / "in").write_text(text)
    target = output if output == "-" else tmp_path / output
    done = cli.run("template", f"{source}:{target}", *syntax, *options, "--", "echo", "run")
    assert (done.returncode, done.stdout, list(tmp_path.glob("*out*"))) == (4, "", [])
    assert "the token may not read" in done.stderr


@pytest.mark.parametrize(
    "subject", ["kv app/*", "kv app/* --changes", "service web", "node n1", "check web", "lock job"]
)
def test_watch_that_may_read_nothing_is_denied(cli: Cli, server: SmallCluster, subject: str) -> None:
    server.seed(AclBootstrap("root", bytes(32)))
    done = cli.run("watch", *subject.split(), "--", "echo", "run")
    assert (done.returncode, done.stdout) == (4, "")
    assert "what it asks for" not in done.stderr


@pytest.mark.parametrize("options", [(), ("--once",)])
@pytest.mark.parametrize(("text", "syntax"), [('{{ env("UNSET") }}', ()), ('{{ mustEnv "UNSET" }}', ("--consul",))])
def test_unset_variable_ends_a_template(cli: Cli, tmp_path: Path, text: str, syntax: tuple, options: tuple) -> None:
    (source := tmp_path / "in").write_text(text)
    done = cli.run("template", f"{source}:{tmp_path / 'out'}", *syntax, *options, "--", "echo", "run")
    assert (done.returncode, done.stdout, (tmp_path / "out").exists()) == (2, "", False)
    assert "UNSET" in done.stderr


def test_failed_write_leaves_all_files_unchanged(cli: Cli, tmp_path: Path) -> None:
    (source := tmp_path / "in").write_text("new")
    (first := tmp_path / "first").write_text("old")
    too_long = tmp_path / ("n" * 250)  # leaves no room for the name of its temporary file
    done = cli.run("template", "--once", f"{source}:{first}", "--also", f"{source}:{too_long}", "--", "echo", "run")
    assert (done.returncode, done.stdout, first.read_text()) == (1, "", "old")


def test_two_templates_for_one_file_are_refused(cli: Cli, tmp_path: Path) -> None:
    (source := tmp_path / "in").write_text("text")
    (link := tmp_path / "link").symlink_to("out")
    output = cli("template", "--once", f"{source}:{tmp_path / 'out'}", "--also", f"{source}:{link}", status=2)
    assert ("is the output of two templates" in output, link.exists()) == (True, False)
    assert cli("template", "--once", f"{source}:-", "--also", f"{source}:-") == "texttext"


@pytest.mark.parametrize("kind", ["service", "node", "check", "lock"])
def test_wildcard_is_refused_except_for_keys(cli: Cli, kind: str) -> None:
    assert f"coordctl watch {kind} ''" in cli("watch", kind, "app*", status=2)


def test_pipe_is_refused_as_a_state_file(cli: Cli, tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    assert "needs a regular file" in cli("watch", "kv", "a", "--state", str(pipe), status=2)
