"""Measurements in files of every kind: each number is read as its instrument wrote it."""

import cv2
import h5py
import imagecodecs
import numpy as np
import pytest
import rasterio
import scipy.io
import tifffile

from helpers import show_file, write_geotiff
from lib.datasets.channels import find_channels
from lib.files.images import read_image, read_mask
from lib.files.values import read_values
from lib.runtime.errors import InputError

SHAPE = (20, 31)
DEPTH = np.random.default_rng(0).integers(1, 500, SHAPE).astype(np.uint16)  # needs 9 bits
SIGNED = DEPTH.astype(np.int16) - 300


def write_pgm(path, values, largest):
    path.write_bytes(b"P5\n31 20\n%d\n" % largest + values.astype(">u2" if largest > 255 else "u1").tobytes())


def write_hdf5(path, **arrays):
    with h5py.File(path, "w") as file:
        for name, values in arrays.items():
            file.create_dataset(f"scene/{name}", data=values)


FORMATS = {
    "PGM": ("a.pgm", lambda path: write_pgm(path, DEPTH, 500)),
    "PNG": ("a.png", lambda path: cv2.imwrite(str(path), DEPTH)),
    "JPEG 2000": (
        "a.jp2",
        lambda path: path.write_bytes(imagecodecs.jpeg2k_encode(DEPTH, bitspersample=12, level=0)),
    ),
    "signed JPEG 2000": ("a.jp2", lambda path: path.write_bytes(imagecodecs.jpeg2k_encode(SIGNED, level=0))),
    "9 bits": ("a.tif", lambda path: write_geotiff(path, DEPTH[..., None], nbits=9)),
    "0 is white": ("a.tif", lambda path: tifffile.imwrite(path, DEPTH, photometric="miniswhite")),
    "negative": ("a.tif", lambda path: tifffile.imwrite(path, DEPTH.astype(np.int32) - 300)),
    "negative floats": ("a.tif", lambda path: tifffile.imwrite(path, DEPTH.astype(np.float32) - 300)),
    "MATLAB 5": (
        "a.mat",
        lambda path: scipy.io.savemat(path, {"depth": DEPTH, "unit": "mm", "focal_length": 525.0}),
    ),
    "MATLAB 7.3": ("a.mat", lambda path: write_hdf5(path, depth=DEPTH.T)),
    "HDF5": ("a.h5", lambda path: write_hdf5(path, depth=DEPTH, focal_length=525.0)),
    "NumPy": ("a.npz", lambda path: np.savez(path, depth=DEPTH.astype(np.float16))),
    "axes of length 1": ("a.npy", lambda path: np.save(path, DEPTH[None, None].astype(np.int64))),
}


@pytest.mark.parametrize(("name", "write"), FORMATS.values(), ids=FORMATS)
def test_numbers_are_kept(tmp_path, name, write):
    write(tmp_path / name)
    values = read_values(tmp_path / name)
    np.testing.assert_array_equal(values[..., 0] - values[0, 0], DEPTH - np.float32(DEPTH[0, 0]))
    assert (values.shape, values.dtype) == ((*SHAPE, 1), np.float32)
    if name == "a.pgm":  # with small numbers, too
        write_pgm(tmp_path / name, DEPTH % 100, 100)
        np.testing.assert_array_equal(read_values(tmp_path / name)[..., 0], DEPTH % 100)
        np.testing.assert_array_equal(read_image(tmp_path / name)[..., 0], np.rint(DEPTH % 100 * 2.55))


def test_marks_of_missing_pixels(tmp_path):
    is_known = np.random.default_rng(1).random(SHAPE) < 0.7
    opacity = np.where(is_known, 65_535, 0).astype(np.uint16)
    (tmp_path / "grey.png").write_bytes(imagecodecs.png_encode(np.dstack([DEPTH, opacity])))
    cv2.imwrite(str(tmp_path / "rgb.png"), np.dstack([DEPTH, DEPTH, DEPTH, opacity]))
    tifffile.imwrite(
        tmp_path / "opacity.tif", np.dstack([DEPTH, opacity]), photometric="minisblack", extrasamples=[2]
    )
    np.savez(tmp_path / "masked.npz", data=DEPTH, mask=~is_known)
    write_hdf5(tmp_path / "netcdf.h5", depth=np.where(is_known, DEPTH, 0))
    with h5py.File(tmp_path / "netcdf.h5", "r+") as file:
        file["scene/depth"].attrs["_FillValue"] = 0
    write_geotiff(tmp_path / "nodata.tif", np.where(is_known, DEPTH, 0)[..., None], nodata=0)
    for is_inside in (True, False):  # a file beside the image holds the mask, or the image itself
        with rasterio.Env(GDAL_TIFF_INTERNAL_MASK=is_inside):
            write_geotiff(tmp_path / f"mask_{is_inside}.tif", DEPTH[..., None])
            with rasterio.open(tmp_path / f"mask_{is_inside}.tif", "r+") as file:
                file.write_mask(is_known)
    expected = np.where(is_known, DEPTH, np.float32(np.nan))
    files = [file for file in tmp_path.iterdir() if file.suffix != ".msk"]
    assert len(files) == 8
    for file in files:
        values = read_values(file)
        np.testing.assert_array_equal(values[..., 0], expected, err_msg=file.name)
        assert values.shape[2] == (4 if file.name == "rgb.png" else 1)


