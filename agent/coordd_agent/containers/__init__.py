"""Registers the services of Docker's and Podman's containers, as their labels describe them."""
