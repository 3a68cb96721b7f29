"""Computes the permissions of tokens and roles in each state of a sync, as the servers would. No I/O.

Tokens with the same grants are one `Subject`, and comparisons are cached by their rules, so the cost of a
step grows with the distinct sets of rules that it affects.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from coordd.access import explain
from coordd.access.authorizer import Authorizer
from coordd.access.builtin import GLOBAL_MANAGEMENT, builtin, identity_rules
from coordd.access.consul_rules import rules_of
from coordd.access.policy import load_policy, with_acl_read
from coordd.access.rules import RANGES
from coordd_cli.access.policies import implies_acl_read
from coordd_cli.access.sync.declarations import (
    METHOD,
    POLICY,
    ROLE,
    TOKEN,
    Holder,
    Key,
    Objects,
    Policy,
    Token,
    links_of,
)
from coordd_cli.access.sync.snapshot import Snapshot, login_method, token_declaration
from coordd_cli.access.sync.target import Target

_CACHED = 32_768


class Permissions(NamedTuple):
    management: bool
    rules: frozenset[str]


NO_PERMISSIONS = Permissions(False, frozenset())
"""A token or role that does not exist is compared as one without grants."""


@dataclass(eq=False)
class Subject:
    """A role, a token that the sync changes, or all unchanged tokens with the same grants and auth method."""

    key: Key | None = None
    token: Token | None = None
    """The grants of unchanged tokens, which have no `key`."""
    method: str = ""
    labels: list[str] = field(default_factory=list)


class Simulation:
    """`current` begins as the stored state, and `move` changes one object at a time."""

    def __init__(self, snapshot: Snapshot, target: Target, caller: str) -> None:
        self._snapshot = snapshot
        self.before, self.after = snapshot.objects, target.objects
        self.current = dict(self.before)
        self._changed = set(target.changed)
        self._translate = lru_cache(_CACHED)(rules_of)
        self._identities = lru_cache(_CACHED)(self._identity_rules)
        self._mentioned = lru_cache(_CACHED)(lambda rules: explain.mentioned_names((rules,)))
        self._policy = lru_cache(_CACHED)(load_policy)
        self._stored_rules = lru_cache(_CACHED)(self._rules_in_cluster)
        self.authorizer = lru_cache(_CACHED)(self._authorizer)
        self.changes = lru_cache(_CACHED)(self._changes)
        self._exceeds = lru_cache(_CACHED)(self._exceeds_bounds)
        self._bounds = lru_cache(_CACHED)(self._bounds_of)
        self.caller: Subject | None = None
        self.affected: dict[Key, list[Subject]] = defaultdict(list)
        """The subjects whose permissions may depend on each changed object."""
        for subject in self._subjects(caller):
            for key in self._changed.intersection(self._dependencies(subject)):
                self.affected[key].append(subject)

    def _subjects(self, caller: str) -> list[Subject]:
        subjects: dict[object, Subject] = {
            key: Subject(key, labels=[str(key)])
            for key in sorted(self.before.keys() | self.after.keys())
            if key.kind == ROLE or (key.kind == TOKEN and key in self._changed)
        }
        for name, token in sorted(self._snapshot.named.items()):
            if (subject := subjects.get(key := Key(TOKEN, name))) is None:
                subject = _group(subjects, token_declaration(token), "", str(key))
            self.caller = subject if token.accessor == caller else self.caller
        for token in self._snapshot.unnamed:
            label = f"token {token.accessor}" + (f" ({token.description})" if token.description else "")
            subject = _group(subjects, token_declaration(token), login_method(token), label)
            self.caller = subject if token.accessor == caller else self.caller
        return list(subjects.values())

    def _dependencies(self, subject: Subject) -> Iterator[Key]:
        yield subject.key or Key(METHOD, subject.method)
        tables = (self.before.get(subject.key), self.after.get(subject.key)) if subject.key else (subject.token,)
        for link in {link for table in tables for link in links_of(table)}:
            yield link
            if link.kind == ROLE:
                yield from (*links_of(self.before.get(link)), *links_of(self.after.get(link)))

    def move(self, key: Key, state: Objects) -> None:
        """Give an object the form that it has in `state`, which is `before` or `after`."""
        if key in state:
            self.current[key] = state[key]
        else:
            del self.current[key]

    def holder(self, subject: Subject, state: Objects) -> Holder | None:
        """Return a subject's grants, or None if it does not exist. Logins are deleted with their method."""
        if (method := Key(METHOD, subject.method)) in self.before and method not in state:
            return None
        holder = state.get(subject.key) if subject.key else subject.token
        return holder if isinstance(holder, Holder) else None

    def permissions(self, subject: Subject, state: Objects) -> Permissions | None:
        if (holder := self.holder(subject, state)) is None:
            return None
        roles = (state.get(Key(ROLE, name)) for name in (holder.roles if isinstance(holder, Token) else ()))
        holders = [holder, *(role for role in roles if isinstance(role, Holder))]
        policies = {name for each in holders for name in each.policies}
        if GLOBAL_MANAGEMENT in policies:
            return Permissions(True, frozenset())
        rules = {self._rules(name, state) for name in policies}.union(*map(self._identities, holders))
        return Permissions(False, frozenset(rules - {""}))

    def _rules(self, name: str, state: Objects) -> str:
        """Return the rules that a policy has in this datacenter, or ""."""
        policy = state.get(key := Key(POLICY, name))
        if not isinstance(policy, Policy):
            return built_in.rules if (built_in := builtin(name)) is not None else ""
        if key not in self._changed or policy is self.before.get(key):
            return self._stored_rules(name)
        return self._translate(policy.rules) if self._snapshot.is_here(policy.datacenters) else ""

    def _rules_in_cluster(self, name: str) -> str:
        stored = self._snapshot.policies[name]
        rules = with_acl_read(stored.rules) if implies_acl_read(stored, stored.rules) else stored.rules
        return rules if stored.here else ""

    def _identity_rules(self, holder: Holder) -> list[str]:
        return [rules for _, rules in identity_rules(self._snapshot.grants_of(holder))]

    def _authorizer(self, permissions: Permissions) -> Authorizer:
        policies = [self._policy(rules) for rules in permissions.rules]
        return Authorizer(policies, permissions.management, default=self._snapshot.default)

    def is_exposed(self, subject: Subject) -> bool:
        """Return whether a subject may now do something that it may do neither before nor after the sync."""
        now, bounds = self.permissions(subject, self.current), self._bounds(subject)
        return now is not None and now not in bounds and self._exceeds(now, bounds)

    def _bounds_of(self, subject: Subject) -> tuple[Permissions, ...]:
        return tuple(filter(None, (self.permissions(subject, state) for state in (self.before, self.after))))

    def _exceeds_bounds(self, now: Permissions, bounds: tuple[Permissions, ...]) -> bool:
        if any(bound.management for bound in bounds):
            return False
        if now.management:
            return True
        names = self._deciding_names((now, *bounds))
        if _has_ranges((now, *bounds)):
            names.update(list(explain.key_boundaries(names)))
        return explain.exceeds(self.authorizer(now), [self.authorizer(bound) for bound in bounds], names)

    def _changes(self, old: Permissions, new: Permissions) -> Sequence[tuple[str, str]]:
        """Return "loses" or "gains" with each permission that differs."""
        if old.management != new.management:
            return [("loses" if old.management else "gains", "management")]
        return explain.changed_permissions(self.authorizer(old), self.authorizer(new), self._deciding_names((old, new)))

    def _deciding_names(self, versions: Sequence[Permissions]) -> set[explain.Name]:
        """Return names that show every difference between these permissions. A rule that they all have
        decides its own name alike in each, unless a key range adds to it."""
        texts = frozenset[str]().union(*(version.rules for version in versions))
        if not _has_ranges(versions):
            texts -= frozenset.intersection(*(version.rules for version in versions))
        return {name for text in texts for name in self._mentioned(text)}


def _has_ranges(versions: Sequence[Permissions]) -> bool:
    return any(RANGES in rules for version in versions for rules in version.rules)


def _group(subjects: dict[object, Subject], token: Token, method: str, label: str) -> Subject:
    subject = subjects.setdefault((token, method), Subject(token=token, method=method))
    subject.labels.append(label)
    return subject
