"""The file in which `coordctl setup switch` tells the agent where Consul's configuration was.

It is in the directory of the agent's configuration file. Each line is the absolute path of one of
Consul's `-config-dir` or `-config-file` arguments, or a comment that begins with `#`.
"""

CONSUL_PATHS_FILE = "consul-paths"
