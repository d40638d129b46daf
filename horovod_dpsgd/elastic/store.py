"""Serve the store in which the ranks of one learner rendezvous, on the listening socket at standard input.

A `TCPStore` has no authentication, and its clients unpickle what they read. One that binds its own socket listens on
all interfaces, whatever address it is given (pytorch/pytorch#173909).
"""

import os
import signal
import socket

from torch import __version__, distributed

if __name__ == "__main__":
    listener = socket.socket(fileno=os.dup(0))
    host, port = listener.getsockname()
    use_libuv = __version__ >= "2.16"  # which has no other server. In 2.4 it does not take a socket
    store = distributed.TCPStore(host, port, is_master=True, master_listen_fd=listener.detach(), use_libuv=use_libuv)
    while True:  # until the command kills it
        signal.pause()
