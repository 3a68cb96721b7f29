"""Handles requests from local clients, or forwards them to the cluster."""
