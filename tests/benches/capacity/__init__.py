"""The capacity benchmark of `make suite NAME=bench-capacity`. docs/dev/benchmarks/capacity.md gives its method."""
