"""Large images run in tiles. The tests lower the limits, so that small images count as large."""

import errno
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import dask
import dask.array as da
import numpy as np
import pytest
import tifffile
import torch
from PIL import Image
from skimage.data import astronaut
from skimage.measure import label

import segment
from helpers import write_frames
from lib.apps.large_images import grid, writing
from lib.files.images import ImageReader, read_image
from lib.files.seals import BLANK_SEAL, SUPERPIXELS, seal
from lib.files.tiff import has_windows
from lib.jobs import planning as jobs
from lib.outputs.writing import OutputStyle
from lib.pipeline.encoding.encoder import Encoder
from lib.pipeline.preprocessing.scaling import scale_image
from lib.runtime.errors import InputError, RunError
from lib.runtime.signals import Stop, stop_flag
from programs import REPO_ROOT, start_python
from ssn_superpixels import Segmenter, Superpixels, segment_in_tiles

rasterio = pytest.importorskip("rasterio")

IMAGE, SIZE = astronaut()[:300, 100:440], 10
PLACE = {"crs": "EPSG:32632", "transform": rasterio.Affine(0.3, 0, 500_000.1, 0, -0.3, 5_000_000.7)}


@pytest.fixture(autouse=True)
def small_tiles(monkeypatch, tmp_path):
    """Divide IMAGE into 2x3 tiles, and its outputs into two strips."""
    monkeypatch.setattr(grid, "_MAX_WHOLE_PIXELS", 100**2)
    monkeypatch.setattr(grid, "_PREFERRED_LIMIT", 0)
    monkeypatch.setattr(writing, "_STRIP_PIXELS", 0)
    monkeypatch.chdir(tmp_path)


def write_geotiff(path, pixels, **options):
    height, width, count = pixels.shape
    profile = {"height": height, "width": width, "count": count, "dtype": pixels.dtype, **PLACE, **options}
    with rasterio.open(path, "w", driver="GTiff", **profile) as file:
        file.write(np.moveaxis(pixels, 2, 0))


def run(*options, image="a.tif", model="none"):
    return segment.main([image, f"--spixel_size={SIZE}", f"--base_model_weights={model}", *options])


def in_tiles(image, **options):
    return segment_in_tiles(image, SIZE, segmenter=Segmenter.from_checkpoint("none"), **options)


def assert_consecutive_and_connected(labels):
    assert len(np.unique(labels[labels >= 0])) == labels.max() + 1 == label(labels + 1, connectivity=1).max()


def test_a_size_gives_superpixels_of_equal_size_in_any_image():
    segmenter = Segmenter.from_checkpoint("none")
    assert [segmenter(IMAGE[:side, :side], spixel_size=20).n_measured for side in (10, 100, 200)] == [
        1,
        25,
        100,
    ]
    batch = torch.from_numpy(IMAGE[None, :60, :80]).movedim(-1, 1)
    assert segmenter.labels(batch, spixel_size=20).max() == 11
    specks = np.zeros((60, 80), bool)
    specks[::20, ::20] = True
    assert segmenter(IMAGE[:60, :80], spixel_size=20, mask=specks).n_measured == 12
    for call, image in ((segmenter, IMAGE), (segmenter.labels, batch), (segmenter.segment_batch, batch)):
        with pytest.raises(InputError, match="`spixel_size` cannot be combined with `n_spixels`"):
            call(image, 200, spixel_size=20)


def test_a_size_works_for_folders_and_videos():
    write_frames(Path("clip"), 2 * [IMAGE[:60, :80]])
    assert run(image="clip").n_measured == 2 * 48
    assert run("--out=a.mp4", "--temporal", image="clip").n_measured == 48


