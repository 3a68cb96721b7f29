"""A cache of authorizers that is bounded in bytes, so that it grows with the number of tokens in use.

Tokens with the same rules share one set of merged rules, and each policy is parsed once for all
tokens.
"""

from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from coordd.access.authorizer import Authorizer, Default
from coordd.access.builtin import ANONYMOUS
from coordd.access.rules import Rules, parse_rules
from coordd.lru import LruCache
from coordd.messages.results import TokenRules

MAX_BYTES = 128 << 20
"""Enough for about 20,000 agents with a token each."""
_PARSED_DIVISOR = 16
"""This fraction of the limit is for parsed policies."""
_TOKEN_BYTES, _RULE_SET_BYTES, _RULE_BYTES = 768, 2_560, 160
"""Approximate memory of an entry, of rules without content, and of one rule without its name."""

_RuleSetKey: TypeAlias = tuple[tuple[str, ...], bool, bool, Default]


class CachedToken(NamedTuple):
    rules: TokenRules
    authorizer: Authorizer
    resolved_at: float


@dataclass(slots=True)
class _RuleSet:
    policies: tuple[str, ...]
    authorizer: Authorizer
    users: int = 0


class AuthorizerCache:
    """Maps a token's secret, or a hash of it, to its permissions. The oldest entries are evicted."""

    def __init__(self, max_bytes: int = MAX_BYTES) -> None:
        self._max_bytes = max_bytes - max_bytes // _PARSED_DIVISOR
        self._parsed = LruCache[str, Rules](max_bytes // _PARSED_DIVISOR, lambda text, _: _size(text))
        self.clear()

    def get(self, key: str) -> CachedToken | None:
        return self._tokens.entries.get(key)

    def put(self, key: str, rules: TokenRules, now: float = 0.0) -> CachedToken:
        """Add or replace a token. Its authorizer stays the same object if its rules are unchanged.

        Raises: InvalidError if the rules can't be parsed.
        """
        shared = self._rule_sets.get(_key_of(rules))
        if shared is None:
            parsed = [self._parse(text) for text in rules.rules]
            authorizer = Authorizer(parsed, rules.management, rules.enabled, rules.default)
            shared = self._rule_sets[_key_of(rules)] = _RuleSet(rules.rules, authorizer)
            self._tokens.max_size -= _size(*rules.rules)
        shared.users += 1
        if (old := self._tokens.get(key)) is not None and old.rules == rules:
            entry = old._replace(resolved_at=now)
        else:
            authorizer = shared.authorizer.with_accessor(rules.accessor or ANONYMOUS)
            entry = CachedToken(replace(rules, rules=shared.policies), authorizer, now)
        self._tokens.put(key, entry)
        return entry

    def remove(self, key: str) -> None:
        self._tokens.pop(key)

    def _release_rules(self, key: str, entry: CachedToken) -> None:
        shared = self._rule_sets[_key_of(entry.rules)]
        shared.users -= 1
        if not shared.users:
            del self._rule_sets[_key_of(entry.rules)]
            self._tokens.max_size += _size(*shared.policies)

    def clear(self) -> None:
        """Remove all tokens. Parsed policies stay, because they are cached by their text."""
        self._tokens = LruCache[str, CachedToken](self._max_bytes, _token_size, self._release_rules)
        self._rule_sets: dict[_RuleSetKey, _RuleSet] = {}
        """The rules that tokens share. Their size is deducted from the limit of `_tokens`."""

    def _parse(self, text: str) -> Rules:
        if (parsed := self._parsed.get(text)) is None:
            self._parsed.put(text, parsed := parse_rules(text))
        return parsed


def _key_of(rules: TokenRules) -> _RuleSetKey:
    return rules.rules, rules.management, rules.enabled, rules.default


def _token_size(key: str, entry: CachedToken) -> int:
    return _TOKEN_BYTES + _string_size(key)


def _size(*policies: str) -> int:
    """Estimate the memory of these rules, as text and parsed. Each rule has a colon."""
    return _RULE_SET_BYTES + sum(2 * _string_size(text) + _RULE_BYTES * text.count(":") for text in policies)


def _string_size(text: str) -> int:
    """Return an upper bound that never changes. `sys.getsizeof` grows when a string is first encoded."""
    return len(text) if text.isascii() else 4 * len(text)
