"""Failure handling of `template` and `watch`. `tests/e2e/keys/test_watches.py` runs them against real servers."""

import os
import pty
import signal
import sys
from pathlib import Path

import pytest

from coordd.messages.client import Subscribe
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken, KvPut, Register, ServiceDefinition
from tests.support.small_disk import fill, small_disk
from tests.support.state.harness import hashed
from tests.support.waiting import wait_for
from tests.unit.cli.small_cluster import SmallCluster, coordctl
from tests.unit.cli.support import COORDCTL, Cli, running

pytestmark = pytest.mark.processes


@pytest.mark.needs("mounts")
def test_template_survives_missing_agent_disk_space_and_command(environment: dict[str, str], tmp_path: Path) -> None:
    source, script, ran = tmp_path / "in.j2", tmp_path / "later", tmp_path / "ran"
    source.write_text("text")
    with small_disk(tmp_path / "disk", 1) as disk:
        ballast = fill(disk)
        arguments = ("template", f"{source}:{disk / 'made'}", "--", str(script))
        with running(environment, tmp_path, *arguments) as (stderr, _):
            wait_for(lambda: "made can't be written: No space left" in stderr.read_text(), "the full disk")
            ballast.unlink()
            wait_for(lambda: "later can't be run: No such file" in stderr.read_text(), "the missing command")
            wait_for(lambda: f"{environment['COORD_AGENT']} can't be reached" in stderr.read_text(), "the agent")
            script.write_text(f"#!/bin/sh\ntouch {ran}\n")
            script.chmod(0o755)
            wait_for(ran.exists, "the command")
        assert (disk / "made").read_text() == "text"


@pytest.mark.needs("mounts")
def test_output_is_completed_once_a_full_disk_has_space(environment: dict[str, str], tmp_path: Path) -> None:
    source = tmp_path / "in.j2"
    source.write_text("text " * 3000)
    with small_disk(tmp_path / "disk", 1) as disk:
        ballast = fill(disk)
        with running(environment, tmp_path, "template", f"{source}:-", out=disk / "out") as (stderr, _):
            wait_for(lambda: "output can't be written: no space left" in stderr.read_text(), "the full disk")
            ballast.unlink()
            wait_for(lambda: (disk / "out").read_text() == "text " * 3000, "all of it")


def test_missing_directory_or_agent_fails_a_single_run(environment: dict[str, str], tmp_path: Path) -> None:
    source = tmp_path / "in.j2"
    source.write_text("text")
    missing = f"{source}:{tmp_path / 'none' / 'out'}"
    for arguments, status, reason in (
        (("template", missing), 2, "can't be written"),
        (("template", f"{source}:-", "--once"), 1, "no agent can be reached"),
    ):
        done = coordctl(*arguments, environment=environment)
        assert (done.returncode, reason in done.stderr) == (status, True), done.stderr


def test_file_is_not_emptied_when_required_keys_are_missing(
    server: SmallCluster, environment: dict[str, str], tmp_path: Path
) -> None:
    made = tmp_path / "authorized_keys"
    for name, options, text in (
        ("in.ctmpl", ["--consul"], '{{ range safeTree "ssh/" }}{{ .Value }}\n{{ end }}'),
        ("in.j2", [], '{% for one in keys("ssh/", required=true) %}{{ one.value }}\n{% endfor %}'),
    ):
        source = tmp_path / name
        source.write_text(text)
        arguments = (*server.option, "template", f"{source}:{made}", "--once", *options, "--", "echo", "run")
        made.write_text("ssh-ed25519 AAAA\n")
        done = coordctl(*arguments, environment=environment)
        assert (done.returncode, done.stdout, made.read_text()) == (1, "", "ssh-ed25519 AAAA\n")
        assert "there are no keys that begin with 'ssh/'" in done.stderr


