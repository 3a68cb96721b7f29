"""Tests of the server's components, alone and together on a real log and state with scripted peers."""
