"""J-HMDB is read in its official layout, and evaluated by the documented protocol."""

import av
import numpy as np
import pytest
from PIL import Image
from scipy.io import savemat
from skimage.segmentation import slic

from benchmarks import benchmark_jhmdb, benchmark_test_sets, convert_videos, plot_speed, tune_baselines
from benchmarks.baselines import VIDEO_SLIC
from benchmarks.benchmark_extra_channels import Sample
from demo.make_videos import draw_video
from helpers import fails_with, write_video
from lib.cli import REPO_ROOT
from lib.evaluation.methods import N_TRIES, TUNED_SLIC
from lib.evaluation.tables import write_csv
from lib.pipeline.plan import Plan
from lib.pipeline.regions.counts import enforce_connectivity
from scenes import make_clip
from ssn_superpixels import Segmenter

pytestmark = pytest.mark.benchmark

SHAPE = 80, 120
CLIPS = (
    "run/Eden_run_f_cm_np1_ri_med_0",
    "wave/Eden_wave_u_nm_np1_fr_goo_12",
    "run/dune_2_run_f_cm_np1_ba_bad_3",
)


@pytest.fixture(scope="module")
def scene():
    clip = draw_video(np.random.default_rng(0), np.linspace(-1, 1, 10), SHAPE, n_fish=1)
    return [*zip(*clip, strict=True)]


@pytest.fixture(scope="module")
def source(scene, tmp_path_factory):
    """Three clips of two titles. The videos have one frame more than the masks."""
    root, (frames, masks) = tmp_path_factory.mktemp("jhmdb"), scene
    for clip in CLIPS:
        video, folder = root / f"ReCompress_Videos/{clip}.avi", root / "puppet_mask" / clip
        video.parent.mkdir(parents=True, exist_ok=True)
        folder.mkdir(parents=True)
        write_video(av, video, frames, shape=SHAPE)
        savemat(folder / "puppet_mask.mat", {"part_mask": np.dstack(masks[:-1])})
    return root


def test_the_clips_of_a_title_share_a_split(source):
    test, development = (convert_videos.list_jhmdb(split, source) for split in convert_videos.JHMDB_SPLITS)
    assert {title: len(files) for title, files in test.items()} == {"Eden": 2}
    assert list(development) == ["dune_2"]


def test_each_frame_is_converted_with_its_mask(source, scene, tmp_path):
    convert_videos.main(["jhmdb_development", str(source), str(tmp_path)])
    frames, masks = (
        [np.asarray(Image.open(file)) for file in sorted(tmp_path.glob(f"{kind}/*/*.png"))]
        for kind in ("images", "masks")
    )
    np.testing.assert_array_equal(masks, np.array(scene[1][:-1]) > 0)
    closest = [np.abs(np.array(scene[0], float) - frame).mean(axis=(1, 2, 3)).argmin() for frame in frames]
    assert closest == list(range(9))


@pytest.mark.slow
def test_only_the_flow_model_gets_flow_and_a_title_has_one_score(source, monkeypatch):
    calls, call = [], Segmenter.__call__

    def record(segmenter, *args, flow):
        calls.append((segmenter.model.inputs.is_flow, flow and np.abs(flow.channels).mean()))
        return call(segmenter, *args, flow=flow)

    monkeypatch.setattr(Segmenter, "__call__", record)
    monkeypatch.setattr(benchmark_jhmdb, "SPIXEL_COUNTS", [10])
    four_stripes = 4 * np.indices(SHAPE)[0] // SHAPE[0]
    monkeypatch.setattr(VIDEO_SLIC[10], "label", lambda *_, **__: four_stripes)
    rows = benchmark_jhmdb.main(["jhmdb", str(source), "--control=fast"])
    fast, control, (takes_flow, speed) = calls[:3]
    assert fast == control == (False, None)
    assert takes_flow
    assert speed > 0
    methods = "SLIC", "SLIC", "fast", "control", "fast_flow", "DIS"
    assert [(row["video"], row["method"]) for row in rows] == [("Eden", method) for method in methods]
    assert (rows[1]["measure"], rows[1]["score"]) == ("superpixels at 10", 4)


