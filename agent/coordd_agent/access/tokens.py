"""The tokens that the agent uses: for its own work, for DNS, and for HTTP requests without one."""

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable, Set
from pathlib import Path
from typing import Literal, TypeAlias

from coordd.access.token_changes import fingerprint
from coordd.access.token_file import read_secret
from coordd.backoff import Backoff
from coordd.errors import ConfigError, CoorddError, DeniedError, NotFoundError
from coordd.messages.query import ResolveToken, TokenRules
from coordd.processes.file_access import exposure, is_file
from coordd_agent.cluster_client import ClusterClient
from coordd_agent.identity.enrolment import renewal
from coordd_agent.services.persistence import kept_token
from coordd_agent.settings import AgentSettings

log = logging.getLogger(__name__)

_ASK_EVERY_S = 60.0
RETRY_S, MAX_RETRY_S = 0.5, 10.0
Use: TypeAlias = Literal["agent", "dns", "default"]
_MAX_USERS = 1_024


def read_token(path: Path | None) -> str:
    """Return the secret in the file, or "" if there is no path. Raises: ConfigError."""
    if path is None:
        return ""
    token = read_secret(path, f"token_file {path}")
    if problem := exposure(path):
        log.warning("%s", problem)
    return token


class OwnToken:
    """The agent's own token, and whether the cluster accepts it."""

    def __init__(self, cluster: ClusterClient, on_answer: Callable[[], None]) -> None:
        """`on_answer` is called when a check requested by `ask_again` completes."""
        self.state = "unknown"
        """ "valid", "anonymous", "denied" or "unknown"."""
        self.acl_enabled: bool | None = None
        self.acl_known = asyncio.Event()
        """Set once the cluster has shown whether access control is on."""
        self.default_policy = "allow"
        """The policy that applies if no rule of a token matches."""
        self.rules: TokenRules | None = None
        """The token's permissions, or None while it is not known to be valid."""
        self.refused = asyncio.Event()
        """Set while the cluster says that the token is not valid."""
        self.on_unknown: Callable[[], None] = lambda: None
        """Called when the cluster does not know the token."""
        self.on_validated: Callable[[], None] = lambda: None
        """Called after each response of the cluster, once `acl_enabled` is updated."""
        self._fingerprint: int | None = None
        """None while the token is being resolved, or is not valid."""
        self.slowdown = 1.0
        """The factor for the interval of periodic validation."""
        self._cluster = cluster
        self._on_answer = on_answer
        self._ask = asyncio.Event()
        self._asked = False
        self._anonymous_by_choice: bool | None = None
        """Whether ACLs were already enabled when this agent started without a token. If so, results
        are filtered intentionally. None until a token was resolved."""

    def trusted(self) -> bool:
        """Return whether ACL filtering is intentional, rather than caused by a missing or invalid
        token."""
        return self.state == "valid" or (self.state == "anonymous" and bool(self._anonymous_by_choice))

    def ask_again(self) -> None:
        """Revalidate the token soon, because it was replaced or refused, and then call
        `on_answer`."""
        self._asked = True
        self._ask.set()

    def look_soon(self) -> None:
        """Revalidate the token soon, because tokens, roles or policies have changed."""
        self._ask.set()

    def may_be_among(self, fingerprints: Set[int]) -> bool:
        return self._fingerprint is None or self._fingerprint in fingerprints

    async def run(self) -> None:
        backoff = Backoff(RETRY_S, MAX_RETRY_S)
        while True:
            self._ask.clear()
            pause = backoff.next_with_jitter()
            if await self._validate():
                backoff.reset()
                pause = _ASK_EVERY_S * self.slowdown
                self.on_validated()
                self._notify()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._ask.wait()

    def _notify(self) -> None:
        # Not if `ask_again` was called meanwhile: the answer may be about the previous token.
        if self._asked and not self._ask.is_set():
            self._asked = False
            self._on_answer()

    async def _validate(self) -> bool:
        """Resolve the token once, and return whether the cluster responded."""
        self._fingerprint = None
        try:
            rules = (await self._cluster.read(ResolveToken())).value
        except (DeniedError, NotFoundError) as error:
            if self.state != "denied":
                log.warning("the agent's token is not valid: %s; answers continue from the cache", error)
            self.state, self.acl_enabled = "denied", True  # without access control, no token is denied
            self.rules = None
            self.acl_known.set()
            self.refused.set()
            self.on_unknown()
            return True
        except CoorddError:
            return False
        if isinstance(rules, TokenRules):
            self._take(rules)
        return True

    def _take(self, rules: TokenRules) -> None:
        self.refused.clear()
        self.rules = rules
        self._fingerprint = fingerprint(rules.accessor)
        was = (self.acl_enabled, self.state)
        self.acl_enabled = rules.enabled
        self.acl_known.set()
        self.default_policy = rules.default if rules.enabled else "allow"
        self.state = "valid" if rules.accessor else "anonymous"
        if self._anonymous_by_choice is None:
            self._anonymous_by_choice = rules.enabled and self.state == "anonymous"
        if not rules.enabled and was[0] is not False:
            log.warning("everything is allowed: ACLs are off until `coordctl acl bootstrap`")
        elif rules.enabled and (self.acl_enabled, self.state) != was:
            if self.state == "anonymous":
                log.warning("the agent has no token: it is anonymous until it enrols or token_file is set")
            else:
                log.info("the agent's token is valid")


