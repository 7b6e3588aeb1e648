"""The exceptions of the module. Their text is the sentence of the program."""


class Error(RuntimeError):
    """A program of m2t failed."""


class InputError(Error, ValueError):
    """An option, the data or a file cannot be used; exit code 2."""


class Stopped(Error):
    """Somebody else stopped the run before its end; exit code 4. The same call continues it."""


def of_exit_code(code: int, sentence: str) -> Error:
    kinds: dict[int, type[Error]] = {2: InputError, 4: Stopped}
    return kinds.get(code, Error)(sentence)
