"""`VideoAnnotation.load` continues saved work."""

import json
import shutil

import numpy as np
import pytest
from PIL import Image, ImageDraw

import propagate_masks
from helpers import write_frames
from lib.apps.video_masks.annotation.source import VideoSource
from lib.runtime.errors import InputError
from scenes import make_two_disks
from ssn_superpixels import Segmenter, VideoAnnotation

pytest.importorskip("av")

SEGMENTER = Segmenter.from_checkpoint("fast_flow")
FRAMES, TRUTH = make_two_disks(7)
TOP = (TRUTH == 1) & (np.arange(96) < 30)[:, None]


def read_masks(folder):
    return np.stack([Image.open(file) for file in sorted((folder / "masks").iterdir())])


@pytest.fixture
def saved(found, tmp_path):
    """Two found objects, a manual one that hides a part of them, and a merged one."""
    found.add_mask(0, TOP[0], 300)
    found.click(2, (20, 130), 5)
    found.add_mask(4, TRUTH[4] == 3, 6)
    found.merge(6, into=5)
    found.save(tmp_path)
    return found


@pytest.mark.slow
def test_loading_builds_no_graph(saved, tmp_path, monkeypatch):
    monkeypatch.setattr(VideoSource, "connect", None)
    loaded = VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path)
    loaded.undo()
    assert (loaded.objects, loaded.keyframes) == ([1, 2, 5, 300], [0, 2, 4])
    np.testing.assert_array_equal(loaded.propagate(), saved.propagate())
    loaded.remove(300)
    np.testing.assert_array_equal([Image.open(file) for file in loaded.save(tmp_path)], loaded.propagate())
    assert [file.stem for file in sorted(tmp_path.glob("keyframes/*"))] == ["00002", "00004"]


@pytest.mark.slow
def test_further_edits_behave_as_before_the_save(saved, tmp_path):
    loaded = VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path)
    for annotation in (saved, loaded):
        annotation.erase(5, 5)
        annotation.click(6, (20, 130), 2)
        annotation.add_mask(3, TOP[3], 300)
    np.testing.assert_array_equal(loaded.propagate(), saved.propagate())
    for annotation in (saved, loaded):
        annotation.remove(300)
        annotation.remove(1)
        assert annotation.add_moving_objects() == [301]
    np.testing.assert_array_equal(loaded.propagate(), saved.propagate())


@pytest.mark.slow
@pytest.mark.parametrize("other", [FRAMES[:6], FRAMES[::-1], FRAMES[:, :80]])
def test_another_video_is_rejected(saved, other, tmp_path):
    with pytest.raises(InputError, match="another video"):
        VideoAnnotation.load(SEGMENTER, other, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"version": 2}, "format version 2"),
        ({"maps": ["1 5"]}, "does not fit"),
        ({"objects": 3}, "not a readable"),
    ],
)
def test_a_damaged_or_later_file_is_named(saved, change, message, tmp_path):
    file = tmp_path / "annotation.json"
    file.write_text(json.dumps(json.loads(file.read_bytes()) | change))
    with pytest.raises(InputError, match=f"annotation.json.*{message}"):
        VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path)


def test_a_folder_without_masks_is_rejected(tmp_path):
    with pytest.raises(InputError, match="no mask file"):
        VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path)


def test_work_that_was_saved_after_the_loading_is_kept(saved, tmp_path):
    loaded = VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path)
    saved.remove(1)
    saved.save(tmp_path)
    with pytest.raises(InputError, match="would be overwritten"):
        loaded.save(tmp_path)


def test_a_mask_that_another_program_has_edited_is_an_edit(saved, tmp_path):
    edited = saved.labels(3) * (TRUTH[3] != 1)
    Image.fromarray(edited.astype(np.uint16)).save(tmp_path / "masks/00003.png")
    loaded = VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path)
    np.testing.assert_array_equal(loaded.labels(3), edited)
    assert 3 in loaded.keyframes


