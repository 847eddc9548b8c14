"""Scripted HTTP servers on loopback, for responses that a real cluster does not give on demand."""

import contextlib
import json
import threading
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# A response that closes the connection after the request has arrived.
DROP = "drop"


@dataclass
class Received:
    method: str
    path: str
    headers: dict
    body: bytes
    connection: object


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def respond(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = Received(self.command, self.path, dict(self.headers), body, self.connection)
        if self.path == "/tepui/v1/masters":
            record = json.dumps({"masters": self.server.masters}).encode()
            response = (200, b"%d\n%s" % (len(record), record))
        else:
            self.server.received.append(request)
            responses = self.server.responses
            response = responses.pop(0) if len(responses) > 1 else responses[0]

        response = response(request) if callable(response) else response
        if response == DROP:
            self.close_connection = True
            return

        status, content, *headers = response
        content = content if isinstance(content, bytes) else json.dumps(content).encode()
        self.send_response(status)
        for name, value in {"Content-Length": len(content), **(headers[0] if headers else {})}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_POST = do_DELETE = respond

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def serve(*responses):
    """Gives the responses in turn, and then repeats the last. Each is `(status, body[, headers])` or a function."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.responses = list(responses)
        server.received = []
        server.masters = []
        server.address = f"127.0.0.1:{server.server_port}"
        server.url = f"http://{server.address}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
