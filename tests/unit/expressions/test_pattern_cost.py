"""What compiling and searching cost in the package `regex`, against the prediction."""

import random
import re
import sys
from contextlib import suppress

import pytest
import regex

from coordd import limits
from coordd.access.logins import SELECTOR_SHAPE, Identity, bound
from coordd.errors import InvalidError
from coordd.expressions import patterns
from coordd.expressions.filters import compile_expression
from coordd.expressions.pattern_cost import source_of
from coordd.expressions.pattern_syntax import translate
from coordd.expressions.patterns import CompileBudget, Pattern, compile_pattern
from coordd.limits.limit import KIB, MIB
from coordd.lru import SharedCache
from coordd.messages.acl_query import BindingRuleInfo
from tests.support.costs import measured, memory_cap

ATOMS = ("a", "b", "ab" * 20, ".", r"\b", r"\W", r"[\W\D\pL]", "[a-c]", "(?i:k)", "$", "(?=a)", "(?<!b)", "()")
REPEATS = ("", "", "", "?", "*", "+", "+?", "{2}", "{3,}", "{0,9}", "{12}")


def random_pattern(rng: random.Random, depth: int = 3) -> str:
    def item() -> str:
        is_group = depth and rng.random() < 0.5
        atom = f"({rng.choice(('', '?:'))}{random_pattern(rng, depth - 1)})" if is_group else rng.choice(ATOMS)
        return atom + rng.choice(REPEATS)

    return rng.choice(("", "", "|")).join(item() for _ in range(rng.randint(1, 3)))


def test_predicted_memory_is_an_upper_bound() -> None:
    rng, checked = random.Random(1), 0
    for _ in range(200):
        text = random_pattern(rng)
        with memory_cap(), suppress(InvalidError):
            pattern = Pattern(text)
            assert sys.getsizeof(pattern._compiled) < pattern.memory, text
            checked += 1
    assert checked > 100


def test_barriers_change_no_result() -> None:
    rng, matched = random.Random(2), 0
    for _ in range(200):
        text = random_pattern(rng, 1)
        plain = regex.compile("".join(part.text for part in translate(text)), cache_pattern=False)
        pattern = Pattern(text, 10)
        for subject in ("", "ab" * 41, "a-K b", "ba c"):
            match = plain.search(subject)
            assert pattern.groups(subject) == ((match[0], *match.groups("")) if match else ()), (text, subject)
            matched += match is not None
    assert matched > 200


@pytest.mark.parametrize("unit", ["a", "[a]", "a{1}", "(?:a)"])
def test_long_literal_is_split(unit: str) -> None:
    """For a literal of 1,000 letters, `regex` would hold the GIL for 0.3 s whatever the timeout."""
    pieces = re.split(r"\(\?!.*?\)", source_of(unit * 200).text)
    assert max(piece.count("a") for piece in pieces) == 64


def test_pattern_beyond_the_budget_is_not_compiled_and_stays_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    budget = CompileBudget(limits.EVENT_PATTERNS)
    budget.compile(r"\w{1000}\w{1000}")
    with monkeypatch.context() as patch:
        patch.setattr(regex, "compile", None)
        with pytest.raises(InvalidError, match="an event's filters"):
            budget.compile(r"\w{1000}over")
    assert compile_pattern(r"\w{1000}over").matches("a" * 1000 + "over")


@pytest.mark.slow
@pytest.mark.parametrize("form", ["x{0}", "x{0}[", r"x{0}\p{{unknown}}"], ids=["valid", "invalid", "refused by regex"])
def test_many_patterns_retain_only_the_cache(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(patterns, "_cache", SharedCache(KIB))
    for numbers in (range(3), range(3, 63)):  # in the first round, Python allocates what profiling needs
        with measured() as cost:
            for number in numbers:
                with suppress(InvalidError):
                    compile_pattern("[" + "界" * 40 + "]" + form.format(number))
    assert cost.retained < 20 * KIB


def test_search_leaves_no_buffers_with_the_pattern() -> None:
    pattern, text = Pattern("((((((((((a))))))))))*", 10), "a" * 8000
    with measured() as cost:
        assert pattern.matches(text)
    assert cost.retained < 32 * KIB < MIB < cost.peak


@pytest.mark.slow
def test_many_filters_retain_only_the_caches() -> None:
    compile_expression("value.a == b", SELECTOR_SHAPE)
    with measured() as cost:
        for number in range(25):
            compile_expression(f"value.a matches `a{{999}}b{{999}}c{{999}}d{{999}}{number}`", SELECTOR_SHAPE)
    assert cost.retained < 8 * MIB


@pytest.mark.parametrize(
    "selector", ["value.team matches `^(a|aa)+$`", " or ".join([r"value.team not matches `\w{1000}`"] * 10)], ids=len
)
def test_binding_rule_beyond_a_limit_binds_nothing_and_leaves_the_others(selector: str) -> None:
    rules = [
        BindingRuleInfo(name, "m", "policy", name, text, "", 1, 1)
        for name, text in (("odd", selector), ("plain", "value.team matches `^a`"))
    ]
    assert bound(rules, Identity({"team": "a" * 100 + "b"}, {}), "dc1").grants.policies == ("plain",)
