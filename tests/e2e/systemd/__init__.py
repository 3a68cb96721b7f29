"""The pages on installing and on the move from Consul, typed on hosts with systemd."""
