"""Explains authorization decisions, and the effect of a proposed policy change on each token."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple, get_args

import msgspec

from coordd.access.authorizer import Access, Authorizer
from coordd.access.rules import RANGES, RESOURCES, WHOLES, Rules, parse_rules
from coordd.errors import InvalidError, NotFoundError
from coordd.messages.acl_query import ExplainedToken, ExplainedTokens, Source

_BENEATH = "\N{HORIZONTAL ELLIPSIS}"
"""Added to a prefix to make a name that begins with it, and that no rule names exactly."""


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
    if not explained.tokens and accessor != "anonymous":
        raise NotFoundError(f"there is no token with the accessor {accessor!r}")
    return reason_of(explained, next(iter(explained.tokens), unset), *split_resource(resource), access)


def reason_of(explained: ExplainedTokens, token: ExplainedToken, resource: str, name: str, access: Access) -> Reason:
    if not explained.enabled:
        return Reason(True, "access control is off: everything is allowed")
    if token.management:
        return Reason(True, "it is a management token")
    authorizer = _authorizer(explained, token.sources)
    allowed = authorizer.allows(resource, name, access)
    if allowed and (ranging := _by_ranges(explained, token.sources, resource, name, access)):
        return Reason(True, f"{RANGES} has this key for {access}, by {' and '.join(ranging)}")
    deciding = authorizer.deciding(resource, name)
    if not deciding.part:
        default = "deny" if resource == "acl" else explained.default
        return Reason(allowed, f"no rule of the token matches, and the default is {default}")
    speaking = [
        source.source for source in token.sources if _has_rule(source, deciding.part, deciding.name, deciding.level)
    ]
    rule = f'{deciding.part} "{deciding.name}"' if resource in RESOURCES else deciding.part
    return Reason(allowed, f"{rule} = {deciding.level}, by {' and '.join(speaking)}")


def _authorizer(explained: ExplainedTokens, sources: Iterable[Source]) -> Authorizer:
    return Authorizer([parse_rules(source.rules) for source in sources if source.rules], default=explained.default)


def _by_ranges(
    explained: ExplainedTokens, sources: Iterable[Source], resource: str, name: str, access: Access
) -> list[str]:
    """Return the sources whose ranges of keys allow this, if no other rule does."""
    rules = {source.source: parse_rules(source.rules) for source in sources if source.rules}
    others = [msgspec.structs.replace(parsed, ranges=()) for parsed in rules.values()]
    if Authorizer(others, default=explained.default).allows(resource, name, access):
        return []
    return [
        source
        for source, parsed in rules.items()
        if Authorizer([Rules(ranges=parsed.ranges)]).allows(resource, name, access)
    ]


def _has_rule(source: Source, part: str, name: str, level: object) -> bool:
    rules = parse_rules(source.rules) if source.rules else Rules()
    if part in WHOLES:
        return rules.whole.get(part) == level
    levels = rules.prefix if part.endswith("_prefix") else rules.exact
    return any(
        granted == level and written.lower() == name.lower()
        for written, granted in levels.get(part.removesuffix("_prefix"), {}).items()
    )


# --- another policy -----------------------------------------------------------------------------------------------------


def losses(explained: ExplainedTokens, policy: str, rules: str) -> Iterator[Loss]:
    """Yield what changes for each token that has this policy, if the policy gets these rules."""
    for token in explained.tokens:
        old = [source.rules for source in token.sources if source.policy == policy]
        if not old or token.management:
            continue
        sources = [Source(old.source, old.policy, rules) if old.policy == policy else old for old in token.sources]
        before, after = _authorizer(explained, token.sources), _authorizer(explained, sources)
        for resource, name in _mentioned_names([*old, rules]):
            for access in get_args(Access):
                could, can = (version.allows(resource, name, access) for version in (before, after))
                if could != can:
                    on = f" {name.replace(_BENEATH, '*')}" if resource in RESOURCES else ""
                    change = "loses" if could else "gains"
                    yield Loss(token.accessor, token.description, change, f"{resource}:{access}{on}")


def _mentioned_names(strings: Iterable[str]) -> list[tuple[str, str]]:
    """Return all resources and names that occur in these rules, each once."""
    mentioned: dict[tuple[str, str], None] = {}
    for rules in [parse_rules(text) for text in strings if text]:
        mentioned |= dict.fromkeys((resource, "") for resource in rules.whole)
        mentioned |= dict.fromkeys((resource, name) for resource, names in rules.exact.items() for name in names)
        mentioned |= dict.fromkeys(("key", bound) for span in rules.ranges for bound in (span.first, span.end) if bound)
        mentioned |= dict.fromkeys(
            (resource, name + _BENEATH) for resource, names in rules.prefix.items() for name in names
        )
    return sorted(mentioned, key=lambda pair: (pair[0], pair[1].removesuffix(_BENEATH)))
