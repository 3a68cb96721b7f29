"""The exception that becomes an HTTP error response."""

UNKNOWN_TOKEN = "ACL not found"  # noqa: S105  an error message, not a token


class HttpError(Exception):
    """An error that goes to the client, with its text as the body."""

    def __init__(self, status: int, text: str, *, read: bool | None = None, reason: str = "") -> None:
        """`read` selects whether the reply has the headers of a failed read. With None it has them
        if the error occurred during a read and is not in `_ERRORS_WITHOUT_INDEX`. `reason` is
        that of the `RequestError` behind this error."""
        super().__init__(text)
        self.status = status
        self.text = text
        self.read = read
        self.reason = reason
