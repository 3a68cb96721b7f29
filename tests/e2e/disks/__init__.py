"""Real servers on disks that fill up, fail, ignore fsync, lose power or flip bits."""
