"""Builds the commands that messages print as advice.

    shell_command("coordctl kv get {}", "s;touch X;")     # coordctl kv get 's;touch X;'
    shell_command("coordctl kv get {}", "-x")             # coordctl kv get -- -x

Whoever names a lock or a file chooses part of such a command, and somebody else pastes it into a
shell. So each value stays one argument, and never becomes an option.
"""

import re
from collections.abc import Iterator, Sequence
from typing import LiteralString

_PLAIN = re.compile(r"[\w@%+:,./-][\w@%+=:,./-]*", re.ASCII)
"""zsh expands a leading `=`."""
_PLACEHOLDER = re.compile(r"'\{\}'|\{\}")
_ESCAPES = {"\n": r"\n", "\t": r"\t", "\\": r"\\"}


def shell_command(template: LiteralString, *values: object) -> str:
    """Return one line for a shell: the template, with a quoted value for each `{}`.

    `'{}'` is quoted even if it needs no quotes. A list becomes several words. A `{}` after
    an option is that option's value, so write flags after the operands.
    """
    remaining = iter(values)
    words: list[str] = []
    operands: list[str] = []  # from the first one on that looks like an option
    previous, is_separated = "", False
    for word in template.split():
        is_option = not is_separated and (word.startswith("-") or ("{}" in word and previous.startswith("--")))
        for text in _filled(word, remaining):
            looks_like_option = not is_separated and text.lstrip("$'").startswith("-")
            if not is_option and (operands or looks_like_option):
                operands.append(text)
            elif word != "--" or not operands:
                words.append(text)
        previous, is_separated = word, is_separated or word == "--"
    return " ".join([*words, "--", *operands] if operands else words)


def command_line(arguments: Sequence[str]) -> str:
    """Return the line for a shell that runs exactly these arguments, options included."""
    return " ".join(map(_quoted, arguments))


def arguments_of(line: str) -> list[str]:
    """Return the arguments that run a shell's line: its words, or `sh -c` if it has more syntax."""
    words = [word for word in line.split(" ") if word]
    return words if words and "=" not in words[0] and all(map(_PLAIN.fullmatch, words)) else ["sh", "-c", line]


def _filled(word: str, values: Iterator[object]) -> Sequence[str]:
    """Return the words that one word of a template becomes."""
    if word == "{}":
        return _words(next(values))
    return [_PLACEHOLDER.sub(lambda match: " ".join(_words(next(values), always=match[0] != "{}")), word)]


def _words(value: object, *, always: bool = False) -> list[str]:
    return [_quoted(str(item), always=always) for item in (value if isinstance(value, list) else [value])]


def _quoted(text: str, *, always: bool = False) -> str:
    if not always and _PLAIN.fullmatch(text):
        return text
    if text.isprintable() and "`" not in text:  # messages put backquotes around commands
        return "'" + text.replace("'", "'\"'\"'") + "'"
    # A shell without $'…' reads another name, but still one word, because no quote is left in it.
    return "$'" + "".join(map(_escaped, text)) + "'"


def _escaped(character: str) -> str:
    if character in _ESCAPES:
        return _ESCAPES[character]
    if character.isprintable() and character not in "'`":
        return character
    is_raw_byte = "\udc80" <= character <= "\udcff"  # of a file name that is not UTF-8
    # Octal escapes end after three digits. Some shells read more than two hexadecimal ones.
    encoded = character.encode(errors="surrogateescape" if is_raw_byte else "surrogatepass")
    return "".join(f"\\{byte:03o}" for byte in encoded)
