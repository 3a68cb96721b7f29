"""Real servers on disks that are full, fail, lie, lose their power or turn bits."""
