"""Reports the services that no token on this host may write, after the agent's permissions have changed.

Anti-entropy notices a lost permission only with its next write. That may be a failing check weeks
later, and the service then leaves the catalog.
"""

import asyncio
import logging

from coordd.access.authorizer import authorizer_of
from coordd.errors import CoorddError, DeniedError
from coordd.messages.query import TokenRules
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.services.registry import Registry

log = logging.getLogger(__name__)

_MAX_SHOWN = 20


class UnwritableServices:
    def __init__(self, registry: Registry, authorizers: Authorizers) -> None:
        self._registry = registry
        self._authorizers = authorizers
        self._rules: TokenRules | None = None
        self._denied: set[tuple[str, str]] = set()
        """Each service name that the agent may not write, with a saved token that may not either, or ""."""
        self._is_due = asyncio.Event()

    @property
    def problem(self) -> str:
        """Return a message that names the services, or ""."""
        services = self._registry.services.items()
        ids = sorted(key for key, service in services if (service.definition.name, service.token) in self._denied)
        if not ids:
            return ""
        more = f" and {len(ids) - _MAX_SHOWN} more" if len(ids) > _MAX_SHOWN else ""
        return (
            "the agent's token may not write these services, so they leave the catalog if a check fails: "
            f"{', '.join(ids[:_MAX_SHOWN])}{more}; give that token write permission for them, or register them "
            "again with a token that has it"
        )

    def set_rules(self, rules: TokenRules | None) -> None:
        """Record the rules of the agent's own token. Saved tokens cost a lookup each, so the services
        are examined only if the rules have changed, or while some are reported."""
        if rules != self._rules or self._denied:
            self._rules = rules
            self._is_due.set()

    async def run(self) -> None:
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            denied = await self._find_denied()
            before, self._denied = self.problem, denied
            if self.problem not in ("", before):
                log.warning("%s", self.problem)

    async def _find_denied(self) -> set[tuple[str, str]]:
        saved = {(service.definition.name, service.token) for service in self._registry.services.values()}
        if self._rules is None or not saved:
            return set()
        own = authorizer_of(self._rules)
        return {
            (name, token)
            for name, token in sorted(saved)
            if not own.allows("service", name, "write") and await self._is_denied(name, token)
        }

    async def _is_denied(self, name: str, token: str) -> bool:
        """Return whether a saved token is missing, or is known not to allow writing the service."""
        try:
            return not token or not (await self._authorizers.of(token)).allows("service", name, "write")
        except CoorddError as error:
            return isinstance(error, DeniedError)
