"""What a server does with the requests of clients."""
