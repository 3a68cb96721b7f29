"""Tests templates and watches as an ordinary user runs them: over HTTP, with a restricted token."""

import json
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from coordd.client import Client
from coordd.messages import command as c
from coordd.processes.children import clean_environment, hold_port
from coordd.testing import Cluster
from tests.support.certificates import issue
from tests.support.state.harness import hashed
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.cli.small_cluster import coordctl
from tests.unit.cli.support import COORDCTL, running

RULES = '{"service_prefix": {"": "read"}, "node_prefix": {"": "read"}, "key_prefix": {"app/": "read"}}'
HANG = "while kill -0 $PPID 2>&-; do sleep 1; done"
"""A script that runs for as long as coordctl does."""


class Site(NamedTuple):
    cluster: Cluster
    root: Client
    http: dict[str, str]
    socket: dict[str, str]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with Cluster(1) as cluster, cluster.agent() as agent, cluster.client(token="root", timeout=TIMEOUT_S) as root:
        with cluster.client(timeout=TIMEOUT_S) as anonymous:
            anonymous.write(c.AclBootstrap("root", hashed("root")))
        root.write(c.AclPutPolicy("reader", RULES))
        root.write(c.AclPutToken("reader", hashed("reader"), ("reader",)))
        common = clean_environment(tmp_path, COORD_TOKEN="reader", COORD_TIMEOUT_S=f"{TIMEOUT_S:g}")
        http, socket = {"CONSUL_HTTP_ADDR": agent.http}, {"COORD_AGENT": f"ipc://{agent.socket}"}
        yield Site(cluster, root, common | http, common | socket)


def content(path: Path) -> str:
    return path.read_text() if path.exists() else ""


def test_reloads_get_whole_transactions_and_empty_lists(site: Site, tmp_path: Path) -> None:
    source, made, reloads = tmp_path / "in", tmp_path / "made", tmp_path / "reloads"
    source.write_text('{{key "app/user"}} {{key "app/password@dc1"}} {{range nodes}}{{.Datacenter}}{{end}}\n')
    site.root.write(c.Register("h1", "127.0.0.1"))
    with running(
        site.http, tmp_path, "template", "--consul", f"{source}:{made}", "--", "sh", "-c", f"cat {made} >> {reloads}"
    ):
        for number in range(20):
            puts = (c.KvPut(key, b"%d" % number) for key in ("app/user", "app/password"))
            site.root.write(c.Transaction(tuple(c.Step(change=put) for put in puts)))
            wait_for(lambda: content(reloads).endswith(f"{number} {number} dc1\n"), "the reload")  # noqa: B023
    assert content(reloads) == "".join(f"{number} {number} dc1\n" for number in range(20))

    source.write_text('{{range tree "app"}}{{.Key}} {{end}}.')
    with running(site.http, tmp_path, "template", "--consul", f"{source}:{made}"):
        wait_for(lambda: content(made) == "password user .", "the keys")
        site.root.write(c.KvDeleteTree("app/"))
        wait_for(lambda: content(made) == ".", "the empty list")


@pytest.mark.parametrize("options", [(), ("--atomic",)])
def test_all_files_are_written_or_none(site: Site, tmp_path: Path, options: tuple[str, ...]) -> None:
    (tmp_path / "key.j2").write_text('{{key("app/version")}}')
    (tmp_path / "cert.j2").write_text('{{key("app/version")}}{{key("app/chain")}}')

    def rotate(version: bytes, *, has_chain: bool = True) -> None:
        chain = c.KvPut("app/chain", b";") if has_chain else c.KvDelete("app/chain")
        site.root.write(c.Transaction((c.Step(change=c.KvPut("app/version", version)), c.Step(change=chain))))

    rotate(b"1")
    (tmp_path / "certs").mkdir()
    key, cert, out = tmp_path / "key", tmp_path / "certs" / "cert", tmp_path / "out"
    files = (f"{tmp_path}/key.j2:{key}", "--also", f"{tmp_path}/cert.j2:{cert}")
    with running(site.http, tmp_path, "template", *files, *options, "--", "cat", str(key), str(cert)) as (stderr, _):
        wait_for(lambda: content(out) == "11;", "the first pair")
        rotate(b"2", has_chain=False)
        wait_for(lambda: "there is no key 'app/chain'" in content(stderr), "the failed rendering")
        (tmp_path / "certs").rename(tmp_path / "moved")
        rotate(b"3")
        wait_for(lambda: "cert can't be written" in content(stderr), "the failed write")
        assert content(key) == "1"
        assert "the command does not run until the write succeeds" in content(stderr)
        (tmp_path / "moved").rename(tmp_path / "certs")
        wait_for(lambda: content(out) == "11;33;", "the next complete pair")


