"""Compares the importable names of a release, and their signatures, with this checkout.

A name counts if it has no leading underscore, and a module or class defines it or `__all__` lists it. Types, results
and the values of defaults are not compared.

Run as a program, this file prints the names in the given source directories as JSON. It then runs on the release's
source, so it imports nothing from this checkout.
"""

import ast
import functools
import inspect
import json
import os
import pkgutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from importlib import import_module
from inspect import Parameter
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

import msgspec

Arguments = Sequence[tuple[str, int, bool]]
"""The name and kind of each argument, and whether it is required."""

POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
KEYWORD = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def defined_in(node: ast.AST) -> set[str]:
    """Return the public names that a module or class defines, with those that its methods assign to `self`."""
    names = set()
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            names.add(child.name)
        elif isinstance(child, ast.Name) and isinstance(child.ctx, ast.Store):
            names.add(child.id)
        elif isinstance(child, ast.Assign | ast.AnnAssign | ast.Tuple | ast.If | ast.Try):
            names |= defined_in(child)
    for child in ast.walk(node) if isinstance(node, ast.ClassDef) else ():
        is_store = isinstance(child, ast.Attribute) and isinstance(child.ctx, ast.Store)
        if is_store and getattr(child.value, "id", "") == "self":
            names.add(child.attr)
    return {name for name in names if not name.startswith("_")}


@functools.cache
def _definitions(file: str) -> dict[str, set[str]]:
    """Return the names that each class of a file defines, and under "" those of the module."""
    tree = ast.parse(Path(file).read_bytes())
    return {"": defined_in(tree)} | {node.name: defined_in(node) for node in tree.body if type(node) is ast.ClassDef}


def members_of(owner: type) -> set[str]:
    """Return the public members that a class defines or inherits from coordd's classes."""
    bases = [base for base in owner.__mro__ if base.__module__.startswith("coordd")]
    return {name for base in bases for name in _definitions(inspect.getfile(base)).get(base.__name__, ())}


def arguments_of(value: Any) -> Arguments | None:
    """Return the arguments of a class or function, or None if the value has no signature."""
    if isinstance(value, type) and issubclass(value, msgspec.Struct):  # its signature would evaluate the annotations
        defaults = dict(zip(value.__struct_fields__[::-1], value.__struct_defaults__[::-1], strict=False))
        return [
            (
                name,
                Parameter.POSITIONAL_OR_KEYWORD if name in value.__match_args__ else Parameter.KEYWORD_ONLY,
                defaults.get(name, msgspec.NODEFAULT) is msgspec.NODEFAULT,
            )
            for name in value.__struct_fields__
        ]
    try:
        parameters = inspect.signature(value).parameters.values()
    except (TypeError, ValueError):
        return None
    return [(p.name, p.kind, p.default is p.empty and p.kind not in VARIADIC) for p in parameters]


def keyword_aliases(value: Any) -> Mapping[str, str]:
    """Return the former keywords that `coordd.aliases` has added to a class or function."""
    return getattr(value.__init__ if inspect.isclass(value) else value, "former_keywords", {})


def list_names(source: Path) -> Iterator[tuple[str, Arguments | None]]:
    """Import the packages in a directory, and yield each `module`, `module:name` and `module:Class.member`."""
    for file in sorted(source.glob("coordd*/**/*.py")):
        if file.stem == "__main__":
            continue
        path = ".".join(file.relative_to(source).with_suffix("").parts).removesuffix(".__init__")
        module = import_module(path)
        assert file.samefile(module.__file__), f"{path} was imported from {module.__file__}"
        yield path, None
        for name in sorted({*_definitions(str(file))[""], *getattr(module, "__all__", ())}):
            if not hasattr(module, name) or isinstance(value := getattr(module, name), TypeVar | ParamSpec):
                continue
            yield f"{path}:{name}", arguments_of(value)
            for member in sorted(members_of(value)) if inspect.isclass(value) else ():
                yield f"{path}:{name}.{member}", arguments_of(getattr(value, member, None))


def compare_arguments(old: Arguments, new: Arguments, aliases: Mapping[str, str]) -> Iterator[str]:
    """Yield each reason why a call that fits the old arguments does not fit the new ones."""
    kinds = {kind for _, kind, _ in new}
    positions = [name for name, kind, _ in new if kind in POSITIONAL]
    keywords = {name for name, kind, _ in new if kind in KEYWORD}
    always_given = set()
    for position, (former, kind, is_required) in enumerate(old):
        name = aliases.get(former, former)
        receiver = positions[position] if position < len(positions) else None
        if kind == Parameter.POSITIONAL_ONLY:
            name = receiver or name
        if is_required:
            always_given.add(name)
        if kind in VARIADIC and kind not in kinds:
            yield f"lost the variadic argument {former}"
        elif kind in KEYWORD and name not in keywords and Parameter.VAR_KEYWORD not in kinds:
            yield f"lost the argument {former}"
        elif kind in POSITIONAL and receiver != name and (receiver or Parameter.VAR_POSITIONAL not in kinds):
            yield f"moved the argument {former}"
    yield from (f"requires {name}" for name, _, is_required in new if is_required and name not in always_given)


def find_losses(released: Mapping[str, Arguments | None]) -> Iterator[str]:
    """Yield a line for each released name that is missing in this process, or that refuses a former call."""
    missing = set()
    for location, old in released.items():
        module, _, path = location.partition(":")
        owner, _, member = path.partition(".")
        if missing & {module, f"{module}:{owner}"}:
            continue
        try:
            value = pkgutil.resolve_name(f"{module}:{path}")
        except (ImportError, AttributeError):
            parent = pkgutil.resolve_name(f"{module}:{owner}") if member else None
            if not (inspect.isclass(parent) and member in members_of(parent)):
                missing.add(location)
                yield f"{location} is missing"
            continue
        if old is None:
            continue
        if not callable(value):
            yield f"{location} is no longer callable"
        elif (new := arguments_of(value)) is not None and (
            reasons := ", ".join(compare_arguments(old, new, keyword_aliases(value)))
        ):
            yield f"{location} {reasons}"


def read_release(python_path: str) -> dict[str, Arguments | None]:
    """Return the names of an unpacked release, which another process imports."""
    command = [sys.executable, "-P", __file__, *python_path.split(":")]
    return json.loads(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": python_path}, timeout=600))


if __name__ == "__main__":
    print(json.dumps(dict(row for source in sys.argv[1:] for row in list_names(Path(source)))))
