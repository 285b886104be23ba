"""Flow archives: the optical flow of a video in one HDF5 file, read and written frame by frame.

A file `optflow_<method>_<video>.h5` holds two HDF5 datasets, each (n_frames - 1, H, W, 2) float16:

- `flows[i]` is the flow from frame i to frame i + 1,
- `inv_flows[i]` is the flow from frame i + 1 to frame i.

The last axis is (dy, dx) in pixels of the frames, which are 480x854 for DAVIS. vvarga90/ssn-pytorch-optflow
uses the same format.

Imported flow may have an entry for each frame instead, which shows only when the video is known. For that
case, an attribute holds the frame at which `inv_flows[0]` starts; see `FlowArchive.for_video`.
"""

import glob
from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from itertools import pairwise
from pathlib import Path

import h5py
import numpy as np

from lib.files.hdf5 import open_hdf5, write_hdf5
from lib.files.pairing.numbering import counter_of, has_gaps
from lib.runtime.errors import InputError, missing_path

FORWARD, BACKWARD = "flows", "inv_flows"
BACKWARD_START = "backward_start"  # an attribute of imported flow

_MAX_FLOW = float(np.finfo(np.float16).max)

# LZF, which comes with h5py, makes files 10 to 20 % larger than gzip does, but takes half the time to write.
_FILTERS = {"compression": "lzf", "shuffle": True, "fletcher32": True}  # the last one is a checksum


class FlowArchive:
    """Flow archive to read from.

    `n_frames` is the number of frames of the video, one more than flows in each direction, and `frame_shape`
    their (H, W). Every read opens the file, so an archive can be passed to worker processes. Raises
    `InputError` if the file is missing or damaged, has another layout, or lacks flow that was never written.
    """

    is_inverted = False  # Both directions are stored; see `FlowFiles`.

    def __init__(self, path: Path) -> None:
        self.path = Path(path)
        if not self.path.is_file():
            raise missing_path(path, "HDF5 flow file")
        with open_hdf5(self.path) as file:
            datasets = [file.get(name) for name in (FORWARD, BACKWARD)]
            layouts = [(each.shape, each.dtype) for each in datasets if isinstance(each, h5py.Dataset)]
            shape, dtype = layouts[0] if layouts else ((0, 0, 0, 0), np.dtype(int))
            is_alike = layouts == 2 * [(shape, dtype)]
            if not is_alike or len(shape) != 4 or shape[0] == 0 or shape[3] != 2 or dtype.kind != "f":
                layout = f"{FORWARD} and {BACKWARD}, each (n_frames - 1, height, width, 2) floating point"
                raise InputError(f"{path} is not an HDF5 flow file: it must contain {layout}")
            # HDF5 reads zeros from parts that were never written.
            if any(each.id.get_space_status() != h5py.h5d.SPACE_STATUS_ALLOCATED for each in datasets):
                raise InputError(f"{path} is incomplete; delete it and run estimate_optflow.py again")
        self.n_frames, self.frame_shape = shape[0] + 1, shape[1:3]
        self._n_entries, self._backward_start = shape[0], 1

    def for_video(self, name: str, n_frames: int, files: Sequence[Path] = ()) -> FlowArchive:
        """Return the flow of a video, which may have `files`; raise `InputError` if it has another length."""
        if n_frames == self.n_frames:
            return self
        text = f"{self.path} covers {self.n_frames} frames, but {name} has {n_frames}"
        # If the numbers of the frames have a gap, a frame is missing.
        if n_frames != self._n_entries or (files and has_gaps(counter_of(files) or ())):
            raise InputError(text)
        start = self.read_attributes().get(BACKWARD_START)
        if start not in ("0", "1"):
            raise InputError(f"{text}; if it has one entry per frame, delete it, and import the flow again")
        archive = copy(self)
        archive.n_frames, archive._backward_start = n_frames, int(start)
        return archive

    @property
    def files(self) -> list[Path]:
        return [self.path]

    def files_of(self, frame_idx: int) -> list[Path]:
        """Return the files that hold the flow of a frame."""
        return self.files

    def read_frame(self, frame_idx: int) -> np.ndarray:
        """Read the flow of frame `frame_idx`, counted from 0, to its next and to its previous frame.

        Returns (H, W, 4) float32, [fwd_dy, fwd_dx, bwd_dy, bwd_dx] in pixels; zeros where none is stored, as
        at the ends of the video. Raises `InputError` if the flow cannot be read.
        """
        if not 0 <= frame_idx < self.n_frames:
            raise InputError(f"{self.path} covers frames 0 to {self.n_frames - 1}, not frame {frame_idx}")
        flow = np.zeros((*self.frame_shape, 4), np.float32)
        with open_hdf5(self.path) as file:
            if frame_idx < self._n_entries:
                flow[..., :2] = file[FORWARD][frame_idx]
            if frame_idx >= self._backward_start:
                flow[..., 2:] = file[BACKWARD][frame_idx - self._backward_start]
        if not (np.abs(flow) <= _MAX_FLOW).all():
            found = f"NaN, infinite or above {_MAX_FLOW:.0f} pixels"
            raise InputError(f"{self.path}: the flow of frame {frame_idx} is {found}")
        return flow

    def read_attributes(self) -> dict[str, str]:
        """Return the notes of the writer on the flow, such as its settings."""
        with open_hdf5(self.path) as file:
            return {name: np.bytes_(value).decode("utf-8", "replace") for name, value in file.attrs.items()}


