"""What the clients of a simulated cluster do."""
