"""Makes this server a backup host: its token, its units and its off-site copies.

The settings of the copies have a file of their own, so that `backup.env` is never rewritten.
"""

from contextlib import suppress
from pathlib import Path

from coordd.access.token_file import secret_of
from coordd.backups.log_file import complete_until, log_of
from coordd.errors import BusyError, ConfigError, ConflictError, CoorddError, DeniedError, InvalidError, NoLeaderError
from coordd.messages.query import ListPolicies, Policies
from coordd.processes.advice import shell_command
from coordd.processes.file_access import exists
from coordd.settings.config import read_text, without_quotes
from coordd_cli.backups.copies import backups_of
from coordd_cli.backups.files import opened, record, save_in
from coordd_cli.backups.rclone import Remote
from coordd_cli.core import layout
from coordd_cli.core.layout import File
from coordd_cli.setup import cluster, host, plan
from coordd_cli.setup.run import Run
from coordd_cli.setup.tickets import ServerTicket

RCLONE_CONFIG, COPY_ENV = layout.ETC / "rclone.conf", layout.ETC / "backup-copy.env"
_SAVE, _SAVE_TIMER, _FOLLOW = "coordd-backup.service", "coordd-backup.timer", "coordd-backup-log.service"
_COPY, _COPY_TIMER = "coordd-backup-copy.service", "coordd-backup-copy.timer"
ENABLED_UNITS = (_SAVE_TIMER, _FOLLOW, _COPY_TIMER)
_REQUEST_S, _LOG_S = 60.0, 180.0
_ANY_INDEX = 2**64


def check_copies(remote: str) -> None:
    """Raise CoorddError unless this host can list the remote, or `remote` is empty. Nothing is changed."""
    if not remote:
        return
    target = Remote(remote, RCLONE_CONFIG)
    if exists(COPY_ENV) and (current := _copy_target()) != remote:
        raise ConfigError(f"{COPY_ENV} has the remote {current!r}: to change the remote, edit or delete that file")
    if not exists(RCLONE_CONFIG):
        raise ConfigError(
            f"{RCLONE_CONFIG} does not exist: install rclone, and put back the stored file or create it as in"
            " `Off-site copies` of backup.md"
        )
    target.require_configured()
    if host.has_systemd() and not host.is_installed(_COPY_TIMER):
        raise ConfigError(f"{_COPY_TIMER} is missing: run `coordctl install-units` and `systemctl daemon-reload`")
    target.sizes()


def configured_units() -> list[str]:
    """Return the units that a setup has enabled for this host's backups, by its files."""
    return [
        *([_SAVE_TIMER, _FOLLOW] if exists(layout.BACKUP_ENV) else []),
        *([_COPY_TIMER] if exists(COPY_ENV) else []),
    ]


def copy_variables(remote: str) -> File:
    return File(COPY_ENV, f"COPY_TO='{remote}'\nCOORD_BACKUP_NO_RECORD=true\n")


def set_up_backups(run: Run, copy_to: str = "") -> None:
    """Run `coordctl setup backups`."""
    facts = host.read_facts(layout.SERVER)
    stored = plan.stored_ticket(facts)
    check_copies(copy_to := copy_to or _copy_target())
    if (members := cluster.find(cluster.via_loopback(stored, facts))) is None:
        raise NoLeaderError(cluster.why_not_found(stored))
    token = run.call.resolved.read_token() or _secret_in(facts.root_token)
    ticket = ServerTicket(stored.cluster, cluster.current_join(stored, members, facts.settings), stored.secret, token)
    ticket = cluster.via_loopback(ticket, facts)
    if (needs_token := _needs_token(ticket)) and not _may_read_acl(ticket, token):
        raise DeniedError("creating the backup token requires the management token: pass it with --token-file")
    if run.dry_run:
        tokens = [plan.secret_file(layout.BACKUP_TOKEN, "")] if needs_token else []
        run._show([*tokens, *_missing_files(ticket, copy_to)])
        for unit in (_SAVE_TIMER, _FOLLOW, *([_COPY_TIMER] if copy_to else [])):
            if host.has_systemd() and not host.is_enabled(unit):
                run.changed(f"{unit} would be started.")
        return
    is_stopped = host.has_systemd() and (host.has_failed(_SAVE) or not host.is_enabled(_SAVE_TIMER))
    _start(run, ticket, members.cluster_id, copy_to, saves=is_stopped)
    run.result |= {"cluster_id": members.cluster_id, "finished": host.has_systemd()}
    if not copy_to:
        run.warn("the backups stay on this host: add --copy-to, as in `Off-site copies` of backup.md")