@pytest.mark.extended
def test_hanging_commands_are_killed_and_retried(site: Site, tmp_path: Path) -> None:
    (source := tmp_path / "in").write_text('{{key("app/x", "")}}')
    template = ("template", f"{source}:{tmp_path / 'made'}", "--command-timeout", "200ms")
    done = coordctl(*template, "--once", "--", "sleep", "1000", environment=site.http)
    assert (done.returncode, done.stderr) == (1, "coordctl: sleep was killed after 0.2 s (--command-timeout)\n")
    for command in (template, ("watch", "kv", "app/x", "--command-timeout", "200ms")):
        with running(site.http, tmp_path, *command, "--", "sh", "-c", HANG) as (stderr, _):
            wait_for(lambda: stderr.read_text().count("and will be run again") >= 2, "the retry")


@pytest.mark.extended
def test_outage_and_hanging_command_are_reported_once(site: Site, tmp_path: Path) -> None:
    (source := tmp_path / "in").write_text('{{key("app/x", "x")}}{{service("web")|length}}')
    with ExitStack() as stack:

        def start(name: str, environment: dict[str, str], *arguments: str) -> Path:
            (directory := tmp_path / name).mkdir()
            return stack.enter_context(running(environment, directory, *arguments))[0]

        logs = [start(name, getattr(site, name), "template", f"{source}:-") for name in ("http", "socket")]
        wait_for(lambda: all(content(log.with_name("out")) == "x0" for log in logs), "the outputs")
        started = tmp_path / "started"
        hanging = start("watch", site.http, "watch", "kv", "app/x", "--", "sh", "-c", f"touch {started}; {HANG}")
        wait_for(started.exists, "the command")
        site.cluster.servers[0].kill()
        logs += [hanging, start("late", site.http, "template", f"{source}:-")]
        wait_for(lambda: all("may be outdated" in log.read_text() for log in logs), "the warnings")
        wait_for(lambda: "sh has been running for" in hanging.read_text(), "the command's warning")
        site.cluster.servers[0].start()
        wait_for(lambda: all("current again" in log.read_text() for log in logs), "the recovery")
        assert [log.read_text().count("may be outdated") for log in logs] == [1] * 4


@pytest.mark.extended
@pytest.mark.parametrize("transport", ["http", "socket"])
def test_old_token_that_loses_its_policy_does_not_empty_the_file(site: Site, tmp_path: Path, transport: str) -> None:
    source, made, reloads, token = (tmp_path / name for name in ("in", "made", "reloads", "token"))
    source.write_text('{{range ls "app/"}}{{.Value}}{{end}};')
    token.write_text("reader")
    site.root.write(c.AclPutToken("next", hashed("next"), ("reader",)))
    site.root.write(c.KvPut("app/a", b"1"))
    environment = {name: value for name, value in getattr(site, transport).items() if name != "COORD_TOKEN"}
    template = ("template", "--consul", f"{source}:{made}", "--token-file", str(token))
    with running(environment, tmp_path, *template, "--", "sh", "-c", f"cat {made} >> {reloads}"):
        wait_for(lambda: content(reloads) == "1;", "the first reload")
        token.write_text("next")
        site.root.write(c.AclPutToken("reader", hashed("reader"), ()))
        site.root.write(c.KvPut("app/a", b"2"))
        wait_for(lambda: content(reloads).count(";") > 1, "the second reload")
    assert content(reloads) == "1;2;"


@pytest.mark.extended
def test_single_run_in_an_outage_warns_or_fails(site: Site, tmp_path: Path) -> None:
    (source := tmp_path / "in").write_text('{{key("app/x")}}{{key("app/y", "")}}{{service("web")|length}}')
    site.root.write(c.KvPut("app/x", b"old"))
    once = ("template", f"{source}:-", "--once")
    consistent = (*once, "--consistency", "consistent")
    with running(site.socket, tmp_path, "template", f"{source}:-") as (stderr, _):  # keeps the agent's views
        wait_for(lambda: content(tmp_path / "out") == "old0", "the output")
        for environment in (site.http, site.socket):
            for arguments in (once, consistent):
                done = coordctl(*arguments, environment=environment)
                assert (done.returncode, done.stdout, "outdated" in done.stderr) == (0, "old0", False)
        site.cluster.servers[0].kill()
        wait_for(lambda: "may be outdated" in stderr.read_text(), "the outage")
        for environment in (site.http, site.socket):
            done = coordctl(*once, "--timeout", "1", environment=environment)
            assert (done.returncode, done.stdout, done.stderr.count("may be outdated")) == (0, "old0", 1)
            done = coordctl(*consistent, "--timeout", "1", environment=environment)
            assert (bool(done.returncode), done.stdout) == (True, "")
        done = coordctl(*consistent, "--timeout", "1", "-o", "json", environment=site.socket)
        assert json.loads(done.stderr)["exit"] == done.returncode


