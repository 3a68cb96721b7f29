"""Command lines that users of consul, etcdctl and kubectl type: each works, or its error names the right command."""

import json
import os
import pty
import re
import select
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer
from typer.core import TyperGroup

from coordd.messages.command import CheckDefinition, KvPut, Register, ServiceDefinition
from coordd_cli.core.parsing import suggestions, typer_click
from coordd_cli.program import app
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli import in_process
from tests.unit.cli.small_cluster import SmallCluster, coordctl, small_cluster
from tests.unit.cli.support import COORDCTL

pytestmark = pytest.mark.processes

WORKS = """
-h | help kv put | kv help put | kv put -h | version -o json | kv version | -v | members | nodes | services -o=json | checks
session
kv put a b | kv get a | kv -o json get a | kv delete -recurse a | -output json kv | operator raft | acl token | lock list
kv put -cas new v | event -name deploy -service web x | event
operator autopilot get-config | operator autopilot set-config -cleanup-dead-servers=false
"""
NAMED = """
catalog services: services | catalog nodes: nodes | kv get -recurse a: kv list PREFIX | kv get -keys a: kv list PREFIX --keys
kv get -detailed a: -o json | kv ls: kv list | kv rm a: kv delete | kv del a: kv delete | kv set a b: kv put | kv put a -5: -- -5
members -format=json: -o json | members -http-addr=x: CONSUL_HTTP_ADDR | members -token=x: COORD_TOKEN
force-leave n: nodes deregister | join h: add-peer | intention list: no service mesh
connect ca: no service mesh | config list: no service mesh | keyring -list: keygen generate | acl role list: acl sync
acl token read: acl token list | login -method=k8s -bearer-token-file=f: /v1/acl/login | acl sso list: acl sso show
snapshot agent: backup follow | rtt a b: resolve | agent -dev: dev | exec ls: watch | operator usage: sql | get a: kv get KEY
put a b: kv put KEY VALUE | del a: kv delete KEY | get a --prefix: kv get KEY | member list: operator raft list-peers
endpoint health: members | endpoint status: members | lease list: session | lease revoke x: session destroy
move-leader x: transfer-leader | user list: acl token | role list: acl policy | get nodes: nodes
get services: services | describe node x: nodes | describe service x: services | delete node x: nodes deregister
services deregister -id=web: the id alone | services register -name=web -port=80: the name alone | members -wan: datacenter list
watch -type=key -key=a cat: watch kv NAME | operator raft list: list-peers | operator members: list-peers | kv scan a: kv list
kv edit a: kv put | health service web: services list NAME | unlock a: lock release | lease grant 60: lock NAME
session create: /v1/session/create | session info x: session list | logs: monitor | dig web: resolve | restart: systemctl
services rm x: services deregister | nodes rm x: nodes deregister | session ls: session list
lock -child-exit-code a: --pass-exit | lock -n=3 a: --limit | lock -try=5s a: --wait | lock -shell=false a: sh -c
kv delete --prefix a: --recurse | watch --prefix a: 'PREFIX*' | watch -key=a cat: watch kv NAME | watch -service=web: watch service
services -n default: no namespaces | services -A: no namespaces | services --watch: coordctl watch | services -w: coordctl watch
get svc: services | get pods: services list NAME | get all: services | get no: nodes | get cm x: kv get | get events: timeline
delete pod x: services deregister | describe svc x: services list | edit svc web: kv put | label node n a=b: --tag | svc: services
explain services: help | api-resources: help | taint node x: maint --enable | scale web: systemd | rollout restart x: systemd
port-forward web 80: resolve | compact 5: info | make-mirror x: backup follow | lease keep-alive x: lock NAME
lease timetolive x: session list | session renew x: lock NAME | import etcd: make-mirror
tls cert create -server -dc dc1: tls cert create HOST | members -server: ADDRESS@KEY
checks --status critical: checks list --status | kv -keys: kv list --keys
kv tree: kv list | checks critical: checks | members -filter=x: jq
kv put a b --lease=1: kv put --ttl | acl token create -ttl=1h: --expires-ttl
get --limit 5: kv get | kv list a --limit 5: head | kv get --print-value-only a: prints the value | kv get a -raw: prints the value
services list -tags: tags are shown | checks -state=critical: listed first | members -status=alive: listed first
operator raft remove-peer -address=h:1: the name alone | debug -duration=10s: coordctl monitor | validate -quiet x: /dev/null
kv cp a b: kv copy SOURCE DEST | kv mv a/ b/: kv move SOURCE DEST | kv rename a b: kv move | kv diff a/ b/: kv copy
drain h2: on the host | cordon h2: on the host | uncordon h2: on the host | taint node h2: on the host
stop web: --service ID
nodes drain h1: on the host that you want to drain | services web -o table: services list web
services web: services list web | nodes h1: nodes list h1 | session x: session list
template -template a:b: template --consul | members -segment=x: no segments | acl role create -name x: acl sync
"""


