"""The rules that an ID token must meet in addition to those of any JWT (OpenID Connect Core, 3.1.3.7)."""

import json
from collections import Counter
from collections.abc import Mapping
from typing import Any

from coordd.access import sso
from coordd.access.claims import LIST_MAPPINGS, VALUE_MAPPINGS, Identity, Person, find_claim

_MAX_AGE_S = 600
_MAX_NAME = 256
_EMAIL = {"email", "/email"}


def person_of(config: Mapping[str, Any], payload: bytes, who: Identity, now: float) -> Person:
    """Return the person that an ID token names. The caller has verified its signature, issuer, audience and
    expiry, and must still compare the nonce. `who` has the mapped claims of `payload`, and `now` is a Unix time.

    Raises: ValueError with the reason for a refusal.
    """
    claims = json.loads(payload, object_pairs_hook=_without_repetitions)
    client, name_claim = config[sso.CLIENT_ID], config.get(sso.NAME_CLAIM) or sso.DEFAULT_NAME_CLAIM
    # The client that asked for the token chose its nonce, so it must have been this client.
    if claims.get("azp", client if claims["aud"] in (client, [client]) else None) != client:
        raise ValueError("the ID token was not issued to this client (aud, azp)")
    for claim in ("exp", "iat"):
        if type(claims.get(claim)) not in (int, float):
            raise ValueError(f"the ID token has no number in the claim {claim!a}")
    if claims["iat"] < now - _MAX_AGE_S:
        raise ValueError("the ID token is more than ten minutes old (iat); check the clocks")
    # The user chooses the scopes, and could drop a claim that a denying rule needs.
    used = {name_claim}
    for setting, absent in ((VALUE_MAPPINGS, who.absent_values), (LIST_MAPPINGS, who.absent_lists)):
        for claim, target in (config.get(setting) or {}).items():
            if target in absent:
                raise ValueError(f"the ID token lacks the claim {claim[:64]!a}")
            used.add(claim)
    person = Person(_text(claims, name_claim), _text(claims, "sub"), _text(claims, "nonce"))
    # Some providers send the boolean as a string.
    if used & _EMAIL and (verified := claims.get("email_verified", True)) is not True and verified != "true":
        raise ValueError("the provider has not verified the email address (email_verified)")
    return person


def _text(claims: Mapping[str, Any], claim: str) -> str:
    value = find_claim(claims, claim)
    if value is None:
        raise ValueError(f"the ID token lacks the claim {claim[:64]!a}")
    if not (isinstance(value, str) and value.strip() and len(value) <= _MAX_NAME and value.isprintable()):
        raise ValueError(
            f"the ID token's claim {claim[:64]!a} is not a string of 1 to {_MAX_NAME} printable characters"
        )
    return value


def _without_repetitions(members: list[tuple[str, Any]]) -> dict[str, Any]:
    """Refuse a repeated name, by which text that a user has entered could override a claim of the provider."""
    for name, count in Counter(name for name, _ in members).items():
        if count > 1:
            raise ValueError(f"the ID token repeats the claim {name[:64]!a}")
    return dict(members)
