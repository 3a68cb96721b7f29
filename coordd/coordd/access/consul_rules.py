"""Translating Consul's rules, in HCL or JSON, into the form of `rules.py`.

    key_prefix "app/" { policy = "write" }
    operator = "read"

becomes `{"key_prefix": {"app/": "write"}, "operator": "read"}`.

As in Consul, unknown words are accepted and have no effect, so that policies for a newer Consul can
be read. `Translated` lists such words, and `rule_mistakes.py` decides which ones a write may have.

Words and levels may be in upper or lower case. A block may be an object or a list of objects. If a
name has several rules, the strongest counts. If one rule has `policy` twice, the last counts; of
`policy` and `Policy`, the first spelling counts. If a rule without a name, such as `operator`, is
repeated, the last counts.

A lock is held by a session. So a policy that may write a lock and has no rule for sessions gets
`session "@own"`. Stored policies are never translated again, so they gain nothing by an upgrade.
"""

import json
from collections.abc import Iterator
from typing import Any, NamedTuple

from coordd import limits
from coordd.access.rules import (
    LEVELS,
    OWN_SESSIONS,
    PLAIN_LEVELS,
    PRESENT_FORM,
    RESOURCES,
    WHOLES,
    Level,
    TooManyRulesError,
    check_size,
    parse_rules,
    parse_stored_rules,
)
from coordd.errors import InvalidError
from coordd.settings.hcl import Repeated, read_hcl, read_json

_FAILED = "Failed to parse ACL rules: "
_RULE_FIELDS = ("policy", "intentions")
_REPEATABLE = (*_RULE_FIELDS, *WHOLES)
_CONSUL_TYPES = ("identity", "namespace", "partition")
_CONSUL_FIELDS = ("sentinel",)
"""Like `_CONSUL_TYPES`, these words belong to features of Consul that coordd lacks."""


class UnknownLevelError(InvalidError):
    """The rules are well-formed, but one has a level that its resource does not have."""


class Translated(NamedTuple):
    rules: str
    """The rules as JSON text, in the form of `rules.py`."""
    ignored: tuple[str, ...] = ()
    """The parts of the text that have no effect."""
    mistakes: tuple[str, ...] = ()
    """The ignored parts that Consul does not know either, or that a weaker repetition overrides."""
    unknown_denials: tuple[str, ...] = ()
    """The mistakes that are unknown words, and contain a denial."""
    lost_restrictions: tuple[str, ...] = ()
    """The other parts that are meant to restrict access, and don't."""


class _Ignored(NamedTuple):
    name: str
    is_mistake: bool = False
    is_unknown_denial: bool = False
    restricts: bool = False


def translate_rules(text: str) -> Translated:
    """Translate Consul's rules. Raises: InvalidError, with Consul's text if programs look for that."""
    try:
        check_size(text)
    except InvalidError as error:
        raise InvalidError(f"{_FAILED}{error.text}") from None
    merged: dict[str, Any] = {}
    ignored: list[_Ignored] = []
    nameless: list[str] = []
    for written, value in _document(text).items():
        part = written.lower()
        if part in WHOLES:
            last = value[-1] if isinstance(value, Repeated) else value
            earlier = merged.get(part)
            if last:
                merged[part] = _level(part, last)
            if isinstance(value, Repeated) or (last and earlier):
                ignored.append(_repeated(f"all but the last {part}", [earlier, value], merged.get(part)))
        elif part.removesuffix("_prefix") in RESOURCES:
            names = merged.setdefault(part, {})
            for name, rule in _named_rules(part, value):
                if part.startswith("service") and (intentions := _field(rule, "intentions")):
                    _level(f"{part} intentions", intentions)
                level = _level(part, _field(rule, "policy"))
                ignored += _ignored_fields(part, rule, level)
                if name.lower() == "policy" and isinstance(rule, str) and level == "deny":
                    nameless.append(f"{part} without a name")
                names[name] = max(names[name], level, key=LEVELS.index) if name in names else level
        elif part.removesuffix("_prefix") in _CONSUL_TYPES:
            ignored.append(_Ignored(written, restricts="deny" in _strings_in(value)))
        else:
            ignored.append(_unknown(written, value))
    return Translated(
        with_own_sessions(json.dumps(merged, ensure_ascii=False, sort_keys=True)),
        tuple(dict.fromkeys(item.name for item in ignored)),
        tuple(dict.fromkeys(item.name for item in ignored if item.is_mistake)),
        tuple(dict.fromkeys(item.name for item in ignored if item.is_unknown_denial)),
        tuple(dict.fromkeys((*(item.name for item in ignored if item.restricts), *nameless))),
    )


