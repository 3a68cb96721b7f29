"""The source decides by an error's class and reason, never by its text, and no hop drops a reason.

Texts quote keys and names, so a user could choose the outcome of a match. See `messages/reasons.py`.
"""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import TypeAlias

import pytest

from coordd.messages import reasons
from tests.reference.python import REASONS_BY_ERROR
from tests.support.error_texts import REASONS

ROOT = Path(__file__).parents[2]
ALLOWED = {
    # A library's exception has the detail only in its text.
    "calls._with_field_names": "msgspec's path",
    "config._describe_toml_error": "tomllib's line and column",
    "connections.storage_error": "sqlite3's failure to decode a column",
    "consul_json.file_type_error_message": "msgspec's path and types",
    "consul_json.type_error_message": "msgspec's path and types",
    "schedule._try": "removes an errno from a check's output",
    "tls.require_usable": "removes an errno from ssl's message",
    # These edit a message for display. The class, reason and exit status don't depend on it.
    "agent.reload": "prints each line by itself",
    "call.explain_denial": "replaces the last sentence, which follows any quoted name",
    "check_kinds.find_error": "removes the place of a setting",
    "consul_paths._examine": "removes the file's name",
    "denials._text": "names a key only once",
    "http._without_echo": "masks a password",
    "labels._service": "removes the place of a setting",
    "environment.load_settings": "names the variable of a missing setting",
    "services._enroll_advice": "adds advice for an agent without a token",
    "services_files.read_all": "removes the file's name",
    # These read no error.
    "agent.monitor": "the log lines in an Ok",
    "cluster._is_policy_renamed": "the rules of a policy",
    "go_evaluation._range": "the exception for break and continue",
    "operator.remove_peer": "the servers' names in an Ok",
    "operator.transfer_leader": "the server's name in an Ok",
}
"""The functions that may match on an error's text, as MODULE.FUNCTION, and why."""
CONVERTERS = {"reasons.error_of", "reasons.reply_of", "refusals.as_error", "errors.reworded"}
"""The functions that may build an error or a reply from the fields of another."""

_Function: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef
_ERROR_NAME = re.compile(r"(?i).*(error|exception|refusal|failure|cause|doubt)s?(\[.*\])?")
_MATCHING = re.compile(
    r"count|(ends|starts)with|r?find(all|iter)?|(full)?match|index|r?partition|remove(pre|suf)fix|replace|search|r?split(lines)?|sub"
)


class _Scope:
    """One function, and its variables that hold an error or an error's text."""

    def __init__(self, function: _Function) -> None:
        self.function = function
        self.nodes = list(ast.walk(function))
        self.texts: set[str] = set()
        self._errors = {node.name for node in self.nodes if isinstance(node, ast.ExceptHandler)} | {
            node.arg
            for node in self.nodes
            if isinstance(node, ast.arg) and node.annotation and _ERROR_NAME.fullmatch(ast.unparse(node.annotation))
        }

    def _is_error(self, node: ast.AST) -> bool:
        if not isinstance(node, ast.Name | ast.Attribute | ast.Subscript):
            return False
        return (name := ast.unparse(node)) in self._errors or bool(_ERROR_NAME.fullmatch(name))

    def is_text(self, node: ast.AST, *, of_anything: bool = False) -> bool:
        """Return whether the expression has an error's text. With `of_anything`, any `.text` counts."""
        match node:
            case ast.Name(id=name):
                return name in self.texts
            case ast.Attribute(value=owner, attr="text" | "args" as name):
                return self._is_error(owner) or (of_anything and name == "text")
            case ast.Call(func=ast.Name(id="str" | "repr"), args=[value]) | ast.FormattedValue(value=value):
                return self._is_error(value) or self.is_text(value, of_anything=of_anything)
            case ast.Call(func=ast.Attribute(value=value)) | ast.Subscript(value=value) | ast.NamedExpr(value=value):
                return self.is_text(value, of_anything=of_anything)
            case ast.IfExp(body=left, orelse=right) | ast.BinOp(left=left, right=right):
                return self.is_text(left) or self.is_text(right)
            case ast.BoolOp(values=values) | ast.JoinedStr(values=values):
                return any(map(self.is_text, values))
        return False

    def assigned_texts(self) -> Iterator[str]:
        for node in self.nodes:
            match node:
                case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
                    pairs = zip(targets, values, strict=False)
                    yield from (ast.unparse(target) for target, value in pairs if self.is_text(value))
                case ast.Assign(targets=[target], value=value) | ast.NamedExpr(target=target, value=value):
                    if self.is_text(value):
                        yield ast.unparse(target)
                case ast.MatchClass(cls=kind, kwd_attrs=names, kwd_patterns=patterns) if "text" in names:
                    if _ERROR_NAME.fullmatch(ast.unparse(kind)):
                        yield ast.unparse(patterns[names.index("text")])

    def passed_texts(self, scopes: dict[str, _Scope]) -> Iterator[tuple[_Scope, str]]:
        """Yield the parameters of the module's functions to which this one passes a text."""
        for node in self.nodes:
            if isinstance(node, ast.Call) and (callee := scopes.get(ast.unparse(node.func).removeprefix("self."))):
                names = [argument.arg for argument in callee.function.args.args if argument.arg != "self"]
                yield from (
                    (callee, name) for name, value in zip(names, node.args, strict=False) if self.is_text(value)
                )

    def matches(self, node: ast.AST) -> bool:
        match node:
            case ast.Compare(left=left, ops=[ast.In() | ast.NotIn()], comparators=[right]):
                return self.is_text(right, of_anything=True) or (self.is_text(left) and _is_fixed(right))
            case ast.Compare(left=left, ops=[ast.Eq() | ast.NotEq()], comparators=[right]):
                pairs = (left, right), (right, left)
                return any(self.is_text(text, of_anything=True) and _is_fixed(other) for text, other in pairs)
            case ast.Call(func=ast.Attribute(value=owner, attr=name), args=arguments) if _MATCHING.fullmatch(name):
                return any(self.is_text(value, of_anything=True) for value in (owner, *arguments))
            case ast.Match(subject=subject):
                return self.is_text(subject, of_anything=True)
        return False


