"""Data directories, servers and agents of earlier versions, together with this one."""
