"""The rules of a policy, as JSON text.

    {"key": {"app/config": "read"},  "key_prefix": {"app/": "write", "app/secret/": "deny"},
     "service": {"web": "write"},    "service_prefix": {"": "read"},
     "node": {…}, "node_prefix": {…}, and the same for session, lock, agent, event and query,
     "operator": "read", "acl": "read", "keyring": "read", "mesh": "read", "peering": "read"}

Every part is optional. `<resource>` is for a single name, `<resource>_prefix` for all names that
begin like this. Sessions and agents have the names of their nodes.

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

import json
from typing import Literal, NamedTuple, TypeAlias, TypeVar

import msgspec

from coordd.errors import InvalidError

Level: TypeAlias = Literal["read", "list", "write", "deny"]
RangeLevel: TypeAlias = Literal["read", "write-only", "write"]
L = TypeVar("L", Level, RangeLevel)

LEVELS: tuple[Level, ...] = ("read", "list", "write", "deny")
"""The levels from weak to strong. Of several rules for the same name the strongest counts."""
PLAIN_LEVELS: tuple[Level, ...] = ("read", "write", "deny")
"""The levels of all resources except keys. Only keys may have the level `list`."""
RESOURCES = ("service", "node", "key", "session", "lock", "agent", "event", "query")
"""Resources whose rules are for names."""
WHOLES = ("operator", "acl", "keyring", "mesh", "peering")
"""Resources without names. A token with acl:write can grant itself every other permission."""
MAX_RULES_LENGTH = 64 * 1024
_MAX_NAME_LENGTH = 512

RANGES = "key_range"
RANGE_LEVELS: tuple[RangeLevel, ...] = ("read", "write-only", "write")

_PREFIX = "_prefix"
_shape = msgspec.json.Decoder(dict[str, str | dict[str, str]])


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


def parse_rules(text: str, form: Form = PRESENT_FORM) -> Rules:
    """Decode the rules of a policy. Raises: InvalidError, which names the place of the mistake."""
    if len(text) > MAX_RULES_LENGTH:
        raise InvalidError(f"rules are longer than {MAX_RULES_LENGTH} characters")
    try:
        _shape.decode(text)  # decode it first, because this limits the nesting; `json.loads` then finds repeated names
        parts = json.loads(text, object_pairs_hook=_unique)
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


def with_acl_read(text: str) -> str:
    """Convert rules from feature level 1, where `operator` included lists of tokens and policies."""
    if "operator" not in text and "\\" not in text:  # spares parsing; an escape could spell the word
        return text
    rules = parse_rules(text)
    if rules.whole.get("operator") not in ("read", "write") or "acl" in rules.whole:
        return text
    return json.dumps(json.loads(text) | {"acl": "read"}, ensure_ascii=False)


def _levels(value: object, part: str, form: Form) -> dict[str, Level]:
    if not isinstance(value, dict):
        raise InvalidError(f"rules: {part} must map names to levels")
    for name in value:
        if len(name) > _MAX_NAME_LENGTH:
            raise InvalidError(f"rules: a name in {part} is longer than {_MAX_NAME_LENGTH} characters")
    return {name: _level(level, f"{part} {name!a}", form.levels_of(part)) for name, level in value.items()}


def _ranges(value: object) -> tuple[KeyRange, ...]:
    if not isinstance(value, dict):
        raise InvalidError(f"rules: {RANGES} must map ranges to levels")
    ranges = []
    for name, wanted in value.items():
        first, open_end, end = name.partition("\0")
        if len(name) > 2 * _MAX_NAME_LENGTH or "\0" in end or (end and end <= first):
            raise InvalidError(
                f"rules: {RANGES} {name[:64]!a} is no range: write its first key, \\u0000 and what comes behind it"
            )
        level = _level(wanted, f"{RANGES} {name[:64]!a}", RANGE_LEVELS)
        ranges.append(KeyRange(first, end if open_end else f"{first}\0", level))
    return tuple(ranges)


def _level(value: object, place: str, levels: tuple[L, ...]) -> L:
    for level in levels:
        if value == level:
            return level
    raise InvalidError(f"rules: {place} must be one of {', '.join(levels)}")


def _unique(pairs: list[tuple[str, object]]) -> dict[str, object]:
    members = dict(pairs)
    if len(members) != len(pairs):
        raise ValueError("a name stands twice in one object")
    return members