def test_sighup_reloads_templates_and_included_files_are_watched(
    server: SmallCluster, environment: dict[str, str], tmp_path: Path
) -> None:
    source, included, made = tmp_path / "in.ctmpl", tmp_path / "included", tmp_path / "made"
    source.write_text(f'one {{{{ file "{included}" }}}}')
    arguments = (*server.option, "template", "--consul", f"{source}:{made}")
    with running(environment, tmp_path, *arguments) as (stderr, process):
        wait_for(lambda: "included: can't be read: no such file" in stderr.read_text(), "the missing file")
        included.write_text("a")
        wait_for(lambda: made.exists() and made.read_text() == "one a", "it")
        included.write_text("b")
        wait_for(lambda: made.read_text() == "one b", "its change")
        source.write_text("{{ if }}")
        process.send_signal(signal.SIGHUP)
        wait_for(lambda: "the previous template is used" in stderr.read_text(), "the wrong template")
        source.write_text(f'two {{{{ file "{included}" }}}}')
        process.send_signal(signal.SIGHUP)
        wait_for(lambda: made.read_text() == "two b", "the new template")


@pytest.mark.parametrize("options", [(), ("--consul",)])
def test_empty_template_changes_nothing(
    server: SmallCluster, environment: dict[str, str], tmp_path: Path, options: tuple[str, ...]
) -> None:
    source, made, runs = tmp_path / "in", tmp_path / "made", tmp_path / "runs"
    arguments = (
        *server.option,
        "template",
        *options,
        f"{source}:{made}",
        "--",
        "sh",
        "-c",
        f"cat {made} >> {runs}; echo >> {runs}",
    )
    source.write_text("one")
    with running(environment, tmp_path, *arguments) as (stderr, process):
        wait_for(lambda: runs.exists() and runs.read_text() == "one\n", "the first command")
        source.write_text("")
        process.send_signal(signal.SIGHUP)
        wait_for(lambda: f"{source}: is empty" in stderr.read_text(), "the error")
        source.write_text("two")
        process.send_signal(signal.SIGHUP)
        wait_for(lambda: runs.read_text().endswith("two\n"), "the second command")
    source.write_text("")
    done = coordctl(*arguments, environment=environment)
    assert (done.returncode, made.read_text(), runs.read_text()) == (2, "two", "one\ntwo\n")


