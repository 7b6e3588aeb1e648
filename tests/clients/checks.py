"""What many of the tests' scripts need."""

import re
import subprocess
import textwrap
import warnings
from pathlib import Path

import numpy
from PIL import Image

# The code in a model card that loads an encoder, and the code that loads a classifier.
OF_ENCODER = r"```python\n(.*?)```"
OF_CLASSIFIER = r"\n\n(    classes = .*?)\n\n\S"


def shell(line, code=0):
    """Returns all that a command line prints."""
    done = subprocess.run(line, shell=True, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert done.returncode == code, f"{line}\n{done.stdout}"
    return done.stdout


def refusal(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except ValueError as error:
        return str(error)
    raise AssertionError(f"{arguments} {options} was not refused")


def caught(call, *arguments, **options):
    """Returns the result of a call, and its warnings with one on each line."""
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        result = call(*arguments, **options)
    return result, "\n".join(str(warning.message) for warning in said)


def run_card(card, pattern=OF_ENCODER, **names):
    """Runs the code of a model card, and returns its variables."""
    exec(textwrap.dedent("\n".join(re.findall(pattern, Path(card).read_text(), re.DOTALL))), names)
    return names


def assert_close(found, expected, what, tolerance=1e-4):
    found, expected = numpy.asarray(found), numpy.asarray(expected)
    assert found.shape == expected.shape, (what, found.shape, expected.shape)
    numpy.testing.assert_allclose(found, expected, atol=tolerance, rtol=0, err_msg=str(what))


def draw_images(folder, sizes):
    """Returns files without loss, on which all decoders agree."""
    Path(folder).mkdir(parents=True)
    files = [Path(folder, f"{number:02}.png") for number in range(len(sizes))]
    for number, size in enumerate(sizes):
        coarse = numpy.random.default_rng([number, *map(ord, folder)]).integers(0, 256, (9, 9, 3), dtype=numpy.uint8)
        Image.fromarray(coarse).resize(size, Image.Resampling.BICUBIC).save(files[number])
    return files
