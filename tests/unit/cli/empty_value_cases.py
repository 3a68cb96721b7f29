"""A command line for each argument and option that accepts an empty value, with all that it changes.

`test_empty_values.py` runs them on the cluster that it describes. In a line, DIR stands for a
temporary directory.
"""

from typing import NamedTuple


class Case(NamedTuple):
    line: str
    changes: tuple[str, ...] = ()
    """The records that the line adds, changes or deletes, and its requests to the agent."""
    status: int | None = 0
    """The exit code, or None for any."""
    before: tuple[str, ...] = ()
    """The lines that prepare the cluster."""


def _registration(option: str) -> Case:
    line = f"services register web --http https://127.0.0.1:1/ {option} ''"
    return Case(line, ("RegisterService web with 1 check",))


def _restore(noun: str) -> Case:
    before = ("backup save DIR/backup", "kv put a/key changed", "kv put newer value")
    return Case(f"{noun} restore DIR/backup --prefix '' --yes", ("key a/key",), before=before)


def _token_update(option: str) -> Case:
    return Case(f"acl token update one --keep-policies {option} ''", ("token one",))


def _sso_setup(option: str) -> Case:
    before = ("acl sso setup ISSUER --client-id id --name-claim n --groups-claim g --scope s",)
    return Case(f"acl sso setup {option} ''", ("method sso",), before=before)


_STOP_WATCH = "sh -c 'kill $PPID'"
_RESTART = "ChangeRestart web"

CASES = {
    "kv put VALUE": Case("kv put a/key ''", ("key a/key",)),
    "event PAYLOAD": Case("event --name deploy ''", ("event deploy",)),
    "elect --value": Case("elect job --value '' -- true"),
    "elect ARGUMENTS": Case("elect job -- test -z ''"),
    "lock ARGUMENTS": Case("lock job -- test -z ''"),
    "lock --purpose": Case("lock job --purpose '' -- true"),
    "lock release --reason": Case("lock release free --reason ''", status=1),
    "template ARGUMENTS": Case("template DIR/template:DIR/output --once -- test -z ''"),
    "watch NAME": Case(f"watch kv '' -- {_STOP_WATCH}", status=143),
    "watch ARGUMENTS": Case(f"watch kv a/key -- {_STOP_WATCH} ''", status=143),
    "kv list PREFIX": Case("kv list ''"),
    "kv list --separator": Case("kv list a/ --separator ''"),
    "kv export PREFIX": Case("kv export ''"),
    "kv history KEY": Case("kv history ''", before=("kv put a/key changed",)),
    "kv conflicts PREFIX": Case("kv conflicts ''"),
    "lock list PREFIX": Case("lock list ''"),
    "lock graph PREFIX": Case("lock graph ''"),
    "timeline --lock": Case("timeline --lock ''"),
    "timeline --key": Case("timeline --key ''", before=("operator history on",)),
    "kv delete KEY": Case("kv delete ''", status=None),
    "kv sync PREFIX": Case("kv sync DIR/keys.json '' --apply", ("key synced",)),
    "kv follow PREFIX": Case("kv follow '' --from dc2 --yes", status=1),  # dc2 can't be reached
    "kv promote PREFIX": Case("kv promote '' --incomplete", status=3),
    "kv unfollow PREFIX": Case("kv unfollow ''", status=None),
    "kv versions on PREFIX": Case("kv versions on ''", ("versions ",)),
    "kv versions off PREFIX": Case("kv versions off ''", status=None),
    **{f"{noun} restore --prefix": _restore(noun) for noun in ("backup", "snapshot")},
    "acl token create --description": Case("acl token create --description ''", ("token with a new accessor",)),
    **{
        f"acl token update {option}": _token_update(option)
        for option in ("--role", "--service-identity", "--node-identity", "--description")
    },
    **{
        f"acl policy {verb} --description": Case(f"acl policy {verb} new '{{}}' --description ''", ("policy new",))
        for verb in ("put", "write")
    },
    **{
        f"acl sso setup {option}": _sso_setup(option)
        for option in ("--name-claim", "--groups-claim", "--scope", "--ca-file")
    },
    **{
        f"services register {option}": _registration(option)
        for option in (
            *("--tag", "--region", "--zone", "--check-name", "--check-notes", "--body"),
            *("--id", "--check-id", "--tls-server-name", "--tls-ca-file"),
        )
    },
    "services maintenance --reason": Case("services maintenance on web --reason ''", ("SetMaintenance web",)),
    "maint --reason": Case("maint --enable --service web --reason ''", ("SetMaintenance web",)),
    **{
        f"checks {verb} --note": Case(f"checks {verb} alive --note ''", ("UpdateTtlCheck alive",))
        for verb in ("pass", "warn", "fail")
    },
    # The stand-in for the agent refuses to begin the restart.
    "services restart --ignore": Case("services restart web --ignore '' -- true", (_RESTART,), 1),
    "services restart ARGUMENTS": Case("services restart web -- test -z ''", (_RESTART,), 1),
}
