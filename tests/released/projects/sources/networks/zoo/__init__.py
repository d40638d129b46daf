import a_missing_dependency  # noqa: F401
