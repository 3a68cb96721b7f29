"""Each limit in the manual's tables has an operation in the noisy-neighbour test."""

from tests.e2e.neighbours.manual import documented_limits, numbers, table_limits
from tests.e2e.neighbours.noise import LIMITS


def test_each_documented_limit_has_a_noisy_neighbour() -> None:
    documented = {key: numbers(value) for key, value in documented_limits().items()}
    tested = {
        (page, name): limit.numbers for page in LIMITS for name, limit in LIMITS[page].items() if limit.operations
    }
    assert documented == tested, "update LIMITS and its operations in tests/e2e/neighbours/noise.py"


def test_limits_are_read_from_each_table_of_limits() -> None:
    page = "| Limit | Value |\n|---|---|\n| A | 1,024 |\n\n| Other | Value |\n|---|---|\n| B | 2 |\n\n"
    assert table_limits(page + "| Limit | x | y |\n|---|---|---|\n| C | 3 | 4 |\n") == {"A": "1,024", "C": "3"}
    assert numbers("2,048 bytes, 3/4 of them UTF-8") == (2048, 3, 4)
