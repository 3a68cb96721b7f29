"""What the run of other people's clients as a whole ends with."""

from tests.compat.clients.__main__ import FAILED, WORKS, overall
from tests.compat.clients.packages import LEFT_OUT


def test_a_client_that_was_left_out_is_told_and_one_that_failed_fails_all() -> None:
    assert overall({WORKS}) == WORKS
    assert overall({WORKS, LEFT_OUT}) == LEFT_OUT
    assert overall({WORKS, LEFT_OUT, FAILED}) == overall({WORKS, -9}) == FAILED
