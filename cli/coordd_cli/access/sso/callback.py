"""Waits for the provider's authorization response: at a loopback listener, or as a pasted address.

Every local process and every web page can reach the listener. So only a response with the right
`state` ends the wait, and no connection can delay another.
"""

import os
import select
import socket
import sys
import termios
import time
from collections.abc import Callable
from contextlib import suppress
from tty import LFLAG
from typing import Any

from coordd import limits
from coordd.errors import CoorddError, TimedOutError
from coordd_cli.access.sso.oidc import CALLBACK_PATH, response_in
from coordd_cli.core.signals import exit_on_sigterm

_MAX_CONNECTIONS = 32
"""A further connection replaces the oldest. Browsers open connections that they never use."""
_READ_BYTES = 16 * 1024
_POLL_S = 0.5
"""How soon the wait notices that its job has moved to the foreground."""
_BACKSPACE, _CTRL_U = "\x7f", "\x15"
_HEADERS = "Content-Type: text/plain\r\nCache-Control: no-store\r\nReferrer-Policy: no-referrer\r\nConnection: close"
_ANSWERED = "200 OK", "You can close this page. The terminal shows the result of the login."
_UNKNOWN = "404 Not Found", "This address does not answer the login that coordctl is waiting for."


class Callback:
    """The listener of one login. `say` prints a note. Raises: CoorddError if the port is in use."""

    def __init__(self, port: int, state: str, say: Callable[[str], None]) -> None:
        try:
            # This sets SO_REUSEADDR, or a second login within a minute would fail. Nobody can share a listening port.
            self._listener = socket.create_server(("127.0.0.1", port))
        except OSError as error:  # whoever has the port would receive the code
            reason = os.strerror(error.errno or 0).lower()
            raise CoorddError(f"port {port} can't be used: {reason}; end any other login, or use --port") from error
        self._listener.setblocking(False)
        self.port: int = self._listener.getsockname()[1]
        self._state, self._say = state, say
        self._requests: dict[socket.socket, bytes] = {}
        """What each open connection has sent so far, the oldest first."""
        self._input = None if sys.stdin is None else sys.stdin.fileno()
        self._line, self._input_bytes = b"", 0
        self._terminal = self._input if self._input is not None and os.isatty(self._input) else None
        self._saved_modes: list[Any] | None = None
        self._disable_line_mode()

    def close(self) -> None:
        for connection in (self._listener, *self._requests):
            connection.close()
        if self._terminal is not None and self._saved_modes and not _is_background_job(self._terminal):
            with suppress(termios.error):  # the terminal is gone
                termios.tcsetattr(self._terminal, termios.TCSANOW, self._saved_modes)

    def _disable_line_mode(self) -> None:
        """Let a long address through: in line mode, a terminal drops all but the first 4,095 characters."""
        if self._terminal is None or _is_background_job(self._terminal):
            return
        with suppress(termios.error):
            modes = termios.tcgetattr(self._terminal)
            if modes[LFLAG] & termios.ICANON:
                exit_on_sigterm()  # so that `close` restores the modes
                self._saved_modes = modes.copy()
                modes[LFLAG] &= ~termios.ICANON
                termios.tcsetattr(self._terminal, termios.TCSANOW, modes)

    def wait(self, timeout_s: float) -> dict[str, str]:
        """Return the parameters of the response. Raises: TimedOutError."""
        deadline = time.monotonic() + timeout_s
        while (remaining := deadline - time.monotonic()) > 0:
            self._disable_line_mode()  # a shell enables it again when it stops or resumes this job
            sources: list[socket.socket | int] = [self._listener, *self._requests]
            if self._input is not None and not _is_background_job(self._input):
                sources.append(self._input)
            ready = select.select(sources, [], [], min(remaining, _POLL_S))[0]
            for connection in [connection for connection in self._requests if connection in ready]:
                if response := self._read_request(connection):
                    return response
            if self._input is not None and self._input in ready and (response := self._read_input(self._input)):
                return response
            if self._listener in ready:
                self._accept()
        raise TimedOutError(f"the browser has not answered within {timeout_s:g} seconds: run coordctl login again")

    def _accept(self) -> None:
        with suppress(BlockingIOError, ConnectionError):  # the client has already left
            connection, _ = self._listener.accept()
            connection.setblocking(False)
            self._requests[connection] = b""
        if len(self._requests) > _MAX_CONNECTIONS:
            self._drop(next(iter(self._requests)))

    def _read_request(self, connection: socket.socket) -> dict[str, str] | None:
        try:
            received = connection.recv(_READ_BYTES)
        except OSError:
            received = b""
        head = self._requests[connection] = self._requests[connection] + received
        response = None
        if len(head) > limits.OIDC_CALLBACK.size:
            _reply(connection, "431 Request Header Fields Too Large", limits.OIDC_CALLBACK.too_large)
        elif b"\r\n\r\n" in head:
            method, _, rest = head.partition(b"\r\n")[0].decode(errors="replace").partition(" ")
            if method == "GET" and rest.startswith(f"{CALLBACK_PATH}?"):
                response = response_in(rest.partition(" ")[0], self._state)
            _reply(connection, *(_ANSWERED if response else _UNKNOWN))
        elif received:
            return None
        self._drop(connection)
        return response

    def _drop(self, connection: socket.socket) -> None:
        del self._requests[connection]
        connection.close()

    def _read_input(self, descriptor: int) -> dict[str, str] | None:
        if _is_background_job(descriptor):  # it was moved there during the wait
            return None
        try:
            received = os.read(descriptor, _READ_BYTES)
        except OSError:  # `nohup` leaves a descriptor that can't be read
            received = b""
        self._input_bytes += len(received)
        if self._input_bytes > limits.OIDC_CALLBACK.size:
            self._say(f"Standard input is ignored from now on: {limits.OIDC_CALLBACK.too_large}.")
            self._input = None
            return None
        if not received:
            self._input = None
        if self._saved_modes and self._saved_modes[LFLAG] & termios.ECHO and received == _BACKSPACE.encode():
            with suppress(OSError):  # erase the echo `^?`, and the character before it
                os.write(descriptor, b"\b\b\b   \b\b\b")
        *lines, self._line = (self._line + (received or b"\n")).split(b"\n")
        addresses = [address for line in lines if (address := _edited(line.decode(errors="replace")).strip())]
        response = next(filter(None, (response_in(address, self._state) for address in addresses)), None)
        if addresses and not response:
            self._say("That address does not answer this login. Paste the whole address of the browser's last page.")
        return response


def _edited(line: str) -> str:
    """Apply Backspace and Ctrl-U, which a terminal does only in line mode."""
    kept: list[str] = []
    for character in line.rpartition(_CTRL_U)[2]:
        if character in (_BACKSPACE, "\b"):
            del kept[-1:]
        else:
            kept.append(character)
    return "".join(kept)


def _reply(connection: socket.socket, status: str, text: str) -> None:
    with suppress(OSError):  # the page is only a courtesy
        connection.send(f"HTTP/1.1 {status}\r\n{_HEADERS}\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode())


def _is_background_job(descriptor: int) -> bool:
    """Return whether the descriptor is a terminal on which a read would stop this process."""
    try:
        return os.tcgetpgrp(descriptor) != os.getpgrp()
    except OSError:  # it is not this process's terminal
        return False
