"""Former names of modules, classes, functions, arguments and settings.

Programs and configuration files that use a former name keep working. The rest of the source uses
only the current names: an import hook adds the aliases of a module when that module is imported.

    from coordd.pause import Pause          # is coordd.backoff.Backoff
    client.lock("job", places=3)            # is client.lock("job", limit=3)

The tables also cover `coordd_agent` and `coordd_cli`. An alias imports nothing until it is used.
"""

import functools
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any

SETTINGS: Mapping[str, str] = {
    "beat_interval_ms": "heartbeat_interval_ms",
    "beat_timeout_ms": "heartbeat_timeout_ms",
    "election_most_ms": "election_max_ms",
    "least_answered_percent": "min_answered_percent",
    "meeting_address": "join_listen_address",
    "packed_bytes": "packet_cache_bytes",
    "packed_entries": "packet_cache_entries",
}
"""Settings of servers and agents, in files and in environment variables."""

SERVER_OPTIONS: Mapping[str, str] = {"--refill": "--resync"}
"""Command-line options of `coordd`."""

MODULES: Mapping[str, str] = {
    "coordd.client._async.kept": "coordd.client._async.ephemeral",
    "coordd.client._sync.kept": "coordd.client._sync.ephemeral",
    "coordd.client.aio_lock": "coordd.client._async.lock",
    "coordd.client.archives": "coordd.client.procedures.archives",
    "coordd.client.asks": "coordd.client.request_types",
    "coordd.client.calls": "coordd.client.protocol.calls",
    "coordd.client.changes": "coordd.client.procedures.changes",
    "coordd.client.core": "coordd.client.protocol.core",
    "coordd.client.deltas": "coordd.client.protocol.deltas",
    "coordd.client.elections": "coordd.client.recipes.elections",
    "coordd.client.exchange": "coordd.client.protocol.exchange",
    "coordd.client.fleet": "coordd.client.protocol.fleet",
    "coordd.client.forks": "coordd.client.connections.forks",
    "coordd.client.groups": "coordd.client.protocol.groups",
    "coordd.client.homes": "coordd.client.protocol.routing",
    "coordd.client.http_base": "coordd.client.connections.http_base",
    "coordd.client.jobs": "coordd.client.recipes.jobs",
    "coordd.client.links": "coordd.client.connections.links",
    "coordd.client.lock": "coordd.client._sync.lock",
    "coordd.client.lock_steps": "coordd.client.recipes.lock_steps",
    "coordd.client.locks": "coordd.client.recipes.locks",
    "coordd.client.long_poll": "coordd.client.connections.long_poll",
    "coordd.client.numbering": "coordd.client.protocol.sequencing",
    "coordd.client.over_http": "coordd.client.http_client",
    "coordd.client.pages": "coordd.client.procedures.pages",
    "coordd.client.placement": "coordd.client.protocol.placement",
    "coordd.client.probes": "coordd.client.protocol.probes",
    "coordd.client.progress": "coordd.client.protocol.progress",
    "coordd.client.renewals": "coordd.client.recipes.renewals",
    "coordd.client.repeated_reads": "coordd.client.connections.long_poll",
    "coordd.client.routing": "coordd.client.protocol.routing",
    "coordd.client.runs": "coordd.client.recipes.runs",
    "coordd.client.semaphores": "coordd.client.recipes.semaphores",
    "coordd.client.sequencing": "coordd.client.protocol.sequencing",
    "coordd.client.servers": "coordd.client.protocol.servers",
    "coordd.client.steps": "coordd.client.procedures.steps",
    "coordd.client.subscriptions": "coordd.client.protocol.subscriptions",
    "coordd.client.turns": "coordd.client.recipes.runs",
    "coordd.client.with_tasks": "coordd.client._async",
    "coordd.client.with_threads": "coordd.client._sync",
    "coordd.expressions.cache": "coordd.lru",
    "coordd.messages.copies": "coordd.messages.mirror",
    "coordd.messages.founding": "coordd.messages.bootstrap",
    "coordd.messages.history": "coordd.messages.metrics_history",
    "coordd.messages.homes": "coordd.messages.shard_map",
    "coordd.messages.later_fields": "coordd.messages.versioned_fields",
    "coordd.messages.meeting": "coordd.messages.join",
    "coordd.messages.troubles": "coordd.messages.diagnosis",
    "coordd.pause": "coordd.backoff",
    "coordd.server.runtime.fair_queue": "coordd.fair_queue",
    "coordd.settings.host_address": "coordd.resolver.host_address",
    "coordd_agent.etcd.connection.decode_budget": "coordd_agent.access.budget",
    "coordd_agent.services.container_addresses": "coordd_agent.containers.addresses",
    "coordd_agent.services.container_api": "coordd_agent.containers.api",
    "coordd_agent.services.container_engine": "coordd_agent.containers.engine",
    "coordd_agent.services.container_inventory": "coordd_agent.containers.inventory",
    "coordd_agent.services.container_replies": "coordd_agent.containers.replies",
    "coordd_agent.services.containers": "coordd_agent.containers.labels",
    "coordd_agent.services.registrator_labels": "coordd_agent.containers.registrator_labels",
    "coordd_agent.services.text_cache": "coordd.lru",
    "coordd_cli.watching.visibility": "coordd.client.protocol.visibility",
}
"""Modules and packages. The longest matching prefix of a module's name is replaced."""

