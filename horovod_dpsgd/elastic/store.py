"""Serve the store in which the ranks of one learner rendezvous, on the listening socket at standard input.

A `TCPStore` has no authentication, and its clients unpickle what they read. One that binds its own socket listens on
all interfaces, whatever address it is given (pytorch/pytorch#173909).
"""

import os
import signal
import socket

from horovod_dpsgd.pytorch.process_groups import serve_store

if __name__ == "__main__":
    store = serve_store(socket.socket(fileno=os.dup(0)))
    while True:  # until the command kills it
        signal.pause()
