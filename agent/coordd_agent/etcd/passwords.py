"""Derives token secrets from the passwords of etcd users, and policy names from role names.

A derivation costs about 50 ms of CPU time, so only one runs at a time, scheduled round-robin by
host and then by user. A password-guessing client therefore delays others by only one or two
derivations. Identical logins from one host share a derivation. Accepted passwords are cached and not
derived again.
"""

import asyncio
import base64
import hashlib
import re
import secrets
from collections.abc import Iterable
from dataclasses import dataclass, field

from coordd.lru import LruCache
from coordd.quotas import OF_HOST, Share
from coordd_agent.access.worker import SerialWorker
from coordd_agent.runtime.limits import LoggedQuota

MAX_WAITING = 256
_OF_USER = Share(1 / 16, "for this user")
_COST = 1 << 14
"""The scrypt cost parameter: about 50 ms and 16 MiB."""
_MAX_CACHED = 1024


def derive_secret(salt: str, user: str, password: str) -> str:
    key = hashlib.scrypt(password.encode(), salt=f"{salt}\0{user}".encode(), n=_COST, r=8, p=1, dklen=32)
    return base64.urlsafe_b64encode(key).decode().rstrip("=")


@dataclass
class _Derivation:
    """Shared by identical logins. The holder of the lock derives; if it is cancelled, the next one does."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    logins: int = 0
    secret: str = ""


class Passwords:
    def __init__(self) -> None:
        self._worker = SerialWorker()
        self._quota = LoggedQuota("passwords", MAX_WAITING, "passwords at once")
        self._key = secrets.token_bytes(32)
        self._cache = LruCache[bytes, str](_MAX_CACHED)
        self._derivations: dict[tuple[str, bytes], _Derivation] = {}
        """By host and digest. The limits on open calls bound the logins that wait here."""

    async def secret(self, salt: str, user: str, password: str, host: str = "") -> str:
        """Return the secret of the user's token, or a random one without a password. `host` is the
        client's address. Raises: BusyError."""
        if not password:
            return secrets.token_urlsafe(32)
        digest = self._digest(salt, user, password)
        if (cached := self._cache.entries.get(digest)) is not None:
            return cached
        key = host, digest
        shared = self._derivations.setdefault(key, _Derivation())
        shared.logins += 1
        try:
            async with shared.lock:
                shared.secret = shared.secret or await self._derive(salt, user, password, host)
                return shared.secret
        finally:
            shared.logins -= 1
            if not shared.logins:
                del self._derivations[key]

    async def _derive(self, salt: str, user: str, password: str, host: str) -> str:
        owner = host, user
        with self._quota.slot(((OF_HOST, host), (_OF_USER, owner))):
            turn = await self._worker.acquire(owner, timeout_s=None)
        return await self._worker.run(owner, turn, lambda: derive_secret(salt, user, password))

    def remember(self, salt: str, user: str, password: str, secret: str) -> None:
        """Cache the derived secret after an accepted login. The cluster still checks each login."""
        self._cache.put(self._digest(salt, user, password), secret)

    def _digest(self, *parts: str) -> bytes:
        return hashlib.blake2b(repr(parts).encode(), key=self._key).digest()


# --- roles -------------------------------------------------------------------------------------------------------------


_PLAIN, _ESCAPED = "etcd-", "etcd_"


def policy_of(role: str) -> str:
    """Return the policy name for a role, escaping slashes and spaces: `etcd-web` for the role
    `web`, and `etcd_team_2Fweb` for `team/web`."""
    if re.fullmatch(r"[A-Za-z0-9._-]+", role):
        return _PLAIN + role
    return _ESCAPED + re.sub(rb"[^A-Za-z0-9.-]", lambda match: b"_%02X" % ord(match[0]), role.encode()).decode()


def role_of(policy: str) -> str:
    """Return the role that this policy stands for, or ""."""
    if policy.startswith(_PLAIN):
        return policy.removeprefix(_PLAIN)
    if not policy.startswith(_ESCAPED):
        return ""
    name = re.sub(rb"_([0-9A-F]{2})", lambda match: bytes((int(match[1], 16),)), policy[len(_ESCAPED) :].encode())
    role = name.decode(errors="replace")
    return role if policy_of(role) == policy else ""


def role_names(policies: Iterable[str]) -> list[str]:
    """Return the sorted role names for the policies that represent roles."""
    return sorted(filter(None, map(role_of, policies)))
