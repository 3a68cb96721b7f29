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

from collections.abc import Collection, Iterable, Iterator, Sequence
from copy import copy
from string import ascii_lowercase, ascii_uppercase
from typing import Literal, NamedTuple, TypeAlias

from coordd.access.builtin import ANONYMOUS
from coordd.access.rules import LEVELS, RESOURCES, WHOLES, KeyRange, Level, RangeLevel, Rules, parse_rules
from coordd.errors import DeniedError
from coordd.messages.key_bytes import ByteRange, byte_range, bytes_of, first_text
from coordd.messages.keyspace import prefix_end
from coordd.messages.results import TokenRules

Access: TypeAlias = Literal["read", "write"]
Default: TypeAlias = Literal["deny", "allow"]
Span: TypeAlias = tuple[str, str]
"""A range of names, from the first one up to but not including the second one. "" as the second one
means that the range has no end. Keys are in the order of their bytes."""

EVERYTHING: Span = ("", "")

_ANYTHING = "anything"
_TOKEN = "token"  # noqa: S105  the word for a resource
_OF_OPERATORS = frozenset(("mesh", "peering"))
_MANAGED = frozenset((*RESOURCES, *WHOLES, _ANYTHING, _TOKEN))
ANONYMOUS_HINT = ". The anonymous token is used implicitly when a request does not specify a token."
_FOLDED = frozenset(("service", "node", "session", "agent", "query"))
_RANGE_LEVELS: dict[Access, tuple[RangeLevel, ...]] = {"read": ("read", "write"), "write": ("write-only", "write")}
_LOWER = str.maketrans(ascii_uppercase, ascii_lowercase)


class Deciding(NamedTuple):
    """The rule that applies to a name. `part` is the policy keyword, such as `key_prefix`, or "" if
    none does."""

    part: str
    name: str
    level: Level | None


