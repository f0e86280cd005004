"""The launcher, report, servers and origin of the `capacity` and `compare` benchmarks.

It needs Linux for /proc, and only Python's standard library. Every server listens on loopback, and runs in a scratch
directory until its context ends.
"""
