"""The benchmark of the frame gap gives each method its own input."""

import numpy as np
import pytest

from benchmarks import benchmark_frame_gap
from demo.make_videos import draw_video
from helpers import write_frames
from ssn_superpixels import Segmenter


@pytest.mark.benchmark
def test_only_the_flow_model_gets_flow_and_a_gap_lengthens_it(tmp_path, monkeypatch):
    clip = draw_video(np.random.default_rng(0), np.linspace(-1, 1, 9), (120, 160), n_fish=2)
    frames, masks = zip(*clip, strict=True)
    (tmp_path / "Candela").mkdir()
    write_frames(tmp_path / "Candela/input", frames)
    write_frames(tmp_path / "Candela/groundtruth", np.uint8(255) * (np.array(masks) > 0))
    lengths, call = [], Segmenter.__call__

    def measure(*args, flow):
        lengths.append(flow and np.abs(flow.channels).mean())
        return call(*args, flow=flow)

    monkeypatch.setattr(Segmenter, "__call__", measure)
    scores = benchmark_frame_gap.main(["sbi2015", str(tmp_path), "--control=fast"])
    near, far, _, _, control = lengths
    assert control is None
    assert far > 2 * near
    assert scores["half with gap"] > scores["control"]
