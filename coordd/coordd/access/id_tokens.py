"""The rules that an ID token must meet in addition to those of any JWT (OpenID Connect Core, 3.1.3.7)."""

import json
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from coordd.access import sso
from coordd.access.claims import LIST_MAPPINGS, VALUE_MAPPINGS, Identity, Person, find_claim

_MAX_AGE_S = 600
_MAX_NAME = 256
_MAX_LISTED = 250
_PROTOCOL_CLAIMS = {"iss", "aud", "azp", "exp", "iat", "nbf", "jti", "nonce", "at_hash", "auth_time"}
_SPACES_AND_JOINERS = re.compile(r"[\xa0\u202f\u3000]|(?<=[\u0600-\U0010ffff])[\u200c\u200d]")
"""The unprintable characters of ordinary names. With others, a name could look exactly like a colleague's."""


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
    person = Person(_text(claims, name_claim), _text(claims, "sub"), _text(claims, "nonce"))
    _check_mapped_claims(config, claims, who)
    if _is_email(name_claim) and _email_verified(claims) is False:
        # A name grants nothing, but must not pass for a colleague's. Key versions cut an author at 256 characters.
        return person._replace(name=f"{person.name[:128]} (unverified, sub {person.subject[:64]})")
    return person


def describe_groups(who: Identity) -> str:
    """Return the groups of a browser login as a clause for a refusal, or "" if there is no such list."""
    if who.person is None or sso.GROUPS not in who.list or sso.GROUPS in who.unreadable_lists:
        return ""
    groups = who.list[sso.GROUPS]
    return f"the ID token has the groups {_listed(groups)}" if groups else "the ID token has no groups"


def _check_mapped_claims(config: Mapping[str, Any], claims: Mapping[str, Any], who: Identity) -> None:
    """Check the claims that selectors and bind names can use. Raises: ValueError."""
    for setting, absent in ((VALUE_MAPPINGS, who.absent_values), (LIST_MAPPINGS, who.absent_lists)):
        for claim, target in (config.get(setting) or {}).items():
            # The user chooses the scopes, and could drop a claim that a denying rule needs.
            if target in absent:
                raise _missing(claims, claim)
            # Zitadel omits `email_verified` if it is false, and Entra ID sends addresses that nobody has verified.
            if _is_email(claim) and not _email_verified(claims):
                raise ValueError(
                    "the auth method maps the email address for its rules, but the provider has not verified it "
                    "(email_verified is not true); verify the address, or map 'sub' or groups instead"
                )


def _is_email(claim: str) -> bool:
    """Return whether a claim's name or JSON pointer selects `email`, or a part of it."""
    return claim in ("email", "/email") or claim.startswith("/email/")


def _email_verified(claims: Mapping[str, Any]) -> bool | None:
    """Return the claim `email_verified`, or None if it is absent. Raises: ValueError."""
    value = claims.get("email_verified")
    if value is None or isinstance(value, bool):
        return value
    if value in ("true", "false"):  # some providers send the boolean as a string
        return bool(value == "true")
    raise ValueError("the email address is not verified: the claim 'email_verified' is neither true nor false")


def _text(claims: Mapping[str, Any], claim: str) -> str:
    value = find_claim(claims, claim)
    if value is None:
        raise _missing(claims, claim)
    if not (isinstance(value, str) and value.strip() and len(value) <= _MAX_NAME and _is_visible(value)):
        raise ValueError(
            f"the ID token's claim {claim[:64]!a} is not a string of 1 to {_MAX_NAME} characters "
            "without invisible or control characters"
        )
    return value


def _is_visible(text: str) -> bool:
    return _SPACES_AND_JOINERS.sub("", text).isprintable()


def _missing(claims: Mapping[str, Any], claim: str) -> ValueError:
    """Return the error for an absent claim, with the claims that an operator could choose instead."""
    problem = f"the ID token lacks the claim {claim[:64]!a}"
    distributed = claims.get("_claim_names")  # OpenID Connect Core, 5.6.2
    if isinstance(distributed, dict) and claim.removeprefix("/") in distributed:
        return ValueError(
            f"{problem}, and only refers to it in '_claim_names', as Entra ID does for a person with too many groups; "
            "configure the provider to send fewer groups, or roles"
        )
    names = [name for name, value in claims.items() if value is not None and name not in _PROTOCOL_CLAIMS]
    names.sort(key=lambda name: ("group" not in name and "role" not in name, name))
    return ValueError(
        f"{problem}; it has {_listed(names) or 'only the claims of the protocol'}; "
        "an operator can choose the claims and scopes with `coordctl acl sso setup`"
    )


def _listed(names: Sequence[str]) -> str:
    """Return as many names as fit into a message, quoted and escaped, and the number of the others."""
    text = ""
    for count, name in enumerate(names):
        quoted = repr(name)
        if text and len(text) + len(quoted) > _MAX_LISTED:
            return f"{text} and {len(names) - count} more"
        text += (text and ", ") + (quoted if len(quoted) <= _MAX_LISTED else f"{quoted[:_MAX_LISTED]}…")
    return text


def _without_repetitions(members: list[tuple[str, Any]]) -> dict[str, Any]:
    """Refuse a repeated name, by which text that a user has entered could override a claim of the provider."""
    for name, count in Counter(name for name, _ in members).items():
        if count > 1:
            raise ValueError(f"the ID token repeats the claim {name[:64]!a}")
    return dict(members)
