"""Deciding what a token may do. Servers and agents both use an `Authorizer`, so they decide alike.

    rules = parse_rules('{"key_prefix": {"app/": "write", "app/secret/": "deny"}}')
    authorizer = Authorizer([rules])
    authorizer.allows("key", "app/color", "write")       # True
    authorizer.allows("key", "app/secret/x", "read")     # False
    authorizer.allows_prefix("key", "app/", "read")      # False, because of app/secret/

**Which rule counts.** An exact rule counts before a prefix rule, and a longer prefix before a
shorter one. If several policies have a rule for the same name, the strongest level counts: deny,
then write, then list, then read. Without a rule, the cluster's default counts. It is deny unless it
was set to allow, and never allows `acl`. `mesh` and `peering` have the level of `operator` if no
rule names them.

**Upper and lower case** are the same in the names of services, nodes, sessions, agents and prepared
queries, as in the state. Otherwise another spelling would evade a rule.

**Special resources.** `anything` is allowed to a token that has this access to any name at all.
`token` is allowed to the token with this accessor. `internal` is for what only a leader may
propose, and is never allowed.
"""

from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from itertools import product
from typing import Literal, NamedTuple, TypeAlias

from coordd.access import name_table
from coordd.access.builtin import ANONYMOUS, DENY_EVERYTHING
from coordd.access.name_table import Access, NameTable, Span, Spend, level_of, longest_prefix
from coordd.access.policy import FOLDED, TO_LOWER, Policy, load_policy
from coordd.access.rules import OWN_SESSIONS, RESOURCES, WHOLES, Level, Rules
from coordd.errors import DeniedError
from coordd.messages.key_bytes import byte_range, bytes_of
from coordd.messages.keyspace import prefix_end
from coordd.messages.results import TokenRules

__all__ = [
    "ALLOW_ALL",
    "ANONYMOUS_HINT",
    "DENY_ALL",
    "EVERYTHING",
    "Access",
    "Authorizer",
    "Deciding",
    "Default",
    "Effect",
    "Span",
    "authorizer_of",
]

Default: TypeAlias = Literal["deny", "allow"]

EVERYTHING: Span = ("", "")

_ANYTHING = "anything"
_TOKEN = "token"  # noqa: S105  the word for a resource
_OF_OPERATORS = frozenset(("mesh", "peering"))
_MANAGED = frozenset((*RESOURCES, *WHOLES, _ANYTHING, _TOKEN))
ANONYMOUS_HINT = ". The anonymous token is used implicitly when a request does not specify a token."
_LIMIT_HINT = ". Its policies exceed a total limit, so it is denied everything: remove or shorten a large policy"
_GRANTING: dict[Access, tuple[Level, ...]] = {"read": ("read", "list", "write"), "write": ("write",)}
_POWER: dict[Level | None, int] = {None: 0, "deny": 0, "read": 1, "list": 1, "write": 2}
_MIN_SHARED_RULES, _MAX_SHARED_TABLES = 256, 8
"""Smaller and further tables of a resource are merged, because a check looks into each table."""
_AUTHORIZER_BYTES, _MERGED_TABLE_BYTES, _MERGED_RULE_BYTES, _MERGED_RANGE_BYTES = 1024, 768, 64, 512


class Deciding(NamedTuple):
    """The rule that applies to a name. `part` is the policy keyword, such as `key_prefix`, or "" if
    none does."""

    part: str
    name: str
    level: Level | None


class Effect(NamedTuple):
    """What another policy would do to a token."""

    grants: bool
    restricts: bool
    """Whether it would take a permission away, by a denial or by a weaker rule for a longer prefix."""
    denies: bool = False
    """Whether it has a rule that denies, even if the token lacks that permission anyway."""


