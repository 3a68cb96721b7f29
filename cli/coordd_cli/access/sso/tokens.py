"""The requests of a login to the cluster. Each names its own token, and ignores that of the connection."""

import time
from dataclasses import replace

from coordd.access import sso
from coordd.access.logins import check_length
from coordd.access.sealing import hash_of
from coordd.client import request_types
from coordd.errors import ConflictError, CoorddError, DeniedError
from coordd.messages.acl_query import Login, OwnToken, Sso
from coordd.messages.client import Written
from coordd.messages.command import AclDeleteToken, Failure
from coordd.messages.query import TokenInfo, Tokens
from coordd.messages.reasons import UNKNOWN_TOKEN
from coordd_cli.core.connect import Link

_ATTEMPTS, _RETRY_S = 3, 0.5


def read_options(link: Link) -> Sso:
    """Return the public settings, which are empty without a browser login."""
    reply = link.client.ask(replace(request_types.read(OwnToken(sso=True)), token=""))
    return request_types.expect(reply.value, Sso)


def create(link: Link, id_token: str, secret: str, datacenter: str) -> TokenInfo:
    """Exchange an ID token for an ACL token with this secret. Transient errors are retried, since the
    user would otherwise have to return to the browser. All attempts create at most one token."""
    check_length(id_token)
    digest = hash_of(secret)
    login = Login(sso.METHOD, id_token.encode(), sso.accessor_of(digest), digest, datacenter=datacenter)
    for _ in range(_ATTEMPTS - 1):
        try:
            return _attempt(link, login, secret)
        except CoorddError as error:
            if not error.retryable:
                raise
        time.sleep(_RETRY_S)
    return _attempt(link, login, secret)


def _attempt(link: Link, login: Login, secret: str) -> TokenInfo:
    failure = CoorddError("the new token was deleted at once: log in again")
    try:
        if isinstance(result := link.request(login, Written).result, Failure):
            failure = DeniedError(f"the login is refused: {result.text}")
    except CoorddError as error:
        if not (error.may_have_taken_effect or isinstance(error, ConflictError)):
            raise
        failure = error
    # A reply may be lost, and a retry conflicts with its own first attempt. Only the token shows the outcome.
    token = find(link, secret)
    if token is None or token.accessor != login.accessor:
        raise failure
    return token


def find(link: Link, secret: str) -> TokenInfo | None:
    """Return the token of a login, or None if it has expired, was revoked, or is not from a login."""
    if not secret:
        return None
    try:
        result = link.client.ask(replace(request_types.read(OwnToken()), token=secret))
    except DeniedError as error:
        if error.reason != UNKNOWN_TOKEN:
            raise
        return None
    tokens = request_types.expect(result.value, Tokens).tokens
    return next((token for token in tokens if token.details.method == sso.METHOD), None)


def revoke(link: Link, secret: str) -> None:
    """Delete the token of a login, if it still exists."""
    if (token := find(link, secret)) is None:
        return
    try:
        link.client.ask(replace(request_types.write(AclDeleteToken(token.accessor), numbered=False), token=secret))
    except CoorddError:
        if find(link, secret) is not None:  # otherwise only the reply was lost
            raise
