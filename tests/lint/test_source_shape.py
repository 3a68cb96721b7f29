"""The shape of the source: who imports whom, how long a function may be, and what no file may hold.

The import rules are import-linter's contracts in pyproject.toml. Each is broken on purpose here, in a copy of the
tree's outline, because a contract that notices nothing looks just like one that is kept. Circles are looked for here.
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
from collections import Counter
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path
from typing import NamedTuple

import grimp
import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = {"coordd": ROOT / "coordd", "coordd_agent": ROOT / "agent", "coordd_cli": ROOT / "cli"}
MAX_FUNCTION_LINES = 60

# "path::Class.function" that may be longer, with the reason. A line that is no longer needed fails test_functions_stay_short.
MAY_BE_LONGER: dict[str, str] = {}

# The folders in which this project is or was worked on; spelled so that this file passes its own test.
MACHINE_PATHS = [b"/" + name + b"/" for name in (b"work", b"root")]


def product_modules() -> list[Path]:
    return sorted(module for name, directory in PACKAGES.items() for module in (directory / name).rglob("*.py"))


def relative(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def is_text(statement: ast.stmt) -> bool:
    """Whether it is a docstring, of a field too."""
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def functions(tree: ast.AST, prefix: str = "") -> Iterator[tuple[str, int]]:
    """Qualified name and length in lines of each function, nested ones and methods too, without docstrings."""
    for node in ast.iter_child_nodes(tree):
        inner = prefix
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            inner = f"{prefix}{node.name}."
            if not isinstance(node, ast.ClassDef) and node.end_lineno is not None:
                told = sum((one.end_lineno or 0) - one.lineno + 1 for one in node.body if is_text(one))
                yield f"{prefix}{node.name}", node.end_lineno - node.lineno + 1 - told
        yield from functions(node, inner)


def test_functions_stay_short() -> None:
    found = {
        f"{relative(path)}::{name}"
        for path in product_modules()
        for name, length in functions(ast.parse(path.read_text(encoding="utf-8")))
        if length > MAX_FUNCTION_LINES
    }
    assert not found - set(MAY_BE_LONGER), f"longer than {MAX_FUNCTION_LINES} lines"
    assert set(MAY_BE_LONGER) <= found, "no exemption outlives its need"


def test_no_source_directory_is_crowded() -> None:
    """`messages` and `client` stay flat, because programs import their modules."""
    entries = {
        (directory, module.relative_to(directory).parts[0])
        for module in product_modules()
        for directory in module.parents
    }
    crowded = {
        relative(directory) for directory, count in Counter(directory for directory, _ in entries).items() if count > 26
    }
    assert crowded == {"coordd/coordd/client", "coordd/coordd/messages"}
    assert len([*(ROOT / "coordd" / "coordd").glob("[!_]*.py")]) <= 10


def test_every_module_has_a_docstring() -> None:
    """The formatter writes all of them with these quotes. Parsing all modules would take seconds."""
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


def test_task_cancellation_cannot_be_lost() -> None:
    """`asyncio.wait_for` of Python 3.11 loses a cancellation that comes together with the result. `asyncio.timeout` does not."""
    found = [path for path in product_modules() if "asyncio.wait_for(" in path.read_text(encoding="utf-8")]
    assert not list(map(relative, found))


def test_what_cannot_be_looked_at_never_counts_as_missing() -> None:
    """The methods of `Path` say False about it from Python 3.14 on. `coordd.processes.file_access` raises, as they did before."""
    silent = re.compile(r"(?<!os\.path)\.(exists|is_(dir|file|mount|symlink|socket|fifo|block_device|char_device))\(")
    assert not [relative(path) for path in product_modules() if silent.search(path.read_text(encoding="utf-8"))]


def test_an_image_gets_all_that_the_package_is_made_from() -> None:
    packaged = runpy.run_path(str(ROOT / "package_version.py"))["PACKAGED"]
    copied = {line[1:] for line in (ROOT / ".dockerignore").read_text().splitlines() if line.startswith("!")}
    assert {*packaged, "package_version.py", "README.md", "LICENSE"} <= copied


def test_an_image_has_the_version_of_its_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its base has no git, so the commits are counted by other means (`Containerfile`)."""
    monkeypatch.setenv("PACKAGE_COMMITS", "7")
    assert runpy.run_path(str(ROOT / "package_version.py"))["_commits"]() == 7
    assert "!.git/objects" in (ROOT / ".dockerignore").read_text().splitlines()


