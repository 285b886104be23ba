"""A TIFF movie gives the same frames in every form, with the values of its pages as still images."""

import numpy as np
import pytest
import tifffile
from hypothesis import given, settings, strategies as st
from PIL import Image

from lib.files.images import read_image
from lib.files.stacks import open_stack
from lib.files.videos import open_video
from lib.runtime.errors import InputError
from programs import REPO_ROOT, run_python

MOVIE = np.random.default_rng(0).integers(0, 2**16, (6, 20, 31, 3), np.uint16)
GRAY = MOVIE[..., 0].astype(np.uint8)
PALETTE = 257 * np.random.default_rng(1).integers(0, 256, (3, 256), np.uint16)


def read_movie(path, **options):
    video = open_video(path, **options)
    frames = [frame.colors for frame in video.read_raw()]
    assert len(frames) == len(video)
    return np.stack(frames)


def write_any_form(path, draw):
    """Write a movie in a random form, and return its values (T, H, W, C) and its frames."""
    kind = draw(st.sampled_from(["minisblack", "miniswhite", "palette", "rgb", "channels"]))
    dtype = np.uint8 if kind == "palette" else draw(st.sampled_from([np.uint8, np.uint16, np.float32]))
    values = MOVIE[: draw(st.integers(2, 6)), :5, :7, : 3 if kind in ("rgb", "channels") else 1].astype(dtype)
    if kind == "rgb":
        order = draw(st.sampled_from(["TYXC", "TCYX", "ZTYXC"]))
        options = {"photometric": kind, "planarconfig": "contig" if order[-1] == "C" else "separate"}
    else:
        order = "".join(draw(st.permutations(["T", "Z", "C", *draw(st.sampled_from([["YX"], "YX"]))])))
        options = {"photometric": "minisblack" if kind == "channels" else kind}
    if kind == "palette":
        order, options["colormap"] = "TCYX", PALETTE
    names = order.replace("C", "S") if kind == "rgb" else order
    names = names.translate(str.maketrans("TZ", draw(st.sampled_from(["TZ", "ZT"]))))
    options |= {"metadata": {"axes": names}, "compression": draw(st.sampled_from([None, "lzw", "zlib"]))}
    with tifffile.TiffWriter(
        path, bigtiff=draw(st.booleans()), byteorder=draw(st.sampled_from("<>"))
    ) as file:
        for part in np.array_split(values, draw(st.integers(1, len(values)))):
            file.write(np.einsum(f"ZTYXC->{order}", part[None]), **options)
    return values, (PALETTE.T // 257)[values[..., 0]] if kind == "palette" else values


@pytest.mark.slow
@settings(max_examples=100, derandomize=True, deadline=None, database=None)
@given(data=st.data())
def test_every_form_gives_the_same_frames(tmp_path_factory, data):
    path = tmp_path_factory.mktemp("movie") / "movie.tif"
    values, frames = write_any_form(path, data.draw)
    np.testing.assert_array_equal(read_movie(path), frames)
    np.testing.assert_array_equal(read_movie(path, has_labels=True), values)


@pytest.mark.slow
def test_every_form_is_read_without_imagecodecs(tmp_path):
    pytest.importorskip("rasterio")
    expected = {}

    @settings(max_examples=60, derandomize=True, deadline=None, database=None)
    @given(data=st.data())
    def write(data):
        path = tmp_path / f"{len(expected)}.tif"
        _, expected[path] = write_any_form(path, data.draw)

    write()
    program = """
import sys, pathlib, numpy
sys.modules["imagecodecs"] = None
from lib.files.videos import open_video
for name in sys.argv[1:]:
    numpy.save(name, [frame.colors for frame in open_video(pathlib.Path(name)).read_raw()])
"""
    run_python(["-c", program, *expected], REPO_ROOT)
    for path, frames in expected.items():
        np.testing.assert_array_equal(np.load(f"{path}.npy"), frames)


@pytest.mark.parametrize(
    ("values", "options"),
    [
        (GRAY[..., None], {}),
        (GRAY[:, None], {}),
        (GRAY[:, :, None], {"metadata": {"axes": "TYCX"}}),  # Each row is a page.
        (GRAY, {"imagej": True}),
        (GRAY, {"imagej": True, "truncate": True, "metadata": {"axes": "ZYX"}}),
        (GRAY, {"ome": True, "bigtiff": True, "metadata": {"axes": "ZYX"}}),
        (GRAY[:4], {"photometric": "rgb", "planarconfig": "separate"}),  # a default of tifffile
    ],
)
def test_stacks_without_a_time_axis_serve_as_frames_and_as_depth(tmp_path, values, options):
    path, expected = tmp_path / "movie.tif", GRAY[: len(values), ..., None]
    tifffile.imwrite(path, values, **options)
    np.testing.assert_array_equal(read_movie(path), expected)
    np.testing.assert_array_equal([entry.read() for entry in open_stack(path, None, len(values))], expected)


@pytest.mark.parametrize("mode", ["1", "L", "LA", "P", "PA", "RGBA", "CMYK"])
def test_frames_look_like_their_pages(tmp_path, mode):
    pages = [Image.fromarray(frame.astype(np.uint8)).quantize(50).convert(mode) for frame in MOVIE]
    tags = {274: 3, 262: 0} if mode in "1L" else {274: 3}  # upside down, and 0 is white
    pages[0].save(tmp_path / "movie.tif", save_all=True, append_images=pages[1:], tiffinfo=tags)
    for page, frame in zip(pages, open_video(tmp_path / "movie.tif").read(), strict=True):
        page.save(tmp_path / "page.tif", tiffinfo=tags)
        np.testing.assert_array_equal(frame, read_image(tmp_path / "page.tif"))


def test_pages_of_another_size_are_scaled_and_thumbnails_are_skipped(tmp_path, caplog):
    with tifffile.TiffWriter(tmp_path / "movie.tif") as file:
        for idx, side in enumerate([64, 32, 64, 32], start=1):
            file.write(1000 * idx * np.tri(side, dtype=np.uint16), metadata=None)
        file.write(GRAY[0], subfiletype=1, metadata=None)
    frames, labels = (read_movie(tmp_path / "movie.tif", has_labels=each) for each in (False, True))
    assert frames[:, 63, 0, 0].tolist() == [1000, 2000, 3000, 4000]
    assert np.unique(labels).tolist() == [0, 1000, 2000, 3000, 4000]
    assert caplog.text.count("changes its resolution") == 1


def test_time_and_depth_are_rejected(tmp_path):
    tifffile.imwrite(tmp_path / "a.tif", GRAY.reshape(3, 2, 20, 31), imagej=True, metadata={"axes": "TZYX"})
    with pytest.raises(InputError, match="a.tif has the axes TZYX, with both time and depth"):
        open_video(tmp_path / "a.tif")


@pytest.mark.parametrize(
    "options", [{"metadata": None}, {"imagej": True}, {"imagej": True, "truncate": True}]
)
def test_a_truncated_movie_is_rejected(tmp_path, options):
    path = tmp_path / "movie.tif"
    tifffile.imwrite(path, GRAY, **options)
    path.write_bytes(path.read_bytes()[: GRAY.size // 2])
    with pytest.raises(InputError, match="movie.tif is truncated"):
        open_video(path)


def test_pages_that_form_a_loop_are_rejected(tmp_path):
    path = tmp_path / "movie.tif"
    tifffile.imwrite(path, GRAY, metadata=None)
    content = bytearray(path.read_bytes())
    with tifffile.TiffFile(path) as file:
        end = file.pages.next_page_offset
    content[end : end + 4] = content[4:8]  # The last page points to the first one.
    path.write_bytes(content)
    with pytest.raises(InputError, match="movie.tif is truncated or damaged"):
        open_video(path)
