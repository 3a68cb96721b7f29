"""Data folders, servers and agents of earlier versions, beside this one."""
