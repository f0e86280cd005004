"""Get-or-load, as docs/dev/loading.md specifies it.

caller ─► runner ─► holder ─► renewal   one call; one flight's lease requests; one load under a lease
state: flight, outage                   what a client remembers between calls
sidecar                                 requests that must not depend on the caller's thread or event loop
"""
