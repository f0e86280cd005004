"""A single-node Kubernetes cluster that runs in its own Linux namespaces and leaves the host unchanged.

It enforces neither resource limits nor NetworkPolicy, and its volumes are directories that have no size.
"""
