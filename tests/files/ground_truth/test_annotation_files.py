"""Images with annotations of labelme, COCO and CVAT, and datasets in several folders, as users have them."""

import base64
import io
import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from pycocotools import mask as coco_mask

from helpers import make_quadrants
from lib.datasets.base import fingerprint
from lib.datasets.constraints import read_objects
from lib.datasets.folder import FolderDataset
from lib.files.ground_truth.annotation_files import read_annotations
from lib.files.ground_truth.label_maps import voc_colors
from lib.files.ground_truth.labels import find_labels, read_labels
from lib.outputs.annotations import to_coco, to_cvat, to_labelme
from lib.runtime.errors import InputError
from lib.runtime.notices import logged
from lib.segmentation.result import Superpixels

HEIGHT, WIDTH = 60, 92
# Corners (x, y) of two objects, of which the second covers a part of the first.
POLYGONS = [
    np.array([[5.3, 4.1], [60.2, 8.7], [55.5, 50.4], [11.8, 47.2]]),
    np.array([[40.1, 20.3], [88.4, 25.9], [70.2, 57.6]]),
]


def polygons_to_labels():
    """Draw the polygons as pycocotools does."""
    labels = np.zeros((HEIGHT, WIDTH), np.uint8)
    for number, polygon in enumerate(POLYGONS, start=1):
        (mask,) = coco_mask.frPyObjects([polygon.ravel().tolist()], HEIGHT, WIDTH)
        labels[coco_mask.decode(mask).astype(bool)] = number
    return labels


def write_image(path, **options):
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(make_quadrants()[0]).save(path, **options)


def write_map(path, labels=None):
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(polygons_to_labels() if labels is None else labels).save(path)


def write_text(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))


def write_labelme(path, shapes=None, **changes):
    if shapes is None:
        shapes = [{"label": "leaf", "points": each.tolist(), "shape_type": "polygon"} for each in POLYGONS]
    content = {"version": "5.4.0", "flags": {}, "imageData": None, "imagePath": f"{path.stem}.jpg"}
    write_text(path, content | {"shapes": shapes, "imageHeight": HEIGHT, "imageWidth": WIDTH, **changes})


def write_coco(path, masks=None, names=("a.jpg",), key="file_name"):
    """Write annotations of the first image; the others have none."""
    masks = [[each.ravel().tolist()] for each in POLYGONS] if masks is None else masks
    size = {"height": HEIGHT, "width": WIDTH}
    images = [{"id": 7 + idx, key: name} | size for idx, name in enumerate(names)]
    annotations = [{"id": idx, "image_id": 7, "segmentation": mask} for idx, mask in enumerate(masks)]
    write_text(path, {"images": images, "annotations": annotations, "categories": []})


def write_cvat(path, shapes=None):
    if shapes is None:  # the upper one comes first in the file
        points = [";".join(f"{x},{y}" for x, y in each) for each in POLYGONS]
        shapes = "".join(f'<polygon label="a" points="{points[idx]}" z_order="{idx}"/>' for idx in (1, 0))
    image = f'<image id="0" name="a.jpg" width="{WIDTH}" height="{HEIGHT}">{shapes}</image>'
    write_text(path, f"<annotations><version>1.1</version><meta></meta>{image}</annotations>")


def write_yolo(path, confidence=""):
    """Write polygons, and a box, which has no outline."""
    lines = [" ".join(map(str, [0, *(each / (WIDTH, HEIGHT)).ravel()])) + confidence for each in POLYGONS]
    write_text(path, "\n".join([*lines, "1 0.5 0.5 0.2 0.2"]))


def write_via(path):
    shapes = [
        {"name": "polygon", "all_points_x": [*x], "all_points_y": [*y]}
        for x, y in map(np.transpose, POLYGONS)
    ]
    regions = [{"shape_attributes": shape, "region_attributes": {}} for shape in shapes]
    write_text(path, {"a.jpg27": {"filename": "a.jpg", "size": 27, "regions": regions}})


def write_supervisely(path, outlines=POLYGONS, holes=()):
    points = [{"exterior": np.array(outline).tolist(), "interior": list(holes)} for outline in outlines]
    shapes = [{"geometryType": "polygon", "points": each} for each in points]
    write_text(path, {"size": {"height": HEIGHT, "width": WIDTH}, "objects": shapes})


