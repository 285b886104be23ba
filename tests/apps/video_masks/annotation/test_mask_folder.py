"""The folder with the results of a video: what it holds, and what it protects."""

import csv
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import tifffile
from PIL import Image
from skimage.data import astronaut

from lib.apps.video_masks.annotation.mask_folder import Keyframe, MaskFolder, choose_format
from lib.apps.video_masks.annotation.video_record import RECORD
from lib.apps.video_masks.sources import accept_video
from lib.files.marks import KEYFRAME, mark_keyframe, mark_mask, read_guessed
from lib.files.seals import seal_file_of
from lib.files.videos import open_video
from lib.outputs.drawing import draw_label_colors, draw_masks
from lib.runtime.errors import InputError

av = pytest.importorskip("av")
pytest.importorskip("cv2")

FRAMES = np.stack([astronaut()[100:149, left : left + 64] for left in (200, 203, 206, 209)])
MASK = np.pad(np.ones((10, 20), np.uint8), ((4, 35), (6, 38)))
KEYFRAMES = [(2, Keyframe(MASK, MASK == 0))]
OUT = Path("out")


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(frames=FRAMES, keyframes=(), mask=MASK, **options):
    video = accept_video(frames, None)
    folder = MaskFolder(OUT, video, **options)
    folder.write(((frame, mask) for frame in video.read()), choose_format(mask.max()), keyframes)
    return folder


def read_files():
    return {file: file.read_bytes() for file in OUT.rglob("*") if file.is_file()}


def read_table():
    return list(csv.DictReader((OUT / "objects.csv").read_text(encoding="utf-8-sig").splitlines()))


def as_in_version_1_23():
    """Remove the record, the seals and the last column."""
    (OUT / RECORD).unlink()
    table, overlay = OUT / "objects.csv", OUT / "overlay.mp4"
    seal_file_of(table).unlink()
    table.write_bytes(table.read_bytes().replace(b",mask\r\n", b"\r\n"))
    overlay.write_bytes(overlay.read_bytes().replace(b"superpixels seal", 16 * b" "))


def test_unsealed_results_need_overwrite_once():
    save()
    as_in_version_1_23()
    with pytest.raises(InputError, match="`overwrite`"):
        save()
    save(overwrite=True)
    assert np.max(Image.open(save(mask=2 * MASK).masks[3])) == 2
    assert {row["label"] for row in read_table()} == {"2"}


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize(
    "other", [FRAMES[:3], FRAMES[[0, 1, 2, 3, 3]], FRAMES[:, :40], FRAMES[:, ::-1], FRAMES[[0, 1, 2, 0]]]
)
def test_the_folder_of_another_video_is_rejected(other, is_old):
    save()
    if is_old:
        as_in_version_1_23()
    with pytest.raises(InputError, match="another video"):
        MaskFolder(OUT, accept_video(other, None))


def test_overwrite_leaves_no_mask_of_another_video():
    save(keyframes=KEYFRAMES)
    assert save(FRAMES[:2], overwrite=True).masks == sorted(OUT.rglob("*.png"))


@pytest.mark.parametrize("noise", [0, 3])
@pytest.mark.parametrize("shown", [slice(None), slice(1, 2)])
def test_another_clip_of_a_fixed_camera_is_another_video(shown, noise):
    """A small object crosses the scene, in all frames or in one that has no thumbnail."""
    rng, clips = np.random.default_rng(0), np.tile(np.int16(astronaut()[:360]), (2, 20, 1, 1, 1))
    clips[0, shown, 60:65, 100:105] = clips[1, shown, 300:305, 400:405] = 220, 40, 40
    clips = np.uint8((clips + rng.integers(-noise, noise + 1, clips.shape, np.int16)).clip(0, 255))
    save(clips[0], mask=np.zeros((360, 512), np.uint8))
    MaskFolder(OUT, accept_video(clips[0] ^ 1, None))  # as from another decoder
    with pytest.raises(InputError, match="another video"):
        MaskFolder(OUT, accept_video(clips[1], None))


def test_a_video_is_recognized_in_another_form():
    save()
    tifffile.imwrite("clip.tif", FRAMES, photometric="rgb")
    save("clip.tif")


@pytest.mark.parametrize(
    "name", ["masks/00001.png", "keyframes/00002.png", "objects.csv", "overlay.mp4", RECORD]
)
def test_an_edited_file_is_not_replaced(name):
    save(keyframes=KEYFRAMES)
    file = OUT / name
    if file.suffix == ".png":
        Image.fromarray(1 - MASK).save(file)
    else:
        file.write_bytes(file.read_bytes().replace(b"0", b"1", 1) + b"\n,")
    with pytest.raises(InputError, match=file.name):
        MaskFolder(OUT, accept_video(FRAMES, None), continues=True)


