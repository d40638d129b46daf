"""Codecs turn weights into messages, and two learners' messages into a correction."""
