"""Extra channels of images in files beside them: every format, and every way to name them."""

import shlex
from pathlib import Path

import numpy as np
import pytest
import tifffile
from PIL import Image

from helpers import write_video
from lib.datasets.channels import (
    ChannelFiles,
    find_channels,
    find_frame_channels,
    match_channels,
)
from lib.datasets.constraints import find_known_in_frames, read_inside
from lib.datasets.folder import FolderDataset
from lib.datasets.sources import measure_channels
from lib.files.ground_truth.label_maps import LabelMapFile
from lib.files.pairing.candidates import leave_out_files
from lib.runtime.errors import InputError
from lib.runtime.notices import logged

SHAPE = (20, 31)
VALUES = np.random.default_rng(0).integers(1, 5000, SHAPE).astype(np.uint16)


@pytest.fixture
def photos(tmp_path):
    """Three photos by name."""
    (tmp_path / "photos").mkdir()
    images = {tmp_path / f"photos/{name}.jpg": name for name in ("a", "b", "c")}
    for path in images:
        Image.new("RGB", SHAPE[::-1]).save(path)
    return images


def write(path, values):
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".npy":
        np.save(path, values)
    elif path.suffix == ".npz":
        np.savez(path, depth=values)
    elif path.suffix in (".png", ".jpg"):
        Image.fromarray(values).save(path)
    else:
        tifffile.imwrite(
            path, values, photometric="minisblack", planarconfig="contig" if values.ndim > 2 else None
        )
    return path


def test_pixels_without_a_measurement(tmp_path):
    values = VALUES.astype(np.float32)
    values[0, :4] = np.nan, np.inf, -9999, 0
    path = tmp_path / "a.tif"
    tifffile.imwrite(path, values, extratags=[(42113, "s", 0, "-9999", True)])  # GDAL's nodata
    read = ChannelFiles(path, [path], missing=0).read(SHAPE)
    assert np.isnan(read).sum() == np.isnan(read[0, :4]).sum() == 4
    mean, std = measure_channels([ChannelFiles(path, [path], missing=0)])
    known = values.ravel()[4:]
    assert (mean, std) == ([pytest.approx(known.mean())], [pytest.approx(known.std(), rel=1e-5)])


def test_sizes_that_differ_by_a_whole_factor(tmp_path, caplog):
    large = VALUES.repeat(3, axis=0).repeat(3, axis=1).astype(np.float32)
    large[0, 0] = np.nan  # the other eight pixels count
    for values in (large, VALUES[::2, :30:2], VALUES):
        extra = ChannelFiles(tmp_path / "a.jpg", [write(tmp_path / "a.npy", values)])
        shape = SHAPE if values is large else (20, 30) if values.shape == (10, 15) else (40, 62)
        read = extra.read(shape)[..., 0]
        expected = VALUES if values is large else values.repeat(2, axis=0).repeat(2, axis=1)
        np.testing.assert_allclose(read, expected, rtol=1e-6)
    assert "a.npy is 93x60, and is resized to the 31x20 of its image" in caplog.text


@pytest.mark.parametrize("n_leading", [0, 1, 3])
def test_depth_of_a_phone_is_smaller_by_a_fractional_factor(tmp_path, n_leading):
    depth = np.full((24, 32), 2.0)
    depth[:, 16:], depth[:8] = 5, 0
    file = write(tmp_path / "a.npy", np.stack(n_leading * [depth]) if n_leading else depth)
    expected = np.full((180, 240, 1), 2.0)
    expected[:, 120:], expected[:60] = 5, np.nan
    np.testing.assert_array_equal(
        ChannelFiles(tmp_path / "a.jpg", [file], missing=0).read((180, 240)), expected
    )


