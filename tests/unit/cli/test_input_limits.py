"""The limits on the files, pipes and numbers that coordctl and the daemons' settings take."""

import ast
import dataclasses
import io
import itertools
import os
import re
import select
import shlex
import sqlite3
import threading
import tomllib
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest
import typer
from typer.core import TyperGroup

import coordd_cli
from coordd import limits
from coordd.access.token_file import secret_in
from coordd.client.http_client import HttpClient, Tls
from coordd.errors import ConfigError, CoorddError
from coordd.limits import reader
from coordd.limits.limit import GIB, MIB, Limit
from coordd.limits.nesting import LimitError, check_toml
from coordd.settings.config import build, from_string, load, setting, table
from coordd_cli.consul.snapshot_file import from_file
from coordd_cli.consul.source_state import from_http
from coordd_cli.core.call import SHARED
from coordd_cli.core.parsing import typer_click
from coordd_cli.core.parsing.values import milliseconds, parse_fence
from coordd_cli.keys.commands.txn import _words
from coordd_cli.keys.sync.source import read_source
from coordd_cli.program import app
from tests.support import fork_server
from tests.support.archives import consul_snapshot, header, packed
from tests.support.costs import DEEP, ENDLESS, LARGE, memory_cap
from tests.unit.cli.small_cluster import PATIENT
from tests.unit.cli.support import Cli

CAPPED = f"""{PATIENT}
import psutil, resource
from coordd import limits
cap = psutil.Process().memory_info().data + (256 << 20)
resource.setrlimit(resource.RLIMIT_DATA, (cap, cap))
"""
SMALLER = {"KV_IMPORT": 80 * MIB, "WATCH_STATE": MIB, "BACKUP": MIB, "SQL_MEMORY": 160 * MIB, "SYNC_BYTES": 999}
"""Limits that would take too long to reach. The input of `kv import` still needs a temporary file."""
DEEP_JSON = b'{"a":' + b"[" * 5000


def run(cli: Cli, directory: Path, line: str, stdin: int | None = None) -> tuple[int, str]:
    """Run coordctl with a cap on memory. DIR in the line is `directory`, and ~ a space in a word."""
    words = [word.replace("DIR", str(directory)).replace("~", " ") for word in line.split()]
    first = CAPPED + "".join(f"limits.{name} = limits.{name}._replace(size={size})\n" for name, size in SMALLER.items())
    with (directory / "printed").open("w+b") as file:
        output = file.fileno()
        program = fork_server.start("coordctl", [*cli.options, *words], cli.environment, stdin, output, output, first)
        try:
            status = program.wait(60)
        finally:
            program.kill()
    return status, (directory / "printed").read_text()


@contextmanager
def pipe(start: bytes, repeated: bytes = b"") -> Iterator[int]:
    """Yield a pipe that has `start`, and then `repeated` without end."""
    reading, writing = os.pipe()

    def write() -> None:
        with suppress(BrokenPipeError), open(writing, "wb") as file:
            file.write(start)
            while repeated:
                file.write(repeated * 65536)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield reading
    finally:
        os.close(reading)
        thread.join()


class Case(NamedTuple):
    limit: Limit
    excess: str
    line: str
    """A command line, whose word that begins with DIR/in names the input."""
    content: bytes | int = b""
    """The file or its size, or the start of the endless standard input."""
    status: int = 2


def file_cases(limit: Limit, line: str, deep: bytes = b"", status: int = 2, deep_status: int = 2) -> Iterator[Case]:
    yield Case(limit, LARGE, line, limit.size + 1, status)
    yield Case(limit, ENDLESS, line, status=status)
    if deep:
        yield Case(limit, DEEP, line, deep, deep_status)


