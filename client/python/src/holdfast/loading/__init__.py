"""Get-or-load, as docs/dev/loading.md specifies it.

first_read                       the read that serves a hit
caller ─► runner ─► holder       one call; its lease requests and its load; the end of the lease
flight: turns, renewal           what the callers of one key share
state: flight, failures, outage  what a client remembers between calls
nesting                          calls within a loader
sidecar                          requests that must not depend on the caller's thread or event loop
"""
