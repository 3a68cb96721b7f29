"""Tests the order of the latency benchmark's rounds, and its table."""

from itertools import count

from tests.bench.latency.rounds import alternate, header, rows


def test_order_of_the_sides_is_reversed_in_each_round() -> None:
    turns = count()
    samples = alternate(dict.fromkeys("abc", lambda: {"turn": next(turns)}), rounds=3)
    order = {label: [sample["turn"] for sample in each] for label, each in samples.items()}
    assert order == {"a": [0, 5, 6], "b": [1, 4, 7], "c": [2, 3, 8]}


def test_ratios_pair_the_rounds_and_skip_what_a_side_lacks() -> None:
    samples = {
        "coordd": [{"wall": wall, "agent": 2.0} for wall in (100.0, 1200.0, 3000.0)],
        "etcd": [{"wall": wall} for wall in (50.0, 300.0, 100.0)],
    }
    labels = ["coordd", "etcd", "consul"]
    assert [*header(labels).splitlines(), *rows(labels, samples)] == [
        "| Case | coordd | etcd | consul | Ratio to etcd | Ratio to consul |",
        "|---|---|---|---|---|---|",
        "| wall | 1,200 | 100 | - | 4.00 (2.00\N{EN DASH}30.00) | - |",
        "| agent | 2.00 | - | - | - | - |",
    ]
