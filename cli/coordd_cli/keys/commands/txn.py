"""`coordctl txn`: apply several changes atomically."""

import re
from collections.abc import Sequence
from typing import Annotated, TypeAlias

import typer

from coordd.client import request_types
from coordd.errors import ConflictError, DeniedError, OutcomeUnknownError
from coordd.messages.command import Done, Fence, KvDelete, KvPut, Step
from coordd.messages.query import KvGet, KvPairs, Transacted
from coordd_cli.core import losses
from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.documents import key_document
from coordd_cli.core.parsing.values import parse_fence, read_text, whole_number
from coordd_cli.core.render import shortened
from coordd_cli.keys import leading_slash

State: TypeAlias = tuple[bool | None, int | None]

_MAX_NAMED = 200
"""How many characters of a step an error shows. A value may have half a megabyte."""

_WORD = re.compile(r"""(?=["'])(?:'[^']*'|"(?:\\.|[^"\\])*"|\\.|[^\s'"\\])+(?!\S)|\S+""", re.DOTALL)
"""One word of a step. One in quotes ends as in a shell, any other at the next blank."""
_QUOTED = re.compile(r"""'([^']*)'|"((?:\\.|[^"\\])*+)"|\\(.)|(['"\\])""", re.DOTALL)
_ESCAPED = re.compile(r"\\[^\w\s\\]")
"""A backslash that a shell would remove, but that a regular expression needs."""


@command
def transact(
    call: Call,
    steps: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="STEP...",
            help="The steps, each in quotes. If omitted, they are read from standard input, one per line.",
        ),
    ] = None,
    keep_slash: leading_slash.KeepSlash = False,
) -> None:
    """\b
    A step is one of
      if key KEY exists|absent|INDEX        INDEX: its modify index; 0 if absent
      if service NODE/ID exists|absent|INDEX
      if check NODE/ID exists|absent|INDEX
      if node NODE exists|absent|INDEX
      if lock NAME:TOKEN                    the lock is held under this fencing token
      put KEY VALUE                         also sets the key's flags to 0
      delete KEY
      get KEY                               shows it, as it is then
      deregister NODE/ID                    a service

    If a condition does not hold, nothing has changed (exit code 1). Quotes around a word hold it together, as in a shell;
    any other word is taken as it is: put config {"limit":5}. Unlike `kv put`, a step reads no file, so a VALUE that is -
    or begins with @ needs quotes.
    """
    lines = steps or [line for line in re.split("[\r\n]", read_text("-")) if line.strip()]
    if not lines:
        raise UsageError("no steps on standard input; see coordctl txn --help")
    parsed = _steps(lines)
    written = [step.change.key for step in parsed if isinstance(step.change, KvPut)]
    if not keep_slash:
        deleted = [step.change.key for step in parsed if isinstance(step.change, KvDelete)]
        leading_slash.check_transaction(call.link, written, deleted)
    _require_readable(call, parsed)
    advice = "to restore, write the key again with `coordctl kv put` and --flags {}"
    with losses.of_keys(call, written, advice, without_ttl=written):
        result = call.link.client.ask(request_types.transact(parsed))
        if isinstance(result, Done):  # the reply to a retry has no details
            if not result.ok:
                raise ConflictError("nothing was changed: a condition did not hold")
            if any(step.look is not None for step in parsed):  # exit code 1 would mean that nothing has changed
                raise OutcomeUnknownError("the transaction took effect, but its results were lost")
            result = Transacted(result.index, ())
        if result.errors:
            faults = [f"{_named(lines[error.step])}: {error.text}" for error in result.errors]
            is_denied = any(error.code == DeniedError.code for error in result.errors)
            raise (DeniedError if is_denied else ConflictError)(f"nothing was changed: {'; '.join(faults)}")
    _show(call, result)


def _require_readable(call: Call, steps: Sequence[Step]) -> None:
    """Raise DeniedError if the token may not read the key of a `get`. The result would omit it like an absent key."""
    changed = {step.change.key for step in steps if isinstance(step.change, KvPut | KvDelete)}  # write implies read
    for key in sorted({step.look.name for step in steps if step.look is not None} - changed):
        call.link.read(KvGet(key), KvPairs, "default")


