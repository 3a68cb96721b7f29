"""Complete words in bash that contain `:`, `=` or `@`.

Bash treats these characters as words of their own, and replaces only the last piece by what it is
offered. For `coordctl resolve service:d` it passes `service`, `:` and `d`, and wants `db`, not
`service:db`. This module joins the pieces before click completes the word, and then removes the
part that is in the line already.
"""

from typing import Any

from click.shell_completion import BashComplete, CompletionItem

_BREAKS = frozenset(":=@")


def joined(pieces: list[str]) -> tuple[list[str], str]:
    """Join the pieces of words. Returns the words, and the part of the last word that stays in the
    line.

        joined(["resolve", "service", ":", "d"]) == (["resolve", "service:d"], "service:")

    Bash does not tell whether there was a space beside such a character. Only at the end of the
    line an empty piece shows it.
    """
    words: list[str] = []
    stays, inside = "", False
    for piece in pieces:
        is_break = bool(piece) and _BREAKS.issuperset(piece)
        if words and (is_break or (inside and piece)):
            stays = words[-1] + (piece if is_break else "")
            words[-1] += piece
        else:
            stays = ""
            words.append(piece)
        inside = is_break
    return words, stays


class BashWords(BashComplete):
    _stays = ""

    def get_completion_args(self) -> tuple[list[str], str]:
        args, incomplete = super().get_completion_args()
        words, self._stays = joined([*args, incomplete])
        return words[:-1], words[-1]

    def format_completion(self, item: CompletionItem[Any]) -> str:
        stays = self._stays.partition("=")[2] if self._stays.startswith("-") else self._stays
        item.value = str(item.value).removeprefix(stays)
        return super().format_completion(item)
