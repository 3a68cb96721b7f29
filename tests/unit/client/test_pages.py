"""Tests how long lists are assembled from pages."""

import pytest
from msgspec.structs import replace

from coordd.client.recipes.pages import Pages
from coordd.errors import ConflictError, InvalidError
from coordd.messages.client import Consistency, ReadResult
from coordd.messages.query import Checks, Keys, KvList, KvPair, KvPairs, ListChecks, ListNodes, Nodes, QueryResult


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
def test_single_reply_completes_the_list(value: QueryResult) -> None:
    """A short list arrives in one reply, and so does any list from a server without pagination."""
    pages = Pages(ListNodes() if isinstance(value, Nodes) else KvList("", keys_only=True))
    pages.add(ReadResult(3, value))
    assert pages.complete
    assert pages.result == ReadResult(3, value)


def test_checks_are_not_read_again() -> None:
    checks = Pages(ListChecks())
    checks.add(ReadResult(1, Checks((), "n1")))
    checks.add(ReadResult(2, Checks(())))
    assert checks.complete


def test_filtered_checks_get_the_newest_index_of_an_earlier_pass() -> None:
    checks = Pages(ListChecks())
    for index, following in (1, "n1"), (5, ""), (1, "n1"), (9, ""):
        assert not checks.complete
        checks.add(ReadResult(index, Checks((), following), filtered=True))
    assert (checks.complete, checks.result.index) == (True, 5)


def test_error_of_a_page_is_raised() -> None:
    with pytest.raises(InvalidError, match="other"):
        Pages(KvList("")).refused(InvalidError("other"))


class Bank:
    """A server with one account per page. Before each of its first `transfers` replies, one
    transaction moves money from the first account to the last."""

    def __init__(self, accounts: int, transfers: int, *, filtered: bool, fits: bool) -> None:
        self.pairs = [KvPair(f"{number:02}", b"0", 0, 1, 1, 0, 1) for number in range(accounts)]
        self.index, self.transfers, self.filtered, self.fits = 1, transfers, filtered, fits

    def _reply(self, query: KvList) -> QueryResult:
        if self.index <= self.transfers:
            self.index += 1
            for at, amount in (0, -self.index), (-1, self.index):
                self.pairs[at] = replace(self.pairs[at], value=b"%d" % amount, modify_index=self.index)
        if query.only_index:
            return Keys((f"{len(self.pairs)} {self.index}",))
        if query.after is not None:
            first, *rest = (pair for pair in self.pairs if pair.key > query.after)
            return KvPairs((first,), first.key if rest else "")
        if not self.fits:
            raise InvalidError("too large")
        return KvPairs(tuple(self.pairs))

    def balances(self, consistency: Consistency = "default") -> list[int]:
        pages = Pages(KvList(""), consistency)
        while not pages.complete:
            assert isinstance(pages.query, KvList)
            try:
                value = self._reply(pages.query)
            except InvalidError as error:
                pages.refused(error)
            else:
                pages.add(ReadResult(self.index, value, filtered=self.filtered))
        assert isinstance(pages.result.value, KvPairs)
        return [int(pair.value) for pair in pages.result.value.pairs]


@pytest.mark.parametrize("filtered", [False, True])
@pytest.mark.parametrize("accounts", [2, 20])
def test_list_that_keeps_changing_is_a_snapshot(accounts: int, filtered: bool) -> None:
    balances = Bank(accounts, 1000, filtered=filtered, fits=True).balances()
    assert (len(balances), sum(balances)) == (accounts, 0)


@pytest.mark.parametrize("filtered", [False, True])
@pytest.mark.parametrize("consistency", ["default", "consistent"])
def test_oversized_list_is_a_snapshot_once_it_stops_changing(consistency: Consistency, filtered: bool) -> None:
    balances = Bank(20, 5, filtered=filtered, fits=False).balances(consistency)
    assert (len(balances), sum(balances)) == (20, 0)


@pytest.mark.parametrize("filtered", [False, True])
@pytest.mark.parametrize("consistency", ["default", "consistent"])
def test_oversized_list_that_keeps_changing_fails_unless_stale(consistency: Consistency, filtered: bool) -> None:
    bank = Bank(20, 1000, filtered=filtered, fits=False)
    with pytest.raises(ConflictError, match="keep changing"):
        bank.balances(consistency)
    assert len(bank.balances("stale")) == 20


class BankWithoutVersion(Bank):
    """Refuses the version of the list, as a cluster does for a prefix that spans Raft groups."""

    def _reply(self, query: KvList) -> QueryResult:
        if query.only_index:
            raise InvalidError("no version")
        return super()._reply(query)


@pytest.mark.parametrize("transfers", [0, 5])
def test_filtered_list_without_a_version_is_a_snapshot_once_it_stops_changing(transfers: int) -> None:
    balances = BankWithoutVersion(20, transfers, filtered=True, fits=False).balances()
    assert (len(balances), sum(balances)) == (20, 0)


def test_filtered_list_without_a_version_that_keeps_changing_fails_unless_stale() -> None:
    bank = BankWithoutVersion(20, 1000, filtered=True, fits=False)
    with pytest.raises(ConflictError, match="keep changing"):
        bank.balances()
    assert len(bank.balances("stale")) == 20


def test_key_that_existed_only_during_a_filtered_pass_is_detected() -> None:
    pages = Pages(KvList("", keys_only=True))
    version = ReadResult(7, Keys(("2 7",)), filtered=True)
    pages.add(page("a", "a", filtered=True))
    pages.refused(InvalidError("too large"))
    for first in "ab", "a":
        assert not pages.complete
        for reply in version, page(first, first[-1], filtered=True), page("c", filtered=True), version:
            pages.add(reply)
    assert (pages.complete, keys(pages.result)) == (True, "ac")


@pytest.mark.parametrize(("last", "expected"), [(("b",), ("a", "b")), (None, None)])
def test_expiring_keys_are_known_only_if_every_page_names_them(
    last: tuple[str, ...] | None, expected: tuple[str, ...] | None
) -> None:
    pages = Pages(KvList("", lasting=True, with_expiring=True))
    pages.add(ReadResult(5, KvPairs((), "a", expiring=("a",))))
    pages.add(ReadResult(5, KvPairs((), expiring=last)))
    assert pages.result.value == KvPairs((), expiring=expected)