def lines(text: str) -> list[str]:
    return [line.strip() for line in re.split(r"\||\n", text) if line.strip()]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SmallCluster]:
    with small_cluster(tmp_path_factory.mktemp("habits") / "agent.sock") as made:
        checks = (CheckDefinition("c", "c", service_id="db", status="critical"),)
        made.seed(
            Register(
                "n1", "10.0.0.1", services=(ServiceDefinition("db", "db"), ServiceDefinition("a", "a")), checks=checks
            )
        )
        yield made


@pytest.mark.timeout(600)
def test_familiar_commands_work(server: SmallCluster, environment: dict[str, str]) -> None:
    settings = environment | {"COORD_SERVERS": server.option[1], "COORD_TIMEOUT_S": "60"}
    server.seed(Register("n1", "10.0.0.1", services=(ServiceDefinition("db", "db"),)))
    for typed in lines(WORKS):
        done = coordctl(*typed.split(), environment=settings)
        assert (done.returncode, bool(done.stdout), done.stderr) == (0, True, ""), (typed, done)


def test_file_name_is_not_taken_for_a_service_name(environment: dict[str, str], tmp_path: Path) -> None:
    """`consul services register web.json` reads the file."""
    file = tmp_path / "web.json"
    file.write_text('{"service": {"name": "web"}}')
    done = coordctl("services", "register", str(file), environment=environment)
    assert (done.returncode, "services_dir" in done.stderr, "coordctl reload" in done.stderr) == (2, True, True), done


@pytest.mark.timeout(600)
def test_foreign_commands_suggest_the_equivalent(capsys: pytest.CaptureFixture[str]) -> None:
    for line in lines(NAMED):
        typed, _, name = line.partition(": ")
        with pytest.raises(SystemExit) as ended:
            in_process.command()(typed.split(), prog_name="coordctl")
        errors = capsys.readouterr().err
        assert ended.value.code == 2
        assert name in errors, (typed, errors)


@pytest.mark.parametrize("typed", ["services wait web", "services wait -o table web", "kv swap --output=table a b"])
def test_listing_is_not_suggested_before_another_argument(typed: str, environment: dict[str, str]) -> None:
    done = coordctl(*typed.split(), environment=environment)
    assert (done.returncode, "No such command" in done.stderr, " list" in done.stderr) == (2, True, False), done


@pytest.mark.parametrize(
    "typed", ["kv get -o json", "-o=json kv put a", "kv get a --bogus --output=json", "nope -o json"]
)
def test_usage_error_is_json_if_json_was_requested(typed: str, environment: dict[str, str]) -> None:
    done = coordctl(*typed.split(), environment=environment)
    error = json.loads(done.stderr.splitlines()[-1])
    assert (done.returncode, done.stdout, error["error"], error["exit"], bool(error["text"])) == (
        2,
        "",
        "usage",
        2,
        True,
    )


def test_unknown_option_is_not_taken_for_a_value(capsys: pytest.CaptureFixture[str]) -> None:
    for typed, is_value in (("lock -bogus a", False), ("kv put a -bogus", True), ("lock -5", True)):
        with pytest.raises(SystemExit):
            in_process.command()(typed.split(), prog_name="coordctl")
        assert ("Put -- before" in capsys.readouterr().err) == is_value, typed


def test_missing_argument_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    root = typer.main.get_command(app)
    tried = 0
    for words, command in commands_below(typer_click.Context(root, info_name="coordctl")):
        wanted = [parameter for parameter in command.params if parameter.required]
        if not wanted or words == ["lock", "run"]:  # `run` is never typed
            continue
        tried += 1
        with pytest.raises(SystemExit) as ended:
            in_process.command()(words, prog_name="coordctl")
        errors = capsys.readouterr().err
        assert (ended.value.code, f"Missing {wanted[0].param_type_name} '" in errors) == (2, True), (words, errors)
    assert tried > 40


