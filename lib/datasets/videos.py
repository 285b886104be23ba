"""Add optical flow to a dataset of videos, in which any subset of the frames is annotated."""

from collections.abc import Sequence
from pathlib import Path

from lib.datasets.base import FileDataset
from lib.datasets.folder import FolderDataset
from lib.datasets.samples import USE_A_TABLE, Sample, group_videos
from lib.files.videos import video_of_images
from lib.optflow.settings import FlowSettings
from lib.optflow.sources import FlowOfFrame, FlowOfImage, estimate_flows, flows_of_images, open_flow_files
from lib.optflow.window import FrameCache
from lib.runtime.errors import InputError


def add_flow(dataset: FileDataset, settings: FlowSettings) -> None:
    """Give each image of a dataset the optical flow that inference computes for it with these settings.

    The rows of a `FolderDataset` state its neighbors and its flow files. The flow is read or estimated
    whenever an image is read, and only the latest stays in memory. Raises `InputError` if flow files are
    missing, or if the frames have no neighbors to estimate the flow from.
    """
    if not isinstance(dataset, FolderDataset):
        dataset.extras = flows_of_images(dataset.image_files, settings, dataset.reader)
        return
    rows = list(dataset.rows.values())
    videos, cache = group_videos(rows), FrameCache()
    is_stored = any(row.flow.forward or row.flow.backward or row.flow_error for row in rows)
    # The order of a table is believed, even if the numbers of its frames have gaps.
    checked = set() if dataset.is_table else set(dataset.image_files)
    flows: dict[Path, FlowOfFrame | FlowOfImage] = {}
    for sample in dataset.samples:
        try:
            if sample.image not in flows:
                frames = videos.get(sample.video, [sample])
                video = video_of_images(sample.video, [each.image for each in frames], reader=dataset.reader)
                _check_frames(sample, frames, is_stored=is_stored)
                if is_stored:
                    flows |= open_flow_files(video, [each.flow for each in frames], settings, cache)
                else:
                    flows |= estimate_flows(video, settings, cache, checked)
            if is_stored and not flows[sample.image].files:
                raise InputError(f"{sample.image} has no flow file")
        except InputError as error:
            advice = f"or correct its rows in the table {dataset.root}" if dataset.is_table else USE_A_TABLE
            raise InputError(f"{error}; {advice}") from error
    dataset.extras = [flows[image] for image in dataset.image_files]


def _check_frames(sample: Sample, frames: Sequence[Sample], *, is_stored: bool) -> None:
    """Raise an InputError unless the `frames` of the video of a sample can give its flow."""
    if sample.flow_error:
        raise InputError(sample.flow_error)
    if is_stored and not any(each.flow.forward or each.flow.backward for each in frames):
        raise InputError(f"{sample.image} has no flow file, although other videos have some")
    if not is_stored and (len(frames) == 1 or not sample.flow.uses_neighbors):
        raise InputError(
            f"{sample.image} is the only frame of its video, so its optical flow cannot be estimated; keep "
            "the frames before and after it, or give flow files"
        )
