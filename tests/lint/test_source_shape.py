"""Checks the source's structure: import contracts, function length and forbidden constructs.

The import contracts are in pyproject.toml. A contract that detects nothing also passes, so each is
violated on purpose in a tree of empty modules.
"""

import ast
import itertools
import os
import re
import runpy
import shutil
import subprocess
import sys
import sysconfig
import tomllib
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path
from typing import NamedTuple

import grimp
import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = {"coordd": ROOT / "coordd", "coordd_agent": ROOT / "agent", "coordd_cli": ROOT / "cli"}
LAYERED = PACKAGES | {"tests": ROOT}
"""The packages that have import contracts, and the directories that contain them."""
MAX_FUNCTION_LINES = 60

# "path::Class.function" that may be longer, with the reason. A line that is no longer needed fails test_functions_stay_short.
MAY_BE_LONGER: dict[str, str] = {}

# Directories of development machines, split up so that this file passes its own test.
MACHINE_PATHS = [b"/" + name + b"/" for name in (b"work", b"root")]


def product_modules() -> list[Path]:
    return sorted(module for name, directory in PACKAGES.items() for module in (directory / name).rglob("*.py"))


def relative(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def is_docstring(statement: ast.stmt) -> bool:
    """Return whether the statement is the docstring of a function or a field."""
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def functions(tree: ast.AST, prefix: str = "") -> Iterator[tuple[str, int]]:
    """Yield the qualified name and line count of each function and method, not counting docstrings."""
    for node in ast.iter_child_nodes(tree):
        inner = prefix
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            inner = f"{prefix}{node.name}."
            if not isinstance(node, ast.ClassDef) and node.end_lineno is not None:
                docstring_lines = sum((doc.end_lineno or 0) - doc.lineno + 1 for doc in node.body if is_docstring(doc))
                yield f"{prefix}{node.name}", node.end_lineno - node.lineno + 1 - docstring_lines
        yield from functions(node, inner)


def test_functions_stay_short() -> None:
    too_long = {
        f"{relative(path)}::{name}"
        for path in product_modules()
        for name, length in functions(ast.parse(path.read_text(encoding="utf-8")))
        if length > MAX_FUNCTION_LINES
    }
    assert not too_long - set(MAY_BE_LONGER), f"longer than {MAX_FUNCTION_LINES} lines"
    assert set(MAY_BE_LONGER) <= too_long, "remove exemptions that are no longer needed"


def test_every_module_has_a_docstring() -> None:
    """A regular expression suffices, because the formatter normalizes quotes. Parsing would take seconds."""
    modules = [*product_modules(), *sorted((ROOT / "tests").rglob("*.py"))]
    documented = re.compile(r'(#.*\n|\n)*r?"""\s*[^\s"]')
    assert not [relative(path) for path in modules if not documented.match(path.read_text(encoding="utf-8"))]


def test_only_the_command_line_prints() -> None:
    sources = {
        path: source
        for path in product_modules()
        if not path.is_relative_to(PACKAGES["coordd_cli"]) and "print" in (source := path.read_text(encoding="utf-8"))
    }
    prints = [
        f"{relative(path)}:{node.lineno}"
        for path, source in sources.items()
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "print"
    ]
    assert not prints, "servers and agents log; they do not print"


def test_file_checks_do_not_hide_access_errors() -> None:
    """`Path.exists` and its relatives hide errors. `coordd.processes.file_access` raises them."""
    silent = re.compile(r"(?<!os\.path)\.(exists|is_(dir|file|mount|symlink|socket|fifo|block_device|char_device))\(")
    assert not [relative(path) for path in product_modules() if silent.search(path.read_text(encoding="utf-8"))]


def test_image_build_context_has_all_packaged_files() -> None:
    packaged = runpy.run_path(str(ROOT / "package_version.py"))["PACKAGED"]
    copied = {line[1:] for line in (ROOT / ".dockerignore").read_text().splitlines() if line.startswith("!")}
    assert {*packaged, "package_version.py", "README.md", "LICENSE"} <= copied


def test_image_version_counts_commits_without_git(monkeypatch: pytest.MonkeyPatch) -> None:
    """The base image has no git, so `Containerfile` passes the number of commits."""
    monkeypatch.setenv("PACKAGE_COMMITS", "7")
    assert runpy.run_path(str(ROOT / "package_version.py"))["_commits"]() == 7
    assert "!.git/objects" in (ROOT / ".dockerignore").read_text().splitlines()


def loaded_by(module: str) -> set[str]:
    code = f"import {module}, sys; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)
    return set(done.stdout.split())


@pytest.mark.parametrize("module", ["coordd.server.daemon", "coordd_agent.agent"])
def test_daemon_module_imports_no_optional_library(module: str) -> None:
    """Each of these libraries would add at least 100 ms to the startup of agents and Raft groups."""
    assert not loaded_by(module) & {"jwt", "lark", "rich", "sqlite_utils", "twisted"}


@pytest.mark.parametrize("module", ["coordd.server.daemon", "coordd_agent.agent"])
def test_daemon_module_loads_the_modules_that_clients_defer(module: str) -> None:
    """A later import would fail after an upgrade of the package, or without a free file descriptor."""
    assert {"hashlib", "hmac", "secrets", "coordd.settings.config"} <= loaded_by(module)


def test_daemon_installs_signal_handlers_before_heavy_imports() -> None:
    """Until the handlers are installed, the SIGHUP of a log rotation kills the process."""
    loaded = loaded_by("coordd.server.main") | loaded_by("coordd_agent.main")
    assert not loaded & {"coordd.server.daemon", "coordd_agent.agent", "coordd.messages", "sqlite3", "zmq"}


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="asks git which files belong to the project")
def test_no_tracked_file_names_a_developers_directory() -> None:
    tracked = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=True, timeout=30).stdout
    files = [ROOT / os.fsdecode(name) for name in tracked.split(b"\0") if name]
    offenders = [
        f"{relative(path)}:{number}"
        for path in files
        if path.is_file()
        for number, line in enumerate(path.read_bytes().splitlines(), start=1)
        if any(machine_path in line for machine_path in MACHINE_PATHS)
    ]
    assert not offenders


