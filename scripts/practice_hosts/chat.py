"""A stand-in for a chat service: POST stores a notification, GET lists all.

GET waits for the message of a rollback. On a busy machine, others may come before it.
"""

import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

WAIT_SECONDS = 120

lines = []
has_rollback = threading.Event()


class Chat(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        lines.append(message["Title"])
        lines.extend(f"  {problem['Reason']}" for problem in message["Problems"])
        if any(problem["Kind"] == "stack-rollback" for problem in message["Problems"]):
            has_rollback.set()
        self.respond("ok")

    def do_GET(self) -> None:
        has_rollback.wait(WAIT_SECONDS)
        self.respond("\n".join(lines) or "no message so far")

    def respond(self, text: str) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{text}\n".encode())


if __name__ == "__main__":
    ThreadingHTTPServer(("", int(sys.argv[1])), Chat).serve_forever()
