"""Give a user at a terminal time to cancel a command that replaces everything.

There is no prompt, so a script finishes even if it runs in a terminal.
"""

import sys
import time
from typing import Annotated

import typer

from coordd.messages.client import Servers, ServersRequest
from coordd_cli.core.call import Call

SECONDS = 5
_SLEEP_S = 0.1

Yes = Annotated[bool, typer.Option("--yes", help=f"Do not wait {SECONDS} seconds for Ctrl-C in a terminal.")]


def applies(*, yes: bool) -> bool:
    """Return whether to wait. Standard input is irrelevant: it may carry a backup."""
    return not yes and sys.stderr.isatty()


def target(call: Call) -> str:
    """Name the cluster that the command changes."""
    if call.settings.datacenter:
        return f"datacenter {call.settings.datacenter}"
    name = call.link.request(ServersRequest(), Servers).cluster_name
    return f"cluster {name}" if name else "the cluster"


def wait(call: Call, action: str) -> None:
    """Announce an action, and wait. Call this before the first write. Raises: KeyboardInterrupt."""
    try:
        call.render.note(
            f"about to {action}", f"press Ctrl-C within {SECONDS} seconds to cancel (--yes skips this wait)"
        )
        # Python handles a signal that arrives just before a sleep only after that sleep.
        deadline = time.monotonic() + SECONDS
        while time.monotonic() < deadline:
            time.sleep(_SLEEP_S)
    except KeyboardInterrupt:
        print("\ncancelled: nothing was changed", file=sys.stderr)
        raise
