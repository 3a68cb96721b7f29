"""Finds the numeric addresses behind the names of servers, without blocking an event loop.

ZeroMQ only gets numeric addresses, because it would resolve a name on the thread that serves all
its connections. An *address* here is what a setting may contain:

- `10.0.0.1:8310` or `[fd00::1]:8310` stands for itself.
- `s1.example.com:8310` stands for all addresses of that name. A headless service has several.
- `_coordd._tcp.example.com` stands for the hosts and ports in the SRV records of that name.

An event loop owns a `Resolver`. No call blocks: the first answer for a name is empty, and `wake` is
called as soon as there is a better one.

    resolver = Resolver(wakeup.wake)
    resolver.addresses("s1:8310")                  # () at first, then ("10.0.0.1:8310", "10.0.0.2:8310")
    resolver.choose("s1:8310")                     # "10.0.0.1:8310": the one to connect to
    resolver.failed("s1:8310", "10.0.0.1:8310")    # no connection: now "10.0.0.2:8310", and the name is looked up again
    resolver.fault("s1:8310")                      # "", or a sentence that says why nothing was found

A result is used for 30 s. The next call after that still returns it, and starts a new look-up.
After `failed` the pause between two look-ups is 1 s, and grows to an eighth of the time that the
trouble lasts, up to 10 s. If a look-up fails, the earlier addresses stay in use.

A new name may replace one that was not asked for within a minute. The resolver does not check which
server is behind an address: a server is known by its key.
"""

import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

from coordd.errors import ConfigError, CoorddError
from coordd.settings.formats import SEED_ADDRESS, is_ip, is_srv_name, split_server_address

MAX_NAMES = 128
MAX_ADDRESSES = 32
"""Limit for one name."""

_MAX_THREADS = 8
_UNUSED_SECONDS = 60.0
_MIN_PAUSE, _MAX_PAUSE = 1.0, 10.0
_PAUSE_SHARE = 1 / 8
_FRESH_SECONDS = 30.0
_SRV_SECONDS = 2.0
"""How long one name server may take."""
_RESOLV_CONF = Path("/etc/resolv.conf")
_MAX_NAME_SERVERS, _MAX_DOMAINS = 3, 32
"""The C library reads three name servers, and Kubernetes gives a pod up to 32 domains."""

LookUp = Callable[[str], Sequence[str]]
"""Returns the numeric addresses behind an address. It may block, and raises ConfigError."""


@dataclass(slots=True)
class _Name:
    found: tuple[str, ...] = ()
    chosen: int = 0
    """Position of the address to connect to."""
    fault: str = ""
    running: bool = False
    asked_at: float = 0.0
    looked_up_at: float = float("-inf")
    failing_since: float = 0.0
    failed_at: float = float("-inf")


def is_numeric(address: str) -> bool:
    """Return whether the host before the port is an IP address and not a name."""
    return is_ip(address.rpartition(":")[0].strip("[]"))


def means_all(address: str) -> bool:
    """Return whether this address, such as 0.0.0.0, means all addresses of a host."""
    return is_numeric(address) and ip_address(split_server_address(address)[0]).is_unspecified


def look_up(address: str) -> tuple[str, ...]:
    """Return the numeric addresses behind `address`, at least one. This blocks while it waits for
    name servers, for some seconds if they are silent. Raises: ConfigError if the address has
    another form, or if its name can't be resolved."""
    if (fault := SEED_ADDRESS.find_fault(address)) is not None:
        raise ConfigError(f"{address!r} {fault}: it must be {SEED_ADDRESS.text}")
    if not is_srv_name(address):
        return _host_addresses(*split_server_address(address))
    found: list[str] = []
    fault = ""
    for host, port in _srv_targets(address, *_read_resolv_conf(_RESOLV_CONF)):
        try:
            found += _host_addresses(host, port)
        except ConfigError as error:
            fault = str(error)
    if not found:
        raise ConfigError(fault)
    return tuple(dict.fromkeys(found))


