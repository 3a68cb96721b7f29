"""Parsing of untrusted DNS queries."""

import dns.edns
import dns.message
import dns.opcode
import pytest

from coordd_agent.dns.question import MalformedQuery, read_question

PLAIN = dns.message.make_query("Web.service.coord", "SRV", id=7).to_wire()


def reply_to(packet: bytes) -> bytes | None:
    with pytest.raises(MalformedQuery) as caught:
        read_question(packet)
    return caught.value.reply


def test_question_keeps_its_case_and_raw_section() -> None:
    question = read_question(PLAIN)
    assert question.name == (b"Web", b"service", b"coord")
    assert question.qtype == 33
    assert question.section == PLAIN[12:]
    assert question.edns is None
    assert question.key == PLAIN[2:]


def test_edns_options_are_not_part_of_the_cache_key() -> None:
    def key(*options: dns.edns.Option) -> bytes:
        return read_question(
            dns.message.make_query("a.coord", "A", use_edns=0, payload=1232, options=list(options)).to_wire()
        ).key

    plain = dns.message.make_query("a.coord", "A", use_edns=0, payload=1232).to_wire()
    assert key() == plain[2:]
    assert key(dns.edns.GenericOption(dns.edns.OptionType.COOKIE, b"12345678")) == key()


def test_query_with_a_client_subnet_has_no_cache_key() -> None:
    query = dns.message.make_query("a.coord", "A", use_edns=0, options=[dns.edns.ECSOption("10.0.0.0", 8)])
    question = read_question(query.to_wire())
    assert question.key == b""
    assert question.edns is not None
    assert question.edns.subnet == b"\0\1\x08\0\x0a"


@pytest.mark.parametrize(
    "packet",
    [
        b"",
        PLAIN[:11],
        PLAIN[:20],
        PLAIN[:-1],
        PLAIN[:2] + b"\x81" + PLAIN[3:],  # a response
        PLAIN[:12] + b"\xc0\x0c" + PLAIN[-4:],  # a pointer to itself
        PLAIN[:12] + b"\x40" + PLAIN[13:],  # an undefined label type
        PLAIN[:12] + b"\x3fx" * 140 + b"\0" + PLAIN[-4:],
        PLAIN[:11] + b"\1" + PLAIN[12:],  # a missing additional record
    ],
)
def test_invalid_question_gets_no_reply(packet: bytes) -> None:
    assert reply_to(packet) is None


@pytest.mark.parametrize("opcode", [dns.opcode.STATUS, dns.opcode.UPDATE])
def test_other_opcodes_are_not_implemented(opcode: dns.opcode.Opcode) -> None:
    packet = bytearray(PLAIN)
    packet[2] |= opcode << 3
    reply = reply_to(bytes(packet))
    message = dns.message.from_wire(reply)
    assert (message.rcode(), message.opcode(), message.id) == (dns.rcode.NOTIMP, opcode, 7)
    assert not message.flags & dns.flags.AA


@pytest.mark.parametrize("count", [0, 2])
def test_not_exactly_one_question_is_a_format_error(count: int) -> None:
    reply = reply_to(PLAIN[:5] + bytes([count]) + PLAIN[6:])
    assert dns.message.from_wire(reply).rcode() == dns.rcode.FORMERR


def test_newer_edns_version_gets_badvers() -> None:
    packet = dns.message.make_query("a.coord", "A", use_edns=0, payload=1232).to_wire()
    version_at = len(packet) - 5
    reply = reply_to(packet[:version_at] + b"\1" + packet[version_at + 1 :])
    message = dns.message.from_wire(reply)
    assert (message.rcode(), message.edns, message.question[0].name.to_text()) == (dns.rcode.BADVERS, 0, "a.coord.")


def test_two_opt_records_are_a_format_error() -> None:
    packet = dns.message.make_query("a.coord", "A", use_edns=0, payload=1232).to_wire()
    reply = reply_to(packet[:11] + b"\2" + packet[12:] + packet[-11:])
    assert dns.message.from_wire(reply).rcode() == dns.rcode.FORMERR


@pytest.mark.parametrize(
    "options",
    [
        b"\0\x08\0\0",
        b"\0\x08\0\2\0\1",
        b"\0\x08\0\3\0\1\0",
        b"\0\x08\0\4\0\1\x18\0",  # no address
        b"\0\x08\0\x08\0\1\x18\0\x0a\0\0\1",  # an address longer than the prefix
        b"\0\x08\0\x07\0\1\x14\0\x0a\0\x1f",  # bits set after the prefix
        b"\0\x08\0\x09\0\1\x21\0\x0a\0\0\1\0",  # a prefix of 33 bits
        b"\0\x08\0\5\0\3\x08\0\x0a",  # an undefined family
        b"\0\x08\0\x09\0\1\x08\0\x0a",  # longer than the record
        b"\0\x0a\0\x09a",
        b"\0\x0a\0",
    ],
)
def test_malformed_options_are_a_format_error(options: bytes) -> None:
    packet = dns.message.make_query("a.coord", "A", id=7, use_edns=0, payload=1232).to_wire()
    reply = reply_to(packet[:-2] + len(options).to_bytes(2, "big") + options)
    message = dns.message.from_wire(reply)
    assert (message.rcode(), message.id, message.edns) == (dns.rcode.FORMERR, 7, 0)
    assert message.question[0].name.to_text() == "a.coord."
