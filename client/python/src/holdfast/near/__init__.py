"""The near cache. docs/dev/exchange.md has its rules.

store     the entries, and whether one may be served
tracking  one stream's entries, proof and position
"""