SQL = "sql --file DIR/in.db "
CONSUL = "import consul --dry-run --out DIR --from DIR/in"
ALIASES = b"a0: &a0 [x]\n" + b"".join(b"a%d: &a%d [*a%d, *a%d]\n" % (n + 1, n + 1, n, n) for n in range(40))
ALIAS_CHAIN = b"a0: &a0 [x]\n" + b"".join(b"a%d: &a%d [*a%d]\n" % (n + 1, n + 1, n) for n in range(1200))
CASES = (
    *file_cases(limits.COMMAND_INPUT, "kv put k @DIR/in"),
    Case(limits.COMMAND_INPUT, ENDLESS, "kv put k -"),
    Case(limits.COMMAND_INPUT, ENDLESS, "txn"),
    *file_cases(limits.KV_IMPORT, "kv import @DIR/in", DEEP_JSON, deep_status=1),
    *file_cases(limits.WATCH_STATE, "watch kv k --state DIR/in", DEEP_JSON),
    *file_cases(limits.CREDENTIAL_FILE, "datacenter join DIR/in", DEEP_JSON, status=1),
    *file_cases(limits.CONFIGURATION_FILE, "import consul --out DIR DIR/in.json", DEEP_JSON + b"]" * 5000 + b"}"),
    Case(limits.CONFIGURATION_FILE, DEEP, "validate DIR/in.toml", b"a." * 30_000 + b"a=1"),
    Case(limits.NUMBER, LARGE, "validate DIR/in.toml", b"a = " + b"9" * 5000),
    Case(limits.HCL_NUMBER, LARGE, "import consul --out DIR DIR/in.hcl", b"ports { http = 0x" + b"f" * 5000 + b" }"),
    Case(limits.DURATION_OPTION, LARGE, f"lock run --ttl {'9' * 400} a true"),
    *file_cases(limits.SYNC_FILE, "kv sync DIR/in.toml a/", b"a." * 30_000 + b"a=1"),
    Case(limits.SYNC_FILE, DEEP, "kv sync DIR/in.json a/", DEEP_JSON),
    Case(limits.SYNC_FILE, DEEP, "kv sync DIR/in.yaml a/", DEEP_JSON),
    Case(limits.SYNC_ALIASES, LARGE, "kv sync DIR/in.yaml a/", ALIASES),
    Case(limits.SYNC_BYTES, LARGE, "kv sync DIR/in.yaml a/", b"a: " + b"x" * 1000),
    Case(limits.ACCESS_FILES, LARGE, "acl sync DIR/. --secrets DIR/in.toml", limits.ACCESS_FILES.size + 1),
    Case(limits.ACCESS_FILES, DEEP, "acl sync DIR/. --secrets DIR/in.toml", b"a." * 30_000 + b"a=1"),
    Case(limits.BACKUP, ENDLESS, "backup check DIR/in", b"\x1f\x8b", 1),
    Case(limits.CONSUL_SNAPSHOT, LARGE, CONSUL, packed(header("state.bin", 3 * GIB))),
    Case(limits.CONSUL_RECORD, LARGE, CONSUL, consul_snapshot(b"\x80\x02\xdb\x7f\0\0\0")),
    Case(limits.CONSUL_RECORD, LARGE, CONSUL, consul_snapshot(b"\x80\x02\xdd\x01\0\0\0")),
    Case(limits.CONSUL_RECORD, DEEP, CONSUL, consul_snapshot(b"\x91" * 5000)),
    Case(limits.ARCHIVE_VALUES, LARGE, CONSUL, consul_snapshot(b"\x80" + b"\x10\x80" * 500_000)),
    Case(limits.SQL_VALUE, LARGE, SQL + "SELECT~zeroblob(900000000)", status=1),
    Case(
        limits.SQL_VALUE,
        LARGE,
        SQL + "WITH~t(x)~AS~(SELECT~'a'~UNION~ALL~SELECT~x||x~FROM~t)~SELECT~max(length(x))~FROM~t",
        status=1,
    ),
    Case(
        limits.SQL_MEMORY,
        LARGE,
        SQL + "WITH~t(x)~AS~(SELECT~1~UNION~ALL~SELECT~x~FROM~t)~SELECT~zeroblob(999999)~FROM~t",
        status=1,
    ),
    Case(limits.SQL_MEMORY, LARGE, SQL + "SELECT~" + ",".join(["zeroblob(30000000)"] * 1000), status=1),
    # These have no command line, and tests of their own.
    *(Case(limits.CERTIFICATE_FILE, excess, "") for excess in (LARGE, ENDLESS)),
    *(Case(limits.CONSUL_RESPONSE, excess, "") for excess in (LARGE, DEEP, ENDLESS)),
    *(Case(limits.AGENT_RESPONSE, excess, "") for excess in (LARGE, ENDLESS)),
    *(Case(limits.SYNC_ENTRIES, excess, "") for excess in (LARGE, DEEP)),
)


def excesses_of(limit: Limit) -> list[str]:
    return [case.excess for case in CASES if case.limit is limit]


