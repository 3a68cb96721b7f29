"""Find a token by its name or accessor.

A named token has the method `NAMED`, and its name as its description. Below feature level 19, the
servers don't enforce unique names, so two commands that ran at once may have created twins.
"""

import re
import uuid
from collections.abc import Sequence
from typing import NamedTuple

from coordd.access.builtin import AGENT, NAMED, PRUNED, TOKEN_NAME_RULE, is_token_name
from coordd.access.sealing import hash_of
from coordd.errors import ConflictError, NotFoundError
from coordd.messages.query import ListTokens, TokenInfo, Tokens
from coordd.processes.advice import shell_command
from coordd_cli.access.token_options import time_cell
from coordd_cli.core.call import Call, UsageError
from coordd_cli.core.render import listed


class Remnant(NamedTuple):
    """What the description of a pruned token records about its former name and secret."""

    name: str = ""
    fingerprint: str = ""

    def __str__(self) -> str:
        return f"{self.name} (pruned{self.fingerprint and ' '}{self.fingerprint})"


def remnant_of(token: TokenInfo) -> Remnant:
    """Return a pruned token's record, or an empty one for any other token."""
    match = token.details.method == PRUNED and re.fullmatch(r"(\S+) \(pruned ?(\w*)\)", token.description)
    return Remnant(*match.groups()) if match else Remnant()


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


def tokens_to_delete(call: Call, name_or_accessor: str) -> list[TokenInfo]:
    """Return the remnants of pruned tokens with this name, and then the token itself. Raises: as `find_token`."""
    pruned = (
        call.link.read(ListTokens(method=PRUNED), Tokens, "default").tokens if is_token_name(name_or_accessor) else ()
    )
    remnants = [token for token in pruned if remnant_of(token).name == name_or_accessor]
    try:
        return [*remnants, find_token(call, name_or_accessor)]
    except NotFoundError:
        if not remnants:
            raise
        return remnants


def is_enrolled_by(token: TokenInfo, node: str) -> bool:
    """Return whether the node's agent got this token for a join token. A token that was later given
    the identities of several nodes may belong to any of them, so it does not count."""
    identities = {identity.node.lower() for identity in token.details.grants.nodes}
    return token.details.method == AGENT and identities == {node.lower()}


def enrolled_tokens(call: Call, node: str) -> list[str]:
    """Return the accessors of the tokens with which the node's agent has enrolled."""
    tokens = call.link.read(ListTokens(method=AGENT), Tokens, "default").tokens
    return [token.accessor for token in tokens if is_enrolled_by(token, node)]


def agent_token(call: Call, node: str) -> str:
    """Return the accessor of a node's only enrolled token. Raises: NotFoundError, UsageError if there are several."""
    if not (accessors := enrolled_tokens(call, node)):
        raise NotFoundError(f"no agent has enrolled as node {node!r}; `coordctl acl token list` shows all tokens")
    if len(accessors) > 1:
        raise UsageError(listed(f"node {node} has {len(accessors)} tokens; name one by its accessor:", accessors))
    return accessors[0]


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
