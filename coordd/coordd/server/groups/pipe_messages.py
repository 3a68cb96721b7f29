"""Encode the reports that share a group server's pipe with its token lookups.

The parent sends first, and the child only replies. So a parent of an earlier version, whose child
has restarted after a package upgrade, never receives a frame that it can't decode.
"""

import msgspec

from coordd.messages.reports import ClusterStatus, RootView
from coordd.server.rpc.delegated_acl import REPORT_MARKER

decode_status = msgspec.msgpack.Decoder(ClusterStatus).decode
decode_view = msgspec.msgpack.Decoder(RootView).decode


def encode_report(report: ClusterStatus | RootView) -> bytes:
    return REPORT_MARKER + msgspec.msgpack.encode(report)
