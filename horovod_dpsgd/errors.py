"""Errors in the user's input, in one line: command-line tools print it and exit with status 2, without a traceback."""


class UserError(Exception):
    """The cause is outside this library, and the message, always one line, says what to change."""

    def __str__(self) -> str:
        return " ".join(super().__str__().split())  # what others say of an error may have several


class RecipeError(UserError):
    """A hyperparameter that is unknown, of the wrong type, or impossible together with another."""


class DataError(UserError):
    """A data set that is missing, damaged, or in a layout that was not understood."""


class ModelError(UserError, ValueError):
    """The learners' models differ in shape."""


class MachineError(UserError):
    """Something that the machines of this job lack, or in which they differ."""
