"""The fair queue divides time among tokens, and a token's time among its connections."""

from collections import Counter

from coordd.fair_queue import FairQueue, Owner

A, B, C = ("a", b"1"), ("b", b"2"), ("b", b"3")
Item = tuple[Owner, int]


def filled(counts: dict[Owner, int]) -> FairQueue[Item]:
    queue = FairQueue[Item]()
    for owner, count in counts.items():
        for number in range(count):
            queue.push((owner, number), owner)
    return queue


def seconds_used(queue: FairQueue[Item], costs: dict[Owner, int], items: int) -> Counter[Owner]:
    used = Counter[Owner]()
    for owner, _ in queue.serve(lambda: float(used.total()), items):
        used[owner] += costs[owner]
    return used


def test_owners_without_costs_are_served_round_robin() -> None:
    queue = filled({B: 500})
    for number in range(20):
        newcomer = ("b", number)
        queue.push((newcomer, 0), newcomer)
        assert list(queue.serve(lambda: 0.0, 2)) == [(B, number), (newcomer, 0)]


def test_owners_get_equal_time_whatever_their_items_cost() -> None:
    used = seconds_used(filled({A: 500, B: 500}), {A: 10, B: 1}, 220)
    assert abs(used[A] - used[B]) <= 10


def test_more_connections_give_a_token_no_more_time() -> None:
    used = seconds_used(filled({A: 500, B: 500, C: 500}), {A: 1, B: 1, C: 1}, 400)
    assert used == {A: 200, B: 100, C: 100}


def test_new_owners_do_not_starve_a_backlog() -> None:
    queue, served = filled({A: 100}), 0
    for number in range(200):
        queue.push(((str(number), b""), 0), (str(number), b""))
        _, owner = queue.pop()
        queue.charge(owner, 1.0)
        served += owner == A
    assert served >= 5


def test_items_are_unique_and_can_be_discarded_or_put_first() -> None:
    queue = filled({A: 3, B: 1})
    queue.push((A, 0), A)
    queue.push((A, 9), A, first=True)
    for item in ((A, 1), (B, 0), (C, 0)):
        queue.discard(item)
    assert ((A, 1) in queue, len(queue)) == (False, 3)
    assert list(queue.serve(lambda: 0.0)) == [(A, 9), (A, 0), (A, 2)]
    assert not queue
