"""Print the steps of the demo, what they showed and how long they took, also as JSON."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Literal, TypeAlias

from coordd.processes.advice import command_line

Status: TypeAlias = Literal["ok", "failed", "skipped"]

_MARKS: dict[str, str] = {"ok": "ok", "failed": "FAILED", "skipped": "skipped"}


@dataclass
class StepReport:
    name: str
    title: str
    status: Status = "ok"
    seconds: float = 0.0
    commands: list[str] = field(default_factory=list)
    shown: list[str] = field(default_factory=list)
    error: str = ""
    expected: str = ""
    """What must be true at the end of the step."""


class Report:
    """Collects what the steps do. It is printed at once for people, and at the end as JSON."""

    def __init__(self, as_json: bool) -> None:
        self._as_json = as_json
        self.steps: list[StepReport] = []

    @property
    def failed(self) -> bool:
        return any(step.status in ("failed", "skipped") for step in self.steps)

    def begin(self, name: str, title: str) -> StepReport:
        step = StepReport(name, title)
        self.steps.append(step)
        self._print(f"\n{len(self.steps):2}. {title}  [{name}]")
        return step

    def command(self, arguments: Sequence[str]) -> None:
        self.line(command_line(arguments))

    def line(self, line: str) -> None:
        """Record and print a line for a shell."""
        self.steps[-1].commands.append(line)
        self._print(f"    $ {line}")

    def output(self, text: str) -> None:
        """Print a command's output, which is not in the JSON."""
        for line in text.splitlines():
            self._print(f"    {line}")

    def summarize(self, text: str) -> None:
        """Add a result to the JSON that people have already seen in a command's output."""
        self.steps[-1].shown.append(text)

    def show(self, text: str) -> None:
        self.summarize(text)
        self.output(f"# {text}")

    def end(self, status: Status, seconds: float, error: str = "") -> None:
        step = self.steps[-1]
        step.status, step.seconds, step.error = status, round(seconds, 3), error
        self.output(error)
        timed = "" if status == "skipped" else f" ({seconds:.2f} s)"
        self.output(f"{_MARKS[status]}{timed}{f': {step.expected}' if status == 'ok' else ''}")

    def finish(self, seconds: float, facts: dict[str, Any]) -> None:
        """Print the result. `facts` says how to use a cluster that was left running."""
        counts = {status: sum(step.status == status for step in self.steps) for status in _MARKS}
        if self._as_json:
            document = {
                "ok": not self.failed,
                "seconds": round(seconds, 3),
                **facts,
                "steps": [asdict(step) for step in self.steps],
            }
            print(json.dumps(document, indent=2))
            return
        words = ", ".join(f"{count} {status}" for status, count in counts.items() if count)
        print(f"\n{words}, in {seconds:.1f} s")
        for key, value in facts.items():
            lines = value if isinstance(value, list) else [value]
            print(f"{key}:", *lines, sep="\n    " if isinstance(value, list) else " ")

    def _print(self, text: str) -> None:
        if not self._as_json:
            print(text, flush=True)
