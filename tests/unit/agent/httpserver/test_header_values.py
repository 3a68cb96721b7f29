"""Response headers never contain control characters from a request."""

import pytest

from coordd_agent.httpserver.reply import REASON, Reply


@pytest.mark.parametrize(
    ("value", "sent"),
    [
        ('on "a\x1b[2J\x07"', b'on "a\\x1b[2J\\x07"'),
        ("a\rb", b"a b"),
        ("a\r\nSet-Cookie: b", b"a Set-Cookie: b"),
        ("\0\x7f\x9b", b"\\x00\\x7f\\x9b"),
        ("caf\xe9  au lait", b"caf\xe9  au lait"),
    ],
)
def test_control_characters_in_header_values_are_escaped(value: str, sent: bytes) -> None:
    reply = Reply(403, b"", {REASON: value})
    for head in (reply.packed(), reply.head(close=False, chunked=True)):
        assert head.split(b"\r\n")[2] == REASON.encode() + b": " + sent
