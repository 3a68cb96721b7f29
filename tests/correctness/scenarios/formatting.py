"""Formats the lines of a scenario's trace: messages, writes and server states."""

from coordd.messages.peer import (
    AppendEntries,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    RaftMessage,
    ReadIndexRequest,
    ReadIndexResponse,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from coordd.raft.progress import Progress
from coordd.types import Configuration, LogSlice, LogWrite, SnapshotMeta
from tests.support.raft.cluster import RaftServer

KINDS: dict[str, type] = {
    "vote": RequestVote,
    "vote-response": VoteResponse,
    "append": AppendEntries,
    "append-response": AppendResponse,
    "heartbeat": Heartbeat,
    "heartbeat-response": HeartbeatResponse,
    "snapshot": InstallSnapshot,
    "timeout-now": TimeoutNow,
    "read": ReadIndexRequest,
    "read-response": ReadIndexResponse,
}


def describe_message(message: RaftMessage) -> str:
    return f"{message.sender} -> {message.receiver}  {_words(message)}"


def _words(message: RaftMessage) -> str:
    match message:
        case RequestVote():
            kind = "pre-vote" if message.pre else "vote"
            transfer = ", transfer" if message.transfer else ""
            return (
                f"requests {kind} in term {message.term}, log ends {message.last_index}/{message.last_term}{transfer}"
            )
        case VoteResponse():
            kind = "pre-vote" if message.pre else "vote"
            return f"{'grants' if message.granted else 'refuses'} {kind}, term {message.term}"
        case AppendEntries():
            prev = f"prev {message.previous_index}/{message.previous_term}"
            if message.notice:
                return f"commit notice {message.commit}, {prev}, term {message.term}"
            return f"append {describe_slice(message.slice)} {prev}, commit {message.commit}, term {message.term}"
        case AppendResponse(rejected=None):
            return f"ack {message.index}{', resyncing' if message.refilling else ''}, term {message.term}"
        case AppendResponse():
            return f"reject {message.rejected}, hint {message.index}/{message.hint_term}, term {message.term}"
        case Heartbeat():
            return f"heartbeat {message.round}, commit {message.commit}, term {message.term}"
        case HeartbeatResponse():
            return f"heartbeat response {message.round}, term {message.term}"
        case InstallSnapshot():
            return f"snapshot {message.snapshot.index}/{message.snapshot.term}, term {message.term}"
        case TimeoutNow():
            return f"TimeoutNow, term {message.term}"
        case ReadIndexRequest():
            return "read index request"
        case ReadIndexResponse():
            return f"read index {message.index}"
        case _:
            return f"{type(message).__name__}, term {message.term}"


def describe_slice(entries: LogSlice) -> str:
    if not entries.entries:
        return "nothing"
    return " ".join(f"{index}/{term}" for index, term in enumerate(entries.terms(), start=entries.first))


def describe_write(job: LogWrite | SnapshotMeta) -> str:
    if isinstance(job, SnapshotMeta):
        return f"snapshot {job.index}/{job.term}"
    text = f"term {job.hard_state.term}, vote {job.hard_state.vote or '-'}"
    return text if job.slice is None else f"{text}, entries {describe_slice(job.slice)}"


def describe_configuration(configuration: Configuration | None) -> str:
    if configuration is None:
        return "no configuration"
    text = f"voters {' '.join(configuration.voters)}"
    learners = [f"{m.id}{'+' if m.promote else ''}" for m in configuration.members if not m.voter]
    if learners:
        text += f", learners {' '.join(learners)}"
    return f"{text}, jointly with {' '.join(configuration.outgoing)}" if configuration.joint else text


def describe_progress(progress: Progress) -> str:
    return f"{progress.peer} {progress.state.value} match {progress.match} next {progress.next}"


def describe_log(server: RaftServer) -> str:
    """Format a log as runs of equal terms, such as `1-3:1 4:2`."""
    log = server.replica.log
    runs, first = [] if log.base_index == 0 else [f"..{log.base_index}:{log.base_term}"], log.base_index + 1
    terms = server.log()
    for offset, term in enumerate(terms):
        index = log.base_index + 1 + offset
        if offset + 1 == len(terms) or terms[offset + 1] != term:
            runs.append(f"{first}:{term}" if first == index else f"{first}-{index}:{term}")
            first = index + 1
    return " ".join(runs) or "empty"


def status(server: RaftServer) -> str:
    if not server.up:
        return f"{server.id} is down"
    r = server.replica
    text = f"{server.id} {r.role.value}, term {r.term}, leader {r.leader or '-'}"
    text += f", log {describe_log(server)}, commit {r.log.commit}"
    if r.log.durable != r.log.last:
        text += f", durable {r.log.durable}"
    if r.leading is not None:
        text += "".join(f"; {describe_progress(progress)}" for progress in r.leading.peers.values())
    return text
