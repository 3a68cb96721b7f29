"""The commands `acl`, `login`, `logout`, `keygen` and `tls`."""
