"""POSIX ACLs as Linux stores them in extended attributes."""

import os
import struct

ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"
_ENTRIES = ((1, 6, -1), (2, 4, os.getuid()), (4, 4, -1), (16, 4, -1), (32, 0, -1))
NAMED_READER = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in _ENTRIES)
"""user::rw-, user:UID:r--, group::r--, mask::r--, other::---"""