class Resolver:
    """Finds numeric addresses for one event loop, which calls all methods from its thread. `wake`
    is called from another thread when a look-up has ended. `start` runs a function on a thread."""

    def __init__(
        self,
        wake: Callable[[], None] = lambda: None,
        *,
        look_up: LookUp = look_up,
        clock: Callable[[], float] = time.monotonic,
        start: Callable[[Callable[[], None]], None] = lambda work: threading.Thread(target=work, daemon=True).start(),
    ) -> None:
        self._wake = wake
        self._look_up = look_up
        self._clock = clock
        self._start = start
        self._names: dict[str, _Name] = {}
        """Known names. The one that was asked for last is at the end."""
        self._ended: deque[tuple[_Name, tuple[str, ...], str]] = deque()
        """Results of look-ups: the addresses, or why there are none."""
        self._running = 0
        self._changes = 0
        self._waking = threading.Lock()

    @property
    def changes(self) -> int:
        """A number that rises when `addresses`, `choose` or `fault` has another result for any name."""
        self._take_in()
        return self._changes

    def addresses(self, address: str) -> tuple[str, ...]:
        """Return all numeric addresses behind `address` that are known now."""
        if is_numeric(address):
            return (address,)
        name = self._name(address)
        return tuple(_with_port(address, found) for found in name.found) if name else ()

    def choose(self, address: str) -> str:
        """Return the numeric address to connect to, or "" while none is known."""
        if is_numeric(address):
            return address
        name = self._name(address)
        return _with_port(address, name.found[name.chosen]) if name and name.found else ""

    def failed(self, address: str, numeric: str) -> None:
        """Report that nobody was reached at `numeric`, or another server than the wanted one. If
        this is the chosen address, the next one replaces it, and the name is looked up again."""
        if is_numeric(address) or (name := self._name(address)) is None:
            return
        now = self._clock()
        if now - name.failed_at > 2 * _MAX_PAUSE:
            name.failing_since = now
        name.failed_at = now
        if len(name.found) > 1 and _with_port(address, name.found[name.chosen]) == numeric:
            name.chosen = (name.chosen + 1) % len(name.found)
            self._changes += 1
        self._look_up_again(address, name, self._pause(name))

    def fault(self, address: str) -> str:
        """Return why the last look-up has found nothing. Returns "" if it has found something or is
        still running."""
        if is_numeric(address):
            return ""
        name = self._name(address)
        return name.fault if name else f"{address} is not looked up: there are more than {MAX_NAMES} names"

    def close(self) -> None:
        """Stop calling `wake`. Running look-ups end by themselves."""
        with self._waking:
            self._wake = lambda: None

    def _name(self, address: str) -> _Name | None:
        """Return what is known about a name, and start a look-up if one is due. Returns None if
        there are too many names."""
        self._take_in()
        now = self._clock()
        host = address.rpartition(":")[0] or address
        name = self._names.pop(host, None)
        if name is None:
            oldest = next(iter(self._names), None)
            if oldest is not None and len(self._names) >= MAX_NAMES:
                if now - self._names[oldest].asked_at < _UNUSED_SECONDS:
                    return None
                del self._names[oldest]
            name = _Name(failing_since=now)
        name.asked_at = now
        self._names[host] = name
        self._look_up_again(address, name, _FRESH_SECONDS if name.found else self._pause(name))
        return name

    def _pause(self, name: _Name) -> float:
        """Return the pause between two look-ups of a name that has a problem."""
        return min(max(_MIN_PAUSE, _PAUSE_SHARE * (self._clock() - name.failing_since)), _MAX_PAUSE)

    def _look_up_again(self, address: str, name: _Name, pause: float) -> None:
        """Start a look-up, unless the last one began less than `pause` seconds ago."""
        now = self._clock()
        if name.running or self._running >= _MAX_THREADS or now - name.looked_up_at < pause:
            return
        name.running, name.looked_up_at = True, now
        self._running += 1
        try:
            self._start(lambda: self._work(address, name))
        except RuntimeError as error:  # the system has no room for another thread
            self._ended.append((name, (), f"{address} can't be looked up: {error}"))
        self._take_in()  # in simulations the look-up has already ended

    def _work(self, address: str, name: _Name) -> None:
        """Look up a name on another thread. That thread only changes the queue of results."""
        try:
            found = [_without_port(address, one) for one in self._look_up(address)]
            self._ended.append((name, tuple(found[:MAX_ADDRESSES]), ""))
        except Exception as error:
            self._ended.append((name, (), str(error)))
        with self._waking:
            self._wake()

    def _take_in(self) -> None:
        while self._ended:
            name, found, fault = self._ended.popleft()
            self._changes += fault != name.fault
            name.fault, name.running = fault, False
            self._running -= 1
            if found and set(found) != set(name.found):  # name servers change the order with each answer
                before = name.found[name.chosen] if name.found else ""
                name.found, name.chosen = found, found.index(before) if before in found else 0
                name.failing_since = self._clock()
                self._changes += 1