NAMES: Mapping[str, Mapping[str, str]] = {
    "coordd.backoff": {"Pause": "Backoff"},
    "coordd.backoff:Backoff": {"spread": "next_with_jitter"},
    "coordd.backoff:Backoff.__init__()": {"least": "minimum", "most": "maximum"},
    "coordd.backoff:time_to_work()": {"most": "maximum"},
    "coordd.client": {"Ask": "ClientRequest"},
    "coordd.client._async.following": {"patiently": "retry_transient"},
    "coordd.client._async.lock": {"PASSING": "SURVIVABLE_ERRORS"},
    "coordd.client._async.members:AsyncMembers": {"look": "watch"},
    "coordd.client._async.requests:AsyncRequests.lock()": {
        "beside": "same_session_as",
        "places": "limit",
        "refuse_circle": "detect_deadlock",
    },
    "coordd.client._async.shell": {"to_its_end": "run_to_completion"},
    "coordd.client._async.work_queue:AsyncWorkQueue.__init__()": {"pause": "backoff"},
    "coordd.client.any_client:AnySubscribed": {"end": "close"},
    "coordd.client.procedures.archives": {"CHUNK_SECONDS": "CHUNK_S"},
    "coordd.client.blocking:Subscribed": {"end": "close"},
    "coordd.client.protocol.calls": {
        "any_server_will_do": "follower_can_serve",
        "demand_crossing": "require_forwardable",
        "pause_after": "retry_delay",
    },
    "coordd.client.protocol.core": {"PATIENCE_SECONDS": "ATTEMPT_TIMEOUT_S"},
    "coordd.client.protocol.core:ClientCore": {"begin_anew": "reset", "complaints": "warnings"},
    "coordd.client.recipes.elections": {"place": "leader_query"},
    "coordd.client.recipes.elections:leader_in()": {"found": "result"},
    "coordd.client.protocol.exchange:Exchange": {"say": "send_message"},
    "coordd.client.protocol.groups:CoreWithGroups": {
        "begin_anew": "reset",
        "farewells": "unregister_requests",
        "first": "root",
    },
    "coordd.client.protocol.groups:CoreWithGroups.__init__()": {"first": "root"},
    "coordd.client.http_client": {"ANSWER_SECONDS": "ANSWER_S", "WAIT_SECONDS": "WAIT_S"},
    "coordd.client.recipes.jobs": {"LONGEST_PAUSE_SECONDS": "MAX_PAUSE_S", "put_aside": "dead_letter"},
    "coordd.client.connections.links:AllLinks": {"turn": "run_once"},
    "coordd.client.connections.links:Links": {"turn": "run_once"},
    "coordd.client.recipes.locks": {"MIN_TTL_SECONDS": "MIN_TTL_S", "PAUSE_SECONDS": "PAUSE_S"},
    "coordd.client.recipes.locks:Attempts": {"keeps_place": "keeps_queue_position"},
    "coordd.client.recipes.locks:Hold": {"by_old_commands": "uses_legacy_commands"},
    "coordd.client.recipes.locks:Hold.__init__()": {"by_old_commands": "uses_legacy_commands"},
    "coordd.client.connections.long_poll": {"PAUSE_SECONDS": "PAUSE_S", "RepeatedReads": "LongPoll"},
    "coordd.client.connections.long_poll:LongPoll": {"end": "close"},
    "coordd.client.recipes.renewals": {"MOST_TOGETHER": "MAX_TOGETHER"},
    "coordd.client.recipes.renewals:Renewals": {"forget_asked": "discard_in_flight"},
    "coordd.client.request_types": {
        "Ask": "ClientRequest",
        "demand_readable": "require_readable",
        "elsewhere": "forward_to_datacenter",
    },
    "coordd.client.protocol.routing": {
        "KeyHomes": "KeyRouter",
        "Way": "Route",
        "seen_from_outside": "with_group_offset",
    },
    "coordd.client.protocol.routing:KeyRouter": {"way": "route"},
    "coordd.client.recipes.semaphores": {"has_place": "has_slot"},
    "coordd.client.protocol.sequencing:Numbering": {"begin_anew": "requeue"},
    "coordd.client.protocol.servers": {"ASK_SECONDS": "ASK_S", "Doubt": "ClusterSwitch"},
    "coordd.client.protocol.servers:ClusterSwitch": {"end": "close"},
    "coordd.client.protocol.subscriptions:Subscription": {"believed": "trusted_request"},
    "coordd.client.protocol.subscriptions:Subscription.__init__()": {"believed": "trusted_request"},
    "coordd.client.protocol.subscriptions:Subscriptions": {"is_news": "should_deliver"},
    "coordd.errors": {"FutureError": "FutureRevisionError"},
    "coordd.messages.archive": {"StatePortion": "StateChunk"},
    "coordd.messages.bootstrap": {
        "Ask": "Prepare",
        "Belongs": "AlreadyMember",
        "Found": "Commit",
        "FoundingAnswer": "BootstrapReply",
        "FoundingNote": "BootstrapEnvelope",
        "FoundingQuestion": "BootstrapMessage",
        "Free": "Promise",
        "Here": "JoinRequest",
        "Outside": "JoinRejected",
        "Overtaken": "BallotRejected",
        "Wanted": "BootstrapRequested",
    },
    "coordd.messages.client": {"BeatTaken": "HeartbeatAck"},
    "coordd.messages.client:Servers": {"from_afar": "for_remote"},
    "coordd.messages.codec": {"asked_elsewhere": "unwrap_forwarded", "elsewhere": "wrap_for_forwarding"},
    "coordd.messages.coordinate": {
        "LEAST_HEIGHT": "MIN_HEIGHT",
        "LONGEST_ROUND_TRIP": "MAX_ROUND_TRIP",
        "MOST_ERROR": "MAX_ERROR",
        "coordinate_fault": "coordinate_problem",
    },
    "coordd.messages.diagnosis": {"troubles_of": "problems_of"},
    "coordd.messages.gateway": {
        "Ask": "Forward",
        "Line": "LinkStatus",
        "Own": "GatewayRequest",
        "OwnAnswer": "GatewayReply",
        "Told": "StatusReport",
    },
    "coordd.messages.groups": {"Home": "PrefixOwner"},
    "coordd.messages.join": {"MAX_MEETING_BYTES": "MAX_JOIN_BYTES", "decode_meeting": "decode_join_message"},
    "coordd.messages.keyspace": {
        "BEHIND_ALL": "AFTER_ALL_REVISIONS",
        "Chosen": "TxnResult",
        "MOST_OPERATIONS": "MAX_OPERATIONS",
    },
    "coordd.messages.lock": {"MOST_LOCKS": "MAX_LOCKS"},
    "coordd.messages.mirror": {
        "Aside": "Conflicts",
        "AsideKey": "ConflictingKey",
        "Copies": "Mirrors",
        "CopyInfo": "MirrorInfo",
        "MOST_EPOCHS": "MAX_EPOCHS",
        "MOST_TROUBLE": "MAX_TROUBLE",
    },
    "coordd.messages.peer": {"Beats": "AgentHeartbeats"},
    "coordd.messages.results": {"LONGEST_REASON": "MAX_REASON"},
    "coordd.messages.shard_map": {"Homes": "ShardMap"},
    "coordd.messages.timeline": {"Happening": "TimelineEvent", "MOST_ROWS": "MAX_ROWS"},
    "coordd.messages.value_count": {"MOST_VALUES": "MAX_VALUES"},
    "coordd.testing.cluster:Cluster": {"folder": "directory"},
    "coordd.testing.cluster:Server": {"cut": "partition", "mend": "reconnect"},
    "coordd.testing.programs:LocalAgent.__init__()": {"folder": "directory"},
    "coordd.testing.programs:LocalProgram": {"folder": "directory"},
    "coordd.testing.programs:LocalProgram.__init__()": {"folder": "directory"},
    "coordd.testing.programs:LocalServer.__init__()": {"folder": "directory"},
}
"""Names in a module (`module`), members of a class (`module:Class`), and keyword arguments of a
function (`module:function()`). The entries of `_async` also apply to the generated `_sync`."""

