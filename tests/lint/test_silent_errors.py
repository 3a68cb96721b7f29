"""The client library never drops an error of every kind without a word. `TaskStatus` reports it."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

CLIENT = Path(__file__).parents[2] / "coordd" / "coordd" / "client"
BROAD = {"CoorddError", "RequestError", "Exception", "BaseException"}
MAY_BE_SILENT = {
    "clear_if_possible": "it runs in the foreground, and the leader deletes the chunks anyway",
    "AsyncEphemeralKey._begin": "the caller gets the first error, and the session expires anyway",
    "AsyncRenewer._retry": "the lock has reported the error, and the cleanup is retried",
    "_AsyncCache._wait_if_lagging": "the start then raises the error of the invalid settings",
    "Client.close": "the client's registration expires anyway",
    "HttpClient._probe_version": "an unanswered probe refuses nothing",
    "AsyncHttpClient._probe_version": "an unanswered probe refuses nothing",
    "AsyncClient.__aexit__": "the client's registration expires anyway",
    "HttpClient._find_agent_current": "any refusal but one is the answer",
    "AsyncHttpClient._find_agent_current": "any refusal but one is the answer",
}


def is_silent(node: ast.AST) -> bool:
    match node:
        case ast.Call(func=ast.Name("suppress") | ast.Attribute(attr="suppress")):
            caught: ast.AST = node
        case ast.ExceptHandler(type=ast.expr() as kinds, body=[ast.Pass() | ast.Continue() | ast.Return(None)]):
            caught = kinds
        case _:
            return False
    return any(isinstance(name, ast.Name) and name.id in BROAD for name in ast.walk(caught))


def silent_functions(tree: ast.AST, path: tuple[str, ...] = ()) -> Iterator[str]:
    for node in ast.iter_child_nodes(tree):
        if is_silent(node):
            yield ".".join(path)
        is_scope = isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
        yield from silent_functions(node, (*path, node.name) if is_scope else path)


def test_client_drops_no_error_silently() -> None:
    silent = [
        f"{path.name}: {function}"
        for path in CLIENT.rglob("*.py")
        if "_sync" not in path.parts or path.name == "shell.py"  # the other modules are generated
        for function in silent_functions(ast.parse(path.read_text(encoding="utf-8")))
        if function not in MAY_BE_SILENT
    ]
    assert not silent


@pytest.mark.parametrize(
    ("body", "count"),
    [
        ("with suppress(CoorddError): x", 1),
        ("with contextlib.suppress(OSError, RequestError): x", 1),
        ("try: x\nexcept (OSError, CoorddError): pass", 1),
        ("try: x\nexcept CoorddError: return", 1),
        ("with suppress(DeniedError): x", 0),
        ("try: x\nexcept CoorddError as error: status.failed(error)", 0),
    ],
)
def test_silent_handlers_are_detected(body: str, count: int) -> None:
    assert len([*silent_functions(ast.parse(body))]) == count
