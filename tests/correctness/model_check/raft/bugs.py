"""Bugs that are planted in the core, each with a scope in which the search must find it."""

from typing import NamedTuple

from tests.correctness.sim.mutation import Edit


class Bug(NamedTuple):
    scope: str
    budgets: dict[str, int]
    edit: Edit
    violation: str
    """A substring of the expected violation."""


def _edit(where: str, old: str, new: str) -> Edit:
    return Edit(f"coordd.raft.{where}", old, new)


BUGS = {
    "vote sent before it is durable": Bug(
        "votes",
        {"tick": 1, "restart": 0},
        _edit("election:handle_request", "send_after_persist(VoteResponse(m", "send(VoteResponse(m"),
        "VoteResponse",
    ),
    "vote forgotten by a restart": Bug(
        "votes",
        {"tick": 2, "restart": 1},
        _edit("core:Raft._restarted", ", event.hard_state.vote", ", None"),
        "two leaders in one term",
    ),
    "entry of an earlier term committed by counting": Bug(
        "figure8",
        {"tick": 2},
        _edit("leadership:advance_commit", "or r.log.term(index) != r.term", ""),
        "without entry",
    ),
    "previous term not compared": Bug(
        "log",
        {"tick": 2, "propose": 1},
        _edit("replication:handle_append", "log.term(message.previous_index) !=", "None is"),
        "AppendResponse",
    ),
    "vote soon after a restart": Bug(
        "lease",
        {"wait": 3, "tick": 2, "leader_gone": 0, "restart": 1},
        _edit("core:Raft._restarted", "if not first:", "if False:"),
        "has a lease",
    ),
    "lease after TimeoutNow": Bug(
        "transfer",
        {"wait": 3, "transfer": 1, "propose": 0},
        _edit("leadership:_continue_transfer", "leading.lease_forfeited = True", "pass"),
        "has a lease",
    ),
    "vote by a server that lost entries": Bug(
        "forget",
        {"forget": 1, "tick": 1},
        _edit(
            "election:handle_request", "not r.lacks_acknowledged_entries(message.last_index, message.last_term) and", ""
        ),
        "without entry",
    ),
    "read before the leader has committed in its term": Bug(
        "several",
        {"tick": 1, "propose": 0, "read": 1},
        _edit("reads:_accept", "if r.log.commit >= leading.term_start:", "if True:"),
        "but clients had seen",
    ),
    "membership change by one majority": Bug(
        "remove",
        {"remove": 1, "tick": 2},
        _edit("quorum:voter_sets_of", "(configuration.voters, configuration.outgoing)", "(configuration.voters,)"),
        "without entry",
    ),
    "lease as long as the promise": Bug(
        "clocks",
        {"wait": 3, "tick": 1, "leader_gone": 1},
        _edit("reads:_lease_fraction", "floor = r.settings.election_timeout", "floor = r.settings.lease_duration"),
        "has a lease",
    ),
    "quorum of two among five": Bug(
        "five", {"tick": 1, "propose": 0}, _edit("quorum:agreed", "[(len(voters) - 1) // 2]", "[-2]"), "on disk"
    ),
    "vote although a leader was just heard": Bug(
        "replace",
        {"replace": 1, "wait": 0, "tick": 1},
        _edit("election:ignores_vote_requests", "r.last_leader != message.sender and", "False and"),
        "has a lease",
    ),
    "lease grant dropped with the leader": Bug(
        "bad_link",
        {"wait": 0, "tick": 1, "replace_leader": 2},
        _edit(
            "replacement:ignore_leader",
            "r.lateness.replaced(r.term, now)",
            "r.leader_contact, r.election_due = -math.inf, now",
        ),
        "has a lease",
    ),
    "whole log committed with a new state": Bug(
        "state",
        {"lose_state": 1, "restore_state": 1, "tick": 1},
        _edit("core:Raft._state_restored", "max(r.log.commit, event.index)", "r.log.last"),
        "on disk",
    ),
}
