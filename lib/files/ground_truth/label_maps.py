"""Read label maps from image files and .npy files."""

import logging
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from PIL import Image, UnidentifiedImageError
from scipy import ndimage
from scipy.ndimage import distance_transform_edt, gaussian_gradient_magnitude, maximum_filter, minimum_filter
from skimage.measure import label, regionprops
from skimage.segmentation import clear_border

from lib.files.ground_truth.stored_labels import Key, StoredLabels
from lib.files.images import check_header, lay_over, read_stored, read_upright
from lib.files.pairing.candidates import folder_of, without_shared_start
from lib.files.reading import StoredImage, named_errors
from lib.files.tiff import NODATA_TAG
from lib.pipeline.preprocessing.in_memory import opacity_of
from lib.runtime.errors import InputError
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

LOSSY_SUFFIXES = (".jpg", ".jpeg")
VOC_VOID = 255
_VOC_FOLDER = re.compile(r"Segmentation(Class|Object)(?![a-z])")  # also SegmentationClassAug
_PHOTOMETRIC_TAG = 262  # of TIFF; its value 0 means that 0 is white
_MIN_ISLANDS = 4  # of background within one object, in a mask that may be inverted

_NPY_HEADER_BYTES = 64  # A .npy file states its data type within this many bytes.

_MAX_COLORS = 1000  # A file with more colors is a natural image rather than a label map.
_FLAT_SIDE, _MAX_RIPPLE = 5, 16  # Within this many pixels, a class in a JPEG file varies less than this.
_MAX_SOFT_WIDTH = 5  # pixels from the background to the middle of a thin object in a JPEG file

CUT_OUT = "cut-out of an image"  # The web demo writes this into the header of its cut-outs.
_MIN_TEXTURED = (
    0.4  # In a photograph, more than this fraction of the pixels differ from their right neighbor.
)
_MIN_SHADES = 16  # A textured file with fewer values is a mask of thin objects.
_MIN_ALPHA = 0.05  # relative to the highest alpha of a layer; fainter paint is invisible
_MIN_LINE_LENGTH = 16  # in line widths; the lines of an edge map are longer, and filled objects are not

# Limits for the detection of anti-aliased boundaries. It only applies to maps with few objects, in which the
# soft pixels are a minority. Not all soft pixels need to be blends of their neighbors, because sharpening
# makes about half of them darker or brighter.
_MAX_SOLID_LABELS = 64
_MAX_SOFT_FRACTION = 0.4
_MIN_BLEND_FRACTION = 0.4


@dataclass(frozen=True)
class LabelMapFile:
    """File with the labels of an image, or with some of its objects."""

    file: Path
    is_named: bool = False  # True if the user has named it as ground truth
    is_like_output: bool = False  # True if it is named like a propagated mask, which it may correct
    is_as_stored: bool | None = None  # True if its folder ignores the EXIF orientation; see `lay_over`

    kind = "label map"

    @property
    def class_file(self) -> Path:
        """The class map that PASCAL VOC keeps for a map of objects, or else the file itself."""
        parts = ("SegmentationClass" if part == "SegmentationObject" else part for part in self.file.parts)
        return path if (path := Path(*parts)).is_file() else self.file

    def read(self, size: tuple[int, int], image: Path | None) -> StoredLabels:
        """Read the labels, with those of the `class_file`."""
        labels, class_map = read_label_map(self.file, size, is_named=self.is_named), None
        labels = (
            labels if image is None else lay_over(image, labels, self.file, is_as_stored=self.is_as_stored)
        )
        if self.class_file != self.file:
            class_map = LabelMapFile(self.class_file, is_as_stored=self.is_as_stored).read(size, image)
            if class_map.labels.shape != labels.shape:
                raise InputError(f"{self.class_file} has another size than {self.file}")
        is_voc = any(map(_VOC_FOLDER.match, own_folders(self.file, image)))
        if not is_voc and (labels == VOC_VOID).any():
            with suppress(UnidentifiedImageError), Image.open(self.file) as opened:
                colors = opened.convert("RGB").getcolors() if opened.mode in ("P", "RGB", "RGBA") else None
                is_voc = any(color == tuple(voc_colors()[VOC_VOID]) for _, color in colors or ())
        return StoredLabels(labels, is_voc=is_voc, class_map=class_map)


def own_folders(file: Path, image: Path | None) -> Sequence[str]:
    """Return the folders of a label file that its image is not in. Those above both say nothing about it."""
    if image is None:
        return Path(folder_of(file)).parts[-1:]
    return without_shared_start(folder_of(file), folder_of(image))[0]