MOVED: Mapping[str, Mapping[str, str]] = {
    "coordd.access.jwks": {
        "MAX_KEYS": "coordd.limits:JWKS_KEYS.size",
        "MAX_RESPONSE_BYTES": "coordd.limits:JWKS_RESPONSE.size",
    },
    "coordd.access.rules": {
        "MAX_RULES_LENGTH": "coordd.limits:POLICY.size",
        "with_acl_read": "coordd.access.policy:with_acl_read",
    },
    "coordd.backups.archive_file": {"MAX_BYTES": "coordd.limits:BACKUP.size"},
    "coordd.expressions.filters": {"MAX_LENGTH": "coordd.limits:FILTER.size"},
    "coordd.expressions.pattern_syntax": {"MAX_DEPTH": "coordd.limits:PATTERN.depth"},
    "coordd.expressions.patterns": {"MAX_LENGTH": "coordd.limits:PATTERN.size"},
    "coordd.expressions.schema": {"MAX_DEPTH": "coordd.limits:FILTER.depth"},
    "coordd.server.health_port": {"CURRENT_S": "coordd.messages.server_health:CURRENT_S"},
    "coordd.server.rpc.quotas": {"is_short": "coordd.server.rpc.sizes:is_short"},
    "coordd.services.query_templates": {"MAX_LENGTH": "coordd.limits:PREPARED_QUERY_STRING.size"},
    "coordd.settings.config": {"MAX_FILE_BYTES": "coordd.limits:CONFIGURATION_FILE.size"},
    "coordd.state.events.events": {"MAX_BYTES": "coordd.limits:EVENT.size"},
    "coordd.state.file.tables": {
        "CACHED_ROWS": "coordd.state.file.row_cache:CACHED_ROWS",
        "CACHED_VALUE_BYTES": "coordd.state.file.row_cache:CACHED_VALUE_BYTES",
        "CACHED_WIDE_BYTES": "coordd.state.file.row_cache:CACHED_WIDE_BYTES",
        "fetch_all": "coordd.state.file.stored_table:fetch_all",
        "new_row": "coordd.state.file.stored_table:new_row",
    },
    "coordd_agent.access.enrolment": {
        "TOKEN_FILE": "coordd_agent.services.persistence:_TOKEN_FILE",
        "kept_token": "coordd_agent.services.persistence:kept_token",
    },
    "coordd_agent.consul.application": {"UNROUTED_BODY_LIMIT": "coordd.limits:HTTP_UNROUTED_BODY.size"},
    "coordd_agent.consul.events.event": {"MAX_BYTES": "coordd.limits:EVENT.size"},
    "coordd_agent.consul.keys.txn": {"MAX_BYTES": "coordd.limits:HTTP_BODY.size"},
    "coordd_agent.consul.snapshot": {"MAX_BYTES": "coordd.limits:BACKUP_UPLOAD.size"},
    "coordd_agent.containers.labels": {"MAX_CONTAINERS": "coordd_agent.containers.inventory:MAX_CONTAINERS"},
    "coordd_agent.etcd.watch": {
        "FRAGMENT_BYTES": "coordd_agent.etcd.watch_delivery:FRAGMENT_BYTES",
        "WAIT_MS": "coordd_agent.etcd.watch_delivery:WAIT_MS",
        "follow": "coordd_agent.etcd.watch_delivery:follow",
    },
    "coordd_agent.services.registrations": {"apply_files": "coordd_agent.services.file_definitions:apply_files"},
    "coordd_agent.services.store": {"MAX_FILE_BYTES": "coordd.limits:AGENT_STATE_FILE.size"},
    "coordd_cli.main": {"app": "coordd_cli.program:app", "options": "coordd_cli.program:options"},
    "coordd_cli.setup.plan": {
        "DNS_PORT": "coordd_cli.setup.layout:DNS_PORT",
        "Daemon": "coordd_cli.setup.layout:Daemon",
        "ETC": "coordd_cli.setup.layout:ETC",
        "FROM_CONSUL": "coordd_cli.setup.layout:FROM_CONSUL",
        "lost_data": "coordd_cli.setup.states:lost_data",
    },
    "coordd_cli.setup.restore": {
        "adopt": "coordd_cli.setup.host:adopt",
        "overwrite": "coordd_cli.setup.host:overwrite",
    },
    "coordd_cli.sync.source": {
        "MAX_ENTRIES": "coordd.limits:SYNC_ENTRIES.size",
        "MAX_SOURCE_BYTES": "coordd.limits:SYNC_BYTES.size",
    },
    "coordd_cli.sync.tree": {"MAX_DEPTH": "coordd.limits:SYNC_FILE.depth"},
    "coordd_cli.sync.yaml_format": {"MAX_ALIAS_SIZE": "coordd.limits:SYNC_ALIASES.size"},
}
"""Names that have left a module, with their current `module:path`."""

