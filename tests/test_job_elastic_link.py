import pickle
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from horovod_dpsgd.job.elastic.link import PREFIX, PROTOCOL, Link, new_bytes


@pytest.fixture
def ends():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as near:
        far, _ = server.accept()
        with far:
            yield Link(near, silence=1), far


def test_a_message_may_take_longer_than_the_limit_for_silence(ends):
    link, far = ends
    far.sendall(PREFIX.pack(PROTOCOL, 2, 30) + b"{}")
    with ThreadPoolExecutor() as pool:
        message = pool.submit(link.receive, new_bytes)
        for byte in range(30):
            time.sleep(0.05)
            far.sendall(bytes([byte]))
    assert message.result().payload.tolist() == list(range(30))


@pytest.mark.parametrize(
    "data", [pickle.dumps("x" * 20), PREFIX.pack(PROTOCOL, 2**31, 0), PREFIX.pack(PROTOCOL, 2, 2**50)]
)
def test_what_is_no_greeting_is_refused_before_memory_is_taken(ends, data):
    link, far = ends
    far.sendall(data)
    with pytest.raises(ConnectionError, match="no learner"):
        link.receive()
