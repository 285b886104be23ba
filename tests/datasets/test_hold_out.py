"""The split into training and validation images, and the independent samples of a significance test."""

from pathlib import Path

import numpy as np
import pytest

from lib.datasets.base import FileDataset, SegmentedImage, count_held_out, groups_of, hold_out
from lib.evaluation.tables import score_groups
from lib.training.gain import measure_gain

NAMES = ["{}/{:03}.jpg", "images/{}_{}.jpg", "{}/{} (copy).png"]


class Sequences(FileDataset):
    """Numbered sequences of random images: videos of a moving camera, or classes of unrelated images."""

    def __init__(self, n_sequences, length, *, is_video, name=NAMES[0]):
        rng = np.random.default_rng(0)
        self.images, self.sequence_of, self.has_videos = {}, {}, is_video
        for sequence in range(n_sequences):
            for number in range(length):
                if number == 0 or not is_video:
                    scene = (
                        rng.integers(0, 256, (3, 4, 3), dtype=np.uint8).repeat(8, axis=0).repeat(8, axis=1)
                    )
                file = Path(name.format(chr(97 + sequence), number))
                self.images[file], self.sequence_of[file] = np.roll(scene, number, axis=1), sequence
        self.image_files, self.label_files = list(self.images), [[] for _ in self.images]

    def read(self, image_file, label_files):
        image_rgb = self.images[image_file]
        return SegmentedImage(image_file.stem, image_rgb, [image_rgb[..., 0] // 128])

    @property
    def sequence_keys(self):
        return [self.sequence_of[file] if self.has_videos else file for file in self.image_files]

    def sequences(self):
        return {self.sequence_of[file] for file in self.image_files}


def count_samples(dataset):
    return len(set(groups_of(dataset)[0]))


@pytest.mark.parametrize("n_classes", [1, 2, 3, 7])
@pytest.mark.parametrize("n_images", [2, 3, 12, 40])
@pytest.mark.parametrize("name", NAMES)
def test_part_of_each_class_is_trained_on(n_classes, n_images, name):
    images = Sequences(n_classes, n_images, is_video=False, name=name)
    training, held_out = hold_out(images, "auto")
    assert len(training.sequences()) == n_classes
    assert sorted([*training.image_files, *held_out.image_files]) == sorted(images.image_files)
    wanted = count_held_out(len(images))
    assert wanted - 2 <= len(held_out) <= wanted
    assert len(held_out) >= min(5, len(images) // 2) - 1


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(
    ("n_videos", "every", "n_held_out"),
    [(2, "auto", 1), (3, "auto", 1), (6, "auto", 3), (25, "auto", 5), (8, 4, 2)],
)
def test_whole_videos_are_held_out_and_counted(n_videos, every, n_held_out, name):
    training, held_out = hold_out(Sequences(n_videos, 10, is_video=True, name=name), every, in_blocks=True)
    assert not training.sequences() & held_out.sequences()
    assert (len(held_out), len(training)) == (10 * n_held_out, 10 * (n_videos - n_held_out))
    assert count_samples(held_out) == n_held_out
    assert groups_of(held_out)[1] == "videos"


def test_few_videos_are_few_samples():
    """A separate validation folder may have few videos, and a single video is split into blocks."""
    assert count_samples(Sequences(3, 20, is_video=True)) == 3
    training, held_out = hold_out(Sequences(1, 30, is_video=True), "auto")
    assert (len(training), len(held_out), count_samples(held_out)) == (24, 6, 1)


def test_resumed_run_keeps_its_held_out_frames():
    videos = Sequences(6, 10, is_video=True)
    before = [f"{video}/00{frame}.jpg" for video in "ace" for frame in range(4)]
    _, held_out = hold_out(videos, "auto", before)
    assert held_out.image_names == before
    assert count_samples(held_out) == 3
    _, every_tenth = hold_out(videos, 10)  # version 1.1.0 stored no names
    assert every_tenth.image_files == videos.image_files[::10]


def test_images_of_a_camera_are_samples_of_their_own():
    images = Sequences(1, 30, is_video=False, name="IMG_{1}.jpg")
    assert [len(part) for part in hold_out(images, "auto")] == [24, 6]
    assert count_samples(images) == 30
    for in_blocks, numbers in {False: range(0, 30, 4), True: [0, 1, 2, 12, 13, 14, 24, 25]}.items():
        _, every_fourth = hold_out(images, 4, in_blocks=in_blocks)
        assert [file.stem for file in every_fourth.image_files] == [f"IMG_{idx}" for idx in numbers]


@pytest.mark.slow
def test_false_positive_rate_on_videos():
    """No checkpoint is better than another, and the frames of a video share most of their noise."""
    _, held_out = hold_out(Sequences(6, 10, is_video=True), "auto")
    videos = [held_out.sequence_of[file] for file in held_out.image_files]
    rng, n_runs = np.random.default_rng(0), 300

    def score_checkpoint():
        scores = rng.normal(0, 0.003, 6)[videos] + rng.normal(0, 0.001, len(videos))
        rows = [{"image": idx, "asa": score} for idx, score in enumerate(scores)]
        return score_groups(rows, "asa", held_out.sequence_keys)

    n_significant = sum(measure_gain([score_checkpoint() for _ in range(4)]).is_shown for _ in range(n_runs))
    assert n_significant <= 0.03 * n_runs
