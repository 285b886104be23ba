"""The benchmark of accuracy and time prints one table for each number of superpixels."""

import sys
from types import SimpleNamespace

import numpy as np
import pytest
from skimage.data import coffee

from benchmarks import benchmark_counts, benchmark_methods, scoring
from benchmarks.baselines import FAST_SLIC
from docs.make_pictures import plot_accuracy_time
from lib.datasets.base import SegmentedImage
from lib.datasets.bsds import BSDSDataset
from lib.evaluation.methods import TUNED_SLIC, FunctionMethod, Setting

pytestmark = pytest.mark.benchmark


def read_rows(printed):
    header, _, *rows = (line[2:-2].split(" | ") for line in printed.splitlines() if line.startswith("|"))
    return {row[0]: dict(zip(header[1:], row[1:], strict=True)) for row in rows}


def test_table_has_accuracy_and_time_of_the_installed_methods(bsds_root, capsys, caplog, monkeypatch):
    monkeypatch.setitem(sys.modules, "fast_slic", None)
    options = [f"--bsds_root={bsds_root}", "--nspix=12", "--n_rounds=1"]
    benchmark_methods.main([*options, "--methods", "base", "fast-slic", "slic"])
    rows = read_rows(capsys.readouterr().out)
    assert list(rows) == ["`base`", "SLIC"]
    assert list(rows["SLIC"]) == ["superpixels", "ASA", "seconds", "time / SLIC"]
    assert rows["`base`"]["superpixels"] == "12"
    assert 0.8 < float(rows["`base`"]["ASA"]) <= 1
    assert rows["SLIC"]["time / SLIC"] == "1.00"
    assert "Skipped fast-slic" in caplog.text


def test_asa_comes_with_the_measured_number_of_superpixels(bsds_root):
    dataset = BSDSDataset(bsds_root, "test")
    whole_image = FunctionMethod("one", lambda image_rgb, _: np.zeros(image_rgb.shape[:2], int), {})
    annotations = [*dataset[0].annotations, *dataset[1].annotations]
    largest_segments = [np.bincount(each.ravel()).max() / each.size for each in annotations]
    assert scoring.measure_metric(whole_image, dataset, 12) == pytest.approx((1, np.mean(largest_segments)))


def test_each_size_and_count_gets_the_ratio_to_slic(bsds_root, capsys, monkeypatch):
    def measure(methods, images, n_spixels, n_rounds):
        return {}, {"fast": [max(images[0].shape)], "slic": [n_spixels]}

    monkeypatch.setattr(benchmark_counts, "measure_times", measure)
    benchmark_counts.main([f"--bsds_root={bsds_root}", "--nspix", "10", "20", "--sides", "30", "120"])
    expected = {"30": {"10": "3.0", "20": "1.5"}, "120": {"10": "12.0", "20": "6.0"}}
    assert read_rows(capsys.readouterr().out) == expected


def test_the_tuned_slic_gives_the_labels_of_the_evaluation_script():
    image, settings = SegmentedImage("coffee", coffee()[::6, ::6], []), [Setting(30)]
    labels = benchmark_methods.load_method("tuned-slic").segment(image, settings)
    np.testing.assert_array_equal(labels, TUNED_SLIC.segment(image, settings))


def test_ratios_are_taken_in_pairs():
    seconds = {"fast": [1, 2, 3], "slic": [2, 20, 6]}
    table = benchmark_methods.format_table({"fast": "a", "slic": "b"}, {"fast": 9, "slic": 7.8}, {}, seconds)
    assert read_rows(table) == {
        "a": {"superpixels": "9", "seconds": "2.00", "time / SLIC": "0.50"},
        "b": {"superpixels": "8", "seconds": "6.00", "time / SLIC": "1.00"},
    }


def test_fast_slic_uses_avx2_if_available_and_the_threads_of_pytorch(monkeypatch):
    def fake(kind):
        return lambda _, num_threads, **options: SimpleNamespace(iterate=lambda *_: (kind, num_threads))

    monkeypatch.setattr("torch.get_num_threads", lambda: 3)
    monkeypatch.setitem(sys.modules, "fast_slic", SimpleNamespace(Slic=fake("plain")))
    for module, kind in ((SimpleNamespace(SlicAvx2=fake("avx2")), "avx2"), (None, "plain")):
        monkeypatch.setitem(sys.modules, "fast_slic.avx2", module)
        assert FAST_SLIC.label(np.zeros((4, 6, 3), np.uint8), 2) == (kind, 3)


@pytest.mark.parametrize(
    ("options", "message"),
    [([], "no images"), (["--davis_root=."], "no images"), (["--image=missing.jpg"], "missing.jpg")],
)
def test_missing_images_are_reported(options, message, capsys):
    with pytest.raises(SystemExit):
        benchmark_methods.main(options)
    assert message in capsys.readouterr().err


def test_fast_has_a_row_for_each_downsampling_factor(bsds_root, capsys):
    benchmark_methods.main([f"--bsds_root={bsds_root}", "--nspix=12", "--n_rounds=1", "--methods=fast"])
    assert list(read_rows(capsys.readouterr().out)) == ["`fast`", "`fast --reduce 1`", "`fast --reduce 4`"]


def test_asa_is_interpolated_but_never_extrapolated(monkeypatch):
    monkeypatch.setattr(scoring, "measure_metric", lambda scores, _, request: scores[request > 200])
    assert scoring.interpolate_asa([(100, 0.9), (400, 0.96)], None, 200) == pytest.approx((200, 0.93))
    assert scoring.interpolate_asa([(100, 0.9), (150, 0.92)], None, 200) == (100, 0.9)


def test_plot_connects_the_settings_of_one_method():
    points = {"a": (0.2, 0.96), "other": (0.3, 0.93), "a, slow": (0.6, 0.97), "a, quick": (0.1, 0.95)}
    figure = plot_accuracy_time(points, highlighted="a", y_label="ASA", curve=["a", "a, slow", "a, quick"])
    assert list(figure.axes[0].lines[0].get_xdata()) == [0.1, 0.2, 0.6]


def test_pretrained_models_keep_their_small_superpixels():
    scene = SegmentedImage("coffee", coffee(), [])
    (labels,) = benchmark_methods.load_pretrained("fast").segment(scene, [Setting(200)])
    sizes = np.bincount(labels.ravel())
    assert len(sizes) == 200
    assert sizes.min() < sizes.mean() / 10
