"""Synthetic motion for annotated still images, which teaches a flow model what real videos rarely show.

Each scene has three frames, of which the middle one is annotated. The flow is usually estimated from the
frames, so it has the artifacts of real flow. Positions here are (x, y), and displacements are (dx, dy).
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import cv2
import numpy as np
from scipy import ndimage

from lib.datasets.base import SegmentedImage, renumber
from lib.optflow.estimation import QUICK, estimate_direction
from lib.pipeline.preprocessing.image import Neighbors
from lib.runtime.defaults import N_FLOW_CHANNELS, VOID
from lib.training.augmentation import compress, recolor
from lib.training.scenes.clips import (
    Clip,
    add_noise,
    degrade,
    draw_log_uniform,
    draw_motion,
    film,
    paste,
    positions,
    walk,
    warp,
)

MIN_SIDE = 32  # pixels; smaller images leave no room for motion
_MIN_AREA, _MAX_AREA = 0.003, 0.45  # of a moving segment, as a fraction of the image
_FIXED_CAMERA = 0.5  # probability in slow motion
_TIMES = -1, 0, 1
_COMPRESSED, _QUALITIES = 0.7, (40, 96)  # probability of JPEG compression, and the range of its quality

_WITH_HOLES, _WITH_BARS = 0.3, 0.25  # probabilities that moved segments have holes, and thin occluders
_EXACT_FLOW = 0.3  # probability of their true flow; otherwise, the network would blur a user's sharp flow
_MAX_HOLES, _HOLE_RADII = 6, (3, 24)  # Lengths are ranges in pixels.
_MAX_BARS, _BAR_WIDTHS = 4, (3, 13)

_WAVE_SPEEDS = 0.15, 0.8  # range, relative to the speed of the objects
_MAX_WAVE_SPEED = 4  # Objects above this speed, in pixels per frame, get no faster waves.
_MAX_WAVE_KNOTS = 24  # per side of the image; more knots make shorter waves
_CROWD_SPREAD = 70  # pixels; standard deviation of the distance between two camouflaged objects
# A blob is a deformed disk. Its radius is a fraction of the frame's shorter side, and the deformation is a
# fraction of that radius.
_BLOB_RADIUS, _BLOB_DEFORMATION = 0.3, 0.2
_SPRITE_MARGIN = 8  # pixels around an object, into which it may deform

_SLOWDOWNS = 3, 25  # range of the factor by which the motion of a real frame is slowed
_ON_THE_SPOT = 0.4  # probability that its objects only deform in front of a fixed camera, as a speaker does


class Style(NamedTuple):
    """The number, the placement and the speed of the objects in a scene. Ranges exclude their upper end."""

    # Speeds are ranges in pixels per frame. The objects of a fast scene share a typical speed, and each
    # object of a slow scene has its own.
    fast_speeds: tuple[float, float] = 0.8, 16.0
    slow_speeds: tuple[float, float] = 0.1, 4.0
    n_moved: tuple[int, int] = 1, 4
    n_camouflaged: tuple[int, int] = 1, 2
    n_pasted: tuple[int, int] = 3, 8
    pasted_sides: tuple[float, float] = 16, 130  # range of the root of the area, in pixels
    twin: float = 0.4  # probability that a pasted object is a copy of the previous one
    touching: float = 0.35  # probability that it touches or crosses the previous one
    retextured: float = 0.25  # probability that it has the texture of the still image
    is_independent: bool = False  # If False, a pasted object roughly follows the one that it touches.
    has_waves: bool = False  # in the background


SPARSE = Style()
CROWD = Style(
    fast_speeds=(1.0, 10.0),
    slow_speeds=(0.3, 4.0),
    n_moved=(4, 8),
    n_camouflaged=(4, 8),
    n_pasted=(6, 11),
    pasted_sides=(45, 190),
    twin=0.6,
    touching=0.8,
    retextured=0.4,
    is_independent=True,
)


def paste_objects(
    frame: SegmentedImage | None,
    still: SegmentedImage,
    draw_frame: Callable[[], SegmentedImage],
    rng: np.random.Generator,
    style: Style = SPARSE,
    *,
    is_slow: bool = False,
) -> SegmentedImage:
    """Paste the objects of random frames onto a `frame` and its neighbors, or else onto a still image."""
    size = np.array(still.image_rgb.shape[1::-1])
    if frame is None:
        camera_speed = rng.choice([0, 0, 0.3, 1] if is_slow else [0, 0, 1, 3])
        motion = camera_speed * draw_motion(tuple(size[::-1]), size / 2, rng.choice([0, 0.3]), rng)
        if style.has_waves:
            motion += _draw_waves(motion.shape[:2], 0.8 if is_slow else 3, rng)
        frames = [warp(still.image_rgb, time * motion) for time in _TIMES]
        labels = np.zeros(size[::-1], np.uint8)
    else:
        previous, following = (frame.image_rgb if each is None else each for each in frame.neighbors)
        frames = [previous, frame.image_rgb, following]
        labels = renumber(frame.annotations[0].clip(min=0)).astype(np.uint16)
    clip = film(Clip(frames, [labels] * len(_TIMES)), size, rng, pace=0.05 if is_slow else 1)

    speed, first_label = draw_log_uniform(*style.fast_speeds, rng), int(labels.max()) + 1
    sprite, path, pace = None, None, 1.0
    for label in range(first_label, first_label + rng.integers(*style.n_pasted)):
        if is_slow:
            speed = draw_log_uniform(*style.slow_speeds, rng)
            pace = speed / style.slow_speeds[1]
        if sprite is None or rng.random() >= style.twin:
            sprite = _cut_out(draw_frame(), still.image_rgb, pace, rng, style)
        side = draw_log_uniform(*style.pasted_sides, rng)
        if path is None or rng.random() >= style.touching:
            path = size * rng.uniform(0.1, 0.9, 2) + walk(rng, speed, len(_TIMES), 2)
        elif style.is_independent:
            center = rng.normal(path[1], side / 2).clip(0.1 * size, 0.9 * size)
            path = center + walk(rng, speed, len(_TIMES), 2)
        else:
            path = path + rng.normal(0, side / 2, 2) + walk(rng, speed / 3, len(_TIMES), 2)
        if sprite is not None:
            paste(clip, sprite, path, side, label, rng, pace=pace)
    return _with_flow(degrade(clip, rng).frames, clip.labels[1].astype(np.int32), rng)


def move_objects(
    image_rgb: np.ndarray,
    segments: np.ndarray,
    rng: np.random.Generator,
    style: Style = SPARSE,
    *,
    is_slow: bool = False,
) -> SegmentedImage:
    """Move a few segments against the background, which gets the label 0.

    They may have holes, and pass behind bars. If no segment has a suitable size, only the background moves.
    """
    chosen = choose_segments(segments, rng, style)
    if len(chosen) == 0:
        return move_background(image_rgb, rng)
    shape, middle = segments.shape, np.divide(segments.shape[::-1], 2)
    speed = draw_log_uniform(*(style.slow_speeds if is_slow else style.fast_speeds), rng)
    camera = speed * rng.uniform(0, 1.2) * draw_motion(shape, middle, 0, rng)
    camera += speed * rng.uniform(0, 0.12) * draw_motion(shape, middle, 0.7, rng)  # mild parallax
    if is_slow and rng.random() < _FIXED_CAMERA:
        camera[:] = 0
    flow = camera + _draw_waves(shape, speed, rng) if style.has_waves else camera  # of the background

    is_object = np.isin(segments, chosen)
    background, inside = _inpaint(image_rgb, is_object), np.argwhere(is_object)[:, ::-1]
    is_solid = ~_draw_holes(shape, inside, rng) if rng.random() < _WITH_HOLES else True
    labels, layers = np.zeros(shape, np.int32), []
    for label, segment in enumerate(chosen, 1):
        center = np.argwhere(segments == segment).mean(axis=0)[::-1]
        mask = (segments == segment) & is_solid
        labels[mask] = label
        speed = draw_log_uniform(*style.slow_speeds, rng) if is_slow else speed
        motion = speed * rng.uniform(0.5, 1.3) * draw_motion(shape, center, rng.uniform(0, 0.6), rng)
        layers.append((image_rgb, mask.astype(np.float32), motion + camera if rng.random() < 0.5 else motion))
    if rng.random() < _WITH_BARS:  # Like a fence, they belong to the background.
        opacity = _draw_bars(shape, inside, rng)
        labels[opacity > 0.5] = 0
        texture = image_rgb[::-1] // 4 + np.uint8(rng.integers(192))
        layers.append((texture, opacity, camera))

    frames = []
    for time in _TIMES:
        # The middle frame keeps the real surroundings of the boundaries.
        frame = (
            warp(background, time * flow) if time else np.where(is_object[..., None], background, image_rgb)
        )
        for texture, opacity, motion in layers:
            alpha = warp(opacity, time * motion)
            frame = cv2.blendLinear(warp(texture, time * motion), frame, alpha, 1 - alpha)
        frames.append(frame)
    deviation = rng.uniform(0, 3)
    scene = _with_flow([add_noise(frame, deviation, rng) for frame in frames], labels, rng)
    if rng.random() >= _EXACT_FLOW:
        return scene
    for _, opacity, motion in layers:
        flow = np.where(opacity[..., None] > 0.5, motion, flow)
    return scene._replace(extra=np.dstack([flow[..., ::-1], -flow[..., ::-1]]).astype(np.float32))


def move_camouflaged(
    image_rgb: np.ndarray,
    masks: Sequence[np.ndarray],
    rng: np.random.Generator,
    style: Style = SPARSE,
    *,
    is_slow: bool = False,
) -> SegmentedImage:
    """Move overlapping silhouettes, given as masks of any size, that have the texture of the background."""
    segments, painted, center = np.zeros(image_rgb.shape[:2], np.int32), image_rgb, None
    for label, mask in enumerate(sorted(masks, key=np.count_nonzero, reverse=True), 1):
        if mask.any():
            silhouette = mask[mask.any(axis=1)][:, mask.any(axis=0)].astype(np.float32)
            size = np.minimum(np.multiply(silhouette.shape, rng.uniform(0.3, 1.1)), segments.shape)
            height, width = np.ceil(size).astype(int)
            last_corner = np.subtract(segments.shape, (height, width))
            if center is None:  # The smaller silhouettes gather in front of the first one.
                top, left = rng.integers(last_corner, endpoint=True)
                center = np.add((top, left), size / 2)
            else:
                top, left = rng.normal(center - size / 2, _CROWD_SPREAD).astype(int).clip(0, last_corner)
            box = segments[top : top + height, left : left + width]
            box[cv2.resize(silhouette, (width, height)) > 0.5] = label
        shift = rng.integers(-60, 60, size=2).tolist() if rng.random() < 0.5 else [0, 0]
        painted = np.where(segments[..., None] == label, np.roll(image_rgb, shift, axis=(0, 1)), painted)
    return move_objects(painted, segments, rng, style, is_slow=is_slow)


def move_blobs(frame: SegmentedImage, rng: np.random.Generator) -> SegmentedImage:
    """Move a camouflaged crowd over an annotated frame, whatever its labels mean.

    Its largest segment is the background. The others are void, so that the scene contradicts no annotation.
    """
    segments = renumber(frame.annotations[0]) - VOID
    side = min(segments.shape)
    shape, center, radius = (side, side), np.full(2, side / 2), _BLOB_RADIUS * side
    masks = []
    for _ in range(rng.integers(*CROWD.n_camouflaged)):
        deformation = draw_motion(shape, center, _BLOB_DEFORMATION * radius, rng, max_knots=7)
        masks.append(np.linalg.norm(positions(shape) + deformation - center, axis=2) < radius)
    scene = move_camouflaged(frame.image_rgb, masks, rng, CROWD, is_slow=rng.random() < 0.5)
    (labels,) = scene.annotations
    labels[(labels == 0) & (segments != np.bincount(segments.ravel()).argmax())] = VOID
    return scene


def move_background(image_rgb: np.ndarray, rng: np.random.Generator) -> SegmentedImage:
    """Return a scene without objects, whose flow comes from sensor noise, waves or parallax."""
    shape, kind = image_rgb.shape[:2], rng.choice(["noise", "waves", "drive"], p=[0.2, 0.4, 0.4])
    middle = np.divide(shape[::-1], 2)
    motion = rng.choice([0, 2]) * draw_motion(shape, middle, 0, rng)
    if kind == "waves":
        motion += rng.uniform(0.5, 3) * draw_motion(shape, middle, 1, rng, max_knots=28)
    elif kind == "drive":  # The camera passes over a ground plane and between two walls.
        offsets = positions(shape) - rng.uniform(0.3, 0.7, size=2) * shape[::-1]
        closeness = np.maximum(offsets[..., 1], np.abs(offsets[..., 0]) * rng.uniform(0.2, 0.8)) / shape[0]
        motion += rng.uniform(0.03, 0.3) * closeness[..., None] * offsets
    deviation = rng.uniform(1, 8)
    frames = [add_noise(warp(image_rgb, time * motion), deviation, rng) for time in _TIMES]
    return _with_flow(frames, np.zeros(shape, np.int32), rng)


def slow_down(frame: SegmentedImage, rng: np.random.Generator) -> SegmentedImage:
    """Replace the neighbors of a real frame by closer ones, which are interpolated along its flow."""
    assert frame.extra is not None
    labels = frame.annotations[0]
    flow, is_object = np.nan_to_num(frame.extra) / draw_log_uniform(*_SLOWDOWNS, rng), labels > 0
    motions = [flow[..., :1:-1], flow[..., 1::-1]]  # to the previous and to the following frame
    if rng.random() < _FIXED_CAMERA and is_object.any() and not is_object.all():
        at_rest = is_object if rng.random() < _ON_THE_SPOT else ~is_object
        for idx, motion in enumerate(motions):
            motion = motion - np.median(motion[at_rest], axis=0)
            is_covered = warp(is_object.view(np.uint8), motion, cv2.INTER_NEAREST) > 0
            motions[idx] = (is_object | is_covered)[..., None] * motion
    previous, following = (warp(frame.image_rgb, motion, cv2.INTER_CUBIC) for motion in motions)
    deviation = rng.uniform(0.5, 3)
    frames = [add_noise(each, deviation, rng) for each in (previous, frame.image_rgb, following)]
    return _with_flow(frames, labels, rng)


def estimate_again(frame: SegmentedImage, rng: np.random.Generator) -> SegmentedImage:
    """Estimate the flow of a downsampled frame at its new size, where it is less accurate."""
    previous, following = (frame.image_rgb if each is None else each for each in frame.neighbors)
    return _with_flow([previous, frame.image_rgb, following], frame.annotations[0], rng)


def choose_segments(segments: np.ndarray, rng: np.random.Generator, style: Style = SPARSE) -> np.ndarray:
    """Draw a few labels. Segments along the image border are rarely objects, and less likely."""
    labels, sizes = np.unique(segments[segments >= 0], return_counts=True)
    fits = (sizes > _MIN_AREA * segments.size) & (sizes < _MAX_AREA * segments.size)
    labels, odds = labels[fits], np.sqrt(sizes[fits])
    if len(labels) == 0:
        return labels
    border = np.concatenate([segments[0], segments[-1], segments[:, 0], segments[:, -1]])
    odds[(border == labels[:, None]).mean(axis=1) > 0.08] *= 0.15
    n_chosen = min(len(labels), int(rng.integers(*style.n_moved)))
    return rng.choice(labels, n_chosen, replace=False, p=odds / odds.sum())


def _cut_out(
    frame: SegmentedImage, texture: np.ndarray, pace: float, rng: np.random.Generator, style: Style
) -> Clip | None:
    """Return an object of a frame as a sprite that deforms at a `pace`; None if the frame has no object."""
    labels = frame.annotations[0]
    if labels.max() <= 0:
        return None
    mask = (labels == rng.choice(labels[labels > 0])).astype(np.uint8)
    left, top, width, height = cv2.boundingRect(mask)
    box = tuple(
        slice(max(0, start - _SPRITE_MARGIN), start + length + _SPRITE_MARGIN)
        for start, length in ((top, height), (left, width))
    )
    mask, image_rgb = mask[box], frame.image_rgb[box]
    if rng.random() < style.retextured:
        image_rgb = cv2.resize(texture, mask.shape[::-1])
    image_rgb = recolor(SegmentedImage(frame.name, image_rgb, []), rng).image_rgb
    motion = draw_motion(mask.shape, np.divide(mask.shape[::-1], 2), rng.uniform(0, 2), rng, max_knots=7)
    motion *= pace
    frames = [warp(image_rgb, time * motion) for time in _TIMES]
    return Clip(frames, [warp(mask, time * motion, cv2.INTER_NEAREST) for time in _TIMES])


def _draw_waves(shape: tuple[int, ...], speed: float, rng: np.random.Generator) -> np.ndarray:
    """Return the displacement (H, W, 2) of waves behind objects that move at about this speed."""
    deviation = min(speed, _MAX_WAVE_SPEED) * rng.uniform(*_WAVE_SPEEDS)
    return deviation * draw_motion(shape, np.divide(shape[::-1], 2), 1, rng, max_knots=_MAX_WAVE_KNOTS)


def _draw_holes(shape: tuple[int, ...], points: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    """Return a mask (H, W) of ellipses around some of the points (N, 2)."""
    mask = np.zeros(shape, np.uint8)
    for center in rng.choice(points, rng.integers(_MAX_HOLES) + 1).tolist():
        radii = rng.integers(*_HOLE_RADII, size=2).tolist()
        cv2.ellipse(mask, center, radii, rng.uniform(0, 180), 0, 360, [1], cv2.FILLED)
    return mask > 0


def _draw_bars(shape: tuple[int, ...], points: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    """Return the opacity (H, W) of straight bars through some of the points (N, 2)."""
    levels = np.zeros(shape, np.uint8)
    for center in rng.choice(points, rng.integers(_MAX_BARS) + 1):
        reach = rng.normal(scale=max(shape), size=2).astype(int)
        width = int(rng.integers(*_BAR_WIDTHS))
        cv2.line(levels, (center - reach).tolist(), (center + reach).tolist(), [255], width, cv2.LINE_AA)
    return levels.astype(np.float32) / 255


def _inpaint(image_rgb: np.ndarray, mask: np.ndarray) -> np.ndarray:
    """Fill a mask with the mirror image of its surroundings, which the moving objects then uncover."""
    hole = ndimage.binary_dilation(mask, iterations=2)
    nearest = ndimage.distance_transform_edt(hole, return_distances=False, return_indices=True)
    rows, cols = 2 * nearest - np.indices(mask.shape)
    return image_rgb[rows.clip(0, mask.shape[0] - 1), cols.clip(0, mask.shape[1] - 1)]


def _with_flow(frames: list[np.ndarray], labels: np.ndarray, rng: np.random.Generator) -> SegmentedImage:
    """Return the middle one of three frames, with its labels, its neighbors and its estimated flow."""
    if rng.random() < _COMPRESSED:
        quality = int(rng.integers(*_QUALITIES))
        frames = [compress(frame, quality) for frame in frames]
    flow = np.dstack([estimate_direction(frames[1], other, QUICK) for other in (frames[2], frames[0])])
    neighbors = Neighbors(frames[0], frames[2])
    return SegmentedImage("synthetic motion", frames[1], [labels], flow, N_FLOW_CHANNELS, neighbors=neighbors)
