"""Explains authorization decisions, and the effect of a proposed policy change on each token."""

from collections.abc import Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import zip_longest
from typing import NamedTuple, TypeAlias, get_args

from msgspec.structs import replace

from coordd.access.authorizer import Access, Authorizer
from coordd.access.builtin import DENY_EVERYTHING
from coordd.access.name_table import in_ranges
from coordd.access.policy import load_policy
from coordd.access.rules import OWN_SESSIONS, RANGES, RESOURCES, WHOLES, parse_stored_rules
from coordd.errors import InvalidError, NotFoundError
from coordd.messages.acl_query import ExplainedToken, ExplainedTokens, Source
from coordd.messages.key_bytes import bytes_of
from coordd.messages.keyspace import prefix_end
from coordd.messages.results import TokenRules

_BENEATH = "\N{HORIZONTAL ELLIPSIS}"
"""Added to a prefix to make a name that begins with it, and that no rule names exactly."""
_ACCESSES: tuple[Access, ...] = get_args(Access)

Name: TypeAlias = tuple[str, str]
"""A resource and a name."""


class Reason(NamedTuple):
    allowed: bool
    why: str


class Loss(NamedTuple):
    """A permission that a token loses or gains through a policy change."""

    accessor: str
    description: str
    change: str
    """`loses` or `gains`."""
    right: str


def split_resource(text: str) -> tuple[str, str]:
    """Split `key:app/config` into `("key", "app/config")`. A resource without names, such as
    `operator`, gets "". Raises: InvalidError."""
    resource, named, name = text.partition(":")
    if resource in WHOLES and not named:
        return resource, ""
    if resource in WHOLES:
        raise InvalidError(f"{resource} takes no name: leave out {named + name!a}")
    if resource in RESOURCES and not named:
        raise InvalidError(f"which {resource}? Name one, such as {resource}:web")
    if resource not in RESOURCES:
        known = ", ".join((*(f"{kind}:NAME" for kind in RESOURCES), *WHOLES))
        raise InvalidError(f"no resource {resource!r}; known are {known}")
    return resource, name


def explain(explained: ExplainedTokens, accessor: str, resource: str, access: Access) -> Reason:
    """Return whether the token with this accessor has the access, and why. `explained` is the
    result of `ExplainTokens(accessor)`. Raises: NotFoundError, InvalidError."""
    unset = ExplainedToken(accessor, "", management=False, sources=())
    if not accessor or (not explained.tokens and accessor != "anonymous"):  # for "", the query returns all tokens
        raise NotFoundError(f"there is no token with the accessor {accessor!r}")
    return reason_of(explained, next(_expanded(explained), unset), *split_resource(resource), access)


def from_own_rules(token: TokenRules) -> ExplainedTokens:
    """Convert the result of `ResolveToken(with_names=True)`, which names no roles, for `explain`."""
    sources = tuple(
        Source(f"policy {policy}" if policy else "an identity", policy, rules)
        for policy, rules in zip_longest(token.policies, token.rules, fillvalue="")
    )
    return ExplainedTokens(
        token.enabled, token.default, (ExplainedToken(token.accessor, "", token.management, sources),)
    )


def _expanded(explained: ExplainedTokens) -> Iterator[ExplainedToken]:
    """Yield the tokens with the rules that `ExplainTokens.compact` has left out."""
    policies: dict[str, str] = {}
    for token in explained.tokens:
        policies |= {source.policy: source.rules for source in token.sources if source.policy and source.rules}
        # A token over the limits has no rules of policies, and begins with a source that says so.
        is_denied = any(source.rules == DENY_EVERYTHING for source in token.sources[:1] if not source.policy)
        sources = (replace(source, rules=policies.get(source.policy, source.rules)) for source in token.sources)
        yield token if is_denied else replace(token, sources=tuple(sources))


def reason_of(explained: ExplainedTokens, token: ExplainedToken, resource: str, name: str, access: Access) -> Reason:
    if not explained.enabled:
        return Reason(True, "access control is off: everything is allowed")
    if token.management:
        return Reason(True, "it is a management token")
    authorizer = _authorizer(explained, token.sources)
    allowed = authorizer.allows(resource, name, access)
    deciding = authorizer.deciding(resource, name)
    is_granted = deciding.level in ("write", access) or (deciding.level, access) == ("list", "read")
    if allowed and resource == "key" and not (is_granted if deciding.level else explained.default == "allow"):
        ranging = dict.fromkeys(source.source for source in token.sources if _has_range(source, name, access))
        return Reason(True, f"{RANGES} has this key for {access}, by {' and '.join(ranging)}")
    if resource == "session" and not allowed and authorizer.allows_own_sessions(name, access):
        own = f'session "{OWN_SESSIONS}" = {authorizer.own_sessions}'
        return Reason(False, f"{own} allows only the token's own sessions there, from feature level 18")
    if not deciding.part:
        default = "deny" if resource == "acl" else explained.default
        return Reason(allowed, f"no rule of the token matches, and the default is {default}")
    speaking = [
        source.source for source in token.sources if _has_rule(source, deciding.part, deciding.name, deciding.level)
    ]
    rule = f'{deciding.part} "{deciding.name}"' if resource in RESOURCES else deciding.part
    return Reason(allowed, f"{rule} = {deciding.level}, by {' and '.join(speaking)}")


