"""Evaluates the binding rules of a login in steps, so that any number of them can't stall the loop."""

from coordd.access.claims import Identity
from coordd.access.logins import Bound, bound
from coordd.messages.acl import Grants
from coordd.messages.acl_query import AuthMethodInfo
from coordd.state.machine import StateView

_RULES_PER_STEP, _CHARACTERS_PER_STEP = 64, 2048
"""A selector that is not cached takes about 4 microseconds for each character."""


class Bindings:
    """The progress of one login. A rule that changes meanwhile counts in its old or its new form."""

    def __init__(self) -> None:
        self._method: AuthMethodInfo | None = None
        self._after = ""
        self._parts: list[Bound] = []

    def step(self, machine: StateView, method: AuthMethodInfo, who: Identity, datacenter: str) -> Bound | None:
        """Evaluate the next rules. Return what all rules give, or None if more remain."""
        if method != self._method:  # the claims may be mapped differently now
            self._method, self._after, self._parts = method, "", []
        rules = machine.binding_rules(method.name, self._after, _RULES_PER_STEP + 1)
        count = length = 0
        for rule in rules[:_RULES_PER_STEP]:
            count, length, self._after = count + 1, length + len(rule.selector), rule.id
            if length >= _CHARACTERS_PER_STEP or "matches" in rule.selector:  # a short pattern can be costly
                break
        self._parts.append(bound(rules[:count], who, datacenter))
        return _joined(self._parts) if count == len(rules) else None


def _joined(parts: list[Bound]) -> Bound:
    grants = Grants(
        tuple(dict.fromkeys(name for part in parts for name in part.grants.policies)),
        tuple(service for part in parts for service in part.grants.services),
        tuple(node for part in parts for node in part.grants.nodes),
    )
    roles = tuple(dict.fromkeys(name for part in parts for name in part.roles))
    skipped = tuple(rule for part in parts for rule in part.skipped)
    withheld = tuple(link for part in parts for link in part.withheld)
    uncertain = tuple(link for part in parts for link in part.uncertain)
    refusal = next((part.refusal for part in parts if part.refusal), "")
    return Bound(grants, roles, skipped, withheld, refusal, uncertain)
