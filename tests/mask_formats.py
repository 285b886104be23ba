"""Write the objects of a frame in each format of annotations, and edit masks as image editors do.

Each writer takes the frame number and a mask (64, 96) whose objects are rectangles with the labels 1 to 3.
"""

import json
from pathlib import Path

import numpy as np
from PIL import Image

from lib.files.ground_truth.label_maps import voc_colors

FOLDER = Path("annotations")
NAMES = ["", "red", "blue", "green"]
COLORS = np.uint8([[0, 0, 0], [250, 50, 83], [51, 221, 255], [9, 200, 70]])


def save(name, pixels, palette=None):
    image = Image.fromarray(pixels)
    if palette is not None:
        image.putpalette(palette.tobytes())
    (FOLDER / name).parent.mkdir(parents=True, exist_ok=True)
    image.save(FOLDER / name)


def list_objects(idx, mask):
    """Return the label and the corners (x, y) of each object, in another order in the later frames."""
    objects = []
    for label in np.unique(mask)[1:].tolist()[:: -1 if idx > 1 else 1]:
        (top, left), (bottom, right) = np.argwhere(mask == label)[[0, -1]] + [[0, 0], [1, 1]]
        objects.append((label, np.array([[left, top], [right, top], [right, bottom], [left, bottom]])))
    return objects


def write_text(name, text):
    FOLDER.mkdir(exist_ok=True)
    (FOLDER / name).write_text(text)


def write_labelme(idx, mask, describe=lambda label: {"label": NAMES[label]}):
    shapes = [{**describe(label), "points": corners.tolist()} for label, corners in list_objects(idx, mask)]
    content = {"shapes": shapes, "imagePath": f"{idx}.png", "imageHeight": 64, "imageWidth": 96}
    write_text(f"{idx}.json", json.dumps(content))


def write_coco(idx, mask):
    shapes = [
        {"image_id": 1, "category_id": label, "segmentation": [corners.ravel().tolist()]}
        for label, corners in list_objects(idx, mask)
    ]
    categories = [{"id": label, "name": name} for label, name in enumerate(NAMES)]
    content = {
        "images": [{"id": 1, "file_name": f"{idx}.png"}],
        "annotations": shapes,
        "categories": categories,
    }
    write_text(f"coco_{'abcdefgh'[idx]}.json", json.dumps(content))


def write_cvat(idx, mask):
    polygons = "".join(
        f'<polygon label="{NAMES[label]}" points="{";".join(f"{x},{y}" for x, y in corners)}"/>'
        for label, corners in list_objects(idx, mask)
    )
    image = f'<image name="{idx}.png" width="96" height="64">{polygons}</image>'
    write_text(f"cvat_{'abcdefgh'[idx]}.xml", f"<annotations>{image}</annotations>")


def write_via(idx, mask):
    regions = [
        {
            "shape_attributes": {"name": "polygon", "all_points_x": x, "all_points_y": y},
            "region_attributes": {"class": NAMES[label]},
        }
        for label, (x, y) in ((label, corners.T.tolist()) for label, corners in list_objects(idx, mask))
    ]
    write_text(
        f"via_{'abcdefgh'[idx]}.json", json.dumps({"a": {"filename": f"{idx}.png", "regions": regions}})
    )


def write_yolo(idx, mask):
    rows = [[label, *(corners / [96, 64]).ravel()] for label, corners in list_objects(idx, mask)]
    write_text(f"{idx}.txt", "\n".join(" ".join(map(str, row)) for row in rows))


def write_cvat_masks(idx, mask):
    numbers = np.zeros_like(mask)
    for number, (label, _) in enumerate(list_objects(idx, mask), 1):
        numbers[mask == label] = number
    save(f"SegmentationClass/{idx}.png", COLORS[mask])
    save(f"SegmentationObject/{idx}.png", voc_colors()[numbers])


def write_parts(template, paint=lambda inside: np.uint8(255) * inside):
    def write(idx, mask):
        for label, _ in list_objects(idx, mask):
            save(template.format(idx=idx, label=label, name=NAMES[label]), paint(mask == label))

    return write


def cut_out(inside):
    return np.dstack([np.random.default_rng(0).integers(0, 255, (64, 96, 3)), 255 * inside]).astype(np.uint8)


FORMATS = {
    "palette": lambda idx, mask: save(f"{idx}.png", mask, voc_colors()),
    "own palette": lambda idx, mask: save(f"{idx}.png", mask, COLORS),
    "numbers": lambda idx, mask: save(f"{idx}.png", mask),
    "grays": lambda idx, mask: save(f"{idx}_mask.png", 80 * mask),
    "colors": lambda idx, mask: save(f"take_{idx}.png", COLORS[mask]),
    "TIFF": lambda idx, mask: save(f"man_seg{idx:03}.tif", mask.astype(np.uint16)),
    "file per object": write_parts("{idx}_{name}.png"),
    "folder per object": write_parts("{label:03}/{idx:05}.png"),
    "named folders": write_parts("{name}/{idx}.png", np.asarray),
    "cut-outs": write_parts("{idx}_{name}_cutout.png", cut_out),
    "labelme": write_labelme,
    "labelme groups": lambda *given: write_labelme(*given, lambda label: {"label": "box", "group_id": label}),
    "COCO": write_coco,
    "CVAT": write_cvat,
    "CVAT masks": write_cvat_masks,
    "VIA": write_via,
    "YOLO": write_yolo,
}


def reorder_palette(image):
    colors, indices = np.unique(np.reshape(image.convert("RGB"), (-1, 3)), axis=0, return_inverse=True)
    reordered = Image.fromarray(((indices + 1) % len(colors)).astype(np.uint8).reshape(64, 96))
    reordered.putpalette(np.roll(colors, 1, axis=0).tobytes())
    return reordered


EDITORS = {
    "same mode": lambda image: image,
    "RGB": lambda image: image.convert("RGB"),
    "RGBA": lambda image: image.convert("RGBA"),
    "gray": lambda image: image.convert("L"),
    "array": lambda image: Image.fromarray(np.array(image)),
    "new palette": reorder_palette,
}
