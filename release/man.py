"""Converts the `--help` of the programs, as argparse and click print it, to man pages."""

import json
import re
import textwrap
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from release.tools import BuildError, run

DAEMONS = ("coordd", "coordd-agent")
_GLYPHS = {"\\": r"\e", "-": r"\-", "'": r"\(aq", "`": r"\(ga", '"': r"\(dq", "^": r"\(ha", "~": r"\(ti"}
"""roff would interpret these characters, or print typographic ones that a shell does not understand."""


def help_texts(programs: Path) -> dict[str, str]:
    """Return the unwrapped help of each command, such as "coordctl kv put", from an environment's bin directory."""
    python = ("env", "COLUMNS=100000", "PYTHON_COLORS=0", "NO_COLOR=1", programs / "python", "-I", "-B")
    texts = {daemon: run(*python, programs / daemon, "--help") for daemon in DAEMONS}
    texts.update(json.loads(run(*python, Path(__file__).with_name("help_texts.py"))))
    return texts


def pages(texts: Mapping[str, str], version: str, date: str) -> Iterator[tuple[str, str]]:
    """Yield the path under /usr/share/man and the source of each command's page."""
    for command, text in texts.items():
        name, section = _name(command), _section(command)
        lines = [
            f'.TH {escape(name.upper())} {section} {date} "coordd {escape(version)}" "coordd manual"',
            ".nh",  # a hyphenated option or path can't be copied
            ".ad l",
            *_body(command, text),
            *_see_also(other for other in texts if _is_related(command, other)),
        ]
        yield f"man{section}/{name}.{section}", "\n".join(lines) + "\n"


def escape(text: str) -> str:
    """Return roff that prints one line of text as it is."""
    escaped = "".join(_GLYPHS.get(char, char) if char.isascii() else rf"\[u{ord(char):04X}]" for char in text)
    return rf"\&{escaped}" if escaped.startswith(".") else escaped


def _name(command: str) -> str:
    return command.replace(" ", "-")


def _section(command: str) -> int:
    return 8 if command in DAEMONS else 1


def _is_related(command: str, other: str) -> bool:
    """Return whether the other command is an ancestor, a direct subcommand, or a second program."""
    both_programs = " " not in command + other and command != other
    return both_programs or command.startswith(f"{other} ") or other.rpartition(" ")[0] == command


def _body(command: str, text: str) -> Iterator[str]:
    usage, *blocks = re.split(r"\n\s*\n", text.strip())
    if not usage.lower().startswith(f"usage: {command} ") or not blocks or _has_heading(blocks[0]):
        raise BuildError(f"the help of {command} must begin with its usage and a description:\n{text}")
    summary = re.split(r"[.:](?: |$)", " ".join(blocks[0].split()))[0]
    yield from (".SH NAME", rf"{escape(_name(command))} \- {escape(summary)}")
    yield from (".SH SYNOPSIS", rf"\fB{escape(command)}\fR {escape(usage.partition(command)[2].strip())}")
    yield ".SH DESCRIPTION"
    for block in blocks:
        yield from _definitions(block) if _has_heading(block) else _paragraph(block)


def _has_heading(block: str) -> bool:
    return re.match(r"\S.*:\n ", block) is not None


def _definitions(block: str) -> Iterator[str]:
    """Convert a list of options, arguments or commands. The meaning of a long term is on the next line."""
    heading, *rows = block.splitlines()
    yield f'.SH "{escape(heading.removesuffix(":").upper())}"'
    for row in rows:
        term, _, meaning = row.removeprefix("  ").partition("  ")
        if term:
            yield from (".TP", rf"\fB{escape(term)}\fR")
        if meaning.strip():
            yield escape(meaning.strip())


def _paragraph(block: str) -> list[str]:
    """Convert a paragraph. One of several lines is preformatted, because the help was not wrapped."""
    lines = [escape(line) for line in textwrap.dedent(block).splitlines()]
    return [".PP", *lines] if len(lines) == 1 else [".PP", ".nf", *lines, ".fi"]


def _see_also(commands: Iterable[str]) -> Iterator[str]:
    yield '.SH "SEE ALSO"'
    yield ",\n".join(rf"\fB{escape(_name(command))}\fR({_section(command)})" for command in commands)
    yield ".PP"
    yield "The manual begins at /usr/share/doc/coordd/README.md. Example settings are in /usr/share/coordd."
