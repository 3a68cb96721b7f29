"""The tokens that reserve a node's name, for `coordctl nodes deregister`."""

from coordd.access.builtin import AGENT
from coordd.errors import CoorddError, DeniedError
from coordd.messages.command import AclDeleteToken, Done
from coordd.messages.query import ListTokens, TokenInfo, Tokens
from coordd.processes.advice import shell_command
from coordd_cli.core.call import Call

MAY_ENROL_AGAIN = (
    "if the host still has a valid join token, its agent enrols again whenever it runs: "
    "erase the host, or delete that join token (see `coordctl acl token list`)"
)


def is_enrolled_by(token: TokenInfo, node: str) -> bool:
    """Return whether the node's agent got this token for a join token. A token that was later given
    the identities of several nodes may belong to any of them, so it does not count."""
    identities = {identity.node.lower() for identity in token.details.grants.nodes}
    return token.details.method == AGENT and identities == {node.lower()}


def delete_enrolled(call: Call, node: str) -> list[str]:
    """Delete the node's enrolled tokens, and return their accessors."""
    tokens = call.link.read(ListTokens(method=AGENT), Tokens).tokens
    accessors = [token.accessor for token in tokens if is_enrolled_by(token, node)]
    for accessor in accessors:
        call.link.write(AclDeleteToken(accessor), Done)
    return accessors


def remaining(call: Call, node: str) -> list[str]:
    """Return a sentence for each token that still reserves the node's name. This never fails."""
    retire = shell_command("coordctl nodes deregister {} --delete-token", node)
    try:
        tokens = call.link.read(ListTokens(), Tokens).tokens
    except DeniedError:
        return [f"if the host has enrolled, its token remains: `{retire}` deletes it, and requires acl:write"]
    except CoorddError:
        return []
    sentences = []
    for token in tokens:
        if any(identity.node.lower() == node.lower() for identity in token.details.grants.nodes):
            delete = shell_command("coordctl acl token delete {}", token.accessor)
            command = retire if is_enrolled_by(token, node) else delete
            sentences.append(f"token {token.accessor} remains, and reserves the name {node}: `{command}` deletes it")
    return sentences
