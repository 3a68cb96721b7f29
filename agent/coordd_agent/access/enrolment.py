"""Exchanges a join token for a new agent's own token. A join token is single-use or time-limited,
and permits nothing else.

The agent generates its secret and saves it before sending the request, which makes enrolment
idempotent: after a lost response or a restore of the cluster, it retries with the same secret and
still gets only one token.
"""

import asyncio
import logging
import secrets
import uuid
from collections.abc import Callable
from pathlib import Path

from coordd.access.sealing import hash_of
from coordd.access.token_file import read_secret
from coordd.backoff import Backoff
from coordd.client import request_types
from coordd.errors import ConfigError, ConflictError, CoorddError, DeniedError
from coordd.messages import reasons
from coordd.messages.acl import AclEnrol
from coordd.messages.client import Read, ReadResult
from coordd.messages.query import ResolveToken, TokenRules
from coordd.processes.file_access import exposure
from coordd_agent.cluster_client import ClusterClient, send_with_downgrade
from coordd_agent.services.store import read_small, write_durably

log = logging.getLogger(__name__)

TOKEN_FILE = "token"  # noqa: S105  the name of a file
_RETRY_S, _MAX_RETRY_S = 0.5, 15.0
_ASK_S = 10.0
_ACCESSORS = uuid.UUID("0b7a2c55-7ad0-4a7c-8f33-5d0f3ad1c0de")


def kept_token(directory: Path) -> str:
    """Return the secret that this agent has chosen, or "" if there is none. Raises: StorageError."""
    return (read_small(directory / TOKEN_FILE) or b"").decode("ascii", "replace").strip()


def renewal(join_file: Path) -> str:
    """Return instructions for the operator of an agent without a valid token."""
    return f"write a new join token to {join_file} (`coordctl acl join-token`): the agent picks it up automatically"


class Enrolment:
    def __init__(
        self,
        node: str,
        datacenter: str,
        directory: Path,
        join_file: Path,
        cluster: ClusterClient,
        on_token: Callable[[str], None],
        proofs: tuple[str, ...] = (),
    ) -> None:
        """`on_token` is called with the secret once it is valid. `proofs` are explained at
        `AclEnrol`."""
        self.problem = ""
        self._proofs = proofs
        self._is_enrolling = False
        """Whether the secret is known to be unusable: it is new, or the cluster has rejected it."""
        self._exposure = ""
        """The last logged warning about the join token file's permissions."""
        self._node, self._datacenter, self._directory = node, datacenter, directory
        self._join_file = join_file
        self._cluster = cluster
        self._on_token = on_token
        self.tried = asyncio.Event()
        """Set when the first attempt has ended. Requests before that would be denied."""

    async def run(self) -> None:
        backoff, last_error = Backoff(_RETRY_S, _MAX_RETRY_S), ""
        while True:
            try:
                secret = await asyncio.to_thread(self._secret)
                if not await self._is_valid(secret):
                    self._is_enrolling = True
                    await self._enrol(secret)
                    log.info("the cluster has given this agent a token")
                self.problem = ""
                self._on_token(secret)
                self.tried.set()
                return
            except CoorddError as error:
                if str(error) != last_error:
                    last_error = str(error)
                    if isinstance(error, ConflictError | DeniedError | ConfigError):
                        self.problem = f"no token yet: {last_error}"
                    hint = f"; {renewal(self._join_file)}" if isinstance(error, DeniedError | ConfigError) else ""
                    is_unverified = not self._is_enrolling and not self.problem
                    state = "the stored token can't be verified yet" if is_unverified else "no token yet"
                    log.warning("%s: %s%s", state, last_error, hint)
            self.tried.set()
            await asyncio.sleep(backoff.next_with_jitter())

    def _secret(self) -> str:
        if known := kept_token(self._directory):
            return known
        self._is_enrolling = True
        secret = secrets.token_urlsafe(24)
        write_durably(self._directory / TOKEN_FILE, secret.encode() + b"\n")
        return secret

    def _join_token(self) -> str:
        """Raises: ConfigError."""
        secret = read_secret(self._join_file, f"join_token_file {self._join_file}")
        if (problem := exposure(self._join_file)) != self._exposure:
            self._exposure = problem
            if problem:
                log.warning("%s", problem)
        return secret

    async def _is_valid(self, secret: str) -> bool:
        try:
            reply = await self._cluster.ask(request_types.relay(Read(ResolveToken()), secret, _ASK_S))
        except DeniedError as error:
            if error.reason == reasons.UNKNOWN_TOKEN:
                return False
            raise
        rules = request_types.expect(request_types.expect(reply, ReadResult).value, TokenRules)
        return bool(rules.accessor)

    async def _enrol(self, secret: str) -> None:
        join = await asyncio.to_thread(self._join_token)
        hashed = hash_of(secret)
        accessor = str(uuid.uuid5(_ACCESSORS, hashed.hex()))

        async def send(command: AclEnrol) -> object:
            ask = request_types.write(command, numbered=False)
            return ask.result(await self._cluster.ask(request_types.relay(ask.body, join, _ASK_S)))

        await send_with_downgrade(send, AclEnrol(accessor, hashed, self._node, self._datacenter, proofs=self._proofs))
