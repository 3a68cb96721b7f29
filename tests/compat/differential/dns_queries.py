"""DNS queries as steps: `Step("DNS", "web.service.consul", {"type": "SRV", "size": 1232, "tcp": True})`."""

from typing import Any

import dns.exception
import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.rdatatype

__all__ = ["ask"]

_NO_ANSWER_AFTER_S = 5
_UDP_ANSWER_LIMIT = 3
_VERSION = 'TXT "consul-version='
"""Node metadata that Consul 1.8 lacks."""


def ask(port: int, name: str, options: dict[str, Any], node: str) -> dict[str, Any]:
    """Send a query, and return the response with sorted sections of text. `node` is the server's own node.

    The option `size` sets the EDNS size. With `drawn`, the answer is a random subset, so record data is dropped.
    Other options go to `make_query`. Over UDP, Consul cuts SRV answers earlier than coordd and without TC, so an answer
    that either may have cut is fetched over TCP.
    """
    transport = dns.query.tcp if options.get("tcp") else dns.query.udp
    others = {key: value for key, value in options.items() if key not in ("type", "size", "tcp", "drawn")}
    question = dns.message.make_query(f"{name}.", options.get("type", "A"), payload=options.get("size"), **others)
    try:
        answer = transport(question, "127.0.0.1", _NO_ANSWER_AFTER_S, port, one_rr_per_rrset=True)
        if options.get("type") == "SRV" and len(answer.answer) >= _UDP_ANSWER_LIMIT:
            answer = dns.query.tcp(question, "127.0.0.1", _NO_ANSWER_AFTER_S, port, one_rr_per_rrset=True)
    except (OSError, dns.exception.DNSException) as error:
        return {"rcode": f"no answer: {error!r}"}
    strings = {
        section: sorted(_text(record, node) for record in getattr(answer, section) if _VERSION not in record.to_text())
        for section in ("answer", "authority", "additional")
    }
    if options.get("drawn"):
        strings = {section: sorted(" ".join(text.split(" ")[1:4]) for text in strings[section]) for section in strings}
    return strings | {
        "rcode": dns.rcode.to_text(answer.rcode()),
        "flags": dns.flags.to_text(answer.flags),
        "edns": (answer.payload, [str(option) for option in answer.options]) if answer.edns >= 0 else None,
    }


def _text(record: Any, node: str) -> str:
    """Return a record as text, without the serial number of a SOA record, which is a timestamp."""
    words = record.to_text().replace(f"{node}.node.", "<node>.node.").split(" ")
    return " ".join(words[:6] + words[7:] if record.rdtype == dns.rdatatype.SOA else words)