def write_v7(path):
    shapes = [{"polygon": {"paths": [[{"x": x, "y": y} for x, y in each.tolist()]]}} for each in POLYGONS]
    write_text(path, {"item": {"name": "a.jpg"}, "annotations": shapes})


def only_labels(root, **options):
    (image,) = FolderDataset(root, **options)
    (labels,) = image.annotations
    return labels


TOOLS = {
    "labelme": lambda root: write_labelme(root / "images/a.json"),
    "labelme beside": lambda root: write_labelme(root / "annotations/b.json", imagePath="..\\images\\a.jpg"),
    "renamed": lambda root: write_labelme(root / "images/a.json", imagePath="IMG_1.jpg"),  # as its photo was
    "COCO": lambda root: write_coco(root / "annotations/train.json", names=["train/a.jpg", "b.jpg"]),
    "LVIS": lambda root: write_coco(root / "lvis.json", names=["http://host/images/a.jpg"], key="coco_url"),
    "COCO beside": lambda root: write_coco(root / "images/_annotations.coco.json"),
    "CVAT": lambda root: write_cvat(root / "annotations.xml"),
    "YOLO": lambda root: write_yolo(root / "labels/a.txt"),
    "YOLO beside": lambda root: write_yolo(root / "images/a.txt", confidence=" 0.9"),
    "VIA": lambda root: write_via(root / "via_region_data.json"),
    "Supervisely": lambda root: write_supervisely(root / "ann/a.jpg.json"),
    "V7": lambda root: write_v7(root / "a.json"),
}


@pytest.mark.slow
@pytest.mark.parametrize("write", TOOLS.values(), ids=TOOLS)
def test_polygons_of_labelling_tools(tmp_path, write, caplog):
    root = tmp_path / "data"
    write_image(root / "images/a.jpg")
    write_image(root / "images/c.jpg")  # not annotated yet
    write(root)
    expected = polygons_to_labels()
    found = only_labels(root)
    assert (found != expected).mean() < 0.005  # pixels through which an edge runs
    assert found[30, 50] == 2  # where both are
    assert "skipped 1 images without ground truth, such as" in caplog.text
    archive = Path(shutil.make_archive(str(tmp_path / "export"), "zip", tmp_path, "data"))
    np.testing.assert_array_equal(only_labels(archive), found)
    void = only_labels(root, ignore_label=0)
    np.testing.assert_array_equal(void == -1, found == 0)


@pytest.mark.parametrize("tool", sorted(TOOLS.keys() - {"CVAT", "Supervisely"}))
def test_a_small_object_is_on_a_large_one_that_is_listed_later(tmp_path, monkeypatch, tool):
    monkeypatch.setitem(globals(), "POLYGONS", POLYGONS[::-1])
    write_image(tmp_path / "images/a.jpg")
    TOOLS[tool](tmp_path)
    assert only_labels(tmp_path)[30, 50] == 1


def test_objects_that_were_painted_in_v7(tmp_path):
    """The photo was halved since."""
    write_image(tmp_path / "a.jpg")
    painted = np.zeros((2 * HEIGHT, 2 * WIDTH), int)
    painted[20:60, 20:60], painted[70:90, 100:120] = 4, 7
    starts = np.flatnonzero(np.diff(painted.ravel(), prepend=-1))
    runs = np.stack([painted.ravel()[starts], np.diff(starts, append=painted.size)], axis=1).ravel().tolist()
    layer = {"dense_rle": runs, "mask_annotation_ids_mapping": {"a": 4, "b": 7}}
    item = {"name": "a.jpg", "slots": [{"width": 2 * WIDTH, "height": 2 * HEIGHT}]}
    shapes = [{"id": "a", "mask": {}}, {"id": "b", "mask": {}}, {"raster_layer": layer}]
    write_text(tmp_path / "a.json", {"item": item, "annotations": shapes})
    np.testing.assert_array_equal(only_labels(tmp_path), np.searchsorted([0, 4, 7], painted)[1::2, 1::2])