def write_flow_archive(path: Path, flows: Iterable[np.ndarray], attributes: Mapping[str, str]) -> None:
    """Write the flow of each frame of a video, see `FlowArchive.read_frame`, to an archive.

    The archive appears when it is complete. The attributes say how the flow was made, see `read_attributes`.
    Raises `InputError` if the video has one frame, or flow is unknown in places, and `RunError` if writing
    fails, for example on a full disk.
    """
    with write_hdf5(path) as (file, raise_failed_write):
        # Texts of fixed length: HDF5 may crash when it reads damaged texts of variable length.
        file.attrs.update({name: np.bytes_(text.encode()) for name, text in attributes.items()})
        for pair_idx, (flow, following) in enumerate(pairwise(flows)):
            for name, values in ((FORWARD, flow[..., :2]), (BACKWARD, following[..., 2:])):
                if pair_idx == 0:
                    layout = {"maxshape": (None, *values.shape), "chunks": (1, *values.shape), **_FILTERS}
                    file.create_dataset(name, (0, *values.shape), np.float16, **layout)
                if not (np.abs(values) <= _MAX_FLOW).all():
                    raise InputError(
                        f"{path.name}: the flow between frames {pair_idx} and {pair_idx + 1} has unknown "
                        f"values, or exceeds {_MAX_FLOW:.0f} pixels"
                    )
                file[name].resize(pair_idx + 1, axis=0)
                file[name][pair_idx] = values
            raise_failed_write()
        if FORWARD not in file:
            raise InputError(f"{path.name}: the video has one frame; optical flow needs at least two")


def archive_name(method: str, video: str) -> str:
    """Return the file name of a video's flow, estimated with a method such as "dis" or "gma"."""
    return f"optflow_{method}_{video}.h5"


def find_archives(
    folder: Path, videos: list[str], method: str | None = None, *, parameter: str = "davis_optflow_folder"
) -> list[FlowArchive]:
    """Find and open the archives of videos in a folder; `parameter` is the folder's name in errors.

    The method of the flow is needed if a video has archives of several methods, or if the method's name holds
    an underscore: then the file name alone does not say where the video's name starts. Raises `InputError` if
    archives are missing (the message names all), or a video has several.
    """
    archives: list[FlowArchive] = []
    missing: list[str] = []
    for video in dict.fromkeys(videos):
        pattern = archive_name(glob.escape(method) if method else "*", glob.escape(video))
        found = sorted(folder.glob(pattern))
        if not method:
            found = [file for file in found if file.name.count("_") == 2 + video.count("_")]
        if len(found) > 1:
            names = " and ".join(file.name for file in found)
            raise InputError(f"{folder} contains {names}: choose a method with `optflow_method`")
        archives += map(FlowArchive, found)
        missing += [] if found else [archive_name(method or "<method>", video)]
    if missing:
        text = f"{folder} lacks {', '.join(missing)}; create the flow with estimate_optflow.py"
        raise InputError(text, parameter=parameter)
    return archives