def read_label_map(file: Path, size: tuple[int, int] | None = None, *, is_named: bool = False) -> np.ndarray:
    """Read a label map, (H, W) integers. The nodata pixels of a TIFF file are masked.

    A .npy file must hold integers or booleans. In an image file, the labels are palette indices, gray values
    or colors. If all colors are gray, the gray values are the labels. If all colors belong to the color map
    of DAVIS and PASCAL VOC, their indices in it are the labels. A lossy format such as JPEG can only hold a
    black and white mask. In a cut-out of an image, the opaque pixels are one object.

    Raises `InputError` for any other content, and for a file that is far too large for an image of `size`. If
    a file `is_named` as ground truth, very many colors cause only a warning.
    """
    with named_errors(file, "label map"):
        if file.suffix.lower() == ".npy":
            labels = np.array(np.load(file, mmap_mode="r"))  # Mapping checks the header against the size.
            # Network outputs often have axes of length 1.
            labels = labels.squeeze() if labels.ndim > 2 else labels
            if labels.ndim != 2 or labels.dtype.kind not in "iub":
                raise InputError(f"must be an array (H, W) of integers, got {labels.dtype} of {labels.shape}")
            return labels.astype(np.uint8) if labels.dtype == bool else labels
        check_header(file, size)
        # TIFF files that Pillow cannot open are read below.
        with suppress(UnidentifiedImageError), Image.open(file) as image:
            if image.mode in ("1", "P"):
                labels = read_upright(file, image).astype(np.int32)
                tags = getattr(image, "tag_v2", {})
                if tags.get(_PHOTOMETRIC_TAG) == 0:  # Pillow has inverted the stored bits.
                    labels = 1 - labels
                nodata = tags.get(NODATA_TAG)
                if nodata is not None:
                    return np.ma.masked_equal(labels, int(float(nodata)))
                if image.mode != "P" or not _is_gray_palette(image):
                    return labels
        stored = read_stored(file)
        if _is_cut_out(stored, file):
            log_once(logger, CUT_OUT, "%s is a cut-out, so its opaque pixels are one object", file)
            return (opacity_of(stored.pixels)[..., 0] > 0.5).astype(np.int32)
        if stored.is_lossy:
            return _threshold_lossy_mask(stored)
        labels = _colors_to_labels(np.ma.filled(stored.pixels, 0), stored, file)
        if (
            stored.pixels.shape[2] >= 3
            and labels.max() > _MAX_COLORS
            and len(np.unique(labels)) > _MAX_COLORS
        ):
            if not is_named:
                advice = "save it in grayscale, or select it with `label_sources`"
                raise InputError(f"has too many colors for a label map; {advice}")
            log_once(logger, "colors", "%s has very many colors, and each becomes a segment", file)
        is_empty = np.ma.getmaskarray(stored.pixels).all(axis=2)
        return np.ma.MaskedArray(labels, is_empty) if is_empty.any() else labels


def cast_labels(labels: np.ndarray, dtype: type, file: Path) -> np.ndarray:
    """Convert the labels of a file to an integer type; raise `InputError` if that would change any."""
    with np.errstate(invalid="ignore"):
        converted: np.ndarray = labels.astype(dtype)
        if (converted.astype(labels.dtype) != labels).any():
            raise InputError(f"{file} has NaN, huge or non-integer labels; save them as 32-bit integers")
    return converted


def read_colors(file: Path) -> tuple[dict[int, Key], bool]:
    """Return the color of each label in a label map with colors, and whether the labels are stored too."""
    stored = None if file.suffix.lower() == ".npy" else read_stored(file)
    if stored is None or stored.is_lossy or stored.pixels.shape[2] < 3 or _is_cut_out(stored, file):
        return {}, True
    labels, pixels = read_label_map(file, is_named=True), np.ma.filled(stored.pixels, 0)
    medians = find_medians(pixels[..., :3] * (pixels[..., 3:] > 0).all(axis=2, keepdims=True), labels)
    colors, has_palette = {number: color_key(color) for number, color in medians.items()}, False
    with suppress(UnidentifiedImageError), Image.open(file) as opened:
        has_palette = opened.mode == "P"
    if not has_palette and list(colors) == [0, 255] and _is_black_and_white(np.array([*medians.values()])):
        return {0: 0, 255: 255}, False  # The shades of a painted mask do not name classes.
    is_inverting = colors == {0: 255, max(colors, default=0): 0}
    if is_inverting or len(set(colors.values())) < len(colors):  # The palette is only for display.
        return {}, True
    last = len(colors) - 1
    # An adaptive palette puts the black background last, and has arbitrary indices.
    is_adaptive = last > 0 and colors.get(last) == 0 and np.mean(labels == last) > 0.5
    return colors, has_palette and not is_adaptive


