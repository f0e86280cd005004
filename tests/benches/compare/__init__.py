"""Compares Holdfast with Valkey, etcd, nginx and Varnish.

`make bench` runs it, and docs/benchmarks.md gives its method. It needs Linux for /proc, and only Python's standard
library. Every server listens on loopback.
"""
