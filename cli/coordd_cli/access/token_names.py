"""Find a token by its name or accessor.

A named token has the method `NAMED`, and its name as its description. The servers don't enforce
unique names, so two commands that run at once can create twins.
"""

import uuid
from collections.abc import Sequence

from coordd.access.builtin import NAMED, TOKEN_NAME_RULE, is_token_name
from coordd.access.sealing import hash_of
from coordd.errors import ConflictError, NotFoundError
from coordd.messages.query import ListTokens, TokenInfo, Tokens
from coordd.processes.advice import shell_command
from coordd_cli.access.token_options import time_cell
from coordd_cli.core.call import Call, UsageError
from coordd_cli.core.render import listed


def accessor_of(secret: str) -> str:
    """Derive a new token's accessor, so that a repeated write creates no second token."""
    return str(uuid.uuid5(uuid.NAMESPACE_OID, hash_of(secret).hex()))


def name_of(token: TokenInfo) -> str:
    """Return the token's name, or "". A program of 0.9 may have replaced a name with any description."""
    return token.description if token.details.method == NAMED and is_token_name(token.description) else ""


def find_token(call: Call, name_or_accessor: str) -> TokenInfo:
    """Return the only token with this name or accessor. Raises: NotFoundError, UsageError if there are several."""
    tokens = _matching(call, name_or_accessor)
    if len(tokens) > 1:
        heading = f"{len(tokens)} tokens are called {name_or_accessor}; rename or delete one by its accessor:"
        lines = [f"{token.accessor}, created {time_cell(token.details.created)}" for token in tokens]
        raise UsageError(listed(heading, lines))
    if not tokens:
        raise NotFoundError(f"there is no token with the accessor or name {name_or_accessor!r}")
    return tokens[0]


def require_free_name(call: Call, name: str, owner: str = "") -> None:
    """Raises: UsageError if the name is invalid, ConflictError if a token has it whose accessor is not `owner`."""
    if not is_token_name(name):
        raise UsageError(f"invalid token name {name!r}: expected {TOKEN_NAME_RULE}")
    if others := [token.accessor for token in _matching(call, name) if token.accessor != owner]:
        rename = shell_command("coordctl acl token update {} --name NEW_NAME", others[0])
        raise ConflictError(f"token {others[0]} has the name {name}; choose another name, or first run: {rename}")


def _matching(call: Call, wanted: str) -> Sequence[TokenInfo]:
    """Return the tokens with this name or accessor, oldest first. A login chooses its own accessor, so an
    accessor must not take precedence over a name."""
    queries = [ListTokens(wanted), *([ListTokens(method=NAMED)] if is_token_name(wanted) else [])]
    tokens = {token.accessor: token for query in queries for token in call.link.read(query, Tokens, "default").tokens}
    matches = [token for token in tokens.values() if wanted in (token.accessor, name_of(token) or token.accessor)]
    return sorted(matches, key=lambda token: token.create_index)
