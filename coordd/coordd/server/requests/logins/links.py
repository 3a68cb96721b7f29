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

from collections.abc import Collection, Iterable, Sequence
from itertools import accumulate

from coordd.access.authorizer import ALLOW_ALL, Effect
from coordd.access.claims import Identity
from coordd.access.id_tokens import describe_groups
from coordd.access.logins import Bound, Link, grants_of, refusal
from coordd.errors import DeniedError
from coordd.messages.acl import Grants
from coordd.messages.acl_query import ListRoles, Roles
from coordd.messages.query import ListPolicies, Policies
from coordd.state.machine import StateView

_MAX_LINKS, _MAX_RULES_LENGTH = 64, 256 * 1024
"""Limits on the doubtful links of one kind, whose rules are parsed and compared in one turn of the loop."""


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


def resolve_links(machine: StateView, bound: Bound, who: Identity, datacenter: str) -> tuple[Grants, tuple[str, ...]]:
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
    links = dict.fromkeys([*named, *bound.withheld, *bound.uncertain])
    stored = _Stored(machine, links, datacenter)
    spellings = {link: stored.spellings(link) for link in links}
    certain = [link for link in named if link in spellings[link]]
    uncertain = [link for link in bound.uncertain if link in spellings[link]]
    inexact = [spelling for link in (*named, *bound.withheld) for spelling in spellings[link]]
    for link, effect in _effects(machine, stored, certain, uncertain).items():
        if effect.restricts and effect.grants:
            raise refusal("a missing claim names {} {}, which both grants and restricts".format(*link))
        if (effect.restricts or effect.denies) and not effect.grants:
            certain.append(link)
    if not certain:
        hint = describe_groups(who)
        raise DeniedError(f"permission denied: no binding rule grants this login any permissions{hint and '; '}{hint}")
    for link, effect in _effects(machine, stored, certain, inexact).items():
        if effect.restricts:
            raise refusal("an inexact claim or a skipped rule names {} {}, which restricts".format(*link))
    return stored.grants(certain)


def _effects(machine: StateView, stored: _Stored, own: Sequence[Link], others: Sequence[Link]) -> dict[Link, Effect]:
    """Return the effect of each other link on a token with its own. Raises: DeniedError beyond the limits."""
    known = {*own}
    if not (doubtful := {link: stored.grants([link]) for link in others if link not in known}):
        return {}
    grants, role_ids = stored.grants(own)
    lengths = (length for each in doubtful.values() for length in machine.policy_lengths(each[0].policies, each[1]))
    if max(len(doubtful), len(grants.policies), len(role_ids)) > _MAX_LINKS or any(
        total > _MAX_RULES_LENGTH for total in accumulate(lengths)
    ):
        raise refusal("missing or inexact claims name too many policies and roles, or too large ones")
    authorizer = machine.authorizer_with(grants, role_ids)
    return {link: authorizer.effect_of(machine.authorizer_with(*each)) for link, each in doubtful.items()}
