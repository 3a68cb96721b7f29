"""The gRPC check against servers that send unusual or endless frames."""

import pytest

from coordd_agent.etcd.connection.stream import frame, header
from tests.unit.agent.checks.scripted_server import RESPONSE_HEAD, SERVING, checked
from tests.unit.agent.limits.link import END_HEADERS, HEADERS, PING, SETTINGS

ORIGIN = 12


async def test_extension_frame_is_ignored() -> None:
    outcome = await checked(RESPONSE_HEAD + frame(ORIGIN, 0, 0, b"\0\x09https://a") + SERVING)
    assert outcome.status == "passing"


@pytest.mark.parametrize(
    "flood",
    [
        frame(PING, 0, 0, bytes(8)) * 5000,
        frame(SETTINGS, 0, 0, b"") * 5000,
        frame(HEADERS, END_HEADERS, 1, header(b":status", b"103") + header(b"link", b"a" * 16_000)) * 50,
    ],
    ids=["PING", "SETTINGS", "early hints"],
)
async def test_flood_of_frames_fails_the_check(flood: bytes) -> None:
    with pytest.raises(ConnectionError, match="exceeds 256 frames or 128 KiB"):
        await checked(frame(SETTINGS, 0, 0, b"") + flood + RESPONSE_HEAD + SERVING)
