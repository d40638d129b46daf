"""What the operating system gives a process: files, other processes, and limits."""