def test_keyframes_must_be_known_or_inputs():
    save(keyframes=KEYFRAMES)
    file = OUT / "keyframes/00002.png"
    with pytest.raises(InputError, match=file.name):
        save()
    save(inputs=[file])
    assert file.exists()
    save(continues=True)
    assert not file.exists()


def test_a_video_in_the_place_of_the_overlay_is_kept():
    save()
    Path("out/masks").rename("elsewhere")
    with pytest.raises(InputError, match="an input"):
        save(OUT / "overlay.mp4")


def test_a_cancelled_run_changes_nothing():
    def cancel():
        yield from zip(FRAMES[:3], 3 * [2 * MASK], strict=True)
        raise KeyboardInterrupt

    save(keyframes=KEYFRAMES)
    before = read_files()
    folder = MaskFolder(OUT, accept_video(FRAMES, None), continues=True)
    with pytest.raises(KeyboardInterrupt):
        folder.write(cancel(), choose_format(2), [(0, KEYFRAMES[0][1])])
    assert read_files() == before


def test_a_row_names_its_mask_and_has_its_centroid_in_the_middle_of_its_box():
    Path("clip").mkdir()
    for number, frame in enumerate(FRAMES, 31):
        Image.fromarray(frame).save(f"clip/frame_{number}.png")
    save("clip")
    assert list(read_table()[1].values()) == [
        "1",
        "",
        "1",
        "200",
        "16.0",
        "9.0",
        "6",
        "4",
        "20",
        "10",
        "frame_32.png",
    ]


@pytest.mark.parametrize(
    ("kind", "metadata", "times"),
    [
        ("imagej", {"finterval": 5.0}, [0, 5, 10, 15]),
        ("imagej", {"finterval": 2, "tunit": "min"}, [0, 120, 240, 360]),
        ("imagej", {"finterval": 2, "tunit": "\\u00B5s"}, [0, 2e-6, 4e-6, 6e-6]),
        ("imagej", {"finterval": 2, "tunit": "frames"}, None),
        ("imagej", {"finterval": 0}, None),
        ("imagej", {}, None),
        ("ome", {"TimeIncrement": 2, "TimeIncrementUnit": "ms"}, [0, 0.002, 0.004, 0.006]),
        ("ome", {"TimeIncrement": 2, "Plane": {"DeltaT": [1, 3, 5, 9]}}, [0, 2, 4, 8]),
        ("ome", {}, None),
    ],
)
def test_the_times_of_a_tiff_movie(kind, metadata, times):
    tifffile.imwrite("clip.tif", FRAMES[..., 0], metadata={"axes": "TYX", **metadata}, **{kind: True})
    save("clip.tif")
    assert [float(row["time"]) if row["time"] else None for row in read_table()] == (times or 4 * [None])
    assert open_video(OUT / "overlay.mp4").frame_rate == pytest.approx(24)


def test_the_label_255_is_not_saved_with_the_palette_that_makes_it_void():
    with Image.open(save(mask=255 * MASK).masks[0]) as image:
        assert (image.mode, np.max(image)) == ("I;16", 255)


def test_pillow_alone_opens_a_large_keyframe():
    image, is_guessed = Image.new("L", (3840, 2160)), np.tri(2160, 3840, dtype=bool)
    image.save("0.png", pnginfo=mark_keyframe(image, is_guessed))
    subprocess.run([sys.executable, "-c", "from PIL import Image; Image.open('0.png').load()"], check=True)
    assert np.array_equal(read_guessed(Path("0.png")), is_guessed)


def test_a_keyframe_of_version_1_23_has_its_guessed_pixels():
    image = Image.fromarray(MASK)
    marks = mark_mask(image, KEYFRAME)
    marks.add_text("Guessed", np.packbits(MASK).tobytes().hex(), zip=True)
    image.save("0.png", pnginfo=marks)
    np.testing.assert_array_equal(read_guessed(Path("0.png")), MASK)


@pytest.mark.parametrize("dtype", [np.int32, np.uint16])
def test_objects_are_tinted_like_superpixels(dtype):
    mask = MASK.astype(dtype)
    mask[10:, 20:] = 256
    expected = draw_label_colors(FRAMES[0], mask.astype(int) - 1, np.arange(256))
    np.testing.assert_allclose(draw_masks(FRAMES[0], mask), expected, atol=12)
    np.testing.assert_array_equal(draw_masks(FRAMES[0], mask)[mask == 0], FRAMES[0][mask == 0])
