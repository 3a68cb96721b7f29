"""The interpreter of scenario scripts. `README.md` describes the commands."""

from collections.abc import Callable
from itertools import pairwise

import msgspec

from coordd.messages.peer import RaftMessage
from coordd.raft import events
from coordd.raft.output import Accepted, Output, ProposalAnswer, Refusal, Role
from coordd.raft.progress import ProgressState
from coordd.types import HardState
from tests.correctness.scenarios.formatting import (
    KINDS,
    describe_configuration,
    describe_message,
    describe_progress,
    describe_write,
    status,
)
from tests.support.raft.builders import append, vote_request
from tests.support.raft.cluster import RaftCluster, RaftServer, command, configuration, make_slice, member, sid


class TracingCluster(RaftCluster):
    """The core's test cluster, which also records a trace line for each message, write and state change."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.roles: dict[str, tuple[object, ...]] = {}
        self.peers: dict[tuple[str, str], ProgressState] = {}
        super().__init__(())

    def receive(self, message: RaftMessage) -> Output | None:
        lost = (message.sender, message.receiver) in self.cut or not self.servers[message.receiver].up
        self.lines.append(describe_message(message) + (" (lost)" if lost else ""))
        return super().receive(message)

    def step(self, server: RaftServer | str, event: events.Event) -> Output:
        if isinstance(server, str):
            server = self[server]
        output = super().step(server, event)
        self._trace_changes(server, output)
        return output

    def _trace_changes(self, server: RaftServer, output: Output) -> None:
        """Trace the changes of a step: role, configuration, commit index, reads and follower progress."""
        r = server.replica
        name = str(server.id)
        role_state = (r.role, r.term, r.leader, r.vote)
        if role_state != self.roles.get(name):
            followed = f" of {r.leader}" if r.leader and r.role is Role.FOLLOWER else ""
            self.lines.append(f"{name}: {r.role.value}{followed}, term {r.term}, vote {r.vote or '-'}")
        if output.configuration_changed:
            self.lines.append(f"{name}: {describe_configuration(r.configuration)}")
        self.roles[name] = role_state
        if output.committed:
            self.lines.append(f"{name}: may apply up to {output.committed}")
        for ready in output.reads_ready:
            self.lines.append(f"{name}: read {ready.read} {'fails' if ready.index is None else f'at {ready.index}'}")
        for progress in r.leading.peers.values() if r.leading else ():
            key = (name, str(progress.peer))
            if self.peers.get(key) is not progress.state:
                self.peers[key] = progress.state
                self.lines.append(f"{name}: {describe_progress(progress)}")
        if r.leading is None:
            self.peers = {key: state for key, state in self.peers.items() if key[0] != name}

    def persist(self, name: str, count: int | None = None) -> None:
        server = self[name]
        for _ in range(len(server.jobs) if count is None else count):
            self.lines.append(f"{name}: on disk: {describe_write(server.jobs[0])}")
            super().persist(name, 1)


class Interpreter:
    """Runs one command at a time and returns its trace."""

    def __init__(self) -> None:
        self.cluster = TracingCluster()
        self._commands: dict[str, Callable[[list[str]], object]] = {
            "settings": self._settings,
            "servers": self._servers,
            "log": self._log,
            "campaign": lambda words: self.cluster.campaign(words[0]),
            "tick": lambda words: self._tick(words[0], words[1:]),
            "heartbeat": lambda words: self.cluster.heartbeat(words[0]),
            "wait": lambda words: self.cluster.advance(float(words[0])),
            "run": lambda words: self.cluster.run(float(words[0])),
            "propose": self._propose,
            "deliver": self._deliver,
            "drop": self._drop,
            "forge": self._forge,
            "persist": self._persist,
            "apply": lambda words: self.cluster.apply(words[0]),
            "settle": lambda words: self.cluster.settle(),
            "crash": lambda words: self.cluster.crash(words[0]),
            "restart": self._restart,
            "isolate": lambda words: self.cluster.isolate(*words),
            "heal": lambda words: self.cluster.heal(),
            "transfer": self._transfer,
            "change": self._change,
            "unreachable": lambda words: self._step(words[0], events.PeerUnreachable(sid(words[1]))),
            "compact": self._compact,
            "snapshots": lambda words: self._snapshots(words[0]),
            "received": lambda words: self._received(words[0], is_reported="unreported" not in words),
            "snapshot-failed": lambda words: self._snapshot_failed(words[0], words[1]),
            "read": lambda words: self._step(words[0], events.ReadRequested(int(words[1]))),
            "show": lambda words: self._show(words),
        }

    def run(self, line: str) -> list[str]:
        """Run one command and return its trace. With `quietly` at the end, return the servers' states instead."""
        verb, *words = line.split()
        quietly = bool(words) and words[-1] == "quietly"
        self.cluster.lines.clear()
        self._commands[verb](words[:-1] if quietly else words)
        if quietly:
            self.cluster.lines.clear()
            self._show([])
        return list(self.cluster.lines)

    def _trace(self, line: str) -> None:
        self.cluster.lines.append(line)

    def _step(self, name: str, event: events.Event) -> Output:
        return self.cluster.step(name, event)

    # --- setup ---

    def _settings(self, words: list[str]) -> None:
        """settings NAME=NUMBER …"""
        given = {name: int(value) for name, _, value in (word.partition("=") for word in words)}
        self.cluster.settings = msgspec.structs.replace(self.cluster.settings, **given)

    def _servers(self, words: list[str]) -> None:
        """servers a b c [learners d …] [empty e …]"""
        groups: dict[str, list[str]] = {"voters": [], "learners": [], "empty": []}
        group = "voters"
        for word in words:
            if word in groups:
                group = word
            else:
                groups[group].append(word)
        if groups["voters"]:
            self.cluster.configuration = configuration(groups["voters"], groups["learners"])
        for name in groups["voters"] + groups["learners"]:
            self.cluster.add(name)
        for name in groups["empty"]:
            self.cluster.add(name, empty=True)
        self.cluster.lines.clear()

    def _log(self, words: list[str]) -> None:
        """log a 1 1 2 [term 3] [commit 2]"""
        name, *rest = words
        options = {key: int(rest[rest.index(key) + 1]) for key in ("term", "commit") if key in rest}
        terms = [int(word) for word in rest[: min([rest.index(key) for key in options], default=len(rest))]]
        disk = self.cluster[name].disk
        given = make_slice(1, terms)
        disk.entries = list(zip(given.terms() if terms else (), given.entries, strict=True))
        disk.hard_state = HardState(options.get("term", terms[-1] if terms else 0), None, options.get("commit", 0))
        disk.promised, disk.promised_term = len(terms), terms[-1] if terms else 0
        self.cluster.restart(name)
        self.cluster.advance_to_election(name)
        self.cluster.lines.clear()
        self._show([name])

    def _restart(self, words: list[str]) -> None:
        self.cluster.restart(
            words[0], promised=int(words[words.index("promised") + 1]) if "promised" in words else None
        )

    # --- requests -----------------------------------------------------------------------------------------------------

    def _tick(self, name: str, words: list[str]) -> None:
        self.cluster.tick(name, stalled="stalled" in words)

    def _trace_answer(self, answer: ProposalAnswer | None) -> None:
        match answer:
            case Accepted():
                self._trace(f"accepted as {answer.first}/{answer.term}")
            case Refusal():
                self._trace(f"refused: {answer.value}")
            case None:
                self._trace("no answer")

    def _propose(self, words: list[str]) -> None:
        output = self._step(words[0], events.Proposed([command(word) for word in words[1:]]))
        self._trace_answer(output.proposal)

    def _transfer(self, words: list[str]) -> None:
        output = self._step(words[0], events.TransferRequested(sid(words[1]) if words[1:] else None))
        answer = output.transfer
        self._trace(f"refused: {answer.value}" if isinstance(answer, Refusal) else f"to {answer}")

    def _change(self, words: list[str]) -> None:
        """change LEADER add d [promote] [replaces c] | remove c [d …] | promote d; with `force` at the end"""
        leader, verb, name, *rest = words
        wanted: events.Change
        match verb:
            case "add":
                old = sid(rest[rest.index("replaces") + 1]) if "replaces" in rest else None
                wanted = events.AddServer(member(name, voter=False, promote="promote" in rest), old)
            case "remove":
                wanted = events.RemoveServers(tuple(sid(word) for word in [name, *rest] if word != "force"))
            case _:
                wanted = events.PromoteServer(sid(name))
        self._trace_answer(self._step(leader, events.ChangeRequested(wanted, force="force" in rest)).change)

    # --- network, disks, snapshots ------------------------------------------------------------------------------------

    def _selected(self, words: list[str]) -> tuple[type, str | None, str | None]:
        kind = KINDS[words[0]] if words and words[0] in KINDS else object
        sender = words[words.index("from") + 1] if "from" in words else None
        receiver = words[words.index("to") + 1] if "to" in words else None
        return kind, sender, receiver

    def _deliver(self, words: list[str]) -> None:
        """deliver [KIND] [from a] [to b] [copies]"""
        self.cluster.deliver(*self._selected(words), copies="copies" in words)

    def _drop(self, words: list[str]) -> None:
        for message in self.cluster.drop(*self._selected(words)):
            self._trace(f"{describe_message(message)} (dropped)")

    def _forge(self, words: list[str]) -> None:
        """forge append a b term 3 prev 1/1 [commit 2] [entries 1 1] | forge vote a b term 3 last 1/1 [pre]"""
        kind, sender, receiver, *rest = words
        options = dict(pairwise(rest))
        index, term = map(int, options["prev" if kind == "append" else "last"].split("/"))
        if kind == "append":
            terms = [int(word) for word in rest[rest.index("entries") + 1 :]] if "entries" in rest else []
            commit = int(options.get("commit", 0))
            self.cluster.receive(append(int(options["term"]), sender, receiver, (index, term), terms, commit))
        else:
            self.cluster.receive(vote_request(int(options["term"]), sender, receiver, (index, term), pre="pre" in rest))

    def _persist(self, words: list[str]) -> None:
        """persist a [COUNT]"""
        self.cluster.persist(words[0], int(words[1]) if words[1:] else None)

    def _compact(self, words: list[str]) -> None:
        self._trace(f"{words[0]}: log compacted up to {self.cluster.compact(words[0], int(words[1]))}")

    def _snapshots(self, name: str) -> None:
        """snapshots a"""
        for wanted in self.cluster[name].wanted_snapshots:
            self._trace(f"{name}: snapshot for {wanted.peer} of at least {wanted.at_least}")
        self.cluster.announce_snapshots(name)

    def _snapshot_failed(self, leader: str, peer: str) -> None:
        """snapshot-failed a c"""
        self._step(leader, events.SnapshotFailed(sid(peer), self.cluster[leader].progress(peer).session))

    def _received(self, name: str, *, is_reported: bool) -> None:
        """received c [unreported]"""
        complete = self.cluster.finish_snapshot(name, notify_sender=is_reported)
        self._trace(f"{name}: file {'complete' if complete else 'not expected'}")

    def _show(self, names: list[str]) -> None:
        for server in self.cluster.servers.values():
            if not names or str(server.id) in names:
                self._trace(status(server))