# --- The import contracts ---------------------------------------------------------------------------------------------


class Import(NamedTuple):
    """`importer` contains the statement `import imported`."""

    importer: str
    imported: str


def contracts() -> dict[str, str]:
    """Return the name of each contract by its id."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    return {contract["id"]: contract["name"] for contract in settings["tool"]["importlinter"]["contracts"]}


def planted(package: str) -> str:
    """Return the name of a new module in a package of coordd. The server's own directory allows no new module."""
    return f"coordd.{'server.runtime' if package == 'server' else package}.planted"


CORE = ["raft", "state", "storage", "transport"]
COMPONENTS = [*CORE, "access"]
PROGRAMS = ["coordd_cli.keys.planted", "coordd_agent.dns.planted"]
AGENT = "coordd_agent.consul.planted"

# The imports that each contract must detect.
FORBIDDEN: dict[str, list[Import]] = {
    "coordd-layers": [
        *(
            Import(planted(importer), planted(imported))
            for importer, imported in [
                *itertools.product(COMPONENTS, ["server", "client"]),
                *itertools.product(["access"], CORE),
                *itertools.product(["raft", "storage", "transport"], ["access"]),
                *itertools.product(["messages"], [*COMPONENTS, "server", "client"]),
            ]
        ),
        Import("coordd.types", planted("messages")),
        Import("coordd.errors", "coordd.settings.config"),
    ],
    "core": [Import(*map(planted, pair)) for pair in itertools.permutations(CORE, 2)],
    "server-internals": [
        Import(importer, planted(internal))
        for importer in [*PROGRAMS, *map(planted, ["client", "gateway", "testing"])]
        for internal in ["raft", "state", "storage", "server"]
    ],
    "client-transport": [
        Import(importer, imported)
        for importer in [*PROGRAMS, planted("client")]
        for imported in ["coordd.transport.peers", planted("transport"), planted("gateway")]
    ],
    "client-sans-io": [
        Import(planted(f"client.{package}"), imported)
        for package in ("protocol", "recipes")
        for imported in (planted("client.connections"), planted("client._async"), "asyncio")
    ],
    "messages": [
        Import(planted("messages"), "coordd.settings.config"),
        Import("coordd.settings.config", planted("messages")),
    ],
    "server-layers": [
        Import("coordd.server.gateway", "coordd.server.requests.planted"),
        Import("coordd.server.consensus.planted", "coordd.server.leader.planted"),
        Import("coordd.server.rpc.planted", "coordd.server.peers.planted"),
    ],
    "cli-layers": [
        Import(f"coordd_cli.{importer}.planted", f"coordd_cli.{imported}.planted")
        for importer, imported in [("core", "keys"), ("keys", "locks"), ("watching", "consul"), ("host", "setup")]
    ],
    "programs": [
        Import("coordd_cli.keys.planted", "coordd_agent.dns.planted"),
        Import(AGENT, "coordd_cli.keys.planted"),
    ],
    "agent-layers": [
        Import(f"coordd_agent.{importer}.planted", f"coordd_agent.{imported}.planted")
        for importer, imported in [
            ("httpserver", "consul"),
            ("httpserver", "etcd"),
            ("consul", "etcd"),
            ("etcd", "consul"),
            ("access", "views"),
            ("identity", "views"),
            ("services", "identity"),
            ("runtime", "services"),
            ("checks", "services"),
        ]
    ],
    "direction": [Import(planted("server"), AGENT), Import("coordd.client", "coordd_cli.keys.planted")],
    "pure": [
        *(
            Import(planted("raft"), outside)
            for outside in ("asyncio", "os", "random", "sqlite3", "threading", "time", "zmq")
        ),
        Import("coordd.raft.through_types", "coordd.types"),
        Import("coordd.types", "time"),
    ],
    "zmq": [
        Import(anywhere, "zmq")
        for anywhere in (planted("server"), planted("storage"), "coordd.client", AGENT, "coordd_cli.keys.planted")
    ],
    "sqlite": [
        Import(anywhere, library)
        for anywhere in (planted("server"), planted("transport"), AGENT, "coordd_cli.keys.planted")
        for library in ("sqlite3", "sqlite_utils")
    ],
    "terminal": [Import(anywhere, library) for anywhere in (planted("server"), AGENT) for library in ("typer",)],
    "dns": [
        Import(anywhere, "dnslib")
        for anywhere in (
            planted("server"),
            AGENT,
            "coordd_agent.checks.planted",
            "coordd_agent.dns.planted",
            "coordd_cli.keys.planted",
        )
    ],
    "test-layers": [
        Import(f"tests.{importer}.planted", f"tests.{imported}.planted")
        for importer, imported in itertools.pairwise(["support", "correctness", "compat", "bench", "unit", "e2e"])
    ],
}

