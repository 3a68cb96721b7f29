"""Shows the secrets of tokens to callers that may write ACLs.

The cluster keeps a hash of each secret, and a copy that is encrypted with the cluster's key
(`coordd/access/sealing.py`). The token of each such caller has a copy of that key, which only the
token's secret decrypts.
"""

from coordd.access.builtin import ANONYMOUS
from coordd.access.sealing import unseal_key, unseal_secret
from coordd.messages.acl_query import OwnToken
from coordd.messages.query import ListTokens, TokenInfo, Tokens
from coordd_agent.consul.endpoint import Request

HIDDEN = "<hidden>"
DEFAULT_ANONYMOUS_TOKEN = TokenInfo(
    ANONYMOUS, "Anonymous Token", policies=(), management=False, create_index=1, modify_index=1
)
"""The anonymous token in its default state."""


class Vault:
    """Decrypts secrets for one caller, if the caller's token has a copy of the cluster's key."""

    def __init__(self, key: bytes, accessor: str, secret: str, *, shows: bool) -> None:
        """`shows` is whether the caller may write ACLs. If not, even the caller's own secret is
        hidden."""
        self.key = key
        self.shows = shows
        self._own = accessor, secret

    def secret_of(self, token: TokenInfo) -> str:
        if not self.shows:
            return HIDDEN
        if token.accessor == ANONYMOUS:
            return ANONYMOUS
        if token.accessor == self._own[0]:
            return self._own[1]
        opened = unseal_secret(self.key, token.accessor, token.details.sealed) if self.key else ""
        return opened or HIDDEN


async def visible_secrets(request: Request) -> dict[str, str]:
    if not request.agent.acl_enabled or not (vault := await vault_of(request)).shows:
        return {}
    result = await request.cluster.find(ListTokens(), Tokens)
    return {token.accessor: vault.secret_of(token) for token in result.tokens}


async def vault_of(request: Request) -> Vault:
    """Return the vault for the caller. The servers can't decide this, as they know no secrets."""
    if not (await request.cluster.authorizer()).allows("acl", "", "write"):
        return Vault(key=b"", accessor="", secret="", shows=False)
    own = next(iter((await request.cluster.find(OwnToken(), Tokens)).tokens), DEFAULT_ANONYMOUS_TOKEN)
    key = unseal_key(own.details.key, request.token) if own.details.key else b""
    return Vault(key, own.accessor, request.token, shows=True)
