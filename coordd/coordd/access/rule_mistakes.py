"""Refuse rules that are well-formed, but would not do what they say.

These checks apply only to rules that someone is writing. Stored, imported and restored policies keep
their meaning, so the state machine and the parsers never call them.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from coordd.access.consul_rules import Translated
from coordd.access.rules import LEVELS, RANGES, Level
from coordd.errors import InvalidError

_MAX_NAMES, _MAX_NAME_LENGTH = 8, 128


class IneffectiveRuleError(InvalidError):
    """A rule would have no effect on the names that its author means."""


class LeadingSlashError(IneffectiveRuleError):
    """A rule restricts /a, but its author probably means the key a."""


def check_denials(translated: Translated) -> None:
    """Raise IneffectiveRuleError if a denial has an unknown type or a wildcard. Consul's API checks only this."""
    if translated.unknown_denials:
        names = _listed(translated.unknown_denials)
        raise IneffectiveRuleError(f"unknown rule types would deny nothing: {names}; correct or remove them")
    _check_wildcards(translated.rules, ("deny",))


def check_rules(translated: Translated, *, keep_slash: bool = False) -> None:
    """Raise IneffectiveRuleError for any likely mistake. With `keep_slash`, a key's leading slash is none."""
    if translated.mistakes:
        names = _listed(translated.mistakes)
        raise IneffectiveRuleError(f"unknown or overridden rules would have no effect: {names}; correct or remove them")
    _check_wildcards(translated.rules, LEVELS)
    if not keep_slash:
        _check_slashes(json.loads(translated.rules))


def ignored_note(translated: Translated) -> str:
    """Return a note on the parts that `check_rules` accepts and coordd ignores, or "" if there are none."""
    return f"these rules have no effect in coordd: {_listed(translated.ignored)}" if translated.ignored else ""


def _check_wildcards(rules: str, levels: Sequence[Level]) -> None:
    """Refuse a name that ends in *, unless a prefix rule already does what the wildcard would."""
    parts = json.loads(rules)
    for part, names in parts.items():
        if part == RANGES or not isinstance(names, dict):
            continue
        prefix_part = f"{part.removesuffix('_prefix')}_prefix"
        for name, level in names.items():
            prefix = name.rstrip("*")
            if prefix != name and level in levels and parts.get(prefix_part, {}).get(prefix) != level:
                raise IneffectiveRuleError(
                    f'the * in {part} "{_shown(name)}" is not a wildcard; '
                    f'to match a prefix, write {prefix_part} "{_shown(prefix)}"'
                )


def _check_slashes(parts: Mapping[str, Any]) -> None:
    """Refuse a rule for /a if it restricts access, and the policy leaves the key a open.

    A denial within the policy's own grant for a prefix with a slash is meant for etcd's keys.
    """
    prefixes = parts.get("key_prefix", {})
    for part in ("key", "key_prefix"):
        names = parts.get(part, {})
        for name, level in names.items():
            if not name.startswith("/") or level == "write" or name[1:] in names:
                continue
            if (stripped_level := next(_prefix_levels(prefixes, name[1:]), None)) is None:
                is_open = level == "deny" and set(_prefix_levels(prefixes, name)) <= {"deny"}
            else:
                is_open = stripped_level == "write" or (level == "deny" and stripped_level != "deny")
            if is_open:
                stripped = _shown(name[1:])
                raise LeadingSlashError(
                    f'{part} "{_shown(name)}" does not restrict "{stripped}", which is the name that Consul\'s clients '
                    f'use; remove the slash, or add a rule for "{stripped}"'
                )


def _prefix_levels(prefixes: Mapping[str, Level], name: str) -> Iterator[Level]:
    """Yield the levels of the prefixes that match a name, from the longest to the shortest."""
    return (prefixes[name[:end]] for end in range(len(name), -1, -1) if name[:end] in prefixes)


def _listed(names: Sequence[str]) -> str:
    return ", ".join(map(_shown, names[:_MAX_NAMES]))


def _shown(name: str) -> str:
    return name[:_MAX_NAME_LENGTH].encode(errors="replace").decode()
