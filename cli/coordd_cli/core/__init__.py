"""What all commands share: settings, the connection, parsing and output."""
