"""Handles unexpected exceptions in the agent (`coordd.internal_errors`)."""

import logging
from collections.abc import Coroutine

from coordd.errors import CoorddError
from coordd.internal_errors import Faults

log = logging.getLogger(__name__)

FAULTS = Faults("agent", lambda facts: log.error("request failed", extra={"facts": facts}))


def answerable(error: Exception) -> CoorddError:
    """Convert an exception to the error to send to the client. Unexpected exceptions are logged."""
    return error if isinstance(error, CoorddError) else FAULTS.answer(error)


async def contained(work: Coroutine[None, None, None]) -> None:
    """Run a coroutine and log its exception instead of raising it."""
    try:
        await work
    except Exception as error:
        answerable(error)
