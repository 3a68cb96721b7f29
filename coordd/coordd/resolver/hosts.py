"""Resolves server addresses without blocking an event loop.

ZeroMQ is only given numeric addresses, because it would resolve names on the thread that serves all
its connections. An *address* here has one of the forms that settings allow:

- `10.0.0.1:8310` or `[fd00::1]:8310` is already numeric.
- `s1.example.com:8310` resolves to all addresses of that name. A headless service has several.
- `_coordd._tcp.example.com` resolves to the hosts and ports in its SRV records.

An event loop owns a `Resolver`. No call blocks: the first result for a name is empty, and `wake` is
called when the lookup completes.

    resolver = Resolver(wakeup.wake)
    resolver.addresses("s1:8310")                  # () at first, then ("10.0.0.1:8310", "10.0.0.2:8310")
    resolver.choose("s1:8310")                     # "10.0.0.1:8310": the one to connect to
    resolver.failed("s1:8310", "10.0.0.1:8310")    # switches to "10.0.0.2:8310", and resolves the name again
    resolver.error("s1:8310")                      # "", or why the last lookup failed

Results are cached for 30 s. The next call after that returns the stale result and starts a new
lookup. After `failed`, lookups back off from 1 s to an eighth of the outage so far, up to 10 s. If
a lookup fails, the previous addresses stay in use.

A full cache evicts a name that has not been used for a minute. The resolver does not verify which
server is at an address: servers are identified by their keys.
"""

import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from ipaddress import ip_address
from pathlib import Path

import msgspec

from coordd.errors import ConfigError, CoorddError
from coordd.settings.formats import SEED_ADDRESS, is_ip, is_srv_name, split_server_address

RESOLV_CONF = Path("/etc/resolv.conf")
MAX_NAMES = 128
MAX_ADDRESSES = 32
"""Maximum addresses per name."""

_MAX_THREADS = 8
_UNUSED_S = 60.0
_MIN_BACKOFF, _MAX_BACKOFF = 1.0, 10.0
_BACKOFF_FRACTION = 1 / 8
_FRESH_S = 30.0
_SRV_S = 2.0
"""Timeout per name server."""
_MAX_NAME_SERVERS, _MAX_DOMAINS = 3, 32
"""The C library reads three name servers, and Kubernetes gives a pod up to 32 domains."""

LookUp = Callable[[str], Sequence[str]]
"""Resolves an address to numeric addresses. It may block, and raises ConfigError."""


class _Name(msgspec.Struct):
    addresses: tuple[str, ...] = ()
    chosen: int = 0
    """Position of the address to connect to."""
    error: str = ""
    running: bool = False
    used_at: float = 0.0
    looked_up_at: float = float("-inf")
    failing_since: float = 0.0
    failed_at: float = float("-inf")


@lru_cache(maxsize=256)  # every server list checks each server's addresses
def is_numeric(address: str) -> bool:
    """Return whether the host before the port is an IP address and not a name."""
    return is_ip(address.rpartition(":")[0].strip("[]"))


def is_wildcard(address: str) -> bool:
    """Return whether this is a wildcard address, such as 0.0.0.0."""
    return is_numeric(address) and ip_address(split_server_address(address)[0]).is_unspecified


def look_up(address: str) -> tuple[str, ...]:
    """Resolve `address` to at least one numeric address. This blocks, for several seconds if name
    servers don't respond. Raises: ConfigError if the address is malformed or can't be resolved."""
    if (problem := SEED_ADDRESS.find_error(address)) is not None:
        raise ConfigError(f"{address!r} {problem}: it must be {SEED_ADDRESS.text}")
    if not is_srv_name(address):
        return _host_addresses(*split_server_address(address))
    resolved: list[str] = []
    problem = ""
    servers, domains = read_resolv_conf(RESOLV_CONF)
    for host, port in _srv_targets(address, servers or [("127.0.0.1", 53)], domains):  # the C library's default
        try:
            resolved += _host_addresses(host, port)
        except ConfigError as error:
            problem = str(error)
    if not resolved:
        raise ConfigError(problem)
    return tuple(dict.fromkeys(resolved))