def _show(call: Call, result: Transacted) -> None:
    rows = [
        key_document(pair) if call.render.json else key_document(pair) | {"value": shortened(pair.value or b"")}
        for _, pair in result.keys
    ]
    if call.render.json:
        call.render.record({"index": result.index, "keys": rows})
    elif rows:
        call.render.rows(rows, ["key", "value", "version", "modify_index"])
    else:
        call.render.done(f"done, index {result.index}")


def _steps(lines: Sequence[str]) -> tuple[Step, ...]:
    """Convert lines to steps. Raises: UsageError. The lock of an `if lock` line becomes the fence
    of a change in the same transaction. If the lock is not held, that change fails, and all others
    with it. The line itself becomes an empty step, so that each step has the number of its line."""
    split = [_words(line) for line in lines]
    fences = [parse_fence(words[2]) for words in split if _is_fence(words)]
    steps = []
    for line, words in zip(lines, split, strict=True):
        fence = fences.pop() if fences and words[0] in ("put", "delete") else None
        steps.append(Step() if _is_fence(words) else _step(line, words, fence))
    if fences:
        raise UsageError("`if lock` needs a `put` or `delete` for each lock")
    return tuple(steps)


def _is_fence(words: list[str]) -> bool:
    return words[:2] == ["if", "lock"] and len(words) == 3


def _step(line: str, words: list[str], fence: Fence | None) -> Step:
    """Convert a line to a step. Raises: UsageError."""
    from coordd.client import transactions as txn

    match words:
        case ["if", "key", name, state]:
            exists, index = _state(line, state)
            return txn.if_key(name, exists=exists, index=index)
        case ["if", "node", name, state]:
            exists, index = _state(line, state)
            return txn.if_node(name, exists=exists, index=index)
        case ["if", "service" | "check" as kind, name, state]:
            exists, index = _state(line, state)
            condition = txn.if_service if kind == "service" else txn.if_check
            return condition(*_on_node(name), exists=exists, index=index)
        case ["put", key, value]:
            return txn.put(key, value.encode("utf-8", "surrogateescape"), fence=fence)
        case ["delete", key]:
            return txn.delete(key, fence=fence)
        case ["get", key]:
            return txn.get(key)
        case ["deregister", name]:
            node, service = _on_node(name)
            return txn.deregister(node, service=service)
    raise UsageError(f"{_named(line)} is not a valid step; see coordctl txn --help")


def _state(line: str, text: str) -> State:
    if text in ("exists", "absent"):
        return text == "exists", None
    if text.isascii() and text.isdigit():
        return None, whole_number(text)
    raise UsageError(f"{_named(line)}: {text!r} must be exists, absent or a modify index")


def _on_node(name: str) -> tuple[str, str]:
    node, slash, id_ = name.partition("/")
    if not slash or not node or not id_:
        raise UsageError(f"{name!r} is not NODE/ID")
    return node, id_


def _named(line: str) -> str:
    return repr(line if len(line) <= _MAX_NAMED else f"{line[:_MAX_NAMED]}…")


def _words(line: str) -> list[str]:
    """Split a step into words. Raises: UsageError."""
    words: list[str] = []
    for word in (match[0] for match in _WORD.finditer(line)):
        if word[0] not in "\"'":
            if _ESCAPED.search(word):
                raise UsageError(f"{_named(line)}: put {_named(word)} in single quotes to keep its backslashes")
            if len(words) == 2 and words[0] == "put" and (word == "-" or word.startswith("@")):
                raise UsageError(
                    f"{_named(line)}: a step can't read a file or standard input; use `coordctl kv put` for that, "
                    f"or put {_named(word)} in quotes to store this text"
                )
            words.append(word)
            continue
        words.append(_unquoted(word, line))
    return words or [""]


def _unquoted(word: str, line: str) -> str:
    """Remove quotes and backslashes as a shell does. `shlex` takes quadratic time."""

    def content(part: re.Match[str]) -> str:
        single, double, escaped, stray = part.groups()
        if stray:
            problem = "no escaped character" if stray == "\\" else "no closing quotation"
            raise UsageError(f"{_named(line)}: {problem}")
        return re.sub(r'\\(["\\])', r"\1", double) if double else single or escaped or ""

    return _QUOTED.sub(content, word)
