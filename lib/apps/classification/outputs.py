"""Apply a classifier to image files, and write their masks, objects, overlays and tables."""

import logging
import os
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from typing import NamedTuple

import numpy as np
from scipy import ndimage
from tqdm import tqdm

from lib.apps.classification.classes import Classes
from lib.apps.classification.features import DescribedImage, FeatureReader
from lib.apps.classification.fitting import Classifier
from lib.apps.classification.objects import NO_SPLIT, CountingRule, find_objects
from lib.apps.object_tables import Table, average, write_table
from lib.files.areas import read_pixel_areas
from lib.files.atomic import remove_leftovers
from lib.files.geotiff import read_geo_tags
from lib.files.ground_truth.legends import BACKGROUND
from lib.files.images import ImageReader
from lib.files.protection import Output, Stage, replace_together
from lib.jobs.planning import ImageJob
from lib.outputs.drawing import draw_boundaries, draw_label_colors, draw_legend, label_colors
from lib.outputs.writing import (
    MAX_PNG_LABEL,
    OBJECTS,
    find_profile,
    write_labels,
    write_outlines,
    write_picture,
)
from lib.pipeline.regions.connectivity import OUTSIDE, look_up
from lib.runtime.errors import InputError, RunError
from lib.runtime.notices import RESULT, hides_progress
from lib.segmentation.result import Superpixels

logger = logging.getLogger(__name__)


class Prediction(NamedTuple):
    """The classes and the objects of an image."""

    indices: np.ndarray  # (H, W), int32: index of the class, or `OUTSIDE` at invalid pixels
    objects: np.ndarray  # (H, W), int32: objects from 0, class by class, or `OUTSIDE`
    object_classes: list[str]
    n_objects: list[int]  # of each class; for the background, its connected regions
    n_specks: list[int]


def list_outputs(jobs: Sequence[ImageJob], out_dir: Path, *, overwrite: bool) -> list[Output]:
    """Return all files that `classify_images` may write. The format of a map depends on its values."""
    paths = [out_dir / "classes.csv", out_dir / "objects.csv"]
    for job in jobs:
        name = job.overlay.relative_to(out_dir / "overlays")
        paths.append(job.overlay)
        for folder, suffix in product(("masks", "objects"), (".png", ".tif")):
            paths.append(out_dir / folder / name.with_suffix(suffix))
    outputs = [Output(path, "out_dir", overwrite, OBJECTS) for path in paths]
    outlines = filter(None, (job.files.outlines for job in jobs))
    return outputs + [Output(path, "save_outlines", overwrite, OBJECTS) for path in outlines]


def classify_images(
    reader: FeatureReader,
    classifier: Classifier,
    classes: Classes,
    jobs: Sequence[ImageJob],
    out_dir: Path,
    model_name: str,
    *,
    overwrite: bool = False,
) -> None:
    """Write the files of each image, and both tables, all at the end.

    If an image fails, a `RunError` ends the run. The other images are then written only if they replace no
    earlier run, because its tables would lose the rows of the failed image.
    """
    root = os.path.commonpath([job.image.absolute().parent for job in jobs])
    of_classes, of_objects, n_specks = {}, {}, np.zeros(len(classes.names), int)

    def classify(job: ImageJob) -> tuple[Table, Table, list[int]] | None:
        try:
            image = reader(job.image, job.extra)
            prediction = _predict(classifier, classes, image)
            tables = _measure(prediction, classes, image, job.image, reader.reader)
            _write_files(prediction, classes, image, job, out_dir, model_name, reader.reader, stage)
        except InputError as error:
            logger.error("%s", error if str(job.image) in str(error) else f"{job.image}: {error}")
            return None
        return *tables, prediction.n_specks

    files = [job.image for job in jobs]
    outputs = list_outputs(jobs, out_dir, overwrite=overwrite)
    for folder in {each.path.parent for each in outputs}:
        remove_leftovers(folder)
    with replace_together(outputs) as stage, reader.open_threads(files) as mapper:
        watched = tqdm(
            mapper(classify, jobs), "classifying", len(jobs), unit="image", disable=hides_progress()
        )
        for result, file in zip(watched, files, strict=True):
            if result is not None:
                name = Path(os.path.relpath(file, root)).as_posix()
                of_classes[name], of_objects[name], own_specks = result
                n_specks += own_specks
        n_failed = len(jobs) - len(of_classes)
        if n_failed and (out_dir / "classes.csv").exists():
            raise RunError(f"{n_failed} of the images failed, so the earlier results in {out_dir} are kept")
        if of_classes:
            with stage(out_dir / "classes.csv") as to:
                write_table(of_classes, to)
            with stage(out_dir / "objects.csv") as to:
                write_table(of_objects, to)
    for idx, rule in classifier.rules.items():
        effect = "count as one" if rule.prominence == NO_SPLIT else "are separated"
        text = "%s: touching objects %s; %d specks below %.1f pixels are not counted, see `min_object_area`"
        logger.info(text, classes.names[idx], effect, n_specks[idx], rule.min_area)
    if of_classes:
        n_objects = sum(len(table["label"]) for table in of_objects.values())
        logger.info("%d objects are listed in %s", n_objects, out_dir / "objects.csv")
        text = "%d images classified; masks, overlays and classes.csv are in %s"
        logger.log(RESULT, text, len(of_classes), out_dir)
    if n_failed:
        raise RunError(f"{n_failed} of the images failed")


