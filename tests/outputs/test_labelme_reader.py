"""labelme's own reader opens the files that we export for it."""

import json
import subprocess
import sys
from importlib.util import find_spec

import numpy as np
import pytest
from PIL import Image

import demo_app
import segment
from scenes import make_two_disks

# Qt and OpenCV bring conflicting libraries, so labelme runs in a process of its own.
READER = """
import json, sys
from labelme._label_file import read_label_file
from labelme._utils._image import img_data_to_arr
from labelme._utils._mask import shapes_to_label

results = []
for name in sys.argv[1:]:
    file = read_label_file(filename=name)
    shape = img_data_to_arr(file.image_data).shape
    values = {each["label"]: 1 for each in file.shapes}
    _, instances = shapes_to_label(img_shape=shape, shapes=file.shapes, label_name_to_value=values)
    results.append(instances.tolist())
print(json.dumps(results))
"""


@pytest.mark.integration
@pytest.mark.skipif(find_spec("labelme") is None, reason="needs labelme")
def test_labelme_reads_superpixels_and_objects(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    frames, truth = make_two_disks(1)
    Image.fromarray(frames[0]).save("a.png")
    for form in ("labelme", "labelme_polygons"):
        options = f"--save_annotations=out/{form}.json", f"--annotation_format={form}"
        segment.main(["a.png", "--nspix=12", "--save_labels=a.npy", *options])
    demo_app.main(["--image=a.png", "--click=positive:30,30:disk", "--format=labelme", "--out=a.json"])
    command = [sys.executable, "-c", READER, "out/labelme.json", "out/labelme_polygons.json", "a.json"]
    masks, polygons, clicked = np.array(json.loads(subprocess.check_output(command)))
    np.testing.assert_array_equal(masks, np.load("a.npy") + 1)
    assert np.mean(polygons == masks) > 0.9
    assert np.mean((clicked == 1) == (truth[0] == 1)) > 0.99