SQUARE = [[10, 10], [40, 10], [40, 40], [10, 40]]
_POINTS = [{"x": x, "y": y} for x, y in SQUARE]
_BOX = {"x": 10, "y": 10, "w": 30, "h": 30}
_V7 = {"item": {"name": "a.jpg", "slots": [{"height": HEIGHT, "width": WIDTH}]}}
_EARLIER_V7 = {"image": {"filename": "a.jpg", "height": HEIGHT, "width": WIDTH}}


@pytest.mark.parametrize(
    "content",
    [
        _V7 | {"annotations": [{"bounding_box": _BOX}]},
        _EARLIER_V7 | {"annotations": [{"polygon": {"path": _POINTS}, "bounding_box": _BOX}]},
        _EARLIER_V7 | {"annotations": [{"complex_polygon": {"path": [_POINTS]}}]},
        _EARLIER_V7 | {"annotations": [{"bounding_box": _BOX}]},
    ],
    ids=["box", "version 1", "version 1 with holes", "box of version 1"],
)
def test_boxes_and_earlier_files_of_v7(tmp_path, content):
    write_image(tmp_path / "a.jpg")
    write_text(tmp_path / "a.json", content)
    expected = np.zeros((HEIGHT, WIDTH), int)
    expected[10:40, 10:40] = 1
    np.testing.assert_array_equal(only_labels(tmp_path), expected)


def write_damaged_labelme(root):
    shapes = [{"label": "leaf", "points": points} for points in ([], None, [[1, 2]], SQUARE)]
    write_labelme(root / "a.json", [*shapes, {"label": "leaf"}])


def write_damaged_yolo(root):
    square = " ".join(map(str, (SQUARE / np.array([WIDTH, HEIGHT])).ravel()))
    write_text(root / "a.txt", f"0 {square}\n0 40 30 80 30 80 50\n0 0.1 x\n")


DAMAGED = {
    "labelme": write_damaged_labelme,
    "COCO": lambda root: write_coco(
        root / "a.json", [[[1, 2, None, 3, 4, 5]], {"size": [9, 9], "counts": 3}, [np.ravel(SQUARE).tolist()]]
    ),
    "CVAT": lambda root: write_cvat(
        root / "a.xml", '<polygon points=""/><polygon points="10,10;40,10;40,40;10,40"/><box xtl="2"/>'
    ),
    "YOLO": write_damaged_yolo,
    "Supervisely": lambda root: write_supervisely(root / "a.jpg.json", [[], SQUARE]),
}


@pytest.mark.parametrize("write", DAMAGED.values(), ids=DAMAGED)
def test_a_damaged_object_costs_no_other(tmp_path, caplog, write):
    logged.clear()
    write_image(tmp_path / "a.jpg")
    write(tmp_path)
    rows, columns = np.nonzero(only_labels(tmp_path))
    assert (rows.min(), rows.max(), columns.min(), columns.max(), rows.size) == (10, 39, 10, 39, 900)
    assert str(tmp_path / "a.") in caplog.text


@pytest.mark.parametrize(
    "outline", ["YOLO", None, [], [[1, 2, None, 3, 4, 5]], {"size": [9, 9], "counts": 3}], ids=str
)
def test_the_box_of_a_skipped_object_is_void(tmp_path, outline):
    write_image(tmp_path / "a.jpg")
    if outline == "YOLO":
        square, box = (np.ravel(each / np.array([WIDTH, HEIGHT])) for each in (SQUARE, [[45, 35], [30, 10]]))
        write_text(
            file := tmp_path / "a.txt", "\n".join(" ".join(map(str, [0, *row])) for row in (box, square))
        )
    else:
        objects = [
            (outline, [30, 30, 30, 10]),
            ([np.ravel(SQUARE).tolist()], [0, 0, 50, 50]),
            (None, [None] * 4),
        ]
        annotations = [{"image_id": 1, "segmentation": shape, "bbox": box} for shape, box in objects]
        content = {"images": [{"id": 1, "file_name": "a.jpg"}], "annotations": annotations}
        write_text(file := tmp_path / "a.json", content)
    expected = np.zeros((HEIGHT, WIDTH), int)
    expected[30:40, 30:60], expected[10:40, 10:40] = -1, 1
    np.testing.assert_array_equal(only_labels(tmp_path), expected)
    constraints = read_objects(read_annotations(file), expected.shape, None)  # These would grow into void.
    np.testing.assert_array_equal(constraints, expected == 1)


