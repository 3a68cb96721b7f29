"""Refuse rules that are well-formed, but would not do what they say.

These checks apply only to rules that someone is writing. Stored, imported and restored policies keep
their meaning, so the state machine and the parsers never call them.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from coordd.access.consul_rules import Translated
from coordd.access.rules import LEVELS, RANGES, RESOURCES, Level
from coordd.errors import InvalidError

_MAX_NAMES, _MAX_NAME_LENGTH = 8, 128
_PATTERN = re.compile(r"\*|(?<![^/])\+(?![^/])|\$\{|\{\{")
"""A wildcard, Vault's wildcard for one path segment, or the start of a template's variable."""
_MAY_BE_UNNAMED = ("session", "query")


class IneffectiveRuleError(InvalidError):
    """A rule would have no effect on the names that its author means."""


class LeadingSlashError(IneffectiveRuleError):
    """A rule restricts /a, but its author probably means the key a."""


class LiteralNameError(IneffectiveRuleError):
    """A rule matches its name literally, but its author probably means a pattern or a prefix."""


def check_denials(translated: Translated) -> None:
    """Raise IneffectiveRuleError if a denial has an unknown type or a wildcard. Consul's API checks only this."""
    if translated.unknown_denials:
        names = _listed(translated.unknown_denials)
        raise IneffectiveRuleError(f"unknown rule types would deny nothing: {names}; correct or remove them")
    if mistake := next(_final_wildcards(json.loads(translated.rules), ("deny",)), None):
        raise IneffectiveRuleError(mistake)


def check_rules(translated: Translated) -> None:
    """Raise IneffectiveRuleError for an unknown or overridden rule, a final *, or a misleading slash.

    A server checks its `[initial_acl]` so. A stricter check could stop a server whose settings have worked.
    """
    _check_words(translated)
    if mistake := next(_final_wildcards(json.loads(translated.rules), LEVELS), None):
        raise IneffectiveRuleError(mistake)
    _check_slashes(json.loads(translated.rules))


def check_strictly(
    translated: Translated, *, keep_slash: bool = False, literal_names: bool = False, stored_rules: str = "{}"
) -> None:
    """Raise IneffectiveRuleError for any likely mistake, as coordctl does.

    `keep_slash` accepts a key's leading slash. `literal_names` accepts all names that look like a pattern or a
    prefix, and without it only those of `stored_rules` are accepted.
    """
    _check_words(translated)
    if translated.lost_restrictions:
        raise IneffectiveRuleError(
            f"these rules would restrict nothing in coordd: {_listed(translated.lost_restrictions)}; "
            'write each denial at the top level and with a name, as in key_prefix "a/" { policy = "deny" }, or remove it'
        )
    if not literal_names:
        stored = set(_literal_names(stored_rules))
        if mistake := next((text for text in _literal_names(translated.rules) if text not in stored), None):
            raise LiteralNameError(mistake)
    if not keep_slash:
        _check_slashes(json.loads(translated.rules))


def check_beside_management(policy: str, rules: str) -> None:
    """Raise IneffectiveRuleError if a policy with these rules has a denial, which a management token ignores."""
    parts = json.loads(rules).values()
    if any(part == "deny" or (isinstance(part, dict) and "deny" in part.values()) for part in parts):
        raise IneffectiveRuleError(
            f"policy {policy} would deny nothing, because a management token may do everything; "
            "replace management with a policy that grants what the token needs"
        )


def ignored_note(translated: Translated) -> str:
    """Return a note on the parts that these checks accept and coordd ignores, or "" if there are none."""
    return f"these rules have no effect in coordd: {_listed(translated.ignored)}" if translated.ignored else ""


def _check_words(translated: Translated) -> None:
    if translated.mistakes:
        names = _listed(translated.mistakes)
        raise IneffectiveRuleError(f"unknown or overridden rules would have no effect: {names}; correct or remove them")


def _named_rules(parts: Mapping[str, Any]) -> Iterator[tuple[str, str, Level, Mapping[str, Level]]]:
    """Yield each rule's type, name and level, with the policy's prefix rules for the same resource."""
    for part, names in parts.items():
        if part != RANGES and isinstance(names, dict):
            prefixes = parts.get(_prefix_part(part), {})
            yield from ((part, name, level, prefixes) for name, level in names.items())


def _prefix_part(part: str) -> str:
    return f"{part.removesuffix('_prefix')}_prefix"


def _final_wildcards(parts: Mapping[str, Any], levels: Sequence[Level]) -> Iterator[str]:
    """Describe each name that ends in *, unless a prefix rule already does what the wildcard would."""
    for part, name, level, prefixes in _named_rules(parts):
        prefix = name.rstrip("*")
        if prefix != name and level in levels and prefixes.get(prefix) != level:
            yield (
                f'the * in {part} "{_shown(name)}" is not a wildcard; '
                f'to match a prefix, write {_prefix_part(part)} "{_shown(prefix)}"'
            )


def _literal_names(rules: str) -> Iterator[str]:
    """Describe each rule whose name matches literally, although it probably stands for other names.

    Apart from a final *, only restrictions count: a denial, or a rule that makes a part of a writable prefix read-only.
    """
    parts = json.loads(rules)
    yield from _final_wildcards(parts, LEVELS)
    for part, name, level, prefixes in _named_rules(parts):
        pattern = _PATTERN.search(name.rstrip("*"))
        is_prefix = part in RESOURCES and (name.endswith("/") if name else part not in _MAY_BE_UNNAMED)
        if level == "write" or not (pattern or is_prefix or name != name.strip()):
            continue
        enclosing = next(_prefix_levels(prefixes, name[: pattern.start()] if pattern else name), None)
        if level != "deny" and (enclosing != "write" or (name in prefixes and is_prefix)):
            continue
        rule = f'{part} "{_shown(name)}"'
        if pattern:
            yield f"the {pattern[0]} in {rule} matches only itself; write a rule for each name that you mean"
        elif not is_prefix:
            yield f"the name in {rule} begins or ends with white space; remove it"
        elif enclosing != "deny":
            yield f'{rule} matches only that exact name; to match a prefix, write {part}_prefix "{_shown(name)}"'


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
