"""Operator actions on a running agent: reload, change tokens, leave the cluster."""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass

from coordd.access.builtin import AGENT
from coordd.client.request_types import expect
from coordd.errors import ConfigError, CoorddError, InvalidError, StorageError
from coordd.messages import acl_query, drain, query
from coordd.messages.client import Ok
from coordd.messages.command import Deregister
from coordd.processes.advice import shell_command
from coordd_agent.access.tokens import OwnToken, Tokens, Use
from coordd_agent.catalog.anti_entropy import AntiEntropy
from coordd_agent.catalog.heartbeats import Heartbeats
from coordd_agent.cluster_client import ClusterClient
from coordd_agent.runtime.log_monitor import RecentLog
from coordd_agent.services.consul_paths import ConsulPaths
from coordd_agent.services.registrar import MAX_LINES, Registrar
from coordd_agent.services.registry import Registry
from coordd_agent.services.unused_definitions import UnusedDefinitions
from coordd_agent.settings_file import SettingsFile
from coordd_agent.views.dns_pins import DnsPins

log = logging.getLogger(__name__)

_LEAVE_S = 5.0
_TOKEN_LOOKUP_S = 2.0
_EXIT_DELAY_S = 0.2
"""Time to send the last response before the agent exits."""


@dataclass
class Control:
    node: str
    run: str
    tokens: Tokens
    settings: SettingsFile
    client: ClusterClient
    permissions: OwnToken
    registry: Registry
    registrar: Registrar
    unused: UnusedDefinitions
    anti_entropy: AntiEntropy
    heartbeats: Heartbeats
    dns_pins: DnsPins
    log: RecentLog
    consul_paths: ConsulPaths
    close: Callable[[], None] = lambda: None
    apply_settings: Callable[[], None] = lambda: None
    """Passes the reloaded settings on, and reads the certificates again. Raises: ConfigError."""

    async def reload(self) -> dict[str, str]:
        """Reload all files, and return the errors by service file. Those files keep their previous
        definitions. Raises: ConfigError or StorageError if any other file can't be read;
        RequestError."""
        self.settings.reload()
        self.tokens.read()
        self.apply_settings()
        await self.registrar.reload()
        if not self._use_tokens() and self.permissions.state == "denied":
            log.warning("the agent's token is not valid: %s", self.tokens.renewal())
        self.anti_entropy.request_full_sync()
        log.info("reloaded", extra={"facts": {"services": len(self.registry.services)}})
        for file, reason in (ignored := self.consul_paths.errors()).items():
            log.error("not reloaded: %s: %s", file, reason)
        return self.registrar.file_errors | ignored

    async def reload_or_raise(self) -> None:
        """Reload, and raise InvalidError with one line for each file that has errors, and for each
        definition that has no effect."""
        try:
            errors = await self.reload()
        except (ConfigError, StorageError) as error:
            raise InvalidError(f"not reloaded: {error}") from error
        lines = [f"not reloaded: {file}: {reason}" for file, reason in sorted(errors.items())]
        if lines := lines + self._report_unused():
            raise InvalidError("\n".join(lines))

    async def reload_and_log(self) -> None:
        """Reload on SIGHUP, logging any errors."""
        try:
            await self.reload()
        except CoorddError as error:
            log.error("not reloaded: %s", error)
        else:
            self._report_unused()

    def _report_unused(self) -> list[str]:
        """Log and return the first errors of definitions that have no effect."""
        errors = self.unused.errors(self.registry.registered)[:MAX_LINES]
        for error in errors:
            log.error("%s", error)
        return errors

    def set_token(self, token: str, use: Use = "agent") -> None:
        self.tokens.set(use, token)
        self._use_tokens()

    def enrolled(self, token: str) -> None:
        self.set_token(token)
        self.permissions.ask_again()
        self.anti_entropy.request_full_sync()

    def _use_tokens(self) -> bool:
        """Pass the current tokens to all components, and return whether the agent's own token
        changed."""
        if self.tokens.dns != self.dns_pins.token:
            self.dns_pins.token = self.tokens.dns
            self.dns_pins.renew()
        if self.tokens.agent == self.client.token:
            return False
        self.client.token = self.tokens.agent
        self.permissions.ask_again()
        self.anti_entropy.request_full_sync()
        return True

    async def leave(self) -> Ok:
        """Deregister this node, then shut down the agent. If the node is drained or no server is reachable,
        the node stays in the catalog and shows as failed. Return the reply to `Leave`."""
        self.anti_entropy.stop()
        self.heartbeats.stop()
        try:
            async with asyncio.timeout(_LEAVE_S):
                stays = await self._deregister()
        except (CoorddError, TimeoutError) as error:
            stays = f"the node may still be in the catalog: {str(error) or 'no server has answered in time'}"
        if stays:
            log.warning("%s", stays)
        else:
            log.info("left the cluster")
        remains = stays or await self._remaining_token()
        asyncio.get_running_loop().call_later(_EXIT_DELAY_S, self.close)
        return Ok(text=stays, warnings=(remains,) if remains else ())

    async def _deregister(self) -> str:
        """Deregister the node, and return "". If that would end a drain, deregister only the node's services,
        and return a sentence that says so. Raises: CoorddError."""
        listed = (await self.client.read(query.ListChecks(self.node, status="passing"))).value
        if not drain.reasons(info.check for info in expect(listed, query.Checks).checks if info.node == self.node):
            await self.client.write(Deregister(self.node, run=self.run), numbered=False)
            return ""
        for service_id in list(self.registry.services):
            await self.client.write(Deregister(self.node, service_id, run=self.run), numbered=False)
        return (
            "the node stays in the catalog without its services, to keep its drains: "
            f"`{shell_command('coordctl maint --node {}', self.node)}` lists them, "
            f"and `{shell_command('coordctl nodes deregister {}', self.node)}` removes the node"
        )

    async def _remaining_token(self) -> str:
        """Return a sentence that names the agent's enrolled token, or "" if none is known."""
        try:
            async with asyncio.timeout(_TOKEN_LOOKUP_S):
                own = (await self.client.read(acl_query.OwnToken())).value
        except CoorddError, TimeoutError:
            return ""
        if not isinstance(own, query.Tokens) or not own.tokens or own.tokens[0].details.method != AGENT:
            return ""
        retire = shell_command("coordctl nodes deregister {} --delete-token", self.node)
        return (
            f"token {own.tokens[0].accessor} remains, so the name {self.node} stays reserved, and the host rejoins "
            f"if its agent starts: to retire the host, run `{retire}` on another host"
        )