def _without_port(address: str, numeric: str) -> str:
    """Return what is stored of a result: no port for a host name, as each caller has its own."""
    return numeric.rpartition(":")[0] if ":" in address else numeric


def _with_port(address: str, remembered: str) -> str:
    return f"{remembered}:{address.rpartition(':')[2]}" if ":" in address else remembered


def _host_addresses(host: str, port: int) -> tuple[str, ...]:
    """Ask the operating system, which also knows /etc/hosts. Raises: ConfigError."""
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        reason = getattr(error, "strerror", None) or error
        raise ConfigError(f"the name {host} can't be resolved: {reason}") from error
    numbers = dict.fromkeys(str(to[0]) for _, _, _, _, to in found)
    return tuple(f"[{number}]:{port}" if ":" in number else f"{number}:{port}" for number in numbers)


def _srv_targets(name: str, name_servers: Sequence[tuple[str, int]], domains: Sequence[str]) -> list[tuple[str, int]]:
    """Return hosts and ports from the SRV records, the preferred ones first. Raises: ConfigError."""
    from coordd.resolver.dns_query import ask  # dnslib is slow to load, and rarely needed

    faults: list[str] = []
    for full in (name, *(f"{name}.{domain}" for domain in domains if not name.endswith("."))):
        for host, port in name_servers:
            try:
                answer = ask(host, port, full, "SRV", _SRV_SECONDS)
            except CoorddError as error:
                faults.append(str(error))
                continue
            records = [record.data.split() for record in answer.answers if record.type == "SRV"]
            if records:
                records.sort(key=lambda record: (int(record[0]), -int(record[1])))
                return [(target.rstrip("."), int(port)) for _, _, port, target in records[:MAX_ADDRESSES]]
            break
    raise ConfigError(f"the name {name} has no SRV records{f': {faults[0]}' if faults else ''}")


def _read_resolv_conf(path: Path) -> tuple[list[tuple[str, int]], list[str]]:
    """Return the name servers, and the domains that are tried for short names."""
    try:
        text = path.read_text(encoding="utf-8", errors="replace")
    except OSError:
        text = ""
    servers: list[tuple[str, int]] = []
    domains: list[str] = []
    for word, *rest in _lines(text):
        if word == "nameserver" and rest and is_ip(rest[0]):
            servers.append((rest[0], 53))
        elif word in ("search", "domain"):
            domains = [domain.rstrip(".") for domain in rest if domain != "."]
    return servers[:_MAX_NAME_SERVERS] or [("127.0.0.1", 53)], domains[:_MAX_DOMAINS]


def _lines(text: str) -> Iterator[list[str]]:
    for line in text.splitlines():
        words = line.split()
        if words and words[0][0] not in "#;":
            yield words
