"""A fake DNS server on loopback."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import dns.message
import dns.rrset

from tests.support.ports import own_ports

Answer = Callable[[dns.message.Message, bool], list[bytes]]
"""Returns the packets to send for a query. The flag is true if the query came over TCP."""


@contextmanager
def name_server(answer: Answer) -> Iterator[int]:
    """Serve on UDP and TCP, and yield the port."""
    (port,) = own_ports(1)
    stream = socket.create_server(("127.0.0.1", port))
    datagrams = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    datagrams.bind(("127.0.0.1", port))

    def over_udp() -> None:
        while True:
            packet, address = datagrams.recvfrom(65_535)
            if not packet:
                return
            for reply in answer(dns.message.from_wire(packet), False):
                datagrams.sendto(reply, address)

    def over_tcp() -> None:
        while True:
            connection, _ = stream.accept()
            with connection:
                packet = connection.recv(65_535)
                if not packet:
                    return
                for reply in answer(dns.message.from_wire(packet[2:]), True):
                    # Two writes test that the client reassembles the stream.
                    framed = len(reply).to_bytes(2, "big") + reply
                    connection.sendall(framed[:5])
                    connection.sendall(framed[5:])

    threads = [threading.Thread(target=over_udp), threading.Thread(target=over_tcp)]
    for thread in threads:
        thread.start()
    try:
        yield port
    finally:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as last:
            last.sendto(b"", datagrams.getsockname())
        with socket.create_connection(stream.getsockname()):
            pass
        for thread in threads:
            thread.join()
        stream.close()
        datagrams.close()


def reply(question: dns.message.Message, *records: str) -> dns.message.Message:
    answer = dns.message.make_response(question)
    query = question.question[0]
    if records:
        answer.answer.append(dns.rrset.from_text(query.name, 7, "IN", query.rdtype, *records))
    return answer
