"""The visualization on the demo page: objects in translucent colors, the current name, and the clicks."""

import unicodedata
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from PIL import Image, ImageDraw
from scipy.ndimage import label, maximum_filter, minimum_filter

from demo.clicks import BACKGROUND, CUT_OUT, FOCUS, NOT_THIS, Click, Marks, View
from lib.outputs.drawing import label_colors
from lib.outputs.fonts import find_font
from lib.superpixels import Superpixels

_CLICK_COLORS = {CUT_OUT: "#00c853", NOT_THIS: "#d50000", FOCUS: "#2962ff"}
_OPACITY = 0.45  # The image stays visible under the color of an object.
# These sizes are in pixels of the visualization, which a phone shows at a third of its width.
_OUTLINE_WIDTH, _CLICK_RADIUS, _FONT_SIZE, _PADDING = 3, 10, 28, 6


def as_segmented(regions: Superpixels) -> Superpixels:
    """Return superpixels whose image is scaled as it was for the model. Downloads keep the given values."""
    if regions.hierarchy is None:
        return regions
    is_inside = regions.labels[..., None] >= 0
    return replace(regions, image_rgb=np.where(is_inside, regions.hierarchy.image_rgb, regions.image_rgb))


def resize_view(image_rgb: np.ndarray, view: View) -> Image.Image:
    """Return a view of an image (H, W, 3) at the size of the visualization."""
    return Image.fromarray(image_rgb[view.pixels]).resize(view.shown_size, reducing_gap=2)


def draw_objects(image_rgb: np.ndarray, objects: np.ndarray, marks: Marks, view: View) -> Image.Image:
    """Return a view of an image with the objects of a map (H, W) in their colors, and the current name."""
    labels = np.asarray(
        Image.fromarray(objects[view.pixels]).resize(view.shown_size, Image.Resampling.NEAREST)
    )
    window = 2 * _OUTLINE_WIDTH - 1
    is_outline = maximum_filter(labels, window) != minimum_filter(labels, window)
    opacity = np.where(is_outline, 1, _OPACITY) * (labels != BACKGROUND)
    palette = label_colors(np.arange(len(marks.names) + 1)).astype(np.uint8)  # as in the overlay of a video
    colors = Image.fromarray(palette[labels])
    shown = resize_view(image_rgb, view)
    shown.paste(colors, mask=Image.fromarray(np.uint8(255 * opacity)))
    if marks.name in marks.names:  # The names of all objects would hide small neighbors.
        number = marks.names.index(marks.name)
        text = unicodedata.normalize("NFC", marks.name)  # Pillow may misplace separate accents.
        if find_font(text, _FONT_SIZE) is None:  # The page lists the names in the same order.
            text = f"#{number + 1}"
        _draw_name(shown, text, labels == number, tuple(palette[number].tolist()))
    return shown


def _draw_name(shown: Image.Image, name: str, mask: np.ndarray, color: tuple[int, ...]) -> None:
    """Draw a name above the largest component of a mask."""
    if not mask.any():
        return
    components, _ = label(mask)
    mask = components == np.bincount(components[mask]).argmax()
    top = int(mask.any(axis=1).argmax())
    center = float(np.median(np.flatnonzero(mask[top])))
    font, draw = find_font(name, _FONT_SIZE), ImageDraw.Draw(shown)
    width, height = draw.textlength(name, font) + 2 * _PADDING, _FONT_SIZE + 2 * _PADDING
    x, y = max(0, min(center - width / 2, shown.width - width)), max(0, top - height)
    draw.rounded_rectangle((x, y, x + width, y + height), _PADDING, color, "white", 3)
    draw.text((x + width / 2, y + height / 2), name, "black", font, anchor="mm")


def draw_clicks(shown: Image.Image, clicks: Sequence[Click], view: View) -> None:
    """Mark clicks in a visualization: positive ones with a plus, and negative ones with a minus."""
    draw, radius, arm = ImageDraw.Draw(shown), _CLICK_RADIUS, _CLICK_RADIUS / 2
    for click in clicks:
        x, y = (round(value) for value in view.to_shown(click.x, click.y))
        draw.ellipse((x - radius, y - radius, x + radius, y + radius), _CLICK_COLORS[click.kind], "white", 2)
        if click.kind != FOCUS:
            draw.line((x - arm, y, x + arm, y), "white", 3)
        if click.kind == CUT_OUT:
            draw.line((x, y - arm, x, y + arm), "white", 3)
