"""Commands for the agent, the server and the files of this host."""
