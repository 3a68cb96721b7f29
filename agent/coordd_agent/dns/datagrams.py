"""Receives and answers UDP datagrams in batches. A datagram's **slot** is its index in the batch.

If the socket is bound to 0.0.0.0 or ::, a response must be sent from the address that the query was
sent to. The kernel reports that address in a control message (IP_PKTINFO), which is passed back
with the response.
"""

import socket
from collections.abc import Sequence
from typing import Any, NamedTuple

BATCH_SIZE = 64
"""Maximum datagrams per batch, so that a flood does not starve the event loop."""
MAX_BYTES = 4_096
"""Longer datagrams are truncated and then fail to parse. No real query is nearly as long."""
ID_BYTES = 2
_CONTROL_BYTES = socket.CMSG_SPACE(20)
_LOOPBACK = ("127.", "::ffff:127.")
_DONTWAIT = int(socket.MSG_DONTWAIT)

_Control = list[tuple[int, int, bytes]]


class Sender(NamedTuple):
    """The source address of a datagram, and the control messages with its destination address."""

    address: Any
    control: _Control


class Datagrams:
    """Batched I/O on a bound UDP socket, which the caller closes. A batch is valid until the next `receive`."""

    def __init__(self, udp: socket.socket) -> None:
        host = udp.getsockname()[0]
        self._udp = udp
        self._loopback_only = host.startswith("127.") or host == "::1"
        self._batch: list[tuple[bytes, _Control, int, Any]] = []
        if host == "0.0.0.0":  # noqa: S104  compared, not bound
            udp.setsockopt(socket.IPPROTO_IP, socket.IP_PKTINFO, 1)
        elif host == "::":
            udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)

    def receive(self) -> list[bytes]:
        """Return up to `BATCH_SIZE` pending datagrams, without their ids."""
        batch = self._batch = []
        try:
            for _ in range(BATCH_SIZE):
                batch.append(self._udp.recvmsg(MAX_BYTES, _CONTROL_BYTES, _DONTWAIT))
        except OSError:
            pass  # the queue is empty, or an ICMP error reports an earlier response as undeliverable
        return [datagram[0][ID_BYTES:] for datagram in batch]

    def from_loopback(self, count: int) -> list[bool]:
        """Return for each of the first `count` datagrams whether it came from a loopback address."""
        if self._loopback_only:
            return [True] * count
        return [address[0].startswith(_LOOPBACK) or address[0] == "::1" for _, _, _, address in self._batch[:count]]

    def packet(self, slot: int) -> bytes:
        return self._batch[slot][0]

    def sender(self, slot: int) -> Sender:
        _, control, _, address = self._batch[slot]
        return Sender(address, control)

    def host(self, sender: Sender) -> str:
        return str(sender.address[0]).partition("%")[0]

    def answer(self, replies: Sequence[bytes]) -> int:
        """Send the batch's responses, and return how many the kernel refused.

        `replies` holds one response per slot, without its id, or b"" to send nothing.
        """
        dropped, sendmsg = 0, self._udp.sendmsg
        for (packet, control, _, address), reply in zip(self._batch, replies, strict=False):
            if reply:
                try:
                    sendmsg((packet[:ID_BYTES] + reply,), control and _source(control), _DONTWAIT, address)
                except OSError:
                    dropped += 1
        return dropped

    def send(self, message: bytes, sender: Sender) -> int:
        """Send a complete message. Return 1 if the kernel refused it, else 0."""
        try:
            self._udp.sendmsg((message,), sender.control and _source(sender.control), _DONTWAIT, sender.address)
        except OSError:
            return 1
        return 0


def _source(control: _Control) -> _Control:
    """Return the control messages that send a response from the address to which the query went."""
    if control[0][0] != socket.IPPROTO_IP:
        return control
    # Interface index 0 lets the routing table choose the outgoing interface.
    return [(socket.IPPROTO_IP, socket.IP_PKTINFO, bytes(4) + control[0][2][4:])]
