"""Every public name of the last release still exists, and takes the same arguments.

`released_api.txt` has a line for each module, class and function of the public packages. To write it for
a new release, run this file with that release's interpreter.
"""

import ast
import importlib
import inspect
import pkgutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

RELEASED = Path(__file__).with_name("released_api.txt")
PUBLIC = ("backoff", "client", "errors", "messages", "pause", "testing", "types", "version")


def defined_in(node: ast.Module | ast.ClassDef) -> set[str]:
    """Return the public names that a module or class defines, with those that its methods assign to `self`."""
    names = {
        child.name for child in node.body if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
    }
    for child in node.body:
        targets = child.targets if isinstance(child, ast.Assign) else [getattr(child, "target", None)]
        names |= {target.id for target in targets if isinstance(target, ast.Name)}
    if isinstance(node, ast.ClassDef):
        stores = (one for one in ast.walk(node) if isinstance(one, ast.Attribute) and isinstance(one.ctx, ast.Store))
        names |= {store.attr for store in stores if ast.unparse(store.value) == "self"}
    return {name for name in names if not name.startswith("_")}


def describe(module: ModuleType) -> Iterator[str]:
    def functions(node: ast.Module | ast.ClassDef, prefix: str) -> Iterator[str]:
        for child in node.body:
            is_function = isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef)
            if is_function and (child.name == "__init__" or not child.name.startswith("_")):
                arguments = [
                    one.arg for one in (*child.args.args, *child.args.kwonlyargs) if one.arg not in ("self", "cls")
                ]
                if arguments and not any("setter" in ast.unparse(one) for one in child.decorator_list):
                    yield " ".join((f"{prefix}{child.name}()", *arguments))

    tree = ast.parse(inspect.getsource(module))
    names = defined_in(tree) | set(getattr(module, "__all__", ()))
    yield " ".join((module.__name__, *sorted(name for name in names if hasattr(module, name))))
    yield from functions(tree, f"{module.__name__}:")
    for node in tree.body:
        if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
            yield " ".join((f"{module.__name__}:{node.name}", *sorted(defined_in(node))))
            yield from functions(node, f"{module.__name__}:{node.name}.")


def available_in(owner: Any) -> set[str]:
    """Return the names of a module, the members of a class, or the keyword arguments of a function."""
    if inspect.ismodule(owner):
        return {*dir(owner), *getattr(owner, "__all__", ())}
    if inspect.isclass(owner):
        bases = [base for base in owner.__mro__ if base.__module__.startswith("coordd.")]
        trees = {module: ast.parse(inspect.getsource(sys.modules[module])) for module in {b.__module__ for b in bases}}
        nodes = (
            node for base in bases for node in trees[base.__module__].body if getattr(node, "name", "") == base.__name__
        )
        return set(dir(owner)).union(*map(defined_in, nodes))
    aliases = inspect.getclosurevars(owner).nonlocals.get("names", {}) if inspect.isfunction(owner) else {}
    parameters = inspect.signature(owner).parameters
    return {*parameters, *(former for former, current in aliases.items() if current in parameters)}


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


def test_former_names_refer_to_the_same_objects_in_a_new_process() -> None:
    program = """
import coordd.client.over_http, coordd.client.with_tasks.kept as kept
from coordd.client import with_threads
from coordd.client.with_threads import kept as blocking
from coordd.pause import Pause
import coordd.backoff, coordd.client.http_client

assert coordd.client.over_http is coordd.client.http_client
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


if __name__ == "__main__":
    import coordd

    for info in pkgutil.walk_packages(coordd.__path__, "coordd."):
        if info.name.split(".")[1] in PUBLIC:
            print(*describe(importlib.import_module(info.name)), sep="\n")
