"""A job of several processes: ranks and hosts, collective calls, connecting, waiting and shutdown."""
