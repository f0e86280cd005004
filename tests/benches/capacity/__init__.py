"""The capacity benchmark, run by `make bench-capacity`. docs/benchmarks/capacity.md gives its method."""