# Imports that every contract must allow.
PERMITTED = [
    *(Import(planted(package), "coordd.types") for package in [*COMPONENTS, "server", "client", "messages"]),
    *(Import(planted(package), "coordd.errors") for package in [*COMPONENTS, "server", "client", "messages"]),
    *(Import(planted(package), planted("messages")) for package in [*COMPONENTS, "server", "client"]),
    *(Import(planted("server"), planted(other)) for other in COMPONENTS),
    *(
        Import(importer, imported)
        for importer in PROGRAMS
        for imported in (
            "coordd.types",
            "coordd.errors",
            "coordd.settings.config",
            "coordd.client",
            "coordd.transport.clients",
        )
    ),
    Import("coordd.settings.config", "coordd.types"),
    Import("coordd.errors", "coordd.types"),
    Import("coordd.server.daemon", "coordd.settings.config"),
    Import("coordd.state.planted", "coordd.access.planted"),
    Import("coordd.state.planted", "sqlite3"),
    Import("coordd.inspection", "sqlite_utils"),
    Import("coordd.client", "coordd.transport.clients"),
    Import("coordd.client", "coordd.transport.security"),
    Import("coordd.transport.planted", "zmq"),
    Import(AGENT, "coordd.messages.planted"),
    Import(AGENT, "coordd.access.planted"),
    Import(AGENT, "coordd.transport"),
    Import("coordd_cli.keys.planted", "coordd.transport.security"),
    Import("coordd_cli.keys.planted", "typer"),
    Import("coordd.resolver.dns_query", "dnslib"),
]


