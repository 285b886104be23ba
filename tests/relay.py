"""A local TCP relay that can be cut, as an SSH tunnel can."""

import select
import socket
import socketserver
import threading
from contextlib import suppress


class Relay(socketserver.ThreadingTCPServer):
    """Forward a free `port` to the port `target` of this machine, within a `with` block."""

    def __init__(self, target):
        super().__init__(("127.0.0.1", 0), _Forwarder)
        self.target, self.port = target, self.server_address[1]
        self.restore()

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=[0.05]).start()
        return self

    def __exit__(self, *_):
        self.cut()
        self.shutdown()
        self.server_close()

    def cut(self, after=None):
        """End all connections, either now or when the server answers a request that contains some bytes."""
        self.is_cut, self.last_request = after is None, after

    def restore(self):
        self.is_cut, self.last_request = False, None


class _Forwarder(socketserver.BaseRequestHandler):
    def handle(self):
        relay, client, is_last = self.server, self.request, False
        with suppress(ConnectionError), socket.create_connection(("127.0.0.1", relay.target)) as server:
            while not relay.is_cut:
                for source in select.select([client, server], [], [], 0.05)[0]:
                    data = source.recv(2**16)
                    if source is server and is_last:
                        relay.cut()
                    if relay.is_cut or not data:
                        return
                    is_last |= relay.last_request is not None and relay.last_request in data
                    (server if source is client else client).sendall(data)
