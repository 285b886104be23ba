"""Folders and lists as systems, editors and people leave them."""

from pathlib import Path

import pytest

from lib.datasets.davis import read_split
from lib.files.pairing.listing import is_hidden, list_below, list_folders, list_visible


def test_listings_skip_what_systems_and_editors_leave(tmp_path):
    for name in ("b.jpg", "a.jpg", "c.png", "._a.jpg", ".DS_Store", "Thumbs.db", "desktop.ini", "a.jpg~"):
        (tmp_path / name).touch()
    for name in ("video", ".ipynb_checkpoints", "__MACOSX", "@eaDir"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "00000.jpg").touch()
    assert [path.name for path in list_visible(tmp_path)] == ["a.jpg", "b.jpg", "c.png", "video"]
    assert [path.name for path in list_visible(tmp_path, "*.jpg")] == ["a.jpg", "b.jpg"]
    assert list_folders(tmp_path) == [tmp_path / "video"]
    assert is_hidden(Path(".config", "a.jpg").parts)
    assert len(list_visible(tmp_path / "@eaDir")) == 1  # a folder that the user chose


def test_linked_folders(tmp_path):
    for name in ("photos/trip", "drive/.hidden"):
        (tmp_path / name).mkdir(parents=True)
    for name in ("photos/a.jpg", "photos/trip/b.jpg", "drive/c.jpg", "drive/.hidden/d.jpg"):
        (tmp_path / name).touch()
    (tmp_path / "photos/linked").symlink_to(tmp_path / "drive")
    (tmp_path / "photos/best").symlink_to(tmp_path / "photos/trip")  # is listed already
    (tmp_path / "drive/back").symlink_to(tmp_path / "photos")  # would never end
    found = [str(file.relative_to(tmp_path / "photos")) for file in list_below(tmp_path / "photos")]
    assert found == ["a.jpg", "linked/c.jpg", "trip/b.jpg"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_lists_of_videos(tmp_path, encoding):
    (tmp_path / "list.txt").write_bytes("bear/\r\n\r\n./my bëach\r\nvideos\\bear\r\n".encode(encoding))
    assert read_split(str(tmp_path / "list.txt")) == ["bear", "my bëach"]
