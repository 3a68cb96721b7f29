"""The requests of backups and restores, as a client sends them and as an agent forwards them."""

import pytest

from coordd.client import request_types
from coordd.client.recipes import archives
from coordd.messages.archive import FollowLog, RestoreRows, SaveRequest
from coordd.messages.client import Body
from coordd.messages.command import KvPut


def test_each_save_has_its_own_id() -> None:
    assert archives.open_request(SaveRequest()).body != archives.open_request(SaveRequest()).body


@pytest.mark.parametrize("budget", [2.0, 30.0])
@pytest.mark.parametrize(
    "body", [SaveRequest("x", 1), FollowLog(1, 1), request_types.write_body(RestoreRows("r", 0, b""))]
)
def test_forwarded_chunk_is_hedged_late_and_keeps_its_deadline(body: Body, budget: float) -> None:
    forwarded = request_types.relay(body, "", budget)
    assert forwarded.wait > 1
    assert forwarded.total_timeout(10) == pytest.approx(budget)


def test_other_forwarded_writes_are_hedged_as_usual() -> None:
    assert not request_types.relay(request_types.write_body(KvPut("rr", b"")), "", 30).wait
