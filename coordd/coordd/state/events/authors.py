"""The names of tokens in the timeline and in key versions."""

from coordd.access.builtin import ANONYMOUS
from coordd.state.rows import Rows

_MAX_NAME = 256


def of_command(rows: Rows) -> str:
    """Return the name of the token that sent this command. Later calls return the same name, even
    if the command has deleted the token meanwhile."""
    if rows.author_name is None:
        rows.author_name = name_of(rows, rows.author)
    return rows.author_name


def name_of(rows: Rows, accessor: str) -> str:
    """Return a token's name or description, or "" if it has none or does not exist. A client that
    logs in chooses its own description, so that follows the name of the auth method."""
    token = rows.tokens.get(accessor) if accessor not in ("", ANONYMOUS) else None
    if token is None:
        return ""
    details = rows.token_details.get(accessor)
    method = details.method if details is not None and not details.method.startswith("builtin/") else ""
    return (f"login ({method}): {token.description}" if method else token.description)[:_MAX_NAME]
