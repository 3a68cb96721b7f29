"""Parsed policies, which all tokens in a process share.

`load_policy` returns the same object for the same text while an authorizer uses it. Large policies
are kept longer, so that they are not parsed again when a change invalidates their tokens.
"""

import threading
from hashlib import sha256
from string import ascii_lowercase, ascii_uppercase
from weakref import WeakValueDictionary

from coordd.access.name_table import NameTable, merge_levels
from coordd.access.rules import RESOURCES, Level, Rules, parse_stored_rules
from coordd.lru import LruCache

FOLDED = frozenset(("service", "node", "session", "agent", "query"))
"""Resources in whose names upper and lower case are the same."""
TO_LOWER = str.maketrans(ascii_uppercase, ascii_lowercase)
LARGE_LENGTH = 8 * 1024
"""Longer policies are counted once for all tokens, and are left out of responses where possible."""
_RECENT_BYTES = 32 << 20
_POLICY_BYTES, _TABLE_BYTES, _RULE_BYTES, _RANGE_BYTES = 768, 768, 128, 512
"""Approximate memory, without names and with all indexes."""


class Policy:
    __slots__ = ("__weakref__", "_digest", "size", "tables", "text", "whole")

    def __init__(self, rules: Rules, text: str = "") -> None:
        self.text = text
        self.whole = rules.whole
        self.tables = {
            resource: NameTable(
                _folded(resource, rules.exact.get(resource, {})),
                _folded(resource, rules.prefix.get(resource, {})),
                rules.ranges if resource == "key" else (),
            )
            for resource in RESOURCES
            if rules.exact.get(resource) or rules.prefix.get(resource) or (resource == "key" and rules.ranges)
        }
        names = (5 if rules.ranges else 2) * string_size(text)
        entries = _RULE_BYTES * sum(table.rule_count for table in self.tables.values()) + _RANGE_BYTES * len(
            rules.ranges
        )
        self.size = _POLICY_BYTES + _TABLE_BYTES * len(self.tables) + entries + names
        """The approximate memory in bytes."""
        self._digest = ""

    @property
    def is_large(self) -> bool:
        return len(self.text) > LARGE_LENGTH

    @property
    def digest(self) -> str:
        self._digest = self._digest or sha256(self.text.encode()).hexdigest()[:32]
        return self._digest


_lock = threading.Lock()
_in_use = WeakValueDictionary[str, Policy]()
_recent = LruCache[str, Policy](_RECENT_BYTES, lambda _, policy: policy.size)


def load_policy(text: str) -> Policy:
    """Return the policy with these rules. Raises: InvalidError."""
    with _lock:
        policy = _in_use.get(text)
    policy = policy or Policy(parse_stored_rules(text), text)
    with _lock:
        _in_use[policy.text] = policy
        if policy.is_large:
            _recent.put(policy.text, policy)
    return policy


def with_acl_read(text: str) -> str:
    """Convert rules from feature level 1, where `operator` included lists of tokens and policies."""
    if "operator" not in text and "\\" not in text:  # spares parsing; an escape could spell the word
        return text
    whole = load_policy(text).whole
    if whole.get("operator") not in ("read", "write") or "acl" in whole:
        return text
    return text.rstrip().removesuffix("}") + ', "acl": "read"}'


def string_size(text: str) -> int:
    """Return an upper bound that never changes. `sys.getsizeof` grows when a string is first encoded."""
    return len(text) if text.isascii() else 4 * len(text)


def _folded(resource: str, levels: dict[str, Level]) -> dict[str, Level]:
    if resource not in FOLDED or (names := "".join(levels)) == names.lower():
        return levels
    folded: dict[str, Level] = {}
    lowered = map(str.lower, levels) if names.isascii() else (name.translate(TO_LOWER) for name in levels)
    merge_levels(folded, zip(lowered, levels.values(), strict=True))
    return folded
