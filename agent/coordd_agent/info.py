"""The metrics that `coordctl info` shows for an agent. docs/reference/metrics.md explains them."""

import os
import time
from collections.abc import Callable, Iterator, Mapping, Sized
from dataclasses import dataclass, field

from coordd.client.cluster_connection import ClusterConnection
from coordd.messages.client import Info
from coordd.messages.query import ListNodes, NodeCatalog, ServiceHealth
from coordd.processes.resource_usage import ResourceUsage
from coordd.version import version
from coordd_agent.access.tokens import OwnToken
from coordd_agent.access.unwritable import UnwritableServices
from coordd_agent.catalog.anti_entropy import AntiEntropy
from coordd_agent.catalog.heartbeats import Heartbeats
from coordd_agent.dns.resolver import Resolver
from coordd_agent.dns.server import DnsServer
from coordd_agent.httpserver.tls import Certificates
from coordd_agent.identity.enrolment import Enrolment
from coordd_agent.identity.guard import ClusterGuard
from coordd_agent.identity.join_check import JoinCheck
from coordd_agent.requests.dispatch import Requests
from coordd_agent.runtime.internal_errors import INTERNAL_ERRORS
from coordd_agent.runtime.limits import REFUSALS
from coordd_agent.services.consul_paths import ConsulPaths
from coordd_agent.services.problem import Cause
from coordd_agent.services.registry import Registry
from coordd_agent.services.restarts import remedy
from coordd_agent.services.unused_definitions import UnusedDefinitions
from coordd_agent.settings import DnsSettings
from coordd_agent.views.dns_pins import DnsPins
from coordd_agent.views.remote import AnyQuery, RemoteQuery
from coordd_agent.views.replicas import Replicas
from coordd_agent.views.table import Subscriptions

_MAX_VIEWS_SHOWN = 50
VERSION = version()
"""Version of the running code, which may differ from the installed one after an upgrade."""


