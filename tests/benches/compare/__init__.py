"""Compares Holdfast with Valkey, etcd, nginx and Varnish for `make bench`. docs/benchmarks.md gives its method."""