def commands_below(context: typer_click.Context) -> Iterator[tuple[list[str], typer_click.Command]]:
    """Yield every leaf command, with the words that lead to it."""
    assert isinstance(context.command, TyperGroup)
    for name in context.command.list_commands(context):
        command = context.command.get_command(context, name)
        assert command is not None
        if isinstance(command, TyperGroup):
            inner = typer_click.Context(command, info_name=name, parent=context)
            yield from (([name, *words], leaf) for words, leaf in commands_below(inner))
        else:
            yield [name], command


def test_suggested_commands_exist() -> None:
    root = typer.main.get_command(app)
    for typed in (*suggestions.CONSUL.values(), *suggestions.OTHERS.values()):
        context, command = typer_click.Context(root, info_name="coordctl"), root
        for word in re.split(r"[ ,;]", typed):
            if not isinstance(command, TyperGroup) or not re.fullmatch("[a-z-]+", word) or word.startswith("-"):
                break
            subcommand = command.get_command(context, word)
            assert subcommand is not None, typed
            command = subcommand


def test_suggestions_match_the_manual() -> None:
    page = (Path(__file__).parents[3] / "docs/reference/consul.md").read_text(encoding="utf-8")
    for typed, here in suggestions.CONSUL.items():
        assert f"| `{typed}` | {here} |" in page, f"| `{typed}` | {here} |"


def test_closed_pipe_is_not_an_error(cluster: SmallCluster, environment: dict[str, str]) -> None:
    for number in range(3):
        cluster.seed(KvPut(f"pipe/{number}", b"x" * 100))
    command = [*COORDCTL, "--agent", cluster.address.removeprefix("ipc://"), "kv", "list"]
    reading, writing = os.pipe()
    os.close(reading)
    try:
        done = subprocess.run(command, env=environment, stdout=writing, stderr=subprocess.PIPE, timeout=TIMEOUT_S)
    finally:
        os.close(writing)
    assert done.stderr == b""


def test_characters_outside_the_output_encoding_are_escaped(cluster: SmallCluster, environment: dict[str, str]) -> None:
    cluster.seed(KvPut("encoding/łü", b""))
    command = [*COORDCTL, "--agent", cluster.address.removeprefix("ipc://")]
    for encoding, name in (
        ("ascii", r"encoding/\u0142\u00fc"),
        ("latin-1", r"encoding/\u0142ü"),
        ("utf-8", "encoding/łü"),
    ):
        for output in ("table", "json"):
            done = subprocess.run(
                [*command, "kv", "list", "encoding/", "-o", output],
                env=environment | {"PYTHONIOENCODING": encoding},
                capture_output=True,
                check=True,
                timeout=TIMEOUT_S,
            )
            assert name in done.stdout.decode(encoding)
            assert output == "table" or json.loads(done.stdout.decode(encoding))[0]["key"] == "encoding/łü"


def test_narrow_terminal_keeps_words_whole_and_shows_critical_rows_first(
    cluster: SmallCluster, environment: dict[str, str]
) -> None:
    name = "0123abcd-0123-4567-89ab-0123456789ab"
    cluster.seed(Register(name, "10.0.0.2", services=(ServiceDefinition(name, name, ("one", "two", "three", "four")),)))
    program = [*COORDCTL, "--agent", cluster.address.removeprefix("ipc://"), "services"]
    pid, descriptor = pty.fork()
    if pid == 0:
        os.execve(program[0], program, environment | {"COLUMNS": "50", "TERM": "xterm"})
    shown = b""
    while select.select([descriptor], [], [], 60)[0]:
        try:
            shown += os.read(descriptor, 4096)
        except OSError:  # the process has exited
            break
    os.waitpid(pid, 0)
    os.close(descriptor)
    text = shown.decode()
    assert name in text
    assert text.splitlines()[1].startswith("db ")
    assert "\x1b[1;31mcritical" in text


def test_kv_put_reads_a_value_from_a_file(cluster: SmallCluster, environment: dict[str, str], tmp_path: Path) -> None:
    file = tmp_path / "value"
    file.write_bytes(b"\xff from a file")

    def put(*value: str) -> str:
        agent = ("--agent", cluster.address.removeprefix("ipc://"))
        done = coordctl(*agent, "kv", "put", "v", *value, environment=environment, stdin=b"from stdin")
        assert done.returncode == 0, done.stderr
        return coordctl(*agent, "kv", "get", "v", environment=environment).stdout

    assert put(f"@{file}") == "\udcff from a file"
    assert put("@-") == "from stdin"
    assert put("--literal", "@alice") == "@alice"
    assert put("--literal", f"@{file}") == f"@{file}"
    assert put("--literal", "-") == "-"
