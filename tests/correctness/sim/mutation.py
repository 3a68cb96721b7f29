"""Mutation of production code at run time, by replacing a piece of one function's source.

Only the function's code object is swapped, so every existing reference to the function runs the mutation. An edit
that no longer matches the source raises LookupError, so that no mutation is skipped silently. So does an edit that uses
an undefined name, because every test would "detect" its NameError.
"""

import ast
import builtins
import contextlib
import dis
import importlib
import inspect
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType
from typing import NamedTuple

_ESCAPED = re.compile(r"\\(.)")


class Edit(NamedTuple):
    """`where` is "package.module:function" or "package.module:Class.function"."""

    where: str
    old: str
    new: str


def read_table(path: Path) -> Iterator[tuple[str, tuple[Edit, ...], tuple[str, ...]]]:
    """Return the name, the edits and the tests of each mutation in a TSV file.

    The columns are name, function, old source, new source and tests. In the source, backslash escapes denote a
    newline, a tab or a backslash. A line without a name adds an edit to the previous mutation.
    """
    mutations: list[tuple[str, list[Edit], tuple[str, ...]]] = []
    for line in path.read_text(encoding="utf-8").splitlines()[1:]:
        name, where, old, new, *tests = line.split("\t")
        if name:
            mutations.append((name, [], tuple(tests[0].split()) if tests else ()))
        mutations[-1][1].append(Edit(where, *(_ESCAPED.sub(_unescape, text) for text in (old, new))))
    return ((name, tuple(edits), tests) for name, edits, tests in mutations)


def _unescape(escaped: re.Match[str]) -> str:
    return {"n": "\n", "t": "\t"}.get(escaped[1], escaped[1])


@contextlib.contextmanager
def planted(*edits: Edit) -> Iterator[None]:
    """Apply the edits for the duration of a `with` block."""
    with contextlib.ExitStack() as undo:
        for edit in edits:
            function = _function(edit.where)
            undo.callback(setattr, function, "__code__", function.__code__)
            function.__code__ = _edited(function, edit)
        yield


def _function(where: str) -> FunctionType:
    module, _, path = where.partition(":")
    target: object = importlib.import_module(module)
    for name in path.split("."):
        target = inspect.getattr_static(target, name)
    if isinstance(target, property):
        target = target.fget
    if isinstance(target, classmethod | staticmethod):
        target = target.__func__
    if callable(target):
        target = inspect.unwrap(target)
    assert isinstance(target, FunctionType), where
    return target


def _edited(function: FunctionType, edit: Edit) -> CodeType:
    # Each edit starts from the original source, so a function can have only one edit.
    source = textwrap.dedent(inspect.getsource(function))
    if edit.old not in source:
        raise LookupError(f"{edit.where} no longer contains {edit.old!r}")
    tree = ast.parse(source.replace(edit.old, edit.new))
    (definition,) = tree.body
    assert isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef)
    definition.decorator_list = []
    names: dict[str, object] = {}
    exec(compile(tree, f"<{edit.where}>", "exec"), function.__globals__, names)  # coverage skips such a name
    code = names[definition.name].__code__
    assert isinstance(code, CodeType)
    assert not code.co_freevars
    if undefined := set(_global_names(code)) - function.__globals__.keys() - vars(builtins).keys():
        raise LookupError(f"the edit of {edit.where} uses undefined names: {', '.join(sorted(undefined))}")
    return code


def _global_names(code: CodeType) -> Iterator[str]:
    """Yield the global names that the code reads, also in nested functions and comprehensions."""
    yield from (each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_GLOBAL")
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _global_names(constant)
