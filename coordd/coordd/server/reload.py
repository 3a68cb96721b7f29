"""Reload the configuration file after SIGHUP. The log names settings that need a restart."""

from collections.abc import Callable

import msgspec

from coordd.errors import ConfigError, StorageError
from coordd.processes.audit_file import require_writable
from coordd.processes.log_output import set_level
from coordd.processes.sd_notify import ServiceManager
from coordd.server.assembly import Parts
from coordd.server.deps import Deps
from coordd.server.peers.roster import contacts_in, moved_in, new_keys_in
from coordd.server.settings import MIB, ServerSettings, core_settings
from coordd.settings.config import differences
from coordd.transport.security import load_key_file

_RELOADABLE = (
    "log_level",
    "raft.leader_placement",
    "raft.priority",
    "raft.priority_hold_ms",
    "raft.snapshot_mib_per_s",
    "clients.",
    "limits.",
    "servers",
    "moved",
)
"""Settings that take effect immediately. A trailing dot selects a whole table."""
_NEEDS_RESTART = ("limits.atomic_deletion_keys", "limits.connections", "limits.connections_per_address")
"""Exceptions within those tables."""


def is_reloadable(key: str) -> bool:
    """Return whether a reload applies a change of the setting with this dotted key."""
    return key.startswith(_RELOADABLE) and key not in _NEEDS_RESTART


class Reload:
    """Reloads the configuration of one server. The loop's thread owns it."""

    def __init__(
        self,
        parts: Parts,
        deps: Deps,
        read: Callable[[], ServerSettings],
        public_key: str,
        manager: ServiceManager,
    ) -> None:
        """`public_key` is the public key that the sockets use."""
        self.is_requested = False
        """Whether a reload is wanted. A signal handler may set this."""
        self._last = deps.settings
        """The settings as of the last reload, including those that need a restart."""
        self._parts = parts
        self._deps = deps
        self._read = read
        self._public_key = public_key
        self._log = deps.log
        self._manager = manager

    def run_once(self) -> None:
        if not self.is_requested:
            return
        self.is_requested = False
        self._manager.reloading()
        self._reload()
        self._manager.ready()

    def _reload(self) -> None:
        try:
            new = self._read()
            key_changed = load_key_file(new.key_file).public != self._public_key
            require_writable(new.audit)  # otherwise the next restart would fail
        except (ConfigError, StorageError) as error:
            self._log.error("not reloaded", reason=str(error))
            return
        applied = [key for key in differences(self._last, new) if is_reloadable(key)]
        need_restart = [key for key in differences(self._deps.settings, new) if not is_reloadable(key)]
        if key_changed:
            need_restart.append("key_file (another key pair)")
        self._last = new
        self._apply(new)
        self._log.info("reloaded", changed=" ".join(applied) or "nothing")
        if need_restart:
            self._log.warning("changed in the file, but used only after a restart", settings=" ".join(need_restart))

    def _apply(self, settings: ServerSettings) -> None:
        set_level(settings.log_level)
        replica, core = self._parts.node.raft.replica, core_settings(settings.raft)
        replica.settings = msgspec.structs.replace(
            replica.settings, priority=core.priority, priority_hold=core.priority_hold
        )
        self._deps.files.pace.bytes_per_second = settings.raft.snapshot_mib_per_s * MIB
        self._parts.autopilot.placer.mode = settings.raft.leader_placement
        self._parts.duties.use(settings.clients)
        self._parts.clients.use(settings.limits)
        self._deps.roster.follow_file(contacts_in(settings), moved_in(settings), new_keys_in(settings))
        self._deps.links.follow_roster()