def test_sighup_reloads_the_token_of_a_watch(server: SmallCluster, environment: dict[str, str], tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("first-token")
    with running(environment, tmp_path, *server.option, "watch", "kv", "--token-file", str(token)) as (_, process):
        wait_for(lambda: any(isinstance(body, Subscribe) for body in server.seen), "the watch")
        token.write_text("not-a-token")
        process.send_signal(signal.SIGHUP)
        wait_for(lambda: "not-a-token" in server.tokens, "the new token")


def test_rows_hidden_by_the_token_are_reported(
    server: SmallCluster, environment: dict[str, str], tmp_path: Path
) -> None:
    """The rendered file alone does not show that rows are missing."""
    server.seed(KvPut("app/a", b"1"))
    server.seed(KvPut("app/b", b"1"))
    server.seed(AclPutPolicy("reader", '{"key": {"app/a": "read"}}'))
    server.seed(AclPutToken("reader", hashed("reader"), ("reader",)))
    server.seed(AclBootstrap("root", bytes(32)))
    source, made = tmp_path / "in.j2", tmp_path / "made"
    source.write_text('{{ keys("app/")|length }}')
    arguments = (*server.option, "template", f"{source}:{made}")
    environment |= {"COORD_TOKEN": "reader"}
    done = coordctl(*arguments, "--once", environment=environment)
    assert (done.returncode, made.read_text(), done.stderr.count("results are filtered by ACLs")) == (0, "1", 1)
    with running(environment, tmp_path, *arguments) as (stderr, _):
        wait_for(lambda: "results are filtered by ACLs" in stderr.read_text(), "the remark")


@pytest.mark.parametrize(
    ("text", "content", "hidden"),
    [
        ('{% for one in service("web") %}{{ one.address }}{% endfor %}', "10.0.0.1", "service 'web'"),
        ("{% for one in services() %}{{ one.service }}{% endfor %}", "web", "the services"),
        ("{% for one in nodes() %}{{ one.node }}{% endfor %}", "n1", "the nodes"),
        ('{% if node("n1") %}n1{% endif %}', "n1", "node 'n1'"),
        ('{% for one in keys("app/") %}{{ one.name }}{% endfor %}', "a", "the keys below 'app/'"),
    ],
)
def test_token_without_permissions_empties_no_file_after_a_restart(
    server: SmallCluster, environment: dict[str, str], tmp_path: Path, text: str, content: str, hidden: str
) -> None:
    """After a restart, the command does not know what the token could read before."""
    server.seed(Register("n1", "10.0.0.1", services=(ServiceDefinition("web", "web"),)))
    server.seed(KvPut("app/a", b"1"))
    source, made = tmp_path / "in.j2", tmp_path / "made"
    source.write_text(text)
    template = (*server.option, "template", f"{source}:{made}", "--once")
    assert coordctl(*template, environment=environment).returncode == 0
    server.seed(AclBootstrap("root", bytes(32)))
    done = coordctl(*template, environment=environment)
    assert (done.returncode, made.read_text()) == (4, content)
    assert f"may not read {hidden}" in done.stderr


def test_token_without_permissions_removes_nothing(
    server: SmallCluster, environment: dict[str, str], tmp_path: Path
) -> None:
    server.seed(Register("n1", "10.0.0.1", services=(ServiceDefinition("web", "web"),)))
    seen = tmp_path / "seen"
    watch = (*server.option, "watch", "service", "web", "--state", str(seen))
    with running(environment, tmp_path, *watch):
        wait_for(seen.exists, "the state file")
    server.seed(AclBootstrap("root", bytes(32)))
    state = seen.read_text()
    done = coordctl(*watch, environment=environment)
    assert (done.returncode, done.stdout, seen.read_text()) == (4, "", state)


def test_closing_the_terminal_stops_a_template(
    server: SmallCluster, environment: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "in.j2").write_text("text")
    made = tmp_path / "made"
    pid, descriptor = pty.fork()
    if not pid:
        command = [*COORDCTL, *server.option, "template", f"{tmp_path / 'in.j2'}:{made}"]
        os.execve(sys.executable, command, environment)
    wait_for(made.exists, "the file")
    os.close(descriptor)
    wait_for(lambda: os.waitpid(pid, os.WNOHANG)[0] == pid, "the end")


def test_consul_template_command_syntax_gets_a_hint(environment: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "in.ctmpl").write_text("text")
    done = coordctl("template", f"{tmp_path}/in.ctmpl:/x/out:nginx -s reload", environment=environment)
    assert done.returncode == 2
    assert f"coordctl template {tmp_path}/in.ctmpl:/x/out -- nginx -s reload" in done.stderr


def test_failed_command_is_run_again_at_the_next_start(cli: Cli, tmp_path: Path) -> None:
    """The file is up to date by then, but its reader has not been reloaded."""
    source, target = tmp_path / "in.j2", tmp_path / "out"
    source.write_text("text")

    def run(*command: str) -> tuple[int, str]:
        done = cli.run("template", f"{source}:{target}", "--once", "--", *command)
        return done.returncode, done.stdout

    assert run("false")[0] == 1
    assert target.read_text() == "text"
    assert run("false")[0] == 1
    assert run("echo", "reloaded") == (0, "reloaded\n")
    assert run("echo", "reloaded") == (0, "")
    assert sorted(path.name for path in tmp_path.iterdir() if "out" in path.name) == ["out"]


def test_failed_command_without_a_marker_gets_a_warning(cli: Cli, tmp_path: Path) -> None:
    source, target = tmp_path / "in.j2", tmp_path / "out"
    for command, status in (("true", 0), ("false", 1)):
        (tmp_path / ".out.due").symlink_to("missing/marker")  # unlike a read-only directory, this also stops root
        source.write_text(command)
        done = cli.run("template", f"{source}:{target}", "--once", "--", command)
        assert (done.returncode, target.read_text()) == (status, command)
        assert (".out.due can't be created" in done.stderr) == bool(status), done.stderr


def test_unwritable_file_is_reported_before_anything_is_done(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("text")
    (tmp_path / "loop").symlink_to("loop")
    for name in ("missing/state", "file/state", "loop", "n" * 300):
        state = tmp_path / name
        for arguments in (
            ("watch", "kv", "--state", str(state), "--", "echo", "run"),
            ("template", f"{tmp_path / 'file'}:{state}"),
        ):
            done = cli.run(*arguments)
            assert (done.returncode, done.stdout) == (2, "")
            assert done.stderr.startswith(f"coordctl: {state} can't be written: ")
