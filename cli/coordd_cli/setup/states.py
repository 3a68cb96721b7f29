"""The states of a host, and what each setup command does in them. Pure.

A host has two states: that of its server, and that of its part in a migration from Consul. `state_of` derives both
from the files, and `_TABLE` has a row for each. Checks of a command's arguments are in `plan.py`.
"""

from collections.abc import Callable, Mapping
from enum import Enum, auto
from typing import Literal, NamedTuple, TypeAlias

from coordd.errors import ConfigError, ConflictError, CoorddError
from coordd_cli.core.layout import CLUSTER_ID, ETC, HEADER, RESTORE_TICKET, RESTORED, SECRET, SERVER, Facts

START_AGAIN = "to start again, see `Start again` in reference/consul-migration.md"


class Server(Enum):
    NEW = auto()
    STORED_SECRETS = auto()
    """The host has only the secrets of an earlier cluster."""
    BY_HAND = auto()
    """No setup has written `server.toml`."""
    FILES_ONLY = auto()
    """The settings allow no bootstrap, and nothing shows yet whether a restore or a migration has written them."""
    AWAITING_BOOTSTRAP = auto()
    RESTORE_BEGUN = auto()
    RESTORE_BUILT = auto()
    """The first server has the restored data, and the others do not all vote yet."""
    MIGRATION_BEGUN = auto()
    MIGRATION_BUILT = auto()
    MIGRATION_MEMBER = auto()
    """The first server of a cluster that comes from Consul."""
    MEMBER = auto()
    LOST_DATA = auto()


class Migration(Enum):
    NONE = auto()
    PREPARING = auto()
    """The record exists, but `agent.toml` does not."""
    PREPARED = auto()
    KILLED = auto()
    """Consul is blocked, and this host has not seen the final stage yet."""
    SWITCHING = auto()
    """The stage is final, and the agent is still blocked."""
    SWITCHED = auto()
    RETURNING = auto()
    """`--back` has begun to disable coordd, and Consul is still blocked."""
    RETURNED = auto()


class State(NamedTuple):
    server: Server
    migration: Migration


def state_of(facts: Facts) -> State:
    """Return a host's two states. The server's state is valid only for the server's facts, and the migration's state
    only for facts from `migration.read_host`."""
    return State(_server_state(facts), _migration_state(facts))


def _server_state(facts: Facts) -> Server:
    if not facts.settings:
        has_secrets = facts.files.keys() >= {SECRET, facts.root_token}
        return Server.STORED_SECRETS if has_secrets and not facts.has_data else Server.NEW
    if not facts.is_from_setup:
        return Server.BY_HAND
    begun, built, member = (
        (Server.MIGRATION_BEGUN, Server.MIGRATION_BUILT, Server.MIGRATION_MEMBER)
        if facts.began_migration
        else (Server.RESTORE_BEGUN, Server.RESTORE_BUILT, Server.MEMBER)
    )
    if RESTORED in facts.files and facts.joined not in ("", facts.recorded_id):
        built_ids = facts.files[RESTORED].splitlines()[1:]
        if built_ids in ([], [facts.joined]):  # a later quorum recovery changes the cluster's id again
            return built if built_ids else begun
    if CLUSTER_ID in facts.files and not (facts.joined and facts.secret):
        return Server.LOST_DATA
    if facts.joined:
        return member
    if facts.settings.get("expect") and RESTORED not in facts.files:
        return Server.AWAITING_BOOTSTRAP
    return begun if facts.has_data or facts.files.keys() & {RESTORED, RESTORE_TICKET} else Server.FILES_ONLY


def _migration_state(facts: Facts) -> Migration:
    markers = facts.markers
    match markers.progress:
        case "":
            return Migration.NONE
        case "prepared" if not markers.has_agent_file:
            return Migration.PREPARING
        case "prepared":
            return Migration.KILLED if markers.blocks_consul else Migration.PREPARED
        case "switched":
            return Migration.SWITCHING if markers.blocks_agent else Migration.SWITCHED
        case "abandoned":
            return Migration.RETURNING if markers.blocks_consul else Migration.RETURNED


# --- refusals -----------------------------------------------------------------------------------------------------------


def abandon_advice(facts: Facts) -> str:
    """Return how to start over, to append to a message, or "" if the server may have a cluster's data."""
    if not facts.may_be_abandoned:
        return ""
    paths = [*(path for path in facts.files if path.parent == ETC), facts.daemon.data_dir]
    if facts.root_token in facts.files:
        paths.append(facts.root_token)
    if HEADER in facts.files.get(facts.root_settings, ""):
        paths.append(facts.root_settings)
    listed = ", ".join(map(str, paths))
    return f"; to abandon this host's unfinished setup, stop and disable coordd here, and move away {listed}"


def lost_data(facts: Facts) -> ConfigError:
    return ConfigError(
        f"this host has lost its data of the cluster {facts.files[CLUSTER_ID].strip()}, and does not bootstrap another:"
        " if other servers have theirs, run `coordctl setup server`; otherwise see `Restore after a total loss` in"
        " recovery.md"
    )


