"""The guides for installing and for moving from Consul, run on hosts with systemd."""
