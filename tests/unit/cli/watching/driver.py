"""Drives `TemplateCore` in virtual time, with the results and permissions of a real server."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from coordd.client.freshness import Freshness
from coordd.errors import CoorddError, request_error
from coordd.messages import client as wire
from coordd.messages import command as c
from coordd_cli.watching.latest import Latest, Note, Read, Subscribe, Unsubscribe
from coordd_cli.watching.remote import AnyQuery, RemoteQuery
from coordd_cli.watching.template_core import RunCommand, TemplateCore, WriteFiles
from coordd_cli.watching.templates import ConsulTemplate, Template
from tests.support.server.harness import RequestHarness
from tests.unit.server.requests.subscriber import grant, run

TOKEN = "reader"
Reply = wire.ReadResult | CoorddError


@dataclass
class FakeSubscription:
    query: AnyQuery
    freshness: Freshness
    error: CoorddError | None = None
    last: Reply | None = field(default=None, repr=False)


class Driver:
    """One `coordctl template`.

    Subscriptions deliver one at a time, and the core steps after each. `intercept` may replace a reply, or hold
    it back by returning None.
    """

    def __init__(self, server: RequestHarness, directory: Path) -> None:
        self.server, self.directory, self.now = server, directory, 0.0
        self.subscriptions: dict[int, FakeSubscription] = {}
        self.reads: list[Read] = []
        self.written: list[tuple[bytes, ...]] = []
        self.notes: list[str] = []
        self.runs = self.renderings = 0
        self.command_hangs = False
        self.intercept: Callable[[AnyQuery, Reply], Reply | None] = lambda query, reply: reply

    def allow(self, rules: str) -> None:
        grant(self.server, TOKEN, rules)

    def write(self, command: c.Command) -> None:
        run(self.server, command)

    def put(self, values: dict[str, object]) -> None:
        steps = tuple(c.Step(change=c.KvPut(key, str(value).encode())) for key, value in values.items())
        self.server.write_all(c.Transaction(steps), token="root-secret")

    def start(
        self,
        *texts: str,
        consul: bool = True,
        max_subscriptions: int = 64,
        consistency: wire.Consistency = "stale",
        **options: object,
    ) -> None:
        def load(number: int, text: str):
            (path := self.directory / f"template{number}").write_text(text)
            template = ConsulTemplate(path, lambda _: "dc1") if consul else Template(path)

            def render(lookup):
                self.renderings += 1
                return template.render(lookup)

            return render

        self.latest = Latest(max_subscriptions=max_subscriptions, consistency=consistency)
        self.core = TemplateCore([load(*item) for item in enumerate(texts)], self.latest, **options)
        self.settle()

    @property
    def outputs(self) -> list[str]:
        """Return each round's files, joined by a space."""
        return [b" ".join(files).decode() for files in self.written]

    def ask(self, query: AnyQuery) -> Reply | None:
        local = query.query if isinstance(query, RemoteQuery) else query
        request = self.server.send(wire.Read(local), token=TOKEN)
        while not (replies := self.server.replies.to(request)):
            self.server.advance(0.01)
        self.server.replies.bodies.clear()
        (reply,) = replies
        return self.intercept(query, request_error(reply.code, reply.text) if isinstance(reply, wire.Error) else reply)

    def step(self) -> None:
        while actions := self.core.step(self.now):
            for action in actions:
                match action:
                    case Subscribe(number, query):
                        self.subscriptions[number] = FakeSubscription(query, Freshness(self.now))
                        self.latest.subscribed(number, self.subscriptions[number])
                    case Unsubscribe(number):
                        del self.subscriptions[number]
                    case Read():
                        self.reads.append(action)
                    case WriteFiles(files):
                        self.written += [files] if (changed := [files] != self.written[-1:]) else []
                        self.core.files_written(self.now, changed=changed)
                    case RunCommand():
                        self.runs += 1
                        if not self.command_hangs:
                            self.core.command_ended(None, self.now)
                    case Note(text):
                        self.notes.append(text)

    def deliver_views(self) -> bool:
        has_delivered = False
        for number, subscription in list(self.subscriptions.items()):
            if number in self.subscriptions and (reply := self.ask(subscription.query)) is not None:
                subscription.freshness.confirm(self.now, 3.0)
                if reply != subscription.last:
                    subscription.last, has_delivered = reply, True
                    self.latest.received(number, reply, self.now)
                    self.step()
        return has_delivered

    def answer_reads(self) -> bool:
        has_answered = False
        for read in list(self.reads):
            if (reply := self.ask(read.query)) is not None:
                self.reads.remove(read)
                self.latest.received(read.number, reply, self.now)
                self.step()
                has_answered = True
        return has_answered

    def settle(self) -> None:
        """Deliver everything, without letting time pass."""
        self.step()
        while self.answer_reads() or self.deliver_views():
            pass

    def advance(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now += 1
            self.settle()