@pytest.mark.extended
@pytest.mark.parametrize("transport", ["http", "socket"])
def test_consistent_single_run_waits_without_data(site: Site, tmp_path: Path, transport: str) -> None:
    (source := tmp_path / "in").write_text('{{key("app/x")}}')
    site.root.write(c.KvPut("app/x", b"1"))
    site.cluster.servers[0].kill()
    command = [*COORDCTL, "template", f"{source}:-", "--once", "--consistency", "consistent", "--timeout", "8"]
    with ExitStack() as stack:
        stderr = stack.enter_context((tmp_path / "stderr").open("wb"))
        process = subprocess.Popen(command, env=getattr(site, transport), stdout=subprocess.PIPE, stderr=stderr)
        stack.enter_context(process)
        stack.callback(process.kill)
        wait_for(lambda: process.poll() or "may be outdated" in content(tmp_path / "stderr"), "the warning")
        site.cluster.servers[0].start()
        assert (process.communicate(timeout=TIMEOUT_S)[0], process.returncode) == (b"1", 0)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["watch", "template"])
def test_sighup_reloads_tls_files(tmp_path: Path, kind: str) -> None:
    (source := tmp_path / "in").write_text('{{key("x")}}')
    arguments = ("watch", "kv", "x") if kind == "watch" else ("template", f"{source}:-")
    ca, trusted = issue(tmp_path / "ca.pem", None), issue(tmp_path / "trusted.pem", None)
    certificate = issue(tmp_path / "agent.pem", ca, "localhost")
    with ExitStack() as stack:
        cluster, port = stack.enter_context(Cluster(1)), hold_port(stack)
        tls = {"address": f"127.0.0.1:{port}", "cert_file": certificate, "key_file": certificate.with_suffix(".key")}
        stack.enter_context(cluster.agent(settings={"http": {"address": f"127.0.0.1:{hold_port(stack)}", "tls": tls}}))
        client = stack.enter_context(cluster.client(timeout=TIMEOUT_S))
        client.kv_put("x", b"first")
        environment = clean_environment(
            tmp_path,
            COORD_HTTP=f"https://127.0.0.1:{port}",
            COORD_HTTP_CA_FILE=str(trusted),
            COORD_HTTP_SERVER_NAME="localhost",
        )
        stderr, process = stack.enter_context(running(environment, tmp_path, *arguments))
        wait_for(lambda: "can't be reached" in stderr.read_text(), "the refused certificate")
        trusted.write_bytes(ca.read_bytes())
        process.send_signal(signal.SIGHUP)
        wait_for(lambda: "first" in content(tmp_path / "out"), "the new CA")

        trusted.unlink()
        process.send_signal(signal.SIGHUP)
        wait_for(lambda: "previous TLS files" in stderr.read_text(), "the warning")
        client.kv_put("x", b"second")
        wait_for(lambda: "second" in content(tmp_path / "out"), "the next change")


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["watch", "template"])
def test_sighup_does_not_delete_hidden_data(site: Site, tmp_path: Path, kind: str) -> None:
    (source := tmp_path / "in").write_text('{% for one in service("web") %}{{one.node}} {% endfor %};')
    arguments = ("watch", "service", "web") if kind == "watch" else ("template", f"{source}:-")
    output = tmp_path / "out"

    def register(node: str) -> None:
        site.root.write(c.Register(node, "10.0.0.1", services=(c.ServiceDefinition("web", "web"),)))

    register("a1")
    register("b1")
    with running(site.http, tmp_path, *arguments) as (stderr, process):
        wait_for(lambda: "b1" in content(output), "both instances")
        site.root.write(c.AclPutPolicy("reader", RULES.replace('"node_prefix": {""', '"node_prefix": {"a"')))
        wait_for(lambda: "may no longer read" in stderr.read_text(), "the lost permission")
        process.send_signal(signal.SIGHUP)
        time.sleep(3)  # lets a wrong result appear
        register("c1")
        site.root.write(c.AclPutPolicy("reader", RULES))
        wait_for(lambda: "c1" in content(output), "the restored permission")
    assert "removed" not in content(output)
    assert "a1 ;" not in content(output)