class Authorizer:
    """A token's immutable permissions. `enabled` is False before `acl bootstrap`, when everything
    is allowed. `default` applies if no rule matches."""

    def __init__(
        self,
        rules: Sequence[Rules | Policy] = (),
        management: bool = False,
        enabled: bool = True,
        default: Default = "deny",
        accessor: str = ANONYMOUS,
    ) -> None:
        self.accessor = accessor
        """The accessor of the token, for error messages and the resource `token`."""
        self.unrestricted = management or not enabled
        self._default: Level | None = "write" if default == "allow" else None
        self._policies = tuple(policy if isinstance(policy, Policy) else Policy(policy) for policy in rules)
        distinct = dict.fromkeys(self._policies)
        self.large_policies = tuple(policy for policy in distinct if policy.is_large)
        self.size = _AUTHORIZER_BYTES + sum(policy.size for policy in distinct if not policy.is_large)
        """The approximate memory in bytes, without the large policies."""
        self.rules_id = object()
        """Identifies these rules in a cache, without keeping them in memory."""
        self._whole: dict[str, Level] = {}
        name_table.merge_levels(self._whole, (rule for policy in distinct for rule in policy.whole.items()))
        self._tables = {resource: self._tables_of(distinct, resource) for resource in RESOURCES}
        self._ranged = tuple(table for table in self._tables["key"] if table.ranges)
        self.own_sessions = level_of(self._tables["session"], "exact", OWN_SESSIONS)
        """The level of the rule `session "@own"`, or None."""

    def _tables_of(self, policies: Iterable[Policy], resource: str) -> tuple[NameTable, ...]:
        tables = [policy.tables[resource] for policy in policies if resource in policy.tables]
        if len(tables) < 2:
            return tuple(tables)
        tables.sort(key=lambda table: -table.rule_count)
        shared = [table for table in tables[:_MAX_SHARED_TABLES] if table.rule_count >= _MIN_SHARED_RULES]
        if len(others := tables[len(shared) :]) < 2:
            return tuple(tables)
        merged = name_table.merged(others)
        self.size += _MERGED_TABLE_BYTES + _MERGED_RULE_BYTES * merged.rule_count
        self.size += _MERGED_RANGE_BYTES * len(merged.ranges)
        return (*shared, merged)

    @property
    def texts(self) -> tuple[str, ...]:
        """Return the rules of the policies, as the strings that all tokens share."""
        return tuple(policy.text for policy in self._policies)

    @property
    def has_key_ranges(self) -> bool:
        """Return whether `key_range` rules apply, so that a span of `readable` may contain hidden keys."""
        return bool(self._ranged) and not self.unrestricted

    def with_accessor(self, accessor: str) -> Authorizer:
        """Return an authorizer for another token, which shares these rules."""
        other = copy(self)
        other.accessor = accessor
        return other

    def allows(self, resource: str, name: str, access: Access) -> bool:
        """Return whether the token may read or write the thing with this name. `name` is ignored
        for resources without names, such as `operator`."""
        if self.unrestricted:
            return resource in _MANAGED
        if resource == _TOKEN:
            return name == self.accessor or _grants(self._level("acl", ""), access)
        if resource == _ANYTHING:
            return any(_grants(level, access) for level in self._whole.values()) or any(
                self.allows_some(named, access) for named in RESOURCES
            )
        if resource not in _MANAGED:
            return False
        level = self._level(resource, name)
        return level in _GRANTING[access] or self._range_allows(resource, name, level, access)

    def allows_own_sessions(self, node: str, access: Access) -> bool:
        """Return whether `session "@own"` grants this access, and no rule denies the sessions of this node."""
        return _grants(self.own_sessions, access) and self._level("session", node) != "deny"

    def sees(self, node: str, service: str = "") -> bool:
        """Return whether the token may read this node and this service. "" stands for neither."""
        return (not node or self.allows("node", node, "read")) and (
            not service or self.allows("service", service, "read")
        )

    def allows_some(self, resource: str, access: Access) -> bool:
        """Return whether there may be a name to which the token has this access."""
        if self.unrestricted or self._default:
            return True
        tables = self._tables[resource]
        return any(table.spans(access) for table in tables if table.ranges) or any(
            level_of(tables, kind, name) != "deny"
            for table in tables
            if any(level in table.levels for level in _GRANTING[access])
            for kind in name_table.KINDS
            for name, level in table.of_kind(kind).items()
            if level in _GRANTING[access]
        )

    def allows_prefix(self, resource: str, prefix: str, access: Access, within: Span = EVERYTHING) -> bool:
        """Return whether the token has this access to *every* name that begins with `prefix`,
        including names that don't exist yet. With `within`, only names in that range matter."""
        if self.unrestricted:
            return resource in _MANAGED
        if resource not in self._tables:
            return resource in WHOLES and self.allows(resource, "", access)
        tables, prefix = self._tables[resource], _fold(resource, prefix)
        level = longest_prefix(tables, prefix)[1] or self._default
        if level == "deny" or name_table.has_level_beneath(tables, "deny", prefix, within):
            return False
        if resource == "key" and self._ranged:
            wanted = byte_range(within[0] or prefix, within[1] or prefix_end(prefix))
            if name_table.ranges_hold(self._ranged, access, wanted):
                return True
        too_weak: tuple[Level, ...] = ("read", "list") if access == "write" else ()
        return _grants(level, access) and not any(
            name_table.has_level_beneath(tables, weak, prefix, within) for weak in too_weak
        )

    def rules_between(self, resource: str, low: str = "", high: str = "") -> int:
        """Return the number of rules that `readable` visits. A key range counts twice."""
        return 0 if self.unrestricted else sum(table.count(low, high) for table in self._tables[resource])

    def readable(self, resource: str, low: str = "", high: str = "", spend: Spend = lambda _: None) -> Iterator[Span]:
        """Yield the spans of names between these bounds that the token may read, in order."""
        if high and low >= high:
            return
        if self.unrestricted:
            yield low, high
            return
        start: str | None = None
        changes = name_table.level_changes(self._tables[resource], low, high, spend, is_folded=resource in FOLDED)
        for name, level in _last_of_each(changes, high):
            if (level or self._default) in _GRANTING["read"] or self._range_allows(resource, name, level, "read"):
                start = name if start is None else start
            elif start is not None:
                yield start, name
                start = None
        if start is not None:
            yield start, high

    def require(
        self,
        resource: str,
        name: str,
        access: Access,
        *,
        prefix: bool = False,
        reported_as: tuple[str, ...] = (),
        hint: str = "",
    ) -> None:
        """Check a permission. If the token may not even know that the object exists, the error
        names the resource and name in `reported_as` instead. `hint` is appended to the error.

        Raises: DeniedError, which names the token and the missing permission in Consul's wording.
        """
        if (self.allows_prefix if prefix else self.allows)(resource, name, access):
            return
        if reported_as and not self.allows(resource, name, "read"):
            resource, name = reported_as
        hint += _LIMIT_HINT if self.texts == (DENY_EVERYTHING,) else ""
        if resource == _ANYTHING:
            raise self.denial(f"may {access} nothing{hint}")
        if resource == _TOKEN:
            raise self.denial("did not make this session: it belongs to another token")
        if resource not in _MANAGED:
            raise DeniedError("permission denied: only a leader may propose this command")
        beneath = " and all beneath" if prefix else ""
        on = f' on "{name}"{beneath}' if resource not in WHOLES and (name or prefix) else ""
        hint += ANONYMOUS_HINT if self.accessor == ANONYMOUS else ""
        raise self.denial(f"lacks permission '{resource}:{access}'{on}{hint}")

    def denial(self, predicate: str) -> DeniedError:
        """Return an error that names the token, followed by `predicate`."""
        token = "anonymous token" if self.accessor == ANONYMOUS else f"token with AccessorID '{self.accessor}'"
        return DeniedError(f"permission denied: {token} {predicate}")

    def deciding(self, resource: str, name: str) -> Deciding:
        """Return the rule that applies to a name, for explaining a decision."""
        if resource in WHOLES:
            part = "operator" if resource in _OF_OPERATORS and resource not in self._whole else resource
            return Deciding(part if part in self._whole else "", "", self._whole.get(part))
        tables, name = self._tables.get(resource, ()), _fold(resource, name)
        if (level := level_of(tables, "exact", name)) is not None:
            return Deciding(resource, name, level)
        length, level = longest_prefix(tables, name)
        return Deciding(f"{resource}_prefix", name[:length], level) if level else Deciding(part="", name="", level=None)

    def effect_of(self, other: Authorizer) -> Effect:
        """Return the effect of adding the other's policies. Key ranges are not compared: the other's always
        count as granting, and this one's as restricted by any denial."""
        if self.unrestricted or other.unrestricted:
            return Effect(grants=not self.unrestricted, restricts=False)
        grants, restricts, denies = bool(other._ranged), False, False
        for level, same, current in self._overridden_by(other):
            change = _POWER[level] - _POWER[current]
            grants |= change > 0 and same != "deny"
            restricts |= change < 0 and (same is None or level == "deny")
            denies |= level == "deny"
        if _grants(self.own_sessions, "read"):  # a denial on any node overrides it
            restricts |= any("deny" in table.levels for table in other._tables["session"])
        return Effect(grants, restricts or (denies and bool(self._ranged)), denies)

    def _overridden_by(self, other: Authorizer) -> Iterator[tuple[Level, Level | None, Level | None]]:
        """Yield three levels for each rule of `other`: the rule's own, the level of this authorizer's rule
        for the same name, and the level that applies to that name now."""
        for part, level in other._whole.items():
            yield level, self._whole.get(part), self._level(part, "")
        for resource, tables in self._tables.items():
            for table, kind in product(other._tables[resource], name_table.KINDS):
                for name, level in table.of_kind(kind).items():
                    same = level_of(tables, kind, name)
                    yield level, same, same or longest_prefix(tables, name)[1] or self._default

    def _level(self, resource: str, name: str) -> Level | None:
        if resource in WHOLES:
            return self.deciding(resource, "").level or (self._default if resource != "acl" else None)
        if resource in FOLDED:
            name = name.translate(TO_LOWER)
        tables = self._tables[resource]
        if len(tables) != 1:
            return level_of(tables, "exact", name) or longest_prefix(tables, name)[1] or self._default
        table = tables[0]  # most checks take this path, which needs no call
        if level := table.exact.get(name):
            return level
        for length in table.lengths:
            if length <= len(name) and (level := table.prefix.get(name[:length])):
                return level
        return self._default

    def _range_allows(self, resource: str, name: str, level: Level | None, access: Access) -> bool:
        if not self._ranged or resource != "key" or level == "deny":
            return False
        return name_table.in_ranges(self._ranged, access, bytes_of(name))


def _last_of_each(changes: Iterator[tuple[str, Level | None]], high: str) -> Iterator[tuple[str, Level | None]]:
    """Yield each name before `high` at which the level may change, once."""
    at, level = next(changes)
    for name, next_level in changes:
        if name != at:
            if high and name >= high:
                break
            yield at, level
        at, level = name, next_level
    yield at, level


def _grants(level: Level | None, access: Access) -> bool:
    return level in _GRANTING[access]


def _fold(resource: str, name: str) -> str:
    return name.translate(TO_LOWER) if resource in FOLDED else name


ALLOW_ALL = Authorizer(enabled=False)
DENY_ALL = Authorizer()


def authorizer_of(token: TokenRules) -> Authorizer:
    rules = [load_policy(text) for text in token.rules]
    return Authorizer(rules, token.management, token.enabled, token.default, token.accessor or ANONYMOUS)