@dataclass
class Metrics:
    node: str
    dns: DnsSettings
    client: ClusterConnection
    guard: ClusterGuard
    join_check: JoinCheck
    heartbeats: Heartbeats
    permissions: OwnToken
    registry: Registry
    unused: UnusedDefinitions
    anti_entropy: AntiEntropy
    dns_pins: DnsPins
    resolver: Resolver
    requests: Requests
    subscriptions: Subscriptions
    replicas: Replicas
    consul_paths: ConsulPaths
    dns_servers: list[DnsServer] = field(default_factory=list)
    http_servers: list[Sized] = field(default_factory=list)
    listener_problem: str = ""
    certificates: Certificates | None = None
    enrolment: Enrolment | None = None
    """Set if this agent obtains its token with a join token."""
    is_etcd_ready: Callable[[], bool] | None = None
    """None if etcd's API is off."""
    started_at: float = field(default_factory=time.monotonic)
    usage: ResourceUsage = field(default_factory=ResourceUsage)
    unwritable: UnwritableServices | None = None

    @property
    def dns_address(self) -> str:
        """The first DNS listener's address, or "" until it is open."""
        return self.dns_servers[0].address if self.dns_servers else ""

    @property
    def _enrolment_problem(self) -> str:
        """Return why the cluster does not admit this agent, or ""."""
        return self.enrolment.problem if self.enrolment is not None else ""

    @property
    def _detour(self) -> str:
        """Return a message if followers must forward this agent's requests, or ""."""
        leaders = ", ".join(self.client.unreachable_leaders)
        return (
            leaders and f"the leader at {leaders} can't be reached, so followers forward: check the firewall and route"
        )

    @property
    def _rejected_files(self) -> str:
        """Return a message if service files are rejected, or "". It omits their errors, which may quote secrets."""
        if not (files := self.registry.registered.files.rejected):
            return ""
        more = f" and {len(files) - 1} more" if len(files) > 1 else ""
        return f"rejected in services_dir: {files[0]}{more}; `coordctl reload` shows why"

    @property
    def _failed_view(self) -> str:
        failures = self.dns_pins.failures().items()
        return next((f"DNS can't read {_name(query)}: {error}" for query, error in failures), "")

    @property
    def _failed_restart(self) -> str:
        failed = (row for row in self.registry.registered.restarts.values() if row.phase == "failed")
        return next((f"the restart of {row.service_id} has failed: {remedy(row.service_id)}" for row in failed), "")

    def _problems(self) -> dict[Cause, str]:
        """Return the message of each present problem. An earlier one may be the cause of a later one."""
        messages = {
            Cause.CATALOG: self.anti_entropy.problem,
            Cause.UNWRITABLE: self.unwritable.problem if self.unwritable is not None else "",
            Cause.DNS_DENIED: self.dns_pins.problem,
            Cause.DNS_FAILED: self._failed_view,
            Cause.DETOUR: self._detour,
            Cause.JOIN: self.join_check.problem,
            Cause.REJECTED_FILE: self._rejected_files,
            Cause.UNUSED_DEFINITION: self.unused.problem(self.registry.registered),
            Cause.CONSUL_FILE: self.consul_paths.problem,
            Cause.LISTENER: self.listener_problem,
            Cause.RESTART: self._failed_restart,
        }
        return {cause: message for cause, message in messages.items() if message}

    @property
    def _problem(self) -> str:
        """Return the problem that is most likely the cause of any others, or ""."""
        return self.guard.problem or self._enrolment_problem or next(iter(self._problems().values()), "")

    def cause_to_publish(self) -> Cause | None:
        """Return the first problem that no other check reports, and that is not the inability to write.
        Otherwise every agent would publish an outage just after its end."""
        syncer, problems = self.anti_entropy, self._problems()
        if syncer.is_stalled or syncer.has_conflict or not syncer.was_claimed or self.registry.has_refused_services:
            problems.pop(Cause.CATALOG, None)
        problems.pop(Cause.REJECTED_FILE, None)  # the registry publishes and withdraws it at once
        return next(iter(problems), None)

    def info(self) -> Info:
        now = time.monotonic()
        ages = self.dns_pins.ages()
        metrics: dict[str, str | int | float | bool] = {
            "kind": "agent",
            "version": VERSION,
            "node": self.node,
            "datacenter": self.dns.datacenter,
            "servers_connected": bool(self.client.connected),
            "servers_contact_ms": _since(self.heartbeats.accepted_at, now),
            "cluster_refused": bool(self.guard.problem),
            "leader_unreachable": bool(self.client.unreachable_leaders),
            "requests_forwarded": self.client.forwarded_requests,
            "token": self._token_state(),
            **self._registry_metrics(now),
            "cache_entries": len(self.dns_pins),
            "cache_bytes": self.dns_pins.bytes,
            "cache_oldest_ms": int(max(ages.values(), default=0.0) * 1000),
            "cache_expired": self.dns_pins.has_expired,
            "views_oldest_ms": int(max(self.subscriptions.oldest_s, *ages.values(), 0.0) * 1000),
            "view_restarts": self.client.watchdog_restarts + self.replicas.feeds.watchdog_restarts,
            **self._dns_metrics(),
            "http_connections": sum(map(len, self.http_servers)),
            "waiting_reads": self.requests.waiting,
            "subscriptions": len(self.subscriptions),
            "list_bytes": self.requests.lists.size,
            "key_feeds": len(self.replicas.feeds),
            "key_replica_bytes": self.replicas.size,
            "key_replica_reads": self.replicas.hits,
            "requests_failed": INTERNAL_ERRORS.count,
            **REFUSALS.metrics(),
            "memory_bytes": memory_bytes(),
            **self.usage.metrics(),
            "uptime_ms": int((now - self.started_at) * 1000),
        }
        if self.permissions.acl_enabled is not None:
            metrics["acl_enabled"] = self.permissions.acl_enabled
        if self.is_etcd_ready is not None:
            metrics["etcd_ready"] = self.is_etcd_ready()
        if self.certificates is not None and (expires_at := self.certificates.expires_at) is not None:
            metrics["certificate_expires_ms"] = int(max(0.0, expires_at - time.time()) * 1000)
        return Info(metrics | dict(view_ages(ages)))

    def _registry_metrics(self, now: float) -> dict[str, str | int]:
        statuses = [state.status for state in self.registry.checks.values()]
        return {
            "services": len(self.registry.services),
            "checks": len(statuses),
            "checks_critical": statuses.count("critical"),
            "unsynced": self.anti_entropy.unsynced,
            "last_sync_ms": _since(self.anti_entropy.synced_at, now),
            "problem": self._problem,
        }

    def _dns_metrics(self) -> dict[str, str | int]:
        counters, packed = self.resolver.counters, self.resolver.packed.values()
        return {
            "dns_address": self.dns_address,
            "dns_domain": self.dns.domain,
            "dns_queries": counters.packed + counters.built + counters.unreadable,
            "dns_packed_hits": counters.packed,
            "dns_built": counters.built,
            "dns_nxdomain": counters.nxdomain,
            "dns_servfail": counters.servfail,
            "dns_dropped": counters.dropped,
            "dns_passed_on": counters.passed_on,
            "dns_failed": counters.failed,
            "dns_tcp_connections": self.dns_servers[0].tcp_connections if self.dns_servers else 0,
            "packed_entries": sum(map(len, packed)),
            "packed_bytes": sum(each.bytes for each in packed),
        }

    def _token_state(self) -> str:
        # A valid token may lack a permission. Then `problem` says which one.
        refused = self.anti_entropy.denied or self.dns_pins.denied
        return "denied" if refused and not self.permissions.trusted() else self.permissions.state


def _since(at: float | None, now: float) -> int:
    return -1 if at is None else int((now - at) * 1000)


def memory_bytes() -> int:
    with open("/proc/self/statm", "rb") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def view_ages(ages: Mapping[AnyQuery, float]) -> Iterator[tuple[str, int]]:
    """Yield the name and the age in ms of the oldest views, such as `("cache.service.web", 1200)`."""
    oldest = sorted(ages.items(), key=lambda item: -item[1])[:_MAX_VIEWS_SHOWN]
    for query, age in oldest:
        yield f"cache.{_name(query)}", int(age * 1000)


def _name(query: AnyQuery) -> str:
    match query:
        case RemoteQuery(datacenter=datacenter, query=inner):
            return f"{datacenter}.{_name(inner)}"
        case ServiceHealth(service=service):
            return f"service.{service}"
        case NodeCatalog(node=node):
            return f"node.{node}"
        case ListNodes():
            return "nodes"
        case _:
            return type(query).__name__
