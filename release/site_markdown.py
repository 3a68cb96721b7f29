"""Converts GitHub's Markdown to the dialect of Python-Markdown, which the site's generator reads."""

import re
from collections.abc import Iterator

_ITEM = re.compile(r"(?:[-*]|\d+\.) +")
_HOSTS = re.compile(r"^```sh (.+)")
_CODE_OR_BRACKET = re.compile(r"`[^`]*`|\\<")


def convert(page: str) -> str:
    return "\n".join(_lines(page)) + "\n"


def _lines(page: str) -> Iterator[str]:
    """Python-Markdown needs a blank line before a list item, and four spaces for each level of a list."""
    margins = [0]  # the columns at which the text of the page and of each open list item begins
    in_fence = False
    for line in page.splitlines():
        text = line.lstrip(" ")
        column = len(line) - len(text)
        if not in_fence and text:
            margins = [margin for margin in margins if margin <= column]
        indent = "    " * (len(margins) - 1)
        if text.startswith("```"):
            in_fence = not in_fence
            yield indent + _HOSTS.sub(r'```sh title="on \1"', text)
        elif in_fence or not text:
            yield indent + line[margins[-1] :]
        elif item := _ITEM.match(text):
            margins.append(column + item.end())
            yield f"\n{indent}{text}"
        elif text.startswith("|"):
            yield indent + _CODE_OR_BRACKET.sub(_unescape, text)
        else:
            yield indent + line[margins[-1] :]


def _unescape(match: re.Match[str]) -> str:
    """Python-Markdown would show the backslash before a `<`, and before a pipe in a cell's code."""
    return "&lt;" if match[0] == r"\<" else match[0].replace(r"\|", "|")
