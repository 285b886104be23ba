"""Compare the metrics of images and videos with values worked out by hand, and with slow versions."""

import math
import tracemalloc
from itertools import product

import numpy as np
import pytest
import torch

from lib.metrics import score_label_maps
from lib.metrics.definitions import ALL_METRICS, PAIR_METRICS, REPORTED_METRICS
from lib.metrics.label_map import VOID
from lib.metrics.video import VIDEO_METRICS, VideoMetrics

GT = np.array([[0, 0, 0, 1, 1], [0, 0, 2, 1, 1]], dtype=np.int32)
LABELS = np.array([[0, 0, 1, 1, 1], [0, 0, 1, 1, 1]], dtype=np.int64)
GREY = np.full((2, 5, 3), 90, dtype=np.uint8)


def score(labels, gt_labels, image_rgb=None, metrics=tuple(ALL_METRICS)):
    """Compute metrics of a label map against one annotation, by name."""
    if image_rgb is None:
        image_rgb = np.random.default_rng(0).integers(0, 256, (*labels.shape, 3), dtype=np.uint8)
    (scores,) = score_label_maps([labels], image_rgb, [gt_labels], metrics)
    return {**scores.spixels, **scores.pairs[0]}


# Slow versions


def regions(labels):
    """Return the set of pixels of each label."""
    places = {int(number): np.argwhere(labels == number).tolist() for number in np.unique(labels)}
    return {number: set(map(tuple, of_label)) for number, of_label in places.items()}


def neighbors(place, shape, steps=(-1, 1)):
    """Yield the places next to a pixel of an image or a video, before and behind it along each axis."""
    for axis, step in product(range(len(shape)), steps):
        other = (*place[:axis], place[axis] + step, *place[axis + 1 :])
        if 0 <= other[axis] < shape[axis]:
            yield other


def slow_boundary(labels, gt_labels, steps=(-1, 1)):
    """Return the pixels with another label next to them, where both are not void."""
    return {
        place
        for place in np.ndindex(labels.shape)
        for other in neighbors(place, labels.shape, steps)
        if labels[place] != labels[other] and VOID not in (gt_labels[place], gt_labels[other])
    }


def slow_recall(pixels, gt_pixels, radius):
    if not gt_pixels:
        return 1.0
    is_found = [any(abs(y - v) <= radius and abs(x - u) <= radius for v, u in pixels) for y, x in gt_pixels]
    return sum(is_found) / len(is_found)


def slow_rim_fraction(labels, image_rgb):
    n_rims, spixels = 0, regions(labels)
    colors = {name: image_rgb[labels == name].mean(axis=0) for name in spixels}
    for name, pixels in spixels.items():
        across = [
            other for pixel in pixels for other in neighbors(pixel, labels.shape) if other not in pixels
        ]
        around = np.array([colors[labels[other]] for other in across])
        if across:  # In these small random maps, every superpixel is thin.
            n_rims += np.square(colors[name] - around.mean(axis=0)).sum() < 1.5 * around.var(axis=0).sum()
    return n_rims / len(spixels)