DEFAULTS: Mapping[str, Mapping[str, Callable[[ModuleType], dict[str, object]]]] = {
    "coordd.server.bootstrap.protocol": {"handle_prepare": lambda module: {"terms": module.Terms()}},
    "coordd.server.members.server_discovery": {"ServerDiscovery.handle_servers": lambda _: {"sender": ""}},
    "coordd.state.file.free_pages": {"release": lambda _: {"enough": _never}},
    "coordd.state.machine": {"Machine.release_pages": lambda _: {"enough": _never}},
    "coordd.state.refusals": {"failure": lambda module: {"level": module.levels.FIRST}},
    "coordd.storage.vacuum": {
        "drop_end": lambda _: {"new_slice": lambda: _never},
        "reclaim": lambda _: {"new_slice": lambda: _never},
        "run": lambda _: {"free": 0, "new_slice": lambda: _never},
        "shrink": lambda _: {"new_slice": lambda: _never},
    },
    "coordd.transport.guard": {"Listener.__init__": lambda _: {"wake": lambda: None}},
    "coordd_agent.checks.tls": {"tls_context": lambda module: {"settings": module.CheckSettings()}},
    "coordd_agent.dns.packet_cache": {
        "PacketCache.__init__": lambda _: {"random": lambda: _resolve("random:random")()}
    },
    "coordd_agent.etcd.connection.json_form": {
        "to_json_async": lambda _: {"pause": lambda: _resolve("asyncio:sleep")(0)}
    },
    "coordd_agent.etcd.connection.server": {
        "Api.__init__": lambda module: {"rates": module.RateLimiter(0, lambda _: False)}
    },
    "coordd_agent.services.holder_leases": {"HolderLeases.register": lambda _: {"token": "", "warn": lambda _: None}},
    "coordd_cli.versions.undo": {"make_plan": lambda _: {"rewritten": ()}},
}
"""Defaults for the last required arguments of a function, which callers of an earlier release omit.
They are not in the signatures, so that mypy still requires these arguments in coordd's own calls."""


