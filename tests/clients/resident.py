"""Calls `m2t.embed` and `m2t.load_image` as a service does: often, from threads and workers, and amid changes."""

import os
import random
import shutil
import signal
import subprocess
import sys
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import m2t
import numpy
import torch
from checks import refusal, shell
from PIL import Image

warnings.simplefilter("ignore")
os.environ["OWNER"] = OWNER = str(Path.cwd())


def residents(command):
    """Returns the programs that this script and its descendants have started."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            words, variables = ((process / name).read_bytes().split(b"\0") for name in ("cmdline", "environ"))
        except OSError:
            continue
        if command.encode() in words[1:3] and f"OWNER={OWNER}".encode() in variables:
            found.append(int(process.name))
    return found


def wait_until_only(kept):
    deadline = time.monotonic() + 120
    while sorted(residents("embed") + residents("decoder")) != sorted(kept):
        assert time.monotonic() < deadline, (residents("embed"), residents("decoder"), kept)
        time.sleep(0.02)


def assert_close(found, expected):
    numpy.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-5)


def patches_and_their_pictures_cover_the_whole_image():
    halves = numpy.zeros((40, 120, 3), "uint8")
    halves[:, :60] = 255
    Image.fromarray(halves).save("halves.png")
    of_folder, names = m2t.embed("run", "lossless", patches=True, pixels=256, return_files=True)
    *of_files, wide = m2t.embed("run", [*FILES, halves], patches=True, pixels=256)
    assert names == [file.removeprefix("lossless/") for file in FILES]
    assert_close(of_files, of_folder)
    assert wide.shape[1:] == (3 * len(wide), EXPECTED.shape[1]), wide.shape

    # The first component tells the halves apart.
    picture, of_array = m2t.patch_pictures("run", ["halves.png", halves], pixels=256)
    assert picture.size == (120, 40) and picture == of_array
    red = numpy.asarray(picture)[20, :, 0].astype(int)
    assert abs(red[30] - red[90]) > 100 and abs(red[30] - red[45]) + abs(red[75] - red[90]) < 50, red
    assert "no file of an image" in refusal(m2t.patch_pictures, "run", "lossless")


def every_form_of_an_image_has_the_features_of_its_file():
    pixels = numpy.stack([numpy.asarray(Image.open(file)) for file in FILES])
    tensors = torch.from_numpy(pixels).permute(0, 3, 1, 2).contiguous()
    forms = [FILES, map(Image.open, FILES), pixels, list(pixels), pixels / 255, tensors, tensors / 255, tensors.numpy()]
    for images in [*forms, "lossless"]:
        assert numpy.array_equal(m2t.embed("run", images), EXPECTED)
    assert numpy.array_equal(m2t.embed("run", tensors[1]), EXPECTED[1:2])
    assert_close(m2t.embed("run", pixels.astype("uint16") * 257, value_range=(0, 65535)), EXPECTED)
    assert_close(m2t.embed("run", pixels[0, :, :, 1]), m2t.embed("run", Image.fromarray(pixels[0, :, :, 1])))

    def frames():
        frame = pixels[0].copy()
        for number in range(70):
            frame[:] = pixels[number % len(FILES)]
            yield frame

    assert_close(m2t.embed("run", frames()), EXPECTED[numpy.arange(70) % len(FILES)])
    assert "floats from 0 to 1" in refusal(m2t.embed, "run", tensors / 64 - 2)
    assert "image 1 cannot be decoded" in refusal(m2t.embed, "run", [pixels[0], numpy.zeros((9, 9, 7), "uint8")])
    # One for each range.
    assert len(residents("embed")) == 2


def an_image_has_one_row_in_any_form_order_and_company():
    """Draws calls from photographs, a grey one and a panorama. Each row must be that of the image's file alone."""
    pictures = [Image.open(file) for file in FILES]
    pictures += [pictures[0].convert("L"), pictures[1].resize((160, 20)), pictures[2].resize((9, 30))]
    forms = [
        lambda picture, file: file,
        lambda picture, file: picture,
        lambda picture, file: numpy.asarray(picture),
        lambda picture, file: numpy.asarray(picture.convert("RGB")).transpose(2, 0, 1) / 255,
        lambda picture, file: torch.from_numpy(numpy.array(picture.convert("RGB"))).permute(2, 0, 1),
    ]
    Path("drawn").mkdir()
    files = [f"drawn/{number}.png" for number in range(len(pictures))]
    for picture, file in zip(pictures, files, strict=True):
        picture.save(file)
    alone = numpy.concatenate([m2t.embed("run", file) for file in files])

    chance = random.Random(0)
    for call in range(6):
        numbers = chance.choices(range(len(files)), k=chance.choice([1, 2, 30, 70]))
        assert_close(m2t.embed("run", [chance.choice(forms)(pictures[n], files[n]) for n in numbers]), alone[numbers])

        Path(f"call{call}").mkdir()
        for place, number in enumerate(numbers):
            shutil.copy(files[number], f"call{call}/{place:02}.png")
        assert_close(m2t.embed("run", f"call{call}"), alone[numbers])

    # One panorama among so many is no reason for another rule.
    for place in range(40):
        shutil.copy(files[0], f"drawn/9-{place}.png")
    Path(files[-1]).unlink()
    assert_close(m2t.embed("run", "drawn")[7], alone[7])


