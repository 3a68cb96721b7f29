"""Decides which stored policies and roles, and which identities, the token of a login gets.

Binding a *doubtful* link could grant too much, and leaving it out could lose a restriction. So its effect
on the other links decides:

                            uncertain    inexact
    it restricts nothing    left out     left out
    it only restricts       bound        no login
    it does both            no login     no login

A link is *uncertain* if its selector matches only with an empty value for a missing claim. It is *inexact*
if its name has an empty variable or is stored in another case, or if its selector was skipped. Those are
never bound, so that a claim such as `ADMIN` can't link the role `admin`.
"""

from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Protocol

from coordd.access.authorizer import Authorizer, Effect
from coordd.access.claims import Identity
from coordd.access.id_tokens import describe_groups
from coordd.access.logins import Bound, Link, links_of, refusal
from coordd.errors import DeniedError

_MAX_LINKS, _MAX_RULES_LENGTH = 64, 256 * 1024
"""Limits on the doubtful links of one kind, whose rules are parsed and compared in one turn of the loop."""


class Store(Protocol):
    """The policies and roles of the leader's state, or of the state that `coordctl acl sync` will reach."""

    def spellings(self, link: Link) -> list[Link]:
        """Return the link itself if it exists, or else those that differ from it only in case."""

    def rule_lengths(self, link: Link) -> Iterable[int]: ...

    def authorizer(self, links: Iterable[Link]) -> Authorizer: ...


def resolve_links(store: Store, bound: Bound, who: Identity) -> list[Link]:
    """Return the links of a login. Policies and roles that don't exist are left out, as in Consul.
    Raises: DeniedError."""
    if bound.refusal:
        raise refusal(bound.refusal)
    named = links_of(bound.grants, bound.roles)
    spellings = {link: store.spellings(link) for link in {*named, *bound.withheld, *bound.uncertain}}
    certain = [link for link in named if link in spellings[link]]
    uncertain = [link for link in bound.uncertain if link in spellings[link]]
    inexact = [spelling for link in (*named, *bound.withheld) for spelling in spellings[link]]
    for link, effect in _effects(store, certain, uncertain).items():
        if effect.restricts and effect.grants:
            raise refusal("a missing claim names {} {}, which both grants and restricts".format(*link))
        if (effect.restricts or effect.denies) and not effect.grants:
            certain.append(link)
    if not certain:
        hint = describe_groups(who)
        raise DeniedError(f"permission denied: no binding rule grants this login any permissions{hint and '; '}{hint}")
    for link, effect in _effects(store, certain, inexact).items():
        if effect.restricts:
            raise refusal("an inexact claim or a skipped rule names {} {}, which restricts".format(*link))
    return certain


def _effects(store: Store, own: Sequence[Link], others: Sequence[Link]) -> dict[Link, Effect]:
    """Return the effect of each other link on a token with its own. Raises: DeniedError beyond the limits."""
    known = {*own}
    if not (doubtful := dict.fromkeys(link for link in others if link not in known)):
        return {}
    counts = (sum(bind_type == kind for bind_type, _ in known) for kind in ("policy", "role"))
    lengths = (length for link in doubtful for length in store.rule_lengths(link))
    if max(len(doubtful), *counts) > _MAX_LINKS or any(total > _MAX_RULES_LENGTH for total in accumulate(lengths)):
        raise refusal("missing or inexact claims name too many policies and roles, or too large ones")
    authorizer = store.authorizer(own)
    return {link: authorizer.effect_of(store.authorizer([link])) for link in doubtful}