@pytest.mark.parametrize("tool", ["labelme", "CVAT"])
def test_the_box_of_an_object_that_a_polyline_traces_is_void(tmp_path, tool):
    write_image(tmp_path / "a.jpg")
    if tool == "labelme":
        line = {"shape_type": "linestrip", "points": [[30, 30], [60, 30], [50, 40]]}
        write_labelme(tmp_path / "a.json", [{"label": "a", "points": SQUARE}, {"label": "b", **line}])
    else:
        shapes = '<polygon points="10,10;40,10;40,40;10,40"/><polyline points="30,30;60,30;50,40"/>'
        write_cvat(tmp_path / "a.xml", shapes)
    expected = np.zeros((HEIGHT, WIDTH), int)
    expected[30:40, 30:60], expected[10:40, 10:40] = -1, 1
    np.testing.assert_array_equal(only_labels(tmp_path), expected)


def test_objects_beyond_the_edge_are_cut_there(tmp_path):
    write_image(tmp_path / "a.jpg")
    write_text(tmp_path / "a.txt", "0 0.5 -0.02 1.004 -0.02 1.004 0.5 0.5 0.5")
    assert np.count_nonzero(only_labels(tmp_path)) == HEIGHT * WIDTH / 4
    (tmp_path / "a.txt").unlink()
    mask = png(np.full((40, 40), 255, np.uint8))
    shape = {"shape_type": "mask", "points": [[-10, 50], [29, 89]], "label": "leaf", "mask": mask}
    write_labelme(tmp_path / "a.json", [shape])
    assert np.count_nonzero(only_labels(tmp_path)) == 30 * 10


@pytest.mark.parametrize("tool", ["labelme", "COCO", "CVAT", "YOLO"])
def test_text_with_a_byte_order_mark(tmp_path, tool):
    write_image(tmp_path / "images/a.jpg")
    TOOLS[tool](tmp_path)
    expected = only_labels(tmp_path)
    (file,) = (file for file in tmp_path.rglob("*.*") if file.suffix != ".jpg")
    header = '<?xml version="1.0" encoding="utf-8"?>' if tool == "CVAT" else ""
    file.write_bytes(f"{header}{file.read_text()}".encode("utf-8-sig"))
    np.testing.assert_array_equal(only_labels(tmp_path), expected)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "cp1252"])
def test_json_is_read_as_unicode_or_rejected_by_name(tmp_path, encoding):
    write_image(tmp_path / "Käse.jpg")
    shape = {"image_id": 0, "segmentation": [[0, 0, 4, 0, 4, 2, 0, 2]]}
    coco = {"images": [{"id": 0, "file_name": "Käse.jpg"}], "annotations": [shape]}
    (tmp_path / "coco.json").write_text(json.dumps(coco, ensure_ascii=False), encoding=encoding)
    if encoding == "cp1252":
        with pytest.raises(InputError, match=r"coco.json is not UTF-8 text; save it as UTF-8"):
            only_labels(tmp_path)
    else:
        assert np.count_nonzero(only_labels(tmp_path)) == 8


def test_subsets_of_a_cvat_project(tmp_path):
    images = ""
    for subset, polygon in zip(("Test", "Train"), POLYGONS, strict=True):
        write_image(tmp_path / "images" / subset / "a.jpg")
        points = ";".join(f"{x},{y}" for x, y in polygon)
        images += f'<image name="a.jpg" subset="{subset}"><polygon label="a" points="{points}"/></image>'
    write_text(tmp_path / "annotations.xml", f"<annotations>{images}</annotations>")
    sizes = [(image.annotations[0] > 0).sum() for image in FolderDataset(tmp_path)]
    assert sizes[0] > 1.5 * sizes[1]


def png(mask):
    buffer = io.BytesIO()
    Image.fromarray(mask).save(buffer, "PNG")
    return base64.b64encode(buffer.getvalue()).decode()


