"""The folders of other tools work as they are, and a label file that cannot be used is named."""

import glob
import json
import re
import zipfile
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from helpers import make_quadrants
from lib.datasets.folder import FolderDataset
from lib.runtime.errors import InputError

IMAGE, _ = make_quadrants()
BOX = np.zeros(IMAGE.shape[:2], np.uint8)
BOX[10:40, 20:60] = 1
CORNERS = [[20, 10], [60, 10], [60, 40], [20, 40], [20, 10]]
FEATURE = {
    "type": "Feature",
    "id": "6f1c0c0e-52f4-4f0b-8a5e-0d6f2b7c9a11",
    "geometry": {"type": "Polygon", "coordinates": [CORNERS]},
    "properties": {"objectType": "annotation", "classification": {"name": "Tumor", "color": [200, 0, 0]}},
}


class Trap:
    """Unpickling this object creates a file."""

    def __reduce__(self):
        return Path.touch, (Path("unpickled"),)


@pytest.fixture(autouse=True)
def _in_folder_with_images(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "ab":
        Image.fromarray(IMAGE).save(f"{name}.tif")


def write_labels(name):
    """Write the box in the format of the file extension."""
    if name.endswith(".json"):
        Path(name).write_text(json.dumps({"shapes": [{"points": CORNERS}], "imagePath": "a.tif"}))
    else:
        Image.fromarray(BOX).save(name)


def write_unreadable(name):
    Path(name).parent.mkdir(exist_ok=True)
    if name.endswith(".npy"):
        np.save(name, {"masks": Trap()})
    elif name.endswith(".zip"):
        with zipfile.ZipFile(name, "w") as archive:
            archive.writestr("0001-0002.roi", "Iout")
    else:
        Path(name).write_text("{}")


def read_folder(**options):
    return {image.name: image.annotations[0].tolist() for image in FolderDataset(Path(), **options)}


def test_cellpose_masks_are_read_and_its_pickles_are_not():
    for name in "ab":
        write_labels(f"{name}_masks.tif")
        write_unreadable(f"{name}_seg.npy")
    assert read_folder() == dict.fromkeys("ab", BOX.tolist())
    assert not Path("unpickled").exists()


@pytest.mark.parametrize("is_collection", [True, False])
def test_geojson_of_qupath_is_found_next_to_the_images(is_collection):
    pytest.importorskip("pyogrio")
    pytest.importorskip("rasterio")
    for name, features in {"a": [FEATURE], "b": []}.items():
        content = {"type": "FeatureCollection", "features": features} if is_collection else features
        Path(f"{name}.geojson").write_text(json.dumps(content))
    assert read_folder() == {"a": BOX.tolist()}

    Image.fromarray(2 * BOX).save("a.png")  # A mask takes precedence over polygons.
    assert read_folder() == {"a": (2 * BOX).tolist()}


@pytest.mark.parametrize(
    ("name", "sources"),
    [
        ("a_seg.npy", []),
        ("a_seg.npy", ["{name}_seg.npy"]),
        ("a_Labels.h5", []),
        ("a_Labels.h5", ["{name}_Labels.h5"]),
        ("masks/a.nii.gz", ["masks"]),
        ("a.json", []),
        ("a.gpkg", []),
        ("RoiSet.zip", []),
    ],
)
def test_an_unreadable_file_is_named_and_not_called_missing(name, sources):
    write_unreadable(name)
    with pytest.raises(InputError, match=f"cannot be used: .*{re.escape(name)} "):
        read_folder(label_sources=sources)
    assert not Path("unpickled").exists()


def test_an_unreadable_file_among_readable_ones_is_named(caplog):
    write_labels("a.png")
    write_unreadable("b.mat")
    assert list(read_folder()) == ["a"]
    assert "b.mat has an unsupported format" in caplog.text
    assert "without ground truth" not in caplog.text


def test_a_world_file_is_not_taken_for_labels():
    Path("a.tfw").write_text("1\n0\n0\n-1\n0\n0\n")
    with pytest.raises(InputError, match=r"have no labels, .*expected a\.png or"):
        read_folder()


@pytest.mark.parametrize(
    "names",
    [
        ("a.json", "a (1).json"),
        ("a(1).json", "a(2).json"),
        ("a.png", "a (1).png"),
        ("a_mask.png", "a_mask - Copy.png"),
    ],
)
def test_a_second_download_is_rejected_unless_it_is_equal(names):
    for name in names:
        write_labels(name)
    read_folder()
    (second,) = Path().rglob(glob.escape(names[1]))
    second.write_bytes(second.read_bytes() + b" ")
    with pytest.raises(InputError, match="exists twice") as error:
        read_folder()
    assert all(name in str(error.value) for name in names)
    assert FolderDataset(
        second.parent, label_sources=[second.name.replace("a", "{name}", 1)]
    ).label_files == [[second]]


def test_images_that_are_numbered_like_copies_are_not_duplicates(caplog):
    for name in ("a", "a (1)", "a (2)"):
        Image.fromarray(IMAGE).save(f"{name}.tif")
        write_labels(f"{name}.png")
    assert sorted(read_folder()) == ["a", "a (1)", "a (2)"]
    assert "exists twice" not in caplog.text
