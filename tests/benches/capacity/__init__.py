"""The capacity benchmark, run by `make bench-capacity`. docs/capacity.md describes its method.

It needs Linux for /proc, and only Python's standard library. Every server listens on loopback.
"""
