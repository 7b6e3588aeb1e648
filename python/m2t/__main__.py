"""`python -m m2t`: the program m2t of this environment, whatever PATH is."""

import os
import signal
import sys

from . import _programs
from ._errors import Error

if __name__ == "__main__":
    try:
        program = _programs.program()
    except Error as error:
        sys.exit(f"m2t: {error}")
    # Python ignores these, and a program would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    os.execve(program, [program, *sys.argv[1:]], _programs.environment())
