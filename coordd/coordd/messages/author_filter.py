"""Detects that a server or agent of 0.9 has dropped the timeline's filter by author."""

from coordd.errors import ConflictError
from coordd.messages import levels, reasons
from coordd.messages.timeline import ListTimeline, Timeline


def require_author_filter(query: ListTimeline, page: Timeline) -> None:
    """Raise ConflictError unless the page was filtered by the query's author, if it has one."""
    if page.by != query.by:
        raise ConflictError(
            f"filtering the timeline by author needs feature level {levels.AUTHORS:d}:"
            " upgrade the servers and the agent to 0.10",
            reason=reasons.FEATURE_LEVEL_TOO_LOW,
        )
