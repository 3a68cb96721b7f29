"""Long lists put together from their pages."""

import pytest

from coordd.client.pages import Pages
from coordd.errors import InvalidError
from coordd.messages.client import ReadResult
from coordd.messages.query import Checks, Keys, KvList, ListChecks, ListNodes, Nodes, QueryResult


def page(keys: str, following: str = "", index: int = 7, filtered: bool = False) -> ReadResult:
    return ReadResult(index, Keys(tuple(keys), following), filtered=filtered)


def keys(result: ReadResult) -> str:
    assert isinstance(result.value, Keys)
    return "".join(result.value.keys)


def test_pages_are_joined() -> None:
    pages = Pages(KvList("", keys_only=True))
    assert pages.query == KvList("", keys_only=True, after="")
    pages.add(page("ab", "b"))
    assert pages.query == KvList("", keys_only=True, after="b")
    pages.add(page("bc"))
    assert pages.complete
    assert (keys(pages.result), pages.result.index) == ("abc", 7)


@pytest.mark.parametrize("value", [Nodes(()), Keys(("all",))])
def test_one_answer_is_enough(value: QueryResult) -> None:
    """Of a short list, and of a server that does not know pages."""
    pages = Pages(ListNodes() if isinstance(value, Nodes) else KvList("", keys_only=True))
    pages.add(ReadResult(3, value))
    assert pages.complete
    assert pages.result == ReadResult(3, value)


def test_what_changed_meanwhile_is_asked_for_again_and_then_at_once() -> None:
    pages = Pages(KvList("", keys_only=True))
    for index in (10, 20):
        assert pages.query == KvList("", keys_only=True, after="")
        pages.add(page("a", "a", index))
        pages.add(page("b", index=index + 1))
        assert not pages.complete
    assert pages.query == KvList("", keys_only=True)
    with pytest.raises(InvalidError, match="other"):
        Pages(KvList("")).refused(InvalidError("other"))
    pages.refused(InvalidError("more than 4 MiB of keys begin so"))
    assert pages.complete
    assert (keys(pages.result), pages.result.index) == ("ab", 20)


def test_single_results_and_very_long_lists_are_requested_once() -> None:
    checks = Pages(ListChecks())
    checks.add(ReadResult(1, Checks((), "n1")))
    checks.add(ReadResult(2, Checks(())))
    assert checks.complete
    keys = Pages(KvList("", keys_only=True))
    for number in range(9):
        assert not keys.complete
        keys.add(page("a", "a" if number < 8 else "", number))
    assert keys.complete


def test_indexes_of_a_restricted_token_are_not_compared() -> None:
    pages = Pages(KvList("", keys_only=True))
    pages.add(page("a", "a", 10, filtered=True))
    pages.add(page("b", "", 11, filtered=True))
    assert pages.complete
    assert pages.result.filtered