def expected(limit: Limit, excess: str) -> str:
    size = next((size for name, size in SMALLER.items() if getattr(limits, name) is limit), limit.size)
    return limit.too_deep if excess == DEEP else limit._replace(size=size).too_large


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", [case for case in CASES if case.line], ids=lambda case: f"{case.line[:30]} {case.excess}"
)
def test_excess_is_refused(case: Case, cli: Cli, tmp_path: Path) -> None:
    file = tmp_path / next((word.partition("DIR/")[2] for word in case.line.split() if "DIR/in" in word), "in")
    if case.excess == ENDLESS:
        file.symlink_to("/dev/stdin")
    elif case.line.startswith(SQL):
        with closing(sqlite3.connect(file)) as database:
            database.execute("CREATE TABLE a (b)")
    elif isinstance(case.content, int):
        file.touch()
        os.truncate(file, case.content)
    else:
        file.write_bytes(case.content)
    with pipe(case.content if case.excess == ENDLESS and isinstance(case.content, bytes) else b"", b"y\n") as stdin:
        status, error = run(cli, tmp_path, case.line, stdin)
    assert expected(case.limit, case.excess) in error
    assert (status, "Traceback" in error) == (case.status, False)


@pytest.mark.parametrize("excess", excesses_of(limits.CERTIFICATE_FILE))
@pytest.mark.parametrize("field", ["ca_file", "cert_file", "key_file"])
def test_certificate_is_bounded(field: str, excess: str, tmp_path: Path) -> None:
    (large := tmp_path / "large").touch()
    os.truncate(large, limits.CERTIFICATE_FILE.size + 1)
    tls = dataclasses.replace(Tls(cert_file=large), **{field: large if excess == LARGE else Path("/dev/zero")})
    with memory_cap(), pytest.raises(ConfigError, match=f"{getattr(tls, field)} .*{limits.CERTIFICATE_FILE.too_large}"):
        tls.context()


