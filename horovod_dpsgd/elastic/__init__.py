"""The command that starts and replaces the learners of an elastic job (docs/elastic.md)."""
