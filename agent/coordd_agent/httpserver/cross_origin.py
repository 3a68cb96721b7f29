"""Refuses requests that web pages of other sites send through a browser.

Any page that a browser on this host shows can send requests to this host's ports, without the
user's knowledge. Two headers give it away:

- `Origin` names the page's site. It must be the host that the request is sent to.
- `Host` is the name under which the page reached this agent. An attacker can point the domain
  of a malicious page at this host once it has loaded (DNS rebinding), and then both headers
  agree. So the agent answers only to IP addresses, which can't be rebound, to names without a
  dot, to those in `http.hosts`, and to the names in its TLS certificate: a browser refuses a
  connection with any other.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache

from coordd.settings.config import is_ip

_CACHE_SIZE, _MAX_CACHED_LENGTH = 256, 300


class CrossOriginGuard:
    def __init__(self, names: Iterable[str], present: Callable[[], frozenset[str]] = frozenset) -> None:
        """Allow `names` in addition to IP addresses and names without a dot. `*.lan` matches every
        name that ends with `.lan`. `present` returns additional names, which may change at run
        time."""
        self._names = frozenset(name.lower().rstrip(".") for name in names if name)
        self._present = present

    def rejection_reason(self, headers: Mapping[str, str]) -> str:
        """Return why the request is refused, or "" if it is not."""
        host = headers.get("host", "")
        name = _cached_domain_name(host) if len(host) <= _MAX_CACHED_LENGTH else _domain_name(host)
        if name and not self._is_ours(name):
            return f"host {host[:128]!a} is not allowed; add it to the setting http.hosts"
        origin = headers.get("origin")
        if origin is not None and origin.partition("://")[2].lower() != host.lower():
            return "cross-origin requests are not allowed"
        return ""

    def _is_ours(self, name: str) -> bool:
        present = self._present()
        if name in self._names or name in present:
            return True
        return any(pattern.startswith("*.") and name.endswith(pattern[1:]) for pattern in self._names | present)


def _domain_name(host: str) -> str:
    """Return the name in a `Host` header, or "" if it is an IP address or has no dot."""
    name = host.lower()
    if name.startswith("["):
        name = name[1:].partition("]")[0]
    elif name.count(":") == 1:
        name = name.partition(":")[0]
    name = name.rstrip(".")
    return "" if "." not in name or is_ip(name) else name


_cached_domain_name = lru_cache(maxsize=_CACHE_SIZE)(_domain_name)