@contextmanager
def responding(response: bytes, *, endless: bool = False) -> Iterator[str]:
    """Yield the address of a server that answers one request."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            with suppress(ConnectionError):
                self.wfile.write(response)
                while endless:
                    self.wfile.write(b" " * MIB)

        def do_POST(self) -> None:
            self.do_GET()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        (thread := threading.Thread(target=server.handle_request)).start()
        yield f"127.0.0.1:{server.server_port}"
        thread.join()


def read_consul(address: str) -> None:
    from_http(address, "", Tls())


def read_agent(address: str) -> None:
    with closing(HttpClient(address)) as client:
        client.kv_get("a")


@pytest.mark.parametrize(
    ("name", "read", "excess"),
    [
        (name, read, excess)
        for name, read in (("CONSUL_RESPONSE", read_consul), ("AGENT_RESPONSE", read_agent))
        for excess in excesses_of(getattr(limits, name))
    ],
)
def test_response_is_bounded(
    name: str, read: Callable[[str], None], excess: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, name, limit := getattr(limits, name)._replace(size=MIB))
    response = b"HTTP/1.0 200 OK\r\n\r\n" + (DEEP_JSON if excess == DEEP else b" " * (MIB + 1))
    with (
        responding(response, endless=excess == ENDLESS) as address,
        memory_cap(),
        pytest.raises(CoorddError, match=expected(limit, excess)),
    ):
        read(address)


@pytest.mark.parametrize("read", [read_consul, read_agent])
@pytest.mark.parametrize("rest", [b"Content-Length: 9\r\n\r\n{}", b"Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n"])
def test_truncated_response_is_detected(read: Callable[[str], None], rest: bytes) -> None:
    with responding(b"HTTP/1.1 200 OK\r\n" + rest) as address, pytest.raises(CoorddError, match="IncompleteRead"):
        read(address)


@pytest.mark.parametrize("excess", excesses_of(limits.SYNC_ENTRIES))
def test_directory_of_kv_sync_is_bounded(excess: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SYNC_ENTRIES", limit := limits.SYNC_ENTRIES._replace(size=99))
    for name in ["a/" * 65] if excess == DEEP else map(str, range(100)):
        (tmp_path / name).mkdir(parents=True)
    with pytest.raises(ConfigError, match=expected(limit, excess)):
        read_source(tmp_path)


def test_yaml_aliases_count_as_nesting(tmp_path: Path) -> None:
    (tmp_path / "a.yaml").write_bytes(ALIAS_CHAIN)
    with pytest.raises(ConfigError, match=limits.SYNC_FILE.too_deep):
        read_source(tmp_path / "a.yaml")


# --- large input that is within the limits ---------------------------------------------------------------------------


def test_stream_at_the_limit_is_read_through_a_temporary_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "_IN_MEMORY_BYTES", MIB)
    content = os.urandom(3 * MIB)
    assert reader.read_stream(io.BytesIO(content), Limit("a file", len(content)), "-") == content
    with pytest.raises(OSError, match="a file exceeds 3 MiB"):
        reader.read_stream(io.BytesIO(content + b"a"), Limit("a file", len(content)), "-")


def test_non_blocking_pipe_is_read_to_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    with open(reading, "rb") as stream, open(writing, "wb", buffering=0) as writer:
        events = iter((lambda: writer.write(b"a"), lambda: writer.write(b"b"), writer.close))
        monkeypatch.setattr(select, "select", lambda *_: next(events)())
        assert reader.read_stream(stream, limits.COMMAND_INPUT, "-") == b"ab"


def test_terminal_is_read_up_to_the_first_ctrl_d() -> None:
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal, "rb") as stream:
        keys.write(b"a\nb\n\x04later\n\x04\x04")
        assert reader.read_stream(stream, limits.COMMAND_INPUT, "-") == b"a\nb\n"


@pytest.mark.slow
def test_backup_is_restored_from_a_pipe(cli: Cli, tmp_path: Path) -> None:
    cli("kv", "put", "a", "1")
    cli("backup", "save", str(tmp_path / "a.snap"))
    cli("kv", "put", "a", "2")
    with pipe((tmp_path / "a.snap").read_bytes()) as stdin:
        assert run(cli, tmp_path, "backup restore /dev/stdin", stdin)[0] == 0
    assert cli("kv", "get", "a").strip() == "1"


def test_consul_snapshot_is_decoded_across_pieces(tmp_path: Path) -> None:
    keys = {f"k{n}": "a" * (n * 1777) for n in range(60)} | {"large": "b" * 3 * MIB}
    records = (
        b"\x02" + msgspec.msgpack.encode({"Key": key, "Value": value, "Flags": 0}) for key, value in keys.items()
    )
    (tmp_path / "a.snap").write_bytes(consul_snapshot(b"\x80" + b"".join(records)))
    assert {key.name: key.value.decode() for key in from_file(tmp_path / "a.snap").keys} == keys


# --- the whole command tree ------------------------------------------------------------------------------------------

OUTPUTS = {
    *("dev data_dir", "install-units root", "debug file", "tls ca create folder", "backup follow folder"),
    *("backup save file", "snapshot save file", "backup copy folder", "acl sync secrets"),
}
"""Paths that are only written, like each `--out`."""
READERS = {
    "kv put value": "kv put k @ZERO",
    "kv import data": "kv import @ZERO",
    "kv sync path": "kv sync ZERO a/",
    "acl sync directory": "acl sync DIR/access",
    "acl policy put rules": "acl policy put a @ZERO",
    "acl policy write rules": "acl policy write a @ZERO",
    "acl sso setup ca_file": "acl sso setup --ca-file ZERO",
    "watch state": "watch kv k --state ZERO",
    "template files": "template --once ZERO:-",
    "template more": "template --once --consul DIR/template:DIR/out --also ZERO:-",
    "operator recover config": "operator recover --config ZERO",
    "operator recover source": "operator recover --config DIR/server.toml --from ZERO",
    "backup check file": "backup check ZERO",
    "backup restore file": "backup restore ZERO",
    "backup show file": "backup show ZERO k",
    "snapshot inspect file": "snapshot inspect ZERO",
    "snapshot restore file": "snapshot restore ZERO",
    "datacenter join file": "datacenter join ZERO",
    "keygen cluster secret_file": "keygen cluster --secret-file ZERO",
    "tls cert create folder": "tls cert create a --dir DIR",
    "setup server ticket_file": "setup server --ticket-file ZERO",
    "setup agent ticket_file": "setup agent --ticket-file ZERO",
    "setup import source_token": "setup import --from-token-file ZERO",
    "validate paths": "validate ZERO",
    "sql file": "sql --log --file ZERO",
    "import consul places": "import consul --out DIR ZERO",
    "import consul source": "import consul --out DIR --from ZERO",
    "import consul source_token": "import consul --out DIR --from DIR/a.snap --from-token-file ZERO",
    " token_file": "kv get k --token-file ZERO",
}
"""A command line for each parameter that names a file to read."""


def parameters(
    command: typer_click.Command | None = None, path: str = ""
) -> Iterator[tuple[str, typer_click.Parameter]]:
    """Yield all parameters, each with its command and name. Shared options come only once."""
    command = command or typer.main.get_command(app)
    yield from ((f"{path} {each.name}", each) for each in command.params if not path or each.name not in SHARED)
    if isinstance(command, TyperGroup):
        context = typer_click.Context(command)
        for name in command.list_commands(context):
            yield from parameters(command.get_command(context, name), f"{path} {name}".strip())


def conversion(parameter: typer_click.Parameter) -> object:
    """Return the parser of a parameter, or else its type."""
    declared = parameter.type_descriptor
    return declared.parameter_info.parser or declared.item_type


@pytest.mark.slow
def test_every_parameter_that_names_a_file_is_known() -> None:
    def names_a_file(parameter: typer_click.Parameter) -> bool:
        text = f"{parameter.metavar} {getattr(parameter, 'help', '')}"
        return conversion(parameter) is Path or bool(re.search(r"[@|]FILE|IN:OUT", text))

    named = {name for name, each in parameters() if names_a_file(each) and "--out" not in each.opts}
    # `--restore` needs a host's /etc/coordd, and shares its reader with `operator recover --from`.
    assert named - OUTPUTS - READERS.keys() == {" agent", "setup cluster restore"}
    assert OUTPUTS | READERS.keys() <= dict(parameters()).keys()


@pytest.mark.slow
@pytest.mark.parametrize("line", READERS.values())
def test_endless_file_is_refused(line: str, cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "access").mkdir()
    for name in ("zero.toml", "access/zero.toml", "ca.pem", "ca-key.pem"):
        (tmp_path / name).symlink_to("/dev/zero")
    (tmp_path / "template").write_text("text")
    (tmp_path / "server.toml").touch(0o600)
    (tmp_path / "server.toml").write_text(
        f'name = "a"\ncluster_name = "a"\ndata_dir = "data"\njoin = ["127.0.0.1"]\nsecret = "{bytes(range(32)).hex()}"'
    )
    (tmp_path / "a.snap").write_bytes(consul_snapshot(b"\x80"))
    status, error = run(cli, tmp_path, line.replace("ZERO", "DIR/zero.toml"))
    assert status in (1, 2)
    assert "Traceback" not in error
    assert any(reason in error for reason in ("exceeds", "invalid header", "not a regular file", "no such file")), error


MAXIMA = ("sql rows", "timeline limit", "kv history limit", "lock run limit", "backup save keep", "snapshot save keep")


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [
        "sql --file DIR/a.db --rows HUGE --within HUGEh SELECT~1",
        "timeline --limit HUGE --last HUGEh",
        "backup save --keep HUGE DIR",
        "lock --wait 9999999999 a true",
        "elect --wait 9999999999 a -- true",
    ],
)
def test_huge_maximum_means_no_limit(line: str, cli: Cli, tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "a.db")) as database:
        database.execute("CREATE TABLE a (b)")
    status, output = run(cli, tmp_path, line.replace("HUGE", "9" * 30))
    assert status == 0, output


@pytest.mark.slow
@pytest.mark.parametrize(
    "text", ["9" * 400, "9" * 5000, "-" + "9" * 400, "inf", "nan", "1e999", str(2**64)], ids=range(7)
)
def test_every_numeric_option_refuses_huge_numbers(text: str) -> None:
    tried = 0
    for name, parameter in parameters():
        parser = conversion(parameter)
        is_number = parser in (int, float) or getattr(parser, "__name__", "") == "in_unit"
        if name in MAXIMA and text.isdigit():
            continue
        if (is_number and name != " timeout_s") or parser in (milliseconds, parse_fence):
            with pytest.raises(typer.BadParameter):
                parameter.process_value(typer.Context(TyperGroup()), f"a:{text}" if parser is parse_fence else text)
            tried += 1
    assert tried > 35


@table
class Numbers:
    whole: int = setting("a number without a maximum", default=1)
    real: float = setting("a number without a maximum", default=1.0)


@pytest.mark.parametrize(
    "text", ["9" * 400, "9" * 5000, "0x" + "f" * 2000, "0x" + "f" * 5000, "inf", "nan"], ids=range(6)
)
@pytest.mark.parametrize(("key", "kind"), [("whole", int), ("real", float)])
def test_settings_refuse_huge_numbers(key: str, kind: type, text: str, tmp_path: Path) -> None:
    (tmp_path / "a.toml").write_text(f"{key} = {text}")
    with pytest.raises(ConfigError, match=r"a\.toml: .{,700}$"):
        load(Numbers, tmp_path / "a.toml")
    with pytest.raises(ConfigError, match="must be a"):
        build(Numbers, {key: from_string(kind, text)}, "a variable")


# --- nesting, and patterns that could take quadratic time -------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "depth"),
    [
        ("a = 1.5\nb = 2.5", 1),
        ("a.b = 1\nc.d = 1", 2),
        ("[a.b]\nc.d = [1.5, [2.5]]\n[e]", 6),
        ("[[a.b]]\nc = 1\n[[a.b]]", 3),
        ("a = {b.c = 1, d.e = {f = 1}, g.h = 1}", 4),
        ("a = [\n[1],\n{b.c = 1}, # [[[.\n]", 4),
        ('"a.b.c" = \'[[{\'\nb = """\n[a.b.c]\\"""""\nc = \'\'\'\n[[\'\'\'\'\nd.e = "\\"["', 2),
    ],
)
def test_toml_depth_is_measured(text: str, depth: int) -> None:
    tomllib.loads(text)
    check_toml(text, Limit("a file", 0, depth=depth))
    with pytest.raises(LimitError):
        check_toml(text, Limit("a file", 0, depth=depth - 1))


@pytest.mark.slow
def test_megabyte_of_white_space_is_read_in_one_pass(tmp_path: Path) -> None:
    """Each of these would take hours with a pattern that backtracks."""
    assert secret_in("\n" * MIB + "word") == "word"
    assert secret_in("secret" + " " * MIB) == "secret"
    (tmp_path / "a.toml").write_text(" " * 500_000 + "\n" + f'["{"a." * 200_000}"]\n')
    with pytest.raises(ConfigError, match="is not a known setting"):
        load(Numbers, tmp_path / "a.toml")
    assert _words(f"put k '{'a' * 3 * MIB}'") == ["put", "k", "a" * 3 * MIB]


@pytest.mark.slow
def test_txn_unquotes_like_shlex() -> None:
    for length in range(6):
        for letters in itertools.product("'\"\\a", repeat=length):
            for word in (quote + "".join(letters) for quote in "'\""):
                try:
                    wanted = shlex.split(word)
                except ValueError:
                    with pytest.raises(ConfigError):
                        _words(word)
                else:
                    assert _words(word) == wanted


# --- reads that bypass the bounded reader ---------------------------------------------------------------------------

UNBOUNDED = {
    ("backups/files.py", "gzip.open(backup)"): "a saved backup is verified in chunks, which are discarded",
    ("host/install.py", "(source / name).read_text(encoding='utf-8')"): "the package's own units",
    ("locks/supervisor.py", "self._reports.read()"): "lines from its own child",
    ("locks/nesting.py", "(process / 'stat').read_bytes()"): "the kernel limits its size",
    ("locks/nesting.py", "(process / 'cmdline').read_bytes()"): "the kernel limits its size",
    ("locks/nesting.py", "Path(f'/proc/{process}/status').read_bytes()"): "the kernel limits its size",
    ("keys/sync/source.py", "directory.read()"): "not a file",
}


def unbounded_reads(source: str) -> Iterator[str]:
    tree = ast.parse(source)
    files = {"sys.stdin", "sys.stdin.buffer"} | {
        ast.unparse(node.optional_vars)
        for node in ast.walk(tree)
        if isinstance(node, ast.withitem) and node.optional_vars and re.search(r"\b(fd)?open\(", ast.unparse(node))
    }
    for node in ast.walk(tree):
        if isinstance(node, ast.For | ast.comprehension) and ast.unparse(node.iter) in files:
            yield ast.unparse(node.iter)
        elif isinstance(node, ast.Call) and (
            re.search(
                r"\.(read_text|read_bytes|readlines)$|^(input|(json|tomllib)\.load|gzip\.\w+)$",
                name := ast.unparse(node.func),
            )
            or (name.endswith((".read", ".readline")) and not node.args)
            or (name == "tarfile.open" and "'x:" not in ast.unparse(node))
        ):
            yield ast.unparse(node)


@pytest.mark.slow
def test_coordctl_reads_only_through_the_bounded_reader() -> None:
    root = Path(coordd_cli.__file__).parent
    reads = {
        (file.relative_to(root).as_posix(), read)
        for file in root.rglob("*.py")
        for read in unbounded_reads(file.read_text(encoding="utf-8"))
    }
    assert reads == UNBOUNDED.keys(), "use coordd.limits.reader"
    assert len([*unbounded_reads("with open(a) as b:\n  [c for c in b], b.read(), b.read(1), json.load(b)")]) == 3