def not_first_host(_: Facts) -> ConfigError:
    return ConfigError("run this command on the host that has run `coordctl setup cluster` with --from-consul")


def _stored_secrets(facts: Facts) -> ConfigError:
    return ConfigError(
        "this host has the secrets of an earlier cluster: add --restore with its backups, or move away"
        f" {SECRET}, {facts.root_token}"
    )


def _by_hand(_: Facts) -> ConfigError:
    return ConfigError(f"{SERVER.config} was written by hand, so this host may belong to a cluster already")


def _recover_by_hand(_: Facts) -> ConfigError:
    return ConfigError(f"{SERVER.config} was written by hand: move it away, or use `coordctl operator recover --from`")


def _restoring(_: Facts) -> ConfigError:
    return ConfigError("a restore has begun on this host: repeat `coordctl setup cluster` with --restore")


def _migrating(_: Facts) -> ConfigError:
    return ConfigError("a migration has begun on this host: repeat `coordctl setup cluster` with --from-consul")


def _not_new(facts: Facts) -> ConfigError:
    return ConfigError(
        f"this server was set up without --from-consul, and a migration needs a new cluster{abandon_advice(facts)}"
    )


def _unprepared(_: Facts) -> ConfigError:
    return ConfigError("this host is not prepared for a migration: run `coordctl setup agent` with its ticket first")


def _returning(_: Facts) -> ConflictError:
    return ConflictError(
        "this host has begun to return to Consul: finish that with `coordctl setup switch --back`, or undo it with"
        " `coordctl setup switch`"
    )


def returned(_: object) -> ConflictError:
    return ConflictError(f"this host has returned to Consul for good: {START_AGAIN}")


# --- the table ----------------------------------------------------------------------------------------------------------

Command: TypeAlias = Literal["cluster", "migrate", "restore", "server", "prepare", "agent", "import", "switch", "back"]
"""`migrate` and `restore` are `setup cluster` with those options. `prepare` is the preparation of a server's agent."""
Action: TypeAlias = Literal["run", "skip", "first", "resume", "finish", "verify", "leave", "abandon", "undo"]
"""
| Action | Meaning |
|---|---|
| run | the command's usual steps, each of which is skipped if it is done |
| skip | the command has nothing to do for the migration |
| first | the host's first preparation |
| resume | the command continues although Consul was killed |
| finish | `switch` kills Consul, converts its records, and starts the agent |
| verify | `switch` only starts the agent, and waits for it |
| abandon | `back` disables coordd, without reading the stage |
| leave | the same, but a client first waits until coordd has lost its quorum |
| undo | unless Consul may have a quorum, `switch` enables what `back` has disabled, and continues |
"""
_Rule: TypeAlias = Action | Callable[[Facts], CoorddError]

_TABLE: Mapping[Server | Migration, Mapping[Command, _Rule]] = {
    Server.NEW: {},
    Server.STORED_SECRETS: {"cluster": _stored_secrets, "migrate": _stored_secrets},
    Server.BY_HAND: {"cluster": _by_hand, "migrate": _by_hand, "restore": _recover_by_hand},
    Server.FILES_ONLY: {"cluster": _restoring},
    Server.AWAITING_BOOTSTRAP: {"migrate": _not_new},
    Server.RESTORE_BEGUN: {"cluster": _restoring, "migrate": _not_new},
    Server.RESTORE_BUILT: {"cluster": _restoring, "migrate": _not_new, "server": _restoring},
    Server.MIGRATION_BEGUN: {"cluster": _migrating},
    Server.MIGRATION_BUILT: {"cluster": _migrating, "server": _migrating},
    Server.MIGRATION_MEMBER: {},
    Server.MEMBER: {"migrate": _not_new},
    Server.LOST_DATA: {"cluster": lost_data, "migrate": lost_data},
    Migration.NONE: {
        "prepare": "first",
        "agent": "first",
        "import": not_first_host,
        "switch": _unprepared,
        "back": _unprepared,
    },
    Migration.PREPARING: {},
    Migration.PREPARED: {"prepare": "skip"},
    Migration.KILLED: {"prepare": "skip", "import": "resume", "switch": "resume"},
    Migration.SWITCHING: {"prepare": "skip", "agent": "skip", "switch": "finish", "back": "abandon"},
    Migration.SWITCHED: {"prepare": "skip", "agent": "skip", "switch": "verify", "back": "leave"},
    Migration.RETURNING: {
        "prepare": _returning,
        "agent": _returning,
        "import": _returning,
        "switch": "undo",
        "back": "abandon",
    },
    Migration.RETURNED: {
        "prepare": returned,
        "agent": returned,
        "import": returned,
        "switch": "undo",
        "back": "abandon",
    },
}
"""An action or a refusal for each state and command. A command that a row omits has the action `run`."""


def decide(command: Command, facts: Facts) -> Action:
    """Return what a command does on this host. Raises: CoorddError if the host's state forbids it."""
    state = state_of(facts)
    rule = _TABLE[state.server].get(command) or _TABLE[state.migration].get(command, "run")
    if callable(rule):
        raise rule(facts)
    return rule
