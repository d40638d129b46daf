"""The synchronous exchanges, one for each way in which bytes travel, and the memory and threads that they use."""
