"""The API of the README's demo. It sends GitHub's cache headers for a public resource, but for 2 s instead of 60 s.

Usage: python3 origin.py PORT
"""

import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

BODY = b'{"name": "Ada"}\n'
ETAG = 'W/"1"'


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path != "/users/1":
            self.send_error(404)
            return
        is_unchanged = self.headers["If-None-Match"] == ETAG
        self.send_response(304 if is_unchanged else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Cache-Control", "public, max-age=2, s-maxage=2")
        self.send_header("Vary", "Accept, Accept-Encoding")
        self.send_header("ETag", ETAG)
        self.send_header("Content-Length", str(len(BODY)))
        self.end_headers()
        if not is_unchanged:
            self.wfile.write(BODY)


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
