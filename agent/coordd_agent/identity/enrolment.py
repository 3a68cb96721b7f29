"""Exchanges a join token for a new agent's own token. A join token is single-use or time-limited,
and permits nothing else.

The agent generates its secret and saves it before sending the request, which makes enrolment
idempotent: after a lost response, it retries with the same secret and still gets only one token.
Once the cluster has accepted a secret, the agent never enrols it again. `services/identity.py`
decides each step, including those of a rename; this module reads the facts from the cluster, and acts.
"""

import asyncio
import contextlib
import logging
import time
import uuid
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from coordd.access.authorizer import authorizer_of
from coordd.access.host_proofs import FIELD
from coordd.access.sealing import hash_of
from coordd.access.token_file import read_secret
from coordd.backoff import Backoff
from coordd.client import request_types
from coordd.errors import ConfigError, ConflictError, CoorddError, DeniedError, InvalidError
from coordd.messages import reasons
from coordd.messages.acl import AclEnrol
from coordd.messages.acl_query import OwnToken
from coordd.messages.client import Read, ReadResult
from coordd.messages.command import AgentRun, Command, Deregister
from coordd.messages.query import (
    Checks,
    ListChecks,
    ListNodes,
    Nodes,
    Query,
    QueryResult,
    ResolveToken,
    TokenRules,
    Tokens,
)
from coordd.processes.advice import shell_command
from coordd.processes.file_access import exposure
from coordd.services.check_kinds import NODE_CHECK
from coordd_agent.cluster_client import ClusterClient
from coordd_agent.services.identity import Configured, FormerNode, Identity, Observed, decide
from coordd_agent.services.persistence import Persistence, fresh_values

log = logging.getLogger(__name__)


_RETRY_S, _MAX_RETRY_S = 0.5, 15.0
_ASK_S = 10.0
_POLL_S = 1.0
_MAX_POLLS = 120
"""A former node that is alive in this many polls has an agent, so this host is its clone."""
_REFUSALS = (ConflictError, DeniedError, ConfigError, InvalidError)
_ACCESSORS = uuid.UUID("0b7a2c55-7ad0-4a7c-8f33-5d0f3ad1c0de")


def renewal(join_file: Path, *, is_token_lost: bool = True) -> str:
    """Return instructions for the operator of an agent without a valid token."""
    advice = f"write a new join token to {join_file} (`coordctl acl join-token`): the agent picks it up automatically"
    if is_token_lost:
        advice += (
            "; but if the servers have lost their data, restore a backup instead: "
            "with a new token the agent would serve the empty cluster"
        )
    return advice