@pytest.mark.slow
def test_tiles_leave_no_seams_and_keep_the_accuracy():
    segmenter = Segmenter.from_checkpoint()
    tiled = Superpixels(segment_in_tiles(IMAGE, SIZE, segmenter=segmenter).compute(), IMAGE, 0)
    assert_consecutive_and_connected(tiled.labels)
    assert tiled.n_measured == pytest.approx(300 * 340 / SIZE**2, rel=0.08)
    whole = segmenter(IMAGE, tiled.n_measured)
    for axis in (0, 1):  # A seam is a row or a column that consists of boundaries.
        straightest = [
            (np.diff(each.labels, axis=axis) != 0).mean(axis=1 - axis).max() for each in (tiled, whole)
        ]
        assert straightest[0] < straightest[1] + 0.15
    errors = [np.square(each.colors[each.labels] - IMAGE).mean() for each in (tiled, whole)]
    assert errors[0] < 1.1 * errors[1]


@pytest.mark.slow
def test_labels_depend_on_neither_the_kind_of_array_nor_the_scheduler():
    zarr = pytest.importorskip("zarr")
    expected = in_tiles(IMAGE).compute(scheduler="synchronous")
    for image in (
        da.from_array(IMAGE.transpose(2, 0, 1), (1, 70, 90)),
        zarr.array(IMAGE, chunks=(64, 64, 3)),
    ):
        np.testing.assert_array_equal(in_tiles(image).compute(scheduler="threads", num_workers=3), expected)
    tifffile.imwrite("a.tif", IMAGE)
    run("--save_labels=labels.tif", "--batchsize=2")
    np.testing.assert_array_equal(tifffile.imread("labels.tif"), expected)


def test_nothing_is_read_before_the_labels_are_computed():
    labels = in_tiles(da.from_delayed(dask.delayed(np.load)("late.npy"), IMAGE.shape, IMAGE.dtype))
    assert (labels.shape, labels.dtype, labels.numblocks) == ((300, 340), np.int32, (2, 3))
    np.save("late.npy", IMAGE)
    assert labels.min().compute() == 0
    with pytest.raises(InputError, match=r"`mask` is \(3, 4\), but the image is \(300, 340\)"):
        in_tiles(IMAGE, mask=np.ones((3, 4)))


@pytest.mark.slow
@pytest.mark.parametrize("chunks", [(60, 70, 3), (150, 340, 1), (300, 340, 3)])
def test_a_lazy_reduction_is_computed_once(chunks):
    calls, stored = [], da.from_array(IMAGE, chunks)
    maximum = stored.max().map_blocks(lambda value: calls.append(1) or value, meta=np.empty((), np.uint8))
    labels = in_tiles(stored / maximum, mask=stored[..., 0] <= maximum).compute()
    assert len(calls) == 1
    np.testing.assert_array_equal(labels, in_tiles(IMAGE / IMAGE.max()).compute())


def test_tiles_restore_the_threads_of_pytorch():
    n_before = torch.get_num_threads()
    torch.set_num_threads(3)
    try:
        in_tiles(IMAGE).compute(scheduler="threads", num_workers=4)
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(torch.get_num_threads).result() == torch.get_num_threads() == 3
    finally:
        torch.set_num_threads(n_before)


def test_tiles_follow_the_value_range():
    stored = np.uint16(IMAGE) + 1000
    stored[:40, :40] = 60_000
    clipped = np.uint8(np.minimum(stored - 1000, 255))
    np.testing.assert_array_equal(in_tiles(stored, value_range=(1000, 1255)), in_tiles(clipped))


def test_pixels_outside_the_mask_do_not_scale_the_tiles():
    mask = np.indices((300, 340))[1] > 50
    dark, bright = (np.where(mask[..., None], np.uint16(IMAGE), np.uint16(fill)) for fill in (0, 60_000))
    np.testing.assert_array_equal(in_tiles(dark, mask=mask), in_tiles(bright, mask=mask))


def test_a_superpixel_may_reach_almost_three_widths_into_the_next_tile():
    mask = np.zeros((300, 340), bool)
    mask[20:23, 110 : 113 + 3 * SIZE - 2] = True  # The first tile ends at column 113.
    assert in_tiles(IMAGE, mask=mask).max().compute() == 0