def ensure_backups(run: Run, ticket: ServerTicket, cluster_id: str, copy_to: str = "") -> None:
    """Start and verify the backups, as the last step of `setup cluster`. The ticket has the management token.
    An operator may have changed backups that were set up before, so only a rejected token is an error there.
    After a restore, a failed verification is an error: the host may have the lost cluster's files and units."""
    if not copy_to and exists(COPY_ENV) and host.has_systemd() and not host.is_enabled(_COPY_TIMER):
        run.warn(f"off-site copies are off: `coordctl setup backups` turns them on, with the remote in {COPY_ENV}")
    keeps_token = exists(layout.BACKUP_TOKEN) and not copy_to
    if keeps_token and backups_of(layout.BACKUPS, cluster_id) and _needs_token(ticket):
        raise ConflictError(
            f"the cluster rejects {layout.BACKUP_TOKEN}, so backups fail: run `coordctl setup backups`, or delete that"
            " file if this host should save no backups"
        )
    is_repeated = keeps_token and exists(layout.BACKUP_ENV)
    only_warns = is_repeated and not run.result["changed"] and host.has_systemd() and host.is_enabled(_SAVE_TIMER)
    try:
        _start(run, ticket, cluster_id, copy_to)
    except CoorddError as error:
        if ticket.restored or not only_warns:
            raise
        run.warn(f"the backups could not be verified: {error}")


def _start(run: Run, ticket: ServerTicket, cluster_id: str, copy_to: str, *, saves: bool = False) -> None:
    """Do the steps that are missing. With `saves`, save a backup even if the host has one."""
    if copy_to and not Remote(copy_to, RCLONE_CONFIG).is_crypt():
        run.warn(f"{copy_to} is not a `crypt` remote, so the secrets in the copies may be unencrypted: see backup.md")
    if has_new_token := _needs_token(ticket):
        _create_token(run, ticket)
    for file in (files := _missing_files(ticket, copy_to)):
        run.create(file)
    if copy_to and host.share_with_daemons(RCLONE_CONFIG):
        run.changed(f"made {RCLONE_CONFIG} readable only for its owner and the group {layout.USER}")
    if saves or has_new_token or not _has_valid_backup(cluster_id):
        _save(run, ticket, cluster_id)
    if host.has_systemd():
        run.enable(_SAVE_TIMER)
        if (files or has_new_token) and host.is_enabled(_FOLLOW):
            host.restart(_FOLLOW)
        run.enable(_FOLLOW)
        _await_log(run, cluster_id)
        run.say(f"{layout.BACKUPS} has a verified backup, and its log advances.")
        if copy_to:
            run.enable(_COPY_TIMER)
            host.start(_COPY)
            run.say(f"The backups were copied to {Remote(copy_to).join(cluster_id)}, which is repeated every minute.")
    else:
        also = " and `coordctl backup copy`," if copy_to else ""
        run.warn(
            f"without systemd, schedule `coordctl backup save`{also} and run `coordctl backup follow`: see backup.md"
        )
    if copy_to:
        run.say(f"Store {RCLONE_CONFIG} outside the cluster, as a third secret: the copies can't be read without it.")


def _missing_files(ticket: ServerTicket, copy_to: str) -> list[File]:
    files = [plan.backup_variables(ticket), *([copy_variables(copy_to)] if copy_to else [])]
    return [file for file in files if not exists(file.path)]


