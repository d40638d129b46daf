"""Two hosts emulated on one machine by Linux namespaces, for tests and measurements between nodes."""