def _is_fixed(node: ast.AST) -> bool:
    """Return whether the expression has a literal or a constant. A log may compare two errors' texts."""
    return any(
        (isinstance(part, ast.Constant) and isinstance(part.value, str) and part.value != "")
        or getattr(part, "id", getattr(part, "attr", "")).isupper()
        for part in ast.walk(node)
    )


def _drops_reason(node: ast.AST) -> bool:
    match node:
        case ast.Call(func=ast.Call(func=ast.Name(id="type"), args=[error])):
            return bool(_ERROR_NAME.fullmatch(ast.unparse(error)))
        case ast.Call(func=ast.Name(id="request_error")):
            return True
        case ast.Call(
            func=ast.Name(id="Error") | ast.Attribute(attr="Error"), args=[_, ast.Attribute(attr="text"), *_]
        ):
            return True
    return False


def violations(source: str) -> Iterator[tuple[str, str, int]]:
    """Yield "matches" or "drops", the function, and the line."""
    scopes = [_Scope(node) for node in ast.walk(ast.parse(source)) if isinstance(node, _Function)]
    by_name = {scope.function.name: scope for scope in scopes}
    for _ in range(2):  # follows a text through two calls
        for scope in scopes:
            scope.texts.update(list(scope.assigned_texts()))
            for callee, name in list(scope.passed_texts(by_name)):
                callee.texts.add(name)
    for scope in scopes:
        for node in scope.nodes:
            if kind := "matches" if scope.matches(node) else "drops" if _drops_reason(node) else "":
                yield kind, scope.function.name, getattr(node, "lineno", 0)


@cache
def _in_source() -> list[tuple[str, str, str]]:
    paths = (path for top in ("coordd", "agent", "cli") for path in (ROOT / top).rglob("*.py"))
    return [
        (kind, f"{path.stem}.{function}", f"{path.relative_to(ROOT)}:{line}")
        for path in paths
        if re.search(r"\.text\b|\btext=|[eE]rror|except ", source := path.read_text(encoding="utf-8"))
        for kind, function, line in violations(source)
    ]


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        ("matches", '"token not found" in error.text'),
        ("matches", '"token not found" in str(error).lower()'),
        ("matches", '"token not found" in f"{error}"'),
        ("matches", 'error.args[0].startswith("unreadable")'),
        ("matches", "reply.text != NOT_A_CLIENT_PORT"),
        ("matches", "error.text in (NO_USER.text, OTHER.text)"),
        ("matches", "_TAKEN.fullmatch(result.errors[0].text)"),
        ("matches", 'text = error.text if error else ""; re.search("a", text)'),
        ("matches", 'g(error.text)\ndef g(text): return text.endswith("a")'),
        ("matches", 'try: pass\n    except OSError as e: "a" in str(e)'),
        ("matches", 'match reply:\n        case Error(text=words): "a" in words'),
        ("drops", "request_error(reply.code, reply.text)"),
        ("drops", "Error(error.code, error.text, error.hint)"),
        ("drops", 'type(error)(f"nothing was changed: {error}")'),
    ],
)
def test_violation_is_detected(kind: str, body: str) -> None:
    assert [violation[0] for violation in violations(f"def f():\n    {body}")] == [kind]


@pytest.mark.slow
def test_no_function_matches_on_the_text_of_an_error() -> None:
    matching = {function: place for kind, function, place in _in_source() if kind == "matches"}
    unknown = {function: place for function, place in matching.items() if function not in ALLOWED}
    assert not unknown, "compare the error's class or `reason`: see coordd/messages/reasons.py"
    assert not ALLOWED.keys() - matching.keys(), "remove these from ALLOWED"


@pytest.mark.slow
def test_no_conversion_drops_the_reason() -> None:
    places = [place for kind, function, place in _in_source() if kind == "drops" and function not in CONVERTERS]
    assert not places, "use `reasons.error_of`, `reasons.reply_of` or `errors.reworded`"


def test_documented_reasons_exist_with_their_class() -> None:
    of_state = {(f"{type(reason).__name__}Error", reason.name) for reason in REASONS}
    documented = {(kind, name) for kind, names in REASONS_BY_ERROR.items() for name in names.split()}
    assert {name for _, name in documented - of_state} <= {
        name for name, value in vars(reasons).items() if value == name
    }