def _variables(path: Path) -> dict[str, str]:
    """Return the one-line assignments of an environment file."""
    lines = read_text(path, "text").splitlines() if exists(path) else []
    return {name.strip(): without_quotes(value.strip()) for name, _, value in (line.partition("=") for line in lines)}


def _copy_target() -> str:
    return _variables(COPY_ENV).get("COPY_TO", "")


def _secret_in(path: Path) -> str:
    return secret_of(read_text(path, "text"), str(path)) if exists(path) else ""


def _may_read_acl(ticket: ServerTicket, secret: str) -> bool:
    with suppress(DeniedError), cluster.connect(ticket, secret, _REQUEST_S) as link:
        link.read(ListPolicies(brief=True), Policies)
        return True
    return False


def _needs_token(ticket: ServerTicket) -> bool:
    """Return whether `backup.token` is missing or rejected, unless the operator has configured another token."""
    if exists(layout.BACKUP_ENV) and _variables(layout.BACKUP_ENV).get("COORD_TOKEN_FILE") != str(layout.BACKUP_TOKEN):
        return False
    return not (secret := _secret_in(layout.BACKUP_TOKEN)) or not _may_read_acl(ticket, secret)


def _create_token(run: Run, ticket: ServerTicket) -> None:
    """Create a token with a new secret: the previous one may have been revoked because it leaked."""
    if not exists(layout.PENDING_TOKEN):
        host.create(plan.secret_file(layout.PENDING_TOKEN, cluster.new_secret()))
    with cluster.connect(ticket, ticket.token, _REQUEST_S) as link:
        cluster.create_backup_token(link, _secret_in(layout.PENDING_TOKEN))
    if exists(layout.BACKUP_TOKEN):
        host.rename(layout.BACKUP_TOKEN, rejected := layout.BACKUP_TOKEN.with_suffix(".token.rejected"))
        run.changed(f"moved the token that the cluster rejects to {rejected}")
    host.rename(layout.PENDING_TOKEN, layout.BACKUP_TOKEN)
    run.changed(f"created the token in {layout.BACKUP_TOKEN}")


def _has_valid_backup(cluster_id: str) -> bool:
    for newest in backups_of(layout.BACKUPS, cluster_id)[-1:]:
        with suppress(InvalidError), opened(newest) as backup:
            return not backup.missing()
    return False


def _save(run: Run, ticket: ServerTicket, cluster_id: str) -> None:
    """Save a backup, which is verified before it gets its name."""
    if host.has_systemd():
        host.start(_SAVE)
    else:
        host.make_directory(layout.BACKUPS, 0o700, layout.USER, layout.USER)
        with cluster.connect(ticket, _secret_in(layout.BACKUP_TOKEN) or ticket.token, _REQUEST_S) as link:
            meta = save_in(link, layout.BACKUPS)[1]
            if not exists(COPY_ENV):
                record(link, run.call.render, meta)
    if not (saved := backups_of(layout.BACKUPS, cluster_id)):
        raise ConfigError(f"{_SAVE} saved no backup of this cluster in {layout.BACKUPS}: check {layout.BACKUP_ENV}")
    run.changed(f"saved and verified a backup: {saved[-1]}")


def _await_log(run: Run, cluster_id: str) -> None:
    """Wait until a log grows, or a leader confirms again that it is complete. Raises: TimedOutError."""
    first_seen: dict[Path, tuple[int, int]] = {}

    def require_progress() -> None:
        for log in map(log_of, backups_of(layout.BACKUPS, cluster_id)[-2:]):
            if exists(log) and (size := log.stat().st_size):
                position = size, complete_until(log, _ANY_INDEX)
                if first_seen.setdefault(log, position) != position:
                    return
        raise BusyError(f"the archived log has not advanced yet (`{shell_command('journalctl --unit {}', _FOLLOW)}`)")

    run.wait(_LOG_S, require_progress)
