"""The scenes on which the click network trains. Each object has its own label, and 0 is the background."""

import math
from collections.abc import Callable, Iterator
from functools import partial
from itertools import cycle
from typing import NamedTuple

import cv2
import numpy as np

from lib.apps.scenes.backdrops import add_shadow_and_noise, draw_backdrop
from lib.apps.scenes.shapes import draw_shapes
from lib.datasets.base import FileDataset, SegmentedImage
from lib.pipeline.preprocessing.image import Neighbors
from lib.training.augmentation import recolor, zoom_image
from lib.training.scenes.clips import Clip, degrade, draw_log_uniform, draw_motion, paste, warp
from lib.training.scenes.synthetic_motion import move_objects

_SIDES = 290, 390  # Larger images are downsampled until the square root of their area is in this range.
_CROPPED, _CROP_FRACTIONS = 0.2, (0.55, 0.9)  # In a crop, the border may cut the object.
_MIN_GAP = 5  # pixels between two objects that share a binary mask
_MOSAIC_TILES = 2, 2, 3  # per axis
_MAX_PASTED, _PASTED_SIDES, _TOUCHING = 5, (20, 130), 0.5
_COLLAGE_SIZES, _FOLLOWED_SIZES = (0.45, 1), (0.12, 0.45)  # as fractions of the image
_ROUND = 0.3  # probability that a silhouette is an ellipse
_N_PRODUCTS, _PRODUCT_CONTRASTS = (1, 1, 1, 2, 3, 5), (1, 1, 1, 0.6, 0.3)  # of the objects on a backdrop
# These are the size of a single object, and its deviation from the center, as fractions of the image.
_PRODUCT_SIDES, _PRODUCT_OFFSET = (0.2, 0.7), 0.1
_CUTOUT, _CUTOUT_SIZES = 0.2, (0.25, 0.9)  # probability that a silhouette replaces them, and its sizes
_N_SCENERIES = 6  # Of this many images, the one with the plainest background is a scenery.
_PAN_SPEEDS = 5, 2  # deviations of (dx, dy), in pixels per frame
_WITH_BARS, _FOLLOWED_WITH_BARS = 0.15, 0.85  # probabilities
_PICTURE_WIDTHS = 0.28, 0.55  # between the bars, as fractions of the frame
_DEPTH_BLURS, _DEPTH_NOISES, _DEPTH_RELIEFS = (0.1, 1.5, 3, 4, 5), (0, 0, 0.02), (0, 0, 0.2)
_DEPTH_CONTRASTS = 0, 0, 0.2, 1  # of the image; with 0, only the depth shows the objects


class ClickData(NamedTuple):
    """The annotated images from which the scenes are made."""

    salient: FileDataset  # images with a binary mask of all salient objects, such as DUTS
    instances: FileDataset  # images with a binary mask of one object among others, such as COCO MVal
    stills: FileDataset  # completely segmented images, such as BSDS500
    videos: FileDataset  # frames with the masks of their objects, such as DAVIS


