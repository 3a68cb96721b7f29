"""Runs the callbacks of subscriptions, for both synchronous clients."""

import logging
from collections.abc import Callable

from coordd.client.background import subscription_log
from coordd.errors import CoorddError, InternalError
from coordd.messages.client import View

_log = logging.getLogger("coordd.client.blocking")  # programs configure this name


def show(callback: Callable[[View | CoorddError], object], view: View | CoorddError) -> None:
    """Call a subscription's callback, and log its exception. Otherwise one faulty callback would
    end all subscriptions."""
    try:
        callback(view)
    except Exception:
        _log.exception("subscription callback failed")


def report_exit(error: BaseException) -> InternalError:
    """Log that a callback has ended its subscription, as by `sys.exit`, and return the subscription's error."""
    failure = InternalError(f"the subscription's callback raised {error!r}")
    log_final_error(failure)
    return failure


def log_final_error(error: CoorddError) -> None:
    """Log the end of a subscription, because its callback may discard the error."""
    subscription_log.warning("a subscription has ended: %s", error)
