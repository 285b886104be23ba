"""The visualization on the demo page: superpixels, translucent objects, the current name, and the clicks."""

import unicodedata
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from PIL import Image, ImageDraw
from scipy.ndimage import label, maximum_filter, minimum_filter

from demo.clicks import BACKGROUND, CUT_OUT, FOCUS, NOT_THIS, Click, Marks, View
from lib.outputs.drawing import draw_boundaries, label_colors
from lib.outputs.fonts import find_font
from lib.segmentation.result import Superpixels

_CLICK_COLORS = {CUT_OUT: "#00c853", NOT_THIS: "#d50000", FOCUS: "#2962ff"}
_OPACITY = 0.45  # The image stays visible under the color of an object.
_BOUNDARY_OPACITY = 0.65  # The superpixels are fainter than the outlines of the objects.
_TAG_ALPHA = 190  # of 255; a part that the object still lacks stays visible under its name.
_LARGE_OBJECT = 0.15  # fraction of the visualization from which an object carries its name
# These sizes are in pixels of the visualization, which a phone shows at a third of its width.
_OUTLINE_WIDTH, _CLICK_RADIUS, _FONT_SIZE, _PADDING = 3, 10, 28, 6


def as_segmented(regions: Superpixels) -> Superpixels:
    """Return superpixels whose image is scaled as it was for the model. Downloads keep the given values."""
    if regions.hierarchy is None:
        return regions
    is_inside = regions.labels[..., None] >= 0
    return replace(regions, image_rgb=np.where(is_inside, regions.hierarchy.image_rgb, regions.image_rgb))


def mask_palette(objects: np.ndarray) -> np.ndarray:
    """Return black for the background, and the colors of some objects on the page, (N + 1, 3) uint8."""
    return np.pad(label_colors(objects).astype(np.uint8), ((1, 0), (0, 0)))


def resize_view(image_rgb: np.ndarray, view: View) -> Image.Image:
    """Return a view of an image (H, W, 3) at the size of the visualization."""
    return Image.fromarray(image_rgb[view.pixels]).resize(view.shown_size, reducing_gap=2)


def draw_objects(
    image_rgb: np.ndarray, objects: np.ndarray, marks: Marks, view: View, spixels: np.ndarray | None = None
) -> Image.Image:
    """Return a view of an image with the objects of a map (H, W) in their colors, and the current name.

    `spixels` is the label map (H, W) of the superpixels that a stroke would paint.
    """
    labels = _resize_labels(objects, view)
    window = 2 * _OUTLINE_WIDTH - 1
    is_outline = maximum_filter(labels, window) != minimum_filter(labels, window)
    opacity = np.where(is_outline, 1, _OPACITY) * (labels != BACKGROUND)
    # The overlay of a video has the same colors.
    palette = label_colors(np.arange(len(marks.all_names) + 1)).astype(np.uint8)
    colors = Image.fromarray(palette[labels])
    shown = resize_view(image_rgb, view)
    shown.paste(colors, mask=Image.fromarray(np.uint8(255 * opacity)))
    if spixels is not None:  # Their boundaries lie above the tint of an object, and below its outline.
        spixels = _resize_labels(spixels, view)
        lined = draw_boundaries(np.asarray(shown), spixels, width=1, opacity=_BOUNDARY_OPACITY)
        shown.paste(Image.fromarray(lined), mask=Image.fromarray(opacity < 1))
    if marks.name in marks.names:  # The names of all objects would hide small neighbors.
        number = marks.all_names.index(marks.name)
        text = unicodedata.normalize("NFC", marks.name)  # Pillow may misplace separate accents.
        if find_font(text, _FONT_SIZE) is None:  # The page lists the names in the same order.
            text = f"#{marks.names.index(marks.name) + 1}"
        _draw_name(shown, text, labels, number, tuple(palette[number].tolist()))
    return shown


def _resize_labels(labels: np.ndarray, view: View) -> np.ndarray:
    image = Image.fromarray(labels[view.pixels].astype(np.int32, copy=False))
    return np.asarray(image.resize(view.shown_size, Image.Resampling.NEAREST))


def _draw_name(
    shown: Image.Image, name: str, labels: np.ndarray, number: int, color: tuple[int, ...]
) -> None:
    """Draw a name near the top of an object's largest component, if there is room.

    A name would hide a small object, so it lies on the background. Next to a large object, such as the sky,
    it would seem to name something else, so it lies on the object.
    """
    mask = labels == number
    if not mask.any():
        return
    components, _ = label(mask)
    mask = components == np.bincount(components[mask]).argmax()
    font, draw = find_font(name, _FONT_SIZE), ImageDraw.Draw(shown, "RGBA")
    width, height = round(draw.textlength(name, font)) + 2 * _PADDING, _FONT_SIZE + 2 * _PADDING
    window = height + 2 * _PADDING, width + 2 * _PADDING
    is_free = minimum_filter(mask & (mask.mean() > _LARGE_OBJECT), window, mode="constant")
    if not is_free.any():
        is_free = minimum_filter(labels == BACKGROUND, window, mode="constant")
    rows, cols = np.nonzero(is_free)  # possible centers
    if rows.size == 0:
        return
    top = mask.any(axis=1).argmax()
    center = np.median(np.flatnonzero(mask[top]))
    nearest = np.argmin((rows - top) ** 2 + (cols - center) ** 2)
    x, y = int(cols[nearest]), int(rows[nearest])
    box = x - width // 2, y - height // 2, x + width // 2, y + height // 2
    draw.rounded_rectangle(box, _PADDING, (*color, _TAG_ALPHA), "white", 3)
    draw.text((x, y), name, "black", font, anchor="mm")


def draw_clicks(shown: Image.Image, clicks: Sequence[Click], view: View) -> None:
    """Mark clicks in a visualization: positive ones with a plus, and negative ones with a minus."""
    draw, radius, arm = ImageDraw.Draw(shown), _CLICK_RADIUS, _CLICK_RADIUS / 2
    for click in clicks:
        if not click.is_plain:  # The path of a stroke would hide the superpixels that it has painted.
            continue
        x, y = (round(value) for value in view.to_shown(click.x, click.y))
        draw.ellipse((x - radius, y - radius, x + radius, y + radius), _CLICK_COLORS[click.kind], "white", 2)
        if click.kind != FOCUS:
            draw.line((x - arm, y, x + arm, y), "white", 3)
        if click.kind == CUT_OUT:
            draw.line((x, y - arm, x, y + arm), "white", 3)