def test_exr(tmp_path):
    """Also a region, which lies at its place in the picture."""
    openexr = pytest.importorskip("OpenEXR", reason="needs OpenEXR")
    header = {"compression": openexr.ZIP_COMPRESSION, "type": openexr.scanlineimage}
    depth = {"Z": DEPTH.astype(np.float32)}
    openexr.File(dict(header), depth).write(str(tmp_path / "a.exr"))
    np.testing.assert_array_equal(read_values(tmp_path / "a.exr")[..., 0], DEPTH)
    region = {**header, "displayWindow": (np.array([10, 0], np.int32), np.array([49, 29], np.int32))}
    region["dataWindow"] = np.array([5, 4], np.int32), np.array([35, 23], np.int32)  # a part lies beyond
    openexr.File(region, depth).write(str(tmp_path / "a.exr"))
    expected = np.full((30, 40), np.float32(np.nan))
    expected[4:24, :26] = DEPTH[:, 5:]
    np.testing.assert_array_equal(read_values(tmp_path / "a.exr")[..., 0], expected)
    parts = [openexr.Part(dict(header), depth, name) for name in ("left", "right")]
    openexr.File(parts).write(str(tmp_path / "a.exr"))
    with pytest.raises(InputError, match=r"several arrays \(left\.Z, right\.Z\); .* as in a\.exr:left\.Z"):
        read_values(tmp_path / "a.exr")
    colors = {"RGBA": np.ones((*SHAPE, 4), np.float32)}
    openexr.File(dict(header), colors | depth).write(str(tmp_path / "a.exr"))
    np.testing.assert_array_equal(read_values(tmp_path / "a.exr")[..., 0], DEPTH)


def test_text_and_cells_of_matlab_are_no_arrays(tmp_path):
    """As MATLAB 7.3 stores them: text as numbers, and what a cell holds in a group beside it."""
    path, text = tmp_path / "a.mat", np.frombuffer(b"cat.jpg", np.uint8)[:, None]
    write_hdf5(path, depth=DEPTH.T, name=text)
    with h5py.File(path, "r+") as file:
        file["#refs#/a"] = DEPTH
        for name, kind in (("depth", "uint16"), ("name", "char")):
            file[f"scene/{name}"].attrs["MATLAB_class"] = np.bytes_(kind)
    np.testing.assert_array_equal(read_values(path)[..., 0], DEPTH)


@pytest.mark.parametrize(
    ("name", "others"),
    [
        ("values", {"K": np.eye(3), "poses": np.ones((9, 4, 4))}),
        ("depth", {"conf": SIGNED, "depth_conf": SIGNED}),
        ("pred_disparity", {"image": np.ones((*SHAPE, 3)), "disparity_mask": SIGNED}),
    ],
)
def test_depth_is_selected_among_other_arrays(tmp_path, name, others):
    np.savez(tmp_path / "a.npz", **others, **{name: DEPTH})
    np.testing.assert_array_equal(read_values(tmp_path / "a.npz")[..., 0], DEPTH)


def test_array_is_selected_by_name(tmp_path):
    path = tmp_path / "a.npz"
    np.savez(path, left=DEPTH, right=SIGNED)
    with pytest.raises(InputError, match=r"select one by adding its name to the path, as in a\.npz:left"):
        read_values(path)
    with pytest.raises(InputError, match=r"a\.npz has no array up; choose one of left, right"):
        read_values(path, "up")
    (tmp_path / "images").mkdir()
    for source in (f"{path}:right", f"{tmp_path}:right", f"{tmp_path}/{{name}}.npz:right"):
        (extra,) = find_channels([tmp_path / "images/a.jpg"], [source])
        np.testing.assert_array_equal(extra.read(SHAPE)[..., 0], SIGNED)


@pytest.mark.parametrize("n_bits", [9, 12, 15])
@pytest.mark.parametrize("kind", ["pgm", "jp2", "tif", "geotiff", "white is 0"])
def test_pictures_of_9_to_15_bits(tmp_path, kind, n_bits):
    white = 2**n_bits - 1
    values = np.linspace(0, white, 620).round().astype(np.uint16).reshape(SHAPE)
    path = tmp_path / f"a.{kind if kind in ('pgm', 'jp2') else 'tif'}"
    if kind == "pgm":
        write_pgm(path, values, white)
    elif kind == "jp2":
        path.write_bytes(imagecodecs.jpeg2k_encode(values, bitspersample=n_bits, level=0))
    else:
        place = {"crs": "EPSG:32632"} if kind == "geotiff" else {}
        photometric = "miniswhite" if kind == "white is 0" else "minisblack"
        write_geotiff(path, values[..., None], nbits=n_bits, photometric=photometric, **place)
    for value_range, top in ((None, white), ((0, white // 2), white // 2)):
        expected = np.rint(255 * np.minimum(values / top, 1))
        expected = 255 - expected if kind == "white is 0" else expected
        found = show_file(path, value_range=value_range)[..., 0]
        np.testing.assert_allclose(found, expected, atol=1)


@pytest.mark.parametrize("dtype", [np.uint8, np.uint16])
@pytest.mark.parametrize("place", [{}, {"crs": "EPSG:32632"}])
def test_masks_in_which_0_is_white(tmp_path, dtype, place):
    is_black = np.arange(31) < 12
    values = np.tile(np.where(is_black, np.iinfo(dtype).max, 0), (20, 1)).astype(dtype)
    write_geotiff(tmp_path / "a.tif", values[..., None], photometric="miniswhite", **place)
    np.testing.assert_array_equal(read_mask(tmp_path / "a.tif"), np.tile(~is_black, (20, 1)))
