"""Find the definitions of the types that an annotation names.

This reads the source, because aliases have no names at run time, and some imports exist only for type checkers.
"""

import ast
import inspect
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from typing import NamedTuple


class Name(NamedTuple):
    module: str
    name: str


@cache
def statements(module: str) -> list[ast.stmt]:
    """Return the top-level statements of a module, including those under `if TYPE_CHECKING`."""
    body = ast.parse(inspect.getsource(import_module(module))).body
    return [inner for node in body for inner in (node.body if isinstance(node, ast.If) else [node])]


def defined_name(node: ast.stmt) -> str:
    match node:
        case ast.AnnAssign(target=ast.Name(name)) | ast.Assign(targets=[ast.Name(name)]):
            return name
    return getattr(node, "name", "")


def resolve(module: str, name: str) -> Name | None:
    """Follow imports to the definition of a name. Return None if coordd does not define it."""
    if module.partition(".")[0] != "coordd":
        return None
    for node in statements(module):
        if defined_name(node) == name:
            return Name(module, name)
        if isinstance(node, ast.ImportFrom):
            for alias in node.names:
                if (alias.asname or alias.name) == name:
                    return resolve(node.module or "", alias.name)
                if alias.name == "*" and (definition := resolve(node.module or "", name)):
                    return definition
    return None


def types_in(module: str, annotation: ast.AST | None) -> Iterator[Name]:
    """Yield the types of coordd in an annotation of this module."""
    match annotation:
        case None | ast.Subscript(value=ast.Name("Literal")):
            pass
        case ast.Subscript(value=ast.Name("Annotated"), slice=ast.Tuple([first, *_])):
            yield from types_in(module, first)
        case ast.Constant(str(quoted)):
            yield from types_in(module, ast.parse(quoted))
        case ast.Name(name):
            yield from filter(None, [resolve(module, name)])
        case ast.Attribute(ast.Name(parent), name):
            owner = getattr(import_module(module), parent, None)
            yield from filter(None, [resolve(getattr(owner, "__name__", ""), name)])
        case _:
            for child in ast.iter_child_nodes(annotation):
                yield from types_in(module, child)
