"""Name characters that a word processor, a chat or a web page has put into a file.

    name = “web”        line 1 has “ where a straight quote belongs

Parsers only say that the value is invalid, and nobody sees the difference.
"""

import unicodedata

_CURLY = "\u201c\u201d\u201e\u201f\u2018\u2019\u201a\u201b\u00ab\u00bb\u2033\u2032"
_FENCES = ("```", "~~~")


def character_fault(text: str, position: int) -> str:
    """Return what is wrong with the character at which a parser has stopped, or ""."""
    begin = text.rfind("\n", 0, position) + 1
    line = text[begin:].partition("\n")[0]
    if line.lstrip().startswith(_FENCES):
        return f"{line.strip()[:3]} is a mark of Markdown, not of this file: delete the line"
    stopped_at = text[position : position + 1]
    if stopped_at in ("", "\n"):  # a text did not end: perhaps its last quote is a curly one
        stopped_at = next((sign for sign in reversed(line) if sign in _CURLY), "")
    if stopped_at and stopped_at in _CURLY:
        return f"{stopped_at} is a curly quote, where a straight one belongs"
    if stopped_at.isascii():
        return ""
    name = unicodedata.name(stopped_at, f"U+{ord(stopped_at):04X}").lower()
    if stopped_at.isspace() or unicodedata.category(stopped_at) == "Cf":
        return f"there is an invisible character, {name}: write a space there, or nothing"
    return f"{stopped_at} ({name}) can't stand here"
