"""Map a JWT's claims to the names that binding rules use, with Consul's results.

    mappings    {"ClaimMappings": {"/org/teams/0": "team"}, "ListClaimMappings": {"groups": "groups"}}
    claims      {"org": {"teams": ["web"]}, "groups": "dev"}
    identity    value.team is "web", and list.groups is ["dev"]

A claim that is missing or null is *absent*. A claim of the wrong shape is an error: if it counted as
empty, it would pass a selector that excludes, such as `value.role != guest`.
"""

import re
from collections import Counter
from collections.abc import Mapping
from math import isfinite
from typing import Any, NamedTuple

from coordd.errors import InvalidError

VALUE_MAPPINGS, LIST_MAPPINGS = "ClaimMappings", "ListClaimMappings"
_INDEX = re.compile(r"0|[1-9][0-9]{0,17}")
_LOOSE_INDEX = re.compile(r"(\+?[0-9]|-0)\w*|", re.ASCII)
"""Covers the indexes that Consul reads as numbers although RFC 6901 forbids them, such as `01`."""


class Identity(NamedTuple):
    """The claims of whoever has logged in, under the names that the method's mappings give them."""

    value: Mapping[str, str]
    list: Mapping[str, tuple[str, ...]]
    absent_values: frozenset[str] = frozenset()
    """The names in `value` whose claims the token lacks. Their values are empty."""
    absent_lists: frozenset[str] = frozenset()


def check_targets(setting: str, mappings: Mapping[str, str]) -> None:
    """Raise InvalidError if two claims map to one name, so that one could hide the other."""
    for name, count in Counter(mappings.values()).items():
        if count > 1:
            raise InvalidError(f'Invalid Auth Method: {setting} contains multiple mappings for key "{name[:64]}"')


def map_claims(config: Mapping[str, Any], claims: Mapping[str, Any]) -> Identity:
    """Return the identity for a validated configuration. Raises: ValueError if a claim can't be mapped."""
    values, absent_values = {}, set()
    for source, name in (config.get(VALUE_MAPPINGS) or {}).items():
        if (claim := _find(claims, source)) is None:
            absent_values.add(name)
        values[name] = "" if claim is None else _text(claim, f"claim {source[:64]!a}")
    lists, absent_lists = {}, set()
    for source, name in (config.get(LIST_MAPPINGS) or {}).items():
        if (claim := _find(claims, source)) is None:
            absent_lists.add(name)
        items = claim if isinstance(claim, list) else [] if claim is None else [claim]
        what = f"an item of list claim {source[:64]!a}"
        lists[name] = tuple(text for item in items if (text := _text(item, what)))
    return Identity(values, lists, frozenset(absent_values), frozenset(absent_lists))


def _find(claims: Mapping[str, Any], source: str) -> object:
    """Return the claim with this name or JSON pointer (RFC 6901), or None. Raises: ValueError."""
    if not source.startswith("/"):
        return claims.get(source)
    value: object = claims
    for part in source[1:].split("/"):
        if isinstance(value, Mapping):
            value = value.get(part.replace("~1", "/").replace("~0", "~"))
        elif isinstance(value, list) and _INDEX.fullmatch(part):
            value = value[int(part)] if int(part) < len(value) else None
        elif isinstance(value, list) and _LOOSE_INDEX.fullmatch(part):
            raise ValueError(f"invalid array index {part[:20]!a} in the mapping {source[:64]!a}: write 0, 1, 2, …")
        else:
            return None
    return value


def _text(value: object, what: str) -> str:
    """Return a single value as a string. As in Consul, fractions are truncated. Raises: ValueError."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str | int):
        return str(value)
    if isinstance(value, float) and isfinite(value):
        return str(int(value))
    raise ValueError(f"{what} is not a string, number or boolean")