def loaded_by(module: str) -> set[str]:
    code = f"import {module}, sys; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)
    return set(done.stdout.split())


@pytest.mark.parametrize("module", ["coordd.server.daemon", "coordd_agent.agent"])
def test_a_daemon_starts_without_the_libraries_that_few_need(module: str) -> None:
    """Each would make the start of every server and agent longer by a tenth of a second, or more."""
    assert not loaded_by(module) & {"jwt", "lark", "rich", "sqlite_utils", "twisted"}


def test_a_daemon_loads_little_before_it_handles_signals() -> None:
    """Until then a rotated log's SIGHUP would end it."""
    loaded = loaded_by("coordd.server.main") | loaded_by("coordd_agent.main")
    assert not loaded & {"coordd.server.daemon", "coordd_agent.agent", "coordd.messages", "sqlite3", "zmq"}


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="asks git which files belong to the project")
def test_no_tracked_file_names_a_developers_directory() -> None:
    tracked = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=True, timeout=30).stdout
    files = [ROOT / os.fsdecode(name) for name in tracked.split(b"\0") if name]
    found = [
        f"{relative(path)}:{number}"
        for path in files
        if path.is_file()
        for number, line in enumerate(path.read_bytes().splitlines(), start=1)
        if any(machine_path in line for machine_path in MACHINE_PATHS)
    ]
    assert not found


# --- The import contracts ---------------------------------------------------------------------------------------------


class Import(NamedTuple):
    """`importer` contains the statement `import imported`."""

    importer: str
    imported: str


