"""The feature network and the SLIC iteration of a base model, as a layer of another network."""

import copy
from pathlib import Path
from typing import Any, Self

import torch
from torch import Tensor, nn

from lib.files.weights import LoadedModel, load_model, save_checkpoint
from lib.preprocessing.network_input import rgb_to_lab
from lib.preprocessing.scaling import check_unit_range
from lib.runtime.defaults import DEFAULT_MODEL, SHIPPED_WEIGHTS
from lib.runtime.errors import InputError
from lib.runtime.scalars import to_builtin
from model import SSNModel, SSNOutput


class SuperpixelLayer(nn.Module):
    """A Superpixel Sampling Network that trains end to end inside another network.

    The layer runs the feature network and the SLIC iteration at the resolution of its input, as base training
    does. It has no boundary detector and merges no regions, so its superpixels may be disconnected.
    `from_checkpoint` creates a layer.

    Parameters
    ----------
    loaded : LoadedModel
        A base model, as `load_model` returns it. The layer trains a copy of its feature network.

    Raises
    ------
    InputError
        If the model is a composite or an adapted model, or has no network.

    Examples
    --------
    >>> import torch
    >>> layer = SuperpixelLayer.from_checkpoint()
    >>> images = torch.rand(2, 3, 60, 90)
    >>> assignment, labels, features = layer(images, 24)
    >>> labels.shape, features.shape
    (torch.Size([2, 60, 90]), torch.Size([2, 20, 60, 90]))
    >>> (assignment.reconstruct(images) - images).square().mean().backward()
    """

    def __init__(self, loaded: LoadedModel) -> None:
        super().__init__()
        source = loaded.model
        if source.n_extra_channels or source.is_adapted:
            kind = "a composite" if source.n_extra_channels else "an adapted model"
            raise InputError(
                f"{kind} cannot be a SuperpixelLayer, because its second network depends on a frozen base; "
                "load a base model such as fast, and pass other channels to the layer as `extra`"
            )
        if not isinstance(source, SSNModel):
            raise InputError("the model has no network to train; use `slic` to cluster your own features")
        self.model = source.without_contours().to(memory_format=torch.channels_last)  # type: ignore[call-overload]
        self.scales = loaded.scales
        # The detector is only kept for `save_checkpoint`, so it is neither a parameter nor a buffer.
        stored = source.state_dict().items()
        detector = {name: value.cpu().clone() for name, value in stored if name.startswith("contours.")}
        self._checkpoint: dict[str, Any] = {**loaded.settings(), "weights": detector}
        self.eval()

    @classmethod
    def from_checkpoint(cls, path: Path | str = DEFAULT_MODEL) -> Self:
        """Load a pretrained base model or a checkpoint.

        Parameters
        ----------
        path : str or Path
            Name of a pretrained model, such as "fast" or "base", or the path of a checkpoint.

        Returns
        -------
        SuperpixelLayer
            A layer on the CPU, in evaluation mode. Its weights require gradients.
        """
        from lib.datasets.provenance import inherit_training_data  # The datasets take time to import.

        layer = cls(load_model(path))
        file = path if Path(path).is_file() else SHIPPED_WEIGHTS[str(path)]
        layer._checkpoint["training_data"] = inherit_training_data([file])
        return layer

    def forward(self, images: Tensor, n_spixels: int, *, extra: Tensor | None = None) -> SSNOutput:
        """Cluster the pixels of a batch. Gradients reach the weights, `images` and `extra`.

        Parameters
        ----------
        images : Tensor, shape (B, 3, H, W)
            RGB images, as floats in [0, 1] or as uint8. The small overshoot of bicubic resizing is clipped.
        n_spixels : int
            Requested number of superpixels. The result has the cells of the grid that `slic` describes.
        extra : Tensor, shape (B, K, H, W), optional
            Finite channels that join the clustering as they are, such as depth or flow. Scale them so that
            they differ by about 100 across the boundary of an object.

        Returns
        -------
        SSNOutput
            A named tuple of the `assignment`, a `SoftAssignment`, the `labels` (B, H, W), int64, and the
            `pixel_features` (B, C, H, W). These are the learned features, the scaled L, a, b, row and column,
            and `extra`.

        Raises
        ------
        InputError
            If a shape or the range of the images is wrong. The range is not checked under `torch.compile`.
        """
        is_image = isinstance(images, Tensor) and (images.is_floating_point() or images.dtype == torch.uint8)
        if not is_image or images.ndim != 4 or images.shape[1] != 3:
            found = f"{images.dtype} of {tuple(images.shape)}" if isinstance(images, Tensor) else type(images)
            raise InputError(
                f"must be a tensor (B, 3, H, W) of floats or uint8, got {found}", parameter="images"
            )
        if extra is not None and (extra.ndim != 4 or extra[:, 0].shape != images[:, 0].shape):
            text = f"must be (B, K, H, W) for images of {tuple(images.shape)}, got {tuple(extra.shape)}"
            raise InputError(text, parameter="extra")
        if not torch.compiler.is_compiling():  # Reading values would break the graph.
            n_spixels = to_builtin(n_spixels)
            if images.is_floating_point():
                check_unit_range(images.detach(), "`images`", "pass them without normalization")
        images = images.clamp(0, 1) if images.is_floating_point() else images
        return self.model.segment(rgb_to_lab(images), n_spixels, self.scales, guide=extra)

    def save_checkpoint(self, path: Path | str) -> None:
        """Write the current weights to a checkpoint for `Segmenter` and the scripts.

        Parameters
        ----------
        path : str or Path
            A .pth or .safetensors file. It also gets the boundary detector and the inference settings of the
            model that the layer was created from.
        """
        weights = copy.deepcopy(self.model).to("cpu", torch.float32).state_dict()
        weights = {**self._checkpoint["weights"], **weights}
        save_checkpoint({**self._checkpoint, "weights": weights}, Path(path))
