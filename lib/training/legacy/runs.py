"""Convert the stored training runs of earlier versions, so that they resume."""

import json
from pathlib import Path
from typing import Any

from lib.checkpoints.weights import LoadedModel, add_contours, read_checkpoint
from lib.networks.detector import ContourNetwork


def upgrade_run(checkpoint: dict[str, Any]) -> dict[str, Any]:
    """Give the checkpoint of a run up to version 1.14.0 the entries that the current version stores."""
    if checkpoint.get("best_scores"):  # Early versions stored only the scores of the best validation.
        checkpoint["scores"] = [checkpoint["best_scores"]]
    if "davis2017_root" in checkpoint.get("options", {}):  # the name up to version 1.13.0
        checkpoint["options"]["davis_root"] = checkpoint["options"].pop("davis2017_root")
    for name, value in checkpoint.get("options", {}).items():
        if isinstance(value, str) and value.startswith("["):  # Version 1.1.0 stored lists as text.
            checkpoint["options"][name] = json.loads(value.replace("'", '"'))
    return checkpoint


def upgrade_detector_run(path: Path, loaded: LoadedModel, batch_size: int) -> dict[str, Any]:
    """Return the checkpoint for a detector run of version 1.5.0, which stored only the detector."""
    state, network = read_checkpoint(path), ContourNetwork()
    network.load_state_dict(state["weights"])
    loaded = add_contours(loaded, network)
    weights, step = loaded.model.state_dict(), state["step"]
    progress = {"optimizers": [state["optimizer"]], "step": step, "n_samples": batch_size * step}
    return {"weights": weights, "last_weights": weights, **progress, **loaded.settings()}