def has_colors(file: Path) -> bool:
    """Return True for a file that stores colors, and not gray values or palette indices."""
    with suppress(UnidentifiedImageError), Image.open(file) as opened:
        return opened.mode in ("RGB", "RGBA")
    return False


def color_key(color: Sequence[int]) -> Key:
    """Return the value of a gray, and a text such as "#ff0000" for another color."""
    return color[0] if len(set(color)) == 1 else "#{:02x}{:02x}{:02x}".format(*color)


def find_medians(values: np.ndarray, labels: np.ndarray) -> dict[int, list[int]]:
    """Return the median of each channel of integers (H, W, C) under each label."""
    present = np.unique(np.ma.compressed(labels))
    medians = [ndimage.median(plane, labels, present) for plane in np.moveaxis(values, 2, 0) if present.size]
    return dict(zip(present.tolist(), np.transpose(medians).astype(int).tolist(), strict=True))


def is_pickled(file: Path) -> bool:
    """Return True for a .npy file of Python objects, such as `_seg.npy` of Cellpose. Loading it runs code."""
    if file.suffix.lower() != ".npy":
        return False
    with suppress(OSError), file.open("rb") as opened:  # Errors are reported when the labels are read.
        return b"'descr': '|O'" in opened.read(_NPY_HEADER_BYTES)
    return False


def _is_cut_out(stored: StoredImage, file: Path) -> bool:
    """Return True for a part of an image on a transparent background, by its header, name or texture."""
    if not stored.has_opacity:
        return False
    with file.open("rb") as opened:
        if CUT_OUT.encode() in opened.read(256) or file.stem.endswith("_cutout"):
            return True
    is_opaque = stored.pixels[..., -1] > 0
    differs = (stored.pixels[:, 1:, :-1] != stored.pixels[:, :-1, :-1]).any(axis=2)
    differs = differs[is_opaque[:, 1:] & is_opaque[:, :-1]]
    return not is_opaque.all() and differs.sum() > _MIN_TEXTURED * differs.size


def _is_gray_palette(image: Image.Image) -> bool:
    """Return True if the labels of a palette image are its gray values rather than its indices.

    This is the case if all its colors are gray, and an encoder has reordered the palette. GIF encoders always
    do. In other formats, black at an index other than 0 reveals it. Such an encoder leaves no index unused,
    unlike a lookup table, and its colors do not look inverted.
    """
    palette, indices = np.array(image.getpalette()).reshape(-1, 3), np.asarray(image)
    present = np.unique(indices)
    used = palette[present]
    if (used != used[:, :1]).any():
        return False
    if palette[0].any() and (present[-1] >= len(present) or looks_inverted(palette[:, 0][indices])):
        return False
    return bool(image.format == "GIF" or (palette[0].any() and not used.any(axis=1).all()))


def looks_inverted(labels: np.ndarray) -> bool:
    """Return True if the background of a mask (H, W) is many islands within a single object."""
    labels = np.ma.filled(labels, 0)
    if np.mean(border_of(labels) != 0) <= 0.5 or np.ptp(labels[labels != 0]) > 0:
        return False
    sizes = np.bincount(label(labels != 0)[labels != 0])
    # Most blocks between roads reach the border of the image.
    n_parts, n_islands = label(labels == 0).max(), label(clear_border(labels == 0)).max()
    return bool(sizes.max() > 0.9 * sizes.sum() and n_islands >= max(_MIN_ISLANDS, n_parts / 3))


def _threshold_lossy_mask(stored: StoredImage) -> np.ndarray:
    """Return the bright pixels of a JPEG file or similar. Its compression corrupts any other labels."""
    pixels = np.ma.filled(stored.pixels, 0)
    colors = _read_paint(pixels) if stored.has_opacity else pixels
    brightness = colors.max(axis=2)
    # Gray pixels near solid black or white are soft edges, which make up most of a thin object.
    is_solid = (maximum_filter(brightness, 3) <= 31) | (minimum_filter(brightness, 3) >= 224)
    is_between = (brightness > 31) & (brightness < 224) & ~maximum_filter(is_solid, 2 * _MAX_SOFT_WIDTH + 1)
    # A small class shows in flat areas, which neither ringing nor a soft edge has.
    window = _FLAT_SIDE, _FLAT_SIDE, 1
    is_flat = (maximum_filter(colors, window) - minimum_filter(colors, window)).max(axis=2) < _MAX_RIPPLE
    painted = colors[is_flat & (brightness > 31)]
    has_classes = painted.size > 0 and np.ptp(painted, axis=0).max() > 4 * _MAX_RIPPLE
    if 0 < brightness.max() < 128 or is_between.mean() > 0.1 or has_classes:
        raise InputError("has a lossy format such as JPEG, which corrupts labels; save label maps as PNG")
    return (brightness > 127).astype(np.int32)