def slow_metrics(labels, gt_labels, image_rgb):
    n_pixels = labels.size
    spixels, segments = regions(labels), regions(gt_labels)
    majority = {
        name: max(sorted(segments), key=lambda segment: len(pixels & segments[segment]))
        for name, pixels in spixels.items()
    }
    right = sum(len(pixels & segments[majority[name]]) for name, pixels in spixels.items())
    ious = {}
    for segment, pixels in segments.items():
        predicted = set().union(*(spixels[name] for name in spixels if majority[name] == segment))
        ious[segment] = len(pixels & predicted) / len(pixels | predicted)
    foreground = [iou for segment, iou in ious.items() if segment != 0]
    leaks = [
        min(len(pixels & segment), len(pixels - segment))
        for segment in segments.values()
        for pixels in spixels.values()
        if pixels & segment
    ]
    values = {
        "asa": right / n_pixels,
        "ue_np": sum(leaks) / n_pixels,
        "ue_bergh": sum(len(pixels - segments[majority[name]]) for name, pixels in spixels.items())
        / n_pixels,
        "mean_iou": sum(ious.values()) / len(ious),
        "mean_iou_foreground": sum(foreground) / len(foreground) if foreground else math.nan,
    }

    boundary, gt_boundary = slow_boundary(labels, gt_labels), slow_boundary(gt_labels, gt_labels)
    radius = round(0.0025 * math.sqrt(labels.shape[0] ** 2 + labels.shape[1] ** 2))
    values["boundary_recall"] = slow_recall(boundary, gt_boundary, radius)
    values["boundary_precision"] = slow_recall(gt_boundary, boundary, radius)
    lines, gt_lines = (slow_boundary(each, gt_labels, steps=[1]) for each in (labels, gt_labels))
    for radius in (1, 2):
        values[f"boundary_recall_one_sided_{radius}"] = slow_recall(lines, gt_lines, radius)
        values[f"boundary_precision_one_sided_{radius}"] = slow_recall(gt_lines, lines, radius)
    diagonal = math.hypot(*labels.shape)
    distances = [
        min((math.dist(pixel, other) for other in boundary), default=diagonal) for pixel in gt_boundary
    ]
    values["mean_distance_to_edge"] = sum(distances) / len(distances) if distances else 0.0

    colors = {pixel: np.array(image_rgb[pixel], dtype=float) for pixel in np.ndindex(labels.shape)}
    mean_color = sum(colors.values()) / n_pixels
    between, icv, co = 0.0, 0.0, 0.0
    for pixels in spixels.values():
        mean = sum(colors[pixel] for pixel in pixels) / len(pixels)
        between += len(pixels) * ((mean - mean_color) ** 2).sum()
        icv += math.sqrt(sum(((colors[pixel] - mean) ** 2).sum() for pixel in pixels)) / len(pixels)
        perimeter = sum(4 - len(set(neighbors(pixel, labels.shape)) & pixels) for pixel in pixels)
        co += len(pixels) * 4 * math.pi * len(pixels) / perimeter**2
    total = sum(((color - mean_color) ** 2).sum() for color in colors.values())
    sizes = [len(pixels) for pixels in spixels.values()]
    mean_size = n_pixels / len(sizes)
    return values | {
        "explained_variation": between / total if total > 0 else 1.0,
        "intra_cluster_variation": icv / len(spixels),
        "compactness": co / n_pixels,
        "contour_density": len(boundary) / n_pixels,
        "n_spixels": len(spixels),
        "tiny_fraction": sum(size < 0.1 * mean_size for size in sizes) / len(sizes),
        "rim_fraction": slow_rim_fraction(labels, image_rgb),
        "size_spread": math.sqrt(sum((size - mean_size) ** 2 for size in sizes) / len(sizes)) / mean_size,
    }


def test_tiny_superpixels_are_below_a_tenth_of_the_mean_area():
    labels = np.repeat(np.arange(4), [9, 11, 180, 200]).reshape(20, 20)  # the mean area is 100
    image_rgb = np.zeros((20, 20, 3), np.uint8)
    assert score(labels, labels, image_rgb, ["tiny_fraction"]) == {"tiny_fraction": 1 / 4}


@pytest.mark.parametrize(
    ("width", "gray", "expected"),
    [(6, 120, 1 / 3), (7, 120, 0), (6, 255, 0)],
    ids=["rim", "wide stripe", "line"],
)
def test_rims_are_thin_and_have_a_color_between_their_neighbors(width, gray, expected):
    labels = np.tile(np.repeat(np.arange(3), [15, width, 20]), (12, 1))
    image_rgb = np.uint8([40, gray, 200])[np.dstack(3 * [labels])]
    assert score(labels, labels, image_rgb, ["rim_fraction"]) == {"rim_fraction": expected}


@pytest.mark.parametrize("seed", range(25))
def test_default_metrics_agree_with_slow_versions(seed):
    """Superpixels and segments have large numbers and gaps; images are up to 9 x 12 pixels."""
    rng = np.random.default_rng(seed)
    shape = rng.integers(1, (10, 13))
    labels, gt_labels = rng.choice([0, 1, 2, 2**60], (2, *shape), p=[0.6, 0.2, 0.1, 0.1])
    image_rgb = rng.integers(0, 256, (*shape, 3), dtype=np.uint8)
    fast = score(labels, gt_labels, image_rgb, REPORTED_METRICS)
    slow = slow_metrics(labels, gt_labels, image_rgb)
    assert fast.keys() == slow.keys() == set(REPORTED_METRICS)
    for name, value in slow.items():
        assert fast[name] == pytest.approx(value, abs=1e-12, rel=1e-12, nan_ok=True), name