def test_the_median_gain_ignores_an_outlier_and_a_tie_is_no_gain(capsys):
    rows = [
        {"video": title, "method": method, "measure": f"object IoU at {count}", "score": score}
        for title, gain in enumerate([-0.1, 0, 0.02, 0.03, 0.5])
        for count in benchmark_jhmdb.SPIXEL_COUNTS
        for method, score in (("control", 0.4), ("fast_flow", 0.4 + gain))
    ]
    benchmark_jhmdb.print_gains(rows)
    assert "10 superpixels: median gain +0.020; 3 of 5 titles gain" in capsys.readouterr().out


def test_slic_is_tuned_on_the_development_titles_alone(source):
    assert [frame.name for frame in tune_baselines.read_jhmdb(source)] == ["dune_2"]


@pytest.mark.parametrize(
    ("n_spixels", "options"),
    [
        (10, {"compactness": 10, "sigma": 0.5, "min_size_factor": 0.1}),
        (50, {"compactness": 20, "sigma": 1, "min_size_factor": 0.05}),
    ],
)
def test_slic_gives_the_labels_of_its_documented_settings(scene, n_spixels, options, monkeypatch):
    monkeypatch.setitem(VIDEO_SLIC[n_spixels].description, N_TRIES, 1)
    frames, masks = scene
    labels = benchmark_test_sets.match_count(Sample("fish", frames[0], masks[0]), n_spixels)
    expected = TUNED_SLIC.label(frames[0], n_spixels, chroma=2.5, **options)
    np.testing.assert_array_equal(labels, enforce_connectivity(expected, n_spixels))
    # With a chroma of 1, this is the SLIC of scikit-image.
    plain = VIDEO_SLIC[n_spixels].label(frames[0], n_spixels, chroma=1)
    np.testing.assert_array_equal(plain, slic(frames[0], n_spixels, start_label=0, **options))


def test_a_flow_model_is_rejected_as_the_control(source, capsys):
    argv = ["jhmdb", str(source), "--control=fast_flow"]
    assert "must not take flow" in fails_with(benchmark_jhmdb.main, argv, capsys)


def test_the_plot_groups_the_titles_by_their_speed(tmp_path, monkeypatch):
    monkeypatch.setattr(plot_speed, "N_GROUPS", 2)
    rows = []
    for speed in (4, 1, 3, 2):
        rows.append({"video": speed, "method": "DIS", "measure": "speed", "score": speed})
        scores = {"control": 0.5, "fast_flow": 0.5 + speed / 10}
        for method, score in scores.items():
            rows.append({"video": speed, "method": method, "measure": "object IoU at 10", "score": score})
    write_csv(tmp_path / "jhmdb.csv", rows)
    figure = plot_speed.main([str(tmp_path / "jhmdb.csv"), f"--out={tmp_path / 'speed.png'}"])
    ((default, *_),) = figure.axes[0].containers
    np.testing.assert_allclose(default.get_xydata(), [(1.5, 0.15), (3.5, 0.35)])


def test_the_stored_control_is_an_adapted_model():
    control = benchmark_test_sets.load_models(REPO_ROOT / "benchmarks/control.pth")["control"].model
    assert control.is_adapted
    assert control.n_extra_channels == 0


def test_the_control_starts_from_the_grid_of_the_flow_model_at_480p(monkeypatch):
    def record(plan, *, is_guided):
        grids.append(fine_grid(plan, is_guided=is_guided))
        return grids[-1]

    grids, fine_grid, chosen = [], Plan.fine_grid, {}
    monkeypatch.setattr(Plan, "fine_grid", record)
    (previous, frame, following), _ = make_clip(3, (480, 854), start=300)
    for name, model in benchmark_test_sets.load_models(REPO_ROOT / "benchmarks/control.pth").items():
        model(frame, 50, neighbors=(previous, following) if name == "fast_flow" else None)
        chosen[name] = grids[-1]
    assert chosen["control"] == chosen["fast_flow"] != chosen["fast"]
