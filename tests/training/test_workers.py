"""Workers feed a GPU by default, and training continues without them if they lack shared memory."""

import multiprocessing
import signal
from functools import partial
from unittest.mock import Mock

import pytest
import torch
from PIL import Image

import train_base_model
from lib.datasets.folder import FolderDataset
from lib.datasets.loaders import start_loader
from lib.datasets.synthetic import SyntheticDataset
from lib.runtime.errors import RunError, is_lost_worker
from lib.training.crops import TrainingCrops, training_batches
from lib.training.recipe import Recipe, RunSettings
from programs import CONTEXT, REPO_ROOT, run_in_new_interpreter
from scenes import make_scenes, write_scenes

RECIPE = Recipe(n_annotations=1, crop_size=32, batch_size=2, n_steps=4)


class FailingCrops(TrainingCrops):
    """Crops whose workers run out of shared memory in the third batch."""

    def __getitem__(self, sample_idx):
        if sample_idx == 4 and torch.utils.data.get_worker_info():
            raise RuntimeError("unable to allocate shared memory(shm) for file </torch_1_2_0>")
        return super().__getitem__(sample_idx)


def load(kind, **settings):
    crops = {"task": (partial(kind, recipe=RECIPE), RECIPE.batch_size)}
    return training_batches(SyntheticDataset(3), crops, RECIPE, RunSettings(**settings), torch.device("cpu"))


@pytest.mark.slow
@pytest.mark.usefixtures("no_training")
@pytest.mark.parametrize("given", [[], ["--nworkers=0"]])
def test_only_a_gpu_gets_workers_by_default(device, given, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(train_base_model, "resolve_device", lambda _: device)
    write_scenes(tmp_path / "data", make_scenes("rgb", 3))
    settings = train_base_model.main(["--data_root=data/images", "--recipe=adapt", *given]).settings
    assert settings.n_workers == (0 if given or device.type == "cpu" else 4)
    assert settings.optional_workers == (not given)


@pytest.mark.usefixtures("no_training")
def test_a_run_is_rejected_if_only_some_ranks_fall_back_to_the_cpu(bsds_root, tmp_path, monkeypatch):
    monkeypatch.setattr("lib.cli.training.gather", lambda function: [function(), "cuda"])
    with pytest.raises(RunError, match="only some ranks"):
        train_base_model.main([f"--bsds_root={bsds_root}", f"--out_dir={tmp_path / 'log'}", "--device=cpu"])


@pytest.mark.slow
def test_the_same_crops_follow_after_optional_workers_have_failed(caplog):
    others = set(multiprocessing.active_children())
    batches = load(FailingCrops, n_workers=2, optional_workers=True)
    for expected in load(FailingCrops, n_workers=0):
        torch.testing.assert_close(next(batches), expected, rtol=0, atol=0)
    assert set(multiprocessing.active_children()) <= others
    assert next(batches, None) is None
    assert caplog.text.count("--shm-size") == 1


@pytest.mark.slow
def test_requested_workers_are_not_dropped():
    with pytest.raises(RuntimeError, match="shared memory"):
        list(load(FailingCrops, n_workers=1))


def test_training_starts_without_any_shared_memory(monkeypatch, caplog):
    monkeypatch.setattr("multiprocessing.synchronize.Lock", Mock(side_effect=OSError(28, "No space left")))
    assert len(list(load(TrainingCrops, n_workers=2, optional_workers=True))) == RECIPE.n_steps
    assert "--shm-size" in caplog.text


@pytest.mark.parametrize(("method", "is_cached"), [("fork", True), ("spawn", False), ("forkserver", False)])
def test_all_copies_of_the_cache_share_its_limit(method, is_cached, gpu, tmp_path, monkeypatch):
    scenes = make_scenes("rgb", 3)
    write_scenes(tmp_path, scenes)
    n_bytes = sum(7 * scene.annotations[0].size for scene in scenes)
    monkeypatch.setattr("lib.training.crops.MAX_CACHED_BYTES", 1.5 * n_bytes)
    monkeypatch.setattr("lib.training.crops._load_batches", lambda *_, **__: iter(()))
    monkeypatch.setattr(multiprocessing, "get_start_method", lambda allow_none: method)
    kind = Mock(side_effect=partial(TrainingCrops, recipe=RECIPE))
    dataset = FolderDataset(tmp_path / "images")
    list(training_batches(dataset, {"task": (kind, 2)}, RECIPE, RunSettings(n_workers=1), gpu))
    assert isinstance(kind.call_args.args[0], list) == is_cached


@pytest.mark.integration
def test_a_worker_that_is_not_forked_accepts_the_same_image_sizes(tmp_path, monkeypatch):
    Image.new("L", (40, 30)).save(tmp_path / "image.png")
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 100)  # A low limit needs no large image to show.
    options = {"batch_size": None, "collate_fn": Image.open, "multiprocessing_context": CONTEXT}
    with pytest.raises(Image.DecompressionBombError):
        next(start_loader([tmp_path / "image.png"], 1, **options))


def test_the_error_of_windows_for_shared_memory_is_recognized():
    assert is_lost_worker(RuntimeError("Couldn't open shared file mapping: <torch_1_2>, error code: <1455>"))


LATER_PROCESS = """
import multiprocessing, time
from lib.datasets.loaders import start_loader

multiprocessing.set_start_method("forkserver")
assert list(start_loader(range(2), 1, batch_size=None)) == [0, 1]
process = multiprocessing.Process(target=time.sleep, args=[5])
process.start()
process.terminate()
process.join()
print(process.exitcode)
"""


@pytest.mark.integration
@pytest.mark.posix_signals
def test_a_program_can_terminate_its_own_processes_after_loading_with_workers():
    assert run_in_new_interpreter(["-c", LATER_PROCESS], REPO_ROOT) == [str(-signal.SIGTERM)]