def _never() -> bool:
    return False


def install() -> None:
    """Add the import hook, replacing that of an earlier import of this module.

    Tools such as coverage.py import a package, drop it from `sys.modules` and import it again. Two
    hooks would delegate to each other forever.
    """
    sys.meta_path[:] = [finder for finder in sys.meta_path if type(finder).__module__ != __name__]
    sys.meta_path.insert(0, _Finder())


def current_module(name: str) -> str:
    """Return the current name of a module."""
    former = name
    while former and former not in MODULES:
        former = former.rpartition(".")[0]
    return MODULES[former] + name.removeprefix(former) if former else name


@functools.cache
def _by_module() -> dict[str, dict[str, Mapping[str, str]]]:
    """Return `NAMES` by module and by the path within it. Every module with any alias has an entry."""
    modules: dict[str, dict[str, Mapping[str, str]]] = {module: {} for module in (*MOVED, *DEFAULTS)}
    for key, names in NAMES.items():
        module, _, path = key.partition(":")
        modules.setdefault(module, {})[path] = names
        if "._async." in module:
            blocking = {old.removeprefix("Async"): new.removeprefix("Async") for old, new in names.items()}
            modules.setdefault(module.replace("._async.", "._sync."), {})[path.removeprefix("Async")] = blocking
    return modules