def test_holes_of_supervisely(tmp_path):
    write_image(tmp_path / "a.jpg")
    square = np.array([[0, 0], [1, 0], [1, 1], [0, 1]])
    write_supervisely(tmp_path / "a.jpg.json", [40 * square + 8], [(10 * square + 20).tolist()])
    assert (only_labels(tmp_path) > 0).sum() == 40**2 - 10**2


def test_shapes_of_labelme(tmp_path, caplog):
    write_image(tmp_path / "a.jpg")
    mask = np.eye(5, 7, dtype=bool)
    shapes = [
        {"shape_type": "rectangle", "points": [[30, 20], [10, 10]], "label": "door", "group_id": 4},
        {"shape_type": "circle", "points": [[50, 30], [58, 30]], "label": "clock", "group_id": None},
        {
            "shape_type": "mask",
            "points": [[80, 40], [86, 44]],
            "label": "door",
            "group_id": 4,
            "mask": png(mask),
        },
        {"shape_type": "linestrip", "points": [[0, 0], [90, 50]], "label": "edge"},
        {"shape_type": "point", "points": [[5, 5]], "label": "nail"},
        {"shape_type": "rectangle", "points": [[0, 50], [5, 60]], "label": "__ignore__"},
        {"shape_type": "rectangle", "points": [[12, 12], [14, 14]], "label": "_background_"},
    ]
    write_labelme(tmp_path / "a.json", shapes)
    expected = np.zeros((HEIGHT, WIDTH), int)
    expected[10:20, 10:30] = 1  # the edge of a pixel is at its number
    row, column = np.mgrid[:HEIGHT, :WIDTH] + 0.5
    expected[np.hypot(row - 30, column - 50) < 8] = 2
    expected[40:45, 80:87][mask] = 1  # the other part of the door
    expected[50:60, :5], expected[12:14, 12:14] = -1, 0
    np.testing.assert_array_equal(only_labels(tmp_path), expected)
    assert caplog.text.count("a.json: edge (1), nail (1); draw polygons") == 1


def test_masks_of_coco(tmp_path):
    write_image(tmp_path / "a.jpg")
    rng = np.random.default_rng(0)
    masks = [rng.random((HEIGHT, WIDTH)) < share for share in (0.6, 0.02, 0.001)]
    masks[1][0, 0] = masks[2][-1, -1] = True
    compressed = [coco_mask.encode(np.asfortranarray(mask)) for mask in masks]
    runs = np.flatnonzero(np.diff(masks[1].ravel(order="F"), prepend=False, append=False))
    plain = np.diff(runs, prepend=0, append=HEIGHT * WIDTH).tolist()  # it starts with 0 pixels outside
    segmentations = [
        {"size": [HEIGHT, WIDTH], "counts": compressed[0]["counts"].decode()},
        {"size": [HEIGHT, WIDTH], "counts": plain},
        {"size": [HEIGHT, WIDTH], "counts": compressed[2]["counts"].decode()},
    ]
    write_coco(tmp_path / "instances.json", segmentations)
    expected = np.zeros((HEIGHT, WIDTH), int)
    for number, mask in enumerate(masks, start=1):
        expected[mask] = number
    np.testing.assert_array_equal(only_labels(tmp_path), expected)


def test_shapes_of_cvat(tmp_path):
    write_image(tmp_path / "images/a.jpg")
    write_cvat(
        tmp_path / "annotations.xml",
        """<box label="a" xtl="10" ytl="20" xbr="30" ybr="24" rotation="90.0" z_order="0"></box>
        <ellipse label="a" cx="60" cy="30" rx="4" ry="12" rotation="90.0" z_order="0"></ellipse>
        <mask label="a" rle="1, 2, 3" left="80" top="50" width="3" height="2" z_order="0"></mask>
        <polyline label="a" points="1.0,1.0;9.0,9.0" z_order="0"></polyline><tag label="a"></tag>""",
    )
    expected = np.zeros((HEIGHT, WIDTH), int)
    expected[12:32, 18:22] = 1
    row, column = np.mgrid[:HEIGHT, :WIDTH] + 0.5
    expected[((row - 30) / 4) ** 2 + ((column - 60) / 12) ** 2 < 1] = 2
    expected[50, 81:83] = 3
    np.testing.assert_array_equal(only_labels(tmp_path), expected)


