"""No test needs the internet, so none can fail with it.

The model hub is closed to all tests and to the programs that they start. Tests use the addresses of RFC 5737 for
machines that cannot be reached, and calls to them never leave this machine.
"""

import errno
import os
import socket

_UNREACHABLE = "192.0.2.", "198.51.100.", "203.0.113."


def install():
    os.environ["HF_HUB_OFFLINE"] = "1"
    connect = socket.socket.connect

    def connect_unless_unreachable(stream, address):
        if stream.type == socket.SOCK_STREAM and str(address[0]).startswith(_UNREACHABLE):
            raise OSError(errno.EHOSTUNREACH, "No route to host")
        return connect(stream, address)

    socket.socket.connect = connect_unless_unreachable
