"""Complete words in bash that contain `:`, `=` or `@`.

Bash treats these characters as words of their own, and replaces only the last piece by what it is
offered. For `coordctl resolve service:d` it passes `service`, `:` and `d`, and wants `db`, not
`service:db`. coordctl joins the pieces before it completes the word, and then removes the
part that is in the line already.
"""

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