def contracts() -> dict[str, str]:
    """The name of each, by its id."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    return {contract["id"]: contract["name"] for contract in settings["tool"]["importlinter"]["contracts"]}


def room(name: str) -> str:
    """A module in the room `name` of coordd; the client library is named as a whole."""
    return "coordd.client" if name == "client" else f"coordd.{name}.planted"


ROOMS = ["raft", "state", "storage", "transport", "access"]

ROOM_TO_ROOM = [
    Import(room(one), room(other))
    for one, other in [
        *itertools.permutations(ROOMS, 2),
        *itertools.product(ROOMS, ["server", "client"]),
        *itertools.product(["client"], [*ROOMS, "server"]),
        *itertools.product(["messages"], [*ROOMS, "server", "client"]),
    ]
    if (one, other) != ("state", "access")
]

# For each contract the imports it must notice.
FORBIDDEN: dict[str, list[Import]] = {
    "packages": [
        *ROOM_TO_ROOM,
        Import("coordd.client", "coordd.transport.peers"),
        Import(room("raft"), "coordd.new_room"),
    ],
    "base": [
        Import(room("messages"), "coordd.settings.config"),
        Import("coordd.types", room("messages")),
        Import("coordd.errors", "coordd.settings.config"),
        Import("coordd.settings.config", room("messages")),
    ],
    "server-layers": [
        Import("coordd.server.gateway", "coordd.server.requests.planted"),
        Import("coordd.server.consensus.planted", "coordd.server.leader.planted"),
        Import("coordd.server.rpc.planted", "coordd.server.peers.planted"),
    ],
    "programs": [
        Import("coordd_cli.planted", "coordd_agent.dns.planted"),
        Import("coordd_agent.planted", "coordd_cli.commands.planted"),
    ],
    "apis": [
        Import(f"coordd_agent.{importer}.planted", f"coordd_agent.{imported}.planted")
        for importer, imported in [
            ("httpserver", "consul"),
            ("httpserver", "etcd"),
            ("consul", "etcd"),
            ("etcd", "consul"),
        ]
    ],
    "direction": [Import(room("server"), "coordd_agent.planted"), Import("coordd.client", "coordd_cli.planted")],
    "public-api": [
        Import(program, internal)
        for program in ("coordd_cli.commands.planted", "coordd_agent.dns.planted")
        for internal in [*map(room, ["raft", "state", "storage", "server"]), "coordd.transport.peers"]
    ],
    "pure": [
        *(
            Import(room("raft"), outside)
            for outside in ("asyncio", "os", "random", "sqlite3", "threading", "time", "zmq")
        ),
        Import("coordd.raft.through_types", "coordd.types"),
        Import("coordd.types", "time"),
    ],
    "zmq": [
        Import(anywhere, "zmq")
        for anywhere in (room("server"), room("storage"), "coordd.client", "coordd_agent.planted", "coordd_cli.planted")
    ],
    "sqlite": [
        Import(anywhere, library)
        for anywhere in (room("server"), room("transport"), "coordd_agent.planted", "coordd_cli.planted")
        for library in ("sqlite3", "sqlite_utils")
    ],
    "terminal": [
        Import(anywhere, library) for anywhere in (room("server"), "coordd_agent.planted") for library in ("typer",)
    ],
    "dns": [
        Import(anywhere, "dnslib")
        for anywhere in (room("server"), "coordd_agent.planted", "coordd_agent.checks.planted", "coordd_cli.planted")
    ],
}

# Imports that every contract must let pass.
PERMITTED = [
    *(Import(room(one), "coordd.types") for one in [*ROOMS, "server", "client", "messages"]),
    *(Import(room(one), "coordd.errors") for one in [*ROOMS, "server", "client", "messages"]),
    *(Import(room(one), room("messages")) for one in [*ROOMS, "server", "client"]),
    *(Import(room("server"), room(other)) for other in ROOMS),
    *(
        Import(importer, imported)
        for importer in ("coordd_cli.commands.planted", "coordd_agent.dns.planted")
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
    Import("coordd.server.planted", "coordd.settings.config"),
    Import("coordd.state.planted", "coordd.access.planted"),
    Import("coordd.state.planted", "sqlite3"),
    Import("coordd.inspection", "sqlite_utils"),
    Import("coordd.client", "coordd.transport.clients"),
    Import("coordd.client", "coordd.transport.security"),
    Import("coordd.transport.planted", "zmq"),
    Import("coordd_agent.planted", "coordd.messages.planted"),
    Import("coordd_agent.planted", "coordd.access.planted"),
    Import("coordd_agent.planted", "coordd.transport"),
    Import("coordd_agent.dns.planted", "dnslib"),
    Import("coordd_cli.planted", "coordd.transport.security"),
    Import("coordd_cli.commands.planted", "typer"),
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
    """Where `module` lives below `tree`: its own file, or the __init__.py of a package that is there already."""
    package, *rest = module.split(".")
    directory = (tree / PACKAGES[package].name).joinpath(package, *rest)
    return directory / "__init__.py" if directory.is_dir() else directory.with_suffix(".py")


def plant(tree: Path, imports: list[Import]) -> None:
    """Write the packages' outline below `tree`, and modules that do the imports."""
    shutil.copy(ROOT / "pyproject.toml", tree)
    for name, directory in PACKAGES.items():
        for package in (directory / name).rglob("__init__.py"):
            copy = tree / package.relative_to(ROOT)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.touch()
    ours = [module for edge in imports for module in edge if module.split(".")[0] in PACKAGES]
    for module in ["coordd.types", "coordd.errors", "coordd.settings.config", "coordd.client", *ours]:
        module_file(tree, module).touch()
    for importer, imported in imports:
        with module_file(tree, importer).open("a", encoding="utf-8") as file:
            file.write(f"import {imported}\n")


def test_no_import_cycles() -> None:
    """Nor by an import inside a function, or for the type checker alone. Raises: CycleError, which names them."""
    graph = grimp.build_graph(*PACKAGES, cache_dir=None)
    TopologicalSorter({module: graph.find_modules_directly_imported_by(module) for module in graph.modules}).prepare()


def test_the_contracts_are_kept() -> None:
    checked = lint_imports(ROOT)
    assert checked.returncode == 0, checked.stdout + checked.stderr


def test_each_contract_notices_that_it_is_broken(tmp_path: Path) -> None:
    plant(tmp_path, [edge for edges in FORBIDDEN.values() for edge in edges])
    checked = lint_imports(tmp_path)
    assert checked.returncode == 1, checked.stdout + checked.stderr
    _, broken = checked.stdout.split("\nBroken contracts\n")
    missed = {}
    for contract, name in contracts().items():
        own = broken.partition(f"\n{name}\n---")[2].partition("\n---")[0]
        missed[contract] = [edge for edge in FORBIDDEN[contract] if f"{edge.importer} -> {edge.imported} (" not in own]
    assert not any(missed.values()), checked.stdout


def test_the_contracts_permit_what_the_design_permits(tmp_path: Path) -> None:
    plant(tmp_path, PERMITTED)
    checked = lint_imports(tmp_path)
    assert checked.returncode == 0, checked.stdout + checked.stderr