def _colors_to_labels(colors: np.ndarray, stored: StoredImage, file: Path) -> np.ndarray:
    """Convert the gray values or colors (H, W, C) of the file `stored` to labels (H, W)."""
    if stored.has_opacity:
        colors = _read_paint(colors)
    if (colors == colors[..., :1]).all():
        grays = colors[..., 0]
        if grays.dtype in (np.uint8, np.uint16):
            grays = _without_soft_edges(grays, colors[..., :1], file)
            # Next to pure white, dark grays may be class numbers, with 255 for void.
            if _is_painted_binary(colors, grays != colors[..., 0]) and (grays[grays > 127] != 255).any():
                return np.where(grays > 127, 255, 0)
        return cast_labels(grays, np.int32 if grays.dtype.itemsize < 4 else np.int64, file)
    to_integer = np.array([1 << 32, 1 << 16, 1])
    present, labels = np.unique(colors @ to_integer, return_inverse=True)
    labels = labels.reshape(colors.shape[:2])
    known = (voc_colors() @ to_integer).tolist()
    if set(present.tolist()) <= set(known):
        return np.array([known.index(color) for color in present])[labels]
    sharp = _without_soft_edges(labels, colors, file)
    if _is_painted_binary(colors, sharp != labels):
        return np.where(present[sharp] // to_integer[0] > 127, 255, 0)
    return sharp + int(present[0] > 0)  # The label 0 is reserved for black.


def _is_painted_binary(colors: np.ndarray, is_soft: np.ndarray) -> bool:
    """Return True if a mask (H, W, C) has soft edges, and otherwise only shades of black and white."""
    return bool(is_soft.any()) and _is_black_and_white(colors[~is_soft])


def _is_black_and_white(colors: np.ndarray) -> bool:
    """Return True if some of the colors (N, C) are nearly black, and all others are nearly white."""
    is_black, is_white = ((np.abs(colors - level) < _MAX_RIPPLE).all(axis=1) for level in (0.0, 255.0))
    return bool(is_black.any() and is_white.any() and (is_black | is_white).all())


def _read_paint(pixels: np.ndarray) -> np.ndarray:
    """Return the colors of a layer (H, W, C + 1) where it is painted, and black elsewhere.

    A stroke ends at half of its own highest alpha, so translucent paint counts, but the fringe of a soft
    brush does not. If all paint is black, it becomes white.
    """
    colors, alpha = pixels[..., :-1], pixels[..., -1]
    is_painted = alpha > _MIN_ALPHA * alpha.max()
    if (alpha[is_painted] <= alpha.max() / 2).any():
        strokes, n_strokes = ndimage.label(is_painted)
        peaks = np.array(ndimage.maximum(alpha, strokes, range(n_strokes + 1)))
        # Translucent paint that touches opaque paint is recognized by its constant alpha.
        is_flat = maximum_filter(minimum_filter(alpha, 3) == maximum_filter(alpha, 3), 3)
        is_painted &= is_flat | (alpha > peaks[strokes] / 2)
    # Black that surrounds transparent pixels is a background from which the objects were erased.
    if not colors[is_painted].any() and border_of(is_painted).mean() < 0.5:
        colors = np.full_like(colors, 255)
    return colors * is_painted[..., None]


def border_of(pixels: np.ndarray) -> np.ndarray:
    """Return the pixels along the four sides of an image."""
    return np.concatenate([pixels[0], pixels[-1], pixels[:, 0], pixels[:, -1]])


def _without_soft_edges(labels: np.ndarray, colors: np.ndarray, file: Path) -> np.ndarray:
    """Give the pixels of anti-aliased boundaries the label of the nearest solid region.

    Anti-aliasing creates many labels that rarely fill a block of 2x2 pixels, and whose `colors`, (H, W, C),
    are blends of the neighboring colors. Thin objects are kept, because their colors are not blends.
    """
    sizes = np.bincount(labels.ravel())
    if np.count_nonzero(sizes) < 4:
        return labels
    corner = labels[:-1, :-1]
    is_solid = (corner == labels[:-1, 1:]) & (corner == labels[1:, :-1]) & (corner == labels[1:, 1:])
    is_thin = 4 * np.bincount(corner[is_solid], minlength=len(sizes)) < sizes
    n_solid, is_soft = np.count_nonzero(sizes) - is_thin.sum(), is_thin[labels]
    # Halving a mask gives few blends. Between close class numbers, as few could be thin classes.
    n_needed = n_solid if np.ptp(colors) > _MAX_SOLID_LABELS else 3 * n_solid
    if (
        is_thin.sum() < n_needed
        or not 2 <= n_solid <= _MAX_SOLID_LABELS
        or is_soft.mean() > _MAX_SOFT_FRACTION
    ):
        return labels
    darkest, brightest = (each(colors, size=(3, 3, 1)) for each in (minimum_filter, maximum_filter))
    is_blend = ((colors > darkest) & (colors < brightest)).any(axis=2)
    if is_blend[is_soft].mean() < _MIN_BLEND_FRACTION:
        return labels
    log_once(logger, "soft edges", "%s has anti-aliased boundaries; their pixels get the nearest label", file)
    return labels[tuple(distance_transform_edt(is_soft, return_distances=False, return_indices=True))]


def is_natural_image(file: Path, labels: np.ndarray) -> bool:
    """Return True if a file that was read as the `labels` (H, W) has the texture of a natural image."""
    values = np.ma.filled(labels, 0)
    if file.suffix.lower() in LOSSY_SUFFIXES:  # Clipping removes the ringing around the edges of a mask.
        values = read_stored(file).pixels.max(axis=2).clip(31, 224) - 31
    differs = (values[:, 1:] != values[:, :-1])[values[:, 1:] != 0]
    n_values = len(np.unique(values))
    is_large = n_values > _MAX_COLORS or (n_values > _MIN_SHADES and differs.sum() > values.size / 10)
    return bool(is_large and differs.mean() > _MIN_TEXTURED)


def is_edge_map(labels: np.ndarray, image_rgb: np.ndarray) -> bool:
    """Return True if the labels (H, W) are long, thin lines along the edges of the image."""
    is_line = labels != np.quantile(labels, 0.5, method="lower")
    parts = regionprops(label(is_line))
    if not parts or minimum_filter(is_line, 7).sum() > 0.2 * is_line.sum():
        return False
    largest, min_length = max(parts, key=lambda part: part.area), min(labels.shape) / 2
    length = max(largest.image.shape)
    width = 4 * distance_transform_edt(np.pad(largest.image, 1)).sum() / largest.area - 2
    is_outline = largest.area >= min_length and largest.area_filled > 2 * largest.area
    if (length < min_length and not is_outline) or length < _MIN_LINE_LENGTH * width:
        return False
    # Thin objects, such as vessels and cracks, are darker or brighter than their surroundings. Edges are not.
    is_near = maximum_filter(is_line, 7) & ~is_line
    contrast = np.abs(image_rgb[is_line].mean(axis=0) - image_rgb[is_near].mean(axis=0)).sum() / 2
    gradient = np.sum([gaussian_gradient_magnitude(1.0 * image_rgb[..., idx], 1.5) for idx in range(3)], 0)
    return gradient[is_line].mean() > max(contrast, gradient[is_near].mean(), 1.3 * gradient[~is_line].mean())


def is_field_of_view(labels: np.ndarray) -> bool:
    """Return True if the labels (H, W) are one centered disk that covers much of the image."""
    rows, cols = np.indices(labels.shape)
    radius, area = np.hypot(rows - rows.mean(), cols - cols.mean()), np.mean(labels > 0)
    return bool(0.4 < area < 0.95 and np.mean((radius <= np.quantile(radius, area)) == (labels > 0)) > 0.95)


def voc_colors() -> np.ndarray:
    """Return the colour map of PASCAL VOC and DAVIS, (256, 3) uint8.

    Bits 0, 3 and 6 of a number are the three highest bits of red, from the highest down, bits 1, 4 and 7
    the same of green, and bits 2 and 5 the two highest of blue.
    """
    colors = np.zeros((256, 3), np.uint8)
    for bit in range(8):
        colors[:, bit % 3] |= (np.arange(256) >> bit & 1).astype(np.uint8) << 7 - bit // 3
    return colors