class Tokens:
    """The secrets of these tokens, in memory only. "" is the anonymous token."""

    def __init__(self, settings: AgentSettings) -> None:
        """Raises: ConfigError, StorageError."""
        self._settings = settings
        self._set: dict[Use, str] = {}
        self._users: dict[str, str] = {}
        self._empty_files: set[Use] = set()
        """An empty file means the anonymous token. It may be truncated, so it must not get the permissions
        of the default token's file."""
        self._is_starting = True
        self.read()
        self._is_starting = False

    def read(self) -> None:
        """Read the token files again. Raises: ConfigError or StorageError, in which case nothing has changed."""
        http = self._settings.http
        files: dict[Use, Path | None] = {
            "agent": self._settings.token_file,
            "dns": self._settings.dns.token_file,
            "default": http.token_file if http is not None else None,
        }
        users = _tokens_in(self._settings.etcd.users_dir)
        tokens = {use: read_token(file) for use, file in files.items() if file is not None}
        empty_files = {use for use, token in tokens.items() if not token}
        if self._settings.token_file is None and self._settings.join_token_file is not None:
            tokens["agent"] = kept_token(self._settings.data_dir)
        self._warn_if_replaced(tokens.get("default", ""))
        self._set, self._users, self._empty_files = tokens, users, empty_files

    def _warn_if_replaced(self, default: str) -> None:
        if default and self.default not in ("", default):
            log.warning(
                "the default token has changed: delete the old one now (`coordctl acl token delete`); "
                "until then, requests without a token can't renew the sessions and locks that it created"
            )
        elif default and not self.default and not self._is_starting:
            log.warning(
                "the agent now has a default token: requests without a token can't renew the sessions and locks "
                "that they created anonymously with ACLs enabled; restart the programs that hold them"
            )

    def renewal(self) -> str:
        """Return instructions for the operator in case the agent's token is no longer valid."""
        if self._settings.token_file is not None:
            return f"write another one to {self._settings.token_file}, and send SIGHUP"
        join = self._settings.join_token_file
        return renewal(join) if join is not None else "set token_file"

    def set(self, use: Use, token: str) -> None:
        """Use another token, until the files are read again."""
        if use == "default":
            self._warn_if_replaced(token)
        self._set[use] = token
        self._empty_files = set() if use == "default" else self._empty_files - {use}

    def of_certificate(self, name: str) -> str:
        """Return the token of the user whose certificate has this common name, or ""."""
        return self._users.get(name, "")

    @property
    def agent(self) -> str:
        return self._or_default("agent")

    @property
    def dns(self) -> str | None:
        """Return the token for DNS, or None for the agent's own."""
        return self._or_default("dns") if "dns" in self._set else None

    def _or_default(self, use: Use) -> str:
        """Return a token, or else the default token, as in Consul."""
        return self._set.get(use) or ("" if use in self._empty_files else self.default)

    @property
    def default(self) -> str:
        return self._set.get("default", "")


def _tokens_in(directory: Path | None) -> dict[str, str]:
    """Return the token in each file of a directory, by file name. Raises: ConfigError."""
    if directory is None:
        return {}
    try:
        files = [file for file in sorted(directory.iterdir()) if is_file(file) and not file.name.startswith(".")]
    except OSError as error:
        raise ConfigError(f"etcd.users_dir {directory} can't be read: {error.strerror}") from error
    if len(files) > _MAX_USERS:
        raise ConfigError(f"etcd.users_dir {directory} has {len(files)} files: at most {_MAX_USERS} users have a token")
    return {file.name: read_token(file) or _unknown_token(file) for file in files}


def _unknown_token(file: Path) -> str:
    """Return a secret that no cluster accepts. Without one, the user would get the default token."""
    log.warning("token file %s is empty: the certificate of %s is refused", file, file.name)
    return secrets.token_urlsafe(24)
