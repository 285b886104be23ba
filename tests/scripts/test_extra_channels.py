"""Composite models of any extra channel, from the command line: training, evaluation and inference."""

import shutil

import numpy as np
import pytest
from PIL import Image

import eval_optflow_composite_model
import inference_optflow_composite_model
import train_optflow_composite_model
from helpers import fails_with, make_quadrants
from lib.checkpoints.weights import load_model, save_checkpoint
from lib.runtime.errors import RunError
from lib.segmentation.segmenter import Segmenter
from lib.training.build_models import build_channel_composite
from model import CompositeSSNModel

TRAINING = [
    *("--train_iter=2", "--batchsize=2", "--crop_size=48", "--nspix=6-12", "--val_nspix=12"),
    *("--nworkers=0", "--device=cpu", "--precision=fp32"),
]


@pytest.fixture
def scenes(tmp_path, monkeypatch):
    """Photos with label maps, and the distance of their quadrants, of which a pixel is unknown."""
    monkeypatch.chdir(tmp_path)
    for name in ("photos", "depth"):
        (tmp_path / name).mkdir()
    for idx in range(3):
        image_rgb, labels = make_quadrants(seed=idx)
        Image.fromarray(image_rgb).save(f"photos/{idx}.jpg")
        Image.fromarray(labels.astype(np.uint8)).save(f"photos/{idx}.png")
        depth = 300 + 10 * labels.astype(np.float32)
        depth[0, 0] = np.nan
        np.save(f"depth/{idx}.npy", depth)
    return tmp_path


@pytest.mark.slow
def test_depth(scenes, base_weights, capsys):
    own = ["--base_model_weights", str(base_weights)]
    train_optflow_composite_model.main(["--data_root=photos", "--extra", "depth", *TRAINING, *own])
    weights = "--comp_model_weights=log/best_model.pth"
    scales = load_model("log/best_model.pth").scales
    known = np.repeat([300, 310, 320, 330], 60 * 92 // 4)[1:]
    assert scales.extra_mean == [pytest.approx(known.mean(), abs=0.01)]
    assert scales.extra_std == [pytest.approx(known.std(), abs=0.01)]
    assert (scales.extra_scale, scales.extra_name) == (1.0, "depth")

    options = ["--data_root=photos", "--extra", "depth", "--nspix", "12", "--limit=1", "--nworkers=0"]
    argv = [weights, *own, *options, "--metrics", "asa", "--out_dir=results"]
    (rows,) = eval_optflow_composite_model.main(argv).values()
    assert [row["method"] for row in rows] == ["base", "training_free", "composite"]
    inference = [weights, "--nspix=12", "--save_labels=labels", "--out=overlays", "--image", "photos"]
    inference_optflow_composite_model.main([*inference, "--extra", "depth"])
    segmenter = Segmenter.from_checkpoint("log/best_model.pth")
    image = Image.open("photos/1.jpg")
    expected = segmenter(image, 12, extra=np.load("depth/1.npy")[..., None])
    np.testing.assert_array_equal(np.load("labels/1.npy"), expected.labels)

    main = inference_optflow_composite_model.main
    assert "best_model.pth takes depth as input; give --extra" in fails_with(main, inference, capsys)
    two = [*inference, "--out=new", "--extra", "depth", "photos/{name}"]
    assert "3 of 3 images have no extra channels, such as photos/0.jpg; expected photos/0" in fails_with(
        main, two, capsys
    )
    np.save("depth/0.npy", np.zeros((60, 92, 2)))
    wrong = [*inference, "--out=new", "--extra", "depth"]
    assert "extra channels of depth/0.npy: found 2, but log/best_model.pth (depth) takes 1" in fails_with(
        main, wrong, capsys
    )
    assert not (scenes / "new").exists()


@pytest.mark.parametrize(
    ("depth", "height", "trained"),
    [
        ("depth", "height", "depth, height"),
        ("left/values", "right/values", "left/values, right/values"),
        ("depth", "height", "distance, height"),
        ("depth", "height", "depth, elevation"),
    ],
)
def test_weights_know_order_and_missing_value(scenes, base_weights, caplog, depth, height, trained):
    """Depth and height are stored as 0 where they are unknown, and one file is damaged."""
    for name, axis in ((depth, 0), (height, 1)):
        (scenes / name).mkdir(exist_ok=True, parents=True)
        values = 100 + np.indices((60, 92))[axis]
        values[20:30] = 0
        for idx in range(3):
            np.save(f"{name}/{idx}.npy", values)
    base = load_model(base_weights)
    model = CompositeSSNModel.on_top_of(base.model, 3, n_extra_channels=2)
    units = {"extra_mean": [130.0, 145.0], "extra_std": [17.0, 27.0], "extra_name": trained}
    scales = base.scales._replace(extra_scale=5.0, extra_missing=0.0, **units)
    settings = base._replace(model=model, scales=scales).settings()
    save_checkpoint({"weights": model.state_dict(), **settings}, scenes / "two.pth")

    main = inference_optflow_composite_model.main
    options = ["photos", "--comp_model_weights=two.pth", "--nspix=12", "--out=overlays", "--extra"]
    main([*options, depth, height, "--extra_missing=0", "--save_labels=expected"])
    (scenes / height / "0.npy").write_text("cut off")
    with pytest.raises(RunError, match="1 of the images failed"):
        main([*options, height, depth, "--save_labels=labels"])
    assert f"{height}/0.npy is not a readable array" in caplog.text
    assert not (scenes / "labels/0.npy").exists()
    for idx in (1, 2):
        np.testing.assert_array_equal(np.load(f"labels/{idx}.npy"), np.load(f"expected/{idx}.npy"))


@pytest.mark.parametrize("trained", ["height, depth", "distance, depth"])
def test_training_does_not_continue_with_swapped_channels(scenes, trained, capsys):
    shutil.copytree("depth", "height")
    composite = build_channel_composite(load_model("fast"), 2)
    settings = composite._replace(scales=composite.scales._replace(extra_name=trained)).settings()
    save_checkpoint({"weights": composite.model.state_dict(), **settings}, scenes / "two.pth")
    argv = [*TRAINING, "--data_root=photos", "--init_weights=two.pth", "--extra", "depth", "height"]
    assert f"takes {trained} in this order" in fails_with(train_optflow_composite_model.main, argv, capsys)


def test_options_of_channels(scenes, composite_weights, capsys):
    train, flow = train_optflow_composite_model.main, f"--comp_model_weights={composite_weights}"
    for main, options, message in (
        (train, ["--data_root=photos"], "--data_root needs extra channels"),
        (train, ["--extra", "depth"], "or --data_root with --flow or --extra"),
        (
            train,
            ["--data_root=photos", "--flow", "--extra_missing=0"],
            "--extra_missing needs --extra or --extra_bands",
        ),
        (
            eval_optflow_composite_model.main,
            [flow, "--data_root=photos", "--extra", "depth"],
            "takes optical flow",
        ),
        (
            inference_optflow_composite_model.main,
            [flow, "--extra", "depth"],
            "takes optical flow as input, not --extra",
        ),
    ):
        assert message in fails_with(main, options, capsys)
