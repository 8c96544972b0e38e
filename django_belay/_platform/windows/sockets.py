"""Sockets between the processes of one machine."""
