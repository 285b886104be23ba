"""Add optical flow to a dataset of videos, in which any subset of the frames is annotated."""

import logging

from lib.datasets.base import FileDataset
from lib.datasets.folder import FolderDataset
from lib.optflow.settings import FlowSettings
from lib.optflow.sources import flows_of_images
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)


def add_flow(dataset: FileDataset, settings: FlowSettings) -> None:
    """Give each image of a dataset the optical flow that inference computes for it with these settings.

    The flow is read or estimated whenever an image is read, and only the latest stays in memory. Raises
    `InputError` if flow files are missing, or if the frames have no neighbors to estimate the flow from.
    """
    dataset.extras = flows_of_images(dataset.image_files, settings, dataset.reader)
    if isinstance(dataset, FolderDataset) and not settings.paths:
        for video in dataset.sequence_keys:
            if not video.is_numbered:
                text = "the frames in %s have no numbers, so they are taken in alphabetical order"
                log_once(logger, "no numbers", text, video.folder)