def _predict(classifier: Classifier, classes: Classes, image: DescribedImage) -> Prediction:
    predicted = classifier.forest.predict(image.features)
    indices = look_up(predicted.astype(np.int32), image.labels)
    result = Prediction(indices, np.full_like(indices, OUTSIDE), [], [], [])
    for idx, name in enumerate(classes.names):
        rule = classifier.rules.get(idx, CountingRule())
        objects, n_specks = find_objects(indices == idx, image.boundaries, rule)
        result.n_objects.append(int(objects.max()))
        result.n_specks.append(n_specks)
        if idx in classes.foreground:
            np.copyto(result.objects, objects + (len(result.object_classes) - 1), where=objects > 0)
            result.object_classes.extend(result.n_objects[-1] * [name])
    return result


def _measure(
    prediction: Prediction, classes: Classes, image: DescribedImage, file: Path, reader: ImageReader
) -> tuple[Table, Table]:
    """Return the rows of classes.csv and of objects.csv."""
    indices, objects, names, *_ = prediction
    areas = read_pixel_areas(file, indices.shape, spacing=reader.pixel_spacing)
    # A margin of nodata or transparent pixels cuts objects as the border of the image does.
    is_interior = ndimage.binary_erosion(ndimage.binary_fill_holes(indices != OUTSIDE))
    bands = {f"mean_{band}": each for band, each in image.bands.items()}
    rows, cols = np.broadcast_arrays(*np.ogrid[: indices.shape[0], : indices.shape[1]])
    of_classes = {
        "class": classes.names,
        "value": classes.values,
        **areas.measure(indices, len(classes.names)),
        "n_objects": prediction.n_objects,
        **average(indices, len(classes.names), bands),
    }
    of_objects = {
        "label": range(1, len(names) + 1),
        "class": names,
        **areas.measure(objects, len(names)),
        **average(objects, len(names), {"centroid_x": cols, "centroid_y": rows, **bands}),
        "touches_border": np.isin(range(len(names)), objects[~is_interior]),
    }
    return of_classes, of_objects


def _write_files(
    prediction: Prediction,
    classes: Classes,
    image: DescribedImage,
    job: ImageJob,
    out_dir: Path,
    model_name: str,
    reader: ImageReader,
    stage: Stage,
) -> None:
    """Write the files of an image. A map is a PNG file unless it needs the features of TIFF."""
    indices, objects, names, *_ = prediction
    numbers, image_rgb = np.arange(len(classes.names)), image.image_rgb
    colors = np.rint(label_colors(numbers)).astype(int).tolist()
    palette = dict(zip(classes.values, colors, strict=True)) | {BACKGROUND: [0, 0, 0]}
    tinted = np.where(np.isin(indices, classes.foreground), indices, OUTSIDE)
    overlay = draw_label_colors(image_rgb, tinted, numbers)
    overlay = draw_boundaries(overlay, objects, color=(255, 255, 255), width=1)
    overlay = draw_legend(overlay, {classes.names[idx]: colors[idx] for idx in classes.foreground})
    is_tiff = image.has_nodata or bool(read_geo_tags(job.image)) or max(classes.values) > MAX_PNG_LABEL
    mask = np.array([*classes.values, OUTSIDE if is_tiff else BACKGROUND], np.int32)[indices]
    name = job.overlay.relative_to(out_dir / "overlays")
    if outlines := job.files.outlines:  # They come first, because only they can be rejected.
        regions = Superpixels(objects, image_rgb, len(names))
        of_objects = [(name, colors[classes.names.index(name)]) for name in names]
        with stage(outlines) as to:
            write_outlines(regions, job.image, 0, outlines, to, reader, of_objects)
    with stage(job.overlay) as to:
        write_picture(overlay, to, find_profile(job.image, reader))
    tiff_name = name.with_suffix(".tif")
    with stage(out_dir / "masks" / (tiff_name if is_tiff else name)) as to:
        write_labels(mask, job.image, model_name, to, palette)
    with stage(out_dir / "objects" / (tiff_name if is_tiff or len(names) > MAX_PNG_LABEL else name)) as to:
        write_labels(objects + 1, job.image, model_name, to)
