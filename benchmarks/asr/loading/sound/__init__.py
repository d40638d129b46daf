"""Decode audio files of any format, from any position. `files` is the entry point."""