class Resolver:
    """A caching resolver for one event loop, whose thread must make all calls. `wake` is called
    from another thread when a lookup completes. `start` runs a function on a new thread."""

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
        """Cached names, least recently used first."""
        self._results: deque[tuple[_Name, tuple[str, ...], str]] = deque()
        """Completed lookups, each with its addresses or its error."""
        self._running = 0
        self._changes = 0
        self._waking = threading.Lock()

    @property
    def changes(self) -> int:
        """A counter that increases whenever `addresses`, `choose` or `error` changes for any
        name."""
        self._apply_results()
        return self._changes

    def addresses(self, address: str) -> tuple[str, ...]:
        """Return the numeric addresses currently known for `address`."""
        if is_numeric(address):
            return (address,)
        name = self._name(address)
        return tuple(_with_port(address, numeric) for numeric in name.addresses) if name else ()

    def choose(self, address: str) -> str:
        """Return the numeric address to connect to, or "" while none is known."""
        if is_numeric(address):
            return address
        name = self._name(address)
        return _with_port(address, name.addresses[name.chosen]) if name and name.addresses else ""

    def failed(self, address: str, numeric: str) -> None:
        """Report that `numeric` was unreachable or belonged to the wrong server. If it is the
        chosen address, switch to the next one. The name is resolved again, with backoff."""
        if is_numeric(address) or (name := self._name(address)) is None:
            return
        now = self._clock()
        if now - name.failed_at > 2 * _MAX_BACKOFF:
            name.failing_since = now
        name.failed_at = now
        if len(name.addresses) > 1 and _with_port(address, name.addresses[name.chosen]) == numeric:
            name.chosen = (name.chosen + 1) % len(name.addresses)
            self._changes += 1
        self._look_up_again(address, name, self._backoff(name))

    def refresh(self, address: str) -> None:
        """Resolve a name again without the backoff of `failed`, at most twice a second."""
        if not is_numeric(address) and (name := self._name(address)) is not None:
            self._look_up_again(address, name, _MIN_BACKOFF / 2)

    def error(self, address: str) -> str:
        """Return why the last completed lookup failed, or ""."""
        if is_numeric(address):
            return ""
        name = self._name(address)
        return name.error if name else f"{address} is not looked up: there are more than {MAX_NAMES} names"

    def close(self) -> None:
        """Stop calling `wake`. Lookups in progress run to completion."""
        with self._waking:
            self._wake = lambda: None

    def _name(self, address: str) -> _Name | None:
        """Return a name's cache entry, or None if the cache is full. Start a lookup if one is
        due."""
        self._apply_results()
        now = self._clock()
        host = address.rpartition(":")[0] or address
        name = self._names.pop(host, None)
        if name is None:
            oldest = next(iter(self._names), None)
            if oldest is not None and len(self._names) >= MAX_NAMES:
                if now - self._names[oldest].used_at < _UNUSED_S:
                    return None
                del self._names[oldest]
            name = _Name(failing_since=now)
        name.used_at = now
        self._names[host] = name
        self._look_up_again(address, name, _FRESH_S if name.addresses else self._backoff(name))
        return name

    def _backoff(self, name: _Name) -> float:
        """Return the delay between lookups of a failing name."""
        return min(max(_MIN_BACKOFF, _BACKOFF_FRACTION * (self._clock() - name.failing_since)), _MAX_BACKOFF)

    def _look_up_again(self, address: str, name: _Name, min_interval: float) -> None:
        """Start a lookup, unless the last one began less than `min_interval` seconds ago."""
        now = self._clock()
        if name.running or self._running >= _MAX_THREADS or now - name.looked_up_at < min_interval:
            return
        name.running, name.looked_up_at = True, now
        self._running += 1
        try:
            self._start(lambda: self._work(address, name))
        except RuntimeError as error:  # the system can't start another thread
            self._results.append((name, (), f"{address} can't be looked up: {error}"))
        self._apply_results()  # in simulations the lookup has already completed

    def _work(self, address: str, name: _Name) -> None:
        """Look up a name. This runs on a worker thread, and only touches the result queue."""
        try:
            resolved = [_without_port(address, numeric) for numeric in self._look_up(address)]
            self._results.append((name, tuple(resolved[:MAX_ADDRESSES]), ""))
        except Exception as error:
            self._results.append((name, (), str(error)))
        with self._waking:
            self._wake()

    def _apply_results(self) -> None:
        while self._results:
            name, resolved, error = self._results.popleft()
            self._changes += error != name.error
            name.error, name.running = error, False
            self._running -= 1
            if resolved and set(resolved) != set(name.addresses):  # name servers change the order with each answer
                before = name.addresses[name.chosen] if name.addresses else ""
                name.addresses, name.chosen = resolved, resolved.index(before) if before in resolved else 0
                name.failing_since = self._clock()
                self._changes += 1


def _without_port(address: str, numeric: str) -> str:
    """Return the form to cache. Results for a host name drop the port, because callers use
    different ones."""
    return numeric.rpartition(":")[0] if ":" in address else numeric


def _with_port(address: str, remembered: str) -> str:
    return f"{remembered}:{address.rpartition(':')[2]}" if ":" in address else remembered


def _host_addresses(host: str, port: int) -> tuple[str, ...]:
    """Resolve with getaddrinfo, which also reads /etc/hosts. Raises: ConfigError."""
    try:
        results = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        reason = getattr(error, "strerror", None) or error
        raise ConfigError(f"the name {host} can't be resolved: {reason}") from error
    numbers = dict.fromkeys(str(to[0]) for _, _, _, _, to in results)
    return tuple(f"[{number}]:{port}" if ":" in number else f"{number}:{port}" for number in numbers)


def _srv_targets(name: str, name_servers: Sequence[tuple[str, int]], domains: Sequence[str]) -> list[tuple[str, int]]:
    """Return hosts and ports from the SRV records, the preferred ones first. Raises: ConfigError."""
    from coordd.resolver.dns_query import CONCLUSIVE, query  # dnslib is slow to load, and rarely needed

    errors: list[str] = []
    for full in (name, *(f"{name}.{domain}" for domain in domains if not name.endswith("."))):
        for host, port in name_servers:
            try:
                answer = query(host, port, full, "SRV", _SRV_S)
            except CoorddError as error:
                errors.append(str(error))
                continue
            if answer.status not in CONCLUSIVE:
                errors.append(f"{host}:{port} answered {answer.status}")
                continue
            records = [record.data.split() for record in answer.answers if record.type == "SRV"]
            if len(records) == 1 and records[0][-1:] == ["."]:  # RFC 2782
                raise ConfigError(f"the SRV record of {full} has the target '.': the service is not available")
            if records:
                records.sort(key=lambda record: (int(record[0]), -int(record[1])))
                return [(target.rstrip("."), int(port)) for _, _, port, target in records[:MAX_ADDRESSES]]
            break
    raise ConfigError(f"the name {name} has no SRV records{f': {errors[0]}' if errors else ''}")


def read_resolv_conf(path: Path) -> tuple[list[tuple[str, int]], list[str]]:
    """Return the name servers and the search domains."""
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
    return servers[:_MAX_NAME_SERVERS], domains[:_MAX_DOMAINS]


def _lines(text: str) -> Iterator[list[str]]:
    for line in text.splitlines():
        words = line.split()
        if words and words[0][0] not in "#;":
            yield words
