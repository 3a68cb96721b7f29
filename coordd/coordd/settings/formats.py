"""String formats for settings: addresses, names and keys, and the names of environment variables."""

import ipaddress
import re
from collections.abc import Callable, Collection, Mapping

import msgspec

from coordd.errors import ConfigError


class Format(msgspec.Struct, frozen=True):
    """A format that a string must match. `find_error` returns why a string is invalid, or None."""

    text: str
    """Completes the sentence "must be …"."""
    find_error: Callable[[str], str | None]


_INTERFACE = re.compile(r"[A-Za-z0-9._-]{1,15}")
"""Network interface names that both Linux and ZeroMQ accept. Python accepts any string."""


def split_address(address: str) -> tuple[str, int]:
    """Split `127.0.0.1:8310` or `[::1]:8310` into host and port. Raises: ValueError."""
    host, colon, port = address.rpartition(":")
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    if not colon or not port.isascii() or not port.isdigit() or not 1 <= int(port) <= 65535:
        raise ValueError("has no port from 1 to 65535")
    number = ipaddress.ip_address(bare)
    if isinstance(number, ipaddress.IPv6Address):
        if bare == host:
            raise ValueError("needs brackets around an IPv6 address")
        if number.scope_id is not None and not _INTERFACE.fullmatch(number.scope_id):
            raise ValueError("has no interface name or number after the %")
    return bare, int(port)


def split_host_port(text: str) -> tuple[str, int]:
    """Split `db.example:5432` or `[::1]:80` into host and port. Raises: ValueError."""
    host, colon, port = text.rpartition(":")
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    if not colon or not bare or not port.isascii() or not port.isdigit() or not 1 <= int(port) <= 65535:
        raise ValueError("has no host, or no port from 1 to 65535")
    if not bare.isprintable() or any(letter in bare for letter in " /@[]"):
        raise ValueError("has no valid host name before the port")
    return bare, int(port)


def raised_by(split: Callable[[str], object]) -> Callable[[str], str | None]:
    """Return a `find_error` function that reports the ValueError raised by `split`."""

    def find_error(text: str) -> str | None:
        try:
            split(text)
        except ValueError as error:
            return str(error)
        return None

    return find_error


def _matches(pattern: str) -> Callable[[str], str | None]:
    return lambda text: None if re.fullmatch(pattern, text) else "invalid format"


_LABEL = r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?"

ADDRESS = Format("a numeric address and port such as 10.0.0.1:8310 or [fd00::1]:8310", raised_by(split_address))
HOST_PORT = Format("host:port such as 127.0.0.1:5432", raised_by(split_host_port))
NAME = Format("1 to 63 letters, digits and hyphens, with no hyphen at either end", _matches(_LABEL))
FQDN = Format("a domain name such as coord or service.example", _matches(rf"(?=.{{1,253}}\Z){_LABEL}(\.{_LABEL})*\.?"))