def test_tolerance_grows_with_the_image():
    labels, gt_labels = np.zeros((2, 480, 854), dtype=int)
    labels[:, 5:], gt_labels[:, 9:] = 1, 1  # the nearest pixels are 3 apart
    names = ["boundary_recall", "boundary_precision"]
    assert list(score(labels, gt_labels, metrics=names).values()) == [0, 0]
    gt_labels[:, 8:] = 1
    assert list(score(labels, gt_labels, metrics=names).values()) == [0.5, 0.5]


# Regularity


def regularity(labels):
    return list(score(labels, labels, metrics=["src", "smf", "gr"]).values())


def test_squares_and_stripes_are_regular():
    rows, cols = np.indices((30, 50))
    assert regularity(rows // 10 * 5 + cols // 10) == pytest.approx([1, 1, 1])
    # Stripes of 2 x 50 pixels: their balance is the root of the quotient of both standard deviations.
    balance = math.sqrt(np.std(range(2)) / np.std(range(50)))
    assert regularity(rows // 2) == pytest.approx([balance, 1, balance])


def test_corner_is_not_convex():
    labels = np.zeros((4, 4), int)
    labels[2:, 2:] = 1
    corner = {tuple(place) for place in np.argwhere(labels == 0)}
    hull = corner | {(2, 2)}  # on the line between the ends of the corner
    steps = {(0, 1): 1, (1, 0): 1, (1, 1): math.sqrt(0.5), (1, -1): math.sqrt(0.5)}

    def perimeter(pixels):
        return sum(
            w * sum((y + dy, x + dx) not in pixels for y, x in pixels) for (dy, dx), w in steps.items()
        )

    convexity = perimeter(hull) / len(hull) / (perimeter(corner) / len(corner))
    assert regularity(labels)[0] == pytest.approx((12 * convexity + 4) / 16)


# Void


def test_scores_beside_void_by_hand():
    gt_labels = np.array([[0, 0, 0, VOID, 1], [0, 0, VOID, VOID, 1]])
    values = score(LABELS, gt_labels, GREY)
    # Superpixel 0 has four pixels of segment 0, superpixel 1 one of segment 0 and two of segment 1.
    assert values["asa"] == pytest.approx(6 / 7)
    assert values["ue_np"] == pytest.approx(2 / 7)
    assert values["mean_iou"] == pytest.approx((4 / 5 + 2 / 3) / 2)
    assert values["n_spixels"] == 2
    # The annotation has no boundary that is not beside void; the superpixels have one, in the first row.
    assert (values["boundary_recall"], values["boundary_precision"]) == (1, 0)
    assert values["mean_distance_to_edge"] == 0


def test_annotation_of_void_alone_has_no_scores():
    values = score(LABELS, np.full_like(GT, VOID), GREY)
    assert {name for name, value in values.items() if math.isnan(value)} == set(PAIR_METRICS)


# Bad input


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"gt_labels": GT.T}, r"label map .*\(5, 2\).*\(2, 5, 3\)"),
        ({"labels": LABELS.T}, r"label map .*\(5, 2\).*\(2, 5, 3\)"),
        ({"metrics": ["asa", "accuracy"]}, r"unknown metric 'accuracy'.*n_spixels, .*asa"),
        ({"image_rgb": GREY / 255}, "image .*float64"),
        ({"labels": LABELS - 1}, "negative.* -1"),
        ({"gt_labels": GT - 2}, "negative.* -2"),
        ({"labels": LABELS / 2}, "a label map must be .*float64"),
        ({"labels": LABELS[:0], "gt_labels": GT[:0], "image_rgb": GREY[:0]}, "a label map must be non-empty"),
    ],
)
def test_bad_input(changes, message):
    with pytest.raises(ValueError, match=message):
        score(**{"labels": LABELS, "gt_labels": GT, "image_rgb": GREY, **changes})


# Videos

WITH_MASK = ("sa3d", "ue3d", "ue_np_3d", "br3d", "asa", "boundary_recall")


