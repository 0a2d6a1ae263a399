"""The error that every check raises."""


class Failure(Exception):
    """A promise does not hold, or we could not check it. The message is for the developer."""


class NotYet(Failure):
    """A failure that may pass if we try again, such as a request during an election."""