def test_all_tiles_share_one_scaling():
    stored = np.uint16(IMAGE[..., 1]) // np.where(np.arange(340) < 170, 8, 1).astype(np.uint16) + 29_000
    tifffile.imwrite("a.tif", stored)
    run("--out=o.tif", "--save_labels=l.tif")
    shown, labels = read_image(Path("a.tif")), tifffile.imread("l.tif")
    np.testing.assert_allclose(tifffile.imread("o.tif"), Superpixels(labels, shown, 0).overlay(), atol=3)
    sizes = np.bincount(labels.ravel())
    colors = np.bincount(labels.ravel(), shown[..., 0].ravel()) / sizes
    run("--out=o.tif", "--overlay=mean_colors")  # These colors come from the input of each tile.
    np.testing.assert_allclose(tifffile.imread("o.tif")[..., 0], colors[labels], atol=3)


@pytest.mark.slow
@pytest.mark.parametrize("overlay", ["boundaries", "mean_colors", "label_colors"])
def test_the_tiled_overlay_equals_the_whole_one(overlay):
    tifffile.imwrite("a.tif", IMAGE)
    run("--out=o.tif", "--save_labels=l.npy", f"--overlay={overlay}")
    expected = OutputStyle(overlay).draw(Superpixels(np.load("l.npy"), IMAGE, 0))
    np.testing.assert_array_equal(tifffile.imread("o.tif"), expected)


@pytest.mark.slow
def test_a_geotiff_with_nodata_bands_a_mask_and_an_extra_channel(monkeypatch):
    pyogrio, shapely = pytest.importorskip("pyogrio"), pytest.importorskip("shapely")
    rows, cols = np.indices((300, 340))
    stored, disk = (
        10 * np.dstack([IMAGE, IMAGE[..., 0]]).astype(np.int16),
        np.hypot(rows - 150, cols - 170) < 33,
    )
    stored[:, :120] = -9999
    write_geotiff("a.tif", stored, nodata=-9999, tiled=True)
    write_geotiff("mask.tif", np.uint8(rows < 260)[..., None])
    write_geotiff("height.tif", np.float32(disk)[..., None])
    calls, encode = [], Encoder.__call__
    monkeypatch.setattr(Encoder, "__call__", lambda *given: calls.append(1) or encode(*given))
    inputs = "--bands 4 3 2 --mask mask.tif --extra height.tif"
    run(*f"{inputs} --out o.tif --save_labels l.tif --save_outlines p.gpkg".split(), model="fast")
    assert len(calls) == 4  # The two tiles without data are skipped.

    for name in ("o.tif", "l.tif"):
        with rasterio.open(name) as file:
            assert (file.crs, file.transform, file.block_shapes[0]) == (*PLACE.values(), (256, 256))
            labels = file.read(1, masked=True).astype(int).filled(-1)
    np.testing.assert_array_equal(labels >= 0, (cols >= 120) & (rows < 260))
    assert_consecutive_and_connected(labels)
    regions = Superpixels(labels, IMAGE, 0)
    assert np.mean((regions.mean_of(disk) > 0.5)[labels][disk]) > 0.97

    about, _, shapes, columns = pyogrio.raw.read("p.gpkg")
    table, polygons = dict(zip(about["fields"], columns, strict=True)), shapely.from_wkb(shapes)
    np.testing.assert_array_equal(table["label"], np.arange(labels.max() + 1))
    np.testing.assert_allclose(table["mean_2"], regions.mean_of(stored[..., 1]), rtol=1e-6)
    np.testing.assert_allclose(shapely.area(polygons), 0.09 * regions.sizes, rtol=1e-5)
    assert shapely.coverage_is_valid(polygons)


