"""The reference of the public Python API. This module decides which names are public."""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from importlib import import_module
from itertools import pairwise
from typing import Any

from coordd.messages.reasons import RELEASED_TEXTS, UNREADABLE_REQUEST
from tests.reference import markdown

PUBLIC: dict[str, tuple[str, ...] | None] = {
    "coordd.client": None,
    "coordd.client.transactions": ("if_key", "if_node", "if_service", "if_check", "put", "delete", "deregister", "get"),
    "coordd.messages.command": ("Done",),
    "coordd.messages.query": ("Transacted",),
    "coordd.errors": None,
    "coordd.testing": None,
}
"""The public names of each module. None stands for its `__all__`, or else for all its classes."""
_INTERNAL = frozenset(
    (
        "ClientRequest",
        "InvariantError",
        "after_fork",
        "agent_obstacle",
        "ask",
        "follow",
        "request",
        "start",
        "renewer",
        "taken",
    )
)
_INTERNAL_OF_PROCESSES = frozenset(("check_alive", "command", "configure", "daemon", "entry", "role", "started"))
_ONLY_RETURNED = frozenset(("Changes", "Election", "Job", "LocalAgent", "Lock", "Server", "Subscribed"))
"""Classes whose constructors are internal, because the library creates their instances."""

_INTRODUCTION = """\
The names on this page are the public API, and keep working in later releases. Every other module and name is
internal, and may change in any release. The internal names that 0.4.0 had in `coordd.client`, `coordd.errors`,
`coordd.messages` and `coordd.testing` are kept too, as are [these of earlier releases](../../tests/compat/released_api.txt).
[python.md](../python.md) is the tutorial.

Each class with the prefix `Async` has the methods of the class without it, as coroutines, and is used with
`async with` and `async for`."""

_REASONS = """\
A `RequestError` and each of `Transacted.errors` have a `reason`: a name for the cause that never changes, or ""
if the cause has none. Texts may be reworded. Errors have the reasons below even with older servers and agents.
Other reasons, and those of a transaction's steps, are "" if an older version has answered or relayed the request,
and may be "" below feature level 14."""


def page() -> str:
    return markdown.page("Python API", [_INTRODUCTION, *(part for module in PUBLIC for part in _module(module))])


def _module(name: str) -> Iterator[str]:
    module = import_module(name)
    own = {key: value for key, value in vars(module).items() if inspect.isclass(value) and value.__module__ == name}
    classes = [key for key, value in own.items() if value.__name__ == key]  # without former names
    names = [key for key in PUBLIC[name] or getattr(module, "__all__", classes) if key not in _INTERNAL]
    yield f"## {name}"
    if name == "coordd.errors":
        errors = [getattr(module, key) for key in names]
        rows = ((f"`{error.__name__}`", f"`{error.__base__.__name__}`", error.__doc__ or "") for error in errors)
        yield markdown.table(("Error", "Base class", "Meaning"), rows)
        yield _REASONS
        reasons = (
            (f"`{kind.__name__}`", ", ".join(f"`{name}`" for name in sorted(names.keys() - {UNREADABLE_REQUEST})))
            for kind, names in RELEASED_TEXTS.items()
        )
        yield markdown.table(("Error", "Reasons"), reasons)
        return
    twins = [key for key in names if key.startswith("Async") or key.endswith("_async")]
    if twins:
        yield f"For asyncio: {', '.join(f'`{key}`' for key in twins)}."
    for key in sorted((key for key in names if key not in twins), key=lambda key: key != "Client"):
        yield from _definition(key, getattr(module, key))


def _definition(name: str, value: Any) -> Iterator[str]:
    yield f"### {name}"
    if not inspect.isclass(value) and not inspect.isfunction(value):
        yield "A union of " + " and ".join(f"`{part.__name__}`" for part in value.__args__) + "."
        return
    node = _parse(value)
    if isinstance(node, ast.FunctionDef):
        yield f"`{_signature(node, name)}`"
    yield _docstring(node)
    if isinstance(node, ast.ClassDef):
        seen: set[str] = set()
        bases = [base for base in value.__mro__ if base.__module__.startswith("coordd.")]
        yield "\n".join(member for base in bases for member in _members(name, _parse(base), seen))


def _parse(value: Any) -> ast.ClassDef | ast.FunctionDef:
    node = ast.parse(textwrap.dedent(inspect.getsource(value))).body[0]
    assert isinstance(node, ast.ClassDef | ast.FunctionDef)
    return node


def _members(owner: str, node: ast.ClassDef, seen: set[str]) -> Iterator[str]:
    """Yield a list item for each public field and method that a subclass has not overridden."""
    body = [*node.body, *_documented_attributes(node)]
    for statement, following in zip(body, [*body[1:], None], strict=True):
        if isinstance(statement, ast.FunctionDef):
            name, text = statement.name, ast.get_docstring(statement) or ""
            code = _signature(statement, owner if name == "__init__" else name)
        elif isinstance(statement, ast.AnnAssign | ast.Name):
            code = ast.unparse(statement)
            name = code.partition(":")[0]
            is_described = isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
            text = inspect.cleandoc(following.value.value) if is_described else ""
        else:
            continue
        is_constructor = name == "__init__" and owner not in _ONLY_RETURNED
        is_internal = name in _INTERNAL and owner.endswith(("Client", "Subscribed"))
        is_internal |= name in _INTERNAL_OF_PROCESSES and owner in ("LocalAgent", "Server")
        if (is_constructor or not name.startswith("_")) and not is_internal and name not in seen:
            seen.add(name)
            yield f"- `{code}`" + ("\n" + textwrap.indent(text, "  ") if text else "")


def _documented_attributes(node: ast.ClassDef) -> Iterator[ast.AST]:
    """Yield the name and the docstring of each attribute that the constructor sets and describes."""
    for method in node.body:
        if isinstance(method, ast.FunctionDef) and method.name == "__init__":
            for statement, following in pairwise(method.body):
                name = re.match(r"self\.(\w+(: [^=]+(?= =))?)", ast.unparse(statement))
                if name and isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant):
                    yield from (ast.Name(name[1]), following)


def _signature(node: ast.FunctionDef, name: str) -> str:
    result = ast.unparse(node.returns).strip("'") if node.returns else "None"
    if "property" in map(ast.unparse, node.decorator_list):
        return f"{name}: {result}"
    arguments = (
        re.sub(r"(?<=[^ ])=", " = ", ast.unparse(node.args)).removeprefix("self").removeprefix("cls").removeprefix(", ")
    )
    return f"{name}({arguments})" + ("" if result == "None" else f" -> {result}")


def _docstring(node: ast.ClassDef | ast.FunctionDef) -> str:
    return ast.get_docstring(node) or ""
