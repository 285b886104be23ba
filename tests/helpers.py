"""Helpers for several tests: small images, videos and failures."""

import struct
import zlib
from contextlib import contextmanager
from fractions import Fraction
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from scipy.io import savemat
from scipy.ndimage import gaussian_filter

from lib import cli
from lib.datasets.davis import read_split
from lib.files.gdal import import_rasterio
from lib.files.images import ImageReader
from lib.files.pairing.sequences import list_in_order
from lib.pipeline.preprocessing.in_memory import accept_image
from lib.pipeline.preprocessing.scaling import show_image
from scenes import move_disks

# (shape of an image, number of superpixels), with edge cases of the grid.
SHAPES_AND_COUNTS = [
    ((20, 31), 12),  # cells of unequal size
    ((20, 31), 1),
    ((20, 31), 620),  # one pixel a cell
    ((31, 20), 50),  # portrait
    ((3, 40), 5),  # lower than a cell row would be
    ((17, 1), 4),
    ((1, 23), 23),
    ((1, 1), 1),
]


QUADRANT_COLORS = np.array([[220, 40, 40], [40, 200, 60], [50, 60, 210], [230, 220, 60]], np.uint8)


def make_quadrants(height=60, width=92, *, seed=0):
    """Return an image of four slightly noisy coloured quadrants, and its labels."""
    row, col = np.mgrid[:height, :width]
    labels = (2 * (row >= height // 2) + (col >= width // 2)).astype(np.int32)
    noise = np.random.default_rng(seed).integers(-10, 11, (height, width, 3))
    image_rgb = np.clip(QUADRANT_COLORS[labels].astype(int) + noise, 0, 255).astype(np.uint8)
    return image_rgb, labels


def to_rgb_array(image, value_range=None):
    """Return an image in memory as the results of a segmenter show it."""
    return show_image(accept_image(image, value_range), value_range)


def show_file(path, value_range=None, bands=None):
    """Return an image file as the results of a script with these options show it."""
    return show_image(ImageReader(value_range, bands).read(path), value_range)


def agreement(labels, expected):
    """Return the share of pixels in the same region of two label maps, whatever the regions' numbers."""
    pairs, counts = np.unique(np.stack([labels.ravel(), expected.ravel()]), axis=1, return_counts=True)
    shares = []
    for side in pairs:
        largest = np.zeros(side.max() + 2)
        np.maximum.at(largest, side + 1, counts)  # number -1 is outside the mask
        shares.append(largest.sum() / labels.size)
    return min(shares)


@contextmanager
def full_disk(n_bytes):
    """Limit the size of files, as a full disk would."""
    resource = pytest.importorskip("resource")
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (n_bytes, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def write_annotations(path: Path, annotations, *, is_compressed=False):
    """Write a .mat file in the layout of BSDS500, where all files are compressed."""
    cells = np.empty((1, len(annotations)), dtype=object)
    for idx, annotation in enumerate(annotations):
        cells[0, idx] = {"Segmentation": annotation.astype(np.uint16), "Boundaries": annotation > 1}
    savemat(path, {"groundTruth": cells}, do_compression=is_compressed)


def write_geotiff(path, values, *, roles=None, mask=None, **options):
    """Write values (H, W, bands) with rasterio; `roles` are names of colours, `mask` is (H, W) bool."""
    rasterio = import_rasterio()
    height, width, count = values.shape
    options = {"driver": "GTiff", "dtype": values.dtype, **options}
    with rasterio.open(path, "w", height=height, width=width, count=count, **options) as file:
        file.write(np.moveaxis(values, 2, 0))
        if roles:
            file.colorinterp = [rasterio.enums.ColorInterp[role] for role in roles]
        if mask is not None:
            file.write_mask(mask)


def fails_with(main, argv, capsys):
    """Run a script that must fail on bad input; return its one error line."""
    with pytest.raises(SystemExit) as caught:
        cli.run(lambda: main(argv))
    assert caught.value.code == 2
    error = capsys.readouterr().err
    assert error.count("\n") == 1
    return error


HEIGHT, WIDTH = 210, 260  # of frames with known motion
INSIDE = np.s_[20:-20, 20:-20]  # excludes what enters or leaves the frame


def make_texture(height=HEIGHT, width=WIDTH, *, seed=0):
    """Return smooth random patches, (H, W) float, 0 to 255."""
    texture = gaussian_filter(np.random.default_rng(seed).normal(size=(height, width)), 2)
    return 255 * (texture - texture.min()) / np.ptp(texture)


def translated_frames(n_frames, dy, dx):
    """Return frames (H, W, 3) uint8 of smooth random patches, each moved by (dy, dx) against the last."""
    texture = gaussian_filter(np.random.default_rng(0).normal(size=(HEIGHT + 40, WIDTH + 40)), 2)
    texture = 255 * (texture - texture.min()) / np.ptp(texture)
    frames = []
    for idx in range(n_frames):
        top, left = 20 - idx * dy, 20 - idx * dx
        frames.append(np.repeat(texture[top : top + HEIGHT, left : left + WIDTH, None], 3, axis=2))
    return [frame.round().astype(np.uint8) for frame in frames]


def write_frames(folder, frames):
    folder.mkdir(exist_ok=True)
    for idx, frame in enumerate(frames):
        Image.fromarray(frame).save(folder / f"{idx}.png")
    return list_in_order(folder, (".png",))


def write_video(
    av,
    path,
    values,
    *,
    times=None,
    rate=24,
    shape=(64, 96),
    colorspace=None,
    pixel_aspect=1,
    title="",
    codec="libx264",
):
    """Write frames, each of one grey or colour or a picture, with times in frames of `rate`."""
    with av.open(str(path), "w") as container:
        stream = container.add_stream(codec, rate=rate, options={"crf": "5"})
        codec, matrix = stream.codec_context, "ITU709" if colorspace == 1 else "ITU601"
        codec.height, codec.width, codec.pix_fmt = *shape, "yuv420p"
        codec.colorspace, codec.sample_aspect_ratio = colorspace or 2, Fraction(pixel_aspect)
        container.metadata["title"] = title
        for time, value in zip(times or range(len(values)), values, strict=True):
            pixels = np.ascontiguousarray(np.broadcast_to(np.uint8(value), (*shape, 3)))
            frame = av.VideoFrame.from_ndarray(pixels, format="rgb24")
            frame = frame.reformat(format="yuv420p", dst_colorspace=matrix)
            frame.pts, frame.time_base = time, 1 / Fraction(rate)
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    return path


def write_flo(path, flow):
    """Write (dy, dx) in the Middlebury format."""
    height, width, _ = flow.shape
    header = np.float32(202021.25).tobytes() + np.array([width, height], dtype="<i4").tobytes()
    path.write_bytes(header + flow[..., ::-1].astype("<f4").tobytes())


def insert_png_chunk(path, kind, data, *, before=b"IDAT"):
    """Insert a chunk into a PNG file."""
    content = path.read_bytes()
    at = content.index(before) - 4
    chunk = struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))
    path.write_bytes(content[:at] + chunk + content[at:])


def write_davis_splits(folder):
    """Write a DAVIS 2017 with one training and one validation video, which have two objects."""
    frames, labels = move_disks([[(row, 20 + 3 * idx) for idx in range(12)] for row in (18, 50)], (68, 96))
    root, videos = folder / "DAVIS", [read_split(split)[0] for split in ("train", "val")]
    for folder in ("JPEGImages", "Annotations", "ImageSets"):
        (root / folder / "480p").mkdir(parents=True)
    for video in videos:
        for file in write_frames(root / "JPEGImages/480p" / video, frames):
            file.rename(file.with_suffix(".jpg"))
        write_frames(root / "Annotations/480p" / video, labels)
    (root / "ImageSets/480p/train.txt").write_text("\n".join(videos))