class SceneGenerator:
    """Make scenes of many kinds. It uses every image of a dataset before it repeats one."""

    def __init__(self, data: ClickData, rng: np.random.Generator) -> None:
        self._rng, self._videos, self._video_keys = rng, data.videos, data.videos.sequence_keys
        self._salient, self._instances, self._stills = map(self._read_images, data[:3])

    def make_scene(self) -> SegmentedImage:
        """Return a scene, which may have depth, flow or adjacent frames."""
        kinds: dict[Callable[[], SegmentedImage], float] = {
            self._draw_photo: 0.18,
            self._draw_instance: 0.11,
            self._draw_mosaic: 0.08,
            self._draw_pasted: 0.04,
            self._draw_collage: 0.05,
            self._draw_studio: 0.06,
            self._draw_scenery: 0.03,
            self._draw_segments: 0.04,
            self._draw_shapes: 0.07,
            partial(self._draw_shapes, is_crowd=True): 0.04,
            partial(self._draw_shapes, with_flow=True): 0.07,
            self._draw_depth: 0.07,
            self._draw_moved: 0.05,
            self._draw_followed: 0.05,
            self._draw_frame: 0.06,
        }
        return list(kinds)[self._rng.choice(len(kinds), p=list(kinds.values()))]()

    def _read_images(self, dataset: FileDataset) -> Iterator[SegmentedImage]:
        """Yield the images of a dataset without end, each with its coarsest annotation."""
        for idx in cycle(self._rng.permutation(len(dataset)).tolist()):
            image, flip = dataset[idx], self._rng.choice([-1, 1])
            labels = min(image.annotations, key=np.max).clip(min=0)
            yield SegmentedImage(image.name, image.image_rgb[:, ::flip].copy(), [labels[:, ::flip].copy()])

    def _shrink(self, scene: SegmentedImage) -> SegmentedImage:
        zoom = self._rng.uniform(*_SIDES) / math.sqrt(scene.annotations[0].size)
        return zoom_image(scene, min(zoom, 1), is_flow=False)

    def _draw_photo(self) -> SegmentedImage:
        """Return an image in which each salient component is an object."""
        photo, rng = next(self._salient), self._rng
        mask = (photo.annotations[0] > photo.annotations[0].max() / 2).astype(np.uint8)
        labels = mask * cv2.connectedComponents(cv2.dilate(mask, np.ones((_MIN_GAP, _MIN_GAP))))[1]
        fractions = rng.uniform(*_CROP_FRACTIONS, 2) if rng.random() < _CROPPED else np.ones(2)
        height, width = np.ceil(fractions * mask.shape).astype(int)
        crop = SegmentedImage("photo", photo.image_rgb[:height, :width], [labels[:height, :width]])
        return self._shrink(zoom_image(crop, 1 / fractions.mean(), is_flow=False))

    def _draw_instance(self) -> SegmentedImage:
        photo = next(self._instances)
        return self._shrink(SegmentedImage("instance", photo.image_rgb, [photo.annotations[0].clip(max=1)]))

    def _draw_segments(self) -> SegmentedImage:
        """Return an image in which every segment is an object, such as the sky, a wall or a road."""
        return self._shrink(next(self._stills)._replace(name="segments"))

    def _draw_scenery(self) -> SegmentedImage:
        """Return an image whose background is mostly one area, such as the sky, water or a lawn."""
        photos = [self._draw_photo() for _ in range(_N_SCENERIES)]
        return min(photos, key=_measure_clutter)._replace(name="scenery")

    def _draw_studio(self) -> SegmentedImage:
        """Return objects on a backdrop. Some are pale, so a color like the backdrop's does not decide."""
        rng, photos = self._rng, [self._draw_photo() for _ in range(self._rng.choice(_N_PRODUCTS))]
        labels = np.zeros(photos[0].annotations[0].shape, np.int32)
        backdrop, size = draw_backdrop(labels.shape, rng), np.array(labels.shape[::-1])
        if rng.random() < _CUTOUT:
            cutout = self._cover(backdrop, _CUTOUT_SIZES)
            image_rgb, labels = cutout.image_rgb, cutout.annotations[0]
        else:
            image_rgb, spacing = backdrop.copy(), math.sqrt(len(photos))
            for label, photo in enumerate(photos, start=1):
                sprite = Clip([photo.image_rgb], [(photo.annotations[0] > 0).astype(np.uint8)])
                center = size * rng.normal(1 / 2, _PRODUCT_OFFSET * spacing, (1, 2))
                side = math.sqrt(labels.size) * rng.uniform(*_PRODUCT_SIDES) / spacing
                paste(Clip([image_rgb], [labels]), sprite, center, side, label, rng)
        contrast = rng.choice(_PRODUCT_CONTRASTS)
        image_rgb = contrast * image_rgb + (1 - contrast) * backdrop
        return SegmentedImage("studio", add_shadow_and_noise(image_rgb, labels > 0, rng), [labels])

    def _draw_mosaic(self) -> SegmentedImage:
        """Return a grid of images, whose objects are small and have their real surroundings."""
        n_tiles = int(self._rng.choice(_MOSAIC_TILES))
        photos = [self._draw_photo() for _ in range(n_tiles**2)]
        height, width = np.max([each.annotations[0].shape for each in photos], axis=0) // n_tiles
        image_rgb = np.zeros((n_tiles * height, n_tiles * width, 3), np.uint8)
        labels = np.zeros(image_rgb.shape[:2], np.int32)
        for (row, col), photo in zip(np.ndindex(n_tiles, n_tiles), photos, strict=True):
            tile = np.s_[row * height : (row + 1) * height, col * width : (col + 1) * width]
            own = cv2.resize(photo.annotations[0], (width, height), interpolation=cv2.INTER_NEAREST_EXACT)
            image_rgb[tile] = cv2.resize(photo.image_rgb, (width, height), interpolation=cv2.INTER_AREA)
            labels[tile] = np.where(own > 0, own + labels.max(), 0)
        return SegmentedImage("mosaic", image_rgb, [labels])

    def _draw_pasted(self) -> SegmentedImage:
        """Return an image with further objects, which often touch each other and may be copies."""
        rng, photos = self._rng, [self._draw_photo() for _ in range(3)]
        sprites = [Clip([each.image_rgb], [(each.annotations[0] > 0).astype(np.uint8)]) for each in photos]
        labels, side = photos[0].annotations[0].copy(), draw_log_uniform(*_PASTED_SIDES, rng)
        clip = Clip([photos[0].image_rgb.copy()], [labels])
        for idx in rng.integers(len(sprites), size=1 + rng.integers(_MAX_PASTED)):
            pixels = np.argwhere(labels == (labels.max() if rng.random() < _TOUCHING else labels.min()))
            center = rng.normal(rng.choice(pixels)[::-1], side / 2)
            paste(clip, sprites[idx], center[None], side * rng.lognormal(0, 0.2), labels.max() + 1, rng)
        return SegmentedImage("pasted", degrade(clip, rng).frames[0], [labels])

    def _draw_collage(self) -> SegmentedImage:
        return self._cover(self._draw_photo().image_rgb, _COLLAGE_SIZES)

    def _cover(self, ground: np.ndarray, sizes: tuple[float, float]) -> SegmentedImage:
        """Return an image behind a silhouette that shows another one, so only the outline is a cue."""
        rng, coat = self._rng, self._draw_photo().image_rgb
        silhouette: np.ndarray = (self._draw_photo().annotations[0] > 0).astype(np.uint8)
        left, top, width, height = cv2.boundingRect(silhouette)
        silhouette = silhouette[top : top + height, left : left + width]
        if rng.random() < _ROUND or not silhouette.size:
            silhouette = cv2.getStructuringElement(cv2.MORPH_ELLIPSE, ground.shape[:2])
        labels = np.zeros(ground.shape[:2], np.int32)
        height, width = np.ceil(rng.uniform(*sizes, 2) * labels.shape).astype(int)
        top, left = (rng.beta(2, 2, 2) * np.subtract(labels.shape, (height, width))).astype(int)
        labels[top : top + height, left : left + width] = cv2.resize(silhouette, (width, height))
        image_rgb = np.where(labels[..., None], cv2.resize(coat, labels.shape[::-1]), ground)
        return SegmentedImage("collage", image_rgb, [labels])

    def _draw_shapes(self, **options: bool) -> SegmentedImage:
        return draw_shapes(next(self._stills).image_rgb, self._rng, **options)

    def _draw_depth(self) -> SegmentedImage:
        """Return objects with blurred depth. Where the image shows them, they may stand on the ground."""
        rng = self._rng
        scene = self._draw_shapes() if rng.integers(4) else self._draw_pasted()
        labels, contrast = scene.annotations[0], rng.choice(_DEPTH_CONTRASTS)
        if contrast == 0:  # Nothing separates the objects that touch.
            _, labels = cv2.connectedComponents((labels > 0).view(np.uint8))
        ground, slant = draw_motion(labels.shape, np.zeros(2), rng.choice(_DEPTH_RELIEFS), rng).T
        heights = np.append(0, rng.uniform(1, 3, labels.max()))[labels]
        heights = cv2.erode(heights, np.ones((3, 3)), iterations=int(rng.integers(2)))  # Round rims recede.
        if contrast == 1:
            heights *= np.sin(3 * slant.T).clip(min=0)
        depth = cv2.GaussianBlur(ground.T - heights, (0, 0), rng.choice(_DEPTH_BLURS))
        depth = rng.normal(depth, rng.choice(_DEPTH_NOISES)).astype(np.float32)
        image_rgb = contrast * scene.image_rgb + (1 - contrast) * scene.image_rgb.mean()
        return SegmentedImage("depth", image_rgb.astype(np.uint8), [labels], depth[..., None])

    def _draw_moved(self) -> SegmentedImage:
        """Return an image in which some objects move. The others can be clicked too."""
        still = self._draw_photo() if self._rng.integers(3) else self._draw_pasted()
        labels = still.annotations[0]
        scene = move_objects(still.image_rgb, labels - 1, self._rng)
        is_moving = scene.annotations[0] > 0
        is_hidden = np.isin(labels, labels[is_moving]) & ~is_moving
        return self._add_bars(scene._replace(annotations=[np.where(is_hidden, 0, labels)]), _WITH_BARS)

    def _draw_followed(self) -> SegmentedImage:
        """Return an object that the camera follows. It then stands as still as black bars do."""
        rng, ground = self._rng, self._draw_photo().image_rgb
        scene, pan = self._cover(ground, _FOLLOWED_SIZES), rng.normal(0, _PAN_SPEEDS)
        is_object = scene.annotations[0][..., None] > 0
        frames = [np.where(is_object, scene.image_rgb, warp(ground, time * pan)) for time in (-1, 1)]
        return self._add_bars(scene._replace(neighbors=Neighbors(*frames)), _FOLLOWED_WITH_BARS)

    def _draw_frame(self) -> SegmentedImage:
        """Return a frame of a real video. The flow model knows it too well, unless its colors change."""
        keys, step = self._video_keys, self._rng.choice([-2, -1, 1, 2])
        idx = int(self._rng.integers(len(keys)))
        previous, frame, following = (
            self._videos[other if keys[other] == keys[idx] else idx]
            for other in np.clip([idx - step, idx, idx + step], 0, len(keys) - 1)
        )
        neighbors = Neighbors(previous.image_rgb, following.image_rgb)
        scene = SegmentedImage("frame", frame.image_rgb, [frame.annotations[0].clip(0)], neighbors=neighbors)
        return self._add_bars(recolor(self._shrink(scene), self._rng), _WITH_BARS)

    def _add_bars(self, scene: SegmentedImage, probability: float) -> SegmentedImage:
        """Cover both sides of the objects with black bars, which do not move with the camera."""
        if self._rng.random() >= probability:
            return scene
        labels = scene.annotations[0]
        cols = np.arange(labels.shape[1])
        center = np.average(cols, weights=1 + np.count_nonzero(labels, axis=0))
        is_shown = np.abs(cols - center) < len(cols) * self._rng.uniform(*_PICTURE_WIDTHS) / 2
        image_rgb = scene.image_rgb * is_shown[:, None]
        neighbors = scene.neighbors.map(lambda frame: frame * is_shown[:, None])
        return SegmentedImage("bars", image_rgb, [labels * is_shown], neighbors=neighbors)


def _measure_clutter(scene: SegmentedImage) -> float:
    """Return the standard deviation of the colors of the background; infinity if there is none."""
    colors = scene.image_rgb[scene.annotations[0] == 0]
    return float(colors.std(axis=0).mean()) if len(colors) else math.inf
