"""Starts the servers under test. Each runs in a scratch directory until its context ends."""
