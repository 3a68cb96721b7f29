"""What the pages name and link to exists, and no scenario is left out of its page."""

import functools
import re
from pathlib import Path

import pytest

from tests.lint.test_rules import TEST, exists

ROOT = Path(__file__).parents[2]
SCENARIOS = ROOT / "tests" / "correctness" / "scenarios"
PAGES = [SCENARIOS / "README.md", ROOT / "docs" / "dev" / "tests.md"]

DESIGN = ["ARCHITECTURE.md", "coordd/DESIGN.md", "agent/DESIGN.md", "cli/DESIGN.md"]
DESIGN += [f"docs/dev/{name}.md" for name in ("change", "divergence", "rules", "tests")]

CODE = re.compile(r"`([^`\n]+)`")
FILE = re.compile(r"(?<![\w./*-])(?:\w+/)*\w+\.py\b")
DOTTED = re.compile(r"([a-z_]+(?:\.[a-z_]+)*)[.:](?!(?:toml|db)\b)([A-Za-z_.]+)")
"""A module and what it has, or a package and its module."""
CLASS = re.compile(r"[A-Z]+[a-z]\w*(?:\.\w+)*")
LINK = re.compile(r"\]\((?!\w+:)([^)#\s]*)#?([^)\s]*)\)")


def test_every_test_that_a_page_names_exists() -> None:
    named = {(page.name, test) for page in PAGES for test in TEST.findall(page.read_text(encoding="utf-8"))}
    assert named
    assert [
        (page, test) for page, test in named if not (exists(test) if "::" in test else (ROOT / test).exists())
    ] == []


def test_scenario_readme_names_all_scenarios() -> None:
    _, _, table = (SCENARIOS / "README.md").read_text(encoding="utf-8").partition("\n## ")
    named = set(re.findall(r"`([a-z0-9_]+)`", table))
    assert {script.stem for script in SCENARIOS.glob("*.txt")} <= named


@functools.cache
def sources() -> dict[str, frozenset[str]]:
    """Each module's path, with the words in it."""
    files = [file for room in ("coordd", "agent", "cli", "tests") for file in (ROOT / room).rglob("*.py")]
    files += ROOT.glob("*.py")
    return {
        f"/{file.relative_to(ROOT)}": frozenset(re.findall(r"\w+", file.read_text(encoding="utf-8"))) for file in files
    }


def modules(path: str) -> list[frozenset[str]]:
    """The words of all modules whose path ends in this one."""
    return [words for file, words in sources().items() if file.endswith(f"/{path}.py")]


def packages(path: str) -> list[frozenset[str]]:
    return modules(f"{path}/__init__")


def is_gone(code: str) -> bool:
    """Whether a piece of code on a page names a module, a class or a function that is not in the source."""
    if files := FILE.findall(code):
        return not all(modules(file.removesuffix(".py")) for file in files)
    if dotted := DOTTED.fullmatch(code):
        place, name = dotted[1].replace(".", "/"), dotted[2]
        first = place.partition("/")[0]
        if ":" not in code and not modules(first) + packages(first):
            return False  # a setting, or a column of a table
        found = modules(f"{place}/{name}") + packages(f"{place}/{name}")
        return not found and not any(words.issuperset(name.split(".")) for words in packages(place) or modules(place))
    return bool(CLASS.fullmatch(code)) and not any(words.issuperset(code.split(".")) for words in sources().values())


@pytest.mark.parametrize("page", DESIGN)
def test_all_code_that_a_page_on_the_design_names_exists(page: str) -> None:
    named = CODE.findall((ROOT / page).read_text(encoding="utf-8"))
    assert named
    assert [code for code in named if is_gone(code)] == []


STEP = re.compile(r"^[ │├└─►]*((?:coordd|agent|cli)/\S+\.py) +([A-Za-z_.]+)  ", re.MULTILINE)
"""A line of a picture: a path from the root, what is called there, and a remark."""


def test_the_pictures_of_the_architecture_name_code_that_exists() -> None:
    text = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")
    steps = STEP.findall(text)
    assert len(steps) == len(re.findall(r"^[ │├└─►]+\S+\.py ", text, re.MULTILINE)) > 20
    assert [
        step for step in steps if not sources().get(f"/{step[0]}", frozenset()).issuperset(step[1].split("."))
    ] == []


def test_code_that_is_gone_is_noticed() -> None:
    gone = [
        "nowhere.py",
        "server/raft.py",
        "raft/core.py nothing.py",
        "server.nowhere",
        "raft.core:NotThere",
        "raft.core.nothing_there",
    ]
    assert [code for code in gone if not is_gone(code)] == []
    assert is_gone("Raft.not" + "_there")
    there = [
        "raft/core.py",
        "core.py step",
        "raft.core",
        "raft.core:Raft.step",
        "Raft.step",
        "coordd/DESIGN.md",
        "meta.feature_level",
    ]
    assert [code for code in there if is_gone(code)] == []


def text_of(page: Path) -> str:
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(encoding="utf-8"), flags=re.MULTILINE | re.DOTALL)


@functools.cache
def anchors(page: Path) -> frozenset[str]:
    """Of its headings, as GitHub makes them."""
    headings = re.findall(r"^#+ (.+)$", text_of(page), re.MULTILINE)
    return frozenset(re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings)


def test_all_links_between_pages_lead_somewhere() -> None:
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