def test_further_bands_of_the_image(tmp_path):
    path = tmp_path / "a.tif"
    tifffile.imwrite(path, np.dstack([VALUES, VALUES, VALUES, VALUES // 2, VALUES // 3]), photometric="rgb")
    read = ChannelFiles(path, [], bands=(5, 4)).read(SHAPE)
    np.testing.assert_array_equal(read, np.dstack([VALUES // 3, VALUES // 2]))
    with pytest.raises(InputError, match=r"a\.tif has only 5 bands, so there is no band 6 of `extra_bands`"):
        ChannelFiles(path, [], bands=(6,)).read(SHAPE)


def test_files_are_found_by_name(photos, tmp_path):
    for name, suffix in (("a", ".npy"), ("b", ".png"), ("c", ".tif")):
        write(tmp_path / f"depth [mm]/{name}{suffix}", VALUES)
        write(tmp_path / f"photos/{name}_heat{suffix}", VALUES)
    write(tmp_path / "photos/a.png", VALUES)  # a label map
    found = find_channels(photos, [f"{tmp_path}/depth [mm]/{{name}}", f"{tmp_path}/photos/{{name}}_heat"])
    assert [[file.name for file in extra.files] for extra in found] == [
        ["a.npy", "a_heat.npy"],
        ["b.png", "b_heat.png"],
        ["c.tif", "c_heat.tif"],
    ]
    single = find_channels(dict(list(photos.items())[:1]), [f"{tmp_path}/depth [mm]/b.png"])
    assert single[0].files == [tmp_path / "depth [mm]/b.png"]


def test_folders_tell_photos_of_one_name_apart(tmp_path, caplog):
    logged.clear()
    images, depth = {}, tmp_path / "depth"
    for folder in ("day", "night"):
        (tmp_path / "data" / folder).mkdir(parents=True)
        images[tmp_path / "data" / folder / "0.jpg"] = "0"
        (depth / folder).mkdir(parents=True)
        write(depth / folder / "0.npy", VALUES)
    found = find_channels(images, [str(depth)])
    assert [extra.files for extra in found] == [[depth / "day/0.npy"], [depth / "night/0.npy"]]
    assert not caplog.messages
    write(depth / "0.npy", VALUES)
    (depth / "night/0.npy").unlink()
    (depth / "day/0.npy").unlink()
    with pytest.raises(InputError, match=r"0\.npy matches both .*day.* and .*night"):
        find_channels(images, [str(depth)])


def test_channels_in_front_of_the_pixels(tmp_path):
    values = np.stack([VALUES, VALUES // 2])
    extra = ChannelFiles(tmp_path / "a.jpg", [write(tmp_path / "a.npy", values)])
    np.testing.assert_array_equal(extra.read(SHAPE), np.moveaxis(values, 0, 2))


@pytest.mark.parametrize("marker", [0, 65_535])
@pytest.mark.parametrize("name", ["a.png", "a.npy"])
def test_thin_areas_of_a_marker_are_holes_unless_another_marker_is_stated(tmp_path, name, marker):
    rows, cols = np.indices((80, 120))
    is_thin = (rows > 40) & (cols == 61)
    depth = np.uint16(np.where((rows < 20) | is_thin, marker, 800 + cols))
    np.save(tmp_path / name, depth) if name.endswith("npy") else Image.fromarray(depth).save(tmp_path / name)
    guessed, stated, absent = (
        ChannelFiles(tmp_path / "a.jpg", [tmp_path / name], missing=each) for each in (None, marker, -1)
    )
    np.testing.assert_array_equal(np.isnan(guessed.read(depth.shape)[..., 0]), is_thin)
    np.testing.assert_array_equal(np.isnan(stated.read(depth.shape)[..., 0]), depth == marker)
    np.testing.assert_array_equal(absent.read(depth.shape)[..., 0], depth)
    # Downsampling does not blend the holes with their surroundings.
    np.testing.assert_allclose(guessed.read((40, 60))[30, 30], 860)


def test_channels_lie_beside_their_photos(photos, tmp_path):
    folder = tmp_path / "photos"
    odd_photos = [folder / "a_door.jpg", folder / "old_d.jpg"]  # which hold, or have, the ending of depth
    for photo in odd_photos:
        Image.new("RGB", SHAPE[::-1]).save(photo)
    for name in photos.values():
        write(folder / f"{name}_d.png", VALUES)
    left = leave_out_files(folder.iterdir(), [f"{folder}/{{name}}_d"], [folder])
    assert set(left) == {*photos, *odd_photos}
    plain = [write(folder / f"{name}.png", VALUES) for name in photos.values()]
    extras = find_channels(photos, [f"{folder}/{{name}}.png"])  # not a label map, as it is named
    assert [extra.files for extra in extras] == [[file] for file in plain]


def test_depth_and_mask_of_a_photo_that_exif_turns(tmp_path):
    exif = Image.Exif()
    exif[0x112] = 6  # a quarter turn to the right
    Image.new("RGB", SHAPE[::-1]).save(tmp_path / "a.jpg", exif=exif)
    extra = ChannelFiles(tmp_path / "a.jpg", [write(tmp_path / "a.npy", VALUES)])
    np.testing.assert_array_equal(extra.read(SHAPE[::-1])[..., 0], np.rot90(VALUES, -1))
    mask = write(tmp_path / "mask.png", np.uint8(VALUES > 2000))
    np.testing.assert_array_equal(
        read_inside([LabelMapFile(mask)], VALUES.shape[::-1], extra.image), np.rot90(VALUES > 2000, -1)
    )


def test_a_frame_without_depth_counts_as_the_mean(photos, tmp_path, caplog):
    for name in photos.values():
        write(tmp_path / f"depth/{name}.npy", VALUES * (name != "b"))
    extras = find_channels(photos, [str(tmp_path / "depth")], missing=0)
    assert measure_channels(extras) == ([pytest.approx(VALUES.mean())], [pytest.approx(VALUES.std())])
    assert "b.npy has no valid values" in caplog.text
    with pytest.raises(InputError, match="have a channel without valid values"):
        measure_channels(extras[1:2])


def test_files_that_do_not_fit(photos, tmp_path):
    depth, first = tmp_path / "depth", next(iter(photos))
    write(depth / "z.npy", VALUES)
    with pytest.raises(
        InputError, match=r"3 of 3 images have no extra channels, such as .*a.jpg; expected .*depth/a.png or "
    ):
        find_channels(photos, [str(depth)])
    write(depth / "a.npy", VALUES)
    with pytest.raises(InputError, match=r"a\.npy is a single file .*, but 3 frames need one map each"):
        find_channels(photos, [str(depth / "a.npy")])
    with pytest.raises(InputError, match=r"no file or folder of extra channels .*dept; did you mean .*depth"):
        find_channels(photos, [str(tmp_path / "dept")])
    (depth / "b.raw").write_bytes(bytes(99))
    (depth / "a.json").touch()  # a note
    found = find_channels(dict(list(photos.items())[:2]), [str(depth)])
    assert [extra.files for extra in found] == [[depth / "a.npy"], [depth / "b.raw"]]
    with pytest.raises(InputError, match=r"b\.raw is not a readable image"):
        found[1].read(SHAPE)
    (depth / "b.raw").unlink()
    write(depth / "a.tif", VALUES)
    with pytest.raises(
        InputError, match=r"several files match a\.jpg; choose: `extra` .*a?depth/\{name\}\.npy"
    ):
        find_channels({first: "a"}, [str(depth)])


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (VALUES[:7], r"b\.npy is 31x7, but the image is 31x20, which is another aspect ratio"),
        (np.dstack([VALUES, VALUES]), r"extra channels of .*b\.npy: found 2, but .*a\.jpg has 1"),
        (np.array(["x"]), r"b\.npy must contain a numeric array"),
    ],
    ids=["size", "number of channels", "text"],
)
def test_values_that_cannot_be_used(values, message, photos, tmp_path):
    files = {"a": write(tmp_path / "a.npy", VALUES), "b": write(tmp_path / "b.npy", values)}
    extras = [ChannelFiles(image, [files[name]]) for image, name in photos.items() if name in files]
    with pytest.raises(InputError, match=message):
        measure_channels(extras)


RAMP = np.add.outer(np.arange(60), np.arange(93)).astype(np.uint8)


@pytest.mark.parametrize("name", ["RGB.png", "RGBA.png", "P.png", "RGB.jpg", "RGB.webp", "RGB.tif"])
def test_gray_in_equal_channels_is_one_channel(tmp_path, name):
    file = tmp_path / name
    Image.fromarray(RAMP).convert(file.stem).save(file)
    read = ChannelFiles(tmp_path / "a.jpg", [file]).read(RAMP.shape)
    assert read.shape == (*RAMP.shape, 1)
    np.testing.assert_allclose(read[..., 0], RAMP, atol=0 if file.suffix in (".png", ".tif") else 5)


def test_checkpoint_trained_on_equal_channels_gets_all_of_them(tmp_path):
    files = [write(tmp_path / "depth.png", np.dstack(3 * [RAMP])), write(tmp_path / "heat.png", RAMP // 2)]
    extras = [ChannelFiles(write(tmp_path / "a.jpg", RAMP), files)]
    for expected in ([RAMP, RAMP // 2], [RAMP, RAMP, RAMP, RAMP // 2]):
        (extra,) = match_channels(extras, len(expected), "the model")
        np.testing.assert_array_equal(extra.read(RAMP.shape), np.dstack(expected))
    with pytest.raises(InputError, match=r"heat\.png: found 2, but the model takes 1$"):
        match_channels(extras, 1, "the model")


def test_color_map_is_a_warning_unless_the_model_takes_one_channel(tmp_path, caplog):
    colormaps = pytest.importorskip("matplotlib").colormaps
    logged.clear()
    file = write(tmp_path / "depth.png", colormaps["turbo"](RAMP / RAMP.max(), bytes=True)[..., :3])
    extra = ChannelFiles(write(tmp_path / "a.jpg", RAMP), [file])
    assert extra.read(RAMP.shape).shape[2] == 3
    assert "depth.png looks like a color-mapped visualization" in caplog.text
    with pytest.raises(InputError, match=r"takes 1; depth\.png is a color-mapped visualization"):
        match_channels([extra], 1, "the model")


SUN_SCENES = ("sun/kv1/NYUdata/NYU0001", "sun/kv1/NYUdata/NYU0002", "sun/kv2/0002_rgbf-resize", "sun/x/a/b")
SCENE_LAYOUTS = {  # image, depth, and another file of each scene
    "SUN RGB-D": ("{scene}/image/{idx}.jpg", "{scene}/depth/{idx}.png", "{scene}/depth_bfx/{idx}.png"),
    "equal names": ("{scene}/color/0.jpg", "{scene}/depth/0.png", "{scene}/ir/0.png"),
    "endings": ("{scene}/{idx}.jpg", "{scene}/raw/{idx}_depth.png", "{scene}/raw/{idx}_ir.png"),
    "separate trees": ("images/{scene}/0.jpg", "{scene}/depth/0.png", "{scene}/ir/0.png"),
}


def write_scenes(*templates):
    """Write one file per scene for each template, and return the files of each template."""
    return [
        [write(Path(each.format(scene=scene, idx=idx)), RAMP) for idx, scene in enumerate(SUN_SCENES)]
        for each in templates
    ]


def suggested_files(images, source):
    """Return the files that the first `extra` in the error about a source finds."""
    with pytest.raises(InputError) as error:
        find_channels(images, [source])
    suggestion = str(error.value).split("; ", 1)[1].split("`extra` ")[1]
    return [extra.files[0] for extra in find_channels(images, [shlex.split(suggestion)[0].rstrip(",")])]


@pytest.mark.parametrize("layout", SCENE_LAYOUTS.values(), ids=SCENE_LAYOUTS)
def test_suggested_option_fits_all_scenes(tmp_path, monkeypatch, layout):
    monkeypatch.chdir(tmp_path)
    images, depths, _ = write_scenes(*layout)
    assert suggested_files(images, "sun") == depths


def test_pattern_for_the_only_file_of_each_scene(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    images, depths, others = write_scenes(
        "{scene}/rgb/{idx}.jpg", "{scene}/depth/9{idx}.png", "{scene}/ir.png"
    )
    with pytest.raises(InputError, match=r"give a pattern such as 'scenes/\*\*/depth'"):
        find_channels(images, ["depth"])
    assert [extra.files[0] for extra in find_channels(images, ["sun/**/ir.png"])] == others
    depths[0].unlink()
    assert [extra.files for extra in find_channels(images, ["sun/**/depth"])] == [
        [],
        *([d] for d in depths[1:]),
    ]


def test_other_files_of_scenes_among_the_images(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    images, depths, others = write_scenes(*SCENE_LAYOUTS["SUN RGB-D"])
    extras = find_channels(images + others, ["sun/**/depth"])
    assert [extra.files for extra in extras] == [[file] for file in depths] + [[]] * len(others)


@pytest.mark.parametrize("ending", ["", "/{name}.png"])
def test_dataset_with_one_folder_per_scene(tmp_path, monkeypatch, ending):
    monkeypatch.chdir(tmp_path)
    images, depths, _, labels = write_scenes(*SCENE_LAYOUTS["SUN RGB-D"], "{scene}/parts/{idx}.png")
    channels = {"sources": [f"sun/**/depth{ending}"]}
    dataset = FolderDataset(Path("sun"), label_sources=[f"sun/**/parts{ending}"], channels=channels)
    assert dataset.image_files == images
    assert [extra.files[0] for extra in dataset.extras] == depths
    assert [files[0] for files in dataset.label_files] == labels


@pytest.mark.parametrize(
    ("numbers", "every", "expected"),
    [
        ([8, 9, 10], 1, [8, 9, 10]),
        ([1, 2, 3, 4, 5, 6], 2, [1, 3, 5]),
        ([0, 5, 10], 5, [0, 5, 10]),
        ([1, 2, 3, 4], 1, [1, 2, 3]),
    ],
)
def test_channels_of_a_video_file(tmp_path, numbers, every, expected):
    video = write_video(pytest.importorskip("av"), tmp_path / "clip.mp4", range(3 * every))
    for number in numbers:
        write(tmp_path / f"depth/d{number}.npy", np.full((2, *SHAPE), number))
    extras = find_frame_channels(video, 3, [str(tmp_path / "depth")], every=every)
    assert [extra.read(SHAPE).mean() for extra in match_channels(extras, 2, "the model")] == expected
    with pytest.raises(InputError, match=f"each of the 9 frames, found {len(numbers)}"):
        find_frame_channels(video, 9, [str(tmp_path / "depth")], every=every)


def test_files_at_twice_the_frame_rate_are_rejected(tmp_path):
    video = write_video(pytest.importorskip("av"), tmp_path / "clip.mp4", range(4))
    for idx in range(8):
        write(tmp_path / f"depth/{idx}.png", RAMP)
    with pytest.raises(InputError, match="has 4 frames, but .* has 8 files"):
        find_frame_channels(video, 4, [str(tmp_path / "depth")])


@pytest.mark.parametrize("every", [1, 2])
@pytest.mark.parametrize("first", [0, 1])
def test_files_must_not_outnumber_the_frames_of_a_variable_frame_rate(tmp_path, first, every):
    """FFmpeg extracts the second frame twice."""
    video = write_video(pytest.importorskip("av"), tmp_path / "my clip.mp4", range(5), times=[0, 1, 3, 4, 5])
    files = [write(tmp_path / f"depth/{first + idx}.png", RAMP) for idx in range(6)]
    arguments = video, len(range(0, 5, every)), [str(tmp_path / "depth")]
    with pytest.raises(InputError, match="5 frames at a variable rate, but .* count 6") as caught:
        find_frame_channels(*arguments, every=every)
    assert shlex.split(str(caught.value).rpartition(": ")[2]) == ["python", "extract_frames.py", str(video)]
    with pytest.raises(InputError, match="variable rate"):
        find_known_in_frames(arguments[2], *arguments[:2], every, parameter="within")
    files.pop().unlink()
    assert [extra.files[0] for extra in find_frame_channels(*arguments, every=every)] == files[::every]


def test_two_files_per_frame_of_a_video_file(tmp_path):
    depths = [write(tmp_path / f"{idx}_depth.npy", VALUES) for idx in range(2)]
    for idx in range(2):
        write(tmp_path / f"{idx}_ir.png", VALUES)
    with pytest.raises(
        InputError, match=r"several files match 00000; choose: `extra` '.*/\{name\}_depth\.npy', or"
    ):
        find_frame_channels(tmp_path / "clip.mp4", 4, [str(tmp_path)])
    extras = find_frame_channels(tmp_path / "clip.mp4", 2, [f"{tmp_path}/{{name}}_depth.npy"])
    assert [extra.files[0] for extra in extras] == depths


def test_channels_of_a_folder_of_frames(tmp_path, caplog):
    for idx in (2, 3, 10):
        write(tmp_path / f"rgb/{idx}.jpg", RAMP)
        write(tmp_path / f"stamps/17.{idx:02}5.png", RAMP)
    for idx in range(12):
        write(tmp_path / f"depth/{idx}.png", RAMP)
    sources = [str(tmp_path / "depth"), str(tmp_path / "stamps")]
    extras = find_frame_channels(tmp_path / "rgb", 2, sources, every=2)
    assert [[file.stem for file in extra.files] for extra in extras] == [["2", "17.025"], ["10", "17.105"]]
    assert caplog.text.count("matched in order") == 1
