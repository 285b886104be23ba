"""The pairs that users get for the layouts in layouts.txt."""

import json
import os
import re
from collections import defaultdict
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from lib.datasets.channels import find_channels, find_frame_channels
from lib.datasets.constraints import find_known_in_frames
from lib.datasets.discovery import discover_samples
from lib.datasets.folder import FolderDataset
from lib.datasets.samples import group_videos
from lib.optflow.settings import FlowSettings
from lib.optflow.sources import flows_of_images
from lib.runtime.errors import InputError

LINES = Path(__file__).with_name("layouts.txt").read_text(encoding="utf-8")
LAYOUTS = {title: rest for title, *rest in re.findall(r"(?m)^(\w.*?): (.*)\n((?:  .*\n)+)", LINES)}


def expand(line):
    """Yield a line once for each value of its lists."""
    lists = [each.split(",") for each in re.findall(r"\[(.*?)\]", line)] or [[""]]
    for values in zip(*lists, strict=True):
        yield re.sub(r"\[.*?\]", "{}", line).format(*values).replace("#", values[0])


def write_files(names):
    pixels = np.zeros((16, 24), np.uint8)
    pixels[:, :8] = 255
    entries = defaultdict(list)
    for name in names:
        file, _, entry = name.partition(":")
        Path(file).parent.mkdir(parents=True, exist_ok=True)
        if file.endswith(".mp4"):
            Path(file).touch()
        elif entry:
            entries[file].append(entry)
        elif file.endswith(".npy"):
            np.save(file, np.zeros((16, 24, 2), np.float32))
        else:
            Image.fromarray(pixels).save(file)
    for file, listed in entries.items():
        images = [{"id": name, "file_name": name} for name in listed]
        shapes = [{"image_id": name, "segmentation": [[2, 2, 9, 2, 9, 9]]} for name in listed]
        Path(file).write_text(json.dumps({"images": images, "annotations": shapes}))


def find_pairs(names, task, given, *sources):
    """Return the files of each image that has some."""
    if task in ("images", "videos"):
        dataset = FolderDataset(
            Path(given), label_sources=sources, flow_paths=[] if task == "videos" else None
        )
        images, files = dataset.image_files, dataset.label_files
    elif task in ("within", "frames"):
        given, _, step = given.partition("::")
        video, every = Path(given), int(step or 1)
        images = [name for name in names if re.match(rf"{given}[:/]\w+(\.jpg)?$", name)][::every]
        if task == "within":
            known = find_known_in_frames(sources, video, len(images), every, parameter="within")
            files = [[label.file for label in labels] for labels in known]
        else:
            files = [extra.files for extra in find_frame_channels(video, len(images), sources, every=every)]
    elif task == "groups":
        videos = group_videos(discover_samples(Path(given), flow_paths=[])[1]).values()
        frames = [[frame.image for frame in video] for video in videos]
        images, files = zip(*((each[0], each[1:]) for each in frames), strict=True)
    elif task == "extra":
        images = sorted(Path().glob(given))
        files = [extra.files for extra in find_channels(images, sources)]
    else:
        images = sorted(Path().glob(given))
        flows = flows_of_images(images, FlowSettings(paths=[*map(Path, sources)], preset="medium"))
        files = [flow.files[-1:] for flow in flows]  # The file before it is inverted for the backward flow.
    return {
        str(image): sorted(map(os.path.relpath, own)) for image, own in zip(images, files, strict=True) if own
    }


@pytest.mark.parametrize(("command", "listing"), LAYOUTS.values(), ids=LAYOUTS)
def test_layout(tmp_path, monkeypatch, command, listing):
    monkeypatch.chdir(tmp_path)
    listing, _, error = listing.partition("!")
    lines = [each.split() for line in listing.splitlines() for each in expand(line)]
    names = sorted({name for line in lines for name in line} - {"="})
    write_files(names)
    if error:
        with pytest.raises(InputError, match=error.strip()):
            find_pairs(names, *command.split())
    else:
        expected = {line[0]: [name.partition(":")[0] for name in line[2:]] for line in lines if "=" in line}
        assert find_pairs(names, *command.split()) == expected