def score_video(labels, gt_labels, images=None):
    """Score a volume (T, H, W) frame by frame."""
    labels, gt_labels = np.asarray(labels), np.asarray(gt_labels)
    if images is None:
        images = np.random.default_rng(0).integers(0, 256, (*labels.shape, 3), dtype=np.uint8)
    metrics = VideoMetrics()
    for frame in zip(labels, gt_labels, images, strict=True):
        metrics.add(*frame)
    return metrics.result()


def random_volume(shape=(4, 5, 7), *, n_labels=6, n_segments=3, with_void=True, seed=0):
    """Return labels, masks and images of noise; some pixels and a whole frame are void."""
    rng = np.random.default_rng(seed)
    labels = 2**40 * rng.integers(0, n_labels, shape) + 3
    gt_labels = rng.integers(VOID if with_void else 0, n_segments, shape)
    gt_labels[gt_labels > 1] += 2**30
    if with_void:
        gt_labels[1] = VOID
    return labels, gt_labels, rng.integers(0, 256, (*shape, 3), dtype=np.uint8)


def slow_video_metrics(labels, gt_labels, images):
    void = regions(gt_labels).get(VOID, set())
    spixels = {number: pixels - void for number, pixels in regions(labels).items()}
    segments = {number: pixels for number, pixels in regions(gt_labels).items() if number != VOID}
    accuracies, errors, smaller = [], [], 0
    for number, segment in segments.items():
        touching = [spixel for spixel in spixels.values() if spixel & segment]
        smaller += sum(min(len(spixel & segment), len(spixel - segment)) for spixel in touching)
        if number == 0:
            continue
        inside = [spixel & segment for spixel in touching if len(spixel & segment) >= len(spixel - segment)]
        accuracies.append(sum(map(len, inside)) / len(segment))
        errors.append((sum(map(len, touching)) - len(segment)) / len(segment))
    gt_boundary = slow_boundary(gt_labels, gt_labels) - segments.get(0, set())
    within = sum(
        images[labels == number].var(axis=0).sum() * (labels == number).sum() for number in np.unique(labels)
    )
    sizes = {number: (labels == number).sum(axis=(1, 2)) for number in np.unique(labels)}
    lasting = [of_label[of_label > 0] for of_label in sizes.values() if (of_label > 0).sum() > 1]
    frames = [
        score_label_maps([frame], image, [mask], ["asa", "boundary_recall"])[0].pairs[0]
        for frame, mask, image in zip(labels, gt_labels, images, strict=True)
        if (mask != VOID).any()
    ]
    return {
        "n_spixels": np.mean([len(np.unique(frame)) for frame in labels]),
        "n_labels": len(sizes),
        "sa3d": np.mean(accuracies),
        "ue3d": np.mean(errors),
        "ue_np_3d": smaller / (gt_labels != VOID).sum(),
        "br3d": len(slow_boundary(labels, gt_labels) & gt_boundary) / len(gt_boundary),
        "ev3d": 1 - within / (images.reshape(-1, 3).var(axis=0).sum() * labels.size),
        "tex": np.mean([(of_label > 0).mean() for of_label in sizes.values()]),
        "size_variation": np.mean([of_label.std() / of_label.mean() for of_label in lasting]),
        "asa": np.mean([frame["asa"] for frame in frames]),
        "boundary_recall": np.mean([frame["boundary_recall"] for frame in frames]),
    }


def test_two_frames_by_hand():
    labels = [[[0, 0, 1, 1]], [[0, 2, 1, 1]]]
    gt_labels = [[[0, 0, 0, 1]], [[0, 0, 1, 1]]]
    grey = [[[0, 0, 6, 6]], [[3, 6, 6, 6]]]
    scores = score_video(labels, gt_labels, np.repeat(np.uint8(grey)[..., None], 3, axis=-1))
    assert scores == pytest.approx(
        {
            "n_spixels": 2.5,
            "n_labels": 3,
            # Supervoxel 1 lies in the object by 3 of 4 pixels, and covers it.
            "sa3d": 3 / 3,
            "ue3d": (4 - 3) / 3,
            # The smaller part of supervoxel 1 is its pixel of the background, which counts for both segments.
            "ue_np_3d": (1 + 1) / 8,
            # Boundary columns of the object: 3 and 2. Of the supervoxels: 1, 2 and 0, 1, 2.
            "br3d": 1 / 2,
            # Only supervoxel 0 varies: 0, 0, 3 with mean 1. All eight values have sum 33 and squares 189.
            "ev3d": 1 - (1 + 1 + 4) / (189 - 33**2 / 8),
            "tex": (1 + 1 + 1 / 2) / 3,
            # Sizes 2, 1 and 2, 2; supervoxel 2 lives in one frame.
            "size_variation": (0.5 / 1.5 + 0) / 2,
            "asa": (3 / 4 + 1) / 2,
            "boundary_recall": (1 / 2 + 1) / 2,
        },
        abs=1e-12,
    )
    assert list(scores) == list(VIDEO_METRICS)


