"""The Redis libraries in the matrix."""

from driver import Client

CLIENTS: list[Client] = []