class Enrolment:
    def __init__(
        self,
        configured: Configured,
        identity: Identity,
        persistence: Persistence,
        cluster: ClusterClient,
        *,
        join_file: Path,
        datacenter: str,
        run: AgentRun,
        on_token: Callable[[str], None],
        host_proofs: tuple[str, ...] = (),
        is_renamed: bool = False,
        has_new_node: Callable[[], bool] = lambda: True,
    ) -> None:
        """`on_token` is called with the secret once it is valid. The former node stays until `has_new_node`
        is true, because anti-entropy takes its drains first."""
        self.problem = ""
        self.tried = asyncio.Event()
        """Set when the first attempt has ended. Requests before that would be denied."""
        self._configured, self._name, self._saved = configured, identity.name, identity.saved
        self._persistence = persistence
        self._cluster = cluster
        self._join_file, self._datacenter = join_file, datacenter
        self._runs, self._host_proofs = (run.id, *run.before), host_proofs
        self._on_token = on_token
        self._is_renamed, self._has_new_node = is_renamed, has_new_node
        self._had_token = bool(identity.saved.token)
        self._is_enrolling = False
        """Whether the secret is known to be unusable: it is new, or the cluster has rejected it."""
        self._exposure = ""
        """The last logged warning about the join token file's permissions."""
        self._logged = ""
        self._polls = 0
        """How often the former node was seen alive."""

    async def run(self) -> bool:
        """Act until the agent has a valid token. Return True if it must restart, with another name or id."""
        backoff, retry_at, node_id = Backoff(_RETRY_S, _MAX_RETRY_S), 0.0, self._saved.node_id
        while True:
            try:
                observed = await self._observe()
                identity = decide(self._configured, self._saved, fresh_values(), observed)
                if identity.saved != self._saved:
                    await asyncio.to_thread(self._persistence.save_identity, self._saved, identity.saved)
                self._saved = identity.saved
                if self._saved.token == observed.accepted_secret:
                    continue
                if (identity.name, self._saved.node_id) != (self._name, node_id):
                    log.info("restarting as node %s, with the id %s", identity.name, self._saved.node_id)
                    return True
                if identity.action == "none":
                    self._finish()
                    return False
                if identity.action == "deregister" and observed.former and self._saved.rename and self._has_new_node():
                    await self._deregister(observed.former.name, self._saved.rename.former_token)
                elif identity.action == "enrol" and time.monotonic() >= retry_at:
                    retry_at = time.monotonic() + backoff.next_with_jitter()
                    await self._enrol()
                    continue
                delay = _POLL_S if self._awaits_death(observed) else max(retry_at - time.monotonic(), _RETRY_S)
            except CoorddError as error:
                self._report(error)
                delay = _POLL_S if self._saved.rename else max(retry_at - time.monotonic(), 0.0)
                delay = delay or backoff.next_with_jitter()
            self.tried.set()
            await asyncio.sleep(delay)

    def _awaits_death(self, observed: Observed) -> bool:
        return observed.former is not None and not observed.former.is_dead and observed.former.name != self._name

    def _finish(self) -> None:
        self.problem = self._logged = ""
        self._is_renamed, self._had_token = False, True
        self._on_token(self._saved.token)
        self.tried.set()

    def _report(self, error: CoorddError) -> None:
        name, is_refusal = self._saved.name, isinstance(error, _REFUSALS)
        if name != self._name:
            message = f"running as node {self._name}, because {name} has no token yet: {error}"
        elif self._is_enrolling or is_refusal:
            message = f"no token yet: {error}"
        else:
            message = f"the stored token can't be verified yet: {error}"
        if isinstance(error, DeniedError | ConfigError):
            message += f"; {renewal(self._join_file, is_token_lost=self._had_token and not self._saved.rename)}"
        if is_refusal:
            self.problem = message
        if message != self._logged:
            self._logged = message
            log.warning("%s", message)

    async def _observe(self) -> Observed:
        saved, rename = self._saved, self._saved.rename
        new_rules = await self._resolve(rename.secret) if rename else None
        observed = Observed(
            status="unknown",
            is_renamed=self._is_renamed,
            is_new_secret_valid=bool(new_rules and new_rules.accessor),
            was_refused=bool(self.problem),
        )
        if (rules := await self._resolve(saved.token)) is None:
            return replace(observed, accepted_secret=await self._accepted_secret())
        if not rules.accessor:
            return replace(observed, status="acl-disabled")
        former = await (
            self._former_node(rename.former_id, await self._resolve(rename.former_token))
            if rename
            else self._former_node(saved.node_id, rules)
        )
        is_foreign = not _may_write(rules, saved.name) and await self._is_for_other_node()
        return replace(observed, status="other-node" if is_foreign else "valid", former=former)

    async def _accepted_secret(self) -> str:
        for secret in self._saved.other_secrets:
            if (rules := await self._resolve(secret)) and rules.accessor:
                return secret
        return ""

    async def _is_for_other_node(self) -> bool:
        """Return whether the token names only other nodes. Enrolling would undo any other restriction of it."""
        tokens = (await self._read(OwnToken(), Tokens, self._saved.token)).tokens
        names = {identity.node.lower() for token in tokens for identity in token.details.grants.nodes}
        return bool(names) and self._saved.name.lower() not in names

    async def _former_node(self, node_id: str, rules: TokenRules | None) -> FormerNode | None:
        token, name = self._saved.token, self._saved.name.lower()
        nodes = (await self._read(ListNodes(node_id), Nodes, token)).nodes if node_id else ()
        node = next((node for node in nodes if node.node_id == node_id and node.node.lower() != name), None)
        if node is None:
            return None
        checks = (await self._read(ListChecks(node=node.node), Checks, token)).checks
        is_dead = any((info.check.id, info.check.status) == (NODE_CHECK, "critical") for info in checks)
        self._polls += not is_dead
        return FormerNode(
            name=node.node,
            is_writable=rules is not None and _may_write(rules, node.node),
            marks=frozenset(str(node.later.get(FIELD, "")).split()),
            is_dead=is_dead,
            has_survived=self._polls > _MAX_POLLS,
        )

    def _join_token(self) -> str:
        """Raises: ConfigError."""
        secret = read_secret(self._join_file, f"join_token_file {self._join_file}")
        if (problem := exposure(self._join_file)) != self._exposure:
            self._exposure = problem
            if problem:
                log.warning("%s", problem)
        return secret

    async def _resolve(self, secret: str) -> TokenRules | None:
        """Return the token's rules, or None if the cluster does not know the secret."""
        try:
            return await self._read(ResolveToken(), TokenRules, secret) if secret else None
        except DeniedError as error:
            if error.reason == reasons.UNKNOWN_TOKEN:
                return None
            raise

    async def _enrol(self) -> None:
        self._is_enrolling = True
        saved, join = self._saved, await asyncio.to_thread(self._join_token)
        secret = saved.rename.secret if saved.rename else saved.pending_secret
        proofs = (*self._runs, *self._host_proofs)
        command = AclEnrol(_accessor_of(secret), hash_of(secret), saved.name, self._datacenter, proofs=proofs)
        await self._write(command, join)
        log.info("the cluster has given this agent a token")

    async def _deregister(self, node: str, token: str) -> None:
        """Deregister the node as one of this directory's runs. The servers refuse that if another agent
        has owned the node since, even one that started after the node was seen dead."""
        for run in reversed(self._runs):
            with contextlib.suppress(ConflictError):
                await self._write(Deregister(node, run=run), token)
                command = shell_command("coordctl acl token delete {}", _accessor_of(token))
                log.info("deregistered the former node %s; its token still reserves that name: `%s`", node, command)
                return
        self._polls = _MAX_POLLS + 1

    async def _read[R: QueryResult](self, query: Query, kind: type[R], token: str) -> R:
        reply = await self._cluster.ask(request_types.relay(Read(query), token, _ASK_S))
        return request_types.expect(request_types.expect(reply, ReadResult).value, kind)

    async def _write(self, command: Command, token: str) -> None:
        request = request_types.write(command, numbered=False)
        request.result(await self._cluster.ask(request_types.relay(request.body, token, _ASK_S)))


def _accessor_of(secret: str) -> str:
    return str(uuid.uuid5(_ACCESSORS, hash_of(secret).hex()))


def _may_write(rules: TokenRules, node: str) -> bool:
    return authorizer_of(rules).allows("node", node, "write")
