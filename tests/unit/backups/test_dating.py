"""When a batch's lag overrules the leader's note. `test_restore_times.py` covers right clocks."""

import pytest

from coordd.backups.dating import Batch, Dating
from coordd.messages.entry import CommandHeader, encode_command
from coordd.state.schema import ClockRow

SECOND = 10**9


@pytest.mark.parametrize(
    "lags", [(99, 101, 100), (99, 95, 94), (100, 100, 100)], ids=["set forward", "set back", "no catching up"]
)
def test_change_of_the_lag_without_a_note_is_taken_from_the_batches(lags: tuple[int, ...]) -> None:
    stamps = {101 * number * SECOND: lag * SECOND for number, lag in enumerate(lags, start=1)}
    batches = [Batch(lag, [(1, encode_command(CommandHeader(stamp), b""))]) for stamp, lag in stamps.items()]
    dating = Dating(ClockRow(0, 1, 100 * SECOND))
    assert list(map(dating.times, batches, [*batches[1:], None], strict=True)) == [
        [stamp + lag] for stamp, lag in stamps.items()
    ]
