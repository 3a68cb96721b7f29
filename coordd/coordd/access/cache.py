"""A cache of authorizers that is bounded in bytes, so that it grows with the number of tokens in use.

Tokens with the same rules share one authorizer. Large policies have a limit of their own, and count
once however many tokens have them. So they never evict a token that has only small ones.
"""

import random
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from coordd.access.authorizer import Authorizer, Default, authorizer_of
from coordd.access.builtin import ANONYMOUS
from coordd.access.policy import LARGE_LENGTH, Policy, load_policy, string_size
from coordd.errors import InvalidError
from coordd.lru import LruCache
from coordd.messages.results import TokenRules

MAX_BYTES = 128 << 20
"""Enough for about 18,000 agents with a token each. Large policies may take half as much again,
which is enough for about 25 with 10,000 rules each."""
MAX_KNOWN = 256
"""How many digests of policies a lookup names."""
_TOKEN_BYTES = 768
"""Approximate memory of an entry."""
_OMITTED = "#"
"""Precedes the digest that stands for a policy in `TokenRules.rules`."""

_RuleSetKey: TypeAlias = tuple[tuple[str, ...], bool, bool, Default]


class LargePolicies[K: Hashable]:
    """Counts the large policies of a cache's tokens, and selects the tokens that must be evicted."""

    def __init__(self, max_bytes: int) -> None:
        self.size = 0
        self._max_bytes = max_bytes
        self._tokens: dict[Policy, dict[K, None]] = {}
        self._random = random.Random(0)  # noqa: S311  no secret

    def add(self, key: K, authorizer: Authorizer) -> None:
        for policy in authorizer.large_policies:
            if policy not in self._tokens:
                self.size += policy.size
            self._tokens.setdefault(policy, {})[key] = None

    def remove(self, key: K, authorizer: Authorizer) -> None:
        for policy in authorizer.large_policies:
            del self._tokens[policy][key]
            if not self._tokens[policy]:
                del self._tokens[policy]
                self.size -= policy.size

    def victims(self, keep: K) -> list[K]:
        """Return the tokens of one policy that `keep` lacks, or none if all policies fit.

        The choice is random. With LRU, policies that are used in turn would all be evicted before
        their next use, as soon as there is one too many.
        """
        if self.size <= self._max_bytes:
            return []
        candidates = [tokens for tokens in self._tokens.values() if keep not in tokens]
        return list(self._random.choice(candidates)) if candidates else []

    def known(self) -> dict[str, str]:
        """Return the rules by their digests, for `ResolveToken.known` and `with_known`."""
        return {policy.digest: policy.text for policy in list(self._tokens)[-MAX_KNOWN:]}


def without_known(rules: TokenRules, digests: Iterable[str]) -> TokenRules:
    """Replace each large policy that the receiver has with its digest."""
    known = frozenset(digests)

    def shortened(text: str) -> str:
        digest = load_policy(text).digest if len(text) > LARGE_LENGTH else ""
        return _OMITTED + digest if digest and digest in known else text

    return replace(rules, rules=tuple(map(shortened, rules.rules))) if known else rules


def with_known(rules: TokenRules, known: Mapping[str, str]) -> TokenRules:
    """Reverse `without_known`. Raises: InvalidError."""
    try:
        texts = tuple(known[text[1:]] if text.startswith(_OMITTED) else text for text in rules.rules)
    except KeyError as error:
        raise InvalidError("the server omitted the rules of an unknown policy") from error
    return replace(rules, rules=texts)


class CachedToken(NamedTuple):
    rules: TokenRules
    authorizer: Authorizer
    resolved_at: float


@dataclass(slots=True)
class _RuleSet:
    authorizer: Authorizer
    policies: tuple[str, ...]
    users: int = 0


class AuthorizerCache:
    """Maps a token's secret, or a hash of it, to its permissions. The oldest entries are evicted."""

    def __init__(self, max_bytes: int = MAX_BYTES) -> None:
        self._max_bytes = max_bytes
        self.clear()

    def get(self, key: str) -> CachedToken | None:
        return self._tokens.entries.get(key)

    def put(self, key: str, rules: TokenRules, now: float = 0.0) -> CachedToken:
        """Add or replace a token. Its authorizer stays the same object if its rules are unchanged.

        Raises: InvalidError if the rules can't be parsed.
        """
        shared = self._rule_sets.get(_key_of(rules))
        if shared is None:
            authorizer = authorizer_of(rules)
            shared = _RuleSet(authorizer, authorizer.texts)
            self._rule_sets[_key_of(replace(rules, rules=shared.policies))] = shared
            self._tokens.max_size -= authorizer.size
        shared.users += 1
        if (old := self._tokens.pop(key)) is not None and old.rules == rules:
            entry = old._replace(resolved_at=now)
        else:
            authorizer = shared.authorizer.with_accessor(rules.accessor or ANONYMOUS)
            entry = CachedToken(replace(rules, rules=shared.policies), authorizer, now)
        self.large.add(key, entry.authorizer)
        self._tokens.put(key, entry)
        while victims := self.large.victims(keep=key):
            for victim in victims:
                self._tokens.pop(victim)
        return entry

    def remove(self, key: str) -> None:
        self._tokens.pop(key)

    def _release_rules(self, key: str, entry: CachedToken) -> None:
        self.large.remove(key, entry.authorizer)
        shared = self._rule_sets[_key_of(entry.rules)]
        shared.users -= 1
        if not shared.users:
            del self._rule_sets[_key_of(entry.rules)]
            self._tokens.max_size += shared.authorizer.size

    def clear(self) -> None:
        self._tokens = LruCache[str, CachedToken](self._max_bytes, _token_size, self._release_rules)
        self._rule_sets: dict[_RuleSetKey, _RuleSet] = {}
        """The rules that tokens share. Their size is deducted from the limit of `_tokens`."""
        self.large = LargePolicies[str](self._max_bytes // 2)


def _key_of(rules: TokenRules) -> _RuleSetKey:
    return rules.rules, rules.management, rules.enabled, rules.default


def _token_size(key: str, entry: CachedToken) -> int:
    return _TOKEN_BYTES + string_size(key)
