"""Create join tokens, for `coordctl acl join-token` and `coordctl setup`."""

import time
from collections.abc import Sequence

from coordd.access.builtin import GLOBAL_MANAGEMENT, JOIN, JOIN_ONCE, SCOPED_JOIN, SCOPED_JOIN_ONCE, builtin
from coordd.access.sealing import hash_of
from coordd.messages.acl import AclSetToken, Grants
from coordd_cli.core.call import UsageError


def join_token_command(
    accessor: str, secret: str, hours: float, policies: Sequence[str], *, reusable: bool
) -> AclSetToken:
    """Return the command that creates a join token. Its agents get `policies`, or `builtin/agent` if there
    are none. Raises: UsageError."""
    if builtin(GLOBAL_MANAGEMENT) in map(builtin, policies):
        raise UsageError(f"a join token can't give its agents {GLOBAL_MANAGEMENT}; name a policy for their services")
    many, once = (SCOPED_JOIN, SCOPED_JOIN_ONCE) if policies else (JOIN, JOIN_ONCE)
    return AclSetToken(
        accessor,
        hash_of(secret),
        "Join token",
        grants=Grants(tuple(policies)),
        expires=time.time_ns() + round(hours * 3600) * 10**9,
        method=many if reusable else once,
        is_scoped_join=bool(policies),
    )