def is_ip(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


_HOST_LABEL = r"(?!-)[A-Za-z0-9_-]{1,63}(?<!-)"
_HOST = re.compile(rf"(?=.{{1,254}}\Z)(?:{_HOST_LABEL}\.)*(?![0-9]+\.?\Z){_HOST_LABEL}\.?", re.ASCII)


def is_host(text: str) -> bool:
    """Return whether this is an IP address or a host name.

    The last label of a name must not be numeric, or programs would parse the name as an address.
    Validation is strict because hosts end up in URLs, DNS records and other programs' files.
    """
    try:
        scope = getattr(ipaddress.ip_address(text), "scope_id", None)
    except ValueError:
        return _HOST.fullmatch(text) is not None
    return scope is None or _INTERFACE.fullmatch(scope) is not None


def split_server_address(text: str) -> tuple[str, int]:
    """Split `s1.example.com:8310`, `10.0.0.1:8310` or `[fd00::1]:8310` into host and port. Raises: ValueError."""
    host, port = split_host_port(text)
    if is_ip(host):
        return split_address(text)
    if not is_host(host):
        raise ValueError("has no IP address or host name before the port")
    return host, port


def is_srv_name(text: str) -> bool:
    """Return whether this is an SRV name, such as `_coordd._tcp.example.com`."""
    return text.startswith("_") and ":" not in text and "." in text and is_host(text)


def with_port(text: str, port: int) -> str:
    """Add a port to a host name or IP address that has none. An SRV name is returned unchanged."""
    if is_srv_name(text):
        return text
    if is_ip(text):
        return f"[{text}]:{port}" if ":" in text else f"{text}:{port}"
    return text if ":" in text else f"{text}:{port}"


SERVER_ADDRESS = Format(
    "an address and port such as 10.0.0.1:8310, [fd00::1]:8310 or s1.example.com:8310", raised_by(split_server_address)
)
"""The address of one server."""
SEED_ADDRESS = Format(
    f"{SERVER_ADDRESS.text}, or an SRV name such as _coordd._tcp.example.com",
    lambda text: None if is_srv_name(text) else SERVER_ADDRESS.find_error(text),
)
"""The address of one or more servers. `coordd.resolver.hosts` resolves it to IP addresses."""
JOIN_PORT = 8312


def split_seed(text: str) -> tuple[str, str]:
    """Split an entry of `join` into the server's name ("" if unknown) and its join address. `s1`,
    `s1.example.com:8312` and `s1=10.0.0.1` all name s1."""
    name, sign, address = text.rpartition("=")
    address = with_port(address, JOIN_PORT)
    host = address.rpartition(":")[0]
    if not sign and not is_ip(host.strip("[]")) and not is_srv_name(address):
        name = host.partition(".")[0]
    return name, address


def _find_seed_error(text: str) -> str | None:
    name, address = split_seed(text)
    return SEED_ADDRESS.find_error(address) or (NAME.find_error(name) if name or "=" in text else None)


SEED = Format(
    "a server's name such as s1 or s1.example.com, an address, or both as in s1=10.0.0.1:8312", _find_seed_error
)
"""An entry of `join`."""
HOST = Format(
    "an IP address or a host name",
    lambda text: None if is_host(text) else "invalid format",
)
NON_EMPTY = Format("a non-empty string", lambda text: None if text else "is empty")
PUBLIC_KEY = Format(
    "a public key of 40 characters, as printed by `coordctl keygen generate`",
    _matches(r"[0-9A-Za-z.:+=^!/*?&<>()\[\]{}@%$#-]{40}"),
)
REMOTE = Format(
    "a joined datacenter, optionally with a service name, such as dc2 or standby.web@dc2",
    _matches(rf"(?=.{{1,511}}\Z)(([^@\s]+\.)?[^@.\s]+@)?{_LABEL}"),
)


def without_quotes(text: str) -> str:
    """Strip one pair of quotes that encloses the whole string. `"a","b"` is returned unchanged."""
    quote = text[:1]
    is_quoted = len(text) > 1 and quote in "\"'" and text[-1] == quote and quote not in text[1:-1]
    return text[1:-1] if is_quoted else text


# --- names of variables -------------------------------------------------------------------------------------------------

_CLIENT = "COORD_"
_AS_IN_CONSUL = {
    "COORD_HTTP_ADDR": "COORD_HTTP",
    "COORD_HTTP_ADDRESS": "COORD_HTTP",
    "COORD_HTTP_TOKEN": "COORD_TOKEN",
    "COORD_HTTP_TOKEN_FILE": "COORD_TOKEN_FILE",
}
"""The names that users of Consul guess, with the variables that they mean."""
DESTINATION_VARIABLES = ("COORD_AGENT", "COORD_HTTP", "COORD_SERVERS")


def check_client_variables(
    environ: Mapping[str, str], known: Collection[str], overridden: Collection[str] = ()
) -> None:
    """Raise ConfigError if a variable is almost one of those that a client reads.

    Such a variable is harmless if the right one has the same value, or is `overridden` by an argument. A client shares
    its environment with its program, so a name with two typos or a final digit, such as COORD_SERVERS_B or
    COORD_TOKEN2, counts as the program's own.
    """
    for name in sorted(name for name in environ if name.startswith(_CLIENT) and name not in known and environ[name]):
        if name[-1].isdigit():
            continue
        similar = (variable for variable in known if count_typos(name, variable, 1) is not None)
        meant = min(similar, default=_AS_IN_CONSUL.get(name))
        if meant and meant not in overridden and environ.get(meant) != environ[name]:
            raise ConfigError(f"{name} is not a known setting: use {meant}, or unset it")


def count_typos(name: str, variable: str, allowed: int) -> int | None:
    """Return the number of typos that turn `variable` into `name`, or None if there are more than `allowed`."""
    if abs(len(name) - len(variable)) <= allowed and (typos := _edit_distance(name.upper(), variable)) <= allowed:
        return typos
    return None


def _edit_distance(first: str, second: str) -> int:
    """Count the insertions, deletions, substitutions and swaps of neighbours between two strings."""
    rows = [list(range(len(second) + 1))]
    for i, left in enumerate(first, 1):
        row = [i]
        for j, right in enumerate(second, 1):
            cost = min(rows[-1][j] + 1, row[-1] + 1, rows[-1][j - 1] + (left != right))
            is_swap = i > 1 and j > 1 and (left, right) == (second[j - 2], first[i - 2])
            row.append(min(cost, rows[-2][j - 2] + 1) if is_swap else cost)
        rows.append(row)
    return rows[-1][-1]