DEFAULTS = """
import errno, os, pathlib
from coordd_cli import main
from coordd_cli.core import connect, settings
system, probe = pathlib.Path(os.environ["SYSTEM_SOCKET"]), connect._socket_fault
connect.default_agent_socket = lambda environ: settings.default_agent_socket(environ, system)
connect.DEFAULT_HTTP = os.environ["DEFAULT_HTTP"]
connect._socket_fault = lambda path: PermissionError(errno.EACCES, "denied") if path.is_file() else probe(path)
main.main()
"""
"""Runs coordctl with other defaults. A regular file stands for a socket that the user may not open."""


@pytest.mark.extended
@pytest.mark.parametrize("is_denied", [True, False], ids=["user", "root"])
def test_lasting_commands_find_an_agent_that_starts_later(site: Site, tmp_path: Path, is_denied: bool) -> None:
    site.root.write(c.KvPut("app/x", b"found"))
    (tmp_path / "in").write_text('{{key("app/x")}}')
    (tmp_path / "in.ctmpl").write_text('{{with node}}{{end}}{{key "app/x"}}')  # first asks for the agent's name
    (tmp_path / "static").write_text("found")
    system = tmp_path / "system.sock"
    environment = clean_environment(
        tmp_path,
        COORD_TOKEN="root",
        XDG_RUNTIME_DIR=str(tmp_path),
        SYSTEM_SOCKET=str(system),
        DEFAULT_HTTP=site.http["CONSUL_HTTP_ADDR"],
    )
    commands = {
        "watch": ("watch", "kv", "app/x"),
        "changes": ("watch", "kv", "app/*", "--changes"),
        "template": ("template", f"{tmp_path}/in:-"),
        "consul": ("template", "--consul", f"{tmp_path}/in.ctmpl:-"),
        "static": ("template", f"{tmp_path}/static:-"),
        "elect": ("elect", "job", "--follow"),
    }
    with ExitStack() as stack:
        for name, arguments in commands.items():
            out, errors = (stack.enter_context((tmp_path / f"{name}.{end}").open("wb")) for end in ("out", "err"))
            command = [sys.executable, "-c", DEFAULTS, *arguments]
            process = stack.enter_context(subprocess.Popen(command, env=environment, stdout=out, stderr=errors))
            stack.callback(process.kill)
        wait_for(lambda: content(tmp_path / "static.out") == "found", "the template that needs no agent")
        wait_for(lambda: all("be reached" in content(tmp_path / f"{name}.err") for name in commands), "the warnings")
        system.touch() if is_denied else system.symlink_to(site.socket["COORD_AGENT"].removeprefix("ipc://"))

        def waiting() -> list[str]:
            site.root.write(c.KvPut("app/clock", str(time.time()).encode()))  # for --changes
            return [name for name in commands if not content(tmp_path / f"{name}.out")]

        wait_for(lambda: not waiting(), "the outputs")


def test_consul_ca_variable_does_not_imply_https(site: Site) -> None:
    address = site.http["CONSUL_HTTP_ADDR"].removeprefix("http://")
    environment = site.http | {"CONSUL_HTTP_ADDR": address, "CONSUL_CACERT": "/nonexistent/ca.pem"}
    assert json.loads(coordctl("kv", "list", "app/", "-o", "json", environment=environment).stdout) == []


@pytest.mark.extended
@pytest.mark.parametrize("transport", ["http", "socket"])
def test_single_run_uses_the_cache_if_the_leader_is_frozen(site: Site, tmp_path: Path, transport: str) -> None:
    (source := tmp_path / "in").write_text('{{key("app/x")}}')
    site.root.write(c.KvPut("app/x", b"1"))
    environment, once = getattr(site, transport), ("template", f"{source}:-", "--once")
    with running(environment, tmp_path, "template", f"{source}:-"):  # keeps the agent's view
        wait_for(lambda: content(tmp_path / "out") == "1", "the output")
        site.cluster.servers[0].pause()
        try:
            done = coordctl(*once, "--timeout", "1", environment=environment)
            stale = coordctl(*once, "--consistency", "stale", environment=environment)
        finally:
            site.cluster.servers[0].resume()
    assert (done.returncode, done.stdout, "using cached data" in done.stderr) == (0, "1", True)
    assert (stale.returncode, stale.stdout, "using cached data" in stale.stderr) == (0, "1", False)
