"""Pickles of version 1.20.0 name the modules in which earlier models and stages were defined then."""

import pickle

import pytest


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("boundary_network", "ExtraContourNetwork"),
        ("composite", "CompositeSSNModel"),
        ("composite", "StridedExtractor"),
        ("crops", "DescribedCrops"),
        ("encoder", "GatedEncoder"),
        ("rank_descriptors", "NetworkInput"),
        ("stages", "FragmentClustering"),
        ("tasks", "GatedSlicTask"),
    ],
)
def test_a_class_loads_from_its_former_module(module, name):
    found = pickle.loads(f"cssn_superpixels.lib.legacy.{module}\n{name}\n.".encode())
    assert found.__name__ == name
    assert "legacy" in found.__module__


@pytest.mark.parametrize(("module", "name"), [("graph", "VideoGraph"), ("linking", "LinkedVideo")])
def test_a_video_graph_of_version_1_22_finds_its_classes(module, name):
    found = pickle.loads(f"cssn_superpixels.lib.video.{module}\n{name}\n.".encode())
    assert (found.__name__, found.__module__) == (name, f"ssn_superpixels.lib.video_objects.{module}")