WRITERS = {
    "BigTIFF": lambda: tifffile.imwrite("a.tif", IMAGE, bigtiff=True, tile=(64, 64), compression="zlib"),
    "planes": lambda: tifffile.imwrite("a.tif", np.int16(IMAGE).transpose(2, 0, 1) - 99, photometric="rgb"),
    "alpha": lambda: tifffile.imwrite(
        "a.tif", np.dstack([IMAGE, IMAGE[..., 0]]), extrasamples=["unassalpha"]
    ),
    "inverted": lambda: tifffile.imwrite("a.tif", IMAGE[..., 0], photometric="miniswhite"),
    "palette": lambda: Image.fromarray(IMAGE).quantize().save("a.tif"),
    "bits": lambda: Image.fromarray(IMAGE[..., 0] > 99).save("a.tif"),
    "CMYK": lambda: Image.fromarray(IMAGE).convert("CMYK").save("a.tif"),
    "Aperio": lambda: tifffile.imwrite("a.tif", IMAGE, tile=(64, 48), compression=33005),
    "PNG strips": lambda: tifffile.imwrite("a.tif", IMAGE, rowsperstrip=70, compression="png"),
    "JPEG 2000 planes": lambda: tifffile.imwrite(
        "a.tif",
        IMAGE.transpose(2, 0, 1),
        photometric="rgb",
        planarconfig="separate",
        tile=(64, 64),
        compression="jpeg2000",
    ),
    "YCbCr": lambda: tifffile.imwrite("a.tif", IMAGE, tile=(64, 64), compression="jpeg"),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", [*WRITERS, "pyramid of channels"])
def test_a_window_equals_that_part_of_the_whole_file(kind):
    reader, window = ImageReader((0, 255)), np.s_[30:200, 50:333]
    if kind in WRITERS:
        WRITERS[kind]()
    else:
        reader, channels = reader._replace(bands=(3, 1)), np.uint16(IMAGE).transpose(2, 0, 1)
        with tifffile.TiffWriter("a.tif", ome=True) as file:
            file.write(channels, subifds=1, tile=(64, 64), photometric="minisblack", metadata={"axes": "CYX"})
            file.write(channels[:, ::2, ::2], subfiletype=1, tile=(64, 64), photometric="minisblack")
    assert has_windows(Path("a.tif"))
    part, expected = reader.read(Path("a.tif"), window), reader.read(Path("a.tif"))[window]
    assert part.has_separate_bands == expected.has_separate_bands
    difference = scale_image(part, None, (0, 255)).astype(int) - scale_image(expected, None, (0, 255))
    # GDAL before 3.10 reads the colors of Pillow's palettes one level too dark.
    is_darker = kind == "palette" and not rasterio.env.GDALVersion.runtime().at_least("3.10")
    assert np.abs(difference).mean() <= (kind in ("YCbCr", "CMYK") or is_darker)


@pytest.mark.slow
def test_other_formats_are_read_whole_and_segmented_in_tiles(monkeypatch):
    pytest.importorskip("pyogrio")
    monkeypatch.setattr(jobs, "_MAX_PNG_PIXELS", 0)
    mask = np.arange(340) < np.arange(300)[:, None] + 40
    Image.fromarray(IMAGE).save("a.png")
    Image.fromarray(mask).save("mask.png")
    run("--mask=mask.png", "--save_labels=l.npy", "--save_outlines=p.gpkg", image="a.png")
    np.testing.assert_array_equal(np.load("l.npy"), in_tiles(IMAGE, mask=mask).compute())
    assert tifffile.imread("results.tif").shape == IMAGE.shape


def test_an_option_that_needs_the_whole_image_gets_it():
    tifffile.imwrite("a.tif", IMAGE)
    assert run("--focus", "50,60").n_measured == 300 * 340 // SIZE**2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--nspix=9000"], r"segmenting a.tif needs about \d+ GB .* with `spixel_size` instead of a number"),
        (["--spixel_size=30", "--save_features=f.npz"], "with `spixel_size` and without `save_features`"),
        (["--spixel_size=30", "--out=o.png"], "writing o.png for a.tif needs about .* as .tif"),
    ],
)
def test_what_cannot_fit_is_rejected_before_it_is_read(monkeypatch, options, message):
    with rasterio.open(
        "a.tif",
        "w",
        "GTiff",
        400_000,
        400_000,
        1,
        dtype="uint8",
        tiled=True,
        sparse_ok=True,
        blockxsize=4096,
        blockysize=4096,
        **PLACE,
    ):
        pass
    monkeypatch.setattr(grid, "_PREFERRED_LIMIT", 2048)
    with pytest.raises(InputError, match=message):
        segment.main(["a.tif", *options])


