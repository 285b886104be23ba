"""The color tags of an overlay video."""

from dataclasses import replace

import numpy as np
import pytest

from lib.apps.video_masks.sources import accept_video
from lib.files.videos import open_video
from lib.outputs.video_writing import encode_video

av = pytest.importorskip("av")

FRAME = np.full((32, 48, 3), (170, 90, 60), np.uint8)


@pytest.mark.parametrize(("tags", "matrix"), [((9, 16), 9), ((9, 18), 9), (None, 6)])
def test_an_overlay_keeps_hdr_tags_and_the_colors(tags, matrix, tmp_path):
    source = replace(accept_video([FRAME], None), hdr_tags=tags)
    with encode_video(tmp_path / "a.mp4", FRAME.shape[:2], source) as append:
        append(FRAME)
    written = open_video(tmp_path / "a.mp4")
    assert written.hdr_tags == tags
    np.testing.assert_allclose(next(written.read()), FRAME, atol=3)
    with av.open(str(tmp_path / "a.mp4")) as container:
        assert container.streams.video[0].codec_context.colorspace == matrix