class _Finder:
    """Resolves former module names, and has modules with aliases loaded by `_AliasingLoader`."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith(("coordd.", "coordd_agent.", "coordd_cli.")):
            return None
        if (current := current_module(name)) != name:
            return ModuleSpec(name, _RenamedModuleLoader(current)) if find_spec(current) else None  # type: ignore[arg-type]
        if name not in _by_module():
            return None
        others = (finder for finder in sys.meta_path if not isinstance(finder, _Finder))
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in others)), None)
        if spec is not None:
            spec.loader = _AliasingLoader(spec.loader)  # type: ignore[assignment]
        return spec


class _RenamedModuleLoader:
    """Makes a former name refer to the same module object as the current name."""

    def __init__(self, current: str) -> None:
        self._current = current

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(self._current)


class _AliasingLoader:
    """Loads a module with its ordinary loader, and then adds its aliases."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        if module.__name__ in MOVED:
            vars(module).setdefault("__getattr__", functools.partial(_find_moved, module.__name__))
        for path, defaults in DEFAULTS.get(module.__name__, {}).items():
            function: Any = functools.reduce(getattr, path.split("."), module)
            function.__defaults__ = (*defaults(module).values(), *(function.__defaults__ or ()))
        for path, names in sorted(_by_module()[module.__name__].items(), key=lambda entry: not entry[0].endswith("()")):
            _add_aliases(module, path, names)


def _find_moved(module: str, name: str) -> object:
    if name not in MOVED[module]:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return _resolve(MOVED[module][name])


def _resolve(location: str) -> Any:
    module, _, path = location.partition(":")
    return functools.reduce(getattr, path.split("."), import_module(module))


def _add_aliases(module: ModuleType, path: str, names: Mapping[str, str]) -> None:
    if path.endswith("()"):
        class_name, _, name = path.removesuffix("()").rpartition(".")
        owner = getattr(module, class_name) if class_name else module
        setattr(owner, name, _with_keywords(getattr(owner, name), names))
        return
    for former, current in names.items():
        if path:
            setattr(getattr(module, path), former, _Member(current))
        else:
            setattr(module, former, getattr(module, current))


class _Member:
    """A descriptor that forwards to a method or attribute with another name."""

    def __init__(self, current: str) -> None:
        self._current = current

    def __get__(self, instance: object, owner: type) -> Any:
        return getattr(owner, self._current, self) if instance is None else getattr(instance, self._current)

    def __set__(self, instance: object, value: object) -> None:
        setattr(instance, self._current, value)


def _with_keywords(function: Callable[..., Any], names: Mapping[str, str]) -> Callable[..., Any]:
    """Wrap a function so that it also accepts the former names of its arguments."""

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        for former in names.keys() & kwargs.keys():
            if names[former] in kwargs:
                raise TypeError(f"{function.__qualname__}() got both {names[former]!r} and its alias {former!r}")
            kwargs[names[former]] = kwargs.pop(former)
        return function(*args, **kwargs)

    vars(wrapper)["former_keywords"] = names
    return wrapper