def _authorizer(explained: ExplainedTokens, sources: Iterable[Source]) -> Authorizer:
    return Authorizer([load_policy(source.rules) for source in sources if source.rules], default=explained.default)


def _has_range(source: Source, key: str, access: Access) -> bool:
    table = load_policy(source.rules or "{}").tables.get("key")
    return table is not None and in_ranges((table,), access, bytes_of(key))


def _has_rule(source: Source, part: str, name: str, level: object) -> bool:
    policy = load_policy(source.rules or "{}")
    if part in WHOLES:
        return policy.whole.get(part) == level
    table = policy.tables.get(part.removesuffix("_prefix"))
    return table is not None and (table.prefix if part.endswith("_prefix") else table.exact).get(name) == level


# --- another policy -----------------------------------------------------------------------------------------------------


def losses(explained: ExplainedTokens, policy: str, rules: str) -> Iterator[Loss]:
    """Yield what changes for each token that has this policy, if the policy gets these rules."""
    changes = cache(partial(_changes, explained, policy, rules))  # many tokens have the same sources
    for token in _expanded(explained):
        if not token.management and any(source.policy == policy for source in token.sources):
            for change, right in changes(token.sources):
                yield Loss(token.accessor, token.description, change, right)


def _changes(explained: ExplainedTokens, policy: str, rules: str, sources: tuple[Source, ...]) -> list[tuple[str, str]]:
    """Return "loses" or "gains" with each permission that changes for a token with these sources."""
    old = [source.rules for source in sources if source.policy == policy]
    changed = [replace(source, rules=rules) if source.policy == policy else source for source in sources]
    before, after = _authorizer(explained, sources), _authorizer(explained, changed)
    return changed_permissions(before, after, mentioned_names([*old, rules]))


def changed_permissions(before: Authorizer, after: Authorizer, names: Iterable[Name]) -> list[tuple[str, str]]:
    """Return "loses" or "gains" with each permission on these names that only one of the authorizers has."""
    changes = []
    for resource, name in sorted(names, key=lambda pair: (pair[0], pair[1].removesuffix(_BENEATH), pair[1])):
        for access in _ACCESSES:
            could = before.allows(resource, name, access)
            if could != after.allows(resource, name, access):
                on = f" {name.replace(_BENEATH, '*')}" if resource in RESOURCES else ""
                changes.append(("loses" if could else "gains", f"{resource}:{access}{on}"))
            elif resource == "session" and before.own_sessions == after.own_sessions:  # a denial overrides `@own`
                could, can = (version.allows_own_sessions(name, access) for version in (before, after))
                if could != can:
                    right = f"session:{access} {OWN_SESSIONS} on {name.replace(_BENEATH, '*')}"
                    changes.append(("loses" if could else "gains", right))
    return changes


def exceeds(authorizer: Authorizer, bounds: Sequence[Authorizer], names: Iterable[Name]) -> bool:
    """Return whether the authorizer has a permission on these names that none of `bounds` has."""
    return any(
        allows(authorizer, resource, name, access)
        and not any(allows(bound, resource, name, access) for bound in bounds)
        for resource, name in names
        for allows in ((Authorizer.allows, _allows_own) if resource == "session" else (Authorizer.allows,))
        for access in _ACCESSES
    )


def _allows_own(authorizer: Authorizer, resource: str, node: str, access: Access) -> bool:
    """Return whether any rule gives the token this access to its own sessions on the node."""
    return authorizer.allows(resource, node, access) or authorizer.allows_own_sessions(node, access)


def key_boundaries(names: Iterable[Name]) -> Iterator[Name]:
    """Yield the keys at which the rules for these names begin and cease to apply. A key range may cover only
    a part of a prefix, so one name beneath the prefix does not represent it."""
    for resource, name in names:
        if resource == "key":
            first = name.removesuffix(_BENEATH)
            yield from ((resource, key) for key in (first, f"{first}\0", prefix_end(first)))


def mentioned_names(strings: Iterable[str]) -> set[Name]:
    """Return the resources and names that occur in these rules. A prefix is represented by a name beneath it."""
    mentioned: set[Name] = set()
    for rules in [parse_stored_rules(text) for text in dict.fromkeys(strings) if text]:
        mentioned.update((resource, "") for resource in rules.whole)
        mentioned.update((resource, name) for resource, names in rules.exact.items() for name in names)
        mentioned.update(("key", bound) for span in rules.ranges for bound in (span.first, span.end) if bound)
        mentioned.update((resource, name + _BENEATH) for resource, names in rules.prefix.items() for name in names)
    return mentioned
