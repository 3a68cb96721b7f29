"""Follows the TCP connections of a connecting socket, which ZeroMQ opens and closes in the background.

Two properties of libzmq matter to the socket's owner:

- After a protocol error, such as an HTTP response to its greeting, it never reconnects.
- After 2,000 unread events its I/O thread blocks until they are read. A port that accepts and closes
  causes that many within a minute.
"""

import time

import zmq

from coordd.transport.sockets import MONITOR_EVENT, Socket, readable

_EVENTS = zmq.EVENT_CONNECTED | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED


class Monitor:
    """The state of a socket's connection, as of the last `read`. Create it before the socket
    connects, and close it before the socket. Raises: ZMQError if no file descriptor is left."""

    def __init__(self, socket: Socket) -> None:
        self._socket = socket
        self._events = socket.get_monitor_socket(_EVENTS)
        self._is_established = False
        self.fd = -1
        """The descriptor of the TCP connection, which libzmq owns."""
        self.closed_at: float | None = None
        """When the last connection was found closed, unless a new one has followed."""
        self.handshake_failed = False
        """Whether the last `read` found a connection that was closed during its handshake."""

    def read(self) -> bool:
        """Read all events, and return whether a connection was closed. A refused one has no events."""
        was_closed = self.handshake_failed = False
        while readable(self._events):
            event, value = MONITOR_EVENT.unpack(self._events.recv_multipart(zmq.NOBLOCK)[0])
            if event == zmq.EVENT_CONNECTED:
                self.fd, self.closed_at = value, None
            elif event == zmq.EVENT_DISCONNECTED:
                self.fd, self.closed_at, was_closed = -1, time.monotonic(), True
                self.handshake_failed |= not self._is_established
            self._is_established = event == zmq.EVENT_HANDSHAKE_SUCCEEDED
        return was_closed

    def close(self) -> None:
        if not self._events.closed:
            self.read()  # a blocked I/O thread holds a mutex, for which the next call would wait with the GIL
            self._socket.disable_monitor()
            self._events.close()
