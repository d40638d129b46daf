"""UCX's own Put over TCP is turned off wherever UCX may use TCP."""

import os

import pytest

from horovod_dpsgd.system import ucx


@pytest.mark.parametrize(
    ("variables", "put"),
    [
        ({}, "n"),
        ({"UCX_TCP_PUT_ENABLE": "y"}, "y"),
        ({"UCX_TLS": "tcp,self"}, "n"),
        ({"UCX_TLS": "^ib"}, "n"),
        ({"UCX_TLS": "rc,sm"}, None),
        ({"UCX_TLS": "^tcp"}, None),
        ({"UCX_NET_DEVICES": "mlx5_0:1"}, None),
        ({"UCX_NET_DEVICES": "mlx5_0:1,lo"}, "n"),
    ],
)
def test_the_users_choice_is_kept_and_no_variable_is_set_in_vain(monkeypatch, variables, put):
    monkeypatch.setattr(os, "environ", dict(variables))
    ucx.configure_tcp()
    assert os.environ.get("UCX_TCP_PUT_ENABLE") == put