class Authorizer:
    """A token's immutable permissions. `enabled` is False before `acl bootstrap`, when everything
    is allowed. `default` applies if no rule matches."""

    def __init__(
        self,
        rules: Sequence[Rules] = (),
        management: bool = False,
        enabled: bool = True,
        default: Default = "deny",
        accessor: str = ANONYMOUS,
    ) -> None:
        self.accessor = accessor
        """The accessor of the token, for error messages and the resource `token`."""
        self.unrestricted = management or not enabled
        self._default: Level | None = "write" if default == "allow" else None
        self._exact: dict[str, dict[str, Level]] = {resource: {} for resource in RESOURCES}
        self._prefix: dict[str, dict[str, Level]] = {resource: {} for resource in RESOURCES}
        self._whole: dict[str, Level] = {}
        for policy in rules:
            _merge(self._exact, policy.exact)
            _merge(self._prefix, policy.prefix)
            for resource, level in policy.whole.items():
                self._whole[resource] = _stronger(self._whole.get(resource), level)
        self._ranges: dict[Access, list[ByteRange]] = {
            access: _joined(span for rule in rules for span in rule.ranges if span.level in levels)
            for access, levels in _RANGE_LEVELS.items()
        }
        self._lengths = {
            resource: sorted({len(prefix) for prefix in levels}, reverse=True)
            for resource, levels in self._prefix.items()
        }

    def with_accessor(self, accessor: str) -> "Authorizer":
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
            return bool(self._ranges[access]) or any(_grants(level, access) for level in self._levels())
        if resource not in _MANAGED:
            return False
        level = self._level(resource, name)
        if resource == "key" and level != "deny" and (ranges := self._ranges[access]):
            key = bytes_of(name)
            if any(span.has(key) for span in ranges):
                return True
        return _grants(level, access)

    def sees(self, node: str, service: str = "") -> bool:
        """Return whether the token may read this node and this service. "" stands for neither."""
        return (not node or self.allows("node", node, "read")) and (
            not service or self.allows("service", service, "read")
        )

    def allows_some(self, resource: str, access: Access) -> bool:
        """Return whether there may be a name to which the token has this access."""
        if self.unrestricted or (resource == "key" and self._ranges[access]):
            return True
        levels = (self._default, *self._exact[resource].values(), *self._prefix[resource].values())
        return any(_grants(level, access) for level in levels)

    def allows_prefix(self, resource: str, prefix: str, access: Access, within: Span = EVERYTHING) -> bool:
        """Return whether the token has this access to *every* name that begins with `prefix`,
        including names that don't exist yet. With `within`, only names in that range matter."""
        if self.unrestricted:
            return resource in _MANAGED
        if resource not in self._exact:
            return resource in WHOLES and self.allows(resource, "", access)
        prefix = _fold(resource, prefix)
        levels, requested = [self._longest(resource, prefix) or self._default], byte_range(*within)
        for named, behind in ((self._exact[resource], _successor), (self._prefix[resource], prefix_end)):
            beneath = (name for name in named if name.startswith(prefix))
            levels += [named[name] for name in beneath if byte_range(name, behind(name)).meets(requested)]
        if resource == "key" and "deny" not in levels:
            wanted = byte_range(within[0] or prefix, within[1] or prefix_end(prefix))
            if any(span.holds(wanted) for span in self._ranges[access]):
                return True
        return all(_grants(level, access) for level in levels)

    def require(
        self, resource: str, name: str, access: Access, *, prefix: bool = False, reported_as: tuple[str, ...] = ()
    ) -> None:
        """Check a permission. If the token may not even know that the object exists, the error
        names the resource and name in `reported_as` instead.

        Raises: DeniedError, which names the token and the missing permission in Consul's wording.
        """
        if (self.allows_prefix if prefix else self.allows)(resource, name, access):
            return
        if reported_as and not self.allows(resource, name, "read"):
            resource, name = reported_as
        anonymous = self.accessor == ANONYMOUS
        token = "permission denied: " + ("anonymous token" if anonymous else f"token with AccessorID '{self.accessor}'")
        if resource == _ANYTHING:
            raise DeniedError(f"{token} may {access} nothing")
        if resource == _TOKEN:
            raise DeniedError(f"{token} did not make this session: it belongs to another token")
        if resource not in _MANAGED:
            raise DeniedError("permission denied: only a leader may propose this command")
        beneath = " and all beneath" if prefix else ""
        on = f' on "{name}"{beneath}' if resource not in WHOLES and (name or prefix) else ""
        raise DeniedError(f"{token} lacks permission '{resource}:{access}'{on}{ANONYMOUS_HINT if anonymous else ''}")

    def names(self, resource: str) -> tuple[Collection[str], Collection[str]]:
        """Return the names and the prefixes for which there are rules about this resource. Both are
        empty if the token may do everything."""
        return ((), ()) if self.unrestricted else (self._exact[resource], self._prefix[resource])

    def range_bounds(self, access: Access) -> set[str]:
        """Return the boundaries of the token's key ranges, as strings."""
        bounds = (first_text(bound) for span in self._ranges[access] for bound in span)
        return set() if self.unrestricted else {bound for bound in bounds if bound}

    def deciding(self, resource: str, name: str) -> Deciding:
        """Return the rule that applies to a name, for explaining a decision."""
        if resource in WHOLES:
            part = "operator" if resource in _OF_OPERATORS and resource not in self._whole else resource
            return Deciding(part if part in self._whole else "", "", self._whole.get(part))
        name = _fold(resource, name)
        if (level := self._exact.get(resource, {}).get(name)) is not None:
            return Deciding(resource, name, level)
        for length in self._lengths.get(resource, ()):
            if length <= len(name) and (level := self._prefix[resource].get(name[:length])) is not None:
                return Deciding(f"{resource}_prefix", name[:length], level)
        return Deciding("", "", None)

    def _level(self, resource: str, name: str) -> Level | None:
        if resource in WHOLES:
            return self.deciding(resource, "").level or (self._default if resource != "acl" else None)
        if resource in _FOLDED:
            name = name.translate(_LOWER)
        return self._exact[resource].get(name) or self._longest(resource, name) or self._default

    def _levels(self) -> Iterator[Level | None]:
        yield self._default
        yield from self._whole.values()
        for table in (self._exact, self._prefix):
            for levels in table.values():
                yield from levels.values()

    def _longest(self, resource: str, name: str) -> Level | None:
        levels = self._prefix[resource]
        for length in self._lengths[resource]:
            if length <= len(name) and (level := levels.get(name[:length])) is not None:
                return level
        return None


def _successor(name: str) -> str:
    """Return the first possible name after this one."""
    return f"{name}\0"


def _joined(ranges: Iterable[KeyRange]) -> list[ByteRange]:
    """Return the ranges in order. Ranges that touch or overlap are joined."""
    merged: list[ByteRange] = []
    for span in sorted(byte_range(first, end) for first, end, _ in ranges):
        if merged and (not merged[-1].end or span.first <= merged[-1].end):
            before = merged.pop()
            merged.append(ByteRange(before.first, max(before.end, span.end) if before.end and span.end else b""))
        else:
            merged.append(span)
    return merged


def _grants(level: Level | None, access: Access) -> bool:
    return level == "write" or (access == "read" and (level == "read" or level == "list"))


def _stronger(known: Level | None, other: Level) -> Level:
    return other if known is None else max(known, other, key=LEVELS.index)


def _fold(resource: str, name: str) -> str:
    return name.translate(_LOWER) if resource in _FOLDED else name


def _merge(into: dict[str, dict[str, Level]], rules: dict[str, dict[str, Level]]) -> None:
    for resource, levels in rules.items():
        merged = into[resource]
        for written, level in levels.items():
            name = _fold(resource, written)
            merged[name] = _stronger(merged.get(name), level)


ALLOW_ALL = Authorizer(enabled=False)
DENY_ALL = Authorizer()


def authorizer_of(token: TokenRules) -> Authorizer:
    rules = [parse_rules(text) for text in token.rules]
    return Authorizer(rules, token.management, token.enabled, token.default, token.accessor or ANONYMOUS)
