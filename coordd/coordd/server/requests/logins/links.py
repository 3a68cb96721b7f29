"""Looks up the policies and roles of a login in the state."""

from collections.abc import Collection, Iterable

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.access.logins import Bound, Link, grants_of, links_of
from coordd.messages.acl import Grants
from coordd.messages.acl_query import ListRoles, Roles
from coordd.messages.query import ListPolicies, Policies
from coordd.state.machine import StateView


class StoredLinks:
    """A `login_links.Store` for the links that `bound` names."""

    def __init__(self, machine: StateView, bound: Bound, datacenter: str) -> None:
        self._machine, self._datacenter = machine, datacenter
        links = (*links_of(bound.grants, bound.roles), *bound.withheld, *bound.uncertain)
        wanted = tuple(dict.fromkeys(name for bind_type, name in links if bind_type == "role"))
        roles = machine.query(ListRoles(matching=wanted), ALLOW_ALL).value if wanted else None
        self._role_ids = {role.name: role.id for role in roles.roles} if isinstance(roles, Roles) else {}

    def spellings(self, link: Link) -> list[Link]:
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

    def rule_lengths(self, link: Link) -> Iterable[int]:
        grants, role_ids = self.grants([link])
        return self._machine.policy_lengths(grants.policies, role_ids)

    def authorizer(self, links: Iterable[Link]) -> Authorizer:
        return self._machine.authorizer_with(*self.grants(links))
