"""`coordctl demo`: show in half a minute what coordd does."""

from typing import Annotated

import typer

from coordd_cli.core.call import Call, command


@command
def demo(
    call: Call,
    keep: Annotated[bool, typer.Option("--keep", help="Leave the cluster running and print its addresses.")] = False,
    json: Annotated[bool, typer.Option("--json", help="Print the report as JSON.")] = False,
    break_: Annotated[list[str] | None, typer.Option("--break", hidden=True, metavar="STEP")] = None,
) -> None:
    from coordd_cli.dev.demo.report import Report
    from coordd_cli.dev.demo.steps import STEPS, play

    names = [step.name for step in STEPS]
    broken = set(names if break_ == ["all"] else break_ or ())
    if unknown := broken - set(names):
        raise typer.BadParameter(f"there is no step {', '.join(sorted(unknown))}; there are {', '.join(names)}")
    report = Report(json or call.render.json)
    play(STEPS, report, keep=keep, broken=broken)
    if report.failed:
        raise typer.Exit(1)
