"""What makes a job of several processes: who is where, what all do together, how they connect, wait and end."""
