"""`propagate_masks.py` writes a mask for each frame, in the format of the annotations."""

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from skimage.data import astronaut

import propagate_masks
from helpers import fails_with, write_frames, write_video
from lib.apps.video_masks.annotation.source import VideoSource
from lib.checkpoints.weights import read_checkpoint, save_checkpoint
from lib.files.videos import open_video
from lib.runtime.defaults import PROPAGATION_WEIGHTS
from lib.segmentation.segmenter import Segmenter
from mask_formats import FOLDER, FORMATS as WRITERS
from scenes import make_clip

av = pytest.importorskip("av")

FRAMES, MASKS = make_clip(3)
ARGV = ["clip", "--labels=masks", "--out_dir=out"]


@pytest.fixture(autouse=True)
def _in_a_folder_with_frames(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_frames(Path("clip"), FRAMES)
    Path("masks").mkdir()


def run(argv=ARGV):
    return np.stack([Image.open(file) for file in propagate_masks.main(argv)])


FORMATS = {
    "1": np.array([False, True]),
    "L": np.uint8([0, 255]),
    "P": np.uint8([0, 2]),
    "I;16": np.uint16([0, 1000]),
    "RGB": np.uint8([[0, 0, 0], [9, 200, 70]]),
}


@pytest.mark.parametrize("mode", FORMATS)
def test_masks_keep_their_values_and_palette(mode):
    expected = FORMATS[mode].take(MASKS, axis=0)
    given = Image.fromarray(expected[1])
    if mode == "P":
        given.putpalette([0, 0, 0, 1, 2, 3, 40, 50, 200])
    given.save("masks/1.png")
    assert np.mean(run() == expected) > 0.99
    written = Image.open("out/masks/1.png")
    assert written.mode == Image.open("masks/1.png").mode
    np.testing.assert_array_equal(written.convert("RGB"), given.convert("RGB"))
    assert len(open_video(Path("out/overlay.mp4"))) == 3


def test_a_video_file_takes_a_single_mask():
    write_video(av, Path("clip.mp4"), FRAMES)
    Image.fromarray(MASKS[2]).save("00002.png")
    assert np.mean(run(["clip.mp4", "--labels=00002.png", "--weights=fast"]) == MASKS) > 0.99
    assert Path("propagated/masks/00000.png").is_file()


def test_a_jpeg_mask_stays_white():
    Image.fromarray(MASKS[0]).save("masks/0.jpg")
    assert np.mean(run() == 255 * MASKS) > 0.99


def test_a_folder_of_videos_gets_advice(capsys):
    assert "run for each, such as clip" in fails_with(propagate_masks.main, [".", "--labels=masks"], capsys)


def test_a_color_keeps_its_object_if_another_color_is_added():
    expected = FORMATS["RGB"].take(MASKS, axis=0)
    expected[2, :, 80:] = 1, 2, 90
    for idx in (0, 2):
        Image.fromarray(expected[idx]).save(f"masks/{idx}.png")
    found = run()
    np.testing.assert_array_equal(found[::2], expected[::2])
    assert found[1, 32, 27].tolist() == [9, 200, 70]


def test_masks_of_single_objects_keep_their_identity():
    for name, mask in {"0_obj2": MASKS[0], "2_obj1": MASKS[0, :, ::-1], "2_obj2": MASKS[2]}.items():
        Image.fromarray(mask).save(f"masks/{name}.png")
    found = run()
    assert (found[:, 32, 27].tolist(), found[2, 32, 72]) == ([1, 1, 1], 2)


def test_objects_in_numbered_folders_stay_apart():
    for folder, idx, mask in (("001", 0, MASKS[0]), ("005", 2, MASKS[0, :, ::-1])):
        Path("masks", folder).mkdir()
        Image.fromarray(mask).save(f"masks/{folder}/{idx}.png")
    assert run([*ARGV, "--partial_masks"])[[0, 2], 32, [27, 72]].tolist() == [1, 2]


def test_polygons_are_identified_by_their_names():
    boxes = {"disk": [[12, 20], [42, 44]], "ground": [[70, 5], [90, 30]]}
    shapes = [{"label": name, "points": box, "shape_type": "rectangle"} for name, box in boxes.items()]
    for idx, order in ((0, shapes), (2, shapes[::-1])):
        content = {"shapes": order, "imagePath": f"{idx}.png", "imageHeight": 64, "imageWidth": 96}
        Path(f"masks/{idx}.json").write_text(json.dumps(content))
    assert run()[:, [32, 15], [27, 80]].tolist() == 3 * [[1, 2]]


@pytest.mark.slow
def test_a_second_run_replaces_only_unedited_masks(capsys):
    Image.fromarray(MASKS[0]).save("masks/0.png")
    np.testing.assert_array_equal(run(), run())
    Image.fromarray(~MASKS[1]).save("out/masks/1.png")
    assert "not an unedited result" in fails_with(propagate_masks.main, ARGV, capsys)
    np.testing.assert_array_equal(Image.open("out/masks/1.png"), ~MASKS[1])


@pytest.fixture(scope="module")
def boxes(tmp_path_factory):
    """The video file, the graph and the masks of three textured boxes that move to the right."""
    frames = np.stack(4 * [make_clip(1, start=-99)[0][0]])
    masks = np.zeros(frames.shape[:3], np.uint8)
    for idx, (frame, mask) in enumerate(zip(frames, masks, strict=True)):
        for label, (top, left) in enumerate([(6, 6), (36, 32), (6, 60)], 1):
            box = np.s_[top : top + 22, left + 2 * idx : left + 2 * idx + 24]
            frame[box], mask[box] = (
                FRAMES[0, :22, -24:] // 2 + 160 * np.eye(3, dtype=np.uint8)[label - 1],
                label,
            )
    file = tmp_path_factory.mktemp("video1") / "boxes_02.mp4"
    write_video(av, file, frames)
    segmenter = Segmenter.from_checkpoint("fast_flow")
    return file, VideoSource(segmenter, open_video(file)), masks


@pytest.mark.slow
@pytest.mark.parametrize("name", WRITERS)
def test_objects_keep_their_labels_when_a_frame_is_corrected_and_an_object_is_added(name, boxes, monkeypatch):
    video, graph, masks = boxes
    # The graph does not depend on the annotations, so all runs share it.
    monkeypatch.setattr("lib.apps.video_masks.annotation.mask_files.VideoSource", lambda *_, **__: graph)

    def find_labels(*options):
        """Return the value or color at the center of each box, and of the background, in each frame."""
        found = run([str(video), f"--labels={FOLDER}", "--out_dir=out", *options])
        return [
            mask[[17, 47, 17, 60], np.add([18, 44, 72, 2], 2 * idx)].tolist()
            for idx, mask in enumerate(found)
        ]

    WRITERS[name](0, masks[0] * (masks[0] < 3))
    before = find_labels()
    first, second, _, background = before[0]
    assert background != first != second != background
    assert [labels[:2] for labels in before] == 4 * [[first, second]]

    corrected = Image.open("out/masks/00001.png").convert("RGB")
    corrected.paste(0, (0, 0, 96, 9))
    corrected.save(FOLDER / "00001.png")
    assert [labels[:2] for labels in find_labels()] == 4 * [[first, second]]
    np.testing.assert_array_equal(Image.open("out/masks/00001.png").convert("RGB"), corrected)

    WRITERS[name](2, masks[2] * (masks[2] == 3))
    after = find_labels("--partial_masks")
    third = after[2][2]
    assert third not in (first, second, background)
    assert [labels[:2] for labels in after] == 4 * [[first, second]]
    assert after[3] == [first, second, third, background]


@pytest.mark.parametrize("options", [[], ["--partial_masks"]])
@pytest.mark.parametrize("kept", [[], [2]])
def test_an_object_that_a_correction_erases_stays_away(options, kept, boxes, monkeypatch, caplog):
    video, graph, masks = boxes
    monkeypatch.setattr("lib.apps.video_masks.annotation.mask_files.VideoSource", lambda *_, **__: graph)
    corrected = masks[1] * np.isin(masks[1], kept)
    Path("new").mkdir()
    Image.fromarray(corrected).save("new/00001.png")
    for idx, mask in {0: masks[0], 1: masks[1], 3: masks[3] * (masks[3] == 2)}.items():
        Image.fromarray(mask).save(f"masks/{idx:05}.png")
    found = run([str(video), "--labels=masks", "--corrections=new", *options])
    np.testing.assert_array_equal(found[:2], [masks[0], corrected])
    assert np.unique(found[2:]).tolist() == [0, 2]
    assert "partial" not in caplog.text


def test_a_mask_that_lacks_a_visible_object_needs_an_option(boxes, monkeypatch, capsys):
    video, graph, masks = boxes
    monkeypatch.setattr("lib.apps.video_masks.annotation.mask_files.VideoSource", lambda *_, **__: graph)
    argv = [str(video), "--labels=masks", "--out_dir=out"]
    for idx, label in ((0, 1), (2, 2)):
        Image.fromarray(masks[idx] * (masks[idx] == label)).save(f"masks/{idx:05}.png")
    error = fails_with(propagate_masks.main, argv, capsys)
    assert all(part in error for part in ("frame 2", "label 1;", "--partial_masks", "--corrections"))
    assert not list(Path().glob("out/**/*.*"))
    assert np.unique(run([*argv, "--partial_masks"])[3]).tolist() == [0, 1, 2]
    Image.fromarray(0 * masks[2]).save("masks/00002.png")  # A blank mask can only mean that the object ends.
    assert not run(argv)[2:].any()


def test_a_correction_without_the_number_of_its_frame_gets_advice_on_its_name(caplog):
    Path("new").mkdir()
    Image.fromarray(MASKS[0]).save("masks/00000.png")
    for name in ("00001.png", "fixed.png"):
        Image.fromarray(MASKS[1]).save(f"new/{name}")
    run([*ARGV, "--corrections=new"])
    (warning,) = (each for each in caplog.messages if "fixed.png" in each)
    assert warning.endswith("name each like its frame, as in 00000.png")


def test_corrections_without_a_folder_keep_all_files():
    Image.fromarray(MASKS[0]).save("masks/0.png")
    Image.fromarray(MASKS[0] & (np.arange(96) < 27)).save("masks/0_head.png")
    assert len(np.unique(run([*ARGV, "--corrections"])[0])) == 3


@pytest.mark.slow
def test_a_single_shot_carries_masks_across_a_shot_change(caplog):
    changed = np.where(MASKS[2, ..., None], FRAMES[2], astronaut()[300:364, 100:196])
    Image.fromarray(changed).save("clip/2.png")
    Image.fromarray(MASKS[0]).save("masks/0.png")
    assert not run()[2].any()
    assert "--single_shot" in caplog.text
    assert run([*ARGV, "--single_shot"])[2][MASKS[2]].mean() > 0.5


@pytest.mark.slow
def test_the_propagation_weights_are_used(capsys):
    Image.fromarray(MASKS[0]).save("masks/0.png")
    checkpoint = read_checkpoint(PROPAGATION_WEIGHTS)
    weights = {name: -value for name, value in checkpoint["weights"].items()}
    save_checkpoint({**checkpoint, "weights": weights}, Path("other.pth"))
    assert (run([*ARGV, "--propagation_weights=other.pth"]) != run()).any()
    assert "missing.pth" in fails_with(
        propagate_masks.main, [*ARGV, "--propagation_weights=missing.pth"], capsys
    )


def test_a_mask_that_is_edited_during_a_run_is_kept(monkeypatch, caplog):
    Image.fromarray(MASKS[0]).save("masks/0.png")

    def edit_the_last_mask(image_rgb, _):
        Image.fromarray(~MASKS[2]).save("out/masks/2.png")
        return image_rgb

    monkeypatch.setattr("lib.apps.video_masks.annotation.mask_folder.draw_masks", edit_the_last_mask)
    np.testing.assert_array_equal(run()[2], ~MASKS[2])
    assert "2.png was edited during this run" in caplog.text


@pytest.mark.slow
def test_an_interrupted_run_leaves_the_earlier_results_whole(monkeypatch):
    Image.fromarray(MASKS[0]).save("masks/0.png")
    run()
    before = {file: file.read_bytes() for file in Path("out").rglob("*.*")}
    Image.fromarray(~MASKS[0]).save("masks/0.png")

    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr("lib.apps.video_masks.annotation.mask_folder.draw_masks", interrupt)
    with pytest.raises(KeyboardInterrupt):
        run()
    assert {file: file.read_bytes() for file in Path("out").rglob("*.*")} == before


@pytest.mark.slow
@pytest.mark.parametrize("video", ["clip", "clip.mp4"])
def test_blank_masks_are_skipped_if_every_frame_has_a_mask(video):
    write_video(av, Path("clip.mp4"), FRAMES)
    argv = [video, *ARGV[1:]]
    for idx in (0, 2):
        Image.fromarray(MASKS[idx] * (idx == 0)).save(f"masks/{idx}.png")
    assert not run(argv)[2].any()
    Image.fromarray(0 * np.uint8(MASKS[1])).save("masks/1.png")
    assert np.mean(run(argv) == MASKS) > 0.99


def test_labels_that_would_look_black_get_a_palette():
    Image.fromarray(np.uint8(2 * MASKS[0])).save("masks/0.png")
    assert np.mean(run() == 2 * MASKS) > 0.99
    assert Image.open("out/masks/2.png").convert("RGB").getpixel((30, 32)) == (0, 128, 0)


@pytest.mark.parametrize(
    ("name", "mask", "options", "message"),
    [
        ("1.png", MASKS[0, :30], ["--labels=masks"], "96x30"),
        ("first.png", MASKS[0], ["--labels=masks/first.png"], "from 0.png to 2.png"),
        ("7.png", MASKS[0], ["--labels=masks"], "7.png"),
        ("1.png", MASKS[0], ["--labels=masks", "--out_dir=."], "an input"),
        ("1.png", MASKS[0], ["--labels=masks/0.png", "--corrections=masks", "--out_dir=."], "an input"),
        ("1.png", MASKS[0], ["--labels=masks", "--corrections=missing"], "missing"),
        ("1.png", FRAMES[1], ["--labels=masks"], "not a mask"),
    ],
)
def test_errors_come_before_any_network_runs(name, mask, options, message, capsys, monkeypatch):
    monkeypatch.setattr(Segmenter, "encode", None)
    Image.fromarray(MASKS[0]).save("masks/0.png")
    Image.fromarray(mask).save(f"masks/{name}")
    assert message in fails_with(propagate_masks.main, ["clip", "--out_dir=out", *options], capsys)
    assert not Path("out").exists()
