"""Commands that start the tests of reliability, which are in tests/reliability."""