@pytest.mark.slow
def test_no_other_save_starts_during_a_save(saved, tmp_path):
    other, errors = VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path), []

    def save_other(*_):
        with pytest.raises(InputError, match="in use by another run") as error:
            other.save(tmp_path)
        errors.append(error)

    saved.erase(5, 5)
    saved.save(tmp_path, progress=save_other)
    assert errors


@pytest.mark.slow
def test_a_checkout_can_be_saved_again(saved, tmp_path, tmp_path_factory):
    copy = shutil.copytree(
        tmp_path, tmp_path_factory.mktemp("copy") / "a", ignore=shutil.ignore_patterns(".*")
    )
    for file in (copy / "objects.csv", *copy.glob("*.json")):
        file.write_bytes(
            file.read_bytes().replace(b"\r", b"").replace(b"\n", b"\r\n" if "json" in file.name else b"\n")
        )
    saved.remove(1)
    saved.save(copy)
    assert 1 not in read_masks(copy)


CONVERSIONS = {
    "none": lambda image: image,
    "RGB": lambda image: image.convert("RGB"),
    "transparent": lambda image: Image.fromarray(
        np.dstack([image.convert("RGB"), 255 * np.uint8(np.array(image) > 0)])
    ),
    "new palette": lambda image: image.convert("RGB").quantize(),
    "gray": lambda image: image.convert("L"),
}


@pytest.mark.slow
@pytest.mark.parametrize("convert", CONVERSIONS.values(), ids=CONVERSIONS)
@pytest.mark.parametrize("name", ["masks/00003.png", "keyframes/00003.png"])
def test_a_converted_and_edited_file_keeps_its_labels_and_can_be_saved_again(found, name, convert, tmp_path):
    found.add_mask(3, found.labels(3) == 2, 2)
    found.save(tmp_path)
    with Image.open(tmp_path / name) as image:
        image.paste(0, (0, 0, 160, 30))
        expected = np.array(image)
        convert(image).save(tmp_path / name)
    loaded = VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path)
    np.testing.assert_array_equal(loaded.labels(3), expected)
    loaded._source = found._source  # with its graph
    np.testing.assert_array_equal(Image.open(loaded.save(tmp_path)[3]), expected)


@pytest.mark.parametrize("has_copies", [True, False])
def test_an_edited_mask_of_found_objects_is_propagated(found, has_copies, tmp_path):
    files = found.save(tmp_path)
    if not has_copies:  # as in version 2.0
        record = json.loads((tmp_path / "video.json").read_bytes())
        del record["masks"], record["colors"], record["extremes"]
        (tmp_path / "video.json").write_text(json.dumps(record))
    label = found.labels(3)[TRUTH[3] == 1].max()
    pixels = np.array(Image.open(files[3]).convert("RGB"))
    pixels[found.labels(3) == label], pixels[TRUTH[3] == 3] = 0, (1, 2, 250)
    Image.fromarray(pixels).save(files[3])
    loaded = VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path)
    assert (loaded.objects, loaded.keyframes) == ([1, 2, 3], [3])
    loaded._source = found._source
    masks = loaded.propagate()
    np.testing.assert_array_equal(masks == 3 - label, found.propagate() == 3 - label)
    assert np.mean(masks[TRUTH == 1] == label) < 0.1
    assert np.mean(masks[TRUTH == 3] == 3) > 0.8


def test_labels_above_255_survive_a_conversion_to_rgb(saved, tmp_path):
    Image.open(tmp_path / "masks/00003.png").convert("RGB").save(tmp_path / "masks/00003.png")
    np.testing.assert_array_equal(
        VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path).labels(3), saved.labels(3)
    )


def test_a_painted_rope_survives_the_next_save(found, tmp_path):
    file = found.save(tmp_path)[3]
    pixels = np.array(Image.open(file).convert("RGB"))
    pixels[90:92, 10:110] = 0, 200, 255
    Image.fromarray(pixels).save(file)
    loaded = VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path)
    loaded._source = found._source
    loaded.save(tmp_path)
    assert (read_masks(tmp_path)[3, 90:92, 10:110] == 3).all()


