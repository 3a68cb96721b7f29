"""Only `coordd.processes.advice` puts values into a command that a message prints."""

import ast
import re
from collections.abc import Iterator

from tests.lint.definitions import ROOT, modules

PROGRAMS = "coordctl|etcdctl|systemctl|journalctl|chmod|chown|curl|dig|kill|rm|mv|cp|mkdir|sudo|export|install -"
COMMAND = re.compile(rf"(?:^ *|[`:] ?)(?:{PROGRAMS}) [^`,;:]*\{{.*")
"""A command with a value in it. Commands stand alone, after a colon or in backquotes."""
ALLOWED = {
    "coordctl {version()}",
    "coordctl {installed()}",
    "coordctl {here}",  # from a table
    "coordctl {name}`",  # from a table
    # Digests cover these, and the state accepts only names that need no quotes.
    "coordctl acl token delete {holder.accessor}`",
    "coordctl nodes deregister {node}`",
}


def commands_in(source: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            parts = (
                f"{{{ast.unparse(part.value)}}}" if isinstance(part, ast.FormattedValue) else str(part.value)
                for part in node.values
            )
            yield from (command.lstrip("`: ") for command in COMMAND.findall("".join(parts)))
        elif isinstance(node, ast.Attribute) and ast.unparse(node) in ("shlex.join", "shlex.quote"):
            yield ast.unparse(node)


def test_no_message_formats_a_command_itself() -> None:
    not_advice = ("completion.py", "registrator_labels.py")  # completed words, and the script of a check
    sources = [file for file in modules() if not file.is_relative_to(ROOT / "tests") and file.name not in not_advice]
    assert {command for file in sources for command in commands_in(file.read_text(encoding="utf-8"))} == ALLOWED
    assert list(commands_in('f"see `coordctl kv get {name}`"')) == ["coordctl kv get {name}`"]
    assert list(commands_in('f"see `coordctl members` for {name}"')) == []
