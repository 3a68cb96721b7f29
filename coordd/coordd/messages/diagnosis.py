"""Diagnoses a server's problems from its metrics (`client.Info`), for operators."""

from collections.abc import Mapping, Sequence

_MIB = 1024 * 1024
BACKUP_OVERDUE_S = 26 * 3600
"""The threshold of the alert CoorddBackupOverdue."""


def problems_of(name: str, figures: Mapping[str, str | int | float | bool], about_disk: str = "") -> list[str]:
    """Return one message per problem of a server. A missing metric is not a problem. The message of a full disk ends
    with `about_disk`."""
    lacks, missing, ahead = (
        float(figures.get(key, 0)) for key in ("disk_lacks_bytes", "entries_forgotten", "clock_ahead_seconds")
    )
    problems = []
    if figures.get("disk_full"):
        needed = f"{lacks / _MIB:.1f} MiB more are free" if lacks else "some space is free"
        problems.append(f"{name}: disk full, writes are refused there until {needed}{about_disk}")
    if figures.get("identity_conflict"):
        problems.append(
            f"{name}: two hosts have used its identity, with copies of one data directory, and the leader ignores the one"
            f" that started first: make sure that only one runs, then restart {name}"
        )
    elif missing:
        problems.append(
            f"{name}: it was started with an older copy of its data, or its disk has lost some: {missing:.0f} entries that it had"
            " acknowledged were missing"
        )
    if slow := float(figures.get("disk_slow_seconds", 0)):
        problems.append(f"{name}: its disk is slow: the last write took {slow:.1f} s")
    if ahead:
        problems.append(f"{name}: its clock is {span(abs(ahead))} {'ahead of' if ahead > 0 else 'behind'} the others")
    return problems


def explain_no_leader(voters: Sequence[bool], missing: Sequence[str]) -> str:
    """Say what an election lacks. `voters` has whether each voter can be reached."""
    needs = f"an election needs {len(voters) // 2 + 1} of {len(voters)} voters, and {sum(voters)} can be reached"
    cause = f"; missing: {', '.join(missing)}" if missing else ": an election may be under way"
    return f"No leader: {needs}{cause}."


def advise_without_leader(voters: Sequence[bool]) -> str:
    """Return what to do about a missing leader. `voters` has whether each voter can be reached."""
    if sum(voters) > len(voters) // 2:
        return "If this lasts, check the servers' logs, and the network between their Raft ports."
    return (
        "Start the missing servers, or repair the network to them. "
        "Only if they are lost permanently, see `coordctl operator recover --help`."
    )


def span(seconds: float) -> str:
    """Return a duration in words, such as "3 days"."""
    for size, unit in ((86_400, "days"), (3_600, "h"), (60, "min")):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"