@pytest.mark.parametrize(
    "write",
    [
        lambda root, masks: (root / "a.json").write_text(
            json.dumps({"image": {"height": HEIGHT, "width": WIDTH}, "annotations": masks})
        ),
        lambda root, masks: (root / "a.json").write_text(json.dumps(masks)),
        lambda root, masks: [
            write_map(root / f"masks/a/{idx}.png", 255 * coco_mask.decode(mask["segmentation"]))
            for idx, mask in enumerate(masks)
        ],
    ],
    ids=["SA-1B", "amg.py", "a file for each mask"],
)
def test_masks_of_sam(tmp_path, write):
    """They overlap; smaller ones are on top."""
    write_image(tmp_path / "a.jpg")
    expected = np.zeros((HEIGHT, WIDTH), int)
    masks = []
    for number, width in ((3, 20), (1, 80), (2, 50)):
        mask = np.zeros((HEIGHT, WIDTH), np.uint8, order="F")
        mask[10:50, 5 : 5 + width] = 1
        runs = coco_mask.encode(mask)
        masks.append({"segmentation": runs | {"counts": runs["counts"].decode()}, "area": int(mask.sum())})
        expected[(mask == 1) & (expected < number)] = number
    write(tmp_path, masks)
    found = only_labels(tmp_path)
    assert len(np.unique(found)) == len(np.unique(10 * found + expected)) == 4


@pytest.mark.parametrize("tool", ["coco", "labelme", "cvat"])
def test_exported_superpixels_are_read_again(tmp_path, tool):
    labels = (
        np.random.default_rng(0).integers(-1, 5, (6, 9)).repeat(10, 0).repeat(10, 1)[:HEIGHT, : WIDTH - 2]
    )
    image_rgb = np.zeros((*labels.shape, 3), np.uint8)
    Image.fromarray(image_rgb).save(tmp_path / "a.jpg")
    superpixels = Superpixels(labels.astype(np.int32), image_rgb, 5)
    if tool == "cvat":
        (tmp_path / "a.zip").write_bytes(to_cvat(superpixels, "a"))
    else:
        (tmp_path / "a.json").write_text({"coco": to_coco, "labelme": to_labelme}[tool](superpixels, "a.jpg"))
    photo = tmp_path / "a.jpg"
    ((found,),) = (
        read_labels(each, labels.shape, photo) for each in find_labels([photo], [str(tmp_path)]).values()
    )
    np.testing.assert_array_equal(found, labels + 1)


@pytest.mark.parametrize("tool", ["COCO", "labelme", "polygons"])
def test_superpixels_that_got_one_name_are_an_object_where_they_touch(tmp_path, tool):
    labels = (np.arange(6)[:, None] * 9 + np.arange(9)).repeat(10, 0).repeat(10, 1).astype(np.int32)
    image_rgb = np.zeros((*labels.shape, 3), np.uint8)
    Image.fromarray(image_rgb).save(tmp_path / "a.jpg")
    superpixels = Superpixels(labels, image_rgb, 54)
    text = (
        to_coco(superpixels, "a.jpg")
        if tool == "COCO"
        else to_labelme(superpixels, "a.jpg", as_polygons=tool == "polygons")
    )
    content = json.loads(text)
    bison, another, tree = [10, 11, 12, 19, 20], [16, 25], [13]
    if tool == "COCO":
        content["categories"] += [{"id": 2, "name": "bison"}, {"id": 3, "name": "tree"}]
        for annotation in content["annotations"]:
            number = annotation["id"] - 1
            annotation["category_id"] = 2 if number in bison + another else 3 if number in tree else 1
    else:
        for shape in content["shapes"]:
            if shape["group_id"] in bison + another + tree:
                shape["label"] = "tree" if shape["group_id"] in tree else "bison"
    (tmp_path / "a.json").write_text(json.dumps(content))
    expected = np.select([np.isin(labels, each) for each in (bison, another, tree)], [1, 2, 3])
    pairs = np.unique(np.stack([only_labels(tmp_path).ravel(), expected.ravel()]), axis=1)
    assert pairs.shape == (2, 4)


