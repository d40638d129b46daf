"""Race DPSGD against tuned peers to the same held-out loss, on two hosts and by the wall clock."""
