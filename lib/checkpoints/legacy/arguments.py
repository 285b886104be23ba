"""Complete the model arguments of checkpoints from before version 1.10, which stored only some of them."""

from typing import Any

from lib.checkpoints.legacy import composite
from lib.checkpoints.state_dicts import measure_published_sizes
from model import CompositeSSNModel, SSNModel, SuperpixelModel


def upgrade_arguments(checkpoint: dict[str, Any]) -> tuple[type[SuperpixelModel], dict[str, Any]]:
    """Return the class of the model in an earlier checkpoint, and all arguments of its constructor."""
    weights, arguments = checkpoint["weights"], dict(checkpoint["model_args"])
    if "class" in arguments and arguments["class"] != composite.CompositeSSNModel.stored_name:
        raise ValueError(f"the model class {arguments['class']!r} is unknown")
    if "architecture" not in arguments:  # Before version 1.9, all models had the network of the paper.
        arguments = {**measure_published_sizes(weights), **arguments}
    arguments.setdefault("with_contours", any(name.startswith("contours.") for name in weights))
    if arguments.get("resizes_last") is None:
        arguments["resizes_last"] = arguments["with_contours"]
    if "n_extra_channels" not in arguments:
        return SSNModel, arguments
    if arguments.get("n_descriptors", 0) > 0:
        return composite.CompositeSSNModel, arguments
    for name in ("n_descriptors", "with_foreground"):
        arguments.pop(name, None)
    return CompositeSSNModel, arguments
