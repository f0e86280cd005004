"""Small calls on Exchange streams, as docs/dev/exchange.md specifies them.

exchanges ─► pool ─┬► pooled_call    a blocking caller has a socket to itself
                   ├► loop_stream    the tasks of an event loop share a socket
                   └► thread_stream  callers share a socket or a grpc_stream, which a thread reads
wire ─► framing                      one upgraded connection

Threads open the connections in the background. A call that finds none is sent as a unary call.
"""
