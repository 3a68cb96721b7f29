"""What a server has around it: its volume, memory, threads, child processes and health port."""