def lint_imports(tree: Path) -> subprocess.CompletedProcess[str]:
    """Check the contracts in `tree`, whatever copy of the packages is installed."""
    return subprocess.run(
        [Path(sysconfig.get_path("scripts"), "lint-imports"), "--no-cache", "--no-logo"],
        cwd=tree,
        env={
            **os.environ,
            "COLUMNS": "10000",
            "PYTHONPATH": os.pathsep.join(str(tree / directory.name) for directory in PACKAGES.values()),
        },
        capture_output=True,
        text=True,
        timeout=60,
    )


def module_file(tree: Path, module: str) -> Path:
    """Return the module's file below `tree`, or the __init__.py if it is an existing package."""
    package, *rest = module.split(".")
    directory = (tree / LAYERED[package].relative_to(ROOT)).joinpath(package, *rest)
    return directory / "__init__.py" if directory.is_dir() else directory.with_suffix(".py")


def plant(tree: Path, imports: list[Import]) -> None:
    """Create an empty copy of each module below `tree`, and add the imports."""
    shutil.copy(ROOT / "pyproject.toml", tree)
    for name, directory in LAYERED.items():
        for source in (directory / name).rglob("*.py"):
            copy = tree / source.relative_to(ROOT)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.touch()
    ours = [module for edge in imports for module in edge if module.split(".")[0] in LAYERED]
    for module in ours:
        module_file(tree, module).touch()
    for importer, imported in imports:
        with module_file(tree, importer).open("a", encoding="utf-8") as file:
            file.write(f"import {imported}\n")


@pytest.mark.parametrize("packages", [list(PACKAGES), ["tests"]], ids=["source", "tests"])
def test_no_import_cycles(packages: list[str]) -> None:
    """Imports inside functions count too, and in the source also those under TYPE_CHECKING."""
    graph = grimp.build_graph(*packages, exclude_type_checking_imports="tests" in packages, cache_dir=None)
    TopologicalSorter({module: graph.find_modules_directly_imported_by(module) for module in graph.modules}).prepare()


def test_import_contracts_detect_violations(tmp_path: Path) -> None:
    plant(tmp_path, [edge for edges in FORBIDDEN.values() for edge in edges])
    checked = lint_imports(tmp_path)
    assert checked.returncode == 1, checked.stdout + checked.stderr
    _, broken = checked.stdout.split("\nBroken contracts\n")
    missed = {}
    for contract, name in contracts().items():
        own = broken.partition(f"\n{name}\n---")[2].partition("\n---")[0]
        missed[contract] = [edge for edge in FORBIDDEN[contract] if f"{edge.importer} -> {edge.imported} (" not in own]
    assert not any(missed.values()), checked.stdout


def test_import_contracts_allow_intended_imports(tmp_path: Path) -> None:
    plant(tmp_path, PERMITTED)
    checked = lint_imports(tmp_path)
    assert checked.returncode == 0, checked.stdout + checked.stderr
