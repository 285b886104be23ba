"""Clicks on the page of `demo_app.py`: the objects that they cut out, as pictures and as label files."""

import json
import re
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    import numpy as np

OBJECTS = {"Objects: mask": ".png", "Objects: labelme": ".json", "Objects: COCO": ".json"}  # files, suffixes
CUT_OUT, NOT_THIS, FOCUS = CLICKS = ["This object", "Not this", "More superpixels here"]
CLICK_COLORS = {CUT_OUT: "lime", NOT_THIS: "red", FOCUS: None}
RESULT_SIDE = 860  # pixels; smaller pictures are enlarged to be shown


class Click(NamedTuple):
    """A click on a photo, whose column and row are in pixels."""

    x: int
    y: int
    kind: str  # of `CLICKS`
    name: str  # of the object


def cut_out(regions: Any, clicks: Sequence[Click]) -> "tuple[np.ndarray, list[str]]":
    """Return a map (H, W) of the objects at some clicks, -1 where there is none, and their names."""
    import numpy as np  # takes time to load

    names = list(dict.fromkeys(click.name for click in clicks if click.kind == CUT_OUT))
    objects = np.full(regions.labels.shape, -1, np.int32)
    for number, name in enumerate(names):
        inside: list[tuple[int, int]] = []
        outside: list[tuple[int, int]] = []
        for click in clicks:
            if click.kind == CUT_OUT:  # what is in one object is in no other
                (inside if click.name == name else outside).append((click.y, click.x))
            elif click.kind == NOT_THIS and click.name == name:
                outside.append((click.y, click.x))
        objects[regions.select(inside, outside)] = number
    return objects, names


def write_objects(
    regions: Any, objects: "np.ndarray", names: Sequence[str], photo: str, kind: str, *, folder: Path
) -> Path:
    """Write the objects of a photo to a file that `--data_root` finds beside it, and return the file."""
    from PIL import Image

    from lib.datasets.label_maps import voc_colors
    from lib.outputs.annotations import to_coco, to_labelme

    number = ".0" if Path(photo).suffix.lower() == OBJECTS[kind] else ""  # not the name of the photo
    file = Path(tempfile.mkdtemp(dir=folder)) / f"{Path(photo).stem}{number}{OBJECTS[kind]}"
    if kind == "Objects: mask":
        mask = Image.fromarray((objects + 1).astype("uint8"))
        mask.putpalette(voc_colors().tobytes())
        mask.save(file)
        return file
    masks = replace(regions, labels=objects)
    categories = [re.sub(r" \d+$", "", name) for name in names]  # "cat 2" is a cat
    if kind == "Objects: labelme":
        content = json.loads(to_labelme(masks, photo))
        for shape in content["shapes"]:
            shape["label"] = categories[shape["group_id"]]
    else:
        content = json.loads(to_coco(masks, photo))
        known = list(dict.fromkeys(categories))
        content["categories"] = [{"id": idx, "name": name} for idx, name in enumerate(known, start=1)]
        for annotation in content["annotations"]:
            annotation["category_id"] = known.index(categories[annotation["id"] - 1]) + 1
    file.write_text(json.dumps(content))
    return file


def scale(shape: Sequence[int]) -> tuple[int, int]:
    """Return how many times a picture is enlarged to be shown as the result, and reduced if it is large."""
    return -(-RESULT_SIDE // max(shape)), max(1, max(shape) // (2 * RESULT_SIDE))


def draw_objects(regions: Any, objects: "np.ndarray") -> Any:
    """Return the photo as it is shown, a PIL image, with everything beside the objects dark."""
    import numpy as np  # takes time to load
    from PIL import Image

    from lib.outputs.drawing import draw_boundaries

    _, step = scale(objects.shape)
    image_rgb, objects = regions.image_rgb[::step, ::step], objects[::step, ::step]
    image_rgb = np.where(objects[..., None] < 0, image_rgb // 3, image_rgb)
    return Image.fromarray(draw_boundaries(image_rgb, objects, width=2))


def show(picture: Any, shape: Sequence[int], clicks: Sequence[Click], *, folder: Path) -> Path:
    """Write a picture of a photo of some shape as it is shown, with a mark at each click."""
    from PIL import Image, ImageDraw

    factor, step = scale(shape)
    size = factor * shape[1] // step, factor * shape[0] // step
    shown = picture.resize(size, Image.Resampling.NEAREST if factor > 1 else Image.Resampling.BOX)
    line = max(size) // 300
    for click in clicks:
        x, y, fill = factor * click.x // step, factor * click.y // step, CLICK_COLORS[click.kind]
        for radius, color in (
            ((5 * line, "black"), (4 * line, "white")) if fill is None else ((3 * line, "black"),)
        ):
            ImageDraw.Draw(shown).ellipse(
                (x - radius, y - radius, x + radius, y + radius), fill, color, width=line
            )
    file = Path(tempfile.mkdtemp(dir=folder)) / "shown.png"
    shown.save(file, compress_level=1)
    return file
