"""Handles unexpected exceptions in the agent (`coordd.processes.internal_errors`)."""

import logging
from collections.abc import Coroutine

from coordd.errors import CoorddError
from coordd.processes.internal_errors import InternalErrors

log = logging.getLogger(__name__)

INTERNAL_ERRORS = InternalErrors("agent", lambda facts: log.error("request failed", extra={"facts": facts}))


def to_client_error(error: Exception) -> CoorddError:
    """Convert an exception to the error to send to the client. Unexpected exceptions are logged."""
    return error if isinstance(error, CoorddError) else INTERNAL_ERRORS.answer(error)


async def log_exceptions(work: Coroutine[None, None, None]) -> None:
    """Run a coroutine and log its exception instead of raising it."""
    try:
        await work
    except Exception as error:
        to_client_error(error)
