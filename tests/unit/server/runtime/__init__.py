"""What a server has around it: its memory, its disk's speed and the port for probes."""
