"""Explains parse errors caused by characters pasted from a word processor, a chat or a web page.

    name = “web”        curly quotes instead of straight ones

Parsers only report an invalid value, and the difference is hard to see.
"""

import unicodedata

_CURLY = "\u201c\u201d\u201e\u201f\u2018\u2019\u201a\u201b\u00ab\u00bb\u2033\u2032"
_FENCES = ("```", "~~~")


def explain_character(text: str, position: int) -> str:
    """Return a hint about the character at which a parser stopped, or ""."""
    begin = text.rfind("\n", 0, position) + 1
    line = text[begin:].partition("\n")[0]
    if line.lstrip().startswith(_FENCES):
        return f"{line.strip()[:3]} is a Markdown code fence: delete the line"
    stopped_at = text[position : position + 1]
    if stopped_at in ("", "\n"):  # an unterminated string: its closing quote may be a curly one
        stopped_at = next((char for char in reversed(line) if char in _CURLY), "")
    if stopped_at and stopped_at in _CURLY:
        return f"{stopped_at} is a curly quote: use a straight quote"
    if stopped_at.isascii():
        return ""
    name = unicodedata.name(stopped_at, f"U+{ord(stopped_at):04X}").lower()
    if stopped_at.isspace() or unicodedata.category(stopped_at) == "Cf":
        return f"invisible character ({name}): delete it, or replace it with a space"
    return f"{stopped_at} ({name}) is not allowed here"