def an_ambiguous_range_or_layout_is_refused():
    colours = numpy.asarray(Image.open(FILES[0]))
    deep = colours[:, :, 0].astype("uint16") * 16
    Path("deep").mkdir()
    Image.fromarray(deep).save("deep/0.png")
    for images in [[colours, deep], Image.fromarray(deep), "deep/0.png", "deep"]:
        assert "value_range=" in refusal(m2t.embed, "run", images)
    rows = [m2t.embed("run", images, value_range=(0, 65535))[-1] for images in [deep, [deep // 8, deep], "deep"]]
    assert_close(rows[1:], [rows[0], rows[0]])

    planes = colours.transpose(2, 0, 1)
    for stack in [planes, numpy.zeros((10, 28, 28), "uint8"), torch.zeros(10, 28, 28)]:
        assert "images=list(array)" in refusal(m2t.embed, "run", stack)
    assert "where its channels are" in refusal(m2t.embed, "run", [numpy.zeros((30, 40, 50), "uint8")])
    assert len(m2t.embed("run", list(planes))) == 3

    bands = numpy.concatenate([planes[::-1], planes, planes])
    for image in [bands, bands.transpose(1, 2, 0), torch.from_numpy(bands)]:
        assert_close(m2t.embed("run", [image], bands=[3, 2, 1]), EXPECTED[:1])


def sixteen_bits_round_the_features():
    found = m2t.embed("run", FILES, dtype=torch.bfloat16)
    assert 0 < numpy.abs(found - EXPECTED).sum() < 0.05 * numpy.abs(EXPECTED).sum()


class Embedded(torch.utils.data.Dataset):
    def __len__(self):
        return 3 * len(FILES)

    def __getitem__(self, number):
        return m2t.embed("run", m2t.load_image(FILES[number % len(FILES)]))[0]


def threads_and_workers_get_their_own_results():
    before = residents("embed")
    with ThreadPoolExecutor(3) as threads:
        # The worker is forked while these threads are in their calls.
        rows = threads.map(Embedded().__getitem__, range(10 * len(FILES)))
        loader = torch.utils.data.DataLoader(Embedded(), num_workers=1, multiprocessing_context="fork", timeout=300)
        assert_close(torch.cat(list(loader)), numpy.tile(EXPECTED, (3, 1)))
        assert_close(list(rows), numpy.tile(EXPECTED, (10, 1)))
    assert set(before) <= set(residents("embed"))
    wait_until_only([pid for pid in residents("embed") + residents("decoder") if is_own(pid)])


def is_own(pid):
    return any(str(pid) in file.read_text().split() for file in Path("/proc/self/task").glob("*/children"))


def a_killed_program_is_replaced():
    def killing():
        for number in range(70):
            if number == 66:
                for pid in residents("embed") + residents("decoder"):
                    os.kill(pid, signal.SIGKILL)
            yield m2t.load_image(FILES[number % len(FILES)])

    assert_close(m2t.embed("run", killing()), EXPECTED[numpy.arange(70) % len(FILES)])


def a_newer_checkpoint_and_a_replaced_file_are_noticed():
    m2t.Run("run").export("encoder.pth")
    assert_close(m2t.embed("encoder.pth", FILES), EXPECTED)

    shutil.move("newest", NEWEST)
    newer = m2t.embed("run", FILES)
    assert not numpy.allclose(newer, EXPECTED, rtol=1e-4, atol=1e-5)
    m2t.Run("run").export("encoder.pth")
    assert_close(m2t.embed("encoder.pth", FILES), newer)


def no_program_outlives_a_killed_owner():
    before = residents("embed") + residents("decoder")
    script = f"import m2t, os; m2t.embed('run', m2t.load_image('{FILES[0]}')); os.kill(os.getpid(), 9)"
    assert subprocess.run([sys.executable, "-W", "ignore", "-c", script], check=False).returncode == -9
    wait_until_only(before)


if __name__ == "__main__":
    NEWEST = max(Path("run/checkpoints").glob("step-*"))
    shutil.move(NEWEST, "newest")

    Path("lossless/all").mkdir(parents=True)
    FILES = [f"lossless/all/{number}.tif" for number in range(6)]
    for file, source in zip(FILES, sorted(Path("set/val").rglob("*.jpg"))[::2], strict=False):
        Image.open(source).resize((50, 40)).save(file)
    shell("m2t features run --data=lossless --to=expected.npy")
    EXPECTED = numpy.load("expected.npy")

    every_form_of_an_image_has_the_features_of_its_file()
    an_image_has_one_row_in_any_form_order_and_company()
    an_ambiguous_range_or_layout_is_refused()
    sixteen_bits_round_the_features()
    patches_and_their_pictures_cover_the_whole_image()
    threads_and_workers_get_their_own_results()
    a_killed_program_is_replaced()
    no_program_outlives_a_killed_owner()
    a_newer_checkpoint_and_a_replaced_file_are_noticed()
