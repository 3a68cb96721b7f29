"""User-supplied expressions: Consul's filter language and Go regular expressions."""
