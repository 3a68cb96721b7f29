"""The overall exit code of a run of third-party clients."""

from tests.compat.clients.__main__ import FAILED, WORKS, overall
from tests.support.packages import LEFT_OUT


def test_skipped_client_is_reported_and_a_failed_one_fails_the_run() -> None:
    assert overall({WORKS}) == WORKS
    assert overall({WORKS, LEFT_OUT}) == LEFT_OUT
    assert overall({WORKS, LEFT_OUT, FAILED}) == overall({WORKS, -9}) == FAILED
