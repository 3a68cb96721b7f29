"""The rules of a policy, as JSON text.

    {"key": {"app/config": "read"},  "key_prefix": {"app/": "write", "app/secret/": "deny"},
     "service": {"web": "write"},    "service_prefix": {"": "read"},
     "node": {…}, "node_prefix": {…}, and the same for session, lock, agent, event and query,
     "operator": "read", "acl": "read", "keyring": "read", "mesh": "read", "peering": "read"}

Every part is optional. `<resource>` is for a single name, `<resource>_prefix` for all names that
begin like this. Sessions and agents have the names of their nodes. `{"session": {"@own": "write"}}`
is for the sessions that the token itself creates, on any node.

**Levels** are read, list (only for keys, where it has the effect of read), write (which includes
both) and deny.

**Ranges.** `key_range` has ranges of keys, as the roles of etcd's API do. This one is for the keys
from `app/` up to but not including `app0`:

    {"key_range": {"app/\\u0000app0": "write"}}

Its levels are read, write-only, and write, which includes both. A range adds to what other rules
allow, but does not override a deny.

**Mistakes** are errors: an unknown word, a level that does not exist, a repeated name. A rule that
silently has no effect would be dangerous.
"""

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple, TypeAlias

import msgspec

from coordd import limits
from coordd.errors import InvalidError

Level: TypeAlias = Literal["read", "list", "write", "deny"]
RangeLevel: TypeAlias = Literal["read", "write-only", "write"]

LEVELS: tuple[Level, ...] = ("read", "list", "write", "deny")
"""The levels from weak to strong. Of several rules for the same name the strongest counts."""
PLAIN_LEVELS: tuple[Level, ...] = ("read", "write", "deny")
"""The levels of all resources except keys. Only keys may have the level `list`."""
RESOURCES = ("service", "node", "key", "session", "lock", "agent", "event", "query")
"""Resources whose rules are for names."""
WHOLES = ("operator", "acl", "keyring", "mesh", "peering")
"""Resources without names. A token with acl:write can grant itself every other permission."""

OWN_SESSIONS = "@own"
"""The name in a `session` rule that stands for the token's own sessions. No prefix rule matches them."""

RANGES = "key_range"
RANGE_LEVELS: tuple[RangeLevel, ...] = ("read", "write-only", "write")

_PREFIX = "_prefix"
_shape = msgspec.json.Decoder(dict[str, str | dict[str, str]])
_shape_with_levels = msgspec.json.Decoder(dict[str, str | dict[str, Literal[Level, RangeLevel]]])
"""Allocates no string for a level."""


class Form(NamedTuple):
    """The words that rules may use at a feature level. Earlier rules keep their meaning."""

    resources: tuple[str, ...]
    wholes: tuple[str, ...]
    levels: tuple[Level, ...]
    ranges: tuple[str, ...] = ()

    @property
    def parts(self) -> tuple[str, ...]:
        prefixes = (resource + _PREFIX for resource in self.resources)
        return (*self.resources, *prefixes, *self.ranges, *self.wholes)

    def levels_of(self, part: str) -> tuple[Level, ...]:
        return self.levels if part in ("key", "key_prefix") else PLAIN_LEVELS


FIRST_FORM = Form(("service", "node", "key", "session", "lock"), ("operator",), ("read", "write", "deny"))
SECOND_FORM = Form(RESOURCES, WHOLES, LEVELS)
PRESENT_FORM = Form(RESOURCES, WHOLES, LEVELS, (RANGES,))


class KeyRange(NamedTuple):
    first: str
    end: str
    """The first key after the range, or "" if the range has no end."""
    level: RangeLevel


class Rules(msgspec.Struct, frozen=True):
    """The rules of one policy. `exact` and `prefix` have the levels by resource and name."""

    exact: dict[str, dict[str, Level]] = {}
    prefix: dict[str, dict[str, Level]] = {}
    whole: dict[str, Level] = {}
    ranges: tuple[KeyRange, ...] = ()


class TooManyRulesError(InvalidError):
    """A policy has more rules than its limit allows."""