def with_own_sessions(text: str) -> str:
    """Validate rules in the form of `rules.py`, and add `session "@own"` if their locks need it.
    Raises: InvalidError."""
    rules = parse_rules(text, PRESENT_FORM)
    parts = rules.exact, rules.prefix
    writes_lock = any("write" in part.get("lock", {}).values() for part in parts)
    if not writes_lock or any(part.get("session") for part in parts):
        return text
    text = json.dumps(json.loads(text) | {"session": {OWN_SESSIONS: "write"}}, ensure_ascii=False, sort_keys=True)
    parse_rules(text, PRESENT_FORM)  # the added rule counts against the limits
    return text


def rules_of(text: str) -> str:
    """Return rules in the form of `rules.py`, whichever of the two forms they have. Raises: InvalidError."""
    return read_rules(text).rules


def read_rules(text: str) -> Translated:
    """Return the result of `rules_of`, with the parts of the text that have no effect."""
    try:
        return Translated(with_own_sessions(text))
    except InvalidError as error:
        if isinstance(error, TooManyRulesError) and _is_native(text):
            raise
        return translate_rules(text)


def _is_native(text: str) -> bool:
    try:
        parse_stored_rules(text)
    except InvalidError:
        return False
    return True


def _document(text: str) -> dict[str, Any]:
    if not text.strip():
        return {}
    as_json = text.lstrip().startswith("{")
    try:
        return dict(
            read_json(text, _collect_duplicates)
            if as_json
            else read_hcl(text, symbols=limits.POLICY_SYMBOLS, repeatable=_REPEATABLE)
        )
    except ValueError as error:
        raise InvalidError(f"{_FAILED}{error}") from error


def _collect_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Keep all values of a name that is repeated in a JSON object, as HCL does with several blocks."""
    if len(merged := dict(pairs)) == len(pairs):
        return merged
    by_name: dict[str, list[Any]] = {}
    for name, value in pairs:
        by_name.setdefault(name, []).append(value)
    return {name: _joined(name, values) if values[1:] else values[0] for name, values in by_name.items()}


def _joined(name: str, values: list[Any]) -> list[Any]:
    if name in _REPEATABLE and all(isinstance(value, str) for value in values):
        return Repeated(values)
    return [block for value in values for block in _blocks(value)]


def _blocks(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _named_rules(part: str, value: object) -> Iterator[tuple[str, object]]:
    """Yield the names and rules under one word, which may be a list of blocks or one object."""
    for block in _blocks(value):
        if not isinstance(block, dict):
            raise InvalidError(f"{_FAILED}{part} needs a name and a block with its policy")
        for name, rules in block.items():
            yield from ((name, rule) for rule in _blocks(rules))


def _ignored_fields(part: str, rule: object, level: Level) -> Iterator[_Ignored]:
    seen = set()
    for field, value in rule.items() if isinstance(rule, dict) else ():
        word = field.lower()
        if word in _CONSUL_FIELDS:
            yield _Ignored(f"{field} inside {part}", restricts=any(_strings_in(value)))
        elif word not in _RULE_FIELDS:  # a misplaced brace nests a rule in another
            yield _unknown(f"{field} inside {part}", value)
        elif word in seen or isinstance(value, Repeated):
            yield _repeated(f"repeated {field} inside {part}", value if word == "policy" else None, level)
        seen.add(word)


def _unknown(name: str, value: object) -> _Ignored:
    return _Ignored(name, is_mistake=True, is_unknown_denial="deny" in _strings_in(value))


def _repeated(name: str, values: object, effective: Level | None) -> _Ignored:
    stronger = LEVELS[LEVELS.index(effective) + 1 :] if effective else LEVELS
    return _Ignored(name, is_mistake=not _strings_in(values).isdisjoint(stronger))


def _strings_in(value: object) -> set[str]:
    """Return the string values at any depth in lower case, without the names of blocks."""
    strings, pending = set(), [value]
    while pending:
        item = pending.pop()
        if isinstance(item, str):
            strings.add(item.lower())
        elif isinstance(item, dict | list):
            pending += item.values() if isinstance(item, dict) else item
    return strings


def _field(rule: object, name: str) -> object:
    """Return a field of a rule such as `{ policy = "read" }`, or the level itself."""
    if not isinstance(rule, dict):
        return rule if name == "policy" else ""
    return next((value for written, value in rule.items() if written.lower() == name), "")


def _level(what: str, given: object) -> Level:
    given = given[-1] if isinstance(given, Repeated) else given
    fitting = LEVELS if what.removesuffix("_prefix") == "key" else PLAIN_LEVELS
    for level in fitting:
        if isinstance(given, str) and given.lower() == level:
            return level
    raise UnknownLevelError(f"Invalid {what} policy: {str(given)[:64]!r} is none of {', '.join(fitting)}")
