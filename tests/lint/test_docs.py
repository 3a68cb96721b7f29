"""The code, tests and links that the docs name exist."""

import ast
import builtins
import functools
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path

import pytest

from package_version import RELEASES
from tests.e2e.matrix.accepted import ACCEPTED, REFUSALS
from tests.lint.definitions import ROOT, is_test, modules, names_in
from tests.support.released import is_in_history

SCENARIOS = ROOT / "tests" / "correctness" / "scenarios"
PAGES = [SCENARIOS / "README.md", ROOT / "docs" / "dev" / "tests.md"]

DESIGN = [ROOT / "ARCHITECTURE.md", *sorted(ROOT.glob("docs/dev/*.md"))]
DESIGN += [page for part in ("coordd", "agent", "cli") for page in sorted((ROOT / part).rglob("DESIGN.md"))]
TEST = re.compile(r"`(tests/[^`]+)`")

CODE = re.compile(r"`([^`\n]+)`")
FILE = re.compile(r"(?<![\w./*-])(?:\w+/)*\w+\.py\b")
DOTTED = re.compile(r"([a-z_]+(?:\.[a-z_]+)*)[.:](?!(?:toml|db)\b)([A-Za-z_.]+)")
"""A module with one of its names, or a package with one of its modules."""
CLASS = re.compile(r"[A-Z]+[a-z]\w*(?:\.\w+)*")
LINK = re.compile(r"\]\((?!\w+:)([^)#\s]*)#?([^)\s]*)\)")


def test_tests_that_the_docs_name_exist() -> None:
    named = {(page.name, test) for page in PAGES for test in TEST.findall(page.read_text(encoding="utf-8"))}
    assert named
    assert [
        (page, test) for page, test in named if not (is_test(test) if "::" in test else (ROOT / test).exists())
    ] == []


def test_scenario_readme_names_all_scenarios() -> None:
    _, _, table = (SCENARIOS / "README.md").read_text(encoding="utf-8").partition("\n## ")
    named = set(re.findall(r"`([a-z0-9_]+)`", table))
    assert {script.stem for script in SCENARIOS.glob("*.txt")} <= named


def find(path: str) -> list[Path]:
    """Return the modules whose path ends with these components."""
    return [file for file in modules() if str(file).endswith(f"/{path}.py")]


def defines(files: Iterable[Path], name: str) -> bool:
    """Return whether a module defines the name, also as a member of a class."""
    return any(f".{defined}".endswith(f".{name}") for file in files for defined in names_in(file))


def is_known_class(code: str) -> bool:
    """Return whether coordd defines this class or member. Names of other projects need only occur in the source."""
    owner, _, member = code.partition(".")
    candidates = [file for file in modules() if owner in words_in(file)]
    if owners := [file for file in candidates if owner in names_in(file)]:
        return not member or defines(owners, ".".join(code.split(".")[:2]))
    return any(re.search(rf"[\"'.]{owner}\b|import .*\b{owner}\b", source_of(file)) for file in candidates) or hasattr(
        builtins, owner
    )


@functools.cache
def source_of(file: Path) -> str:
    """Return a module's code without docstrings and comments."""
    return re.sub(r'""".*?"""|(?<!\S)# [^\n]*', "", file.read_text(encoding="utf-8"), flags=re.DOTALL)


@functools.cache
def words_in(file: Path) -> frozenset[str]:
    return frozenset(re.findall(r"\w+", source_of(file)))


def imports_in(file: Path) -> frozenset[str]:
    return frozenset(
        node.name for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))) if isinstance(node, ast.alias)
    )


def is_gone(code: str) -> bool:
    """Return whether a piece of code on a page names a module, class or function that is not defined."""
    if files := FILE.findall(code):
        return not all(find(file.removesuffix(".py")) for file in files)
    if dotted := DOTTED.fullmatch(code):
        path, name = dotted[1].replace(".", "/"), dotted[2]
        first = path.partition("/")[0]
        if ":" not in code and not find(first) + find(f"{first}/__init__"):
            return False  # a setting, or a column of a table
        is_module = find(f"{path}/{name}") or find(f"{path}/{name}/__init__")
        return (
            not is_module
            and not defines(find(path), name)
            and not any(name in words_in(file) for file in find(f"{path}/__init__"))
        )
    return bool(CLASS.fullmatch(code)) and not is_known_class(code)


@pytest.mark.parametrize("page", DESIGN, ids=lambda page: str(page.relative_to(ROOT)))
def test_code_that_a_design_page_names_is_defined(page: Path) -> None:
    named = CODE.findall(page.read_text(encoding="utf-8"))
    assert named
    assert [code for code in named if is_gone(code)] == []


STEP = re.compile(r"^[ │├└─►]*((?:coordd|agent|cli)/\S+\.py) +([A-Za-z_.]+)  ", re.MULTILINE)
"""A line of a call path: a file, a function in it, and a remark."""


def test_call_paths_of_the_architecture_are_defined() -> None:
    text = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")
    steps = STEP.findall(text)
    assert len(steps) == len(re.findall(r"^[ │├└─►]+\S+\.py ", text, re.MULTILINE)) > 20
    assert [(file, name) for file, name in steps if name not in names_in(ROOT / file) | imports_in(ROOT / file)] == []


