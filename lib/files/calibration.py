"""Read the size of a pixel that the file of a microscope or a scanner states."""

import logging
import re
from pathlib import Path
from xml.etree import ElementTree

import numpy as np
from PIL import Image
from tifffile import RESUNIT, TiffFile, TiffPage, tiffcomment

from lib.files.jpeg2000 import is_jpeg2000
from lib.files.reading import is_tiff, named_errors
from lib.files.units import INCH, to_micrometers
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

_DEFAULT_DPI = (72, 96)  # Programs write these without knowing a scale, and converters keep them.


def read_calibration(image: Path) -> float | None:
    """Return the square micrometers per pixel of an OME, ImageJ or Aperio file, or None.

    A warning gives the reason if a file states a scale that is not used.
    """
    with named_errors(image, "image"):
        try:
            sides = _read_sides(image)
            if sides and not all(0 < side < np.inf for side in sides):
                raise ValueError("its pixel size is not a positive number")
            if sides and _is_default(INCH / sides[0]):
                raise ValueError(f"{INCH / sides[0]:.0f} dpi is the default of many programs")
        except (ValueError, OSError, ZeroDivisionError, ElementTree.ParseError) as error:
            text = "the scale of %s is not used, because %s; to get area_um2 for such files, give %s"
            log_once(logger, ("scale", str(error)), text, image, error, "`pixel_spacing`")
            return None
    return sides[0] * sides[1] if sides else None


def _read_sides(image: Path) -> list[float]:
    """Return the width and height of a pixel in micrometers, if any; a `ValueError` says why not."""
    dpi = 0.0
    if is_tiff(image):
        with TiffFile(image) as tiff:
            page = tiff.pages.first
            if tiff.ome_metadata and (sides := _read_ome(image, tiff.ome_metadata, page)):
                return sides
            if (about := tiff.imagej_metadata) and str(about.get("unit", "pixel"))[:5].lower() != "pixel":
                return _read_imagej(str(about["unit"]), str(about.get("yunit", about["unit"])), page)
            if found := re.match(r"(?s)Aperio.*\|\s*MPP\s*=\s*([^|;\s]*)", page.description):
                return 2 * [float(found[1].replace(",", "."))]
            if page.resolutionunit != RESUNIT.NONE and page.resolution[0] > 1:
                dpi = page.get_resolution(RESUNIT.INCH)[0]
    elif not is_jpeg2000(image):
        with Image.open(image) as opened:
            dpi = float(opened.info.get("dpi", [0])[0])
    if dpi > 1 and not _is_default(dpi):
        raise ValueError(f"{dpi:.0f} dpi ({INCH / dpi:.4g}um per pixel) may be meant for printing")
    return []


def _read_ome(image: Path, metadata: str, page: TiffPage) -> list[float]:
    """Return the sides of the image on the first page. The metadata describes all files of a set."""
    root = ElementTree.fromstring(metadata)
    uuid = root.get("UUID")
    if (link := root.find("{*}BinaryOnly")) is not None:  # Another file has the metadata.
        other = image.parent / link.get("MetadataFile", "")
        if not other.is_file():
            raise ValueError(f"its metadata file {other} is missing")
        root = ElementTree.fromstring(str(tiffcomment(other)) if is_tiff(other) else other.read_bytes())

    def is_first_page(data: ElementTree.Element) -> bool:
        file = data.find("{*}UUID")
        is_here = file is None or (file.text == uuid if uuid else file.get("FileName") == image.name)
        return is_here and data.get("IFD", "0") == "0"

    images = root.findall(".//{*}Pixels")
    if not any(each.get("PhysicalSizeX") for each in images):
        return []
    own = [each for each in images if any(map(is_first_page, each.iterfind("{*}TiffData")))]
    if not own and len(images) > 1:
        raise ValueError("its OME metadata does not say which image of the set it holds")
    pixels = (own or images)[0].attrib
    if not {"PhysicalSizeX", "PhysicalSizeY"} <= pixels.keys():
        raise ValueError("its OME metadata lacks PhysicalSizeX or PhysicalSizeY")
    if int(pixels.get("SizeX", page.imagewidth)) != page.imagewidth:
        raise ValueError("its OME metadata describes an image of another size")
    names = "PhysicalSizeX", "PhysicalSizeY"
    return [float(pixels[name]) * _length_of(pixels.get(f"{name}Unit", "um")) for name in names]


def _read_imagej(x_unit: str, y_unit: str, page: TiffPage) -> list[float]:
    """Return the sides that ImageJ shows. Its resolution is per unit, unless the tag says centimeters."""
    lengths = [_length_of(x_unit), _length_of(y_unit)]
    if lengths[0] == INCH:
        raise ValueError("ImageJ takes the unit inch from the dpi for printing")
    if page.resolutionunit == RESUNIT.CENTIMETER and lengths[0] != 1e4:
        if lengths[0] != 1:
            raise ValueError(f"its unit {x_unit} contradicts its resolution per centimeter")
        lengths = [1e4, 1e4]
    return [length / count for length, count in zip(lengths, page.resolution, strict=True)]


def _length_of(unit: str) -> float:
    if (length := to_micrometers(unit)) is None:
        raise ValueError(f'its unit "{unit}" is not a known length')
    return length


def _is_default(dpi: float) -> bool:
    return bool(np.isclose(dpi, _DEFAULT_DPI, rtol=1e-3).any())
