"""Measures a cluster with placement while it grows and shrinks, and what routing costs."""