@pytest.mark.parametrize(
    "code",
    [
        "nowhere.py",
        "server/raft.py",
        "raft/core.py nothing.py",
        "server.nowhere",
        "raft.core:NotThere",
        "Raft.leader_id",
    ],
)
def test_undefined_name_is_detected(code: str) -> None:
    assert is_gone(code)


@pytest.mark.parametrize(
    "code", ["raft/core.py", "core.py step", "raft.core", "raft.core:Raft.step", "Raft.step", "meta.feature_level"]
)
def test_defined_name_is_accepted(code: str) -> None:
    assert not is_gone(code)


def text_of(page: Path) -> str:
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(encoding="utf-8"), flags=re.MULTILINE | re.DOTALL)


def anchor_of(heading: str) -> str:
    """Return the anchor that GitHub generates for a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


@functools.cache
def anchors(page: Path) -> frozenset[str]:
    return frozenset(map(anchor_of, re.findall(r"^#+ (.+)$", text_of(page), re.MULTILINE)))


def test_links_between_pages_resolve() -> None:
    directories = ("", "docs", "docs/dev", "coordd", "agent", "cli", "tests")
    pages = [page for directory in directories for page in (ROOT / directory).glob("**/*.md" if directory else "*.md")]
    links = [(page, *link) for page in pages for link in LINK.findall(text_of(page))]
    assert links
    dead = []
    for page, path, anchor in links:
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in anchors(target.resolve())):
            dead.append(f"{page.relative_to(ROOT)}: {path}#{anchor}")
    assert dead == []


PRODUCT = ("coordd", "agent", "cli", "configs", "systemd", "release")
REFERENCE = re.compile(
    r"(?:`(?P<heading>[A-Z][^`\n]+)` (?:in|of)[\s\"f]+)?(?<![\w/.-])(?:[\w:/{}]*docs/)?"
    r"(?P<page>(?:reference/|dev/)?[a-z][a-z0-9-]*\.md)\b(?:#(?P<anchor>[\w-]+))?"
)
"""A page of the manual, with a heading before it or an anchor after it."""


@pytest.mark.parametrize("release", ["", "0.7.0"], ids=["checkout", "0.7.0"])
def test_pages_that_messages_alerts_and_units_name_exist(release: str) -> None:
    """Installed alert rules and running daemons of an earlier release send their users to today's manual."""
    if not is_in_history():
        pytest.skip("this is no full clone")
    revision = [RELEASES[release]] if release else []
    not_running = (":!cli", ":!release", ":!*/messages/levels.py") if release else ()
    command = ["git", "grep", "-hI", "-B1", r"\.md\b", *revision, "--", *PRODUCT, ":!*.md", *not_running]
    text = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout
    named = {
        (match["page"], match["anchor"] or anchor_of(match["heading"] or "")) for match in REFERENCE.finditer(text)
    }
    assert {("troubleshooting.md", "no-leader"), ("cluster.md", "")} <= named
    docs = ROOT / "docs"
    assert [
        (page, anchor)
        for page, anchor in sorted(named)
        if not (docs / page).exists() or (anchor and anchor not in anchors(docs / page))
    ] == []


SECRET_ARGUMENT = re.compile(
    r"--from-literal"
    r"|\benv .*TOKEN="
    r"|(?:-H|-d|--user|--token) \"[^\n]*(?:TOKEN|\$\(cat )"
)
"""Other users of a host can read a program's arguments, and those of `kubectl exec` reach Kubernetes' audit log."""


def test_kubernetes_commands_have_no_secret_as_an_argument() -> None:
    files = [*ROOT.glob("docs/kubernetes*.md"), ROOT / "docs" / "reference" / "helm.md"]
    files += [*ROOT.glob("configs/containers/*.yaml"), *ROOT.glob("configs/helm/coordd/templates/*")]
    lines = [(file.name, line) for file in files for line in file.read_text(encoding="utf-8").splitlines()]
    assert [(name, line) for name, line in lines if SECRET_ARGUMENT.search(line)] == []


def test_results_that_the_matrix_accepts_name_a_section() -> None:
    sections = {tuple(row[3].split("#")) for row in (*ACCEPTED, *REFUSALS)}
    assert [(page, anchor) for page, anchor in sections if anchor not in anchors(ROOT / "docs" / page)] == []


def test_reference_index_lists_every_page() -> None:
    index = ROOT / "docs" / "reference" / "README.md"
    linked = {path for path, _ in LINK.findall(text_of(index))}
    assert linked == {page.name for page in index.parent.glob("*.md")} - {index.name}


def test_measurements_of_the_readme_occur_in_the_benchmarks() -> None:
    cell = re.compile(r"\| \**(\d[^ *]*)(?: %| m?s)?\** (?=\|)")
    cited, measured = (
        set(cell.findall(text_of(ROOT / page))) for page in ("README.md", "docs/reference/benchmarks.md")
    )
    assert cited
    assert cited - measured == set()