@pytest.mark.slow
@pytest.mark.parametrize(
    "failure", ["damaged tile", "full disk", pytest.param("Ctrl-C", marks=pytest.mark.posix_signals)]
)
def test_a_failure_keeps_the_earlier_results(monkeypatch, failure):
    tifffile.imwrite("a.tif", IMAGE, tile=(64, 64), compression="zlib")
    for name in ("o.tif", "l.tif"):
        tifffile.imwrite(name, np.zeros((2, 2), np.uint8), software=BLANK_SEAL)
        seal(Path(name), SUPERPIXELS)
    earlier = Path("l.tif").read_bytes()
    if failure == "damaged tile":
        with open("a.tif", "r+b") as file:
            file.seek(-20_000, os.SEEK_END)
            file.write(bytes(9000))
        expected = pytest.raises(InputError, match=r"a\.tif is not a readable image")
    elif failure == "full disk":
        error = OSError(errno.ENOSPC, "No space left on device")
        monkeypatch.setattr(writing, "_encode_overlay", Mock(side_effect=error))
        expected = pytest.raises(RunError, match=r"cannot write o\.tif \(No space left")
    else:
        monkeypatch.setattr(writing, "_encode_overlay", lambda *_: os.kill(os.getpid(), signal.SIGINT) or [])
        expected = pytest.raises(Stop)
    with stop_flag.set_by_signals(), expected:
        run("--out=o.tif", "--save_labels=l.tif")
    assert sorted(os.listdir()) == ["a.tif", "l.tif", "o.tif"]
    assert Path("o.tif").read_bytes() == Path("l.tif").read_bytes() == earlier


@pytest.mark.integration
@pytest.mark.release
@pytest.mark.posix_signals
def test_a_cluster_gives_the_same_labels_although_a_worker_is_killed():
    from distributed import Client, LocalCluster
    from distributed.diagnostics.plugin import SchedulerPlugin

    class Killer(SchedulerPlugin):
        """Kill the worker that holds the first finished tile."""

        victim = None

        def transition(self, key, start, finish, *_, worker=None, **__):
            if self.victim is None and finish == "memory" and "segment_tile" in str(key):
                self.victim = pids[worker]
                os.kill(self.victim, signal.SIGKILL)

    tifffile.imwrite("a.tif", IMAGE)
    run("--save_labels=local.tif", model="fast")
    settings = {"host": "127.0.0.1", "dashboard_address": None, "n_workers": 0}
    with (
        LocalCluster(**settings) as cluster,
        Client(cluster, set_as_default=False) as client,
        ExitStack() as stack,
    ):
        worker = ["-m", "dask", "worker", cluster.scheduler_address, "--host=127.0.0.1", "--nthreads=1"]
        for _ in range(2):
            stack.callback(start_python([*worker, "--no-nanny", "--no-dashboard"], REPO_ROOT).kill)
        client.wait_for_workers(2, timeout=60)
        pids, killer = client.run(os.getpid), Killer()
        cluster.scheduler.add_plugin(killer)
        run(
            "--save_labels=cluster.tif",
            "--out=o.tif",
            f"--scheduler={cluster.scheduler_address}",
            model="fast",
        )
        in_memory = client.persist(da.from_array(IMAGE, (128, 128, 3)))
        lazy = client.compute(segment_in_tiles(in_memory, SIZE)).result()
    assert killer.victim is not None
    np.testing.assert_array_equal(tifffile.imread("cluster.tif"), tifffile.imread("local.tif"))
    np.testing.assert_array_equal(lazy, tifffile.imread("local.tif"))