def test_saved_edits_cannot_be_combined_with_other_labels(found, tmp_path, capsys):
    found.remove(2)
    found.save(tmp_path)
    with pytest.raises(SystemExit):
        propagate_masks.parse_args(
            ["clip.mp4", "--labels", str(tmp_path / "annotation.json"), "--partial_masks"]
        )
    assert "cannot be combined" in capsys.readouterr().err


def test_the_soft_edge_of_a_brush_adds_no_object(found, tmp_path):
    file = found.save(tmp_path)[3]
    image = Image.open(file).convert("RGB")
    ImageDraw.Draw(image).ellipse((80, 5, 100, 25), fill=(128, 0, 0), outline=(64, 0, 0))
    image.save(file)
    loaded = VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path)
    assert (loaded.objects, loaded.labels(3)[15, 90]) == ([1, 2], 1)


@pytest.mark.slow
def test_contradictory_edits_and_later_edits_are_rejected(saved, tmp_path):
    loaded = VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path)
    for label, folder in enumerate(["masks", "keyframes"], 1):
        Image.new("L", (160, 96), label).save(tmp_path / folder / "00002.png")
    with pytest.raises(InputError, match="contradictory"):
        VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path)
    with pytest.raises(InputError, match="would be overwritten"):
        loaded.save(tmp_path)


@pytest.mark.slow
def test_a_folder_of_version_1_23_keeps_its_masks_and_keyframes(saved, tmp_path):
    for file in tmp_path.glob("*.json"):
        file.unlink()
    loaded = VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path)
    assert (loaded.objects, loaded.keyframes) == (saved.objects, saved.keyframes)
    loaded.save(tmp_path)
    np.testing.assert_array_equal(
        VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path).propagate(), saved.propagate()
    )


@pytest.mark.slow
@pytest.mark.parametrize("colors", [[0, 50, 255], [(0, 0, 0), (0, 0, 200), (255, 0, 0)], None])
def test_the_output_of_the_script_can_be_corrected(colors, tmp_path):
    write_frames(tmp_path / "clip", FRAMES[:3])
    Image.fromarray(np.uint8(colors or [0, 1, 2])[TRUTH[0] % 3]).save(tmp_path / "0.png")
    source = f"--labels={tmp_path}/0.png" if colors else "--moving_objects"
    propagate_masks.main([f"{tmp_path}/clip", source, f"--out_dir={tmp_path}/out"])
    loaded, masks = (
        VideoAnnotation.load(SEGMENTER, tmp_path / "clip", tmp_path / "out"),
        read_masks(tmp_path / "out"),
    )
    assert loaded.objects == ([50, 255] if masks.max() == 255 and masks.ndim == 3 else [1, 2])
    np.testing.assert_array_equal(loaded.propagate() > 0, masks.reshape(3, 96, 160, -1).any(axis=3))
    loaded.click(0, (20, 130), loaded.objects[0])
    loaded.save(tmp_path / "out")
    assert (read_masks(tmp_path / "out")[:, 20, 130] == loaded.objects[0]).all()
    with pytest.raises(InputError, match="would be overwritten"):
        propagate_masks.main([f"{tmp_path}/clip", source, f"--out_dir={tmp_path}/out"])


def test_the_options_are_saved(tmp_path, monkeypatch):
    VideoAnnotation(SEGMENTER, FRAMES, frame_gap=2, single_shot=True).save(tmp_path)
    used, create = {}, VideoSource.__init__
    monkeypatch.setattr(
        VideoSource, "__init__", lambda *args, **options: create(*args) or used.update(options)
    )
    VideoAnnotation.load(SEGMENTER, FRAMES, tmp_path, frame_gap=3)
    assert (used["frame_gap"], used["single_shot"]) == (3, True)