def check_size(text: str) -> None:
    """Raises: InvalidError if a policy, in any notation, has too many bytes."""
    if len(text) > limits.POLICY.size or byte_length(text) > limits.POLICY.size:
        raise InvalidError(limits.POLICY.too_large)


def byte_length(text: str) -> int:
    return len(text) if text.isascii() else len(text.encode(errors="surrogatepass"))


def count_rules(text: str) -> int:
    """Return the number of rules without parsing them. Two parts count as one more rule."""
    return _count_strings(text) // 2


def parse_rules(text: str, form: Form = PRESENT_FORM) -> Rules:
    """Decode the rules of a policy. Raises: InvalidError, which names the place of the mistake."""
    check_size(text)
    if count_rules(text) > limits.POLICY_RULES.size:
        raise TooManyRulesError(limits.POLICY_RULES.too_large)
    return parse_stored_rules(text, form)


def parse_stored_rules(text: str, form: Form = PRESENT_FORM) -> Rules:
    """Like `parse_rules`, without the limits: a later version may accept larger policies."""
    try:
        parts = _decode(text)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise InvalidError(f"rules are not JSON of the expected form: {error}") from error
    exact: dict[str, dict[str, Level]] = {}
    prefix: dict[str, dict[str, Level]] = {}
    whole: dict[str, Level] = {}
    ranges: tuple[KeyRange, ...] = ()
    for part, value in parts.items():
        if part not in form.parts:
            raise InvalidError(f"rules: unknown part {part[:64]!a}; known are {', '.join(form.parts)}")
        if part in form.wholes:
            whole[part] = _level(value, part, form.levels_of(part))
        elif part == RANGES:
            ranges = _ranges(value)
        elif part.endswith(_PREFIX):
            prefix[part.removesuffix(_PREFIX)] = _levels(value, part, form)
        else:
            exact[part] = _levels(value, part, form)
    return Rules(exact, prefix, whole, ranges)


def _count_strings(text: str) -> int:
    """Return the number of strings in valid JSON."""
    if "\\" in text and '\\"' in text:
        text = text.replace("\\\\", "").replace('\\"', "")
    return text.count('"') // 2


def _decode(text: str) -> Mapping[str, Any]:
    parts: Mapping[str, Any]
    try:
        parts = _shape_with_levels.decode(text)
    except msgspec.ValidationError:
        parts = _shape.decode(text)
    strings = sum(2 if isinstance(value, str) else 1 + 2 * len(value) for value in parts.values())
    if strings != _count_strings(text):  # the decoder keeps only the last value of a name
        raise ValueError("a name stands twice in one object")
    return parts


def _levels(value: object, part: str, form: Form) -> dict[str, Level]:
    if not isinstance(value, dict):
        raise InvalidError(f"rules: {part} must map names to levels")
    if max(map(len, value), default=0) > limits.RULE_NAME.size:
        raise InvalidError(f"rules: a name in {part} is longer than {limits.RULE_NAME.size} characters")
    if wrong := set(value.values()).difference(form.levels_of(part)):
        name = next(name for name, level in value.items() if level in wrong)
        _level(value[name], f"{part} {name!a}", form.levels_of(part))
    return value


def _ranges(value: object) -> tuple[KeyRange, ...]:
    if not isinstance(value, dict):
        raise InvalidError(f"rules: {RANGES} must map ranges to levels")
    ranges, max_length = [], 2 * limits.RULE_NAME.size
    for name, level in value.items():
        first, open_end, end = name.partition("\0")
        if len(name) > max_length or "\0" in end or (end and end <= first):
            raise InvalidError(
                f"rules: {RANGES} {name[:64]!a} is no range: write its first key, \\u0000 and what comes behind it"
            )
        if level not in RANGE_LEVELS:
            _level(level, f"{RANGES} {name[:64]!a}", RANGE_LEVELS)
        ranges.append((first, end if open_end else f"{first}\0", level))
    return tuple(map(KeyRange._make, ranges))


def _level[L: (Level, RangeLevel)](value: object, place: str, levels: tuple[L, ...]) -> L:
    for level in levels:
        if value == level:
            return level
    raise InvalidError(f"rules: {place} must be one of {', '.join(levels)}")
