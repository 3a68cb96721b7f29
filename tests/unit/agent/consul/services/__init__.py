"""Services, checks, nodes and prepared queries over HTTP."""
