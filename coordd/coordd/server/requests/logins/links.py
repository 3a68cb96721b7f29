"""Decides which stored policies and roles, and which identities, the token of a login gets.

Some links are *doubtful*: the rule's selector matches only if a missing claim counts as empty, or its
name has an empty variable or is stored in another case. Binding such a link could let a claim such as
`ADMIN` grant the role `admin`, and leaving it out could drop a denial. So its effect on the other links decides:

    it restricts nothing     left out
    it only restricts        bound
    it restricts and grants  no login

The token then allows no more than it would with the link, and no more than without it.
"""

from collections.abc import Collection, Iterable, Sequence

from coordd.access.authorizer import ALLOW_ALL
from coordd.access.logins import Bound, Link, grants_of, refusal
from coordd.errors import DeniedError
from coordd.messages.acl import Grants
from coordd.messages.acl_query import ListRoles, Roles
from coordd.messages.query import ListPolicies, Policies
from coordd.state.machine import StateView

_MAX_DOUBTFUL = 64
"""As many as the policies of one token. Their rules are compared in one turn of the loop."""


class _Stored:
    """Looks up links in the state."""

    def __init__(self, machine: StateView, links: Iterable[Link], datacenter: str) -> None:
        self._machine, self._datacenter = machine, datacenter
        wanted = tuple(dict.fromkeys(name for bind_type, name in links if bind_type == "role"))
        roles = machine.query(ListRoles(matching=wanted), ALLOW_ALL).value if wanted else None
        self._role_ids = {role.name: role.id for role in roles.roles} if isinstance(roles, Roles) else {}

    def spellings(self, link: Link) -> list[Link]:
        """Return the link itself if it exists, or else those that differ from it only in case."""
        bind_type, name = link
        stored: Collection[str] = self._role_ids if bind_type == "role" else (name,)
        if bind_type == "policy" and not self._machine.has_policy(name):  # the list would read the policy's rules
            listed = self._machine.query(ListPolicies(matching=(name,), brief=True), ALLOW_ALL).value
            stored = [policy.name for policy in listed.policies] if isinstance(listed, Policies) else ()
        return [link] if name in stored else [(bind_type, other) for other in stored if other.lower() == name.lower()]

    def grants(self, links: Iterable[Link]) -> tuple[Grants, tuple[str, ...]]:
        """Return the policies and identities among these existing links, and the ids of the roles."""
        grants, roles = grants_of(links, self._datacenter)
        return grants, tuple(self._role_ids[name] for name in roles)


def resolve_links(machine: StateView, bound: Bound, datacenter: str) -> tuple[Grants, tuple[str, ...]]:
    """Return the grants and the role ids of a login. Policies and roles that don't exist are left out, as in
    Consul. Raises: DeniedError."""
    if bound.refusal:
        raise refusal(bound.refusal)
    named = [
        *(("policy", name) for name in bound.grants.policies),
        *(("role", name) for name in bound.roles),
        *(("service", identity.service) for identity in bound.grants.services),
        *(("node", identity.node) for identity in bound.grants.nodes),
    ]
    stored = _Stored(machine, [*named, *bound.withheld, *bound.uncertain], datacenter)
    spellings = {link: stored.spellings(link) for link in dict.fromkeys([*named, *bound.withheld, *bound.uncertain])}
    certain = [link for link in named if link in spellings[link]]
    uncertain = [link for link in bound.uncertain if link in spellings[link]]
    inexact = [spelling for link in (*named, *bound.withheld) for spelling in spellings[link]]
    restricting = _restricting(machine, stored, certain, [*uncertain, *inexact])
    if not certain and {*uncertain}.isdisjoint(restricting):
        raise DeniedError("permission denied: no binding rule grants this login any permissions")
    return stored.grants([*certain, *restricting])


def _restricting(machine: StateView, stored: _Stored, certain: Sequence[Link], others: Sequence[Link]) -> list[Link]:
    """Return the doubtful links that only restrict. Raises: DeniedError if one restricts and grants."""
    known = {*certain}
    if not (doubtful := [link for link in dict.fromkeys(others) if link not in known]):
        return []
    grants, role_ids = stored.grants([*certain, *doubtful])
    if len(doubtful) > _MAX_DOUBTFUL or not machine.fit_one_token(grants.policies, role_ids):
        raise refusal("missing or inexact claims name too many policies and roles, or too large ones")
    authorizer = machine.authorizer_with(*stored.grants(certain))
    effects = {link: authorizer.effect_of(machine.authorizer_with(*stored.grants([link]))) for link in doubtful}
    for (bind_type, name), effect in effects.items():
        if effect.restricts and effect.grants:
            raise refusal(f"a missing or inexact claim names {bind_type} {name}, which both grants and restricts")
    return [link for link, effect in effects.items() if effect.restricts]
