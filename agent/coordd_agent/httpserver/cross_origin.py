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
        self._is_ours = lru_cache(maxsize=_CACHE_SIZE)(self._is_allowed_host)

    def rejection_reason(self, headers: Mapping[str, str]) -> str:
        """Return why the request is refused, or "" if it is not."""
        host = headers.get("host", "")
        is_ours = self._is_ours if len(host) <= _MAX_CACHED_LENGTH else self._is_allowed_host
        if host and not is_ours(host, self._present()):
            return f"host {host[:128]!a} is not allowed; add it to the setting http.hosts"
        origin = headers.get("origin")
        if origin is not None and origin.partition("://")[2].lower() != host.lower():
            return "cross-origin requests are not allowed"
        return ""

    def _is_allowed_host(self, host: str, present: frozenset[str]) -> bool:
        name = host.lower()
        if name.startswith("["):
            name = name[1:].partition("]")[0]
        elif name.count(":") == 1:
            name = name.partition(":")[0]
        name = name.rstrip(".")
        if "." not in name or is_ip(name):
            return True
        known = self._names | present
        return name in known or any(pattern.startswith("*.") and name.endswith(pattern[1:]) for pattern in known)
