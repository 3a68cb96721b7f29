"""The commands that messages print can run, and only `coordd.processes.advice` puts values into them."""

import ast
import re
import shlex
from collections.abc import Iterator

import typer
from typer.core import TyperGroup

from coordd_cli.core.parsing.typer_click import Context, UsageError
from coordd_cli.program import app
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


def advised_lines(source: str) -> Iterator[str]:
    """Yield the commands in backquotes, and the templates for `shell_command`, that name a subcommand."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield from re.findall(r"`coordctl ([a-z][^`]*)`", node.value)
        elif isinstance(node, ast.Call) and ast.unparse(node.func) == "shell_command":
            template = node.args[0]
            if isinstance(template, ast.Constant):
                yield from re.findall(r"^coordctl ([a-z][^>|]*)", str(template.value))


def usage_error(line: str) -> str:
    """Return why coordctl would refuse a line, whatever its values are. A command's name alone is a mere mention."""
    command, words = typer.main.get_command(app), shlex.split(line)
    context = Context(command)
    try:
        while isinstance(command, TyperGroup) and words and words[0][0].isalpha():
            name = words.pop(0) if words[0] in command.commands or command.name != "lock" else "run"
            if (subcommand := command.get_command(context, name)) is None:
                return f"no command {name}"
            command = subcommand
        if isinstance(command, TyperGroup) or not words:
            return ""
        given, _, _ = command.make_parser(Context(command)).parse_args([*words, "VALUE"])
    except UsageError as error:
        return error.format_message()
    required = (option for option in command.params if option.required and option.param_type_name == "option")
    return " ".join(f"missing {option.opts[0]}" for option in required if option.name not in given)


def test_advised_commands_have_known_options_and_all_required_ones() -> None:
    sources = [file for file in modules() if not file.is_relative_to(ROOT / "tests")]
    lines = {line for file in sources for line in advised_lines(file.read_text(encoding="utf-8"))}
    lines.discard("services web")  # a docstring's example of a mistake
    assert {line: error for line in lines if (error := usage_error(line))} == {}
    assert all(map(usage_error, ("kv gte a", "kv get a --nothing", "lock release a")))