def test_superpixels_that_were_named_in_cvat(tmp_path):
    """Its masks have each superpixel as an object."""
    write_image(tmp_path / "a.jpg")
    superpixels = np.arange(HEIGHT)[:, None] // 10 + np.arange(WIDTH) // 10 * 6
    is_bison = np.isin(superpixels, [14, 15, 20, 21])
    write_text(tmp_path / "labelmap.txt", "background:0,0,0::\nbison:0,128,0::\nsuperpixel:128,0,0::\n")
    write_map(tmp_path / "SegmentationClass/a.png", voc_colors()[np.where(is_bison, 2, 1)])
    write_map(tmp_path / "SegmentationObject/a.png", voc_colors()[superpixels + 1])
    np.testing.assert_array_equal(only_labels(tmp_path), np.where(is_bison, 2, 1))


def test_one_part_of_images_in_two_folders(tmp_path):
    for idx, part in enumerate(("train", "test")):
        write_image(tmp_path / "images" / part / "a.jpg")
        write_map(tmp_path / "masks" / part / "a.png", polygons_to_labels() + np.uint8(idx))
    np.testing.assert_array_equal(only_labels(tmp_path / "images/test"), polygons_to_labels() + 1)


def test_photos_that_were_turned_or_shrunk_since(tmp_path):
    pixels = Image.fromarray(make_quadrants()[0])
    turned = Image.Exif()
    turned[0x0112] = 6  # to be turned clockwise
    pixels.transpose(Image.Transpose.ROTATE_90).save(tmp_path / "a.jpg", exif=turned)
    write_labelme(tmp_path / "a.json")  # which shows photos upright
    upright = only_labels(tmp_path)
    assert upright.shape == (HEIGHT, WIDTH)
    pixels.resize((WIDTH // 2, HEIGHT // 2)).save(tmp_path / "a.jpg")
    np.testing.assert_array_equal(only_labels(tmp_path), upright[1::2, 1::2])
    pixels.crop((0, 0, 50, 60)).save(tmp_path / "a.jpg")
    with pytest.raises(InputError, match=r"a\.json has labels for 92x60 pixels, but the image has 50x60"):
        only_labels(tmp_path)


def test_a_moved_point_changes_the_fingerprint(tmp_path):
    write_image(tmp_path / "a.jpg")
    write_labelme(tmp_path / "a.json")
    before, size = fingerprint(FolderDataset(tmp_path)), (tmp_path / "a.json").stat().st_size
    assert fingerprint(FolderDataset(tmp_path)) == before
    (tmp_path / "a.json").write_text((tmp_path / "a.json").read_text().replace("60.2", "61.2"))
    assert (tmp_path / "a.json").stat().st_size == size
    assert fingerprint(FolderDataset(tmp_path)) != before


@pytest.mark.parametrize(
    ("write", "message"),
    [
        (
            lambda root: (root / "a.json").write_text('{"shapes": ['),
            r"a\.json is not a readable annotation file",
        ),
        (lambda root: write_labelme(root / "a.json", [{"label": "leaf"}]), r"a\.json is not a readable"),
        (
            lambda root: (root / "a.xml").write_text("<annotations><track/></annotations>"),
            "video tracks",
        ),
        (
            lambda root: write_coco(root / "a.json", [None]),
            r"a\.json has no outlines or masks of the image in a supported format",
        ),
        (lambda root: (root / "a.zip").write_bytes(b"PK"), r"a\.zip is not a readable .*zip file"),
    ],
    ids=["damaged", "no points", "CVAT for video", "boxes alone", "damaged zip"],
)
def test_annotations_that_cannot_be_used(tmp_path, write, message):
    write_image(tmp_path / "a.jpg")
    write(tmp_path)
    with pytest.raises(InputError, match=message):
        only_labels(tmp_path)


def test_annotations_without_their_image_are_named(tmp_path, caplog):
    write_image(tmp_path / "a.jpg")
    write_labelme(tmp_path / "a.json")
    write_labelme(tmp_path / "b.json")
    write_map(tmp_path / "c.0.png")
    only_labels(tmp_path)
    assert "skipped 2 annotations without a matching image, such as" in caplog.text
    assert "c.0.png" in caplog.text
