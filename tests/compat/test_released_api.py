"""Every released Python name still exists, and takes the same arguments.

`released_api.txt` has a line for each module, class and function. Early releases froze every name without an
underscore. Later ones add only the names of docs/reference/python.md: run this file as a module, with the new
release installed, and append its output.
"""

import ast
import importlib
import inspect
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.compat.last_release.names import keyword_aliases, members_of

RELEASED = Path(__file__).with_name("released_api.txt")
HOOKS = Path(__file__).parents[2] / "configs" / "helm" / "coordd" / "files"
REFERENCE = Path(__file__).parents[2] / "docs" / "reference" / "python.md"


def hook_names() -> Iterator[tuple[str, list[str]]]:
    """Yield the names that the chart's hooks import. They run in an image of any later release."""
    for file in sorted(HOOKS.glob("*.py")):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.ImportFrom) and node.module.startswith("coordd"):
                yield node.module, [alias.name for alias in node.names]


def unfrozen(rows: Iterable[tuple[str, list[str]]]) -> list[str]:
    """Return the lines that `released_api.txt` lacks for these names."""
    frozen = {(words[0], name) for words in map(str.split, RELEASED.read_text().splitlines()) for name in words[1:]}
    added: dict[str, list[str]] = {}
    for location, names in rows:
        added.setdefault(location, []).extend(name for name in names if (location, name) not in frozen)
    return [" ".join((location, *names)) for location, names in added.items() if names]


def reference_names() -> Iterator[tuple[str, list[str]]]:
    """Yield the locations and names of docs/reference/python.md, as `released_api.txt` writes them."""
    module = owner = ""
    for line in REFERENCE.read_text(encoding="utf-8").splitlines():
        if line.startswith("## "):
            module = line[3:]
        elif line.startswith("### "):
            owner = line[4:]
            yield module, [owner]
        elif line.startswith(("For asyncio: ", "| `")):
            yield module, re.findall(r"`(\w+)`", line.partition(" | ")[0])
        elif member := re.match(r"(?:- )?`(\w+)(\(.*?\))?(?:(?::| ->) [^`]*)?`$", line):
            location = f"{module}:{owner}"
            if member[1] != owner:
                yield location, [member[1]]
                location += f".{member[1]}"
            elif line.startswith("- "):
                location += ".__init__"
            yield f"{location}()", _argument_names(member[2] or "()")


def _argument_names(signature: str) -> list[str]:
    (function,) = ast.parse(f"def f{signature}: ...").body
    assert isinstance(function, ast.FunctionDef)
    return [argument.arg for argument in (*function.args.args, *function.args.kwonlyargs)]


def available_in(owner: Any) -> set[str]:
    """Return the names of a module, the members of a class, or the keyword arguments of a function."""
    if inspect.ismodule(owner):
        return {*dir(owner), *getattr(owner, "__all__", ())}
    if inspect.isclass(owner):
        return {*dir(owner), *members_of(owner)}
    parameters = inspect.signature(owner).parameters
    return {*parameters, *(former for former, current in keyword_aliases(owner).items() if current in parameters)}


@pytest.mark.slow
def test_every_released_name_exists() -> None:
    missing = []
    for line in RELEASED.read_text(encoding="utf-8").splitlines():
        location, *names = line.split()
        module, _, path = location.removesuffix("()").partition(":")
        try:
            owner = importlib.import_module(module)
            for part in filter(None, path.split(".")):
                owner = getattr(owner, part)
        except (ImportError, AttributeError):
            missing.append(location)
            continue
        unresolved = [name for name in names if location.endswith("()") or not hasattr(owner, name)]
        if unresolved and (lost := set(unresolved) - available_in(owner)):
            missing.append(f"{location} {sorted(lost)}")
    assert missing == []


@pytest.mark.slow
def test_former_names_refer_to_the_same_objects_in_a_new_process() -> None:
    program = """
import coordd.client.over_http, coordd.client.with_tasks.kept as kept
from coordd.client import with_threads
from coordd.client.with_threads import kept as blocking
from coordd.pause import Pause
import coordd.backoff, coordd.client.http_client

assert coordd.client.over_http is coordd.client.http_client
assert coordd.client.runs is coordd.client.recipes.runs
assert kept.AsyncService is coordd.client.AsyncService
assert with_threads.lock.Lock is coordd.client.Lock
assert blocking.Service is coordd.client.Service
assert Pause is coordd.backoff.Backoff
assert 1 <= Pause(least=2, most=8).spread() <= 2
"""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True, timeout=120)


def test_package_can_be_imported_again_after_it_was_unloaded() -> None:
    program = """
import sys, coordd.backoff
for name in [name for name in sys.modules if name.split(".")[0] == "coordd"]:
    del sys.modules[name]
from coordd.pause import Pause
assert Pause(least=2, most=8)
"""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True, timeout=120)


def test_unknown_module_below_a_former_package_is_not_found() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"\.nothing"):
        importlib.import_module("coordd.client.with_tasks.nothing")


def test_argument_given_under_both_names_is_refused() -> None:
    from coordd.backoff import Backoff

    with pytest.raises(TypeError, match="got both 'maximum' and its alias 'most'"):
        Backoff(1, most=2, maximum=3)


def test_imports_of_the_charts_hooks_are_frozen() -> None:
    assert list(hook_names())
    assert unfrozen(hook_names()) == []


if __name__ == "__main__":
    print(*unfrozen(reference_names()), sep="\n")