def test_video_without_objects():
    scores = score_video(np.arange(40).reshape(1, 4, 10), np.zeros((1, 4, 10), int))
    assert math.isnan(scores["sa3d"])
    assert math.isnan(scores["ue3d"])
    assert scores["br3d"] == 1


@pytest.mark.parametrize("seed", range(8))
def test_random_volumes_equal_the_slow_version(seed):
    # With many segments, some are missing in a frame.
    volume = random_volume(n_labels=2 + seed, n_segments=2 + 3 * seed, with_void=seed % 3 > 0, seed=seed)
    assert score_video(*volume) == pytest.approx(slow_video_metrics(*volume), abs=1e-12)


def test_void_alone_has_no_scores_but_labels_have():
    labels, _, images = random_volume()
    scores = score_video(labels, np.full_like(labels, VOID), images)
    assert all(math.isnan(scores[name]) for name in WITH_MASK)
    expected = score_video(labels, np.zeros_like(labels), images)
    for name in ("tex", "ev3d", "size_variation", "n_spixels", "n_labels"):
        assert scores[name] == expected[name]


def test_frames_are_added_one_by_one():
    """Scores are those of the frames so far, and the caller may use its arrays again."""
    volume = random_volume()
    metrics, buffers = VideoMetrics(), [np.empty_like(each[0]) for each in volume]
    assert all(map(math.isnan, metrics.result().values()))
    for n_frames, frame in enumerate(zip(*volume, strict=True), 1):
        for buffer, values in zip(buffers, frame, strict=True):
            buffer[:] = values
        metrics.add(*buffers)
        expected = score_video(*(each[:n_frames] for each in volume))
        assert metrics.result() == pytest.approx(expected, nan_ok=True)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"labels": np.zeros((3, 4), int)}, r"superpixels: \(3, 4\), but the frames are \(3, 5\)"),
        ({"gt_labels": np.zeros((5, 3), int)}, r"the mask: \(5, 3\), but"),
        ({"labels": np.full((3, 5), -1)}, "not be negative, got -1"),
        ({"gt_labels": np.full((3, 5), -2)}, "not be negative, got -2"),
        ({"labels": np.zeros((3, 5))}, "float64"),
        ({"image_rgb": np.zeros((3, 5, 3))}, "uint8, got float64"),
    ],
)
def test_bad_frames(changes, expected):
    frame = {name: np.zeros((3, 5), int) for name in ("labels", "gt_labels")}
    frame["image_rgb"] = np.zeros((3, 5, 3), np.uint8)
    metrics = VideoMetrics()
    metrics.add(**frame)
    with pytest.raises(ValueError, match=expected):
        metrics.add(**{**frame, **changes})


def test_memory_grows_linearly_with_the_number_of_cells():
    rows, cols = np.indices((200, 400))
    cells = rows // 2 * 100 + cols // 4
    tracemalloc.start()
    scores = score(np.roll(cells, 1, axis=1), cells, metrics=["asa", "ue_np", "mean_iou"])
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert scores == pytest.approx({"asa": 0.75, "ue_np": 0.5, "mean_iou": 0.6})
    assert peak < 50e6  # a table of all pairs has 800 MB


@pytest.mark.parametrize("convert", [torch.from_numpy, np.uint8, np.uint16, np.uint64])
def test_tensors_and_unsigned_labels_get_the_same_scores(convert):
    rows, cols = np.indices((20, 31))
    labels, truth = 255 - rows // 5 * 4 - cols // 8, rows // 7
    image_rgb = np.dstack([rows, cols, rows]).astype(np.uint8)
    metrics = ["asa", "boundary_recall", "compactness", "explained_variation"]
    found = score_label_maps([convert(labels)], torch.from_numpy(image_rgb), [convert(truth)], metrics)
    assert found == score_label_maps([labels], image_rgb, [truth], metrics)
